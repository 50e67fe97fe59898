//! Decides which failovers and drains of the history have worked.

use cluster::history::{ReplicatedHistory, opens_of};
use health::check_scripts;
use proto::pb::ops::v1 as pb;
use statedb::{DurableFileId, State};

/// Whether each handle of a failover has come back, apart from those that a check script may lose anywhere.
/// `opens` are those that the history lists for it. `waiting_in_vain` counts the waiting handles that a
/// script never asks for.
fn has_worked(failover: &pb::Failover, opens: &[pb::FailoverOpen], waiting_in_vain: u64) -> bool {
    failover.waiting == waiting_in_vain && !has_lost_handles(failover, opens)
}

/// Whether a handle of a failover was closed before it came back. It does not matter whether its client has
/// asked for it: a client that cannot reach the new node never asks.
fn has_lost_handles(failover: &pb::Failover, opens: &[pb::FailoverOpen]) -> bool {
    let is_excused = |open: &&pb::FailoverOpen| {
        let kind = open.subject.as_ref().and_then(|it| check_scripts::parts(&it.path)).map(|(_, kind)| kind);
        // A client does not ask for a handle that it was just opening or closing.
        let is_abandoned = kind == Some(check_scripts::COPIES) && !open.is_lost;
        open.margin_ms.is_none() && (is_abandoned || kind.is_some_and(check_scripts::is_optional))
    };
    let excused = opens.iter().filter(is_excused).count() as u64;
    failover.reclaimed + failover.waiting + excused < opens_of(failover)
}

/// The waiting opens of each failover that a check script has taken part in. A script leaves at most one.
pub(super) fn waiting_beside_scripts(history: &ReplicatedHistory) -> Vec<(u64, DurableFileId)> {
    let of_script = |open: &&pb::FailoverOpen| {
        open.subject.as_ref().is_some_and(|it| check_scripts::parts(&it.path).is_some())
    };
    let may_be_over = |failover: &pb::Failover| {
        failover.waiting > 0
            && failover.waiting <= history.opens_in(failover.id).iter().filter(of_script).count() as u64
    };
    let failovers = history.failovers().filter(may_be_over);
    failovers
        .flat_map(|failover| history.waiting_in(failover.id).map(move |open| (failover.id, open)))
        .collect()
}

/// For each of the `waiting` opens that its script never asks for, the id of its failover.
pub(super) fn in_vain(waiting: &[(u64, DurableFileId)], state: &State) -> Vec<u64> {
    let is_unlinked = |id| state.open(id).is_some_and(check_scripts::is_unlinked);
    waiting.iter().filter(|(_, open)| is_unlinked(*open)).map(|(failover, _)| *failover).collect()
}

/// Sets `took_over_unix_ms` and `lost_handles_unix_ms` of `nodes`. `in_vain` is the result of [`in_vain`].
pub(super) fn fill_in(
    nodes: &mut [pb::NodeStatus],
    failovers: &[pb::Failover],
    history: &ReplicatedHistory,
    in_vain: &[u64],
) {
    for failover in failovers {
        let (from, opens) = (failover.died.unwrap_or_default().node_id, history.opens_in(failover.id));
        if has_worked(failover, opens, in_vain.iter().filter(|id| **id == failover.id).count() as u64) {
            for step in failover.steps.iter().filter(|it| it.kind() == pb::FailoverStepKind::LastReclaimed) {
                let to = nodes.iter_mut().filter(|it| Some(it.node_id) == step.node_id && it.node_id != from);
                to.for_each(|to| to.took_over_unix_ms = to.took_over_unix_ms.max(Some(step.unix_ms)));
            }
        } else if has_lost_handles(failover, opens)
            && let Some(node) = nodes.iter_mut().find(|node| node.node_id == from)
        {
            let ended_at = failover.steps.last().map(|step| step.unix_ms);
            node.lost_handles_unix_ms = node.lost_handles_unix_ms.max(ended_at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_script(kind: &str, margin_ms: Option<u64>) -> pb::FailoverOpen {
        let path = format!("{}7/{kind}/file", check_scripts::PREFIX);
        let subject = proto::pb::events::v1::Subject { path, ..<_>::default() };
        pb::FailoverOpen { subject: Some(subject), margin_ms, ..<_>::default() }
    }

    #[test]
    fn a_drill_counts_although_the_script_has_abandoned_a_copy() {
        let failover = pb::Failover { reclaimed: 1, refused: 1, lost: 1, expired: 1, ..<_>::default() };
        let with_closed = |closed| {
            has_worked(&failover, &[of_script("twice", None), closed, of_script("idle", Some(1))], 0)
        };
        assert!(with_closed(of_script("copies", None)));
        assert!(!with_closed(pb::FailoverOpen { is_lost: true, ..of_script("copies", None) }));
        assert!(!with_closed(of_script("locked", None)));
    }

    #[test]
    fn a_failover_has_not_worked_if_a_client_never_comes_back() {
        let one = pb::Failover { reclaimed: 1, ..<_>::default() };
        let opens = [of_script("idle", Some(1))];
        assert!(has_worked(&one, &opens, 0));
        assert!(!has_worked(&pb::Failover { expired: 1, ..one.clone() }, &opens, 0));
        assert!(!has_worked(&pb::Failover { purged: 1, ..one.clone() }, &opens, 0));
        let waiting = pb::Failover { waiting: 1, ..one };
        assert!(!has_worked(&waiting, &opens, 0));
        assert!(has_worked(&waiting, &opens, 1), "the script has unlinked that file");
    }
}
