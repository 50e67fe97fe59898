//! The checks before a node is drained. A drain is refused only if its clients would be worse off elsewhere.

use std::collections::BTreeSet;

use proto::pb::ops::v1::{Finding, Obligation};

use crate::findings::without_consequences;
use crate::fitness::Judged;
use crate::node::Node;
use crate::probe::Probe;
use crate::topic::{Effect, Topic};
use crate::verdict::Verdict;

/// The warning that a drain gives if no running `smbd` could take over the clients. That is the case if every
/// node that could take over is a standby without a running `smbd`.
pub const NO_RUNNING_TARGET: &str =
    "no other node has a running SMB service: the clients wait until one is started";

/// How a warning about open files ends.
pub const ARE_LOST: &str = "their clients lose them";

/// What a client needs only when it arrives at a node, and not while it stays.
const TO_ARRIVE: &[Obligation] =
    &[Obligation::Reach, Obligation::Logon, Obligation::Admission, Obligation::Match, Obligation::Reclaim];

/// The open files that a drain would lose.
#[derive(Clone, Copy, Debug, Default)]
pub struct Losses {
    /// Those that are not durable. `None` if the node has not counted them in time.
    pub non_durable: Option<u64>,
    /// The durable ones that the protocol does not keep in their present state.
    pub durable: u64,
}

/// The result of the checks before a drain.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Checks {
    /// See `DrainNodeResponse.warnings`.
    pub warnings: Vec<String>,
    /// See `DrainNodeResponse.notes`.
    pub notes: Vec<String>,
    /// The nodes that can take over the drained node's clients.
    pub targets: Vec<u64>,
}

impl Checks {
    /// Checks whether the node with the id `drained` can be drained.
    pub fn of(verdict: &Verdict, drained: u64, losses: Losses) -> Self {
        let mut checks = Self::default();
        let nodes = &verdict.nodes;
        let others: Vec<_> =
            nodes.iter().filter(|node| node.node_id != drained && node.fitness.votes).collect();
        if others.len() < verdict.majority {
            checks.warnings.push(format!(
                "if node {drained} is stopped, no quorum is left: only {} of {} nodes are healthy without it; start the others first",
                others.len(),
                nodes.len()
            ));
        }
        let unknown = Judged { node: Node { node_id: drained, ..Node::default() }, ..Judged::default() };
        let source = verdict.node(drained).unwrap_or(&unknown);
        checks.add_losses(source, losses);
        if !source.is_remote {
            checks.add_targets(verdict, source, &others);
        }
        for share in
            verdict.shares.iter().filter(|it| it.placement.as_ref().is_some_and(|it| it.site == drained))
        {
            let share = &share.share;
            checks.warnings.push(format!("no other node can serve share {share}: move it first"));
        }
        checks
    }

    fn add_losses(&mut self, source: &Judged, losses: Losses) {
        let id = source.node_id;
        match losses.non_durable {
            // A slow node misses heartbeats now and then, without being declared down.
            _ if !source.is_reachable && !source.up => {
                self.warnings.push(format!("node {id} is unreachable"));
            }
            Some(number @ 1..) => {
                self.warnings.push(format!("{number} of its handles are not durable: {ARE_LOST}"));
            }
            // A warning would prevent the drain, and nodes are often drained precisely because they are slow.
            None if source.report.is_none() || source.has_samba() => self.notes.push(format!(
                "node {id} has not said in time which of its handles are not durable: their clients lose them"
            )),
            _ => {}
        }
        if let number @ 1.. = losses.durable {
            self.warnings.push(format!(
                "{number} of its durable handles would not outlive their connection: {ARE_LOST}"
            ));
        }
    }

