//! Passes the nodes' reports to [`remediation::decide`], and proposes the resulting remedies. This module
//! also carries out the step that ends this node's `smbd`. Other parts of the sidecar carry out the remaining
//! steps.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use health::{Judged, Verdict};
use remediation::{Ages, Cluster, Report};
use statedb::{Command, NodeId, Outcome, Owner, Remedy, State, Step, Votes};
use tokio::time::sleep;
use tracing::{debug, error, info, warn};

use crate::parts::Parts;

/// The pause between two calls of `decide`, as long as no remedy is due.
const INTERVAL: Duration = Duration::from_millis(500);

/// The pause between two calls of `decide` while clients are waiting for a node to release the storage, or
/// for that node to be fenced.
const SHORT_INTERVAL: Duration = Duration::from_millis(100);

/// Runs remediation on this node. Never returns.
pub(crate) async fn run(parts: Arc<Parts>) {
    tokio::join!(parts.decide_repeatedly(), parts.follow_own_steps());
}

impl Parts {
    async fn decide_repeatedly(&self) {
        let replica = &self.smbd.replica;
        let awaits_fence = |state: &State| state.awaiting_fence().next().is_some();
        let mut ages = Ages::default();
        loop {
            if let Some(remedy) = self.decide(&mut ages)
                && self.propose(remedy).await
            {
                continue;
            }
            let is_urgent = replica.read(awaits_fence);
            tokio::select! {
                () = sleep(if is_urgent { SHORT_INTERVAL } else { INTERVAL }) => {}
                () = replica.changed(&is_urgent, awaits_fence) => {}
            }
        }
    }

    /// Returns the next remedy that this node should propose. Raft followers call this too, so that their
    /// timers in `ages` are up to date if they become the leader.
    fn decide(&self, ages: &mut Ages) -> Option<Remedy> {
        let replica = &self.smbd.replica;
        let verdict = self.verdict();
        let reports = self.reports_for_remediation(&verdict);
        let known = replica.read(|state| Vec::from_iter(state.nodes().map(|(id, _)| id)));
        // Collect the nodes that have stopped responding. If we have no quorum, leave the set empty, because
        // it may be this node that is cut off from the network.
        let silent =
            known.into_iter().filter(|id| verdict.has_quorum && self.is_silent(*id, &verdict)).collect();
        let working = verdict.nodes.iter().filter(|node| node.fitness.votes).map(|node| NodeId(node.node_id));
        let votes = Votes { majority: verdict.majority as u64, working: working.collect() };
        // Joint consensus needs two majorities, and `votes` describes only one.
        let are_voters_changing = self.raft.members().is_joint();
        let moves_addresses = !self.addresses.get().is_empty();
        let is_leader = replica.is_leader();
        let suspects = replica.read(|state| remediation::suspects(state, &reports));
        self.smbd.observations.suspects.send_replace(suspects);
        replica.read(|state| {
            ages.advance(state, &reports, &silent, self.started_at.elapsed());
            if !verdict.has_quorum || !is_leader || are_voters_changing {
                return None;
            }
            remediation::decide(&Cluster { state, reports: &reports, silent, votes, moves_addresses, ages })
        })
    }

    fn reports_for_remediation(&self, verdict: &Verdict) -> BTreeMap<NodeId, Report> {
        let report_of = |node: &Judged| {
            let id = NodeId(node.node_id);
            let age = if id == self.raft.id() { Duration::ZERO } else { self.reports.age(id) };
            Some((id, Report::of(node, age)?))
        };
        verdict.nodes.iter().filter_map(report_of).collect()
    }

    /// Whether a node has been unreachable for at least `node_down_after`. A quick restart of its sidecar
    /// does not count.
    fn is_silent(&self, id: NodeId, verdict: &Verdict) -> bool {
        let silent_for_ms = verdict.node(id.0).and_then(|node| node.silent_for_ms);
        let silent_for = silent_for_ms.map_or_else(|| self.started_at.elapsed(), Duration::from_millis);
        !self.smbd.replica.is_reachable(id) && silent_for >= self.raft.timeouts().now().node_down_after()
    }

    /// Proposes a remedy, and returns whether it was committed and applied. A failed proposal is not retried,
    /// because the next decision starts from the current state.
    async fn propose(&self, remedy: Remedy) -> bool {
        let replica = &self.smbd.replica;
        let command = Command::Remediate(Box::new(remedy.clone()));
        let Remedy { owner, step, reason, .. } = remedy;
        match replica.propose(command).await {
            Ok((log_id, Outcome::Updated)) => {
                match step {
                    Step::Report if reason.is_empty() => {}
                    Step::Report | Step::Restore => {
                        info!(node_id = %owner.node, %step, %reason, "remediation")
                    }
                    _ => warn!(node_id = %owner.node, %step, %reason, "remediation"),
                }
                replica.applied_through(log_id.index).await;
                true
            }
            refused => {
                debug!(node_id = %owner.node, %step, ?refused, "a remedy was not committed");
                false
            }
        }
    }

    /// Logs each step that remediation takes for this node, and ends `smbd` if the step calls for it.
    async fn follow_own_steps(&self) {
        let replica = &self.smbd.replica;
        let node = replica.id();
        let in_force = |state: &State| state.step_in_force(node).cloned();
        let mut known = None;
        loop {
            replica.changed(&known, in_force).await;
            // Catch up first, so as not to act on an outdated step while the log is replayed after a restart.
            replica.caught_up().await;
            known = replica.read(in_force);
            let Some(taken) = &known else { continue };
            warn!(step = %taken.step, reason = %taken.reason, "this node is unhealthy");
            let owner = Owner { node, incarnation: taken.incarnation };
            if taken.step == Step::EndSmbd && replica.read(|state| state.is_up(owner)) {
                error!("ending smbd, so that its clients fail over to another node");
                self.smbd.lease.end(owner);
                self.smb_service.get().inspect(|service| service.end(owner));
            }
        }
    }
}
