//! Imitates a database that many programs use. The file has hundreds of opens, and more byte-range locks than
//! fit into one message to the sidecar. Both `smbd` and a durable open of the file must survive this load.

use crate::data_safety::scene::{Mode, Scene};
use crate::prelude::*;

/// With this many opens, the file's share-mode record exceeds 64 KiB.
const OPENS: usize = 520;

/// With this many locks, the file's lock record exceeds 1 MiB.
const LOCKS: u64 = 15_000;

/// The number of ranges that each LOCK request locks.
const AT_ONCE: u64 = 500;

/// How many clients run the same program from a share.
const CLIENTS: usize = 400;

/// Uses one file through a durable open and through many others. Returns the durable open.
async fn use_database(share: &Tree) -> Opened {
    let lease = Lease::request(LeaseState::READ_WRITE_HANDLE);
    let request = CreateRequest::new("database").with_lease(lease);
    let durable = share.create(request.clone().durable_v2()).await.unwrap();
    assert!(durable.is_durable());
    durable.lock(&[LockElement::exclusive(1, 1)]).await.unwrap();
    let mut others = Vec::new();
    for _ in 0..OPENS {
        others.push(share.create(request.clone()).await.unwrap());
    }
    for first in (1..=LOCKS).step_by(usize::try_from(AT_ONCE).unwrap()) {
        let elements = (first..first + AT_ONCE).map(|lock| LockElement::exclusive(2 * lock, 1));
        others[0].lock(&elements.collect::<Vec<_>>()).await.unwrap();
    }
    durable.write(0, b"data").await.unwrap();
    durable
}

#[test(Samba, Manual)]
async fn a_durable_open_survives_beside_hundreds_of_opens_and_thousands_of_locks() {
    for mode in [Mode::Plain, Mode::Strict] {
        let mut scene = Scene::start(mode).await;
        let client = scene.client().await;
        let durable = use_database(&client.tree).await;
        client.tree.session().echo().await.unwrap();

        scene.fail([&client]).await;
        let durable = scene.again(&client).await.reclaim(&durable).await.unwrap();
        durable.lock(&[LockElement::unlock(1, 1)]).await.unwrap();
    }
}

#[test(SambaVersion("4.22"))]
async fn all_clients_of_a_popular_file_get_their_handles_back() {
    // This test needs a newer Samba. Older versions refuse a reclaim while the file has another open.
    let mut cluster = start_cluster().await;
    let (client, session, share) = new_client(&cluster, 0).await;
    let mut opens = Vec::new();
    for _ in 0..CLIENTS {
        let lease = Lease::request(LeaseState::READ_HANDLE);
        let open = share.create(CreateRequest::new("program").with_lease(lease).durable_v2()).await.unwrap();
        assert!(open.is_durable());
        opens.push(open);
    }
    session.echo().await.unwrap();

    cluster.kill(0).unwrap();
    reclaim_at(&cluster, &client, 1, &opens).await;
}
