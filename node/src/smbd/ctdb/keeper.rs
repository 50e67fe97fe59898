//! Which node places the orphans of a CTDB cluster.

use statedb::{Arbiter, NodeId, NodeState, State};

/// The node that places the orphans of a CTDB cluster and removes them when they expire. It is the node that
/// has been up for longest, so a node that joins does not interrupt it. If it dies, the next one takes over.
#[must_use]
pub(in super::super) fn keeper_of_orphans(state: &State) -> Option<NodeId> {
    let up =
        state.nodes().filter(|(_, node)| node.arbiter == Arbiter::SmbCluster && node.state == NodeState::Up);
    up.min_by_key(|(_, node)| node.registered_at).map(|(id, _)| id)
}

#[cfg(test)]
mod tests {
    use statedb::{Command, Instance, Limits, LogId, Timestamp};

    use super::*;

    #[test]
    fn a_node_that_joins_does_not_become_the_keeper_of_orphans() {
        let mut state = State::new(Limits::DEFAULT);
        let mut index = 0..;
        let mut start = |state: &mut State, node: u64, instance: u8| {
            let (node, instance) = (NodeId(node), Instance([instance; 16]));
            let start = Command::RegisterNode { node, instance, arbiter: Arbiter::SmbCluster };
            let index = index.next().expect("there is no end");
            state.apply(LogId { term: 1, index }, Timestamp(0), &start);
        };
        assert_eq!(keeper_of_orphans(&state), None);
        start(&mut state, 2, 1);
        start(&mut state, 1, 2);
        start(&mut state, 3, 3);
        assert_eq!(keeper_of_orphans(&state), Some(NodeId(2)));
        start(&mut state, 2, 4);
        assert_eq!(keeper_of_orphans(&state), Some(NodeId(1)));
        start(&mut state, 3, 5);
        assert_eq!(keeper_of_orphans(&state), Some(NodeId(1)));
    }
}
