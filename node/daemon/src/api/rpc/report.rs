//! This node's status report, for local operators and for peers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::net::transport::Transport;
use proto::pb::ops::v1::{self as ops, Cost, Finding, NodeReport, NonDurableOpens};
use rustix::fs::statvfs;
use samba::databases::NonDurableOpen;
use statedb::{Millis, NodeId};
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
    cost: Cost::Attention,
    is_complete: true,
};

/// Ensures that only one search for non-durable opens runs at a time. A search keeps running even if its
/// request is cancelled. Without this limit, each request would therefore block one more thread while the
/// storage hangs.
static ONE_SEARCH_AT_A_TIME: Semaphore = Semaphore::const_new(1);

impl Parts {
    /// Starts the probes that every node has, with or without Samba.
    pub(crate) fn start_survey(&self, stop: &CancellationToken) {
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
        let demand = |probe: &Probe| match probe.is_of_storage() {
            true => own.demand.get(probe).copied().unwrap_or_default(),
            false => Demand::InUse,
        };
        let service = self.smb_service.get();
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
            canary_age_ms: self.raft.canaries.age().map(|age| Millis::from(age).0),
            is_learner: self.raft.membership().is_learner(),
            emptied_for: service.map(|service| service.emptied_for()),
            proofs: self.proofs(),
            storage_moves: own.storage_moves,
            smb_address: own.smb_address.map(|address| address.to_string()).unwrap_or_default(),
            reaches: own.reaches.clone(),
            checks: self.smbd.checks.report(Instant::now(), demand).into_iter().map(Into::into).collect(),
            clients: clients.unwrap_or(0) as u64,
            // Right after a restart of the sidecar, the clients are unknown. Assume that a running `smbd` has
            // some.
            has_connections: self.idle_clients.has_own_clients()
                || (clients.is_none() && self.smbd.lease.runs()),
            has_stuck_processes: service.is_some_and(|service| service.has_stuck_processes()),
            fence_may_reboot: self.storage.fence_hits_whole_machine(),
            objects_to_fence: self.storage.objects_to_fence(),
            key_proof: Vec::new(),
            failed_handles: own.failed_handles.clone(),
            own_handles: own.own_handles.clone(),
            key_id: self.smbd.replica.authenticator().key_id(),
            smb_conf_age_ms: Millis::from(smb_conf_age).0,
            lease_pauses,
        }
    }

    fn untried(&self) -> Option<String> {
        let untried = self.smbd.rehearsals.own.borrow().untried.clone()?;
        (untried.since.elapsed() >= TRIED_WITHIN)
            .then(|| format!("it has not rehearsed {} yet", untried.what))
    }

    fn proofs(&self) -> Vec<ops::Proof> {
        let topics = [Topic::Reach, Topic::Winbindd, Topic::Share, Topic::Reclaim, Topic::Monitor];
        let topics = topics.into_iter().chain(self.config.storage.as_ref().map(|_| Topic::Fence));
        let canary = self.raft.canaries.age().map(|age| Millis::from(age).0).map(|ms| ops::Proof {
            step: Topic::Commit.step().into(),
            tried_ms_ago: ms,
            worked_ms_ago: Some(ms),
            ..ops::Proof::default()
        });
        topics.filter_map(|topic| self.smbd.survey.proof(topic)).chain(canary).collect()
    }

    /// Collects the findings of all components, and assigns each its severity (`Cost`). [`verdict`] evaluates
    /// them.
    fn findings(&self) -> Vec<Finding> {
        use Cost::{Attention, Protection, Service};

        let smbd = &self.smbd;
        let of = Vec::from_iter::<Option<String>>;
        let is_starting = self.config.samba.is_some() && !smbd.survey.has(Topic::SmbConf);
        let has_opens = |share: &_| self.raft.read(|state| state.opens_in_share(share) > 0);
        let strangers = self.smb_service.get().map(|service| service.strangers()).unwrap_or_default();
        let texts = [
            (Topic::Unverified, Service, of(is_starting.then(|| "it is still starting".to_owned()))),
            (Topic::Untried, Attention, of(self.untried())),
            (Topic::Smbd, Service, smbd.problems.of_smbd()),
            (Topic::ShareOptions, Protection, smbd.problems.of_shares()),
            (Topic::Clients, Protection, of(smbd.hanging_request())),
            (Topic::OtherSmbd, Protection, strangers),
            (Topic::NotDurable, Protection, smbd.degraded.problems()),
            (Topic::NotDurable, Protection, of(smbd.problems.not_granted(has_opens))),
            (Topic::NotDurable, Attention, smbd.degraded.warnings()),
            (Topic::Disk, Protection, of(self.raft.store().space_problem())),
            (Topic::Addresses, Attention, self.idle_clients.warnings()),
            (Topic::Addresses, Attention, self.dfs_warning.get()),
            (Topic::Addresses, Attention, self.addresses.warnings()),
            (Topic::Addresses, Attention, self.own_addresses.warnings()),
            (Topic::Starved, Attention, of(smbd.timer_kills.warning())),
            (Topic::Hook, Attention, smbd.hooks.warnings()),
            (Topic::Settings, Attention, of(self.forgotten_upgrade())),
        ];
        let of_tls = if let Transport::Tls(tls) = &self.transport { tls.findings() } else { Vec::new() };
        let others = [
            (Topic::Commit, self.raft.health.findings()),
            (Topic::Certificate, of_tls),
            (Topic::Fence, self.storage.findings()),
            (Topic::Clients, smbd.problems.recent_refusals()),
        ];
        let texts = texts
            .into_iter()
            .flat_map(|(topic, cost, all)| all.into_iter().map(move |text| topic.finding(cost, text)));
        let others =
            others.into_iter().flat_map(|(topic, all)| all.into_iter().map(move |found| topic.mark(found)));
        others.chain(texts).chain(smbd.survey.findings()).collect()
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
        let service = Arc::clone(self.smb_service.get()?);
        let search = ONE_SEARCH_AT_A_TIME.acquire().await;
        let found = tasks::spawn("non-durable-opens", async move {
            let _search = search;
            service.non_durable_opens().await
        });
        let mut opens = opens_to_pb(&found.await.ok()??);
        opens.number += self.smbd.degraded.in_use_len() as u64;
        Some(opens)
    }
}

/// Keeps the first [`FINDINGS_MAX`] findings for each combination of id and severity, and replaces the rest
/// with one finding that refers to the log.
fn bounded(mut findings: Vec<Finding>) -> Vec<Finding> {
    let mut counts = BTreeMap::<_, usize>::new();
    findings.retain_mut(|finding| {
        let count = counts.entry((finding.id.clone(), finding.cost)).or_default();
        *count += 1;
        if *count > FINDINGS_MAX {
            finding.text = "more findings are in its log".to_owned();
        }
        *count <= FINDINGS_MAX + 1
    });
    findings
}

fn opens_to_pb(opens: &[NonDurableOpen]) -> NonDurableOpens {
    let open = |open: &NonDurableOpen| ops::NonDurableOpen {
        user: open.user.clone(),
        path: open.path.to_string_lossy().into_owned(),
    };
    let some = opens.iter().take(NON_DURABLE_OPENS_MAX).map(open).collect();
    NonDurableOpens { number: opens.len() as u64, some }
}
