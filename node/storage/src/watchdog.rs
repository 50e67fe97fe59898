//! Linux's watchdog device as a fence. It works even if a machine has lost its power, and with it its
//! management controller.
//!
//! A node feeds its watchdog while it may write to the storage, and while it has shown that its writes have
//! ended. So [`Watchdog::reset_within`] after the end of its lease, its writes have ended or its machine has
//! been reset. The other nodes only have to wait for that time ([`statedb::FenceTerms::watchdog`]).
//!
//! Linux also feeds a watchdog when its device is closed, as it is when a hung sidecar is killed. So the
//! timeout is only half of [`SPARED_FOR`] while the device is open. A sidecar that has to stop feeding sets
//! the timeout to the time that is left, and closes the device at once.

mod device;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use cluster::service_lease::LeaseInstant;
use parking_lot::Mutex;
use statedb::{Incarnation, StorageClient, StorageState};
use support::os;
use tokio::time::sleep;
use tracing::{info, warn};

use self::device::Device;
use crate::context::Context;
use crate::driver::Driver;
use crate::{POLL_INTERVAL, Storage, may_have_clients};

/// How long after the last feeding the machine is reset, at the earliest. It leaves a node without a lease
/// [`IN_FLIGHT_MAX`] for an outage, and about as long again to show that its writes have ended.
const SPARED_FOR: Duration = Duration::from_secs(20);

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
        device: Device,
        fed_at: Instant,
        at_exit: AtExit,
    },
    /// It runs, and is not fed. The time of its reset is unknown if an earlier sidecar has left it so.
    Closed(Option<Duration>),
}

/// What the watchdog does when its device is closed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum AtExit {
    Runs,
    /// The "magic close" of Linux's watchdog API.
    Stops,
}

impl Watchdog {
    /// Returns the watchdog that an earlier sidecar has left running, or else the `configured` one.
    pub(crate) fn find(configured: Option<PathBuf>, memory_dir: &Path) -> Option<Self> {
        let note = memory_dir.join("watchdog");
        let noted = fs::read_to_string(&note).unwrap_or_default();
        let (device, state) = match noted.strip_prefix(&os::start_id().to_string()) {
            Some(running) => (running.into(), State::Closed(None)),
            None => (configured?, State::Untried),
        };
        Some(Self { device, note, state: Mutex::new(state) })
    }

