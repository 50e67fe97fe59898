//! Converts the failover history to the messages of the operator API.

use proto::pb::events::v1::CloseReason;
use proto::pb::ops::v1 as pb;

use crate::history::failovers::{Cause, Failover, FormerOrphan, OpensOfDead, OrphanEnd, Step, StepKind};

/// A failover with its opens.
pub(super) fn with_opens(failover: &Failover) -> pb::Failover {
    let opens = failover.former_orphans().map(Into::into).collect();
    pb::Failover { opens, ..failover.into() }
}

impl From<&Failover> for pb::Failover {
    fn from(failover: &Failover) -> Self {
        let steps = failover.steps().into_iter().map(Into::into).collect();
        let OpensOfDead { waiting, reclaimed, expired, purged, refused, not_durable } = failover.opens;
        Self {
            id: failover.id,
            died: Some(failover.died.into()),
            cause: pb::FailoverCause::from(failover.cause).into(),
            steps,
            waiting,
            reclaimed,
            expired,
            purged,
            refused,
            not_durable,
            smallest_margin_ms: failover.smallest_margin.map(|margin| margin.0),
            is_incomplete: failover.is_incomplete,
            opens: Vec::new(),
        }
    }
}

impl From<&FormerOrphan> for pb::FailoverOpen {
    fn from(former: &FormerOrphan) -> Self {
        let (node_id, margin_ms, reason) = match former.end {
            OrphanEnd::Closed(reason) => (None, None, reason),
            OrphanEnd::Reclaimed { node, margin } => (Some(node.0), Some(margin.0), None),
        };
        Self {
            durable_file_id: former.open.0,
            subject: Some((&former.subject).into()),
            unix_ms: former.unix_ms,
            node_id,
            margin_ms,
            reason: reason.map_or(0, |reason| CloseReason::from(reason).into()),
        }
    }
}

impl From<Cause> for pb::FailoverCause {
    fn from(cause: Cause) -> Self {
        match cause {
            Cause::Silent => Self::Silent,
            Cause::Ended => Self::Ended,
            Cause::Replaced => Self::Replaced,
            Cause::Drained => Self::Drained,
        }
    }
}

impl From<Step> for pb::FailoverStep {
    fn from(step: Step) -> Self {
        Self {
            kind: pb::FailoverStepKind::from(step.kind).into(),
            unix_ms: step.unix_ms,
            node_id: step.node.map(|node| node.0),
            opens: step.opens,
        }
    }
}

impl From<StepKind> for pb::FailoverStepKind {
    fn from(kind: StepKind) -> Self {
        match kind {
            StepKind::LastHeartbeat => Self::LastHeartbeat,
            StepKind::NewLeader => Self::NewLeader,
            StepKind::DeclaredDown => Self::DeclaredDown,
            StepKind::Drained => Self::Drained,
            StepKind::Orphaned => Self::Orphaned,
            StepKind::Placed => Self::Placed,
            StepKind::Admitted => Self::Admitted,
            StepKind::FirstReclaimed => Self::FirstReclaimed,
            StepKind::LastReclaimed => Self::LastReclaimed,
            StepKind::Expired => Self::Expired,
        }
    }
}
