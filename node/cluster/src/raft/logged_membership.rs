//! Reports which nodes vote, according to this node's log.

use std::collections::BTreeSet;
use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;

use super::convert;
use super::types::StoredMembership;
use super::watched::{Watched, adopt_committed};
use crate::identity::Identity;
use crate::members::Members;
use crate::voters::Voters;

/// The membership in this node's log. Each method reads the membership anew, so two calls may see different
/// memberships.
#[derive(Clone)]
pub struct LoggedMembership {
    pub(super) watched: Watched,
    pub(super) identity: Identity,
}

impl LoggedMembership {
    /// The membership from [`Self::newest`], converted to `Members`.
    pub(super) fn members(&self) -> Members {
        convert::stored_members(&self.newest())
    }

    /// The newest membership in the log, which is in effect even before it is committed.
    pub(super) fn newest(&self) -> Arc<StoredMembership> {
        Arc::clone(&self.watched.metrics.borrow_watched().membership_config)
    }

    /// The newest membership that this node knows to be committed.
    pub(super) fn committed(&self) -> Arc<StoredMembership> {
        Arc::clone(&self.watched.metrics.borrow_watched().committed_membership_config)
    }

    /// The voters of the newest membership in the log. The result may lag by one step of a membership change.
    /// That is safe, because the quorums of two consecutive steps intersect.
    pub(super) fn voters(&self) -> Voters {
        match self.newest().membership().get_joint_config() {
            // This node has no log yet, so assume that all regular nodes vote.
            sets if sets.iter().all(BTreeSet::is_empty) => Voters::of(self.identity.members.now().regular()),
            sets => Voters(sets.clone()),
        }
    }

    /// Whether all nodes are voters, and no change is in progress.
    #[cfg(test)]
    pub(crate) fn all_nodes_vote(&self) -> bool {
        self.voters() == Voters::of(self.identity.nodes())
    }

    /// Whether this node does not count for a quorum.
    #[must_use]
    pub fn is_learner(&self) -> bool {
        !self.voters().ids().contains(&self.identity.id)
    }

    /// Whether this node may stand for election. A voter that is being removed may still stand until its
    /// removal is committed. Otherwise elections could stall. Suppose that only this node has the log entry
    /// that removes it. Every other candidate then has an older log, so this node refuses to vote for any of
    /// them.
    pub(super) fn may_campaign(&self) -> bool {
        !self.is_learner() || self.committed().voter_ids().any(|node| node == self.identity.id)
    }

    /// Whether a node was forced to serve alone and is still serving alone. In that case the newest
    /// membership is the first entry of the log, and has only one voter.
    pub(crate) fn is_forced(&self) -> bool {
        self.newest().log_id().is_some_and(|log_id| log_id.index == 0) && !self.members().has_regular_voters()
    }

    /// The newest committed membership that this node knows.
    pub(super) fn newest_known(&self) -> Arc<Members> {
        adopt_committed(&self.identity.members, &self.committed());
        self.identity.members.now()
    }

    /// Returns a warning for operators if the voters differ from the regular nodes (the nodes that are
    /// neither joining nor retiring). A learner reports the warning only while there is no quorum.
    #[must_use]
    pub(super) fn reduced_quorum(&self, has_quorum: bool) -> Option<String> {
        let members = self.members();
        if members.has_regular_voters() {
            return None;
        }
        if let [old, new] = &members.voters.0[..] {
            let old = list(old.iter().copied());
            let new = list(new.iter().copied());
            return Some(format!(
                "the voters are changing from {old} to {new}, which needs a majority of both: if this lasts, start the nodes that are down"
            ));
        }
        let voters = list(members.voters.0.into_iter().next()?);
        match (self.is_forced(), self.is_learner(), has_quorum) {
        (_, true, true) => None,
        (true, false, _) => Some(
            "this node was forced to serve alone, so no other node can take over, and it lacks any change of users that it had missed: when the others are back, run `holdfast quorum restore` here"
                .to_owned(),
        ),
        (false, _, true) => Some(format!(
            "only node {voters} votes, because other nodes were stopped, so no other node can take over: start them, and they vote again by themselves"
        )),
        (_, _, false) => Some(format!(
            "only node {voters} votes, because it ran last, and the cluster cannot continue without it: start it or, if it is lost, see `holdfast quorum force`"
        )),
    }
    }
}

/// Formats node ids as a comma-separated list.
pub(super) fn list(nodes: impl IntoIterator<Item = u64>) -> String {
    nodes.into_iter().map(|node| node.to_string()).collect::<Vec<_>>().join(", ")
}
