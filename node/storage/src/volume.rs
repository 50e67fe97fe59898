//! The driver for a volume that one machine mounts at a time: DRBD, or a shared disk.
//!
//! The replicated state names the volume's holder ([`statedb::VolumeRole`]), and `mover` makes this machine
//! follow it. A fence takes the volume from the dead node, so no machine is switched off.
//! `docs/internals/volumes.md` has the argument.

mod device;
mod disk;
pub(crate) mod drbd;
mod file_system;
mod mover;
mod setup;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use async_trait::async_trait;
use cluster::replica::Replica;
use derive_more::Display;
use health::Topic;
use parking_lot::Mutex;
use proto::pb::ops::v1::Finding;
use statedb::{Command, NodeId, State, VolumeChange};
use support::program::stdout_of;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use self::device::{Device, Replication};
use self::disk::SharedDisk;
use self::drbd::Drbd;
pub use self::setup::{check_standby, volumes_under};
use crate::agent::Agents;
use crate::config::{Recognised, StorageConfig, StorageKind, VolumeConfig};
use crate::context::SmbServer;
use crate::driver::{Driver, OtherHosts};
use crate::mounts::OwnMounts;
use crate::{PROGRAM_TIMEOUT, Storage};

/// How long a request waits for a quorum. It is below the timeout of the command line.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(4);

/// How long the standby's proof counts. It is renewed much more often.
const PROVED_FOR: Duration = Duration::from_secs(30);

/// How often a fence looks at the mover's progress. Clients are waiting.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(10);

/// Why a request about the volume has failed.
#[derive(Debug, Display)]
pub enum Refusal {
    /// A retry may succeed.
    #[display("this node has no quorum")]
    NoQuorum,
    /// The text says why.
    #[display("{_0}")]
    Denied(String),
}

/// Marks an error after which another machine may still write to the volume.
#[derive(Debug, Display)]
#[display("it has no exclusive access")]
struct NotAcquired;

/// The volumes of the shares. They all move together.
#[derive(Debug)]
pub(crate) struct Volumes {
    all: Vec<(VolumeConfig, Box<dyn Device>)>,
    has_replica: bool,
    replica: Replica,
    /// The next step if the storage does not shut a dead node out.
    agents: Agents,
    /// Whether this node holds the volumes, and has mounted all of them.
    is_mounted: watch::Sender<bool>,
    /// Held during each step of the mover, and while an operator forces the volumes here.
    step: tokio::sync::Mutex<()>,
    /// Since when this node has failed to mount the volumes that it holds.
    unmountable_since: Mutex<Option<Instant>>,
    /// Why the mover's last step has failed.
    failure: Mutex<Option<Arc<anyhow::Error>>>,
    /// When this node last showed, as the standby, that it could take the volumes.
    proved_at: Mutex<Option<Instant>>,
    /// Whether other programs than Samba have files of the volumes open.
    has_other_users: AtomicBool,
    /// Whether the sidecar is being stopped.
    is_leaving: AtomicBool,
}

impl Volumes {
    /// Returns `None` if Holdfast moves no volume.
    pub(crate) fn new(
        config: &StorageConfig,
        agents: Agents,
        is_mounted: watch::Sender<bool>,
    ) -> Option<Self> {
        let device = |volume: &VolumeConfig| -> (_, Box<dyn Device>) {
            match config.kind {
                StorageKind::Drbd => (volume.clone(), Box::new(Drbd::new(&volume.device))),
                _ => (volume.clone(), Box::new(SharedDisk::new(&volume.device))),
            }
        };
        (!config.volumes.is_empty()).then(|| Self {
            all: config.volumes.iter().map(device).collect(),
            has_replica: config.kind == StorageKind::Drbd,
            replica: agents.replica.clone(),
            agents,
            is_mounted,
            step: <_>::default(),
            unmountable_since: Mutex::default(),
            failure: Mutex::default(),
            proved_at: Mutex::default(),
            has_other_users: AtomicBool::default(),
            is_leaving: AtomicBool::default(),
        })
    }

    fn holder(&self) -> Option<NodeId> {
        self.replica.read(|state| state.volume_holder())
    }

