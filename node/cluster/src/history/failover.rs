//! The record of one failover: its steps, and what has become of its opens.

use health::drill::opens_of;
use proto::pb::events::v1 as events;
use proto::pb::ops::v1::{
    Failover, FailoverCause, FailoverOpen, FailoverStep as Step, FailoverStepKind as StepKind,
};
use proto::pb::smb::v1::{Job, JobStep};
use statedb::{CloseReason, Loss, NodeId, Owner, State, Transition, TransitionKind};

/// How many opens are retained per failover.
pub(super) const OPENS_MAX: usize = 256;

/// How many steps are retained per failover. Each surviving node adds three.
const STEPS_MAX: usize = 128;

/// How many bytes of a path are retained. A client can send a path of up to 64 KiB.
const PATH_BYTES_MAX: usize = 512;

/// How many bytes of a share name, SID or client address are retained.
const NAME_BYTES_MAX: usize = 96;

/// The outcome for one open in a failover. [`Failover`] has a counter for each variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OpenResult {
    /// The client has reclaimed the open.
    Reclaimed,
    /// The open was not reclaimed in time.
    Expired,
    /// The open was closed early, for one of three reasons: another client wanted the file, no node could
    /// place the open in Samba's databases, or an operator closed the open.
    Purged,
    /// The open was dirty, or its reclaim was refused ([`CloseReason::is_refusal`]).
    Refused,
    /// The open was closed immediately, because it was not durable.
    NotDurable,
}

impl OpenResult {
    /// The result that a transition implies. Returns `None` if the open is still waiting for its client.
    fn of(kind: TransitionKind) -> Option<Self> {
        Some(match kind {
            TransitionKind::Orphaned { .. }
            | TransitionKind::Disconnected { .. }
            | TransitionKind::ClaimedAhead
            | TransitionKind::Claimed => {
                return None;
            }
            TransitionKind::Reclaimed { .. } => Self::Reclaimed,
            TransitionKind::Closed { reason: Some(reason), .. } if reason.is_refusal() => Self::Refused,
            TransitionKind::Closed { loss: Loss::SmbService(_) | Loss::Drain(_), .. } => Self::NotDurable,
            TransitionKind::Closed { reason: Some(CloseReason::Expired), .. } => Self::Expired,
            TransitionKind::Closed { .. } => Self::Purged,
        })
    }
}

/// The number of durable opens that were closed in a failover, and that no client has tried to reclaim.
#[must_use]
pub fn unclaimed_in(failover: &Failover) -> u64 {
    let closed = failover.expired.saturating_add(failover.purged).saturating_add(failover.refused);
    closed.saturating_sub(failover.lost)
}

/// Whether a failover with this cause is a drain, in which the old SMB service keeps running.
pub(super) fn is_drain(cause: FailoverCause) -> bool {
    matches!(cause, FailoverCause::Drained | FailoverCause::Unhealthy)
}

/// Whether a move keeps the clients out of its share.
pub(super) fn is_disconnecting(job: &Job) -> bool {
    !matches!(job.step(), JobStep::Prepare | JobStep::Ended)
}

/// Whether all opens of `failover` have been reclaimed or closed. `failover.waiting == 0` is not enough,
/// because opens are added to a failover in batches and more may follow. So this also checks that the old SMB
/// service has no opens left. That check is skipped if a drain caused the failover and the node is no longer
/// drained.
pub(super) fn is_complete(failover: &Failover, state: &State) -> bool {
    let died = Owner::from(failover.died.unwrap_or_default());
    let is_undrained =
        is_drain(failover.cause()) && state.node(died.node).is_none_or(|node| node.drained_at.is_none());
    let has_all = match &failover.job {
        Some(job) => job.step() == JobStep::Ended,
        None => is_undrained || state.open_counts(died).is_empty(),
    };
    failover.waiting == 0 && has_all
}

/// The failover without its opens, and with its steps in time order.
pub(super) fn summary(failover: &Failover) -> Failover {
    let mut steps = failover.steps.clone();
    // Steps with equal timestamps are ordered by the numeric value of `StepKind`. For the kinds below, that
    // value does not reflect the real order of events, so sort them as if they were an earlier kind.
    let rank = |kind| match kind {
        StepKind::Drained | StepKind::QuorumLost | StepKind::QuorumRestored => StepKind::Unspecified,
        StepKind::Disconnected
        | StepKind::StorageReleased
        | StepKind::FenceBegun
        | StepKind::StorageFenced
        | StepKind::FenceFailed => StepKind::DeclaredDown,
        other => other,
    };
    // The steps of a move are noted in their order.
    match failover.job {
        Some(_) => steps.sort_by_key(|step| step.unix_ms),
        None => steps.sort_by_key(|step| (step.unix_ms, rank(step.kind()), step.kind)),
    }
    Failover {
        steps,
        opens: Vec::new(),
        share: failover.share.clone(),
        job: failover.job.clone(),
        ..*failover
    }
}