    /// How long the other nodes have to wait, or zero if the watchdog does not run. `None` if that is not
    /// known yet.
    pub(crate) fn reset_within(&self) -> Option<Duration> {
        match &*self.state.lock() {
            State::Untried => None,
            State::Open { device, .. } => Some(device.reset_within()),
            State::Closed(time) => *time,
            State::Failed(_) => Some(Duration::ZERO),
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

    /// Whether the watchdog would reset the machine if the sidecar exited now.
    pub(crate) fn outlives_sidecar(&self) -> bool {
        matches!(*self.state.lock(), State::Closed(_) | State::Open { at_exit: AtExit::Runs, .. })
    }

    /// Opening the device feeds it too, so only this function may do that.
    pub(crate) fn feed(&self, at_exit: AtExit) {
        let mut state = self.state.lock();
        let (device, before) = match std::mem::replace(&mut *state, State::Untried) {
            State::Open { device, at_exit, .. } => (Ok(device), Some(at_exit)),
            _ => (Device::open(&self.device), None),
        };
        let device = match device.and_then(|device| device.feed(at_exit).map(|()| device)) {
            Ok(device) => device,
            Err(error) => return *state = State::Failed(format!("{error:#}")),
        };
        let reset_within = device.reset_within();
        *state = State::Open { device, fed_at: Instant::now(), at_exit };
        if before != Some(at_exit) {
            info!(device = %self.device.display(), ?at_exit, ?reset_within, "feeding the watchdog");
            // Without the note, the next sidecar still has the options file.
            _ = match at_exit {
                AtExit::Runs => fs::write(&self.note, format!("{}{}", os::start_id(), self.device.display())),
                AtExit::Stops => fs::remove_file(&self.note),
            };
        }
    }

    /// Closes the device. A watchdog that goes on spares the machine for [`SPARED_FOR`] after the last
    /// feeding.
    fn close(&self) {
        let mut state = self.state.lock();
        let State::Open { device, fed_at, at_exit } = &*state else { return };
        if *at_exit == AtExit::Stops {
            return *state = State::Untried;
        }
        if let Err(error) = device.spare_for(SPARED_FOR.saturating_sub(fed_at.elapsed())) {
            warn!("the watchdog may reset this machine earlier than necessary: {error:#}");
            _ = device.spare_for(SPARED_FOR / 2);
        }
        *state = State::Closed(Some(device.reset_within()));
    }
}

/// Closes the device when the feeding ends, also if it is cancelled for a restart of the sidecar.
struct Feeding<'a>(&'a Watchdog);

impl Drop for Feeding<'_> {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl Storage {
    /// Feeds this machine's watchdog whenever that is allowed. Returns only if there is none.
    pub(crate) async fn feed_watchdog(&self) {
        let Some(watchdog) = &self.watchdog else { return };
        let Some(driver) = self.driver() else {
            // The storage needs no fence any more, but an earlier sidecar has left the watchdog running.
            return Feeding(watchdog).0.feed(AtExit::Stops);
        };
        // A watchdog that is not running is started only once the state tells whether it is needed.
        while !watchdog.outlives_sidecar() && !self.knows_state() {
            sleep(POLL_INTERVAL).await;
        }
        let lease = &self.context.lease;
        let feed_while = async |is_allowed: &(dyn Fn() -> bool + Sync)| {
            let feeding = Feeding(watchdog);
            while is_allowed() {
                feeding.0.feed(if self.needs_watchdog() { AtExit::Runs } else { AtExit::Stops });
                sleep(FEED_INTERVAL).await;
            }
        };
        loop {
            feed_while(&|| self.needs_no_proof()).await;
            // A proof is void as soon as `smbd` may have written again, however briefly. A new `smbd` does
            // not write while its predecessor awaits a fence.
            let (latest, awaiting) = (lease.latest_end(), self.awaiting_fence());
            let is_valid = || {
                let is_same_fence = awaiting.is_some() && self.awaiting_fence() == awaiting;
                is_same_fence || (!self.needs_no_proof() && lease.latest_end() == latest)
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

    /// The state that was loaded from disk may lack the last attach.
    fn knows_state(&self) -> bool {
        self.has_caught_up.load(Ordering::Relaxed)
    }

    fn awaiting_fence(&self) -> Option<Incarnation> {
        let own = self.fencer.client(self.context.replica.id());
        own.filter(|own| self.knows_state() && own.awaits_fence()).map(|own| own.incarnation)
    }

    /// Whether no other node can be waiting for this one's writes to end.
    fn needs_no_proof(&self) -> bool {
        let lease = &self.context.lease;
        let own = self.fencer.client(self.context.replica.id());
        let is_leased = |own: &StorageClient| {
            lease.runs() && lease.owner().borrow().is_some_and(|owner| owner.incarnation == own.incarnation)
        };
        match own {
            Some(own) if own.awaits_fence() => false,
            Some(own) if own.state == StorageState::Attached => is_leased(&own),
            _ => self.knows_state(),
        }
    }

    /// Whether writes of this machine could need a fence after an exit of the sidecar. Call this only while
    /// the watchdog may be fed.
    fn needs_watchdog(&self) -> bool {
        let Context { replica, lease, .. } = &self.context;
        let own = self.fencer.client(replica.id());
        let is_attached = own.is_some_and(|own| own.state == StorageState::Attached || own.awaits_fence());
        let may_attach =
            !self.is_leaving_for_good() && replica.read(|state| may_have_clients(state, replica.id()));
        let has_left = self.is_leaving_for_good() && lease.owner().borrow().is_none();
        !has_left && (is_attached || may_attach || !self.knows_state())
    }

    /// Waits until this machine, which has no lease, has no write left that could reach the storage.
    async fn until_writes_have_ended(&self, driver: &dyn Driver) {
        let lease = &self.context.lease;
        // A process may still use a lease that has been revoked.
        let end = lease.latest_end().unwrap_or_else(LeaseInstant::now);
        sleep(end.left()).await;
        while lease.may_have_waiting_processes() && end.elapsed() <= IN_FLIGHT_MAX + POLL_INTERVAL {
            sleep(POLL_INTERVAL).await;
        }
        while let Err(error) = self.release(driver).await.and_then(|()| self.require_all_mounts_listed()) {
            warn!(%error, "cannot show that this machine's writes have ended; its watchdog will reset it");
            sleep(FEED_INTERVAL).await;
        }
    }

    /// Only the listed mounts are synced. Without a quorum, a restarted sidecar does not look at the shares,
    /// and relies on what its predecessor has noted.
    pub(crate) fn require_all_mounts_listed(&self) -> Result<()> {
        let Some(watchdog) = &self.watchdog else { return Ok(()) };
        let note = watchdog.note.with_extension("unlisted");
        if let Some(shares) = &*self.shares.lock() {
            let mut points = shares.iter().filter_map(|share| Some(share.mount.as_ref()?.point.to_string()));
            let Some(point) = points.find(|point| !self.mounts.points.contains(point)) else {
                _ = fs::remove_file(note);
                return Ok(());
            };
            _ = fs::write(note, "");
            bail!("{point} is not in [storage] mounts");
        }
        ensure!(!note.exists(), "a share is on a mount that is not in [storage] mounts");
        Ok(())
    }
}
