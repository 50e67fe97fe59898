//! Keeps the stored copy of the applied state up to date, on a separate thread.
//!
//! Entries are applied without waiting for the copy, which may lag behind. Changed records are only read and
//! encoded when they are written. So a record that changes often is written once per [`WRITE_INTERVAL`], and
//! a record that is added and removed meanwhile is never written. During a large failover a node is *busy*,
//! and writes only before its log is purged. This leaves the processor to the clients that reclaim their
//! opens. If a write fails, the next change returns the error, and Raft stops the node.
//!
//! On a full disk, a write waits for space. Only the sync before a log purge or a shutdown uses the reserve.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use statedb::store::StoreError;
use statedb::store::applied::{AppliedStore, RecordChange, StoredRecord};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};

use crate::support::error_chain::chain;
use crate::support::os;

/// How long changes are collected before they are written together. Batching leaves disk and CPU time to the
/// log, for which clients wait. The cost is that a restart replays up to this much more of the log, or more
/// if the node was busy.
const WRITE_INTERVAL: Duration = Duration::from_millis(500);

/// A node is busy if more opens than this are orphaned or reclaimed within [`WRITE_INTERVAL`]; writing so
/// many takes about 10 ms. Other changes do not count: under sustained load the node would stay busy, and
/// unwritten changes would pile up in memory.
const BUSY_ABOVE: usize = 1000;

/// Sends work to the thread. The thread ends when the last clone is dropped.
#[derive(Clone, Debug)]
pub(super) struct AppliedWriter {
    jobs: mpsc::UnboundedSender<Job>,
    status: Arc<Status>,
}

/// The progress of the stored copy, and the first failure of a store.
#[derive(Debug, Default)]
pub(super) struct Status {
    /// The first failure to write the stored copy or the log. Nothing is written after a failure.
    failure: OnceLock<StoreError>,
    /// The effects of all entries before this index are in the copy and synced.
    synced_next: AtomicU64,
    /// Whether the writer thread was already notified of unwritten changes.
    is_told: AtomicBool,
    /// How many opens were orphaned or reclaimed in the current period of [`WRITE_INTERVAL`].
    moved_opens: AtomicUsize,
    /// Whether the node was busy in the period before.
    was_busy: AtomicBool,
    /// Whether there may be persistent opens. Once true, it stays so until the process ends.
    has_persistent: AtomicBool,
    /// Whether the disk has too little space for new opens; see [`super::disk_space`].
    pub(super) lacks_space: AtomicBool,
}

impl Status {
    /// The first failure of a store. Raft stops because of it, but reports a less precise error.
    pub(super) fn failure(&self) -> Option<&StoreError> {
        self.failure.get()
    }

    /// Whether a large failover is in progress. Then the copy is only written before the log is purged.
    pub(super) fn is_busy(&self) -> bool {
        self.was_busy.load(Ordering::Relaxed) || self.moved_opens.load(Ordering::Relaxed) > BUSY_ABOVE
    }

    /// Begins the next period in which changes are counted.
    fn begin_period(&self) {
        self.was_busy.store(self.moved_opens.swap(0, Ordering::Relaxed) > BUSY_ABOVE, Ordering::Relaxed);
    }

    /// Notes that there may be persistent opens.
    pub(super) fn note_persistent(&self) {
        self.has_persistent.store(true, Ordering::Relaxed);
    }

    /// Whether there may be persistent opens.
    pub(super) fn has_persistent(&self) -> bool {
        self.has_persistent.load(Ordering::Relaxed)
    }

    /// Records a failure of the log, which also stops all writes of the stored copy. Returns the error in the
    /// form that Raft expects.
    pub(super) fn log_failed(&self, error: StoreError) -> io::Error {
        let _ = self.failure.set(error.clone());
        io::Error::other(error)
    }
}

/// The stored metadata of the state.
#[derive(Debug)]
pub(super) struct Meta {
    /// The index of the newest applied entry. `None` if no entry is applied yet.
    pub(super) applied_index: Option<u64>,
    /// The encoded metadata.
    pub(super) encoded: Vec<u8>,
}

/// Changes that are written together, and the metadata after them.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) meta: Meta,
    pub(super) changes: Vec<RecordChange>,
}

#[derive(Debug)]
enum Job {
    Write,
    Replace { meta: Meta, records: Vec<StoredRecord>, done: oneshot::Sender<Result<(), StoreError>> },
    Sync { done: oneshot::Sender<Result<(), StoreError>> },
}

impl AppliedWriter {
    /// Starts the thread. The content of `store`, up to `applied_index`, was just loaded and synced.
    /// `unwritten` returns the changes since its last call, or `None` while they must not be written.
    pub(super) fn start(
        store: AppliedStore,
        applied_index: Option<u64>,
        unwritten: impl Fn() -> Option<Batch> + Send + 'static,
    ) -> io::Result<Self> {
        // The queue cannot grow without limit: it has one `Write` job, and one job per waiting caller.
        let (jobs, queue) = mpsc::unbounded_channel();
        let status = Arc::new(Status::default());
        status.synced_next.store(next(applied_index), Ordering::Release);
        let thread = Thread {
            store,
            unwritten,
            postponed: None,
            status: Arc::clone(&status),
            written_next: next(applied_index),
        };
        os::spawn_thread("applied-writer", || {}, thread.run(queue))?;
        Ok(Self { jobs, status })
    }

