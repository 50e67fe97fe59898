//! This node's client of the storage. Each state of it has one step, which is repeated until it succeeds, and
//! cancelled if another node changes the state.

use std::future::pending;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use proto::pb::ops::v1::Cost;
use smbd::process::processes;
use statedb::{ClusterVersion, NodeId, Owner, State, StorageChange, StorageClient, StorageState};
use support::health_warning::{Topic, finding};
use support::os;
use tokio::time::{sleep, timeout};
use tracing::{error, info, warn};

use crate::ceph::Ceph;
use crate::driver::Driver;
use crate::fencer::LAST_TIMEOUT;
use crate::{POLL_INTERVAL, RELEASE_TIMEOUT, RETRY_INTERVAL, Storage, host_name};

/// For how long a mount must fail, while another node reports no fault, before the clients fail over. A fault
/// of the whole storage shows in all reports within this time.
const LEAVES_AFTER: Duration = Duration::from_secs(5);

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
    pub(crate) async fn follow_own_client(&self, able: impl Fn() -> Vec<NodeId>) {
        let (replica, survey, id) = (&self.context.replica, &self.context.survey, self.context.replica.id());
        // What was unmounted is mounted again in observe mode, too.
        let is_fenced =
            |own: &StorageClient| matches!(own.state, StorageState::Fenced | StorageState::Unfenced);
        let is_active = |state: &State| is_active(state) || state.storage(id).is_some_and(is_fenced);
        loop {
            replica.changed(&false, is_active).await;
            let own = self.fencer.client(id);
            let result = tokio::select! {
                result = self.step(own.as_ref(), &able) => result,
                () = self.fencer.changed(id, own.as_ref()) => Ok(None),
                () = replica.changed(&true, is_active) => Ok(None),
            };
            let failure =
                result.as_ref().err().map(|error| format!("it cannot get its storage back: {error:#}"));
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
    async fn step(
        &self,
        own: Option<&StorageClient>,
        able: &impl Fn() -> Vec<NodeId>,
    ) -> Result<Option<StorageChange>> {
        let (driver, own) = match (&self.fencer.driver, own) {
            (Some(driver), Some(own)) => (driver, own),
            (Some(driver), None) => return self.attach(driver, able).await,
            (None, Some(own)) if own.state != StorageState::Fencing => {
                return Ok(Some(StorageChange::Forget));
            }
            (None, _) => return pending().await,
        };
        let points = &self.mounts.points;
        Ok(Some(match own.state {
            StorageState::Released => return self.attach(driver, able).await,
            StorageState::Attached => {
                let mount_the_rest = async {
                    // Without a lease, this node may have been fenced already.
                    while !self.context.lease.runs() || self.mounts.mount_missing().await.is_err() {
                        sleep(RETRY_INTERVAL).await;
                    }
                    pending().await
                };
                tokio::select! {
                    () = self.serve_until_drained(own, able) => {}
                    () = mount_the_rest => {}
                }
                self.release(driver, own).await?;
                StorageChange::Release
            }
            StorageState::Due => match self.release(driver, own).await {
                Ok(()) => StorageChange::Release,
                Err(error) => {
                    warn!(%error, "cannot release the storage; unmounting it, and requesting a fence");
                    // First, so that a frozen client is dead when the wait for GlusterFS begins. An error
                    // shows in the next step.
                    let _ = timeout(RETRY_INTERVAL, self.mounts.unmount(points)).await;
                    StorageChange::RequestFence
                }
            },
            StorageState::Fencing => {
                self.mounts
                    .unmount(points)
                    .await
                    .unwrap_or_else(|error| warn!(%error, "cannot unmount the storage"));
                // No other node may be left to fence this one. Each of their attempts ends this wait.
                sleep(if own.fencer.is_some() { LAST_TIMEOUT } else { self.fencer.fence_timeout(own.state) })
                    .await;
                StorageChange::AbandonFence
            }
            StorageState::Fenced | StorageState::Unfenced => {
                self.end_mounts(driver, points).await?;
                timeout(RELEASE_TIMEOUT, until_no_smbd_is_dying())
                    .await
                    .context("a killed smbd hangs: reboot")?;
                driver.lift(&own.host, &own.receipt).await?;
                let (mounted, replica) = (self.mounts.mount_missing().await, &self.context.replica);
                // A node that may have clients does not wait for all mounts. Its next step retries them.
                if !replica.read(|state| is_active(state) && may_have_clients(state, replica.id())) {
                    mounted?;
                }
                StorageChange::Release
            }
        }))
    }

    /// Waits until `smbd` may have clients and all mounts work. Replaces a mount that does not. If no other
    /// node is better, one working mount is enough: the shares there must not wait for the others.
    async fn attach(
        &self,
        driver: &Driver,
        able: &impl Fn() -> Vec<NodeId>,
    ) -> Result<Option<StorageChange>> {
        let (replica, id) = (&self.context.replica, self.context.replica.id());
        let is_wanted = |state: &State| may_have_clients(state, id);
        if !replica.read(is_wanted) {
            self.context.survey.set(Topic::StorageClient, None.into());
        }
        loop {
            replica.changed(&false, is_wanted).await;
            // SCSI reservations need this after each boot.
            driver.lift(&host_name(), "").await?;
            if self.mounts.fault().is_none() {
                break;
            }
            // The last probe may be older than a mount by a hook, or by the boot of the machine.
            let is_mended = async {
                while self.mounts.fault().is_some() {
                    sleep(POLL_INTERVAL).await;
                }
            };
            if timeout(LEAVES_AFTER, is_mended).await.is_ok() || !replica.read(is_wanted) {
                continue;
            }
            self.end_mounts(driver, &self.mounts.replaceable()).await?;
            if self.mounts.does_any_work() && !self.is_another_better(able) {
                break;
            }
            self.mounts.mount_missing().await?;
        }
        Ok(Some(StorageChange::Attach { host: host_name().into() }))
    }

    /// Ends mounts that are to be replaced, here and at the storage.
    async fn end_mounts(&self, driver: &Driver, points: &[String]) -> Result<()> {
        self.mounts.unmount(points).await?;
        if matches!(driver, Driver::Ceph(_))
            && !points.is_empty()
            && let Err(error) = Ceph::evict_ended_mounts(points).await
        {
            warn!(?points, %error, "cannot evict the MDS sessions of these former CephFS mounts; their capabilities may block other clients until session_timeout; run `holdfast doctor`");
        }
        Ok(())
    }

    /// Whether another node serves without any fault.
    fn is_another_better(&self, able: &impl Fn() -> Vec<NodeId>) -> bool {
        let (replica, able) = (&self.context.replica, able());
        replica.read(|state| able.iter().any(|other| *other != replica.id() && state.is_service_up(*other)))
    }

    /// Returns when a drain has emptied this node. Until then, ends `smbd` if its storage fails only here,
    /// or if only new mounts can help.
    async fn serve_until_drained(&self, own: &StorageClient, able: &impl Fn() -> Vec<NodeId>) {
        let (replica, id) = (&self.context.replica, self.context.replica.id());
        let mut worse_since = None;
        loop {
            sleep(POLL_INTERVAL).await;
            // The others only wait for GlusterFS, and a node without a quorum does not learn of that. So it
            // ends a client that still has a request of its fenced `smbd`.
            let is_cut_off = || !replica.has_quorum() && !self.context.lease.runs();
            if matches!(self.fencer.driver, Some(Driver::Gluster(_)))
                && is_cut_off()
                && timeout(LAST_WRITE_TIMEOUT, until_no_smbd_is_dying()).await.is_err()
                && let Err(error) = self.mounts.unmount(&self.mounts.points).await
            {
                warn!(%error, "cannot unmount the storage");
            }
            let Some(service) = self.service.get() else { continue };
            if replica.read(|state| state.node(id)?.drained_at) == Some(service.emptied_for()) {
                return;
            }
            // During a fence, the storage may be waiting for the dead node.
            let is_worse =
                || replica.read(|it| it.awaiting_fence().next().is_none()) && self.is_another_better(able);
            match self
                .mounts
                .fault()
                .filter(|fault| self.mounts.are_all_dead() || (fault.may_be_local && is_worse()))
            {
                None => worse_since = None,
                Some(_) if worse_since.get_or_insert_with(Instant::now).elapsed() < LEAVES_AFTER => {}
                Some(fault) => {
                    error!(
                        reason = fault.text,
                        "ending smbd, so that its clients fail over to a node with storage"
                    );
                    service.end(Owner { node: id, incarnation: own.incarnation });
                    worse_since = None;
                }
            }
        }
    }

    /// Waits until no write of an `smbd` that has ended is in flight.
    async fn release(&self, driver: &Driver, own: &StorageClient) -> Result<()> {
        // An agent may reboot this machine, so then a fault gets time to pass.
        let is_urgent = own.state == StorageState::Due && !matches!(driver, Driver::Agents(_));
        if let Some(fault) = self.mounts.fault().filter(|fault| fault.may_be_local && is_urgent) {
            bail!(fault.text);
        }
        let released = timeout(RELEASE_TIMEOUT, async {
            until_no_smbd_is_dying().await;
            driver.release_dead_processes(false).await?;
            // A volume that moves is released by hooks.
            while matches!(driver, Driver::Agents(_)) && self.context.hooks.storage_user().await.is_some() {
                sleep(POLL_INTERVAL).await;
            }
            self.mounts.sync().await
        });
        released.await.context("the writes of smbd have not ended")?
    }

    /// Cleans up after single processes of `smbd` that have crashed.
    pub(crate) async fn follow_crashes(&self) {
        while let Some(driver) = &self.fencer.driver {
            let crashes = &self.context.crashes;
            let _ = crashes.subscribe().wait_for(|crashes| crashes.reported > crashes.released).await;
            let reported = crashes.borrow().reported;
            if let Err(error) = driver.release_dead_processes(true).await {
                warn!(%error, "the files of a crashed smbd process stay blocked until the storage's timeout");
            }
            crashes.send_modify(|crashes| crashes.released = reported);
        }
    }
}

/// A killed process exits only when its requests to the storage have ended. This sidecar may have been
/// started since, so it looks at all processes.
async fn until_no_smbd_is_dying() {
    let is_any = || processes::named(|name| name.starts_with("smbd")).any(processes::is_ending_or_killed);
    while os::run_blocking(is_any).await {
        sleep(POLL_INTERVAL).await;
    }
}
