//! The simulated operating system. It implements [`crate::os`] for simulated nodes, and provides their
//! clocks.
//!
//! Only a thread inside [`runner::seeds::simulate`] sees the simulation. All other threads use the real
//! operating system, so other unit tests are not affected.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, mpsc as blocking};
use std::time::Duration;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use runner::seeds::{CLOCK, Clock};
use statedb::LogId;
use statedb::store::StoreError;
use statedb::store::log::{Entry, OnSynced, Vote};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::network::Network;
pub(crate) use super::network::{StdTcpStream, TcpStream};
use crate::os::real;

thread_local! {
    /// The machine whose code runs now.
    static MACHINE: RefCell<Option<Machine>> = const { RefCell::new(None) };
}

/// The parts of a simulated machine that its process can access.
#[derive(Clone, Debug)]
pub(super) struct Machine {
    pub(super) id: u64,
    pub(super) network: Network,
    pub(super) disk: Disk,
    /// The speed of the machine's clocks, in milliseconds per simulated second. An exact clock has 1000.
    pub(super) ms_per_s: u64,
    /// How many seconds the machine's wall clock is off from the simulated time.
    pub(super) wrong_s: Arc<AtomicI64>,
}

impl Machine {
    /// The machine whose code runs now. Returns `None` outside of a simulation.
    pub(super) fn current() -> Option<Self> {
        MACHINE.with_borrow(Clone::clone)
    }

    /// How many milliseconds the machine's clocks have counted since the beginning of the simulation.
    pub(super) fn counted_ms(&self, now_ms: u64) -> u64 {
        now_ms * self.ms_per_s / 1000
    }

    /// Runs `code` as if on this machine, with the machine's clocks set for the simulated time `now_ms`.
    pub(super) fn run<T>(&self, now_ms: u64, code: impl FnOnce() -> T) -> T {
        let wrong_s = self.wrong_s.load(Ordering::Relaxed);
        CLOCK.set(Some(Clock { now_ms: self.counted_ms(now_ms), wrong_s }));
        MACHINE.set(Some(self.clone()));
        let result = code();
        MACHINE.set(None);
        result
    }
}

/// Runs blocking work. In a simulation, the work runs as an ordinary task of the node, so it takes no
/// simulated time and nothing else runs meanwhile.
pub(crate) fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    match Machine::current() {
        Some(_) => tokio::spawn(async { work() }),
        None => real::spawn_blocking(work),
    }
}

/// Runs a future on a new thread or, in a simulation, as a task on the node's runtime.
pub(crate) fn spawn_thread(
    name: &'static str,
    prepare: fn(),
    run: impl Future<Output = ()> + Send + 'static,
) -> io::Result<Handle> {
    if Machine::current().is_none() {
        return real::spawn_thread(name, prepare, run);
    }
    tokio::spawn(run);
    Ok(Handle::current())
}

/// The disk of a machine.
#[derive(Clone, Debug)]
pub(super) struct Disk(Arc<Mutex<DiskState>>);

/// The ways in which a simulated disk can fail to write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DiskFailure {
    /// All syncs fail.
    Broken,
    /// All syncs fail, and the log cannot be opened.
    Full,
}

impl DiskFailure {
    fn error(self, operation: &'static str, dir: &Path) -> StoreError {
        let code = if self == Self::Full { libc::ENOSPC } else { libc::EIO };
        let source = Arc::new(io::Error::from_raw_os_error(code));
        StoreError::Io { operation, path: dir.to_owned(), source }
    }
}

/// The faults that are currently injected into a disk. The default value is a healthy disk.
#[derive(Debug, Default)]
pub(super) struct DiskFaults {
    /// Overrides the maximum duration of a sync, to simulate a slow disk.
    pub(super) sync_max_ms: Option<u64>,
    /// Whether every sync hangs.
    pub(super) hangs: bool,
    /// Why syncs of the log fail. The value is `None` if they work.
    pub(super) failure: Option<DiskFailure>,
}

#[derive(Debug)]
struct DiskState {
    random: StdRng,
    /// The longest sync of the log without a fault, in milliseconds.
    sync_max_ms: u64,
    faults: DiskFaults,
    /// The first disk failure that has occurred since the process was started, if any. Once this is set, all
    /// further syncs fail.
    has_failed: Option<DiskFailure>,
    /// How many bytes of each file of the log are synced.
    synced: BTreeMap<PathBuf, u64>,
    /// The newest entry that the log contained when it was last synced.
    synced_entry: Option<LogId>,
}

impl Disk {
    /// A disk on which a sync takes up to `sync_max_ms`.
    pub(super) fn new(seed: u64, sync_max_ms: u64) -> Self {
        let random = StdRng::seed_from_u64(seed);
        let synced = BTreeMap::new();
        Self(Arc::new(Mutex::new(DiskState {
            random,
            sync_max_ms,
            faults: DiskFaults::default(),
            has_failed: None,
            synced,
            synced_entry: None,
        })))
    }

