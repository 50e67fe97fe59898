//! Stores Raft's log and vote, using [`statedb::store::log`].
//!
//! When a method returns, the data is written but may not be synced. [`Acknowledgements`] decides when
//! entries are acknowledged. A node sends its vote as soon as the vote is written, and syncs it shortly
//! afterwards ([`statedb::store::election`] explains why that is safe). openraft assumes that saving a vote
//! also syncs all earlier entries, but here it does not. So before this node acknowledges entries to a
//! leader, it must wait for [`Acknowledgements::reach`].
//!
//! The store is called directly from the async task. That is acceptable because a call holds the store's lock
//! for only microseconds, and old entries are read from the page cache. A new entry is read several times
//! soon after it was written: once for each follower, and once to apply it. [`Recent`] therefore caches new
//! entries in decoded form.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::time::Instant;

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use statedb::Command;
use statedb::store::StoreError;
use statedb::store::election::ElectionStore;
use statedb::store::log::{self, OnSynced};
use statedb::store::tail::{Change, Tail};
use support::error_chain::chain;
use support::tasks;
use tokio::sync::oneshot;
use tracing::warn;

use super::acknowledge::{self, Acknowledgements};
use super::activity::{Activity, IDLE_CHECK_INTERVAL};
use super::convert::{decode_payload, encode_payload, log_id, state_log_id, vote_from_parts};
use super::recent::Recent;
use super::state_machine::StateMachine;
use super::sync_time::SyncTimes;
use super::types::{Entry, LogId, Payload, TypeConfig, Vote};
use crate::os::{self, LogStore};

/// The maximum number of payload bytes that are read from the log for one replication message. The value
/// leaves room below `MESSAGE_LEN_MAX` for the framing and for one extra entry of the largest size.
const REPLICATE_LEN_MAX: usize = 1024 * 1024;

/// The log as openraft uses it.
#[derive(Clone)]
pub(super) struct LogStorage {
    store: Arc<LogStore>,
    /// The position of the newest entry, for threads that must not wait for the log.
    pub(super) last: Arc<Mutex<Option<statedb::LogId>>>,
    recent: Arc<Mutex<Recent>>,
    pub(super) sync_times: Arc<SyncTimes>,
    /// The state machine. Its checkpoint must include an entry before the log may purge that entry.
    applied: StateMachine,
    pub(super) election: Arc<ElectionStore>,
    /// A copy of the newest changes to the log, kept in `memory_dir`. If it is `None`, entries are
    /// acknowledged only after they are synced.
    tail: Option<Arc<Tail>>,
    pub(super) acknowledgements: Arc<Acknowledgements>,
    activity: Activity,
    /// The time of the last append that requested a sync of the log.
    sync_asked_at: Instant,
}

impl LogStorage {
    /// Wraps a log that was just opened, and syncs it, because a killed process may have left unsynced data.
    /// If the sync fails, the node must not start: it would silently never acknowledge an entry.
    pub(super) async fn new(
        store: Arc<LogStore>,
        applied: StateMachine,
        election: Arc<ElectionStore>,
        tail: Option<Tail>,
        activity: Activity,
    ) -> Result<Self, StoreError> {
        let last = store.state()?.last;
        sync(&store).await?;
        let acknowledgements = Arc::new(Acknowledgements::new(next_index(last), tail.is_some()));
        let last = Arc::new(Mutex::new(last));
        let recent = Arc::default();
        let sync_times = Arc::default();
        let tail = tail.map(Arc::new);
        let sync_asked_at = Instant::now();
        Ok(Self {
            store,
            last,
            recent,
            sync_times,
            applied,
            election,
            tail,
            acknowledgements,
            activity,
            sync_asked_at,
        })
    }

    /// Blocks the log's sync thread until the sender of `released` is dropped.
    #[cfg(test)]
    pub(super) fn hold_syncs(&self, released: std::sync::mpsc::Receiver<()>) {
        self.store.sync(Box::new(move |_| _ = released.recv())).expect("the store works");
    }

    fn read(&self, range: impl RangeBounds<u64>, payload_len_max: usize) -> io::Result<Vec<Entry>> {
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        if let Some(entries) = self.recent.lock().read(start..end, payload_len_max) {
            return Ok(entries);
        }
        let entries = self.store.read(start..end, payload_len_max).map_err(|error| self.failed(error))?;
        entries
            .into_iter()
            .map(|entry| {
                let index = entry.position.index;
                let payload = decode_payload(entry.payload).map_err(|error| {
                    let found = format!("entry {index} in {}: {error}", self.store.dir().display());
                    io::Error::new(io::ErrorKind::InvalidData, found)
                })?;
                Ok(Entry { log_id: log_id(entry.position), payload })
            })
            .collect()
    }

