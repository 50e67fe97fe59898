//! Makes this machine follow the volume's replicated state. Only this task mounts and unmounts, one step at a
//! time, and no step is cancelled.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use health::{Check, Topic};
use statedb::{
    ClusterVersion, Command, DrainCause, Node, NodeId, State, StorageState, VolumeChange, VolumeRole,
};
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};

use super::device::Tenure;
use super::{NotAcquired, Volumes};
use crate::config::VolumeConfig;
use crate::mounts::seal;
use crate::{POLL_INTERVAL, Storage, report_failure};

/// How often the holder looks at the replicas, and how often a failing check is repeated.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// The pause after a check that has passed. It ends early if a replica is outdated, or the volume moves.
const PASSED_CHECK_INTERVAL: Duration = Check::Volumes.interval();

/// The pause before a failed step is retried. Clients may be waiting.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// How long programs may keep a volume busy that has to move. It is below the time for a release, after which
/// the node would be fenced.
const BUSY_MAX: Duration = Duration::from_secs(5);

/// How long the holder tries to mount a volume before it leaves it to another node.
const UNMOUNTABLE_MAX: Duration = Duration::from_secs(10);

/// What this node has to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Task {
    /// It holds the volume, and needs it for its clients or to shut the last holder out.
    Serve,
    /// It holds the volume, and has no SMB service. No other node could use it either.
    Keep,
    /// It holds the volume, and another node should.
    GiveUp,
    /// It takes the volume, from this node if that has not given it up.
    Take(Option<NodeId>),
    /// Another node holds the volume, or may take it.
    StandBy(Option<NodeId>),
}

/// What the mover remembers between steps.
#[derive(Default)]
struct Progress {
    /// The tenure for which the volumes are mounted.
    mounted_for: Option<u64>,
    busy_since: Option<Instant>,
    is_sealed: bool,
}

impl Storage {
    /// Moves the volumes, and publishes their findings. Returns only if there are none.
    pub(crate) async fn move_volumes(&self) {
        let replica = &self.context.replica;
        let Some(volumes) = &self.volumes else {
            let (node, after) = (replica.id(), replica.read(|it| it.volume_role(replica.id()).changed_at));
            if after != 0 {
                let change = VolumeChange::Forget;
                replica.propose_until_answered(Command::ChangeVolume { node, after, change }).await;
            }
            return;
        };
        // A node of an earlier release could not decode the commands.
        while replica.timeouts().version() < ClusterVersion::V7 {
            sleep(POLL_INTERVAL).await;
        }
        tokio::join!(self.follow_tasks(volumes), self.check_volumes_repeatedly(volumes));
    }

    async fn follow_tasks(&self, volumes: &Volumes) {
        let mut progress = Progress::default();
        loop {
            let step = volumes.step.lock().await;
            let (task, role) = (self.task(volumes), volumes.role());
            let result = volumes.step(task, role, &mut progress).await;
            drop(step);
            let failure = result.err().map(Arc::new);
            let finding = failure
                .as_ref()
                .map(|error| Topic::Volume.finding(format!("it cannot move the volume: {error:#}")));
            self.context.observations.set(Check::VolumeMove, finding);
            let pause = if failure.is_some() { RETRY_INTERVAL } else { CHECK_INTERVAL };
            *volumes.failure.lock() = failure;
            // The task also depends on the heartbeats and on the progress of a drain.
            let changed = async {
                while self.task(volumes) == task && volumes.role().held_since == role.held_since {
                    let known = volumes.replica.read(holder_and_clients);
                    _ = timeout(POLL_INTERVAL, volumes.replica.changed(&known, holder_and_clients)).await;
                }
            };
            _ = timeout(pause, changed).await;
        }
    }

