//! This node's client of the storage. Each state of it has one step, which is repeated until it succeeds, and
//! cancelled if another node changes the state.
//!
//! Nothing here decides to end `smbd` or a mount, with one exception: see
//! [`Storage::end_client_without_lease`].

use std::fs;
use std::future::pending;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use proto::pb::ops::v1::Cost;
use smbd::process::processes;
use statedb::{
    ClusterVersion, NodeId, State, Step, StorageChange, StorageClient, StorageSession, StorageState,
};
use support::checks::{CheckResult, Demand, Probe};
use support::health_warning::{Topic, finding};
use support::os;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use crate::ceph::is_unmounted;
use crate::driver::Driver;
use crate::fencer::LAST_TIMEOUT;
use crate::{POLL_INTERVAL, RELEASE_TIMEOUT, RETRY_INTERVAL, Storage, host_name};

/// How long a new `smbd` waits for all mounts before it serves the shares on those that work.
const MOUNTS_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a fenced `smbd` may wait for GlusterFS. The fence has a second to spare for this.
const LAST_WRITE_TIMEOUT: Duration = Duration::from_millis(800);

/// Whether the cluster fences.
pub(crate) fn is_active(state: &State) -> bool {
    state.protects() && state.settings().is_some_and(|it| it.version >= ClusterVersion::STORAGE_FENCE)
}

fn may_have_clients(state: &State, node: NodeId) -> bool {
    state.is_service_up(node) && !state.is_drained(node)
}

impl Storage {
    /// Whether this node sees no reason for its fence. See [`crate::objections`].
    pub fn objects_to_fence(&self) -> bool {
        !self.agrees_to_fence.load(Ordering::Relaxed)
    }

    /// Whether a probe shows a fault for which remediation fences a living node. A mount that this sidecar
    /// has ended does not count, because that order may have been forged.
    fn has_lost_storage(&self) -> bool {
        let Some(undisturbed_since) = *self.mounts.undisturbed_since.lock() else { return false };
        self.context.checks.report(Instant::now(), |_| Demand::InUse).iter().any(|check| {
            let is_lost = match check.probe {
                Probe::Mount(_) => check.is_fault(),
                _ => check.result == CheckResult::Hangs,
            };
            is_lost && check.tried_ago < undisturbed_since.elapsed()
        })
    }

    /// Whether the machine or container has started anew since it last had the storage attached. No client
    /// then depends on its buffers.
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

