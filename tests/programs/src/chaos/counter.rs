//! An SMB client and a local program that both add to a counter in one file, each under a byte-range lock. If
//! a range is granted twice, or a flushed write is lost, a number is written twice.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use nix::{
    errno::Errno,
    fcntl::{FcntlArg, fcntl},
};
use support::os::run_blocking;
use tokio::time;

use super::{
    files::{KnownFile, Presence},
    oracle::ViolationKind,
    shared_state::{Connected, Interrupted, Known, Phase, ReconnectingClient, SharedState, answer},
};
use harness::smb_client::{CreateRequest, LockElement, NtStatus, Opened, SmbError};

/// The length of the counter, and of the locked range.
const LEN: u32 = u64::BITS / 8;

/// How long the SMB client holds its lock. It is long, so that most faults find the lock held.
const HELD_FOR: Duration = Duration::from_millis(150);

/// The pause between two attempts to take the lock.
const PAUSE: Duration = Duration::from_millis(20);

/// The counter of one share.
#[derive(Debug)]
pub(super) struct Counter {
    name: String,
    /// The highest number that has been written and flushed.
    highest: AtomicU64,
}

impl Counter {
    pub(super) fn of_share(share: &str) -> Self {
        Self { name: format!("{share}-counter"), highest: AtomicU64::new(0) }
    }

    pub(super) fn path(&self) -> &str {
        &self.name
    }

    /// Notes that `who` has written and flushed `number`, and still has the lock.
    fn written(&self, shared: &SharedState, who: &str, number: u64) {
        let highest = self.highest.swap(number, Ordering::SeqCst);
        if highest >= number {
            let what = format!("{}: {who} has counted to {number} after {highest}", self.name);
            shared.oracle.violation(ViolationKind::SilentLoss, what, None);
        }
    }

    /// Plays the local program until the end of the test. `dir` is the directory of the share.
    pub(super) async fn count_locally(self: Arc<Self>, shared: Arc<SharedState>, dir: PathBuf) {
        while shared.phase() != Phase::End {
            time::sleep(PAUSE).await;
            let _mounted = shared.mounted.read().await;
            let path = dir.join(&self.name);
            match run_blocking(move || add_one(&path)).await {
                Ok(None) => {}
                Ok(Some((_locked, number))) => {
                    self.written(&shared, "the local program", number);
                    shared.oracle.count(|account| account.local_counts += 1);
                }
                Err(error) => {
                    shared.oracle.violation(
                        ViolationKind::Unavailable,
                        format!("{}: {error}", self.name),
                        None,
                    );
                }
            }
        }
    }
}

/// Adds one to the counter, unless it is locked. Returns the file, which still has the lock, and the new
/// number.
fn add_one(path: &Path) -> io::Result<Option<(File, u64)>> {
    let file = File::options().read(true).write(true).open(path)?;
    let (l_type, l_whence) = (libc::F_WRLCK as _, libc::SEEK_SET as _);
    let range = libc::flock { l_type, l_whence, l_start: 0, l_len: LEN.into(), l_pid: 0 };
    match fcntl(&file, FcntlArg::F_OFD_SETLK(&range)) {
        Err(Errno::EAGAIN | Errno::EACCES) => return Ok(None),
        locked => locked?,
    };
    let mut bytes = [0; LEN as usize];
    let len = file.read_at(&mut bytes, 0)?;
    let number = next_number(&bytes[..len]);
    file.write_all_at(&number.to_le_bytes(), 0)?;
    file.sync_data()?;
    Ok(Some((file, number)))
}

/// The number after the stored one. An empty file counts as 0.
fn next_number(stored: &[u8]) -> u64 {
    stored.try_into().map_or(0, u64::from_le_bytes) + 1
}

/// The SMB client that counts.
#[derive(Debug)]
pub(super) struct CountingClient {
    machine: ReconnectingClient,
    counter: Arc<Counter>,
    open: Option<Opened>,
    /// The number to write. It is set only while `open` has the lock.
    next: Option<u64>,
}

impl CountingClient {
    pub(super) fn new(machine: ReconnectingClient, counter: Arc<Counter>) -> Self {
        Self { machine, counter, open: None, next: None }
    }

    /// Counts until the end of the test.
    pub(super) async fn run(mut self, shared: Arc<SharedState>) {
        while let Some(connected) = self.machine.connect(&shared).await {
            if shared.stay(self.machine.number, &connected, self.work(&shared, &connected)).await {
                return;
            }
        }
    }

    async fn work(&mut self, shared: &SharedState, connected: &Connected) -> Result<(), Interrupted> {
        if let Some(open) = &self.open {
            // The reclaim may be refused, because the local program may have taken the range meanwhile. If it
            // is granted, the client goes on with the number that it has read.
            self.open = answer(connected.tree.create(open.reconnect_request()).await)?.ok();
            self.next.take_if(|_| self.open.is_none());
            let counted = answer(self.finish(shared).await)?;
            self.expect(shared, counted);
        }
        shared.client_state(self.machine.number, |state| state.settled = true);
        loop {
            match shared.phase() {
                Phase::End => return Ok(()),
                Phase::Still => shared.report_stopped(self.machine.number, || Known {
                    files: vec![KnownFile::new(
                        self.counter.name.clone(),
                        Presence::Must,
                        shared.oracle.register().1,
                    )],
                    held: Vec::new(),
                }),
                Phase::Gather => {}
                Phase::Work => {
                    let counted = answer(self.count(shared, connected).await)?;
                    self.expect(shared, counted);
                }
            }
            time::sleep(2 * PAUSE).await;
            connected.echo().await?;
        }
    }

    fn expect(&mut self, shared: &SharedState, counted: Result<(), SmbError>) {
        if let Err(error) = counted {
            shared.oracle.violation(
                ViolationKind::Unavailable,
                format!("{}: {error}", self.counter.name),
                None,
            );
            (self.open, self.next) = (None, None);
        }
    }

    async fn count(&mut self, shared: &SharedState, connected: &Connected) -> Result<(), SmbError> {
        let request = CreateRequest::durable_v2_with_lease(&self.counter.name);
        let open = self.open.insert(connected.tree.create(request).await?);
        match open.lock(&[LockElement::exclusive(0, LEN.into())]).await {
            Err(error)
                if [Some(NtStatus::LOCK_NOT_GRANTED), Some(NtStatus::FILE_LOCK_CONFLICT)]
                    .contains(&error.status()) => {}
            locked => {
                locked?;
                let stored = match open.read(0, LEN).await {
                    Err(error) if error.status() == Some(NtStatus::END_OF_FILE) => Vec::new(),
                    read => read?,
                };
                self.next = Some(next_number(&stored));
                time::sleep(HELD_FOR).await;
            }
        }
        self.finish(shared).await
    }

    /// Writes the next number, if there is one, and closes the file, which releases the lock.
    async fn finish(&mut self, shared: &SharedState) -> Result<(), SmbError> {
        let Some(open) = &self.open else { return Ok(()) };
        if let Some(number) = self.next {
            open.write(0, &number.to_le_bytes()).await?;
            open.flush().await?;
            self.next = None;
            self.counter.written(shared, "the SMB client", number);
            shared.oracle.count(|account| account.smb_counts += 1);
        }
        open.close().await?;
        self.open = None;
        Ok(())
    }
}
