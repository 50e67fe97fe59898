//! Which nodes vote, what a quorum is, and when the voters change. See `docs/internals/consensus.md`.
//!
//! The voters are part of Raft's membership. The other nodes are learners: they have the log and may serve.
//! This file has no clock and no I/O, and depends only on `std`, because `tests/models/src/raft.rs` compiles
//! it.

use std::collections::{BTreeMap, BTreeSet};

/// One set of voters or, during a change, the old and the new set (joint consensus). A quorum is a majority
/// of each set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Voters(pub(crate) Vec<BTreeSet<u64>>);

/// A node's availability, as seen from its heartbeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    /// The node is unreachable, stalled, recovering, or catching up.
    Absent,
    /// The node's sidecar is shutting down, but still acknowledges log entries.
    Leaving,
    /// The node participates, and is not being stopped.
    Staying {
        /// Whether the node's SMB service is up, and may have clients.
        serves: bool,
        /// Whether the node has participated for a while. A node in a crash loop must not become a voter
        /// again.
        is_steady: bool,
    },
}

impl Voters {
    /// Creates a single set of voters, that is, with no membership change in progress.
    pub(crate) fn of(voters: impl IntoIterator<Item = u64>) -> Self {
        Self(vec![voters.into_iter().collect()])
    }

    /// The ids of all voters, including both the old and the new set during a change.
    pub(crate) fn ids(&self) -> BTreeSet<u64> {
        self.0.iter().flatten().copied().collect()
    }

    /// Whether a change of the voters is in progress.
    pub(crate) fn is_joint(&self) -> bool {
        self.0.len() > 1
    }

    /// Whether the nodes for which `counts` returns true are a quorum.
    pub(crate) fn is_quorum(&self, counts: impl Fn(u64) -> bool) -> bool {
        self.reached_by_quorum(|node| counts(node).then_some(())).is_some()
    }

    /// Returns the greatest value such that a quorum of the voters has at least that value. `value_of`
    /// returns a node's value, or `None` if the node has none.
    pub(crate) fn reached_by_quorum<T: Ord + Copy>(&self, value_of: impl Fn(u64) -> Option<T>) -> Option<T> {
        let reached_by_majority = |set: &BTreeSet<u64>| {
            let mut values: Vec<_> = set.iter().map(|node| value_of(*node)).collect();
            values.sort_unstable_by(|a, b| b.cmp(a));
            values.get(set.len() / 2).copied().flatten()
        };
        self.0.iter().map(reached_by_majority).min().flatten()
    }

    /// Returns the joint configuration of the current voters and `to`, which is the first step of changing
    /// the voters to `to`.
    pub(crate) fn joint_with(&self, to: BTreeSet<u64>) -> Self {
        Self(self.0.last().cloned().into_iter().chain([to]).collect())
    }

    /// Returns the joint configuration that begins to add `node` to the voters, or to remove it if it is
    /// already a voter. Returns `None` if another change is in progress, or if the `Staying` nodes would not
    /// form a quorum of that configuration.
    pub(crate) fn toggled(&self, node: u64, nodes: &BTreeMap<u64, Presence>) -> Option<Self> {
        let joint = self.joint_with(&self.ids() ^ &[node].into());
        let stays = |node| matches!(nodes.get(&node), Some(Presence::Staying { .. }));
        (!self.is_joint() && joint.is_quorum(stays)).then_some(joint)
    }

    /// The voters that the leader should commit next. Returns `None` if no change is due. `nodes` must
    /// contain all nodes except those that are being added or removed.
    pub(crate) fn next(&self, nodes: &BTreeMap<u64, Presence>) -> Option<Self> {
        if self.is_joint() {
            return self.0.last().cloned().map(Self::of);
        }
        let those = |is_wanted: fn(Presence) -> bool| -> BTreeSet<u64> {
            nodes.iter().filter(|(_, presence)| is_wanted(**presence)).map(|(node, _)| *node).collect()
        };
        let all = those(|_| true);
        let steady = those(|node| matches!(node, Presence::Staying { is_steady: true, .. }));
        if self.ids() != all && steady.len() > all.len() / 2 {
            return Some(self.joint_with(all));
        }
        let staying = those(|node| matches!(node, Presence::Staying { .. }));
        let present = those(|node| node != Presence::Absent);
        let loses_quorum =
            self.is_quorum(|node| present.contains(&node)) && !self.is_quorum(|node| staying.contains(&node));
        // Shrink the set of voters only if that keeps an SMB service running on one of the staying nodes.
        // Shrinking is risky, because afterwards the cluster can restart only if the few remaining voters are
        // available.
        let keeps_service = nodes.values().any(|node| matches!(node, Presence::Staying { serves: true, .. }));
        (loses_quorum && keeps_service).then(|| self.joint_with(staying))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses one letter per node: `s` serves, `v` only votes, `n` has just returned, `l` is leaving, and `-`
    /// is absent.
    fn nodes(letters: &str) -> BTreeMap<u64, Presence> {
        let presence = |letter| match letter {
            '-' => Presence::Absent,
            'l' => Presence::Leaving,
            _ => Presence::Staying { serves: letter != 'v', is_steady: letter != 'n' },
        };
        (1..).zip(letters.chars().map(presence)).collect()
    }

    /// Parses sets of single-digit node ids that are separated by a space, such as "123 1".
    fn voters(sets: &str) -> Voters {
        Voters(sets.split(' ').map(|set| set.bytes().map(|id| u64::from(id - b'0')).collect()).collect())
    }

    #[test]
    fn the_voters_shrink_only_to_keep_a_service_and_grow_with_a_steady_majority() {
        for (before, presences, after) in [
            ("123", "ssv", None),
            ("123", "slv", None),
            ("123", "s--", None),
            ("123", "sl-", Some("123 1")),
            ("123", "sll", Some("123 1")),
            ("123", "l-v", None),
            ("123", "ll-", None),
            ("123 1", "s--", Some("1")),
            ("1", "s--", None),
            ("1", "l--", None),
            ("1", "sn-", None),
            ("1", "ln-", Some("1 2")),
            ("1", "s-v", Some("1 123")),
            ("12345", "ssl--", Some("12345 12")),
            ("12345", "sl---", None),
            ("12", "sl---", Some("12 1")),
            ("1", "ss---", None),
            ("1", "ss-v-", Some("1 12345")),
        ] {
            assert_eq!(voters(before).next(&nodes(presences)), after.map(voters), "{before}: {presences}");
        }
    }
}
