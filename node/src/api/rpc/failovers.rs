//! Converts the failover history to the messages of the operator API.

use proto::pb::events::v1::CloseReason;
use proto::pb::ops::v1 as pb;

use crate::history::failovers::{Failover, FormerOrphan, OpensOfDead, OrphanEnd};

/// A failover with its opens.
pub(super) fn with_opens(failover: &Failover) -> pb::Failover {
    let opens = failover.former_orphans().map(Into::into).collect();
    pb::Failover { opens, ..failover.into() }
}

impl From<&Failover> for pb::Failover {
    fn from(failover: &Failover) -> Self {
        let OpensOfDead { waiting, reclaimed, expired, purged, refused, not_durable } = failover.opens;
        Self {
            id: failover.id,
            died: Some(failover.died.into()),
            cause: failover.cause.into(),
            steps: failover.steps(),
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
