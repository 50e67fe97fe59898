//! Tests which SMB requests wait for the sidecars to sync their logs while all nodes are healthy.

use crate::prelude::*;

/// The minimum duration of a sync. A request that completes faster has not waited for one.
const SYNC: Duration = Duration::from_millis(200);

/// A lease break must be on disk before the write proceeds. Otherwise a power failure could undo the break,
/// and the reader could reclaim its handle with a stale cache.
#[test(Samba, Long)]
async fn a_write_that_breaks_a_lease_waits_for_the_disks_and_a_create_or_a_close_does_not() {
    let disks = Disks { sync_delay: SYNC, ..Disks::USUAL };
    let options = ClusterOptions { disks, ..pair() };
    let cluster = Cluster::start(options).await.unwrap();
    let (_reader, readers) = cluster.connect(&Client::new(cluster.credentials()), 0).await.unwrap();
    let (_writer, writers) = cluster.connect(&Client::new(cluster.credentials()), 0).await.unwrap();
    // The writer needs a lease too. Otherwise Samba would not grant handle caching to the reader.
    let with_lease = || CreateRequest::new("file").with_lease(Lease::request(LeaseState::READ_HANDLE));
    let written = writers.create(with_lease()).await.unwrap();
    let cache = async || {
        let open = readers.create(with_lease().durable_v2()).await.unwrap();
        assert!(open.is_durable());
        open
    };

    // Neither the reader's CREATE nor its CLOSE may wait for the disks. This includes an extra step of the
    // CLOSE: since the writer still has the file open, `smbd` first updates a record, and reports that update
    // to the sidecar.
    wait::until!(
        {
            let began = Instant::now();
            cache().await.close().await.unwrap();
            began.elapsed() < SYNC
        },
        "a CREATE and a CLOSE that do not wait for the disks"
    );

    let _cached = cache().await;
    let began = Instant::now();
    written.write(0, b"news").await.unwrap();
    assert!(began.elapsed() >= SYNC, "the write has not waited for the disks");
}