    fn add_targets(&mut self, verdict: &Verdict, source: &Judged, others: &[&Judged]) {
        let others = Vec::from_iter(others.iter().copied().filter(|node| node.drain.is_none()));
        let used = shares_in_use(verdict, source);
        let is_idle = used.is_empty() && source.public_addresses.is_empty();
        let harms = |found: &Finding, target: &Judged| {
            let is_used = found.shares.is_empty()
                || !target.fitness.is_ready
                || found.shares.iter().any(|share| used.contains(share));
            target.is_concerned_by(found)
                && target.is_file_server()
                && !target.is_remote
                && !is_idle
                && is_used
                && is_worse(found, source)
        };
        let is_sound = |target: &&Judged| {
            target.is_file_server()
                && !target.is_remote
                && (target.up || !verdict.needs_smbd)
                && !target.is_unhealthy
                && (target.fitness.is_ready || !source.fitness.is_ready)
                && !verdict.all_findings.iter().chain(&verdict.findings).any(|found| harms(found, target))
        };
        let sound = Vec::from_iter(others.iter().copied().filter(is_sound));
        // A node that cannot take over leaves a public address to one that can.
        let are_steered =
            verdict.steers_clients && sound.iter().any(|node| node.up && node.fitness.can_take_over);
        let unverified = verdict.findings.iter().filter(|found| Topic::Unverified.is_of(found));
        let mut obstacles = Vec::from_iter(verdict.all_findings.iter().chain(unverified).cloned());
        let risks_quorum = |found: &Finding| Effect::of(found).refutes(&[Obligation::Quorum]);
        obstacles.retain(|found| {
            others
                .iter()
                .any(|node| harms(found, node) || (node.is_concerned_by(found) && risks_quorum(found)))
        });
        let is_odd = |found: &&Finding| {
            let is_used = found.shares.is_empty() || found.shares.iter().any(|share| used.contains(share));
            source.opens > 0
                && is_used
                && source.is_concerned_by(found)
                && Effect::of(found).refutes(&[Obligation::Match])
        };
        // The other nodes agree with each other, but the handles were opened on this one.
        self.warnings.extend(verdict.all_findings.iter().filter(is_odd).map(|found| found.text.clone()));
        for found in without_consequences(obstacles) {
            let list =
                if are_steered && !risks_quorum(&found) { &mut self.notes } else { &mut self.warnings };
            if !list.contains(&found.text) {
                list.push(found.text);
            }
        }
        if sound.is_empty() {
            self.warnings
                .push("no other node can serve its clients, which would lose their handles".to_owned());
        } else if !sound.iter().any(|node| node.up) {
            self.warnings.push(NO_RUNNING_TARGET.to_owned());
        }
        let takes_clients = |node: &&&Judged| node.fitness.can_take_over || !are_steered;
        self.targets = sound.iter().filter(takes_clients).map(|node| node.node_id).collect();
    }
}

/// Whether a finding about another node makes that node worse than `source` for the clients of `source`.
fn is_worse(found: &Finding, source: &Judged) -> bool {
    match Effect::of(found) {
        // The clients suffer from these only when they move, even if both nodes have them.
        effect if effect.refutes(TO_ARRIVE) => true,
        Effect::Refutes(_) => !source.is_concerned_by(found),
        _ => Topic::Unverified.is_of(found),
    }
}

/// The shares in which `node` has clients. If that is unknown, these are all shares.
fn shares_in_use(verdict: &Verdict, node: &Judged) -> BTreeSet<String> {
    let report = node.report.as_ref();
    let checks = report.iter().flat_map(|report| &report.checks).filter(|check| check.is_in_use);
    let entered = checks.filter_map(|check| match Probe::named(&check.probe)? {
        Probe::Share(share) => Some(share.to_string()),
        _ => None,
    });
    let mut used = BTreeSet::from_iter(entered);
    for share in &verdict.shares {
        let is_served = share.owner.is_some_and(|owner| owner.node_id == node.node_id);
        let has_opens = share.opens > 0 && share.node_ids.contains(&node.node_id);
        if is_served || has_opens || report.is_none() {
            used.insert(share.share.clone());
        }
    }
    // The shares of some clients may not be known yet.
    let has_clients = node.opens > 0 || report.is_none_or(|report| report.clients > 0);
    used.extend(has_clients.then(String::new));
    used
}
