//! Periodically collects the reports of all nodes, and passes the verdict on.
//!
//! The exchange of reports deliberately runs on the thread that handles requests, and not on the heartbeat
//! thread. If a node's request handling hangs, the node therefore sends no report, and does not count as
//! healthy.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use health::Topic;
use health::Verdict;
use health::preference::Yield;
use proto::pb::ops::v1 as pb;
use smb_service::checks::rehearsal;
use smb_service::service::ClusterResults;
use statedb::{Command, DurableFileId, NodeId, Observation, ObservationKind, ShareName};
use steering::public_addresses::Turn;
use support::tasks;
use tokio::time::sleep;

use crate::parts::Parts;

/// The pause between two exchanges.
pub(super) const INTERVAL: Duration = Duration::from_millis(500);

/// The pause between two exchanges while the cluster is idle and its handles are protected.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum pause between two exchanges, so that frequent status requests cannot overload the nodes.
const INTERVAL_MIN: Duration = Duration::from_millis(200);

/// Periodically collects the reports of all nodes. Never returns.
pub(crate) async fn run(parts: Arc<Parts>) {
    loop {
        crate::telemetry::learn_names(parts.raft.members().entries());
        parts.exchange_reports().await;
        parts.count_opens().await;
        let verdict = parts.verdict();
        parts.pass_on_verdict(&verdict);
        parts.note_never_durable(verdict.nodes.len());
        let is_calm = verdict.failure_tolerance > 0 && parts.raft.canaries.is_idle();
        sleep(if is_calm { IDLE_INTERVAL } else { INTERVAL }).await;
    }
}

impl Parts {
    /// Asks all nodes for their reports, unless the last exchange ended less than [`INTERVAL_MIN`] ago.
    ///
    /// That limit does not apply if this node's facts (the values that must be equal on all nodes) have
    /// changed. The verdict uses this node's probe results at once, but facts are compared only during an
    /// exchange. It could otherwise count a probe as passed although its facts differ from the peers'.
    pub(crate) async fn exchange_reports(&self) {
        let mut exchanged_at = self.exchange.ended_at.lock().await;
        let here = NodeId(self.config.node.id);
        if !self.has_new_facts() && exchanged_at.is_some_and(|at| at.elapsed() < INTERVAL_MIN) {
            return;
        }
        let asked_at = Instant::now();
        let peers = self.raft.peer_client();
        let asked = peers.reachable().map(async |node| {
            let report = self.report_of(node).await;
            self.reports.note_response_time(node, asked_at.elapsed());
            Some((node, report?))
        });
        let mut reports = BTreeMap::from_iter(futures::future::join_all(asked).await.into_iter().flatten());
        reports.insert(here, self.report(Some(self.reports.facts_version(here))));
        self.remember_never_durable(&reports);
        self.reports.replace(reports, asked_at).await;
        *exchanged_at = Some(Instant::now());
    }

    /// Whether this node's facts have changed since they were last compared with those of its peers.
    pub(crate) fn has_new_facts(&self) -> bool {
        self.smbd.observations.facts_version() != self.reports.facts_version(NodeId(self.config.node.id))
    }

    /// Passes results from the nodes' reports to the local components that act on them: the manager of the
    /// public addresses, the takeover rehearsals and `clusterd`.
    pub(crate) fn pass_on_verdict(&self, verdict: &Verdict) {
        let here = self.raft.id().0;
        let Some(own) = verdict.node(here) else { return };
        let yields = self.exchange.able_nodes.lock().update(&verdict.nodes, own, verdict.is_failing_over());
        self.own_addresses.set_turn(match yields {
            _ if self.config.samba.is_none() => Turn::First,
            Some(Yield::Faulty) => Turn::Last,
            Some(Yield::Unconfirmed) => Turn::Third,
            None if own.fitness.is_last_resort => Turn::Second,
            None => Turn::First,
        });
        if let Some(service) = self.smb_service.get() {
            let near = verdict.nodes.iter().filter(|node| node.site() == own.site());
            let servers = near.filter(|node| node.has_samba());
            let ahead_ms = servers.map(|node| node.clock_ahead_ms).fold(0, i64::min);
            service.set_report_requests(own.fitness.may_fail_clients);
            service.note_slowest_clock(Duration::from_millis(ahead_ms.unsigned_abs()));
        }
        let differences = self.reports.current().differences;
        let shares_of = |topics: &[Topic]| {
            let found = differences.iter().filter(|it| topics.iter().any(|topic| topic.is_of(&it.finding)));
            found.flat_map(|difference| &difference.subjects).map(|share| ShareName::new(share)).collect()
        };
        let of_users = differences.iter().filter(|difference| difference.kind == rehearsal::UNIX_IDS.what);
        let others = || {
            verdict.nodes.iter().filter(|node| node.node_id != here).filter_map(|node| node.report.as_ref())
        };
        let results = ClusterResults {
            is_reached: others().any(|report| report.reaches.get(&here) == Some(&true)),
            differing_shares: shares_of(&[Topic::ShareDiffers, Topic::Mount]),
            differing_users: of_users.flat_map(|difference| difference.subjects.clone()).collect(),
            local_shares: shares_of(&[Topic::LocalShare]),
            failed_handles: others()
                .flat_map(|report| report.failed_handles.clone())
                .map(DurableFileId)
                .collect(),
            own_handles: others().flat_map(|report| report.own_handles.clone()).collect(),
        };
        if *self.smbd.rehearsals.of_cluster.borrow() != results {
            self.smbd.rehearsals.of_cluster.send_replace(results);
        }
        if let Some(clusterd) = &self.smbd.clusterd {
            let unhealthy = verdict.nodes.iter().filter(|node| node.fitness.fails_clients);
            clusterd.unhealthy.send_replace(unhealthy.map(|node| node.node_id).collect());
        }
    }

    /// Keeps the counts for [`Self::note_never_durable`]. Each exchange does so, because a failover must not
    /// report fewer opens than the status has just shown.
    fn remember_never_durable(&self, reports: &BTreeMap<NodeId, pb::NodeReport>) {
        self.raft.read(|state| {
            let as_of = state.applied().map_or(0, |log_id| log_id.index);
            let serving =
                reports.iter().filter(|(id, _)| state.is_service_up(**id) && !state.is_drained(**id));
            let counts = serving.map(|(id, report)| (*id, (as_of, report.non_durable_count)));
            self.exchange.never_durable.lock().extend(counts);
        });
    }

    /// Adds to each of the `newest` failovers how many files were open on its node without a replicated
    /// handle. Only the node's last report says so.
    fn note_never_durable(&self, newest: usize) {
        let newest = Vec::from_iter(self.raft.applied.history().failovers().take(newest));
        for failover in newest.iter().filter(|it| it.job.is_none() && self.smbd.replica.is_leader()) {
            let id = NodeId(failover.died.unwrap_or_default().node_id);
            let mut counts = self.exchange.never_durable.lock();
            if counts.get(&id).is_some_and(|(as_of, _)| *as_of < failover.id)
                && let Some((_, opens @ 1..)) = counts.remove(&id)
            {
                let kind = ObservationKind::NeverDurable { opens };
                let command =
                    Command::Observe(Observation { failover: failover.id, node: self.raft.id(), kind });
                let raft = Arc::clone(&self.raft);
                tasks::spawn(
                    "never-durable",
                    async move { drop(raft.propose_until_answered(command).await) },
                );
            }
        }
    }
}