    pub(super) fn faults(&self) -> MappedMutexGuard<'_, DiskFaults> {
        MutexGuard::map(self.0.lock(), |disk| &mut disk.faults)
    }

    /// Whether a sync has failed since the process was started.
    pub(super) fn has_failed(&self) -> bool {
        self.0.lock().has_failed.is_some()
    }

    /// Whether the log has synced an entry. This conservatively returns false if the newest synced entry
    /// belongs to a later term.
    pub(super) fn has_synced(&self, entry: LogId) -> bool {
        self.0.lock().synced_entry.is_some_and(|last| last.term == entry.term && last.index >= entry.index)
    }

    /// Notes that a new process uses the disk.
    pub(super) fn process_started(&self) {
        self.0.lock().has_failed = None;
    }

    /// Fails if there is no space to open the log in `dir`.
    fn check_space(&self, dir: &Path) -> Result<(), StoreError> {
        let mut disk = self.0.lock();
        disk.has_failed = disk.faults.failure.filter(|failure| *failure == DiskFailure::Full);
        disk.has_failed.map_or(Ok(()), |failure| Err(failure.error("open the log in", dir)))
    }

    /// Notes that all files of the log in `dir` are synced as they are now.
    fn all_synced(&self, dir: &Path) {
        if let Ok(written) = lengths(dir) {
            self.0.lock().synced = written;
        }
    }

    /// Notes that the data directory was replaced or damaged.
    pub(super) fn replaced(&self) {
        let mut disk = self.0.lock();
        disk.synced.clear();
        disk.synced_entry = None;
    }

    /// Simulates a killed process by cutting off a random part of the log's unsynced end.
    pub(super) fn lose_unwritten(&self) -> io::Result<()> {
        let mut disk = self.0.lock();
        let DiskState { random, synced, .. } = &mut *disk;
        // Skip files that were removed since their last sync, either by the node or together with the data
        // directory.
        for (path, synced) in synced.iter().filter(|(path, _)| path.exists()) {
            let file = File::options().write(true).open(path)?;
            file.set_len(random.random_range(*synced..=file.metadata()?.len()))?;
        }
        Ok(())
    }

    /// Simulates a power failure. It cuts off a random part of the log's unsynced end.
    pub(super) fn lose_power(&self) -> io::Result<()> {
        self.lose_unwritten()?;
        let mut disk = self.0.lock();
        // Whatever has survived the power failure counts as synced.
        for (path, synced) in disk.synced.iter_mut().filter(|(path, _)| path.exists()) {
            *synced = path.metadata()?.len();
        }
        Ok(())
    }

    /// Damages a random file under `data_dir` by flipping a bit, truncating the file, or removing it. Returns
    /// a description of the damage.
    pub(super) fn damage(&self, data_dir: &Path) -> io::Result<String> {
        self.replaced();
        let mut disk = self.0.lock();
        let files = written_files(data_dir)?;
        let path = files.choose(&mut disk.random).expect("the node has written something");
        let mut bytes = fs::read(path)?;
        // Never truncate a `.wal` file. It is a known limitation that a node cannot distinguish a truncated
        // log from one whose last write was interrupted.
        let may_lose_end = path.extension().is_none_or(|extension| extension != "wal");
        let what = match disk.random.random_range(0..4) {
            0 => {
                fs::remove_file(path)?;
                "removed".to_owned()
            }
            1 if may_lose_end => {
                bytes.truncate(disk.random.random_range(0..bytes.len()));
                fs::write(path, &bytes)?;
                format!("cut off after {} bytes", bytes.len())
            }
            _ => {
                // Flip a bit in a nonzero byte, because zero bytes are mostly unused space.
                let written: Vec<_> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
                let at = written.choose(&mut disk.random).copied().unwrap_or_default();
                bytes[at] ^= 1 << disk.random.random_range(0..8);
                fs::write(path, &bytes)?;
                format!("changed at byte {at}")
            }
        };
        let name = path.strip_prefix(data_dir).expect("it is in there").display();
        Ok(format!("{name} is {what}"))
    }

    /// Completes a simulated sync, unless the disk has failed. Records that the log's files are synced up to
    /// the lengths in `written`, and that `last` is the newest synced entry.
    fn sync_ended(&self, written: BTreeMap<PathBuf, u64>, last: Option<LogId>) -> Result<(), DiskFailure> {
        let mut disk = self.0.lock();
        disk.has_failed = disk.has_failed.or(disk.faults.failure);
        if let Some(failure) = disk.has_failed {
            return Err(failure);
        }
        for (path, len) in written {
            let synced = disk.synced.entry(path).or_default();
            *synced = len.max(*synced);
        }
        disk.synced_entry = last;
        Ok(())
    }

    /// How long the next sync takes.
    fn next_sync(&self) -> Duration {
        let mut disk = self.0.lock();
        let longest = disk.faults.sync_max_ms.unwrap_or(disk.sync_max_ms);
        Duration::from_millis(disk.random.random_range(longest / 4..=longest))
    }
}