    fn task(&self, volumes: &Volumes) -> Task {
        let replica = &volumes.replica;
        let here = replica.id();
        let is_leaving = volumes.is_leaving.load(Ordering::Relaxed);
        let (holder, drained_at) =
            replica.read(|state| (state.volume_holder(), state.node(here).and_then(|node| node.drained_at)));
        let is_empty = drained_at.is_some_and(|drain| self.context.server.has_completed_drain(drain));
        let is_silent = |node| !replica.peers().has_heard(node, replica.timeouts().now().node_down_after());
        let is_holder_silent = holder.is_some_and(|holder| holder != here && is_silent(holder));
        let is_unmountable =
            volumes.unmountable_since.lock().is_some_and(|it| it.elapsed() >= UNMOUNTABLE_MAX);
        replica.read(|state| {
            let has_successor = has_successor(state, here);
            // After a power cut of both servers, `smbd` can start only when the fence has ended. So a fence
            // must not wait for it.
            let is_fencing = state.awaiting_fence().any(|dead| dead.node != here) && !is_leaving;
            let may_take = can_take(state, here) || (is_fencing && is_candidate(state, here));
            match holder {
                Some(holder) if holder == here => match state.is_service_up(here) {
                    _ if is_empty || (is_unmountable && has_successor) => Task::GiveUp,
                    true => Task::Serve,
                    false if is_fencing => Task::Serve,
                    false if is_leaving || has_successor => Task::GiveUp,
                    false => Task::Keep,
                },
                _ if is_leaving || !may_take => Task::StandBy(holder),
                // Let the other node try first.
                None if is_unmountable && has_successor && volumes.has_just_given_up() => Task::StandBy(None),
                None => Task::Take(None),
                // A node that answers gives the volume up by itself, unless its fence has begun.
                Some(holder) => match state.storage(holder).map(|client| client.state) {
                    Some(StorageState::Fencing) if state.may_lose_volume(holder) => Task::Take(Some(holder)),
                    _ if is_holder_silent && state.may_lose_volume(holder) => Task::Take(Some(holder)),
                    _ => Task::StandBy(Some(holder)),
                },
            }
        })
    }

    /// Checks whether a failover would work. This is apart from the mover, so that it never delays one.
    async fn check_volumes_repeatedly(&self, volumes: &Volumes) {
        self.context.observations.expect(Check::Volumes, Instant::now().into_std());
        loop {
            // A check in the middle of a takeover would fail, and take processor time from it.
            drop(volumes.step.lock().await);
            let roles = |state: &State| Vec::from_iter(state.nodes().map(|(_, node)| node.volume));
            let (began, known) = (Instant::now(), volumes.replica.read(roles));
            let mut findings = self.about_file_ids();
            match volumes.check().await {
                Ok(warnings) => findings.extend(warnings.into_iter().map(|it| Topic::WeakFence.finding(it))),
                Err(error) => findings.push(Topic::Fence.finding(format!("{error:#}"))),
            }
            let has_failed = findings.iter().any(|found| Topic::Fence.is_of(found));
            *volumes.proved_at.lock() = (!has_failed).then_some(began);
            self.context.observations.set(Check::Volumes, findings);
            let pause = if has_failed { CHECK_INTERVAL } else { PASSED_CHECK_INTERVAL };
            _ = timeout(pause, volumes.replica.changed(&known, roles)).await;
        }
    }
}

fn is_candidate(state: &State, node: NodeId) -> bool {
    state.storage(node).is_some() && !state.is_drained(node) && !state.is_remote(node)
}

fn can_take(state: &State, node: NodeId) -> bool {
    is_candidate(state, node) && state.node(node).is_some_and(Node::can_serve)
}

/// Whether a node other than `here` could use the volumes.
pub(super) fn has_successor(state: &State, here: NodeId) -> bool {
    state.nodes().any(|(node, _)| node != here && can_take(state, node) && !state.has_outdated_replica(node))
}

/// Changes whenever the volume moves, or a node attaches, releases or is fenced.
fn holder_and_clients(state: &State) -> (Option<NodeId>, Option<u64>) {
    (
        state.volume_holder(),
        state.nodes().filter_map(|(_, node)| Some(node.storage.as_ref()?.changed_at)).max(),
    )
}

impl Volumes {
    fn tenure_of(&self, node: NodeId) -> Tenure {
        let since = self.replica.read(|state| state.volume_role(node).held_since);
        Tenure { cluster: self.replica.members().cluster_id, since }
    }

    fn has_just_given_up(&self) -> bool {
        self.unmountable_since.lock().is_some_and(|since| since.elapsed() < 2 * UNMOUNTABLE_MAX)
    }

    async fn commit(&self, role: VolumeRole, change: VolumeChange) -> Result<()> {
        self.change(role.changed_at, change).await.map_err(|refusal| anyhow!("{refusal}"))
    }

