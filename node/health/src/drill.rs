//! The one rule for whether a drill or a failover has worked. `holdfast drill` and the status both use it.

use proto::pb::ops::v1::{Failover, FailoverStepKind};

use crate::node::Node;

/// The total number of opens that a failover has affected, whatever their outcome.
#[must_use]
pub fn opens_of(failover: &Failover) -> u64 {
    let Failover { waiting, reclaimed, expired, purged, refused, not_durable, .. } = *failover;
    [waiting, reclaimed, expired, purged, refused, not_durable].into_iter().fold(0, u64::saturating_add)
}

/// Whether each handle has come back, apart from those that a drill has declared expendable. It does not
/// matter whether a client has asked for a lost one: a client that cannot reach the new node never asks.
#[must_use]
pub fn has_worked(failover: &Failover) -> bool {
    failover.reclaimed > 0 && missing(failover) == 0
}

/// Whether the failover cannot work any more, even if all handles that still wait come back.
fn has_lost_handles(failover: &Failover) -> bool {
    missing(failover) > failover.waiting
}

fn missing(failover: &Failover) -> u64 {
    opens_of(failover).saturating_sub(failover.reclaimed.saturating_add(failover.expendable))
}

/// Sets `took_over_unix_ms` and `lost_handles_unix_ms` of `nodes`.
pub fn fill_in(nodes: &mut [Node], failovers: &[Failover]) {
    for failover in failovers {
        let from = failover.died.unwrap_or_default().node_id;
        if has_worked(failover) {
            for step in failover.steps.iter().filter(|step| step.kind() == FailoverStepKind::LastReclaimed) {
                for to in nodes.iter_mut().filter(|to| Some(to.node_id) == step.node_id && to.node_id != from)
                {
                    to.took_over_unix_ms = to.took_over_unix_ms.max(Some(step.unix_ms));
                }
            }
        } else if has_lost_handles(failover)
            && let Some(node) = nodes.iter_mut().find(|node| node.node_id == from)
        {
            let ended_at = failover.steps.last().map(|step| step.unix_ms);
            node.lost_handles_unix_ms = node.lost_handles_unix_ms.max(ended_at);
        }
    }
}

#[cfg(test)]
mod tests {
    use proto::pb::ops::v1::FailoverStep;
    use proto::pb::smb::v1::Owner;

    use super::*;

    /// Whether node 2 counts as having taken over, and whether node 1 counts as having lost handles.
    fn result_of(failover: Failover) -> (bool, bool) {
        let kind = FailoverStepKind::LastReclaimed.into();
        let steps = vec![FailoverStep { kind, unix_ms: 7, node_id: Some(2), opens: 1 }];
        let died = Some(Owner { node_id: 1, incarnation: 1 });
        let mut nodes = [1, 2].map(|node_id| Node { node_id, ..Node::default() });
        fill_in(&mut nodes, &[Failover { steps, died, ..failover }]);
        (nodes[1].took_over_unix_ms.is_some(), nodes[0].lost_handles_unix_ms.is_some())
    }

    #[test]
    fn a_failover_has_worked_only_if_each_handle_is_back_or_expendable() {
        let [worked, open, lost] = [(true, false), (false, false), (false, true)];
        let one = || Failover { reclaimed: 1, ..Failover::default() };
        for (failover, expected) in [
            (one(), worked),
            (Failover::default(), open),
            (Failover { expired: 1, ..one() }, lost),
            (Failover { purged: 1, ..one() }, lost),
            (Failover { waiting: 1, ..one() }, open),
            (Failover { waiting: 1, expendable: 1, ..one() }, worked),
            (Failover { refused: 1, expired: 1, expendable: 2, ..one() }, worked),
            (Failover { refused: 1, expired: 1, expendable: 1, ..one() }, lost),
        ] {
            assert_eq!(result_of(failover.clone()), expected, "{failover:?}");
        }
    }
}
