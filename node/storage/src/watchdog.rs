//! Linux's watchdog device as a fence. It works even if a machine has lost its power, and with it its
//! management controller.
//!
//! A node feeds its watchdog while it may write to the storage, and while it has shown that its writes have
//! ended. So [`RESET_WITHIN`] after the end of its lease, its writes have ended or its machine has been
//! reset. The other nodes only have to wait for that time ([`statedb::FenceTerms::watchdog`]).
//!
//! Linux also feeds a watchdog when its device is closed, as it is when a hung sidecar is killed. So the
//! timeout is only half of that time while the device is open. A sidecar that has to stop feeding sets the
//! timeout to the time that is left, and closes the device at once.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use parking_lot::Mutex;
use statedb::{Incarnation, StorageClient, StorageState};
use support::os;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::driver::Driver;
use crate::{POLL_INTERVAL, Storage};

/// How soon after the last feeding the machine is reset. It leaves a node without a lease [`IN_FLIGHT_MAX`]
/// for an outage, and about as long again to show that its writes have ended.
const RESET_WITHIN: Duration = Duration::from_secs(20);

/// How long a process without a lease may wait with a write in flight.
pub(crate) const IN_FLIGHT_MAX: Duration = Duration::from_secs(10);

const FEED_INTERVAL: Duration = Duration::from_millis(500);

/// The watchdog of this machine.
#[derive(Debug)]
pub(crate) struct Watchdog {
    device: PathBuf,
    /// A file that names the device while it runs, for the next sidecar.
    note: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug)]
enum State {
    Untried,
    /// The text says why.
    Failed(String),
    Open {
        file: File,
        fed_at: Instant,
    },
    /// It runs, and is not fed.
    Closed,
    Stopped,
}

impl Watchdog {
    /// Returns the watchdog that an earlier sidecar has left running, or else the `configured` one.
    pub(crate) fn find(configured: Option<PathBuf>, memory_dir: &Path) -> Option<Self> {
        let note = memory_dir.join("watchdog");
        let noted = fs::read_to_string(&note).unwrap_or_default();
        let (device, state) = match noted.strip_prefix(&os::start_id().to_string()) {
            Some(running) => (running.into(), State::Closed),
            None => (configured?, State::Untried),
        };
        Some(Self { device, note, state: Mutex::new(state) })
    }

    /// How long the other nodes have to wait, or zero if the watchdog does not run. `None` if that is not
    /// known yet.
    pub(crate) fn reset_within(&self) -> Option<Duration> {
        match *self.state.lock() {
            State::Untried => None,
            State::Open { .. } | State::Closed => Some(RESET_WITHIN),
            State::Failed(_) | State::Stopped => Some(Duration::ZERO),
        }
    }

    /// Why the watchdog does not run.
    pub(crate) fn problem(&self) -> Option<String> {
        let State::Failed(error) = &*self.state.lock() else { return None };
        Some(format!(
            "its watchdog {} does not run ({error}): load its driver, and let no other program use it",
            self.device.display()
        ))
    }

    /// Opening the device feeds it too, so only this function may do that.
    fn feed(&self) {
        let mut state = self.state.lock();
        let file = match std::mem::replace(&mut *state, State::Untried) {
            State::Open { file, .. } => Ok(file),
            _ => self.open(),
        };
        *state = match file.and_then(|mut file| Ok(file.write_all(b".").map(|()| file)?)) {
            Ok(file) => State::Open { file, fed_at: Instant::now() },
            Err(error) => State::Failed(format!("{error:#}")),
        };
    }

    fn open(&self) -> Result<File> {
        let file = File::options().write(true).open(&self.device)?;
        if let Err(error) = require_magic_close(&file).and_then(|()| set_timeout(&file, RESET_WITHIN / 2)) {
            stop(file);
            return Err(error);
        }
        info!(device = %self.device.display(), "feeding the watchdog");
        // Without the note, the next sidecar still has the options file.
        _ = fs::write(&self.note, format!("{}{}", os::start_id(), self.device.display()));
        Ok(file)
    }

    /// Closes the device, and leaves the watchdog running until [`RESET_WITHIN`] after the last feeding.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        let State::Open { file, fed_at } = &*state else { return };
        if let Err(error) = set_timeout(file, RESET_WITHIN.saturating_sub(fed_at.elapsed())) {
            warn!("the watchdog may reset this machine earlier than necessary: {error:#}");
            _ = set_timeout(file, RESET_WITHIN / 2);
        }
        *state = State::Closed;
    }

    /// Stops the watchdog. Call this only while it may be fed, and do not feed it again.
    fn disarm(&self) {
        _ = fs::remove_file(&self.note);
        if let State::Open { file, .. } = std::mem::replace(&mut *self.state.lock(), State::Stopped) {
            stop(file);
            info!("stopped the watchdog");
        }
    }
}

