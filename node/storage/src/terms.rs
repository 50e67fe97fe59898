//! Tells the cluster when and how this node is to be fenced, and releases the storage when the sidecar exits.

use std::sync::atomic::Ordering;
use std::time::Duration;

use cluster::fence_records::FenceRecord;
use statedb::{
    ClusterVersion, Command, FenceTerms, FencedMachine, Millis, StorageClient, StorageState, TargetChange,
};
use support::program::stdout_of;
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::config::{StorageConfig, StorageKind};
use crate::context::Context;
use crate::driver::{Driver, OwnFence};
use crate::fencer::WATCHDOG_MARGIN;
use crate::mounts::is_in_a_unit;
use crate::watchdog::{self, Watchdog};
use crate::{POLL_INTERVAL, RELEASE_TIMEOUT, RETRY_INTERVAL, Storage, host_name};

/// How often this node's fence terms are compared with those in the replicated state.
const INTERVAL: Duration = Duration::from_millis(500);

/// How often this node reads its own options file.
const OWN_FENCE_INTERVAL: Duration = Duration::from_mins(1);

impl Storage {
    /// Keeps this node's [`FenceTerms`] up to date in the replicated state. Runs forever, unless the storage
    /// needs no fence.
    pub(crate) async fn follow_terms(&self) {
        let mut ids = self.context.storage_ids.subscribe();
        let Some(driver) = self.driver() else { return };
        let follow_own_fence = async {
            loop {
                let found = driver.own_fence().await;
                *self.own_fence.lock() = found;
                sleep(OWN_FENCE_INTERVAL).await;
            }
        };
        let record = async {
            loop {
                self.record_terms().await;
                let _ = timeout(INTERVAL, ids.changed()).await;
            }
        };
        tokio::join!(follow_own_fence, record);
    }

    pub(crate) async fn record_terms(&self) {
        let replica = &self.context.replica;
        let node = replica.id();
        let can_record = replica.read(|state| state.node(node).is_some());
        if !can_record || self.fencer.client(node).is_some_and(|own| own.keeps_target()) {
            return;
        }
        let recorded = replica.read(|state| state.fence_terms(node));
        let terms = self.terms(recorded);
        let machine = self.unrecorded_machine();
        if terms != recorded || machine.is_some() {
            let change = TargetChange { terms: Some(terms), machine, ..TargetChange::of(node) };
            // An error can be ignored, because the next call proposes the change again.
            let _ = replica.propose(Command::ChangeFenceTarget(change)).await;
        }
    }

    /// Returns this node's host name and address if they differ from what the cluster has recorded.
    fn unrecorded_machine(&self) -> Option<FencedMachine> {
        let replica = &self.context.replica;
        let address = replica.peers().own_address().into();
        let mut machine = FencedMachine { host: host_name().into(), address, tag: Vec::new() };
        machine.tag = machine.new_tag(replica.id(), replica.authenticator());
        let recorded = replica.read(|state| state.fence_target(replica.id())?.machine.clone());
        (recorded.as_ref() != Some(&machine)).then_some(machine)
    }

    fn terms(&self, recorded: FenceTerms) -> FenceTerms {
        let Context { replica, storage_ids, .. } = &self.context;
        let Some(config) = &self.config else { return FenceTerms::default() };
        // `is_stopped` tells the other nodes to leave this node's mounts working when they fence this node.
        // Do not set it if a fence hits the whole machine, because such a fence cannot leave any mount
        // working.
        let is_stopped = self.is_stopped.load(Ordering::Relaxed)
            && !self.fence_hits_whole_machine()
            && self.volumes.is_none();
        let is_delayed = self.has_buffers() || self.volumes.is_some();
        let grace = if is_delayed && !is_stopped { self.grace(config, recorded) } else { Duration::ZERO };
        // `is_identified` says whether all storage sessions of `smbd` are known, and is computed from the
        // sessions that `smbd` reports. A restarted sidecar has received no such reports yet, so it keeps the
        // value that the cluster has recorded.
        let has_reports = !storage_ids.borrow().is_empty();
        let is_identified =
            if has_reports { self.why_unidentified().is_none() } else { recorded.is_identified };
        let watchdog = self.watchdog.as_ref().map_or(Some(Duration::ZERO), Watchdog::reset_within);
        // A fence that relies on this node to end its writes needs to see which ones are stuck.
        let in_flight_max = match self.driver().is_some_and(Driver::only_waits) {
            true => grace.saturating_sub(RETRY_INTERVAL),
            false if self.watchdog.is_some() => watchdog::IN_FLIGHT_MAX,
            false => replica.timeouts().now().lease_wait_max(),
        };
        FenceTerms {
            grace: Millis::from(grace),
            orders_writes: config.kind.orders_writes(),
            is_identified,
            is_stopped,
            in_flight_max: Millis::from(in_flight_max),
            watchdog: watchdog.map_or(recorded.watchdog, Millis::from),
        }
    }

    fn grace(&self, config: &StorageConfig, recorded: FenceTerms) -> Duration {
        let node_down_after = self.context.replica.timeouts().now().node_down_after();
        let of_bystanders = match (self.time_for_bystanders(), self.has_bystanders()) {
            (Some(time), Some(true)) => time.saturating_sub(node_down_after),
            // A restarted sidecar has not looked for them yet.
            (Some(_), None) => Duration::from_millis(recorded.grace.0),
            _ => Duration::ZERO,
        };
        config.grace(node_down_after, self.could_wait_save_something(config)).max(of_bystanders)
    }

