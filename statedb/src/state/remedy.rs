//! The corrective steps that the cluster takes automatically when a node is faulty. The rules are in
//! `remediation`.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use derive_more::Display;

use crate::state::{Incarnation, NodeId, Owner, Timestamp};

/// A step of remediation. The variants are ordered from mildest to harshest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display)]
#[display(rename_all = "kebab-case")]
pub enum Step {
    /// Takes no action. It only records why remediation is holding back another step. A `Report` with an
    /// empty reason clears the recorded reason.
    Report,
    /// Lifts the earlier steps, so that the node may accept clients again.
    Restore,
    /// Sends no new clients to the node. Its clients stay.
    Cordon,
    /// Asks an external cluster manager to move the SMB service to a standby node. The cluster manager learns
    /// of this when it runs `holdfast ready`.
    Yield,
    /// Moves the node's clients to other nodes.
    Drain,
    /// Kills the node's `smbd`.
    EndSmbd,
    /// Replaces the dead mounts of a node that has no clients.
    Remount,
    /// Starts the storage fence of a node whose SMB service is down.
    Fence,
}

/// The `remediation` setting, which names the most disruptive step that the cluster may take automatically.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Display)]
#[display(rename_all = "kebab-case")]
pub enum RemediationLimit {
    /// Faults are only reported.
    Report,
    /// Up to [`Step::Cordon`].
    Cordon,
    /// Up to [`Step::Drain`].
    Drain,
    /// Up to [`Step::EndSmbd`].
    EndSmbd,
    /// All steps.
    #[default]
    Fence,
}

impl RemediationLimit {
    /// All limits, from the most to the least restrictive. The operators' API identifies a limit by its index
    /// in this array.
    pub const ALL: [Self; 5] = [Self::Report, Self::Cordon, Self::Drain, Self::EndSmbd, Self::Fence];

    /// The limit at a position of [`Self::ALL`].
    #[must_use]
    pub fn at(position: u64) -> Option<Self> {
        Self::ALL.get(usize::try_from(position).ok()?).copied()
    }

    /// The position of this limit in [`Self::ALL`].
    #[must_use]
    pub fn position(self) -> u64 {
        self as u64
    }

    /// Whether the cluster may take a step.
    #[must_use]
    pub fn allows(self, step: Step) -> bool {
        let harshest = match self {
            Self::Report => Step::Restore,
            Self::Cordon => Step::Cordon,
            Self::Drain => Step::Drain,
            Self::EndSmbd => Step::EndSmbd,
            Self::Fence => Step::Fence,
        };
        step <= harshest
    }
}

/// A corrective step that the leader has chosen for a faulty node. The step is carried out only after it has
/// been committed to the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remedy {
    /// The value that [`State::remediated_at`](super::State::remediated_at) had when the leader chose this
    /// remedy. If the value has changed since, another remedy was applied that the leader did not know of,
    /// and this remedy is refused.
    pub after: u64,
    /// The faulty node, with its newest incarnation. The remedy is refused if the node has since registered a
    /// new incarnation.
    pub owner: Owner,
    /// What to do.
    pub step: Step,
    /// The name of the probe that has failed, such as `share data`. Empty if there is none.
    pub probe: Arc<str>,
    /// The reason for the step, as a sentence for operators.
    pub reason: Arc<str>,
    /// Whether the step disconnects clients. The cluster limits how often it takes such steps.
    pub moves_clients: bool,
    /// The current voters, for checking that the step preserves the quorum. Set only if the step may power
    /// off a voting machine.
    pub votes: Option<Votes>,
}

/// Raft's voters as the leader sees them. A remedy has to carry them, because the replicated state does not
/// contain the Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Votes {
    /// How many votes a quorum needs.
    pub majority: u64,
    /// The voters that are currently able to take part in a quorum.
    pub working: BTreeSet<NodeId>,
}

/// The record of the corrective steps that the cluster has taken automatically for one node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Remediation {
    /// The log index of the last remedy.
    pub changed_at: u64,
    /// The newest step, which stays in force until the node is restored. Meanwhile the node gets no new
    /// clients.
    pub in_force: Option<InForce>,
    /// Explains which step remediation is withholding, and why. Empty if no step is withheld.
    pub held_back: Arc<str>,
    /// The time of this node's most recent remediation step, and how many steps it has needed lately.
    pub last_step: Option<Repeated>,
    /// The time at which clients were last moved away from this node. The repetition count covers the recent
    /// moves in the whole cluster, and not only those from this node.
    pub last_move: Option<Repeated>,
    /// The name of the failed probe that caused the most recent move of clients away from this node. A later
    /// remount or fence clears this field.
    pub moved_for: Arc<str>,
}

/// The remediation step that currently applies to a node, and keeps new clients away from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InForce {
    /// The step.
    pub step: Step,
    /// The node's incarnation when the step was taken. [`Step::EndSmbd`] applies only to this incarnation.
    pub incarnation: Incarnation,
    /// See [`Remedy::probe`].
    pub probe: Arc<str>,
    /// See [`Remedy::reason`].
    pub reason: Arc<str>,
}

/// The time at which a remediation action was last taken, and the number of times that it has been repeated.
/// Together these determine how long the cluster waits before it acts again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Repeated {
    /// The log index of the latest action.
    pub index: u64,
    /// The cluster time of the latest action.
    pub at: Timestamp,
    /// How many times the action has been repeated without a long pause in between. 0 the first time it is
    /// taken.
    pub repetitions: u32,
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.step, self.owner)?;
        if self.reason.is_empty() { Ok(()) } else { write!(f, ": {}", self.reason) }
    }
}