    /// The status, which stays available after the thread has ended.
    pub(super) fn status(&self) -> Arc<Status> {
        Arc::clone(&self.status)
    }

    /// Notes that the state has changed, and how many opens were orphaned or reclaimed. The change is written
    /// within [`WRITE_INTERVAL`], unless the node is busy.
    pub(super) fn changed(&self, moved_opens: usize) -> Result<(), StoreError> {
        self.status.moved_opens.fetch_add(moved_opens, Ordering::Relaxed);
        if self.status.is_told.swap(true, Ordering::AcqRel) {
            return self.status.failure.get().map_or(Ok(()), |failure| Err(failure.clone()));
        }
        self.send(Job::Write)
    }

    /// Replaces the whole stored state. Synced when this returns.
    pub(super) async fn replace(&self, meta: Meta, records: Vec<StoredRecord>) -> Result<(), StoreError> {
        let (done, receiver) = oneshot::channel();
        self.send(Job::Replace { meta, records, done })?;
        self.wait(receiver).await
    }

    /// Waits until the copy has the effects of the entry at `index` and is synced.
    pub(super) async fn ensure_synced(&self, index: u64) -> Result<(), StoreError> {
        if self.status.synced_next.load(Ordering::Acquire) > index {
            return Ok(());
        }
        let (done, receiver) = oneshot::channel();
        self.send(Job::Sync { done })?;
        self.wait(receiver).await
    }

    fn send(&self, job: Job) -> Result<(), StoreError> {
        if let Some(failure) = self.status.failure.get() {
            return Err(failure.clone());
        }
        self.jobs.send(job).map_err(|_| self.why_ended())
    }

    async fn wait(&self, done: oneshot::Receiver<Result<(), StoreError>>) -> Result<(), StoreError> {
        done.await.unwrap_or_else(|_| Err(self.why_ended()))
    }

    fn why_ended(&self) -> StoreError {
        self.status.failure.get().cloned().unwrap_or_else(|| StoreError::Stopped {
            path: "applied".into(),
            reason: "its thread has ended".to_owned(),
        })
    }
}

fn next(applied_index: Option<u64>) -> u64 {
    applied_index.map_or(0, |index| index + 1)
}

/// The state of the thread.
struct Thread<F> {
    store: AppliedStore,
    /// See [`AppliedWriter::start`].
    unwritten: F,
    /// A batch for which the disk had no space.
    postponed: Option<Batch>,
    status: Arc<Status>,
    /// The effects of all entries before this index are in the copy, but may not be synced yet.
    written_next: u64,
}

impl<F: Fn() -> Option<Batch>> Thread<F> {
    async fn run(mut self, queue: mpsc::UnboundedReceiver<Job>) {
        if let Err(error) = self.work(queue).await {
            tracing::error!(error = %chain(&error), "failed to persist the applied state");
            // The queued jobs are dropped. Their callers read this error.
            let _ = self.status.failure.set(error);
            // Hang instead of returning: the supervisor would report the thread's end as a bug, before the
            // node can report this error.
            drop(self);
            std::future::pending::<()>().await;
        }
    }

    /// Works until all [`AppliedWriter`]s are dropped.
    async fn work(&mut self, mut queue: mpsc::UnboundedReceiver<Job>) -> Result<(), StoreError> {
        let mut write_at: Option<Instant> = None;
        loop {
            let job = tokio::select! {
                job = queue.recv() => job,
                () = sleep_until(write_at.unwrap_or_else(Instant::now)), if write_at.is_some() => {
                    self.status.begin_period();
                    let is_written = !self.status.is_busy() && self.write(false)?;
                    write_at = (!is_written).then(|| Instant::now() + WRITE_INTERVAL);
                    continue;
                }
            };
            match job {
                Some(Job::Write) => {
                    write_at.get_or_insert_with(|| Instant::now() + WRITE_INTERVAL);
                }
                Some(Job::Replace { meta, records, done }) => {
                    while !self.store.has_room_to_replace(&records) && !done.is_closed() {
                        sleep(WRITE_INTERVAL).await;
                    }
                    if done.is_closed() {
                        continue;
                    }
                    self.postponed = None;
                    let replaced = self.store.replace(&meta.encoded, records);
                    if replaced.is_ok() {
                        self.written_next = next(meta.applied_index);
                    }
                    self.answer(replaced, done)?;
                }
                Some(Job::Sync { done }) => {
                    let mut synced = self.write_and_sync();
                    while matches!(synced, Ok(false)) && !done.is_closed() {
                        sleep(WRITE_INTERVAL).await;
                        synced = self.write_and_sync();
                    }
                    if !matches!(synced, Ok(false)) {
                        self.answer(synced.map(drop), done)?;
                    }
                }
                // If the disk is full, this last write is skipped, and the next start replays more entries.
                None => return self.write_and_sync().map(drop),
            }
        }
    }