    /// Samba's own buffers hold nothing that was promised, so only other programs and the machine count.
    fn could_wait_save_something(&self, config: &StorageConfig) -> bool {
        if let Some(volumes) = &self.volumes {
            return volumes.has_other_users();
        }
        match (config.kind, *self.own_fence.lock()) {
            // A node of an earlier release would not spare a machine that is late after an outage.
            _ if self.context.replica.timeouts().version() < ClusterVersion::V7 => true,
            (StorageKind::Cephfs, _) => self.has_bystanders() != Some(false),
            (StorageKind::FenceAgent, Some(OwnFence::Storage)) => !config.dedicated,
            // A virtual machine may only be paused.
            (StorageKind::FenceAgent, Some(OwnFence::Power { is_virtual })) => is_virtual,
            // The fence of GlusterFS is itself a wait, in which a node has to end its writes.
            _ => true,
        }
    }

    /// Whether this node may have buffered writes that outlive `smbd`, and that a fence would discard. Also
    /// returns true while the answer is not yet known.
    pub(crate) fn has_buffers(&self) -> bool {
        self.fence_hits_whole_machine()
            || !self.mounts.points.is_empty()
            || self.shares.lock().as_ref().is_none_or(|shares| {
                shares.iter().any(|found| found.mount.is_some() || found.share.has_ceph_proxy)
            })
    }

    /// How long after the death of another file server this one could begin to serve its clients, at worst.
    /// `None` if this node fences no other.
    pub fn failover_time(&self) -> Option<Duration> {
        let (replica, driver) = (&self.context.replica, self.driver()?);
        let others = replica.read(|state| {
            let others = state.others_at_site_of(replica.id()).filter(|(_, node)| node.storage.is_some());
            Vec::from_iter(others.map(|(id, _)| (id, state.fence_terms(id))))
        });
        let time = |(node, terms): (_, FenceTerms)| {
            let by_driver = driver.expected_time(node).map(|it| it + Duration::from_millis(terms.grace.0));
            let reset = Duration::from_millis(terms.watchdog.0);
            by_driver.into_iter().chain((!reset.is_zero()).then_some(reset + WATCHDOG_MARGIN)).min()
        };
        Some(replica.timeouts().now().node_down_after() + others.into_iter().filter_map(time).max()?)
    }

    /// See [`Driver::why_unidentified`].
    pub(crate) fn why_unidentified(&self) -> Option<String> {
        // Clone the ids, so that the watch channel is not locked while the driver reads the replicated state.
        let ids = self.context.storage_ids.borrow().clone();
        self.driver()?.why_unidentified(self.shares.lock().as_deref().unwrap_or_default(), &ids)
    }

    /// Prepares for the exit of this sidecar, so that the other nodes do not fence its machine.
    ///
    /// If the sidecar is being stopped, it ends `smbd` and releases the storage. If it is being restarted,
    /// `smbd` keeps running. Only systemd can tell the two cases apart. Without systemd, the sidecar sets
    /// `is_stopped` in its fence terms, which tells the other nodes that it has exited on purpose.
    ///
    /// A watchdog would reset the machine after the exit. So with one, an unknown exit counts as a stop.
    pub async fn release_at_exit(&self) {
        let Context { replica, lease, server, .. } = &self.context;
        if self.driver().is_none() || (!replica.has_quorum() && self.watchdog.is_none()) {
            return;
        }
        self.is_exiting.store(true, Ordering::Relaxed);
        // Allow only a short time for asking systemd why we are exiting. If this is a restart, the next
        // sidecar has to be running before the service lease expires.
        let within = replica.timeouts().now().node_down_after() / 8;
        let exit = match why_exiting(within).await {
            Exit::Unknown if self.watchdog.is_some() => Exit::Stop,
            exit => exit,
        };
        self.is_leaving_for_good.store(exit == Exit::Stop, Ordering::Relaxed);
        // Without its sidecar, DRBD would freeze when it loses its peer.
        self.volumes.iter().filter(|_| exit == Exit::Stop).for_each(|volumes| volumes.leave());
        let owner = *lease.owner().borrow();
        if let Some(owner) = owner
            && exit == Exit::Stop
            && (server.is_served() || self.watchdog.is_some())
            && !server.is_ending()
        {
            info!("ending smbd and releasing the storage, because this sidecar is being stopped");
            server.end(owner);
        }
        let has_ended = || server.is_ending() || !lease.runs();
        let is_unsettled = |client: StorageClient| {
            client.state == StorageState::Due || (client.state == StorageState::Attached && has_ended())
        };
        let settled = async {
            let is_armed = || self.watchdog.as_ref().is_some_and(Watchdog::outlives_sidecar);
            while (replica.has_quorum() && self.fencer.client(replica.id()).is_some_and(is_unsettled))
                || (exit == Exit::Stop && is_armed())
                || self.volumes.as_ref().is_some_and(|volumes| volumes.delays_exit())
            {
                sleep(POLL_INTERVAL).await;
            }
        };
        if timeout(RELEASE_TIMEOUT, settled).await.is_ok() && lease.runs() && exit == Exit::Unknown {
            self.is_stopped.store(true, Ordering::Relaxed);
            let _ = timeout(within, self.record_terms()).await;
        }
    }

    pub(crate) fn is_leaving_for_good(&self) -> bool {
        self.is_leaving_for_good.load(Ordering::Relaxed)
    }
}

/// Why this sidecar has received SIGTERM.
#[derive(Clone, Copy, PartialEq)]
enum Exit {
    Stop,
    Restart,
    Unknown,
}

async fn why_exiting(within: Duration) -> Exit {
    if !is_in_a_unit() {
        return Exit::Unknown;
    }
    let job = stdout_of(&["systemctl", "list-jobs", "--no-legend", "holdfast.service"], "", within).await;
    match job.unwrap_or_default().split_whitespace().nth(2) {
        Some("stop") => Exit::Stop,
        Some("restart") => Exit::Restart,
        _ => Exit::Unknown,
    }
}
