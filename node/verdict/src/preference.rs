//! Remembers which nodes were better suited to take over than this one, before a failover began.
//!
//! The verdict promises that a node which cannot take over leaves a public address to one that can. But
//! during a failover, the checks of all nodes may wait for the dead one, and then show no difference between
//! them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use proto::pb::ops::v1::NodeStatus;

use crate::Verdict;

/// The nodes that can take over while this node cannot.
#[derive(Debug, Default)]
pub struct BetterNodes {
    /// For each node, when the difference was first and last seen.
    seen: BTreeMap<u64, (Instant, Instant)>,
}

impl BetterNodes {
    /// Takes in a new verdict. Returns whether a better node than `own` is alive.
    ///
    /// A death goes unnoticed for up to `node_down_after`, and may cause a difference meanwhile. So only a
    /// difference that has lasted longer counts.
    pub fn update(
        &mut self,
        verdict: &Verdict,
        own: &NodeStatus,
        now: Instant,
        node_down_after: Duration,
    ) -> bool {
        let is_failing_over =
            !verdict.waits.is_empty() || verdict.nodes.iter().any(|it| it.up && !it.is_reachable);
        let alive = || {
            verdict
                .nodes
                .iter()
                .filter(|node| node.up && node.is_reachable && node.drain.is_none() && !node.is_unhealthy)
        };
        if !is_failing_over {
            let better = alive().filter(|node| node.can_take_over && !own.can_take_over);
            let first_seen = |id| self.seen.get(&id).map_or(now, |(first, _)| *first);
            self.seen = better.map(|node| (node.node_id, (first_seen(node.node_id), now))).collect();
        }
        alive()
            .filter_map(|node| self.seen.get(&node.node_id))
            .any(|(first, last)| *last - *first > node_down_after)
    }
}
