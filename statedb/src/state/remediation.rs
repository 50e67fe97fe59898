//! Records the corrective steps that the cluster takes automatically for a faulty node, and refuses unsafe
//! steps.
//!
//! The leader chooses a step on the basis of the nodes' reports, which are not replicated. Its choice may be
//! outdated by the time that the step is committed. This module therefore repeats those of the leader's
//! checks that need only the replicated state. The step must be within the limit that the administrator has
//! set, must preserve the quorum, and must not drain the last serving node.

use std::sync::Arc;

use crate::state::{
    EventKind, InForce, Millis, NodeId, Outcome, Rejection, Remediation, RemediationLimit, Remedy, Repeated,
    State, Step, StorageClient, StorageState, Votes,
};

/// The pause after which a series of remediation steps ends. If this much time has passed since the previous
/// step, the next step does not count as a repetition, and the back-off starts afresh. The value is about
/// three times the longest back-off.
const SERIES_ENDS_AFTER: Millis = Millis(30 * 60_000);

impl State {
    /// Returns the `remediation` setting, which names the most disruptive step that the cluster may take
    /// without an operator.
    #[must_use]
    pub fn remediation_limit(&self) -> RemediationLimit {
        self.settings.map(|settings| settings.remediation).unwrap_or_default()
    }

    /// The record of the corrective steps taken for a node. `None` if no remedy has ever been applied to it.
    #[must_use]
    pub fn remediation(&self, node: NodeId) -> Option<&Remediation> {
        self.node(node)?.remediation.as_deref()
    }

    /// The remediation step, if any, that currently keeps clients away from a node.
    #[must_use]
    pub fn step_in_force(&self, node: NodeId) -> Option<&InForce> {
        self.remediation(node)?.in_force.as_ref()
    }

    /// The log index of the newest remedy for any node, or 0.
    #[must_use]
    pub fn remediated_at(&self) -> u64 {
        self.nodes().filter_map(|(id, _)| Some(self.remediation(id)?.changed_at)).max().unwrap_or(0)
    }

    /// Finds the most recent remedy that moved clients away from a node. Returns that node, and the time and
    /// repetition count of the move.
    #[must_use]
    pub fn last_move(&self) -> Option<(NodeId, Repeated)> {
        let moves = self.nodes().filter_map(|(id, _)| Some((id, self.remediation(id)?.last_move?)));
        moves.max_by_key(|(_, moved)| moved.index)
    }

    /// Whether the cluster would keep its quorum if it lost `node`. Nodes that are being fenced, or have been
    /// fenced, count as lost too.
    #[must_use]
    pub fn keeps_quorum_without(&self, node: NodeId, votes: &Votes) -> bool {
        let may_be_off = |voter: NodeId| {
            self.storage(voter)
                .is_some_and(|client| matches!(client.state, StorageState::Fencing | StorageState::Fenced))
        };
        let left = votes.working.iter().filter(|voter| **voter != node && !may_be_off(**voter));
        left.count() as u64 >= votes.majority
    }

    pub(super) fn remediate(&mut self, remedy: &Remedy) -> Result<Outcome, Rejection> {
        self.check_remedy(remedy)?;
        let Remedy { owner, step, ref reason, .. } = *remedy;
        let record = self.record_after(remedy);
        if !reason.is_empty() {
            self.emit(None, EventKind::Remediation { owner, step, reason: Arc::clone(reason) });
        }
        match step {
            Step::Drain => self.drain_unhealthy(owner.node)?,
            Step::Restore => _ = self.end_drain(owner.node, super::DrainCause::Unhealthy)?,
            Step::Fence => {
                let fencing =
                    |client| StorageClient { state: StorageState::Fencing, is_only_ordered: true, ..client };
                self.set_storage(owner.node, self.storage(owner.node).cloned().map(fencing));
            }
            // For these steps it is enough to store the remediation record below. The affected node reads the
            // step from there and carries it out.
            Step::Report | Step::Cordon | Step::Yield | Step::EndSmbd | Step::Remount => {}
        }
        self.nodes.get_mut(&owner.node).expect("it was checked").remediation = Some(Box::new(record));
        Ok(Outcome::Updated)
    }

    fn check_remedy(&self, remedy: &Remedy) -> Result<(), Rejection> {
        let id = remedy.owner.node;
        let node = self.node(id).ok_or(Rejection::NodeNotFound(id))?;
        let is_current = remedy.after == self.remediated_at() && remedy.owner.incarnation == node.incarnation;
        let is_allowed = self.remediation_limit().allows(remedy.step);
        let is_possible = match remedy.step {
            Step::Report | Step::Restore => true,
            Step::Cordon | Step::Yield => !self.is_drained(id),
            Step::Drain => !self.is_drained(id) && self.has_other_server(id),
            Step::EndSmbd => self.is_drained(id) && self.is_up(remedy.owner),
            Step::Remount => self.step_in_force(id).is_some(),
            Step::Fence => node.storage.as_ref().is_some_and(|client| client.state == StorageState::Due),
        };
        if !(is_current && is_allowed && is_possible) {
            return Err(Rejection::RemedyOutdated);
        }
        match &remedy.votes {
            Some(votes) if !self.keeps_quorum_without(id, votes) => Err(Rejection::CostsQuorum(id)),
            _ => Ok(()),
        }
    }

    /// Returns the node's remediation record as it will be after `remedy`. The record's repetition counts
    /// determine the back-off between steps. A count is reset only after a pause of `SERIES_ENDS_AFTER`, and
    /// never earlier, whatever the kind of remedy.
    fn record_after(&self, remedy: &Remedy) -> Remediation {
        let index = self.applied.expect("a remedy is an applied entry").index;
        let before = self.remediation(remedy.owner.node).cloned().unwrap_or_default();
        let mut record = Remediation { changed_at: index, held_back: Arc::default(), ..before };
        let following = |previous: Option<Repeated>, is_repetition: bool| {
            let previous = previous.filter(|previous| self.now.since(previous.at) < SERIES_ENDS_AFTER);
            let repetitions =
                previous.map_or(0, |previous| previous.repetitions.saturating_add(is_repetition.into()));
            Some(Repeated { index, at: self.now, repetitions })
        };
        match remedy.step {
            Step::Report => record.held_back = Arc::clone(&remedy.reason),
            Step::Restore => record.in_force = None,
            // A fence need not set `in_force` to keep clients away from the node. The storage state already
            // does that, until the node has mounted the storage again.
            Step::Fence => {}
            step @ (Step::Cordon | Step::Yield | Step::Drain | Step::EndSmbd | Step::Remount) => {
                let escalates = record.in_force.as_ref().is_some_and(|in_force| in_force.step < step);
                record.last_step = following(record.last_step, !escalates);
                record.in_force = Some(InForce {
                    step,
                    incarnation: remedy.owner.incarnation,
                    probe: Arc::clone(&remedy.probe),
                    reason: Arc::clone(&remedy.reason),
                });
            }
        }
        if remedy.moves_clients {
            record.last_move = following(self.last_move().map(|(_, moved)| moved), true);
            record.moved_for = Arc::clone(&remedy.probe);
        } else if remedy.step >= Step::Remount {
            record.moved_for = Arc::default();
        }
        record
    }

    /// Lifts the remediation step that currently applies to the node. Called when the node is drained or
    /// undrained, which overrides that step.
    pub(super) fn end_step_in_force(&mut self, id: NodeId) {
        if let Some(record) = self.nodes.get_mut(&id).and_then(|node| node.remediation.as_mut()) {
            record.in_force = None;
        }
    }
}
