//! Remembers which nodes could take over before a failover began.
//!
//! The verdict promises that a node which cannot take over leaves a public address to one that can. But
//! during a failover, the checks of all nodes may wait for the dead one. A healthy node then fails them, and
//! a faulty node may be excused for failing them.

use std::collections::BTreeSet;

use proto::pb::ops::v1::NodeStatus;

/// The nodes that could take over, when last some could and no failover was in progress.
#[derive(Debug, Default)]
pub struct AbleNodes(BTreeSet<u64>);

impl AbleNodes {
    /// Takes in the nodes of a new verdict. Returns whether `own` has to give way to another node.
    ///
    /// A fault may begin together with the death. So a node that was able also gives way, until it passes its
    /// checks again.
    pub fn update(&mut self, nodes: &[NodeStatus], own: &NodeStatus, is_failing_over: bool) -> bool {
        let able = BTreeSet::from_iter(nodes.iter().filter(|it| it.can_take_over).map(|it| it.node_id));
        // A death can stop all checks before it is noticed.
        if !is_failing_over && !able.is_empty() {
            self.0 = able;
        }
        let is_in_service =
            |it: &NodeStatus| it.up && it.is_reachable && it.drain.is_none() && !it.is_unhealthy;
        let mut others = nodes.iter().filter(|node| node.node_id != own.node_id && is_in_service(node));
        others.any(|node| self.0.contains(&node.node_id))
            && (!self.0.contains(&own.node_id) || (is_failing_over && !own.can_take_over))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the first node gives way after these verdicts. Each has one letter for each node: `a` if it is
    /// able to take over, `u` if it is unable, and `d` if it has just died.
    fn gives_way(verdicts: &str) -> bool {
        let node = |(node_id, state)| NodeStatus {
            node_id,
            up: true,
            is_reachable: state != 'd',
            can_take_over: state == 'a',
            ..NodeStatus::default()
        };
        let mut able = AbleNodes::default();
        verdicts.split(' ').fold(false, |_, verdict| {
            let nodes = Vec::from_iter((0..).zip(verdict.chars()).map(node));
            able.update(&nodes, &nodes[0], verdict.contains('d'))
        })
    }

    #[test]
    fn a_faulty_node_gives_way_whatever_a_death_does_to_the_checks() {
        assert!(gives_way("aaa uaa uud"));
        assert!(gives_way("aaa uaa uuu uud"), "the checks stop before the death is noticed");
        assert!(gives_way("aaa uaa aud"), "its fault is put down to the death");
        assert!(gives_way("aaa uud"), "its fault may have begun together with the death");
    }

    #[test]
    fn the_best_survivor_does_not_give_way() {
        assert!(!gives_way("aaa uad uud aud"));
        assert!(!gives_way("aaa aua uud"));
        assert!(!gives_way("uaa aaa aad"), "it has been repaired");
        assert!(!gives_way("aa ua ud"), "it is the only one");
        assert!(!gives_way("aaa uuu"), "all have the same fault");
    }
}