    /// `role` must be read before this call, so that no observation is older than it.
    async fn step(&self, task: Task, role: VolumeRole, progress: &mut Progress) -> Result<()> {
        if task != Task::Serve || progress.mounted_for != Some(role.held_since) {
            self.is_mounted.send_replace(false);
        }
        if task != Task::GiveUp {
            progress.busy_since = None;
        }
        match task {
            Task::Serve => {
                let served = self.serve(role, progress).await;
                let has_failed = !*self.is_mounted.borrow() && served.is_err();
                let since = *self.unmountable_since.lock();
                *self.unmountable_since.lock() = has_failed.then(|| since.unwrap_or_else(Instant::now));
                // Also after a failure, because only a current replica can relieve this node.
                served.and(self.keep_replicating(role).await)
            }
            Task::Keep => self.keep_replicating(role).await,
            Task::GiveUp => self.give_up(role, progress).await,
            Task::Take(from) => self.take(from, role).await,
            Task::StandBy(holder) => {
                if holder.is_some() {
                    self.end_old_mounts().await?;
                }
                if !std::mem::replace(&mut progress.is_sealed, true) {
                    self.seal().await;
                }
                // An administrator may work on the devices of a drained node.
                let is_drained = self.replica.read(|state| state.is_drained(self.replica.id()));
                if is_drained { Ok(()) } else { self.bring_up().await }
            }
        }
    }

    async fn bring_up(&self) -> Result<()> {
        for (_, device) in &self.all {
            device.bring_up().await?;
        }
        Ok(())
    }

    /// Makes the directories below the mounts refuse all writes.
    async fn seal(&self) {
        for (volume, _) in &self.all {
            let sealed = async {
                volume.require_mount_point().await?;
                super::device::run(&["mkdir", "--parents", &volume.mount]).await?;
                seal(&volume.mount).await
            };
            if let Err(error) = sealed.await {
                warn!(mount = volume.mount, %error, "cannot write-protect the empty mount point, so programs can write to the local disk there while the volume is unmounted");
            }
        }
    }

    async fn take(&self, from: Option<NodeId>, role: VolumeRole) -> Result<()> {
        let is_new = !self.replica.read(State::moves_volume);
        if !is_new {
            self.end_old_mounts().await?;
        }
        let (is_outdated, since) = self
            .replica
            .read(|state| (state.has_outdated_replica(self.replica.id()), state.volume_changed_at()));
        let mut role = role;
        // The last holder has left during a resynchronisation, and cannot record its end.
        if is_outdated && from.is_none() && self.replication().await.is_ok_and(|it| it.here && it.elsewhere) {
            self.commit(role, VolumeChange::CatchUp { since }).await?;
            role = self.role();
        }
        let prepared = async {
            self.require_source()?;
            self.require_current()?;
            for (_, device) in &self.all {
                device.prepare(from.is_some(), role.is_current).await?;
            }
            Ok(())
        };
        if let Err(error) = prepared.await {
            // The other server may be waiting for this one to connect.
            self.bring_up().await?;
            return Err(error);
        }
        info!(from_node_id = from.map(display), "taking over the volume");
        *self.unmountable_since.lock() = None;
        self.commit(role, VolumeChange::Take { has_replica: self.has_replica }).await
    }

    async fn serve(&self, role: VolumeRole, progress: &mut Progress) -> Result<()> {
        let tenure = Tenure { since: role.held_since, ..self.tenure_of(self.replica.id()) };
        let is_known = progress.mounted_for == Some(tenure.since);
        for (volume, device) in &self.all {
            let mounted = volume.mounted().await;
            if is_known && matches!(mounted, Ok(Some(_))) {
                continue;
            }
            self.is_mounted.send_replace(false);
            let mut mounted = mounted?;
            // It was mounted by hand, under a name that the other server may not have.
            if mounted.take_if(|mount| mount.source != volume.device).is_some() {
                self.unmount(volume).await?;
            }
            device.acquire(tenure, mounted.is_some()).await.context(NotAcquired)?;
            if mounted.is_none() {
                volume.mount().await?;
                info!(mount = volume.mount, "mounted the volume");
            }
        }
        progress.mounted_for = Some(tenure.since);
        self.is_mounted.send_replace(self.role().held_since == tenure.since);
        if !std::mem::replace(&mut progress.is_sealed, true) {
            self.seal().await;
        }
        Ok(())
    }

    /// Connects the replicas, and records their states.
    async fn keep_replicating(&self, role: VolumeRole) -> Result<()> {
        self.bring_up().await?;
        let found = self.replication().await?;
        // A holder that serves nobody leaves it to DRBD's handler to outdate the other replica.
        let is_serving = *self.is_mounted.borrow();
        let is_recorded = self.replica.read(|state| {
            let mut others = state.nodes().filter(|(id, _)| *id != self.replica.id());
            others.all(|(_, node)| node.volume.is_current == found.elsewhere)
        });
        if self.has_replica
            && ((found.here && is_serving) || found.elsewhere)
            && (!is_recorded || found.here != role.is_current)
        {
            info!(
                local_up_to_date = found.here,
                peer_up_to_date = found.elsewhere,
                "recording DRBD's disk states in the cluster"
            );
            self.commit(role, VolumeChange::Replicate { here: found.here, elsewhere: found.elsewhere })
                .await?;
        }
        Ok(())
    }