    /// Releases the storage of an `smbd` that is down. If that fails, only a fence saves the handles.
    async fn release_or_agree(&self, driver: &Driver, own: &StorageClient) -> Result<()> {
        let lease = &self.context.lease;
        // The log may lie about the end of `smbd`, and a sync need not end while that still writes.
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

    pub(crate) async fn follow_own_client(&self) {
        let (replica, survey, id) = (&self.context.replica, &self.context.survey, self.context.replica.id());
        // What was unmounted is mounted again in observe mode, too.
        let is_fenced =
            |own: &StorageClient| matches!(own.state, StorageState::Fenced | StorageState::Unfenced);
        let is_active = |state: &State| is_active(state) || state.storage(id).is_some_and(is_fenced);
        if self.fencer.client(id).is_some_and(|own| own.awaits_fence()) {
            self.mounts.find_killed().await;
        }
        loop {
            replica.changed(&false, is_active).await;
            let own = self.fencer.client(id);
            // Only the success of a fence that has begun saves the handles.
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
                () = replica.changed(&true, is_active) => Ok(None),
            };
            let failure = result
                .as_ref()
                .err()
                .map(|error| format!("it cannot release or mount its storage: {error:#}"));
            survey.set(Topic::StorageClient, failure.map(|text| finding(Cost::Service, text)).into());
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

    /// Does what the state of this node's client asks for. Returns the change to report.
    async fn step(&self, own: Option<&StorageClient>) -> Result<Option<StorageChange>> {
        let (driver, own) = match (&self.fencer.driver, own) {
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
                if !self.context.replica.read(|state| state.is_drained(self.context.replica.id())) {
                    self.context.survey.set(Topic::StorageClient, None.into());
                }
                let mount_the_rest = async {
                    self.record_boot().await;
                    // Without a lease, this node may have been fenced already.
                    while !self.context.lease.runs() || self.mounts.mount_missing().await.is_err() {
                        sleep(RETRY_INTERVAL).await;
                    }
                    pending().await
                };
                tokio::select! {
                    () = self.until_drained() => {}
                    () = mount_the_rest => {}
                }
                self.release(driver).await?;
                StorageChange::Release
            }
            StorageState::Due => {
                self.release_or_agree(driver, own).await.context(
                    "its clients wait; repair the storage, or switch this node off and run `holdfast nodes confirm-fence`",
                )?;
                StorageChange::Release
            }
            StorageState::Fencing => {
                // The fence of GlusterFS asks nobody, and counts on the prompt end of a stuck client.
                if own.is_only_ordered && self.fencer.objections.is_some() {
                    match self.release_or_agree(driver, own).await {
                        Ok(()) => return Ok(Some(StorageChange::Release)),
                        Err(error) => warn!(%error, "cannot release the storage before its fence"),
                    }
                }
                // CephFS keeps its mounts until it is known which of them the fence has hit.
                if !matches!(driver, Driver::Ceph(_))
                    && let Err(error) = self.mounts.end_clients(&self.unsafe_mounts(driver).await).await
                {
                    warn!(%error, "cannot unmount the storage");
                }
                // No other node may be left to fence this one. Each of their attempts ends this wait.
                sleep(if own.fencer.is_some() { LAST_TIMEOUT } else { self.fencer.fence_timeout(own.state) })
                    .await;
                StorageChange::AbandonFence
            }
            StorageState::Fenced | StorageState::Unfenced => {
                // A retry must not end the new mounts.
                if self.lifted_fence.load(Ordering::Relaxed) != own.changed_at {
                    self.end_fenced_clients(driver, own).await?;
                    self.lifted_fence.store(own.changed_at, Ordering::Relaxed);
                }
                let (mounted, replica) = (self.mounts.mount_missing().await, &self.context.replica);
                // A node that may have clients does not wait for all mounts. Its next step retries them.
                if !replica.read(|state| is_active(state) && may_have_clients(state, replica.id())) {
                    mounted?;
                }
                StorageChange::Release
            }
        }))
    }

    /// Waits until `smbd` may have clients and a mount works. The shares there must not wait for the others.
    async fn attach(&self, driver: &Driver) -> Result<Option<StorageChange>> {
        let (replica, id) = (&self.context.replica, self.context.replica.id());
        let is_wanted = |state: &State| may_have_clients(state, id);
        if !replica.read(is_wanted) {
            self.context.survey.set(Topic::StorageClient, None.into());
        }
        loop {
            replica.changed(&false, is_wanted).await;
            // SCSI reservations need this after each boot.
            if let Driver::Agents(agents) = driver {
                agents.lift(&host_name()).await?;
            }
            if self.mounts.fault().is_none() {
                break;
            }
            // The last probe may be older than a mount by a hook, or by the boot of the machine.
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
        // Without its recorded machine, no node could fence this one.
        self.record_terms().await;
        self.mounts.unused.lock().clone_from(&self.mounts.points);
        Ok(Some(StorageChange::Attach { host: host_name().into() }))
    }

    /// The mounts that could still deliver an old write after a fence, or do not work any more.
    async fn unsafe_mounts(&self, driver: &Driver) -> Vec<String> {
        let replica = &self.context.replica;
        let mut points = self.mounts.points.clone();
        match driver {
            Driver::Agents(_) => {}
            // Without write-behind, a client of GlusterFS has a write only while its process waits for it.
            Driver::Gluster(_) if has_stuck_smbd().await => {}
            Driver::Gluster(_) => points = self.mounts.failing().await,
            // Release 0.2.0 records nothing, and fences all mounts of the machine.
            Driver::Ceph(_)
                if !replica.authenticator().is_required()
                    && replica.read(|state| state.fence_target(replica.id()).is_none()) => {}
            Driver::Ceph(ceph) => {
                let has = |sessions: &[StorageSession], point: &str| {
                    sessions.iter().any(|session| &*session.mount_point == point)
                };
                let fenced = ceph.fenced_clients();
                points.retain(|point| has(&fenced, point));
                // The fence may be forged. A mount that works and still has its session was not hit.
                let evicted = ceph.evicted_clients().await;
                if !points.iter().all(|point| has(&evicted, point)) {
                    let failing = self.mounts.failing().await;
                    points.retain(|point| has(&evicted, point) || failing.contains(point));
                }
            }
        }
        points
    }

    /// Ends this node's fenced clients of the storage, and lifts the fence, so that it can mount again.
    async fn end_fenced_clients(&self, driver: &Driver, own: &StorageClient) -> Result<()> {
        let mut points = self.unsafe_mounts(driver).await;
        // A failed fence of CephFS has probably hit nothing, and a mount that works is safe there.
        if matches!(driver, Driver::Ceph(_)) && own.state == StorageState::Unfenced {
            let failing = self.mounts.failing().await;
            points.retain(|point| failing.contains(point));
        }
        points.extend(self.mounts.without_client().await?);
        self.end_mounts(driver, &points).await?;
        timeout(RELEASE_TIMEOUT, until_no_smbd_is_dying()).await.context("a killed smbd hangs: reboot")?;
        match driver {
            Driver::Ceph(ceph) => {
                if own.state == StorageState::Fenced
                    && let Err(error) = ceph.end_fenced_proxies(&own.receipt).await
                {
                    warn!(%error, "cannot restart libcephfsd, whose CephFS session is fenced; restart it by hand");
                }
                if ceph.fenced_clients().iter().all(|session| is_unmounted(session, &points)) {
                    ceph.lift(&own.receipt);
                } else if !own.receipt.is_empty() {
                    warn!(receipt = %own.receipt, "a fenced client of CephFS is not in [storage] mounts, and stays on the blocklist; mount it again, or restart libcephfsd");
                }
                Ok(())
            }
            Driver::Gluster(_) => Ok(()),
            Driver::Agents(agents) => agents.lift(&host_name()).await,
        }
    }

    /// Ends mounts that are to be replaced, here and at the storage.
    async fn end_mounts(&self, driver: &Driver, points: &[String]) -> Result<()> {
        self.mounts.end_clients(points).await?;
        if let Driver::Ceph(ceph) = driver
            && let Err(error) = ceph.evict_ended(points).await
        {
            warn!(?points, %error, "cannot evict the MDS sessions of these former CephFS mounts; their capabilities may block other clients until session_timeout; run `holdfast doctor`");
        }
        Ok(())
    }

    /// Returns when a drain has emptied this node.
    async fn until_drained(&self) {
        let replica = &self.context.replica;
        let drain = || replica.read(|state| state.node(replica.id())?.drained_at);
        while self.service.get().is_none_or(|service| drain() != Some(service.emptied_for())) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// A part of the expiry of the service lease. The fence of GlusterFS only waits, and a node without a
    /// quorum does not learn of it. So when that fence may have begun, the node ends a client that still has
    /// a request of its killed `smbd`.
    pub(crate) async fn end_client_without_lease(&self) {
        let Some(Driver::Gluster(_)) = self.fencer.driver else { return };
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
                && replica.read(is_active)
                && has_stuck_smbd().await
                // An election may have ended meanwhile.
                && !replica.has_quorum()
                && let Err(error) = self.mounts.end_clients(&self.mounts.points).await
            {
                warn!(%error, "cannot unmount the storage");
            }
        }
    }

    /// Notes which mounts the clients of this node use.
    pub(crate) async fn follow_demand(&self) {
        let mut own = self.context.rehearsals.own.subscribe();
        while own.changed().await.is_ok() {
            let demand = &own.borrow_and_update().demand;
            self.mounts.unused.lock().retain(|point| !demand.contains_key(&Probe::Mount(point.clone())));
        }
    }

    /// Carries out each [`Step::Remount`] of this node.
    pub(crate) async fn follow_remounts(&self) {
        let replica = &self.context.replica;
        let ordered = |state: &State| {
            let record = state.remediation(replica.id())?;
            let in_force = record.in_force.as_ref().filter(|in_force| in_force.step == Step::Remount)?;
            Some((Probe::named(&in_force.probe)?, record.last_step))
        };
        // An order from before this start is repeated by the leader if it is still needed.
        let mut known = replica.read(ordered);
        while let Some(driver) = &self.fencer.driver {
            replica.changed(&known, ordered).await;
            known = replica.read(ordered);
            let Some((Probe::Mount(point), _)) = &known else { continue };
            let replaced = async {
                // The order comes from another node, and must not name any other directory.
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

    /// Waits until no write of an `smbd` that has ended is in flight.
    async fn release(&self, driver: &Driver) -> Result<()> {
        let released = timeout(RELEASE_TIMEOUT, async {
            until_no_smbd_is_dying().await;
            match driver.release_dead_processes().await {
                // That only costs time.
                Err(error) if self.context.orders_writes => {
                    warn!(%error, "cannot evict the CephFS sessions of smbd; its files stay blocked until they time out");
                }
                released => released?,
            }
            // A volume that moves is released by hooks.
            while matches!(driver, Driver::Agents(_)) && self.context.hooks.storage_user().await.is_some() {
                sleep(POLL_INTERVAL).await;
            }
            self.mounts.sync().await?;
            // The process of a missing mount may have been killed with a write in its socket.
            if let Driver::Gluster(gluster) = driver
                && self.mounts.is_any_missing().await?
            {
                gluster.until_ended_clients_have_sent().await?;
            }
            Ok(())
        });
        released.await.context("the writes of smbd have not ended")?
    }

    /// Cleans up after single processes of `smbd` that have crashed.
    pub(crate) async fn follow_crashes(&self) {
        while let Some(driver) = &self.fencer.driver {
            let crashes = &self.context.crashes;
            let _ = crashes.subscribe().wait_for(|crashes| crashes.reported > crashes.released).await;
            let reported = crashes.borrow().reported;
            if let Err(error) = driver.release_dead_processes().await {
                warn!(%error, "the files of a crashed smbd process stay blocked until the storage's timeout");
            }
            crashes.send_modify(|crashes| crashes.released = reported);
        }
    }
}

async fn has_stuck_smbd() -> bool {
    timeout(LAST_WRITE_TIMEOUT, until_no_smbd_is_dying()).await.is_err()
}

/// A killed process exits only when its requests to the storage have ended. This sidecar may have been
/// started since, so it looks at all processes.
async fn until_no_smbd_is_dying() {
    let is_any = || processes::named(|name| name.starts_with("smbd")).any(processes::is_ending_or_killed);
    while os::run_blocking(is_any).await {
        sleep(POLL_INTERVAL).await;
    }
}
