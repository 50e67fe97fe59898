//! The service lease: the time until which this node's SMB service may serve.
//!
//! The lease prevents split brain, in which two nodes serve the same open. A node extends its lease with each
//! response from a leader that has a quorum. The node's SMB service pauses or ends when the lease expires.
//! The leader declares a node down only after all leases of that node have expired. A lease is measured from
//! the moment at which the node *sent* its request, which is before the leader received it. So a slow
//! response leaves the node less of the lease, and never more. While no leader responds, a majority of the
//! nodes can prolong a lease that has not expired yet. Only a leader renews a lease that has expired.
//!
//! The liveness thread ([`crate::liveness`]) extends the lease. No function in this module waits: locks are
//! held for only a few instructions, and the shared-memory page from which `smbd` reads the lease is written
//! with atomic stores.

use std::ops::{Add, Sub};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use std::{fs, io};

use nix::time::{ClockId, clock_gettime};
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use statedb::{Incarnation, Instance, NodeId, Owner};
use support::os::{is_running, lease_clock_ns, process_start_time};
use tokio::sync::watch;
use tracing::{error, info, warn};

use crate::pauses::Pauses;

/// How long a restarted sidecar may keep renewing the lease of a running SMB service while the sidecar is
/// still loading its state. A further restart does not reset this time. So if the sidecar keeps failing to
/// start, the lease ends and another node takes over. For comparison, loading a million opens takes 10 s.
const RESUMED_FOR_MAX: Duration = Duration::from_secs(30);

/// An instant on the lease clock ([`lease_clock_ns`]). The memory page that the sidecar shares with `smbd`
/// uses this clock too. The clock is the same for all processes of a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LeaseInstant(u64);

impl LeaseInstant {
    /// The instant with this value of the clock, in nanoseconds.
    #[must_use]
    pub fn from_ns(ns: u64) -> Self {
        Self(ns)
    }

    /// The value of the clock at this instant, in nanoseconds.
    #[must_use]
    pub fn as_ns(self) -> u64 {
        self.0
    }

    /// The current instant.
    #[must_use]
    pub fn now() -> Self {
        Self(lease_clock_ns())
    }

    /// The time from `earlier` to this instant. Returns zero if `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// The time since this instant. Returns zero if it is in the future.
    #[must_use]
    pub fn elapsed(self) -> Duration {
        Self::now().since(self)
    }

    /// The time until this instant. Returns zero if it has passed.
    #[must_use]
    pub fn left(self) -> Duration {
        self.since(Self::now())
    }

    /// Converts this instant to an `Instant`, for use with timers. If it has already passed, returns the
    /// current time.
    #[must_use]
    pub fn instant(self) -> Instant {
        Instant::now() + self.left()
    }

    /// Converts this instant to nanoseconds on `CLOCK_MONOTONIC`. If it has already passed, returns the
    /// current time. The result is meant for SMB servers that attach over gRPC.
    ///
    /// # Panics
    ///
    /// Panics if the kernel has no `CLOCK_MONOTONIC`, which does not happen on Linux.
    #[must_use]
    pub fn monotonic_ns(self) -> u64 {
        let clock = clock_gettime(ClockId::CLOCK_MONOTONIC).expect("the kernel has a monotonic clock");
        u64::try_from((Duration::from(clock) + self.left()).as_nanos()).unwrap_or(u64::MAX)
    }
}

impl Add<Duration> for LeaseInstant {
    type Output = Self;

