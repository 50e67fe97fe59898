//! This node's status report, for local operators and for peers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::net::transport::Transport;
use proto::pb::ops::v1::{self as ops, Finding, NodeReport, NonDurableOpens};
use rustix::fs::statvfs;
use samba::databases::NonDurableOpen;
use statedb::{Millis, NodeId, ShareName};
use steering::public_addresses;
use support::checks::{Demand, Probe};
use support::health_warning::{Kind, Topic};
use support::survey::Found;
use support::{os, tasks};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::api::parts::{DiskSpace, Parts};

/// After this time, an unfinished upgrade causes a warning, because it was probably forgotten.
const UPGRADE_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// Maximum number of non-durable opens that a report lists by name.
const NON_DURABLE_OPENS_MAX: usize = 100;

/// Maximum number of findings of one kind in a report. Thousands of shares could each cause a finding.
const FINDINGS_MAX: usize = 16;

/// How long a new share or user may wait for its first failover rehearsal before we warn that it is untested.
/// Without this delay, every logon would cause a brief warning.
const TRIED_WITHIN: Duration = Duration::from_secs(1);

/// How often the free space of the data directory is measured.
const DISK_SPACE_INTERVAL: Duration = Duration::from_secs(1);

const PUBLIC_ADDRESSES: Kind = Kind {
    topic: Topic::Addresses,
    what: "the list of public addresses",
    advice: "make [cluster] public_addresses the same everywhere, and restart the sidecars",
    is_of_shares: false,
    is_complete: true,
};

/// Ensures that only one search for non-durable opens runs at a time. A search keeps running even if its
/// request is cancelled. Without this limit, each request would therefore block one more thread while the
/// storage hangs.
static ONE_SEARCH_AT_A_TIME: Semaphore = Semaphore::const_new(1);

/// How long a node waits for its storage while it reports on a share.
const SHARE_REPORT_TIMEOUT: Duration = Duration::from_secs(3);

impl Parts {
    /// Starts the probes that every node has, with or without Samba.
    pub(crate) fn start_survey(self: &Arc<Self>, stop: &CancellationToken) {
        if self.config.samba.is_some() {
            tasks::spawn_until(stop, "firewall-facts", crate::api::firewall::watch(Arc::clone(self)));
        }
        let mut changes = self.addresses.subscribe();
        let survey = Arc::clone(&self.smbd.survey);
        tasks::spawn_until(stop, "address-facts", async move {
            loop {
                // Publish the address list for comparison only if it comes from this node's configuration
                // file. The replicated list is the same on all nodes anyway.
                let known = changes.borrow_and_update().clone();
                let text = (!known.is_of_cluster).then(|| public_addresses::config::text(&known.entries));
                let facts = Vec::from_iter(text.map(|text| PUBLIC_ADDRESSES.facts([("", text)])));
                survey.set(Topic::Addresses, Found { facts, ..Found::default() });
                if changes.changed().await.is_err() {
                    return;
                }
            }
        });
        let data_dir = self.config.node.data_dir.clone();
        let space = Arc::clone(&self.disk_space);
        self.smbd.survey.start(Topic::Disk, DISK_SPACE_INTERVAL, stop, move || {
            let measured = statvfs(&data_dir).map(|stat| DiskSpace {
                total_bytes: stat.f_blocks * stat.f_frsize,
                free_bytes: stat.f_bavail * stat.f_frsize,
            });
            *space.lock() = measured.unwrap_or_default();
            Found::default()
        });
    }