    /// Writes changes to the tail, which is the copy of the newest log entries in `memory_dir`. Returns the
    /// sequence number of the write, or `None` if there is no tail or the write failed.
    fn keep(&self, changes: impl IntoIterator<Item = Change>) -> Option<u64> {
        match self.tail.as_ref()?.write(changes) {
            Ok(number) => Some(number),
            Err(StoreError::Stopped { .. }) => None,
            Err(error) => {
                warn!(error = %chain(&error), "failed to write to memory_dir; disabling early acknowledgement");
                self.acknowledgements.lose_tail();
                None
            }
        }
    }

    /// Whether all entries may be acknowledged before they are synced.
    fn may_be_early(&self, entries: &[Entry]) -> bool {
        let status = self.applied.status();
        let makes_persistent = |entry: &Entry| match &entry.payload {
            Payload::Normal(proposed) => acknowledge::makes_persistent(&proposed.command),
            Payload::Blank | Payload::Membership(_) => false,
        };
        if entries.iter().any(makes_persistent) {
            status.note_persistent();
        }
        !status.has_persistent()
            && !entries.iter().any(|entry| acknowledge::always_waits_for_disk(&entry.payload))
    }

    /// Turns early acknowledgement off before a membership entry is appended. The new membership may make
    /// this node the only voter, and a sole voter cannot recover lost entries from a peer. So the node first
    /// syncs its log, and records on disk that the log is complete.
    async fn stop_early_acknowledgement(&self) -> Result<(), StoreError> {
        if self.election.acknowledges_early() {
            sync(&self.store).await?;
            let election = Arc::clone(&self.election);
            os::run_blocking(move || election.acknowledge_early(false)).await?;
        }
        // Clear the early-acknowledgement flag in memory only after the flag on disk has been cleared.
        // Otherwise `EarlyAcknowledgement::run` could see that the flag on disk is still set, and set the
        // flag in memory again. Clearing the flag on disk first is safe, because no entry has been appended
        // since the sync above.
        self.acknowledgements.set_early(false);
        Ok(())
    }

    /// Whether an append may skip its sync because the cluster is idle. An idle cluster appends only canaries
    /// (periodic test entries), which can wait for a later sync. If a power failure loses them, cluster time
    /// falls back a little, which merely postpones deadlines.
    fn may_omit_sync(&self) -> bool {
        self.activity.is_idle()
            && self.sync_asked_at.elapsed() < IDLE_CHECK_INTERVAL
            && self.acknowledgements.is_at_rest()
    }

    /// Builds the callback that runs once an append to the log has been synced. `append` is the sequence
    /// number from `Acknowledgements::append`. `kept` is the sequence number from [`Self::keep`], if the
    /// entries were also copied to `memory_dir`.
    fn on_append_synced(&self, append: u64, kept: Option<u64>, waits_for_disk: bool) -> OnSynced {
        let stores = self.applied.status();
        let acknowledgements = Arc::clone(&self.acknowledgements);
        let tail = self.tail.clone();
        let sync_times = Arc::clone(&self.sync_times);
        let appended_at = Instant::now();
        Box::new(move |result| {
            match result {
                // If the acknowledgement had to wait for this sync, record the whole time since the append,
                // which includes any wait for the preceding sync. Otherwise record only the sync's own
                // duration.
                Ok(_) if waits_for_disk => sync_times.add(appended_at.elapsed()),
                Ok(took) => sync_times.add(took),
                Err(error) => {
                    // Record the failure in the shared store status. If the append was acknowledged before
                    // its sync, it is too late to report the error through openraft's callback.
                    let _ = stores.fail(error.clone());
                    return acknowledgements.failed(|| std::io::Error::other(error.clone()));
                }
            }
            if let (Some(tail), Some(kept)) = (tail, kept) {
                tail.synced(kept);
            }
            acknowledgements.synced(append);
        })
    }

    /// Records a fatal failure of a store, so that it can be reported as the reason for the exit.
    fn failed(&self, error: StoreError) -> io::Error {
        self.applied.status().fail(error)
    }
}

async fn sync(store: &LogStore) -> Result<(), StoreError> {
    let (done, synced) = oneshot::channel();
    // The callback ignores a send error, which only means that the node is shutting down.
    store.sync(Box::new(move |result| drop(done.send(result))))?;
    synced.await.expect("the store calls every callback")?;
    Ok(())
}

fn is_request(entry: &Entry) -> bool {
    matches!(&entry.payload, Payload::Normal(proposed) if matches!(proposed.command, Command::FromSmbServer { .. }))
}

/// The index after the newest entry.
fn next_index(last: Option<statedb::LogId>) -> u64 {
    last.map_or(0, |last| last.index + 1)
}

impl RaftLogReader<TypeConfig> for LogStorage {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        self.read(range, usize::MAX)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.election.vote().map(|vote| vote_from_parts(vote.term, vote.voted_for, vote.committed)))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.read(start..end, REPLICATE_LEN_MAX)
    }
}