    fn add(self, length: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(length.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl Sub<Duration> for LeaseInstant {
    type Output = Self;

    fn sub(self, length: Duration) -> Self {
        Self(self.0.saturating_sub(u64::try_from(length.as_nanos()).unwrap_or(u64::MAX)))
    }
}

/// The shared memory from which the processes of the SMB service read their lease. It outlives the sidecar.
///
/// No method may block, because the liveness thread extends the lease through this interface.
pub trait LeasePage: std::fmt::Debug + Send + 'static {
    /// Lets the processes of `instance` serve under `lease`.
    fn bind(&self, instance: Instance, lease: PublishedLease);
    /// Revokes the lease, so that every process which serves under it exits.
    fn unbind(&self);
    /// Moves the end of the lease to `until`.
    fn extend(&self, until: LeaseInstant);
    /// The lease in the page, which may have expired. Returns `None` if no instance is bound.
    fn current(&self) -> Option<PublishedLease>;
    /// How the processes wait for an expired lease.
    fn waiting(&self) -> Waiting;
    /// Adds one to [`Self::self_fences`].
    fn count_self_fence(&self);
    /// How often an SMB service has lost its lease since the page was created.
    fn self_fences(&self) -> u64;
}

/// How the processes of the SMB service wait for an expired lease. With the default, they end at once.
#[derive(Clone, Copy, Debug, Default)]
pub struct Waiting {
    /// The longest wait after the end of the lease.
    pub max: Duration,
    /// How soon a waiting process ends when its lease is revoked.
    pub ends_within: Duration,
}

/// The lease in a [`LeasePage`], with everything that a restarted sidecar needs to resume it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishedLease {
    /// The incarnation that holds the lease.
    pub incarnation: Incarnation,
    /// The id of the SMB service's main process, or 0 if it is unknown.
    pub main_process: u32,
    /// The start time of the main process, which distinguishes it from a later process with the same id.
    pub main_process_started_at: u64,
    /// When the lease expires.
    pub until: LeaseInstant,
}

/// The service lease of this node. It records which incarnation (run) of the node's SMB service may serve,
/// and until when. In the default value, no service may serve yet.
#[derive(Debug, Default)]
pub struct ServiceLease {
    owner: watch::Sender<Option<Owner>>,
    until: watch::Sender<Option<LeaseInstant>>,
    latest_end: Mutex<Option<LeaseInstant>>,
    /// The most recent incarnation that the cluster declared down while this node was still trying to renew
    /// its lease.
    fenced: watch::Sender<Option<Owner>>,
    /// How often the SMB service has self-fenced, that is, was ended because it lost its lease. The count is
    /// also kept in the shared `page`, so that it survives a restart of the sidecar.
    self_fences: Counter,
    /// The page from which the SMB service reads its lease. The value is `None` until there is a service.
    page: Mutex<Option<Page>>,
    /// By when the waiting processes of an ended incarnation are killed.
    waiting_ends_at: Mutex<Option<LeaseInstant>>,
    resumed: OnceLock<ResumeMarker>,
    pauses: Mutex<Pauses>,
}

/// A marker file that enforces `RESUMED_FOR_MAX` across restarts, so that a sidecar in a crash loop cannot
/// block a failover. It records when the lease was first resumed, and is removed once a sidecar is ready. The
/// time is stored as the target of a symbolic link, which can be created even if the file system is full.
#[derive(Debug)]
struct ResumeMarker(PathBuf);

impl ResumeMarker {
    /// Returns the marker that belongs to the shared page at `path`. The marker file is in the same
    /// directory.
    fn beside(path: &Path) -> Self {
        let mut path = path.as_os_str().to_owned();
        path.push(".resumed");
        Self(path.into())
    }

    /// Whether this start of the sidecar may resume the lease. Creates the marker if there is none.
    fn may_continue(&self, now: LeaseInstant) -> bool {
        let since = fs::read_link(&self.0).ok().and_then(|since| since.to_str()?.parse().ok());
        // Ignore a marker whose time is in the future. It was written before a reboot, which resets the
        // clock.
        if let Some(since) = since.map(LeaseInstant).filter(|since| *since <= now) {
            return now.since(since) < RESUMED_FOR_MAX;
        }
        self.begin(now);
        true
    }

    fn begin(&self, since: LeaseInstant) {
        self.end();
        if let Err(error) = std::os::unix::fs::symlink(since.0.to_string(), &self.0) {
            warn!(path = %self.0.display(), %error, "cannot write the lease-resume marker; a crash-looping sidecar could block failover");
        }
    }

