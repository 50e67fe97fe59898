//! This node's status report, for local operators and for peers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::net::transport::Transport;
use health::{Check, Topic};
use proto::pb::ops::v1::{self as ops, NodeReport, NonDurableOpens};
use samba::databases::NonDurableOpen;
use statedb::{Millis, NodeId, ShareName};
use support::{os, tasks};
use tokio::sync::Semaphore;

use crate::parts::Parts;

/// After this time, an unfinished upgrade causes a warning, because it was probably forgotten.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// Maximum number of non-durable opens that a report lists by name.
const NON_DURABLE_OPENS_MAX: usize = 100;

/// Ensures that only one search for non-durable opens runs at a time. A search keeps running even if its
/// request is cancelled. Without this limit, each request would therefore block one more thread while the
/// storage hangs.
static ONE_SEARCH_AT_A_TIME: Semaphore = Semaphore::const_new(1);

/// How long a node waits for its storage while it reports on a share.
const SHARE_REPORT_TIMEOUT: Duration = Duration::from_secs(3);

impl Parts {
    /// Builds this node's report without blocking. The report can include this node's facts, which are the
    /// values that nodes compare with each other. `known_facts` is the version of the facts that the
    /// requester already has. The facts are included only if `known_facts` is `Some` and differs from the
    /// current version.
    pub(crate) fn report(&self, known_facts: Option<u64>) -> NodeReport {
        self.sample();
        let observed = self.smbd.observations.report(Instant::now(), &self.smbd.demands, known_facts);
        let clients = self.smb_service.get().and_then(|service| service.clients());
        let service = self.smb_service.get();
        let layout = service.and_then(|service| service.layout());
        let lease = self.smbd.replica.timeouts().now().self_fence_after();
        let lease_pauses = self.smbd.lease.pauses().report(lease);
        NodeReport {
            version: crate::version().to_owned(),
            role: self.raft.status().role.to_owned(),
            applied_index: self.raft.applied().borrow().map(|applied| applied.index),
            has_samba: self.config.samba.is_some(),
            unix_ms: os::unix_ms(),
            relaxed_shares: service.map(|service| service.relaxed_shares()).unwrap_or_default(),
            is_recovering: self.raft.recovery().is_some(),
            is_remote: self.config.is_remote(),
            canary_age_ms: self.raft.canaries.age().map(|age| Millis::from(age).0),
            is_learner: self.raft.membership().is_learner(),
            emptied_for: service.map(|service| service.emptied_for()),
            failover_ms: self.storage.failover_time().map(|time| Millis::from(time).0),
            standby_shares: self.storage.standby_shares(),
            unmounted_shares: self.storage.unmounted_shares(),
            clients: clients.unwrap_or(0) as u64,
            // Right after a restart of the sidecar, the clients are unknown. Assume that a running `smbd` has
            // some.
            has_connections: self.idle_clients.has_own_clients()
                || (clients.is_none() && self.smbd.lease.runs()),
            has_stuck_processes: service.is_some_and(|service| service.has_stuck_processes()),
            fence_may_reboot: self.storage.may_need_fence_while_running(),
            objects_to_fence: self.storage.objects_to_fence(),
            key_id: self.smbd.replica.authenticator().key_id(),
            lease_pauses,
            has_clusterd: self.smbd.clusterd.is_some(),
            has_storage: self.config.storage.is_some(),
            has_dfs: self.config.samba.as_ref().is_some_and(|samba| samba.dfs.is_some()),
            settled_addresses: self.own_addresses.settled().iter().map(ToString::to_string).collect(),
            non_durable_count: service.map_or(0, |service| service.non_durable_count()),
            clients_at_fixed_addresses: service.map(|it| it.clients_at_fixed_addresses()).unwrap_or_default(),
            has_clients_at_unknown_addresses: service.is_some_and(|it| it.has_clients_at_unknown_addresses()),
            managed_addresses: service.map(|it| it.managed_addresses()).unwrap_or_default(),
            has_moving_addresses: service.is_some_and(|it| it.has_moving_addresses()),
            needs_sole_open: layout.is_some_and(|layout| !layout.reclaims_beside_other_opens),
            closes_locked_opens: layout.is_some_and(|layout| !layout.keeps_locks_without_write_caching),
            ..observed
        }
    }

