//! Opens this node's Samba databases, and places orphans in them.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use cluster::replica::Replica;
use samba::OpenImage;
use samba::databases::{LocalDatabases, Orphan, PlaceError, StoreError};
use statedb::{DurableFileId, FileKey, OpenDescription};
use support::error_chain::chain;
use support::os;
use tracing::{debug, warn};

use crate::installation::SmbdSetup;
use crate::key_filter::KeyFilter;
use crate::opens::local_opens::LocalOpens;

/// If an orphan still cannot be placed after this time, it is closed, so that clients can enter the orphan's
/// share on this node. The timeout is longer than transient failures, such as a locked record or a database
/// that `smbd` is still creating. It is shorter than the time for which a client may be kept waiting
/// ([`HELD_MAX`](crate::HELD_MAX)).
pub(super) const PLACE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for a record that `smbd` has locked. `smbd` holds such a lock while it waits for the
/// cluster, so this is longer than an election. The wait blocks only a worker thread.
pub(super) const RECORD_LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// Removes the records of a closed open now, instead of leaving that to the reconciler. The client's next
/// request may be for the same file.
pub(crate) async fn remove_records(opens: &LocalOpens, open: &OpenDescription) {
    let (id, file) = (open.durable_file_id, open.file);
    let remove = move |databases: &mut LocalDatabases| databases.remove(id, file);
    if let Some(Err(error)) = with_databases(&opens.smbd, &opens.replica, &opens.key_filter, remove).await {
        warn!(durable_file_id = %id, error = %chain(&error), "cannot remove the records of a closed open yet");
    }
}

/// Runs `work` on Samba's databases, on a blocking thread. Returns `None` if the databases cannot be opened
/// or their layout is unknown.
pub(crate) async fn with_databases<R: Send + 'static>(
    smbd: &Arc<SmbdSetup>,
    replica: &Replica,
    key_filter: &Arc<KeyFilter>,
    work: impl FnOnce(&mut LocalDatabases) -> R + Send + 'static,
) -> Option<R> {
    let layout = smbd.layout().ok()?;
    let smbd = Arc::clone(smbd);
    let replica = replica.clone();
    let key_filter = Arc::clone(key_filter);
    let work = move || {
        let _one_at_a_time = smbd.databases.lock();
        // Close the databases after each use. While the sidecar has a database open, a new smbd cannot clear
        // the records that its predecessor left there.
        let databases = smbd.host.databases(&smbd.topology.location(), layout, RECORD_LOCK_TIMEOUT)?;
        let is_known = move |id| replica.read(|state| state.open(id).is_some());
        let shares = Arc::clone(&smbd.shares);
        // Use `key_filter`, not the replicated state, to decide whether an open may exist. On a follower, the
        // replicated state can lack an open that was just granted. In contrast, each id is added to
        // `key_filter` before the grant is proposed.
        let may_exist = move |id, path: &str| key_filter.has(id) || !shares.protect_path(path);
        let mut databases = databases.with_known_opens(is_known, may_exist);
        Ok::<_, StoreError>(work(&mut databases))
    };
    let result = os::run_blocking(work).await;
    result.inspect_err(|error| debug!(error = %chain(error), "cannot open the databases of smbd yet")).ok()
}

/// An attempt to place one orphan.
#[derive(Debug)]
pub(super) struct Placement {
    pub id: DurableFileId,
    pub file: FileKey,
    pub result: Placed,
}

/// The result of placing an orphan.
#[derive(Debug)]
pub(super) enum Placed {
    Here,
    /// The orphan was closed before its records could be written.
    Ended,
    Failed {
        why: String,
        /// How long to retry before the orphan is closed.
        closed_after: Duration,
    },
    /// The orphan was skipped because an earlier orphan in the batch ran into a database error.
    NotTried,
}

/// Writes the records of these orphans into Samba's databases, and returns the result for each orphan.
pub(super) fn place_all(databases: &mut LocalDatabases, opens: &[OpenDescription]) -> Vec<Placement> {
    let mut placed = Vec::with_capacity(opens.len());
    let mut images = Vec::with_capacity(opens.len());
    for open in opens {
        // Convert the image to the local layout, because the dead node may have run another version of Samba.
        match OpenImage::of(open, databases.layout()) {
            Ok(image) => images.push(image),
            Err(error) => {
                let why = chain(&error).to_string();
                let failed = Placed::Failed { why, closed_after: Duration::ZERO };
                placed.push(Placement { id: open.durable_file_id, file: open.file, result: failed });
            }
        }
    }
    let disconnected_at = SystemTime::now();
    let orphans: Vec<_> = images.iter().map(|image| Orphan { image, disconnected_at }).collect();
    for (image, result) in images.iter().zip(databases.place(&orphans)) {
        let result = match result {
            Ok(()) => Placed::Here,
            Err(PlaceError::Ended { .. }) => Placed::Ended,
            Err(PlaceError::NotTried) => Placed::NotTried,
            Err(error) => Placed::Failed {
                why: chain(&error).to_string(),
                closed_after: match error {
                    PlaceError::Contradicted { .. } | PlaceError::NotPreserved { .. } => Duration::ZERO,
                    PlaceError::Store(StoreError::Ctdb(samba::CtdbError::OnDisk { .. })) => PLACE_TIMEOUT,
                    // Keep retrying. Closing the orphan would not help, because no client can open any file
                    // until CTDB has recovered.
                    PlaceError::Store(StoreError::Ctdb(_)) => Duration::MAX,
                    _ => PLACE_TIMEOUT,
                },
            },
        };
        placed.push(Placement { id: image.durable_file_id(), file: image.file(), result });
    }
    placed
}
