//! Remembers which nodes could take over before a failover began.
//!
//! The verdict promises that a node which cannot take over leaves a public address to one that can. But
//! during a failover, the checks of all nodes may wait for the dead one. A healthy node then fails them, and
//! a faulty node may be excused for failing them.

use std::collections::BTreeSet;

use crate::fitness::Judged;

/// The nodes that could take over, when last some could and no failover was in progress.
#[derive(Debug, Default)]
pub struct AbleNodes(BTreeSet<u64>);

/// Why a node leaves a free address to another one that could take over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Yield {
    /// It could take over, but fails its checks during the failover. They may only wait for the dead node, or
    /// a fault may have begun together with the death.
    Unconfirmed,
    /// It could not take over even before the failover.
    Faulty,
}

impl AbleNodes {
    /// Takes in the nodes of a new verdict. Returns why `own` has to yield to another node, if it has to.
    pub fn update(&mut self, nodes: &[Judged], own: &Judged, is_failing_over: bool) -> Option<Yield> {
        let able =
            BTreeSet::from_iter(nodes.iter().filter(|it| it.fitness.can_take_over).map(|it| it.node_id));
        // A death can stop all checks before it is noticed.
        if !is_failing_over && !able.is_empty() {
            self.0 = able;
        }
        let is_in_service = |it: &Judged| it.up && it.is_reachable && it.drain.is_none() && !it.is_unhealthy;
        let mut others = nodes.iter().filter(|node| node.node_id != own.node_id && is_in_service(node));
        if !others.any(|node| self.0.contains(&node.node_id)) {
            None
        } else if !self.0.contains(&own.node_id) {
            Some(Yield::Faulty)
        } else {
            (is_failing_over && !own.fitness.can_take_over).then_some(Yield::Unconfirmed)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Fitness, Node};

    /// Why the first node yields after these verdicts. Each has one letter for each node: `a` if it is
    /// able to take over, `u` if it is unable, and `d` if it has just died.
    fn yields(verdicts: &str) -> Option<Yield> {
        let node = |(node_id, state)| Judged {
            node: Node { node_id, up: true, is_reachable: state != 'd', ..Node::default() },
            fitness: Fitness { can_take_over: state == 'a', ..Fitness::default() },
            ..Judged::default()
        };
        let mut able = AbleNodes::default();
        verdicts.split(' ').fold(None, |_, verdict| {
            let nodes = Vec::from_iter((0..).zip(verdict.chars()).map(node));
            able.update(&nodes, &nodes[0], verdict.contains('d'))
        })
    }

    #[test]
    fn a_faulty_node_yields_whatever_a_death_does_to_the_checks() {
        let faulty = Some(Yield::Faulty);
        assert_eq!(yields("aaa uaa uud"), faulty);
        assert_eq!(yields("aaa uaa uuu uud"), faulty, "the checks stop before the death is noticed");
        assert_eq!(yields("aaa uaa aud"), faulty, "its fault is put down to the death");
        assert_eq!(yields("aaa uud"), Some(Yield::Unconfirmed), "its fault may have begun with the death");
    }

    #[test]
    fn survivors_whose_checks_wait_are_told_from_a_faulty_one() {
        assert_eq!(yields("aaaa aaua uuud"), Some(Yield::Unconfirmed));
        assert_eq!(yields("aaaa uaaa uuud"), Some(Yield::Faulty));
    }

    #[test]
    fn the_best_survivor_does_not_yield() {
        assert_eq!(yields("aaa uad uud aud"), None);
        assert_eq!(yields("aaa aua uud"), None);
        assert_eq!(yields("uaa aaa aad"), None, "it has been repaired");
        assert_eq!(yields("aa ua ud"), None, "it is the only one");
        assert_eq!(yields("aaa uuu"), None, "all have the same fault");
    }
}