    fn is_holder(&self) -> bool {
        self.holder() == Some(self.replica.id())
    }

    fn role(&self) -> statedb::VolumeRole {
        self.replica.read(|state| state.volume_role(self.replica.id()))
    }

    pub(crate) fn has_other_users(&self) -> bool {
        self.has_other_users.load(Ordering::Relaxed)
    }

    /// Makes this node give the volumes up, because its sidecar is being stopped.
    pub(crate) fn leave(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
    }

    /// Whether this node has yet to give the volumes up before its sidecar exits.
    pub(crate) fn delays_exit(&self) -> bool {
        self.is_leaving.load(Ordering::Relaxed) && self.is_holder()
    }

    /// Commits a change, which has no effect if this node has made another since `after`.
    async fn change(&self, after: u64, change: VolumeChange) -> Result<(), Refusal> {
        let replica = &self.replica;
        let applied = async {
            let command = Command::ChangeVolume { node: replica.id(), after, change };
            let (log_id, _) = replica.propose_until_answered(command).await?;
            replica.applied_through(log_id.index).await;
            Some(())
        };
        timeout(QUORUM_TIMEOUT, applied).await.ok().flatten().ok_or(Refusal::NoQuorum)
    }

    /// What all devices say about their replicas.
    async fn replication(&self) -> Result<Replication> {
        let mut all = Replication { here: true, elsewhere: true };
        for (_, device) in &self.all {
            let one = device.replication().await?;
            all = Replication { here: all.here && one.here, elsewhere: all.elsewhere && one.elsewhere };
        }
        Ok(all)
    }

    /// Waits until the volumes are no longer with `node`, or the mover has failed to take them.
    async fn until_taken_from(&self, node: NodeId) -> Result<(), Arc<anyhow::Error>> {
        *self.failure.lock() = None;
        while self.holder() == Some(node) || (self.is_holder() && !*self.is_mounted.borrow()) {
            if let Some(error) = self.failure.lock().clone() {
                return Err(error);
            }
            sleep(PROGRESS_INTERVAL).await;
        }
        Ok(())
    }
}

#[async_trait]
impl Driver for Arc<Volumes> {
    async fn fence(&self, replica: &Replica, node: NodeId) -> Result<String> {
        let mut taken = self.until_taken_from(node).await;
        // The power is no cure for an outdated replica, or for a mount that fails.
        if let Err(error) = &taken
            && error.is::<NotAcquired>()
            && self.agents.can_fence(node)
        {
            warn!(node_id = %node, error = format!("{error:#}"), "cannot get exclusive access to the volume; fencing the previously active server with its fence agent");
            self.agents.fence(replica, node).await?;
            taken = self.until_taken_from(node).await;
        }
        taken.map(|()| String::new()).map_err(|error| anyhow!("{error:#}"))
    }

    /// The handles wait for a slow mount.
    fn patience(&self, _: NodeId) -> Duration {
        device::STEP_TIMEOUT
    }

    fn moves_volume(&self) -> bool {
        true
    }

    /// The mover checks more often than this is called.
    async fn check(&self, _: &[Recognised], _: &OtherHosts) -> Result<Vec<Finding>> {
        Ok(Vec::new())
    }

    async fn release(&self, _: &OwnMounts, _: &dyn SmbServer) -> Result<()> {
        // If the volumes must move but stay busy, this times out, and the node agrees to a fence.
        let here = self.replica.id();
        let must_move = |state: &State| {
            state.is_drained(here) || (!state.is_service_up(here) && mover::has_successor(state, here))
        };
        while self.is_holder() && self.replica.read(must_move) {
            sleep(PROGRESS_INTERVAL).await;
        }
        // A node that has lost the volumes cannot write to them any more, and a sync could hang.
        for (volume, _) in self.all.iter().filter(|_| self.is_holder()) {
            stdout_of(&["sync", "--file-system", &volume.mount], "", PROGRAM_TIMEOUT).await?;
        }
        Ok(())
    }

    async fn mounts_to_end_during_fence(&self, _: &OwnMounts) -> Vec<String> {
        Vec::new()
    }
}

