//! Gives access to Raft's files in the data directory. It is meant for the components of a node that do not
//! write those files themselves.

use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use statedb::store::StoreError;
use statedb::{Limits, LogId};
use support::metrics::gauge;

use super::log_storage::until_synced;
use super::store_status;
use super::sync_time::SyncTimes;
use crate::os::LogStore;

/// References to the log and the stored state. openraft owns both stores.
pub struct Store {
    pub(super) data_dir: PathBuf,
    /// The configured size limits of the replicated state, which apply until the state contains the cluster's
    /// settings.
    pub(super) first_limits: Limits,
    pub(super) status: Arc<store_status::StoreStatus>,
    pub(super) log: Weak<LogStore>,
    pub(super) last_position: Arc<Mutex<Option<LogId>>>,
    pub(super) sync_times: Arc<SyncTimes>,
}

impl Store {
    /// Waits until all entries are on disk. After a failure, the sidecar exits.
    pub(super) async fn sync_log(&self) -> Result<(), StoreError> {
        // If the log has been closed, it is already synced, so only an earlier failure remains to be
        // reported.
        let Some(log) = self.log.upgrade() else {
            return self.status.failure().map_or(Ok(()), |failure| Err(failure.clone()));
        };
        let synced = until_synced(move |on_synced| log.sync(on_synced)).await;
        synced.inspect_err(|error| _ = self.status.fail(error.clone()))
    }

    /// The duration of the longest recent sync of the log, including the time that a sync in progress has
    /// taken so far.
    pub fn sync_time(&self) -> Duration {
        self.sync_times.longest().max(self.sync_times.pending.age())
    }

    /// What this node's disk costs its clients, if the disk is slow.
    pub(super) fn slow_disk_advice(&self) -> Option<String> {
        self.sync_times.advice(&self.data_dir)
    }

    /// Whether the disk of this node has too little space for new opens.
    pub(super) fn lacks_space(&self) -> bool {
        self.status.lacks_space.load(Ordering::Relaxed)
    }

    /// Returns a warning for the status of this node while its disk lacks space.
    pub fn space_problem(&self) -> Option<String> {
        let data_dir = self.data_dir.display();
        self.lacks_space().then(|| format!("{data_dir} has no space for new opens: make space there"))
    }

    /// The position of the newest entry in the log.
    pub(super) fn last_position(&self) -> Option<LogId> {
        *self.last_position.lock()
    }

    pub(super) fn register_metrics(&self, registry: &mut Registry) {
        let help = "Raft log appends that had to be synced to disk before they were acknowledged";
        registry.register("log_awaited_syncs", help, self.sync_times.awaited.clone());
        registry.register(
            "log_sync_seconds",
            "Time taken to sync the Raft log to disk",
            self.sync_times.all.clone(),
        );
        let help = "1 if this node's data directory has too little free space for new durable opens";
        registry.register("disk_full", help, gauge(self.lacks_space()));
    }
}