    /// Writes all changes. False if the disk has no space for them. `is_urgent` allows the use of the
    /// reserve.
    fn write(&mut self, is_urgent: bool) -> Result<bool, StoreError> {
        if let Some(batch) = self.postponed.take()
            && !self.write_batch(batch, is_urgent)?
        {
            return Ok(false);
        }
        // Cleared before the changes are read, so that later changes are reported again.
        self.status.is_told.store(false, Ordering::Release);
        (self.unwritten)().map_or(Ok(true), |batch| self.write_batch(batch, is_urgent))
    }

    fn write_batch(&mut self, batch: Batch, is_urgent: bool) -> Result<bool, StoreError> {
        if !self.store.has_room_for(&batch.changes, is_urgent) {
            self.postponed = Some(batch);
            return Ok(false);
        }
        self.store.write(&batch.meta.encoded, batch.changes)?;
        self.written_next = next(batch.meta.applied_index);
        Ok(true)
    }

    /// Writes all changes and syncs them. Returns false if the disk has no space.
    fn write_and_sync(&mut self) -> Result<bool, StoreError> {
        let has_room = self.write(true)? && self.store.has_room_for(&[], true);
        if has_room { self.store.sync().map(|()| true) } else { Ok(false) }
    }

    /// Tells the waiting caller whether everything is synced.
    fn answer(
        &self,
        synced: Result<(), StoreError>,
        done: oneshot::Sender<Result<(), StoreError>>,
    ) -> Result<(), StoreError> {
        if synced.is_ok() {
            self.status.synced_next.store(self.written_next, Ordering::Release);
        }
        // The receiver is gone if the caller no longer waits.
        let _ = done.send(synced.clone());
        synced
    }
}

#[cfg(test)]
mod tests {
    use statedb::store::applied::Table;

    use super::*;

    #[tokio::test]
    async fn changes_are_written_together_and_at_once_if_a_sync_is_requested() {
        const NEWEST: u64 = 1000;
        let dir = tempfile::tempdir().expect("a directory");
        let store = AppliedStore::open(dir.path()).expect("opens");
        assert_eq!(store.load().expect("can be read"), None);
        let (applied, looks) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicUsize::new(0)));
        let unwritten = {
            let (applied, looks) = (Arc::clone(&applied), Arc::clone(&looks));
            move || {
                looks.fetch_add(1, Ordering::AcqRel);
                let applied = applied.load(Ordering::Acquire);
                let encoded = applied.to_be_bytes().to_vec();
                let change =
                    RecordChange { table: Table::new(1), key: vec![7], value: Some(encoded.clone()) };
                Some(Batch { meta: Meta { applied_index: Some(applied), encoded }, changes: vec![change] })
            }
        };
        let writer = AppliedWriter::start(store, None, unwritten).expect("starts");
        for index in 0..=NEWEST {
            applied.store(index, Ordering::Release);
            writer.changed(1).expect("the store works");
        }
        writer.ensure_synced(NEWEST).await.expect("the store works");
        let looked = looks.load(Ordering::Acquire);
        assert!(looked < 100, "looked {looked} times for {NEWEST} changes");
        writer.ensure_synced(NEWEST).await.expect("the store works");
        assert_eq!(looks.load(Ordering::Acquire), looked, "it is on disk already");

        drop(writer);
        let store = AppliedStore::open(dir.path()).expect("opens when the thread has ended");
        let stored = store.load().expect("can be read").expect("something was written");
        assert_eq!(stored.meta, NEWEST.to_be_bytes());
        assert_eq!(stored.records.len(), 1);
        assert_eq!(stored.records[0].value, NEWEST.to_be_bytes());
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_node_writes_when_the_changes_have_ended() {
        let dir = tempfile::tempdir().expect("a directory");
        let store = AppliedStore::open(dir.path()).expect("opens");
        let (status, writes) = (Arc::new(Status::default()), Arc::new(AtomicUsize::new(0)));
        let unwritten = {
            let writes = Arc::clone(&writes);
            move || {
                writes.fetch_add(1, Ordering::Relaxed);
                None
            }
        };
        // Runs as a task instead of a thread, so that it uses the paused clock of this test.
        let (jobs, queue) = mpsc::unbounded_channel();
        tokio::spawn(
            Thread { postponed: None, store, unwritten, status: Arc::clone(&status), written_next: 0 }
                .run(queue),
        );
        let writer = AppliedWriter { jobs, status };
        let seen = || (writer.status.is_busy(), writes.load(Ordering::Relaxed));

        for _ in 0..10 {
            writer.changed(BUSY_ABOVE + 1).expect("the store works");
            tokio::time::sleep(WRITE_INTERVAL / 2).await;
            assert_eq!(seen(), (true, 0));
        }
        tokio::time::sleep(3 * WRITE_INTERVAL).await;
        assert_eq!(seen(), (false, 1));
        writer.changed(BUSY_ABOVE).expect("the store works");
        tokio::time::sleep(2 * WRITE_INTERVAL).await;
        assert_eq!(seen(), (false, 2));
    }
}