    /// Unmounts a volume. An error names the programs that use it.
    async fn unmount(&self, volume: &VolumeConfig) -> Result<()> {
        let Err(error) = volume.unmount().await else { return Ok(()) };
        let users = Vec::from_iter(volume.users().await?.into_iter().take(5).map(|user| user.name));
        Err(if users.is_empty() {
            error
        } else {
            anyhow!("{} is in use by {}", volume.mount, users.join(", "))
        })
    }

    /// One DRBD resource can have several volumes, so all are unmounted before any device is released.
    async fn unmount_and_release(&self) -> Result<()> {
        for (volume, _) in self.all.iter().rev() {
            self.unmount(volume).await?;
        }
        for (_, device) in &self.all {
            device.release().await?;
        }
        Ok(())
    }

    async fn kill_users(&self) -> Result<()> {
        for (volume, _) in &self.all {
            volume.kill_users().await?;
        }
        Ok(())
    }

    async fn give_up(&self, role: VolumeRole, progress: &mut Progress) -> Result<()> {
        progress.mounted_for = None;
        let Err(error) = self.unmount_and_release().await else {
            info!("unmounted the volume");
            return self.commit(role, VolumeChange::Release).await;
        };
        let is_overdue = progress.busy_since.get_or_insert_with(Instant::now).elapsed() >= BUSY_MAX;
        let is_planned = self.replica.read(|state| {
            let own = state.node(self.replica.id()).filter(|_| state.is_service_up(self.replica.id()));
            own.is_some_and(|own| own.is_drained_for(DrainCause::Operator))
        });
        match (is_overdue, is_planned) {
            (true, true) => self.abort_drain(&error).await,
            (true, false) => self.kill_users().await?,
            (false, _) => debug!(%error, "cannot unmount the volume yet"),
        }
        Err(error)
    }

    /// Maintenance can wait for a program, such as a backup, that a failover would have to kill.
    async fn abort_drain(&self, error: &anyhow::Error) {
        let node = self.replica.id();
        warn!(%error, "drain aborted because the volume cannot be unmounted or demoted; this node accepts clients again");
        report_failure(&self.replica, "released", error).await;
        self.replica.propose_until_answered(Command::UndrainNode { node }).await;
    }

    /// Removes what is left on this machine after another node has taken the volumes.
    async fn end_old_mounts(&self) -> Result<()> {
        let mut is_in_use = false;
        for (volume, device) in &self.all {
            is_in_use |= volume.any_mount().await?.is_some() || device.is_acquired().await?;
        }
        if !is_in_use {
            return Ok(());
        }
        warn!(
            "another node has taken over the volume; killing the processes that use it here, and unmounting it"
        );
        self.kill_users().await?;
        for (_, device) in &self.all {
            device.fail_io().await?;
        }
        self.unmount_and_release().await
    }

    /// Fails if this node could not take the volumes over, or hand them over. Returns warnings.
    async fn check(&self) -> Result<Vec<String>> {
        let here = self.replica.id();
        let holder = self.holder().filter(|holder| *holder != here && self.replica.runs_service(*holder));
        self.require_source()?;
        let (mut warnings, mut has_other_users) = (Vec::new(), false);
        for (volume, device) in &self.all {
            if *self.is_mounted.borrow() {
                has_other_users |= volume.users().await?.iter().any(|user| !user.is_own());
            }
            volume.require_mount_point().await?;
            warnings.extend(device.check(holder.map(|holder| self.tenure_of(holder))).await?);
        }
        self.has_other_users.store(has_other_users, Ordering::Relaxed);
        self.require_current().map(|()| warnings)
    }

    /// Fails if this node's replica is outdated, and the node with the current one is away.
    fn require_source(&self) -> Result<()> {
        let source = self.replica.read(|state| {
            let current = state.nodes().find(|(_, node)| node.volume.is_current).map(|(id, _)| id);
            current.filter(|_| state.has_outdated_replica(self.replica.id()))
        });
        ensure!(
            source.is_none_or(|node| self.replica.is_reachable(node)),
            "its replica is outdated: start the other file server; if that one is lost for good, \
             `holdfast volume force` discards the writes that only it has"
        );
        Ok(())
    }

    fn require_current(&self) -> Result<()> {
        let is_outdated = self.replica.read(|state| state.has_outdated_replica(self.replica.id()));
        ensure!(!is_outdated, "the cluster has not recorded yet that its replica is current");
        Ok(())
    }
}
