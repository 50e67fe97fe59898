//! The checks before a node is drained.

use proto::pb::ops::v1 as pb;

use crate::majority;

/// The warning that a drain gives if no running `smbd` could take over the clients. That is the case if every
/// node that could take over is a standby without a running `smbd`.
pub const NO_RUNNING_TARGET: &str =
    "no other node has a running SMB service: the clients wait until one is started";

/// The result of the checks before a drain.
#[derive(Debug, PartialEq, Eq)]
pub struct Checks {
    /// See `DrainNodeResponse.warnings`.
    pub warnings: Vec<String>,
    /// See `DrainNodeResponse.notes`.
    pub notes: Vec<String>,
    /// The nodes that can take over the drained node's clients.
    pub targets: Vec<u64>,
}

impl Checks {
    /// Checks whether the node with the id `drained` can be drained. `nodes` must be taken from a `Verdict`.
    /// `non_durable` is the number of non-durable handles that are open on the node `drained`, if that is
    /// known.
    pub fn of(nodes: &[pb::NodeStatus], drained: u64, non_durable: Option<u64>) -> Self {
        let mut warnings = Vec::new();
        let others: Vec<_> = nodes.iter().filter(|node| node.node_id != drained && node.votes).collect();
        if others.len() < majority(nodes) {
            warnings.push(format!(
                "if node {drained} is stopped, no quorum is left: only {} of {} nodes are healthy without it; start the others first",
                others.len(),
                nodes.len()
            ));
        }
        let mut notes = Vec::new();
        match (nodes.iter().find(|node| node.node_id == drained && node.is_reachable), non_durable) {
            (None, _) => warnings.push(format!("node {drained} is unreachable")),
            (Some(_), Some(number @ 1..)) => {
                warnings.push(format!("{number} of its handles are not durable: their clients lose them"));
            }
            // If the node has not reported its non-durable handles in time, add a note instead of a warning.
            // A warning would prevent the drain, and nodes are often drained precisely because they are slow.
            (Some(node), None) if node.report.as_ref().is_none_or(|report| report.has_samba) => notes.push(format!(
                "node {drained} has not said in time which of its handles are not durable: their clients lose them"
            )),
            (Some(_), _) => {}
        }
        for obstacle in others.iter().filter(|node| node.drain.is_none()).flat_map(|node| &node.obstacles) {
            if !warnings.contains(obstacle) {
                warnings.push(obstacle.clone());
            }
        }
        let sound: Vec<_> = others.into_iter().filter(|node| node.can_take_over).collect();
        if sound.is_empty() {
            warnings.push("no other node can serve its clients, which would lose their handles".to_owned());
        } else if !sound.iter().any(|node| node.up) {
            warnings.push(NO_RUNNING_TARGET.to_owned());
        }
        Self { warnings, notes, targets: sound.iter().map(|node| node.node_id).collect() }
    }
}

#[cfg(test)]
mod tests {
    use support::health_warning::finding;

    use super::*;
    use crate::tests::{node, voter};
    use crate::{Evidence, Verdict};

    fn judged(nodes: [pb::NodeStatus; 3]) -> Vec<pb::NodeStatus> {
        Verdict::of(Evidence { nodes: nodes.to_vec(), has_quorum: true, ..Evidence::default() }).nodes
    }

    #[test]
    fn handles_that_would_be_lost_speak_against_a_drain() {
        for (first, non_durable, warning) in [
            (pb::NodeStatus { is_reachable: false, ..node(1) }, None, "is unreachable"),
            (node(1), Some(3), "3 of its handles"),
        ] {
            let Checks { warnings, .. } = Checks::of(&judged([first, node(2), node(3)]), 1, non_durable);
            assert!(warnings.len() == 1 && warnings[0].contains(warning), "{warnings:?}");
        }
    }

    #[test]
    fn a_node_that_is_too_slow_to_answer_can_be_drained() {
        for slow in [node(1), pb::NodeStatus { report: None, ..node(1) }] {
            let checks = Checks::of(&judged([slow, node(2), node(3)]), 1, None);
            assert!(checks.warnings.is_empty() && checks.notes.len() == 1, "{checks:?}");
        }
    }

    #[test]
    fn each_reason_against_a_drain_is_named() {
        let silent = pb::NodeStatus { is_reachable: false, report: None, ..node(3) };
        let drained = pb::NodeStatus { drain: Some(9), ..node(2) };
        let standby = pb::NodeStatus { up: false, ..node(2) };
        let findings = vec![finding(pb::Cost::Service, "smbd runs alone")];
        let faulty =
            pb::NodeStatus { report: Some(pb::NodeReport { findings, ..Default::default() }), ..node(2) };
        for ([second, third], warnings, targets) in [
            ([node(2), silent], &["no quorum is left: only 1 of 3"][..], vec![2]),
            ([node(2), node(3)], &[], vec![2, 3]),
            ([node(2), voter(3)], &[], vec![2]),
            ([drained, voter(3)], &["no other node can serve"], vec![]),
            ([standby, voter(3)], &["no other node has a running SMB service"], vec![2]),
            ([faulty.clone(), voter(3)], &["node 2: smbd runs alone", "no other node can serve"], vec![]),
            ([faulty, node(3)], &["node 2: smbd runs alone"], vec![3]),
        ] {
            let nodes = judged([node(1), second, third]);
            let Checks { warnings: found, targets: serving, .. } = Checks::of(&nodes, 1, Some(0));
            assert_eq!((found.len(), serving), (warnings.len(), targets), "{found:?}");
            for (found, expected) in found.iter().zip(warnings) {
                assert!(found.contains(expected), "{found:?}");
            }
        }
    }
}
