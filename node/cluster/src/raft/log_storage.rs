//! Stores Raft's log and vote, using [`statedb::store::log`].
//!
//! A vote is synced before it is sent, and an entry before it is acknowledged. So a power failure of all
//! machines loses nothing that was committed.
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
use statedb::store::log::{self, OnSynced};
use tokio::sync::oneshot;

use super::activity::Activity;
use super::convert::{decode_payload, encode_payload, log_id, state_log_id, vote_from_parts};
use super::recent::Recent;
use super::state_machine::StateMachine;
use super::sync_time::SyncTimes;
use super::types::{Entry, LogId, Payload, TypeConfig, Vote};
use crate::os::LogStore;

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
    activity: Activity,
}

impl LogStorage {
    /// Wraps a log that was just opened, and syncs it, because a killed process may have left unsynced data.
    /// If the sync fails, the node must not start: it would silently never acknowledge an entry.
    pub(super) async fn new(
        store: Arc<LogStore>,
        applied: StateMachine,
        activity: Activity,
    ) -> Result<Self, StoreError> {
        let last = Arc::new(Mutex::new(store.state()?.last));
        until_synced(|on_synced| store.sync(on_synced)).await?;
        Ok(Self { store, last, recent: Arc::default(), sync_times: Arc::default(), applied, activity })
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

    /// Builds the callback that acknowledges an append once it is synced.
    fn on_append_synced(&self, acknowledge: IOFlushed<TypeConfig>) -> OnSynced {
        let stores = self.applied.status();
        let sync_times = Arc::clone(&self.sync_times);
        let (pending, appended_at) = (sync_times.pending.begin(), Instant::now());
        sync_times.awaited.inc();
        Box::new(move |result| {
            drop(pending);
            let synced = result.map(|took| sync_times.add(took, appended_at.elapsed()));
            acknowledge.io_completed(synced.map_err(|error| stores.fail(error)));
        })
    }

    /// Records a fatal failure of a store, so that it can be reported as the reason for the exit.
    fn failed(&self, error: StoreError) -> io::Error {
        self.applied.status().fail(error)
    }
}

/// Makes a write to the log, and waits for its sync.
pub(super) async fn until_synced(
    write: impl FnOnce(OnSynced) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    let (done, synced) = oneshot::channel();
    // The callback ignores a send error, which only means that the node is shutting down.
    write(Box::new(move |result| drop(done.send(result))))?;
    synced.await.expect("the log calls each callback").map(drop)
}

/// Whether an entry is of a kind that an idle cluster commits too.
fn is_periodic(entry: &Entry) -> bool {
    matches!(&entry.payload, Payload::Normal(proposed) if matches!(proposed.command, Command::Canary | Command::ComputeDigest))
}

impl RaftLogReader<TypeConfig> for LogStorage {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        self.read(range, usize::MAX)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        let state = self.store.state().map_err(|error| self.failed(error))?;
        Ok(state.vote.map(|vote| vote_from_parts(vote.term, vote.voted_for, vote.committed)))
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
        let _pending = self.sync_times.pending.begin();
        until_synced(|on_synced| self.store.save_vote(vote, on_synced))
            .await
            .map_err(|error| self.failed(error))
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
        let stored = entries.iter().map(|entry| log::Entry {
            position: state_log_id(&entry.log_id),
            payload: encode_payload(&entry.payload),
        });
        if !entries.iter().all(is_periodic) {
            self.activity.note();
        }
        self.store.append(stored, self.on_append_synced(callback)).map_err(|error| self.failed(error))?;
        *self.last.lock() = last;
        self.recent.lock().append(entries);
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
        let truncated = until_synced(|on_synced| self.store.truncate_after(keep, on_synced)).await;
        truncated.map_err(|error| self.failed(error))?;
        *self.last.lock() = keep;
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        // The checkpoint must include the effects of an entry before the log drops that entry.
        self.applied.store_through(upto.index).await?;
        self.recent.lock().purge(upto.index);
        // Do not wait for the sync. If a crash undoes the purge, the log only has extra entries.
        self.store.purge(state_log_id(&upto), Box::new(drop)).map_err(|error| self.failed(error))?;
        // Refresh the cached last position. A purge after the installation of a snapshot can go beyond the
        // end of the log, and so change that position.
        *self.last.lock() = self.store.state().map_err(|error| self.failed(error))?.last;
        Ok(())
    }
}
