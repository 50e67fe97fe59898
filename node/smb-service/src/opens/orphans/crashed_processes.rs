//! Tracks the opens of processes that have crashed or were killed while the rest of `smbd` keeps running.
//!
//! The cluster disconnects the durable opens of such a process, just as it does when a client loses its
//! connection. But the records of these opens still name the dead process, and `smbd` does not allow a
//! reclaim from such records. So the sidecar rewrites the records, as it does for orphans
//! ([`super::reconciler`]). A tree connect waits at the gate until this is done.
//!
//! An open is added to `CrashedProcesses` before the cluster disconnects it, and is removed when it is
//! reclaimed or closed. After a restart of the sidecar, the list is rebuilt from Samba's records.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use statedb::DurableFileId;
use tokio::sync::{Notify, watch};

/// The opens of crashed processes, whose records this sidecar must rewrite.
#[derive(Debug, Default)]
pub(crate) struct CrashedProcesses {
    opens: Mutex<BTreeSet<DurableFileId>>,
    /// Counts the crashed processes whose opens are still being disconnected. The count is the number of
    /// receivers of this channel: `begin` creates one receiver for each such process.
    disconnecting: watch::Sender<()>,
    locks: Notify,
}

impl CrashedProcesses {
    /// Records that an open's process has crashed, so that the reconciler rewrites the open's records.
    pub(crate) fn add(&self, id: DurableFileId) {
        self.opens.lock().insert(id);
    }

    /// Returns a guard that marks a crashed process's opens as being disconnected.
    pub(crate) fn begin(&self) -> watch::Receiver<()> {
        self.disconnecting.subscribe()
    }

    /// A future that resolves when the opens of all crashed processes are disconnected. `None` if they
    /// already are.
    pub(crate) fn disconnecting(&self) -> Option<impl Future<Output = ()>> {
        (!self.disconnecting.is_closed()).then(|| self.disconnecting.closed())
    }

    /// Removes an open that is reclaimed or closed.
    pub(crate) fn remove(&self, id: DurableFileId) {
        self.opens.lock().remove(&id);
    }

    /// Returns whether an open is recorded as belonging to a crashed process.
    pub(crate) fn contains(&self, id: DurableFileId) -> bool {
        self.opens.lock().contains(&id)
    }

    /// Removes all opens. A new incarnation starts with empty databases.
    pub(crate) fn clear(&self) {
        self.opens.lock().clear();
    }

    /// Reports that there may be byte-range locks without an owner. Either a process has crashed, possibly
    /// with locks of non-durable opens, or a CTDB recovery has brought old locks back.
    pub(crate) fn report_stale_locks(&self) {
        self.locks.notify_one();
    }

    /// Resolves after `report_stale_locks` was called. Several calls are coalesced into one wake-up.
    pub(crate) async fn stale_locks_reported(&self) {
        self.locks.notified().await;
    }
}