    /// Records the conditions that follow from what the parts have in memory. None of this can block.
    fn sample(&self) {
        let (smbd, now) = (&self.smbd, Some(Instant::now()));
        self.raft.health.observe(&smbd.observations);
        smbd.observations.sample(Check::StorageState, now, self.storage.findings());
        smbd.observations
            .note_durable_handles(|share| self.raft.read(|state| state.opens_in_share(share) > 0));
        let texts = [
            (Topic::Waiting, smbd.hanging_request()),
            (Topic::NotDurable, smbd.unprotected_opens.about_those_in_use()),
            (Topic::DiskFull, self.raft.store().space_problem()),
            (Topic::Setup, self.forgotten_upgrade()),
        ];
        let mut findings =
            Vec::from_iter(texts.into_iter().filter_map(|(topic, text)| Some(topic.finding(text?))));
        if let Transport::Tls(tls) = &self.transport {
            findings.extend(tls.findings());
        }
        smbd.observations.sample(Check::Sidecar, now, findings);
    }

    fn forgotten_upgrade(&self) -> Option<String> {
        let old = self.raft.settings_changes.nodes_to_upgrade();
        let is_new = !old.is_empty() && !old.contains(&NodeId(self.config.node.id));
        (is_new && self.started_at.elapsed() >= UPGRADE_TIMEOUT).then(|| {
            let old = old.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            format!(
                "this node has had its new release for a day, and the cluster still waits for node {old}: finish the upgrade there"
            )
        })
    }

    /// Lists the non-durable opens of this node's `smbd`, or returns `None` if they cannot be determined. The
    /// total in `number` also counts the opens that Holdfast has stopped protecting.
    pub(crate) async fn non_durable_opens(&self) -> Option<NonDurableOpens> {
        let mut opens = opens_to_pb(&self.search_non_durable_opens().await?);
        opens.number += self.smbd.unprotected_opens.in_use_len() as u64;
        Some(opens)
    }

    /// The part of the report that concerns the move of a share. Its clients lose their connections, and so
    /// their non-durable opens in other shares too.
    pub(crate) async fn report_on_share(&self, share: &ShareName) -> NodeReport {
        let Some(service) = self.smb_service.get() else { return NodeReport::default() };
        let clients = service.clients_of(share);
        let opens = if clients.is_empty() { Some(Vec::new()) } else { self.search_non_durable_opens().await };
        let of_clients = |opens: Vec<NonDurableOpen>| {
            let mut opens =
                opens_to_pb(&Vec::from_iter(opens.into_iter().filter(|it| it.is_of_any(&clients))));
            // It is not known whose these are.
            opens.number +=
                if clients.is_empty() { 0 } else { self.smbd.unprotected_opens.in_use_len() as u64 };
            opens
        };
        let (service, share) = (Arc::clone(service), share.clone());
        let report = support::os::run_detached(move || service.report_on_share(&share));
        NodeReport {
            share: tokio::time::timeout(SHARE_REPORT_TIMEOUT, report).await.ok(),
            non_durable_opens: opens.map(of_clients),
            ..NodeReport::default()
        }
    }

    async fn search_non_durable_opens(&self) -> Option<Vec<NonDurableOpen>> {
        let service = Arc::clone(self.smb_service.get()?);
        let search = ONE_SEARCH_AT_A_TIME.acquire().await;
        let found = tasks::spawn("non-durable-opens", async move {
            let _search = search;
            service.non_durable_opens().await
        });
        found.await.ok()?
    }
}

fn opens_to_pb(opens: &[NonDurableOpen]) -> NonDurableOpens {
    let open = |open: &NonDurableOpen| ops::NonDurableOpen {
        user: open.user.clone(),
        path: open.path.to_string_lossy().into_owned(),
    };
    let some = opens.iter().take(NON_DURABLE_OPENS_MAX).map(open).collect();
    NonDurableOpens { number: opens.len() as u64, some }
}