impl RaftLogStorage<TypeConfig> for LogStorage {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let state = self.store.state().map_err(|error| self.failed(error))?;
        Ok(LogState { last_purged_log_id: state.purged.map(log_id), last_log_id: state.last.map(log_id) })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let vote = log::Vote {
            term: vote.leader_id.term,
            committed: vote.committed,
            voted_for: vote.leader_id.voted_for,
        };
        let election = Arc::clone(&self.election);
        os::run_blocking(move || election.save_vote(vote)).await.map_err(|error| self.failed(error))?;
        let stores = self.applied.status();
        let on_synced: OnSynced = Box::new(move |result| {
            // Nobody waits for the vote to be synced, so just record a failure. Raft will get the error from
            // its next write.
            let _ = result.map_err(|error| stores.fail(error));
        });
        self.store.save_vote(vote, on_synced).map_err(|error| self.failed(error))?;
        // A node may vote without waiting for a sync only in Raft terms that it has reserved on disk
        // beforehand. So reserve more terms now, in the background. An error can be ignored here: if a later
        // vote needs those terms, it retries the reservation and reports the error.
        let election = Arc::clone(&self.election);
        tasks::spawn("reserve-terms", os::run_blocking(move || election.reserve_terms()));
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let Some(committed) = committed else { return Ok(()) };
        self.store.save_committed(state_log_id(&committed)).map_err(|error| self.failed(error))
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.store.state().map_err(|error| self.failed(error))?.committed.map(log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().collect();
        let last = entries.last().map(|entry| state_log_id(&entry.log_id));
        let next = next_index(last);
        let stored = entries.iter().map(|entry| log::Entry {
            position: state_log_id(&entry.log_id),
            payload: encode_payload(&entry.payload),
        });
        let stored: Vec<_> = stored.collect();
        if entries.iter().any(|entry| matches!(entry.payload, Payload::Membership(_))) {
            self.stop_early_acknowledgement().await.map_err(|error| self.failed(error))?;
        }
        if entries.iter().any(is_request) {
            self.activity.note();
        }
        let kept = self.keep(stored.iter().cloned().map(Change::Append));
        let may_be_early = kept.is_some() && self.may_be_early(&entries);
        if may_be_early && self.may_omit_sync() {
            self.store.append_unsynced(stored).map_err(|error| self.failed(error))?;
            *self.last.lock() = last;
            self.recent.lock().append(entries);
            self.acknowledgements.acknowledge_unsynced(next, callback);
            return Ok(());
        }
        self.sync_asked_at = Instant::now();
        let len = stored.iter().map(|entry| entry.payload.len()).sum();
        let (append, waits_for_disk) = self.acknowledgements.append(next, len, may_be_early, callback);
        let on_synced = self.on_append_synced(append, kept, waits_for_disk);
        self.sync_times.awaited.inc_by(waits_for_disk.into());
        let written = match waits_for_disk {
            true => self.store.append(stored, on_synced),
            false => self.store.append_unawaited(stored, on_synced),
        };
        written.map_err(|error| self.failed(error))?;
        *self.last.lock() = last;
        self.recent.lock().append(entries);
        self.acknowledgements.written();
        Ok(())
    }

    async fn truncate_after(&mut self, keep: Option<LogId>) -> io::Result<()> {
        let keep = keep.as_ref().map(state_log_id);
        let committed = self.store.state().map_err(|error| self.failed(error))?.committed;
        if let Some(statedb::LogId { index, .. }) = committed.filter(|committed| Some(*committed) > keep) {
            let lost = format!(
                "the leader does not have entry {index}, which was committed: most nodes have lost data; move \
                 the node's data directory away and start the node with an empty one: it will be rebuilt from \
                 its peers"
            );
            return Err(io::Error::other(lost));
        }
        self.recent.lock().truncate_after(keep.map(|keep| keep.index));
        let next = next_index(keep);
        self.keep([Change::Truncate { from: next }]);
        let (done, synced) = oneshot::channel();
        // The callback ignores a send error, which only means that Raft is shutting down.
        let on_synced: OnSynced = Box::new(move |result| drop(done.send(result)));
        self.store.truncate_after(keep, on_synced).map_err(|error| self.failed(error))?;
        synced.await.map_err(io::Error::other)?.map_err(|error| self.failed(error))?;
        *self.last.lock() = keep;
        self.acknowledgements.truncated(next);
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        // The checkpoint must include the effects of an entry before the log drops that entry.
        self.applied.store_through(upto.index).await?;
        self.recent.lock().purge(upto.index);
        self.acknowledgements.purged(upto.index + 1);
        self.keep([Change::Purge(state_log_id(&upto))]);
        // Do not wait for the sync. If a crash undoes the purge, the log only has extra entries.
        self.store.purge(state_log_id(&upto), Box::new(drop)).map_err(|error| self.failed(error))?;
        // Refresh the cached last position. A purge after the installation of a snapshot can go beyond the
        // end of the log, and so change that position.
        *self.last.lock() = self.store.state().map_err(|error| self.failed(error))?.last;
        Ok(())
    }
}
