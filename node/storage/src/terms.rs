//! Tells the cluster when and how this node is to be fenced, and releases the storage when the sidecar exits.

use std::sync::atomic::Ordering;
use std::time::Duration;

use cluster::fence_records::FenceRecord;
use smbd::service::Context;
use statedb::{
    Command, FenceTerms, FencedMachine, Millis, SESSIONS_MAX, StorageClient, StorageState, TargetChange,
};
use support::program::stdout_of;
use tokio::time::{sleep, timeout};
use tracing::info;

use crate::config::StorageKind;
use crate::driver::Driver;
use crate::mounts::is_in_a_unit;
use crate::own_client::is_active;
use crate::{POLL_INTERVAL, RELEASE_TIMEOUT, Storage, host_name};

/// How often the terms are compared with the recorded ones.
const INTERVAL: Duration = Duration::from_millis(500);

impl Storage {
    /// Never returns.
    pub(crate) async fn follow_terms(&self) {
        let mut ids = self.context.storage_ids.subscribe();
        while self.fencer.driver.is_some() {
            self.record_terms().await;
            let _ = timeout(INTERVAL, ids.changed()).await;
        }
    }

    pub(crate) async fn record_terms(&self) {
        let replica = &self.context.replica;
        let node = replica.id();
        let can_record = replica.read(|state| state.has_remediation() && state.node(node).is_some());
        if !can_record || self.fencer.client(node).is_some_and(|own| own.keeps_target()) {
            return;
        }
        let recorded = replica.read(|state| state.fence_terms(node));
        let terms = self.terms(recorded);
        let machine = self.unrecorded_machine();
        if terms != recorded || machine.is_some() {
            let change = TargetChange { terms: Some(terms), machine, ..TargetChange::of(node) };
            // After an error, the next round finds the same difference.
            let _ = replica.propose(Command::ChangeFenceTarget(change)).await;
        }
    }

    /// This node's machine, unless the cluster has it.
    fn unrecorded_machine(&self) -> Option<FencedMachine> {
        let replica = &self.context.replica;
        let address = replica.peers().own_address().into();
        let mut machine = FencedMachine { host: host_name().into(), address, tag: Vec::new() };
        machine.tag = machine.new_tag(replica.id(), replica.authenticator());
        let recorded = replica.read(|state| state.fence_target(replica.id())?.machine.clone());
        (recorded.as_ref() != Some(&machine)).then_some(machine)
    }

    fn terms(&self, recorded: FenceTerms) -> FenceTerms {
        let Context { replica, orders_writes, storage_ids, .. } = &self.context;
        let Some(config) = &self.config else { return FenceTerms::default() };
        // Only an agent cannot leave the mounts of a stopped node alone.
        let is_stopped = self.is_stopped.load(Ordering::Relaxed) && config.kind != StorageKind::FenceAgent;
        let grace = match self.has_buffers() && !is_stopped {
            true => config.grace(replica.timeouts().now().node_down_after()),
            false => Duration::ZERO,
        };
        // A restarted sidecar has no report yet.
        let has_reports = !storage_ids.borrow().is_empty();
        let is_identified =
            if has_reports { self.why_unidentified().is_none() } else { recorded.is_identified };
        FenceTerms { grace: Millis::from(grace), orders_writes: *orders_writes, is_identified, is_stopped }
    }

    /// Whether a fence could discard anything that outlives `smbd`. In doubt it could.
    fn has_buffers(&self) -> bool {
        matches!(self.fencer.driver, Some(Driver::Agents(_)))
            || !self.mounts.points.is_empty()
            || self.shares.lock().as_ref().is_none_or(|shares| {
                shares.iter().any(|found| found.mount.is_some() || found.share.has_ceph_proxy)
            })
    }

    /// Why a fence would miss a session of this node's `smbd` with CephFS.
    pub(crate) fn why_unidentified(&self) -> Option<String> {
        let Some(Driver::Ceph(ceph)) = &self.fencer.driver else { return None };
        let replica = &self.context.replica;
        let sessions =
            replica.read(|state| state.fence_target(replica.id()).map_or(0, |own| own.sessions.len()));
        if sessions >= SESSIONS_MAX {
            return Some(format!("it has {SESSIONS_MAX} sessions with CephFS: use a mount, or libcephfsd"));
        }
        let shares = self.shares.lock();
        let is_current = |name, point: &str| {
            shares
                .iter()
                .flatten()
                .any(|found| found.share.name == name && found.mount.is_some() != point.is_empty())
        };
        let reachable = ceph.fsid.lock().clone();
        self.context.storage_ids.borrow().iter().find_map(|((share, point), found)| {
            let why = match (found, &reachable) {
                (None, _) => format!(
                    "smbd cannot read the attribute ceph.client_id in share {share}: use at least Ceph 16 and Linux 5.11"
                ),
                (Some(found), Some(reachable)) if found != reachable => format!(
                    "share {share} is on the Ceph cluster {found}, but /etc/ceph/ceph.conf leads to {reachable}"
                ),
                _ => return None,
            };
            is_current(share.clone(), point).then_some(why)
        })
    }

    /// Keeps the exit of this sidecar from getting its machine fenced.
    ///
    /// A restart must not end `smbd`, and only systemd tells a restart from a stop. Without it, the terms say
    /// that the silence is intended.
    pub async fn release_at_exit(&self) {
        let Context { replica, lease, .. } = &self.context;
        if self.fencer.driver.is_none() || !replica.has_quorum() || !replica.read(is_active) {
            return;
        }
        self.is_exiting.store(true, Ordering::Relaxed);
        // The next sidecar needs most of the lease for its start.
        let within = replica.timeouts().now().node_down_after() / 8;
        let exit = why_exiting(within).await;
        let owner = *lease.owner().borrow();
        if let Some((owner, service)) = owner.zip(self.service.get())
            && exit == Exit::Stop
            && !service.is_ending()
        {
            info!("ending smbd and releasing the storage, because this sidecar is being stopped");
            service.end(owner);
        }
        let has_ended = || self.service.get().is_some_and(|service| service.is_ending()) || !lease.runs();
        let is_unsettled = |client: StorageClient| {
            client.state == StorageState::Due || (client.state == StorageState::Attached && has_ended())
        };
        let settled = async {
            while replica.has_quorum() && self.fencer.client(replica.id()).is_some_and(is_unsettled) {
                sleep(POLL_INTERVAL).await;
            }
        };
        if timeout(RELEASE_TIMEOUT, settled).await.is_ok() && lease.runs() && exit == Exit::Unknown {
            self.is_stopped.store(true, Ordering::Relaxed);
            let _ = timeout(within, self.record_terms()).await;
        }
    }
}

/// Why this sidecar has got its SIGTERM.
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