/// A wrapper around the real log. In a simulation, each write is synced to the real disk immediately, but its
/// callback runs only when the simulated sync completes.
#[derive(Debug)]
pub(crate) struct LogStore {
    log: real::LogStore,
    /// The writes that wait for the simulated disk. The value is `None` outside of a simulation.
    unsynced: Option<mpsc::UnboundedSender<Unsynced>>,
}

/// A write that has reached the real disk, and waits for its simulated sync.
struct Unsynced {
    on_synced: OnSynced,
    result: Result<Duration, StoreError>,
    /// The newest entry of the log after this write.
    last: Option<LogId>,
}

impl Deref for LogStore {
    type Target = real::LogStore;

    fn deref(&self) -> &real::LogStore {
        &self.log
    }
}

/// The methods that wait for the disk. They shadow the methods of the real log.
impl LogStore {
    pub(crate) fn open(dir: &Path) -> Result<Self, StoreError> {
        let Some(Machine { disk, .. }) = Machine::current() else {
            return Ok(Self { log: real::LogStore::open(dir)?, unsynced: None });
        };
        disk.check_space(dir)?;
        let log = real::LogStore::open(dir)?;
        let (unsynced, queue) = mpsc::unbounded_channel();
        tokio::spawn(sync(disk, dir.to_owned(), queue));
        Ok(Self { log, unsynced: Some(unsynced) })
    }

    pub(crate) fn append(
        &self,
        entries: impl IntoIterator<Item = Entry>,
        on_synced: OnSynced,
    ) -> Result<(), StoreError> {
        self.write(on_synced, |log, on_synced| log.append(entries, on_synced))
    }

    pub(crate) fn save_vote(&self, vote: Vote, on_synced: OnSynced) -> Result<(), StoreError> {
        self.write(on_synced, |log, on_synced| log.save_vote(vote, on_synced))
    }

    pub(crate) fn truncate_after(&self, keep: Option<LogId>, on_synced: OnSynced) -> Result<(), StoreError> {
        self.write(on_synced, |log, on_synced| log.truncate_after(keep, on_synced))
    }

    pub(crate) fn purge(&self, upto: LogId, on_synced: OnSynced) -> Result<(), StoreError> {
        let Some(Machine { disk, .. }) = Machine::current() else { return self.log.purge(upto, on_synced) };
        let files = || lengths(self.dir()).expect("the directory of the log can be read").len();
        let before = files();
        self.write(on_synced, |log, on_synced| log.purge(upto, on_synced))?;
        // Wait until the purged files have been removed, by syncing once more. The real log removes those
        // files after it has synced the purge and before it starts the next sync, so they are gone when this
        // extra sync completes.
        self.sync(Box::new(drop))?;
        if files() < before {
            disk.all_synced(self.dir());
        }
        Ok(())
    }

    pub(crate) fn sync(&self, on_synced: OnSynced) -> Result<(), StoreError> {
        self.write(on_synced, real::LogStore::sync)
    }

    fn write(
        &self,
        on_synced: OnSynced,
        write: impl FnOnce(&real::LogStore, OnSynced) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let Some(unsynced) = &self.unsynced else { return write(&self.log, on_synced) };
        let (done, result) = blocking::channel();
        write(&self.log, Box::new(move |result| drop(done.send(result))))?;
        let result = result.recv().expect("the log calls each callback");
        let last = self.log.state()?.last;
        // Ignore a send error, which means that the simulated process is being killed and its sync task is
        // gone.
        let _ = unsynced.send(Unsynced { on_synced, result, last });
        Ok(())
    }
}

/// Completes the queued writes after a simulated sync. Writes that arrive during a sync share the next sync,
/// as on a real disk.
async fn sync(disk: Disk, dir: PathBuf, mut queue: mpsc::UnboundedReceiver<Unsynced>) {
    // Opening the log has synced the real disk, so the current files count as synced.
    disk.all_synced(&dir);
    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, usize::MAX).await > 0 {
        let written = lengths(&dir).expect("the directory of the log can be read");
        let took = disk.next_sync();
        tokio::time::sleep(took).await;
        while disk.faults().hangs {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        if let Err(failure) = disk.sync_ended(written, batch.last().and_then(|write| write.last)) {
            let error = failure.error("sync", &dir);
            batch.iter_mut().for_each(|write| write.result = Err(error.clone()));
        }
        batch.drain(..).for_each(|Unsynced { on_synced, result, .. }| on_synced(result.map(|_| took)));
    }
}

/// Lists all non-empty files under `dir` recursively, sorted by path.
fn written_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        if metadata.is_dir() {
            files.extend(written_files(&entry.path())?);
        } else if metadata.len() > 0 {
            files.push(entry.path());
        }
    }
    files.sort_unstable();
    Ok(files)
}

/// The files in a directory, and their lengths.
fn lengths(dir: &Path) -> io::Result<BTreeMap<PathBuf, u64>> {
    let length =
        |entry: io::Result<fs::DirEntry>| entry.and_then(|entry| Ok((entry.path(), entry.metadata()?.len())));
    fs::read_dir(dir)?.map(length).collect()
}
