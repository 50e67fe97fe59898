//! Remembers which nodes could take over most recently.
//!
//! The verdict promises that a node which cannot take over leaves a public address to one that can. But
//! during a failover, the checks of all nodes may wait for the dead one, and then no node can. The healthy
//! ones pass their checks again as soon as the dead node is fenced, so the address has to wait for them.

use std::collections::BTreeMap;

use proto::pb::ops::v1::NodeStatus;

/// For each node, the last verdict in which it could take over.
#[derive(Debug, Default)]
pub struct LastAble {
    /// How many verdicts there have been.
    verdicts: u64,
    of_nodes: BTreeMap<u64, u64>,
}

impl LastAble {
    /// Takes in the nodes of a new verdict. Returns whether `own` has to give way: it cannot take over, and
    /// another node in service could at least as recently.
    pub fn update(&mut self, nodes: &[NodeStatus], own: &NodeStatus) -> bool {
        self.verdicts += 1;
        let able = nodes.iter().filter(|node| node.can_take_over);
        self.of_nodes.extend(able.map(|node| (node.node_id, self.verdicts)));
        let others = nodes.iter().filter(|node| node.node_id != own.node_id);
        let in_service =
            others.filter(|it| it.up && it.is_reachable && it.drain.is_none() && !it.is_unhealthy);
        let mut last_able = in_service.filter_map(|node| self.of_nodes.get(&node.node_id));
        !own.can_take_over && last_able.any(|other| Some(other) >= self.of_nodes.get(&own.node_id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the first node gives way after these verdicts. Each has one letter for each node: `a` if it is
    /// able to take over, `u` if it is unable, and `d` if it is dead.
    fn gives_way(verdicts: &str) -> bool {
        let node = |(node_id, state)| NodeStatus {
            node_id,
            up: true,
            is_reachable: state != 'd',
            can_take_over: state == 'a',
            ..NodeStatus::default()
        };
        let mut last_able = LastAble::default();
        verdicts.split(' ').fold(false, |_, verdict| {
            let nodes = Vec::from_iter((0..).zip(verdict.chars()).map(node));
            last_able.update(&nodes, &nodes[0])
        })
    }

    #[test]
    fn a_faulty_node_gives_way_although_a_death_stops_the_checks_of_all_nodes() {
        assert!(gives_way("aaa uaa uud"));
        assert!(gives_way("aaa uaa uuu uud"), "the checks stop before the death is noticed");
        assert!(gives_way("aaa uud"), "the fault may have begun together with the death");
        assert!(gives_way("uaa uud"), "the node has never been able");
    }

    #[test]
    fn the_best_survivor_does_not_give_way() {
        assert!(!gives_way("aaa uud aad"));
        assert!(!gives_way("aaa aua uud"));
        assert!(!gives_way("aa ua ud"), "it is the only one");
        assert!(!gives_way("uua uud"), "no survivor has ever been able");
    }
}