    fn end(&self) {
        match fs::remove_file(&self.0) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                warn!(path = %self.0.display(), %error, "cannot remove the lease-resume marker; the next restart could fence the SMB service");
            }
            _ => {}
        }
    }
}

#[derive(Debug)]
struct Page {
    writer: Box<dyn LeasePage>,
    /// The incarnation whose lease the page shows.
    bound: Option<Owner>,
}

impl Page {
    fn unbind(&mut self) {
        self.writer.unbind();
        self.bound = None;
    }
}

impl ServiceLease {
    /// Statistics on the gaps between renewals of this lease.
    pub fn pauses(&self) -> MutexGuard<'_, Pauses> {
        self.pauses.lock()
    }

    /// Resumes the lease that an earlier sidecar has left in the shared `page`, provided that the SMB service
    /// is still running. `path` is the file behind `page`. The service can then keep serving while this
    /// sidecar loads its state. Returns the incarnation that holds the lease, and the id of its main process.
    /// The caller must watch for the exit of that process.
    pub fn resume(&self, path: &Path, page: Option<impl LeasePage>, node: NodeId) -> Option<(Owner, u32)> {
        let resumed = self.resumed.get_or_init(|| ResumeMarker::beside(path));
        let writer = page?;
        self.self_fences.inc_by(writer.self_fences());
        let lease = writer.current()?;
        let until = lease.until;
        *self.latest_end.lock() = Some(until);
        let lives = is_running(lease.main_process, lease.main_process_started_at);
        let is_lost = if (until + writer.waiting().max).left().is_zero() {
            warn!("the SMB service was fenced while no sidecar was running");
            true
        } else if lives && !resumed.may_continue(LeaseInstant::now()) {
            error!(
                "giving up the lease of the SMB service so that another node takes over: the sidecar has failed to start; see the errors above"
            );
            true
        } else {
            false
        };
        if is_lost {
            self.count_self_fence(Some(&writer));
        }
        if is_lost || !lives {
            // Clear the lease in the page, so that the next start does not count the same self-fence again.
            writer.unbind();
            self.note_end(&writer, Some(until));
            return None;
        }
        let owner = Owner { node, incarnation: lease.incarnation };
        *self.page.lock() = Some(Page { writer: Box::new(writer), bound: Some(owner) });
        self.until.send_replace(Some(until));
        self.owner.send_replace(Some(owner));
        info!(incarnation = %owner.incarnation, "resumed the lease of an SMB service that outlived the previous sidecar");
        Some((owner, lease.main_process))
    }

    /// Prevents the next start of the sidecar from resuming the lease. Call this after a startup error that
    /// will occur again.
    pub fn resume_no_more(&self) {
        if let Some(marker) = self.resumed.get() {
            marker.begin(LeaseInstant::now() - RESUMED_FOR_MAX);
        }
    }

    /// Removes the resume marker. Call this once this sidecar is handling the requests of the SMB service
    /// again.
    pub fn serves_again(&self) {
        if let Some(resumed) = self.resumed.get() {
            resumed.end();
        }
    }

    /// Sets the page from which the SMB service reads its lease.
    pub fn show_in(&self, writer: impl LeasePage) {
        let mut page = self.page.lock();
        let bound = page.as_ref().and_then(|page| page.bound);
        *page = Some(Page { writer: Box::new(writer), bound });
    }

    /// Binds the shared page to `instance`, so that its processes may serve for as long as the lease of
    /// `owner` lasts. Does nothing if `owner` is not the current incarnation.
    pub fn bind(&self, owner: Owner, instance: Instance, main_process: u32) {
        let main_process_started_at = process_start_time(main_process).unwrap_or(0);
        let mut page = self.page.lock();
        let until = *self.until.borrow();
        if let (Some(page), Some(until)) = (page.as_mut(), until)
            && *self.owner.borrow() == Some(owner)
        {
            page.writer.bind(
                instance,
                PublishedLease {
                    incarnation: owner.incarnation,
                    main_process,
                    main_process_started_at,
                    until,
                },
            );
            page.bound = Some(owner);
        }
    }

    /// Revokes the lease in the page, which ends every process that serves under it.
    pub fn unbind(&self) {
        if let Some(page) = self.page.lock().as_mut() {
            page.unbind();
        }
    }

    /// The main process of the SMB service that may serve now. Returns `None` if there is no such service, or
    /// if its process is unknown.
    #[must_use]
    pub fn main_process(&self) -> Option<u32> {
        let lease = self.page.lock().as_ref()?.writer.current()?;
        Some(lease.main_process).filter(|pid| *pid != 0)
    }

    /// Makes `owner` the current incarnation of the SMB service. It may serve once the leader has granted its
    /// first lease. Does nothing if `owner` is already the current incarnation.
    pub fn begin(&self, owner: Owner) {
        // Hold the page lock while resetting `until` and `owner`, so that a concurrent extension of the
        // previous incarnation's lease cannot come in between.
        let _page = self.page.lock();
        if *self.owner.borrow() != Some(owner) {
            self.pauses().stop();
            self.until.send_replace(None);
            self.owner.send_replace(Some(owner));
        }
    }

    /// Ends the incarnation `owner`. Does nothing if another incarnation has begun since. Returns the expiry
    /// time of the lease. A process that has already read the lease from the shared page may keep serving
    /// until that time.
    pub fn end(&self, owner: Owner) -> Option<LeaseInstant> {
        self.end_as(owner, false)
    }

    /// Like [`Self::end`]. Counts a self-fence if `is_declared_down` is true, or if the lease has already
    /// expired.
    fn end_as(&self, owner: Owner, is_declared_down: bool) -> Option<LeaseInstant> {
        let mut page = self.page.lock();
        let ended =
            self.owner.send_if_modified(|current| current.take_if(|current| *current == owner).is_some());
        if !ended {
            return None;
        }
        let until = self.until.send_replace(None);
        if is_declared_down || until.is_some_and(|until| until.left().is_zero()) {
            self.pauses().end_pause(lease_clock_ns());
            self.count_self_fence(page.as_ref().map(|page| &*page.writer));
        }
        if let Some(page) = page.as_mut().filter(|page| page.bound == Some(owner)) {
            page.unbind();
            self.note_end(&*page.writer, until);
        }
        until
    }

    /// Notes the revocation of a lease that lasted `until` then.
    fn note_end(&self, page: &dyn LeasePage, until: Option<LeaseInstant>) {
        let Waiting { max, ends_within } = page.waiting();
        if let Some(until) = until.filter(|until| until.left() < ends_within / 4) {
            *self.waiting_ends_at.lock() = Some((until + max).min(LeaseInstant::now() + ends_within));
        }
    }

    /// Whether processes may be waiting for a lease that has expired or was revoked. They start nothing new,
    /// but their earlier writes may still be on their way to the storage.
    pub fn may_have_waiting_processes(&self) -> bool {
        let expired = self.until.borrow().filter(|until| until.left().is_zero());
        let wait_max = || self.page.lock().as_ref().map_or(Duration::ZERO, |page| page.writer.waiting().max);
        let ends = [expired.map(|until| until + wait_max()), *self.waiting_ends_at.lock()];
        ends.into_iter().flatten().any(|end| !end.left().is_zero())
    }

    /// Whether an incarnation has had a lease, and has not ended although that lease has expired.
    pub fn has_expired(&self) -> bool {
        self.until.borrow().is_some_and(|until| until.left().is_zero())
    }

    fn count_self_fence(&self, page: Option<&dyn LeasePage>) {
        self.self_fences.inc();
        if let Some(page) = page {
            page.count_self_fence();
        }
    }

    /// Ends an incarnation that the cluster has declared down, or is about to. Its processes end at once.
    pub fn self_fence(&self, owner: Owner) {
        let is_current = *self.owner.borrow() == Some(owner);
        self.end_as(owner, true);
        if is_current {
            self.fenced.send_replace(Some(owner));
        }
    }

    /// Adds the metrics of the lease and of the self-fence.
    pub fn register_metrics(&self, registry: &mut Registry) {
        let help = "Number of times that this node's SMB service has lost its service lease since boot";
        registry.register("fenced", help, self.self_fences.clone());
        // This metric is omitted while no SMB service has a lease on this node.
        if let Some(until) = *self.until().borrow() {
            let help = "Time until this node's service lease expires, unless it is renewed";
            registry.register(
                "service_lease_remaining_seconds",
                help,
                ConstGauge::new(until.left().as_secs_f64()),
            );
        }
    }

    /// Extends the lease of `owner` after the leader has granted a renewal.
    ///
    /// The lease lasts for `length`, counted from when a quorum last confirmed the leader. `quorum_age` is
    /// how old that confirmation was when the leader responded. `asked_at` is when this node sent its
    /// request. The call has no effect if it would shorten the lease, or if the incarnation `owner` has
    /// ended.
    pub fn extend(&self, owner: Owner, asked_at: LeaseInstant, quorum_age: Duration, length: Duration) {
        self.offer(owner, asked_at - quorum_age + length);
    }

    /// Whether there is a lease that has not ended.
    pub fn runs(&self) -> bool {
        self.until.borrow().is_some_and(|until| !until.left().is_zero())
    }

    /// Extends the lease of `owner` to `until`, the end of an interim lease. A majority of the nodes grants
    /// an interim lease while no leader responds. Does nothing if the current lease has already expired,
    /// because the leader may then have declared `owner` down.
    pub(crate) fn prolong(&self, owner: Owner, until: LeaseInstant) {
        if self.runs() {
            self.offer(owner, until);
        }
    }

    fn offer(&self, owner: Owner, offered: LeaseInstant) {
        // Hold the `page` lock until the new expiry time is set, so that [`Self::end`] cannot race with this
        // function.
        let mut page = self.page.lock();
        if *self.owner.borrow() != Some(owner) {
            return;
        }
        let is_later = self.until.send_if_modified(|until| {
            let is_later = Some(offered) > *until;
            if is_later {
                *until = Some(offered);
                *self.latest_end.lock() = Some(offered);
                self.pauses().renewed(lease_clock_ns(), offered.0);
            }
            is_later
        });
        if let Some(page) = page.as_mut().filter(|page| is_later && page.bound == Some(owner)) {
            page.writer.extend(offered);
        }
    }

    /// The end of the newest lease of any incarnation, even if that lease has been revoked.
    pub fn latest_end(&self) -> Option<LeaseInstant> {
        *self.latest_end.lock()
    }

    /// Subscribes to the current incarnation.
    #[must_use]
    pub fn owner(&self) -> watch::Receiver<Option<Owner>> {
        self.owner.subscribe()
    }

    /// Subscribes to the expiry time of the lease.
    #[must_use]
    pub fn until(&self) -> watch::Receiver<Option<LeaseInstant>> {
        self.until.subscribe()
    }

    /// Logs when the lease expires, and when it is renewed after that. Never returns.
    pub async fn log_expiries(&self) {
        let mut until = self.until();
        loop {
            let Some(end) = *until.borrow_and_update() else {
                _ = until.changed().await;
                continue;
            };
            tokio::time::sleep(end.left()).await;
            let owner = *self.owner.borrow();
            if self.has_expired() {
                warn!("the service lease has expired; clients wait until this node reaches a quorum again");
                _ = until.wait_for(|until| until.is_none_or(|until| !until.left().is_zero())).await;
                if self.runs() && *self.owner.borrow() == owner {
                    info!(
                        after_ms = end.elapsed().as_millis(),
                        "the service lease was renewed; clients go on"
                    );
                }
            }
        }
    }

    /// Calls `fence` for each incarnation that the cluster declares down. The incarnation's lease is over by
    /// then, and `fence` must end the incarnation's processes. Never returns.
    pub async fn run_self_fence(&self, fence: impl Fn(Owner)) {
        let mut fenced = self.fenced.subscribe();
        // The sender lives in `self`, so the wait cannot end with an error.
        while fenced.changed().await.is_ok() {
            let owner = *fenced.borrow_and_update();
            if let Some(owner) = owner {
                fence(owner);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTH: Duration = Duration::from_millis(400);
    const OWNER: Owner = Owner { node: NodeId(1), incarnation: Incarnation(1) };

    fn leased() -> ServiceLease {
        let lease = ServiceLease::default();
        lease.begin(OWNER);
        lease
    }

    fn until(lease: &ServiceLease) -> Option<LeaseInstant> {
        *lease.until().borrow()
    }

    #[test]
    fn the_age_of_the_quorum_shortens_the_lease_and_a_slow_answer_does_not_lengthen_it() {
        for age in [0, 150].map(Duration::from_millis) {
            let lease = leased();
            let asked_at = LeaseInstant::now();
            // The expiry is computed from `asked_at`, so it does not depend on when the response arrives and
            // `extend` is called.
            lease.extend(OWNER, asked_at, age, LENGTH);
            assert_eq!(until(&lease), Some(asked_at - age + LENGTH), "with a quorum that is {age:?} old");
        }
    }

    #[test]
    fn an_interim_lease_only_prolongs_a_lease_that_runs() {
        let lease = leased();
        let now = LeaseInstant::now();
        let later = now + Duration::from_secs(120);
        lease.extend(OWNER, now - LENGTH, Duration::ZERO, LENGTH);
        lease.prolong(OWNER, later);
        assert_eq!(until(&lease), Some(now));
        lease.extend(OWNER, now + Duration::from_secs(60), Duration::ZERO, LENGTH);
        lease.prolong(OWNER, later);
        assert_eq!(until(&lease), Some(later));
    }

    #[test]
    fn an_older_response_does_not_shorten_the_lease() {
        let lease = leased();
        let asked_at = LeaseInstant::now();
        lease.extend(OWNER, asked_at + Duration::from_millis(40), Duration::ZERO, LENGTH);
        let newer = until(&lease);
        lease.extend(OWNER, asked_at, Duration::ZERO, LENGTH);
        assert_eq!(until(&lease), newer);
    }

    #[test]
    fn an_answer_for_an_incarnation_that_is_over_extends_nothing() {
        let lease = leased();
        lease.end(OWNER);
        lease.extend(OWNER, LeaseInstant::now(), Duration::ZERO, LENGTH);
        assert_eq!(until(&lease), None);

        let successor = Owner { incarnation: Incarnation(2), ..OWNER };
        lease.begin(successor);
        lease.extend(OWNER, LeaseInstant::now(), Duration::ZERO, LENGTH);
        assert_eq!(until(&lease), None);
    }

    #[test]
    fn a_self_fence_reports_the_incarnation() {
        let lease = leased();
        lease.self_fence(OWNER);
        assert_eq!(*lease.fenced.borrow(), Some(OWNER));
    }

    #[test]
    fn restarted_sidecars_continue_a_lease_for_a_limited_time() {
        let dir = tempfile::tempdir().expect("a directory");
        let resumed = ResumeMarker::beside(&dir.path().join("page"));
        let start = LeaseInstant(1);
        assert!(resumed.may_continue(start));
        assert!(resumed.may_continue(start + RESUMED_FOR_MAX / 2));
        assert!(!resumed.may_continue(start + RESUMED_FOR_MAX));
        resumed.end();
        assert!(resumed.may_continue(start + 2 * RESUMED_FOR_MAX));
        assert!(resumed.may_continue(start), "the clock has begun anew");
    }
}