impl Storage {
    fn own_volumes(&self) -> Result<&Volumes, Refusal> {
        let denied = || Refusal::Denied("[storage] in holdfast.toml lists no volumes".to_owned());
        self.volumes.as_deref().ok_or_else(denied)
    }

    /// Has a quorum record that the other replica is outdated. DRBD may then write without it.
    ///
    /// # Errors
    ///
    /// Fails if there is no quorum, or if this node is not the holder of a current replica.
    pub async fn outdate_other_replica(&self) -> Result<(), Refusal> {
        let volumes = self.own_volumes()?;
        if !self.has_caught_up.load(Ordering::Relaxed) {
            return Err(Refusal::NoQuorum);
        }
        loop {
            // Always commit. That voids any report of a working connection which is still on its way, and
            // shows whether this node has been replaced meanwhile.
            let after = volumes.role().changed_at;
            volumes.change(after, VolumeChange::Replicate { here: true, elsewhere: false }).await?;
            let (own, others) = volumes.replica.read(|state| {
                let current = state.nodes().filter(|(_, node)| node.volume.is_current);
                let others = current.filter(|(id, _)| *id != volumes.replica.id()).count();
                (state.volume_role(volumes.replica.id()), others)
            });
            if own.held_since == 0 || !own.is_current {
                return Err(Refusal::Denied("this node does not hold the current replica".to_owned()));
            }
            if own.changed_at > after && others == 0 {
                return Ok(());
            }
        }
    }

    /// Gives the volumes to this node, whatever the state of its replica or of the disk's reservation.
    ///
    /// # Errors
    ///
    /// Fails if there is no quorum, or if another node serves the volumes.
    pub async fn force_volume(&self) -> Result<(), Refusal> {
        let volumes = self.own_volumes()?;
        let replica = &volumes.replica;
        let forced = async {
            let _step = volumes.step.lock().await;
            let holder = volumes.holder().filter(|it| *it != replica.id() && replica.is_reachable(*it));
            ensure!(holder.is_none(), "the node that holds the volume is running: drain it instead");
            ensure!(!*volumes.is_mounted.borrow(), "this node has the volume already");
            for (_, device) in &volumes.all {
                device.require_data().await?;
            }
            let change = VolumeChange::Force { has_replica: volumes.has_replica };
            volumes.change(volumes.role().changed_at, change).await.map_err(|it| anyhow!("{it}"))?;
            ensure!(volumes.is_holder(), "this node has never served: start its smbd first");
            for (_, device) in &volumes.all {
                device.force().await?;
            }
            Ok(())
        };
        forced.await.map_err(|error| Refusal::Denied(format!("{error:#}")))
    }

    /// See `NodeReport.standby_shares`.
    pub fn standby_shares(&self) -> Vec<String> {
        let Some(volumes) = &self.volumes else { return Vec::new() };
        let is_proved = volumes.proved_at.lock().is_some_and(|at| at.elapsed() < PROVED_FOR);
        let is_served = |holder| holder != volumes.replica.id() && volumes.replica.runs_service(holder);
        if is_proved && volumes.holder().is_some_and(is_served) {
            self.unmounted_shares()
        } else {
            Vec::new()
        }
    }

    /// See `NodeReport.unmounted_shares`.
    pub fn unmounted_shares(&self) -> Vec<String> {
        let Some(volumes) = self.volumes.as_ref().filter(|it| !*it.is_mounted.borrow()) else {
            return Vec::new();
        };
        let shares = self.context.server.protected_shares().into_iter();
        let on_volumes = shares.filter(|share| volumes.all.iter().any(|(volume, _)| volume.has(share)));
        on_volumes.map(|share| share.name.to_string()).collect()
    }

    /// Returns a finding for each share whose file ids would change with the shared disk's device number.
    pub(crate) fn about_file_ids(&self) -> Vec<Finding> {
        let Some(config) = &self.config else { return Vec::new() };
        let texts =
            setup::unstable_file_ids(config.kind, &config.volumes, &self.context.server.protected_shares());
        texts.into_iter().map(|text| Topic::Fence.finding(text)).collect()
    }
}