/// Adds a step to the failover's timeline, replacing any earlier step of the same kind and node. `opens` is
/// the number of opens that the step has affected so far.
pub(super) fn note_step(
    failover: &mut Failover,
    kind: StepKind,
    unix_ms: u64,
    node: Option<NodeId>,
    opens: u64,
) {
    let step = Step { kind: kind.into(), unix_ms, node_id: node.map(|node| node.0), opens };
    match failover.steps.iter_mut().find(|known| (known.kind, known.node_id) == (step.kind, step.node_id)) {
        Some(known) => *known = step,
        None => failover.steps.push(step),
    }
    failover.steps.truncate(STEPS_MAX);
}

/// Records `transition`, a state change of one of the failover's opens, and returns the outcome for that
/// open. Returns `None` if the open is waiting for its client after the transition.
pub(super) fn note_transition(
    failover: &mut Failover,
    transition: &Transition,
    unix_ms: u64,
) -> Option<OpenResult> {
    let result = OpenResult::of(transition.kind);
    let count = match result {
        None => &mut failover.waiting,
        Some(OpenResult::Reclaimed) => &mut failover.reclaimed,
        Some(OpenResult::Expired) => &mut failover.expired,
        Some(OpenResult::Purged) => &mut failover.purged,
        Some(OpenResult::Refused) => &mut failover.refused,
        Some(OpenResult::NotDurable) => &mut failover.not_durable,
    };
    *count = count.saturating_add(1);
    let is_disconnect = matches!(
        transition.kind,
        TransitionKind::Disconnected { .. } | TransitionKind::Closed { loss: Loss::Drain(_), .. }
    );
    if is_disconnect && failover.steps.iter().all(|step| step.kind() != StepKind::Disconnected) {
        note_step(failover, StepKind::Disconnected, unix_ms, None, 0);
    }
    match transition.kind {
        TransitionKind::Orphaned { .. }
        | TransitionKind::Disconnected { .. }
        | TransitionKind::ClaimedAhead
        | TransitionKind::Claimed => {
            note_step(failover, StepKind::Orphaned, unix_ms, None, opens_of(failover));
            return result;
        }
        TransitionKind::Closed { loss: Loss::SmbService(_) | Loss::Drain(_), .. } => {
            note_step(failover, StepKind::Orphaned, unix_ms, None, opens_of(failover));
        }
        TransitionKind::Reclaimed { by, left } => {
            if failover.reclaimed == 1 {
                note_step(failover, StepKind::FirstReclaimed, unix_ms, Some(by.node), 1);
            }
            let last = (StepKind::LastReclaimed, Some(by.node.0));
            let before = failover.steps.iter().find(|step| (step.kind(), step.node_id) == last);
            let through_node = before.map_or(0, |step| step.opens).saturating_add(1);
            note_step(failover, StepKind::LastReclaimed, unix_ms, Some(by.node), through_node);
            failover.smallest_margin_ms = Some(failover.smallest_margin_ms.unwrap_or(u64::MAX).min(left.0));
        }
        TransitionKind::Closed { reason: Some(CloseReason::Expired), .. } => {
            note_step(failover, StepKind::Expired, unix_ms, None, failover.expired);
        }
        TransitionKind::Closed { .. } => {}
    }
    add_open(failover, FailoverOpen { failover: Some(failover.id), ..described(transition, unix_ms) });
    result
}

/// Adds an open to the failover's bounded list. The list starts with the lost opens, continues with the other
/// closed opens, and ends with the reclaimed opens. Among the reclaimed opens, those that came closest to
/// their timeout are first.
pub(super) fn add_open(failover: &mut Failover, open: FailoverOpen) {
    let rank = |open: &FailoverOpen| (!open.is_lost, open.margin_ms, open.durable_file_id);
    let at = failover.opens.partition_point(|known| rank(known) < rank(&open));
    if at < OPENS_MAX {
        failover.opens.truncate(OPENS_MAX - 1);
        failover.opens.insert(at, open);
    }
}

/// Builds the history record for an open that was reclaimed or closed.
pub(super) fn described(Transition { open, kind, subject }: &Transition, unix_ms: u64) -> FailoverOpen {
    let subject = events::Subject {
        share: end_of(subject.share.as_str(), NAME_BYTES_MAX),
        path: end_of(&subject.path, PATH_BYTES_MAX),
        durable_owner: end_of(&subject.durable_owner.0, NAME_BYTES_MAX),
        client_address: end_of(&subject.client_address, NAME_BYTES_MAX),
    };
    let open = FailoverOpen { durable_file_id: open.0, subject: Some(subject), unix_ms, ..<_>::default() };
    match *kind {
        TransitionKind::Reclaimed { by, left } => {
            FailoverOpen { node_id: Some(by.node.0), margin_ms: Some(left.0), ..open }
        }
        TransitionKind::Closed { reason: Some(reason), .. } => {
            FailoverOpen { reason: events::CloseReason::from(reason).into(), ..open }
        }
        _ => open,
    }
}

/// Truncates a text to its last `bytes_max` bytes. The end is kept because a path ends with the file name.
fn end_of(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text.to_owned();
    }
    let end = (text.len() - bytes_max..text.len()).find_map(|at| text.get(at..));
    ["…", end.unwrap_or_default()].concat()
}