    /// Builds this node's report without blocking. The report can include this node's facts, which are the
    /// values that nodes compare with each other. `known_facts` is the version of the facts that the
    /// requester already has. The facts are included only if `known_facts` is `Some` and differs from the
    /// current version.
    pub(crate) fn report(&self, known_facts: Option<u64>) -> NodeReport {
        // Get the age of our copy of `smb.conf` before getting the facts that are derived from it. If the
        // file is reread in between, the facts are then newer than the report claims, which is harmless.
        let smb_conf_age = self.smbd.survey.input_age(Topic::SmbConf).unwrap_or_default();
        let (facts_version, facts) =
            self.smbd.survey.facts(|now| known_facts.is_some_and(|known| known != now));
        let disk_space = *self.disk_space.lock();
        let findings = bounded(self.findings());
        let clients = self.smb_service.get().and_then(|service| service.clients());
        let own = self.smbd.rehearsals.own.borrow();
        let checks = &self.smbd.checks;
        let demand = |probe: &Probe| match probe {
            Probe::Mount(_) | Probe::Share(_) => own.demand.get(probe).copied().unwrap_or_default(),
            Probe::Logon => Demand { is_in_use: true, is_felt: checks.has_recent_request(probe) },
            // The requests that such a fault keeps out never reach `smbd`.
            _ => Demand { is_in_use: true, is_felt: true },
        };
        let service = self.smb_service.get();
        let layout = service.and_then(|service| service.layout());
        let lease = self.smbd.replica.timeouts().now().self_fence_after();
        let lease_pauses = self.smbd.lease.pauses().report(lease);
        NodeReport {
            version: crate::version().to_owned(),
            role: self.raft.status().role.to_owned(),
            applied_index: self.raft.applied().borrow().map(|applied| applied.index),
            has_samba: self.config.samba.is_some(),
            disk_bytes: disk_space.total_bytes,
            disk_free_bytes: disk_space.free_bytes,
            findings,
            facts_version,
            facts,
            unix_ms: os::unix_ms(),
            relaxed_shares: service.map(|service| service.relaxed_shares()).unwrap_or_default(),
            is_recovering: self.raft.recovery().is_some(),
            non_durable_opens: None,
            share: None,
            is_remote: self.config.is_remote(),
            canary_age_ms: self.raft.canaries.age().map(|age| Millis::from(age).0),
            is_learner: self.raft.membership().is_learner(),
            emptied_for: service.map(|service| service.emptied_for()),
            proofs: [self.smbd.survey.proofs(), self.raft.health.proofs()].concat(),
            storage_moves: own.storage_moves,
            failover_ms: self.storage.failover_time().map(|time| Millis::from(time).0),
            standby_shares: self.storage.standby_shares(),
            unmounted_shares: self.storage.unmounted_shares(),
            smb_address: own.smb_address.map(|address| address.to_string()).unwrap_or_default(),
            reaches: own.reaches.clone(),
            checks: checks.report(Instant::now(), demand).into_iter().map(Into::into).collect(),
            clients: clients.unwrap_or(0) as u64,
            // Right after a restart of the sidecar, the clients are unknown. Assume that a running `smbd` has
            // some.
            has_connections: self.idle_clients.has_own_clients()
                || (clients.is_none() && self.smbd.lease.runs()),
            has_stuck_processes: service.is_some_and(|service| service.has_stuck_processes()),
            fence_may_reboot: self.storage.may_need_fence_while_running(),
            objects_to_fence: self.storage.objects_to_fence(),
            key_proof: Vec::new(),
            failed_handles: own.failed_handles.clone(),
            own_handles: own.own_handles.clone(),
            key_id: self.smbd.replica.authenticator().key_id(),
            smb_conf_age_ms: Millis::from(smb_conf_age).0,
            lease_pauses,
            entered_shares: own.entered_shares.clone(),
            reclaimed_shares: own.reclaimed_shares.clone(),
            has_clusterd: self.smbd.clusterd.is_some(),
            has_storage: self.config.storage.is_some(),
            has_dfs: self.config.samba.as_ref().is_some_and(|samba| samba.dfs.is_some()),
            settled_addresses: self.own_addresses.settled().iter().map(ToString::to_string).collect(),
            serves_requests: checks.has_recent_request(&Probe::Network),
            non_durable_count: service.map_or(0, |service| service.non_durable_count()),
            clients_at_fixed_addresses: service.map(|it| it.clients_at_fixed_addresses()).unwrap_or_default(),
            has_clients_at_unknown_addresses: service.is_some_and(|it| it.has_clients_at_unknown_addresses()),
            managed_addresses: service.map(|it| it.managed_addresses()).unwrap_or_default(),
            has_moving_addresses: service.is_some_and(|it| it.has_moving_addresses()),
            needs_sole_open: layout.is_some_and(|layout| !layout.reclaims_beside_other_opens),
            closes_locked_opens: layout.is_some_and(|layout| !layout.keeps_locks_without_write_caching),
        }
    }

