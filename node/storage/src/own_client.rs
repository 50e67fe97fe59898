//! Attaches, releases and replaces this node's *storage client*: its connection to the shared storage, such
//! as a CephFS mount.
//!
//! For each [`StorageState`] there is one action, or *step*, that this node has to perform. The step is
//! retried until it succeeds, and is cancelled if another node changes the state.
//!
//! This module unmounts a mount, or kills its FUSE process, only when the replicated state requires that. The
//! one exception is [`Storage::end_client_without_lease`].

use std::fs;
use std::future::pending;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::StreamExt;
use health::probe::{CheckResult, Probe};
use health::{Check, Found, Topic};
use statedb::{State, Step, StorageChange, StorageClient, StorageState};
use support::os;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use crate::driver::Driver;
use crate::fencer::LAST_TIMEOUT;
use crate::in_flight::{has_stuck_smbd, until_no_smbd_is_dying};
use crate::watchdog::AtExit;
use crate::{POLL_INTERVAL, RELEASE_TIMEOUT, RETRY_INTERVAL, Storage, host_name, may_have_clients};

/// How long a new `smbd` waits for all mounts to work. After this time, it serves the shares on the working
/// mounts.
const MOUNTS_TIMEOUT: Duration = Duration::from_secs(5);

impl Storage {
    /// Whether this node objects to being fenced. It objects unless it has itself seen a reason for the
    /// fence. See [`crate::objections`].
    pub fn objects_to_fence(&self) -> bool {
        !self.agrees_to_fence.load(Ordering::Relaxed)
    }

    /// Whether a local probe shows a storage fault that justifies fencing this node even though the node is
    /// alive. A fault does not count if the sidecar may have caused it by killing a FUSE process or
    /// unmounting a mount, because the sidecar may have been following a forged order.
    fn has_lost_storage(&self) -> bool {
        let Some(undisturbed_since) = *self.mounts.undisturbed_since.lock() else { return false };
        self.context.observations.probe_results(Instant::now(), &<_>::default()).iter().any(|check| {
            let is_lost = match check.probe {
                Probe::Mount(_) => check.is_fault(),
                _ => check.result == CheckResult::Hangs,
            };
            is_lost && check.tried_ago < undisturbed_since.elapsed()
        })
    }

    /// Whether the machine or container has restarted since the storage was last attached. If so, it has no
    /// buffered writes that a fence could discard.
    async fn has_booted(&self) -> bool {
        let file = self.boot_file.clone();
        os::run_blocking(move || fs::read_to_string(file)).await.is_ok_and(|boot| boot != os::start_id())
    }

    async fn record_boot(&self) {
        let file = self.boot_file.clone();
        if let Err(error) = os::run_blocking(move || fs::write(file, os::start_id())).await {
            warn!(file = %self.boot_file.display(), %error, "cannot record the id of this boot");
        }
    }

    /// Releases the storage after `smbd` was declared down. If that fails, this node agrees to be fenced,
    /// because only a fence can then save the handles.
    async fn release_or_agree(&self, driver: &dyn Driver, own: &StorageClient) -> Result<()> {
        let lease = &self.context.lease;
        while lease.may_have_waiting_processes() {
            sleep(POLL_INTERVAL).await;
        }
        // Check whether `smbd` is in fact still running, because the log entry that declared it down may be
        // forged. If `smbd` is running, `self.release` can time out simply because `smbd` keeps writing. Such
        // a timeout is no reason to agree to a fence.
        let is_running =
            lease.runs() && lease.owner().borrow().is_some_and(|owner| owner.incarnation == own.incarnation);
        let released = self.release(driver).await;
        if released.is_ok() {
            self.agrees_to_fence.store(false, Ordering::Relaxed);
        } else if !is_running && self.mounts.undisturbed_since.lock().is_some() {
            self.agrees_to_fence.store(true, Ordering::Relaxed);
        }
        released
    }