/// The "magic close" of Linux's watchdog API.
fn stop(mut file: File) {
    if let Err(error) = file.write_all(b"V") {
        warn!(%error, "cannot stop the watchdog; it may reset this machine");
    }
}

/// The kind of the requests in linux/watchdog.h.
const IOCTL_KIND: u32 = b'W' as u32;

#[expect(unsafe_code, reason = "a watchdog is configured by ioctl(2)")]
fn require_magic_close(device: &File) -> Result<()> {
    /// `struct watchdog_info`, which begins with its options.
    type Info = [u32; 10];
    const HAS_MAGIC_CLOSE: u32 = 0x100;

    let mut info = Info::default();
    // SAFETY: these are WDIOC_GETSUPPORT and its type.
    let result = unsafe { libc::ioctl(device.as_raw_fd(), libc::_IOR::<Info>(IOCTL_KIND, 0), &raw mut info) };
    ensure!(result == 0, "it is no watchdog: {}", io::Error::last_os_error());
    ensure!(info[0] & HAS_MAGIC_CLOSE != 0, "it would stop when the sidecar crashes");
    Ok(())
}

/// Sets the timeout of a device, in whole seconds. This feeds it too.
#[expect(unsafe_code, reason = "a watchdog is configured by ioctl(2)")]
fn set_timeout(device: &File, timeout: Duration) -> Result<()> {
    let wanted = u32::try_from(timeout.as_secs())?;
    let mut set = wanted;
    // SAFETY: these are WDIOC_SETTIMEOUT and its type.
    let result = unsafe { libc::ioctl(device.as_raw_fd(), libc::_IOWR::<u32>(IOCTL_KIND, 6), &raw mut set) };
    ensure!(result == 0, "its timeout cannot be set to {wanted} s: {}", io::Error::last_os_error());
    ensure!(set == wanted, "it has a timeout of {set} s instead of {wanted} s");
    Ok(())
}

impl Storage {
    /// Feeds this machine's watchdog whenever that is allowed. Returns only if there is none.
    pub(crate) async fn feed_watchdog(&self) {
        let (Some(watchdog), Some(driver)) = (&self.watchdog, self.driver()) else { return };
        let lease = &self.context.lease;
        let feed_while = async |is_allowed: &(dyn Fn() -> bool + Sync)| {
            while is_allowed() {
                watchdog.feed();
                if self.is_leaving_for_good() && lease.owner().borrow().is_none() {
                    watchdog.disarm();
                    return std::future::pending().await;
                }
                sleep(FEED_INTERVAL).await;
            }
            watchdog.close();
        };
        loop {
            feed_while(&|| self.needs_no_proof()).await;
            // A proof is void as soon as `smbd` may have written again, however briefly. A new `smbd` does
            // not write while its predecessor awaits a fence.
            let (renewals, awaiting) = (lease.renewals(), self.awaiting_fence());
            let is_valid = || {
                let is_same_fence = awaiting.is_some() && self.awaiting_fence() == awaiting;
                is_same_fence || (!self.needs_no_proof() && lease.renewals() == renewals)
            };
            let until_void = async {
                while is_valid() {
                    sleep(POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                () = self.until_writes_have_ended(driver) => feed_while(&is_valid).await,
                () = until_void => {}
            }
        }
    }

    fn awaiting_fence(&self) -> Option<Incarnation> {
        let own = self.fencer.client(self.context.replica.id());
        own.filter(StorageClient::awaits_fence).map(|own| own.incarnation)
    }

    /// Whether no other node can be waiting for this one's writes to end.
    fn needs_no_proof(&self) -> bool {
        let own = self.fencer.client(self.context.replica.id());
        // The state that was loaded from disk may lack the last attach.
        let may_be_attached = !self.has_caught_up.load(Ordering::Relaxed)
            || own.is_some_and(|own| own.state == StorageState::Attached);
        self.awaiting_fence().is_none() && (!may_be_attached || self.context.lease.runs())
    }

    /// Waits until this machine, which has no lease, has no write left that could reach the storage.
    async fn until_writes_have_ended(&self, driver: &dyn Driver) {
        let lease = &self.context.lease;
        let expired_at =
            Instant::now() - lease.until().borrow().map(|until| until.elapsed()).unwrap_or_default();
        while lease.may_have_waiting_processes() && expired_at.elapsed() <= IN_FLIGHT_MAX + POLL_INTERVAL {
            sleep(POLL_INTERVAL).await;
        }
        while let Err(error) = self.release(driver).await {
            warn!(%error, "cannot show that this machine's writes have ended; its watchdog will reset it");
            sleep(FEED_INTERVAL).await;
        }
    }
}