    fn untried(&self) -> Option<String> {
        let untried = self.smbd.rehearsals.own.borrow().untried.clone()?;
        (untried.since.elapsed() >= TRIED_WITHIN)
            .then(|| format!("it has not rehearsed {} yet", untried.what))
    }

    /// Collects the findings of all components. [`verdict`] evaluates them.
    fn findings(&self) -> Vec<Finding> {
        let smbd = &self.smbd;
        let of = Vec::from_iter::<Option<String>>;
        let has_opens = |share: &_| self.raft.read(|state| state.opens_in_share(share) > 0);
        let strangers = self.smb_service.get().map(|service| service.strangers()).unwrap_or_default();
        let texts = [
            (Topic::Untried, of(self.untried())),
            (Topic::Untried, self.untried_addresses.get()),
            (Topic::Smbd, smbd.problems.of_smbd()),
            (Topic::Waiting, of(smbd.hanging_request())),
            (Topic::OtherSmbd, strangers),
            (Topic::NotDurable, smbd.degraded.problems()),
            (Topic::Budget, smbd.degraded.warnings()),
            (Topic::DiskFull, of(self.raft.store().space_problem())),
            (Topic::Addresses, self.idle_clients.warnings()),
            (Topic::Addresses, self.dfs_warning.get()),
            (Topic::Addresses, self.addresses.warnings()),
            (Topic::Addresses, self.own_addresses.warnings()),
            (Topic::Copy, self.placements_warning.get()),
            (Topic::Starved, of(smbd.timer_kills.warning())),
            (Topic::Hook, smbd.hooks.warnings()),
            (Topic::Setup, of(self.forgotten_upgrade())),
        ];
        let mut all = self.raft.health.findings();
        if let Transport::Tls(tls) = &self.transport {
            all.extend(tls.findings());
        }
        all.extend(self.storage.findings());
        all.extend(smbd.problems.recent_refusals());
        all.extend(smbd.problems.of_shares());
        all.extend(smbd.problems.not_granted(has_opens));
        for (topic, texts) in texts {
            all.extend(texts.into_iter().map(|text| topic.finding(text)));
        }
        all.extend(smbd.survey.findings());
        all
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
        opens.number += self.smbd.degraded.in_use_len() as u64;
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
            opens.number += if clients.is_empty() { 0 } else { self.smbd.degraded.in_use_len() as u64 };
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

/// Keeps the first [`FINDINGS_MAX`] findings of each id, and replaces the rest with one finding that concerns
/// all their shares and refers to the log.
fn bounded(findings: Vec<Finding>) -> Vec<Finding> {
    let mut counts = BTreeMap::<_, usize>::new();
    let mut rests = BTreeMap::<_, Finding>::new();
    let mut kept = Vec::new();
    for finding in findings {
        let count = counts.entry(finding.id.clone()).or_default();
        *count += 1;
        if *count <= FINDINGS_MAX {
            kept.push(finding);
        } else if let Some(rest) = rests.get_mut(&finding.id) {
            match rest.shares.is_empty() || finding.shares.is_empty() {
                true => rest.shares.clear(),
                false => rest.shares.extend(finding.shares),
            }
        } else {
            let text = "more findings are in its log".to_owned();
            rests.insert(finding.id.clone(), Finding { text, ..finding });
        }
    }
    kept.extend(rests.into_values());
    kept
}

fn opens_to_pb(opens: &[NonDurableOpen]) -> NonDurableOpens {
    let open = |open: &NonDurableOpen| ops::NonDurableOpen {
        user: open.user.clone(),
        path: open.path.to_string_lossy().into_owned(),
    };
    let some = opens.iter().take(NON_DURABLE_OPENS_MAX).map(open).collect();
    NonDurableOpens { number: opens.len() as u64, some }
}