    /// Runs the step for the current storage state of this node, and commits the outcome. Never returns.
    pub(crate) async fn follow_own_client(&self) {
        let id = self.context.replica.id();
        if self.fencer.client(id).is_some_and(|own| own.awaits_fence()) {
            self.mounts.find_killed().await;
        }
        loop {
            let own = self.fencer.client(id);
            // A node that has rebooted agrees to a fence that has already begun. It has no buffered writes to
            // lose, and its handles survive only if the fence succeeds.
            let was_away =
                own.as_ref().is_some_and(StorageClient::has_fence_begun) && self.has_booted().await;
            match own.as_ref().map(|own| own.state) {
                Some(StorageState::Fencing) if was_away || self.has_lost_storage() => {
                    self.agrees_to_fence.store(true, Ordering::Relaxed);
                }
                Some(StorageState::Due | StorageState::Fencing) => {}
                _ => self.agrees_to_fence.store(false, Ordering::Relaxed),
            }
            let result = tokio::select! {
                result = self.step(own.as_ref()) => result,
                () = self.fencer.changed(id, own.as_ref()) => Ok(None),
            };
            let failure = result
                .as_ref()
                .err()
                .map(|error| format!("it cannot release or mount its storage: {error:#}"));
            self.context.observations.set(Check::StorageClient, Found::texts(Topic::StorageClient, failure));
            match result {
                Ok(Some(change)) => {
                    info!(%change, "reporting the state of this node's storage");
                    self.fencer.change(id, own.as_ref(), change).await;
                    let _ = timeout(POLL_INTERVAL, self.fencer.changed(id, own.as_ref())).await;
                }
                Ok(None) => {}
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Runs the step for this node's storage state `own`, and returns the change to commit.
    async fn step(&self, own: Option<&StorageClient>) -> Result<Option<StorageChange>> {
        let (driver, own) = match (self.driver(), own) {
            (Some(driver), Some(own)) => (driver, own),
            (Some(driver), None) => return self.attach(driver).await,
            (None, Some(own)) if own.state != StorageState::Fencing => {
                return Ok(Some(StorageChange::Forget));
            }
            (None, _) => return pending().await,
        };
        Ok(Some(match own.state {
            StorageState::Released => return self.attach(driver).await,
            StorageState::Attached => {
                self.stay_attached_until_drained().await;
                self.release(driver).await?;
                StorageChange::Release
            }
            StorageState::Due => {
                self.release_or_agree(driver, own).await.context(
                    "its clients wait; repair the storage, or switch this node off and run `holdfast nodes confirm-fence`",
                )?;
                StorageChange::Release
            }
            StorageState::Fencing => self.undergo_fence(driver, own).await,
            StorageState::Fenced | StorageState::Unfenced => {
                self.recover_from_fence(driver, own).await?;
                StorageChange::Release
            }
        }))
    }

    /// Waits until this node has been drained of its clients. Meanwhile, mounts any storage that is still
    /// missing.
    async fn stay_attached_until_drained(&self) {
        if !self.context.replica.read(|state| state.is_drained(self.context.replica.id())) {
            self.context.observations.set(Check::StorageClient, None);
        }
        let mount_the_rest = async {
            self.record_boot().await;
            // Mount only while the service lease is valid. Once the lease has expired, this node may already
            // have been fenced.
            while !self.context.lease.runs() || self.mounts.mount_missing().await.is_err() {
                sleep(RETRY_INTERVAL).await;
            }
            pending().await
        };
        tokio::select! {
            () = self.until_drained() => {}
            () = mount_the_rest => {}
        }
    }

    /// Runs on this node while another node fences it. Releases the storage if that is still possible, and
    /// otherwise shuts down the affected mounts. Normally this function does not return after shutting them
    /// down, because its future is dropped when the fence finishes. If the fence takes too long, the function
    /// returns `AbandonFence`.
    async fn undergo_fence(&self, driver: &dyn Driver, own: &StorageClient) -> StorageChange {
        // If the fence has been ordered but no node has started it, try to avoid the fence by releasing the
        // storage. Skip this attempt if the driver fences only by waiting for a timeout. Such a fence works
        // only if this node shuts down its stuck mounts at once.
        if own.is_only_ordered && !driver.only_waits() {
            match self.release_or_agree(driver, own).await {
                Ok(()) => return StorageChange::Release,
                Err(error) => warn!(%error, "cannot release the storage before its fence"),
            }
        }
        // The other node may be unable to take the volume. No write of the old `smbd` is left here, and if
        // the volume has moved, the new holder shuts this node out before it mounts.
        if driver.moves_volume() && self.release_or_agree(driver, own).await.is_ok() {
            return StorageChange::ConfirmFence { receipt: "".into() };
        }
        let points = driver.mounts_to_end_during_fence(&self.mounts).await;
        if let Err(error) = self.mounts.end_clients(&points).await {
            warn!(%error, "cannot unmount the storage");
        }
        // Give up eventually, because there may be no node left that can carry out the fence. Each attempt by
        // another node restarts this wait.
        sleep(if own.fencer.is_some() { LAST_TIMEOUT } else { self.fencer.fence_timeout(own.state) }).await;
        StorageChange::AbandonFence
    }

    /// Replaces the storage clients that the fence has affected. This runs after both successful and failed
    /// fences.
    async fn recover_from_fence(&self, driver: &dyn Driver, own: &StorageClient) -> Result<()> {
        // This function is retried after an error. Shut down the fenced mounts only once per fence, so that a
        // retry does not hit the mounts that have replaced them.
        if self.lifted_fence.load(Ordering::Relaxed) != own.changed_at {
            self.end_fenced_clients(driver, own).await?;
            self.lifted_fence.store(own.changed_at, Ordering::Relaxed);
        }
        let mounted = self.mounts.mount_missing().await;
        let replica = &self.context.replica;
        // A failed mount must be retried. If this node is about to serve SMB clients, `attach` runs next and
        // retries it. Otherwise return the error, so that this function is called again.
        if !replica.read(|state| may_have_clients(state, replica.id())) {
            mounted?;
        }
        Ok(())
    }

    /// Waits until `smbd` is up, the node is not drained, and the storage is usable. One working mount is
    /// enough, so that a broken mount does not hold up the shares on other mounts.
    async fn attach(&self, driver: &dyn Driver) -> Result<Option<StorageChange>> {
        let replica = &self.context.replica;
        let id = self.context.replica.id();
        let is_wanted = |state: &State| may_have_clients(state, id);
        if !replica.read(is_wanted) {
            self.context.observations.set(Check::StorageClient, None);
        }
        loop {
            replica.changed(&false, is_wanted).await;
            driver.prepare_attach().await?;
            if self.mounts.fault().is_none() {
                break;
            }
            // A probe reports a fault, but a hook or the boot process may just have mounted the storage. Wait
            // a while for the probes to succeed.
            let is_mended = async {
                while self.mounts.fault().is_some() {
                    sleep(POLL_INTERVAL).await;
                }
            };
            if timeout(MOUNTS_TIMEOUT, is_mended).await.is_ok() || !replica.read(is_wanted) {
                continue;
            }
            if self.mounts.does_any_work() {
                break;
            }
            self.mounts.mount_missing().await?;
        }
        if self.is_exiting.load(Ordering::Relaxed) {
            return pending().await;
        }
        self.watchdog.iter().for_each(|watchdog| watchdog.feed(AtExit::Runs));
        // Record the host name and address first. Without them, no other node could fence this one.
        self.record_terms().await;
        self.mounts.unused.lock().clone_from(&self.mounts.points);
        Ok(Some(StorageChange::Attach { host: host_name().into() }))
    }

    /// Ends this node's fenced storage clients and lifts the fence, so that the storage can be mounted again.
    async fn end_fenced_clients(&self, driver: &dyn Driver, own: &StorageClient) -> Result<()> {
        let mut points = driver.mounts_to_end_after_fence(&self.mounts, own).await;
        points.extend(self.mounts.without_client().await?);
        self.end_mounts(driver, &points).await?;
        timeout(RELEASE_TIMEOUT, until_no_smbd_is_dying()).await.context("a killed smbd hangs: reboot")?;
        driver.lift(own, &points).await
    }

    /// Ends mounts that are about to be replaced, and cleans up their sessions at the storage.
    async fn end_mounts(&self, driver: &dyn Driver, points: &[String]) -> Result<()> {
        self.mounts.end_clients(points).await?;
        driver.release_ended_mounts(points).await;
        Ok(())
    }

    /// Waits until this node has been drained of its clients.
    async fn until_drained(&self) {
        let replica = &self.context.replica;
        let drain = || replica.read(|state| state.node(replica.id())?.drained_at);
        while !drain().is_some_and(|drained_at| self.context.server.has_completed_drain(drained_at)) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Shuts down this node's stuck mounts after it has lost both its quorum and its service lease. This
    /// applies only to storage, such as GlusterFS, whose fence consists of waiting for a timeout.
    ///
    /// A node without a quorum cannot learn that it is being fenced. It therefore acts on its own as soon as
    /// enough time has passed for the fence to have begun. If the killed `smbd` is then still stuck in a
    /// request to the storage, the node shuts down its mounts.
    pub(crate) async fn end_client_without_lease(&self) {
        if !self.driver().is_some_and(Driver::only_waits) {
            return;
        }
        let replica = &self.context.replica;
        let mut connected_at = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            if replica.has_quorum() || self.context.lease.runs() {
                connected_at = Instant::now();
                continue;
            }
            let state = self.fencer.client(replica.id()).map(|own| own.state);
            let grace = replica.read(|state| state.fence_terms(replica.id()).grace);
            if matches!(state, Some(StorageState::Attached | StorageState::Due))
                && connected_at.elapsed() >= Duration::from_millis(grace.0)
                && has_stuck_smbd().await
                // Check the quorum again, because a leader may have been elected while `has_stuck_smbd` was
                // waiting.
                && !replica.has_quorum()
                && let Err(error) = self.mounts.end_clients(&self.mounts.points).await
            {
                warn!(%error, "cannot unmount the storage");
            }
        }
    }

    /// Syncs the mounts whenever the service lease expires, because a fence would discard their buffered
    /// writes.
    pub(crate) async fn sync_without_lease(&self) {
        let lease = &self.context.lease;
        let mut until = lease.until();
        while !self.mounts.points.is_empty() {
            let left = until.borrow_and_update().map_or(Duration::ZERO, |until| until.left());
            sleep(left).await;
            if lease.has_expired()
                && let Err(error) = self.mounts.sync().await
            {
                warn!(%error, "cannot sync the storage after the service lease has expired");
            }
            _ = until.changed().await;
        }
    }

    /// Removes each mount from the list of unused mounts as soon as an SMB client of this node uses it.
    pub(crate) async fn follow_demand(&self) {
        let mut demands = self.context.server.demands();
        while let Some(demand) = demands.next().await {
            self.mounts.unused.lock().retain(|point| !demand.contains_key(&Probe::Mount(point.clone())));
        }
    }

    /// Replaces a mount whenever remediation orders a [`Step::Remount`] for this node.
    pub(crate) async fn follow_remounts(&self) {
        let replica = &self.context.replica;
        let ordered = |state: &State| {
            let record = state.remediation(replica.id())?;
            let in_force = record.in_force.as_ref().filter(|in_force| in_force.step == Step::Remount)?;
            Some((Probe::named(&in_force.probe)?, record.last_step))
        };
        // Treat the current remount order as already handled, because it was given before this sidecar
        // started. The leader repeats the order if it is still needed.
        let mut known = replica.read(ordered);
        while let Some(driver) = self.driver() {
            replica.changed(&known, ordered).await;
            known = replica.read(ordered);
            let Some((Probe::Mount(point), _)) = &known else { continue };
            let replaced = async {
                // The order comes from another node, so do not trust it to name the right directory.
                ensure!(self.mounts.points.contains(point), "it is not in [storage] mounts");
                ensure!(self.mounts.has_failed(point), "it gives no error here, so it is kept");
                self.end_mounts(driver, std::slice::from_ref(point)).await?;
                while let Err(error) = self.mounts.mount_missing().await {
                    debug!(%error, "cannot mount the storage yet");
                    sleep(RETRY_INTERVAL).await;
                }
                Ok(())
            };
            tokio::select! {
                result = replaced => match result {
                    Ok(()) => info!(point, "replaced a dead mount"),
                    Err(error) => warn!(point, %error, "cannot replace a dead mount"),
                },
                () = replica.changed(&known, ordered) => {}
            }
        }
    }

    /// Waits until the last writes of an ended `smbd` have reached the storage.
    pub(crate) async fn release(&self, driver: &dyn Driver) -> Result<()> {
        let released = timeout(RELEASE_TIMEOUT, async {
            until_no_smbd_is_dying().await;
            driver.release(&self.mounts, self.context.server.as_ref()).await
        });
        released.await.context("the writes of smbd have not ended")?
    }

    /// Cleans up after individual `smbd` processes that have crashed.
    pub(crate) async fn follow_crashes(&self) {
        while let Some(driver) = self.driver() {
            let crashes = self.context.server.unreleased_crashes().await;
            if let Err(error) = driver.release_dead_processes().await {
                warn!(%error, "the files of a crashed smbd process stay blocked until the storage's timeout");
            }
            self.context.server.note_released_crashes(crashes);
        }
    }
}
