//! Evaluates the steps of a takeover for each node, and separates causes from their consequences.

use proto::pb::ops::v1::{Cost, Finding, NodeStatus, Proof, TakeoverStep as Step};
use support::health_warning::Topic;

use crate::draft::Draft;
use crate::facts::Difference;
use crate::{Evidence, concerns, cost};

/// How long the result of trying a takeover step stays valid. After this time, the step counts as unverified.
/// Even the least frequent probe runs once a minute.
const COUNTS_FOR_MS: u64 = 180_000;

/// Whether one step of a takeover works on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepResult {
    /// The step has worked recently.
    Ok,
    /// A finding says that the step would fail.
    Failed,
    /// The step has not been tried recently, or cannot be tried now.
    Unverified,
}

impl StepResult {
    /// Decodes the result of a step in a `NodeStatus`. An unknown value proves nothing, so it counts as
    /// unverified.
    pub fn of(proof: &Proof) -> Self {
        [Self::Ok, Self::Failed]
            .into_iter()
            .find(|result| result.wire_name() == proof.result)
            .unwrap_or(Self::Unverified)
    }

    /// The value of `Proof.result` in gRPC and JSON.
    fn wire_name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Failed => "failed",
            Self::Unverified => "unverified",
        }
    }
}

fn proof(node: &NodeStatus, step: Step) -> Option<&Proof> {
    node.report.as_ref()?.proofs.iter().find(|proof| proof.step() == step)
}

/// The steps that apply to a node, with their results. Without a recent attempt, a step is unverified.
pub(crate) fn results(node: &NodeStatus, drafts: &[Draft]) -> Vec<Proof> {
    let has_samba = node.report.as_ref().is_some_and(|report| report.has_samba);
    let own = || drafts.iter().map(|draft| &draft.finding).filter(|found| concerns(found, node));
    let is_standby = own().any(|found| Topic::Standby.is_of(found));
    // Each takeover step depends on the steps before it. `is_blocked` becomes true at the first step that the
    // node cannot get past. From then on, a rehearsed step does not count as working, even if it has
    // succeeded recently.
    let mut is_blocked = !node.up;
    let result = |step: Step| {
        let is_rehearsed = has_samba && step != Step::Logon && step <= Step::Reclaim;
        let has_failed = own().any(|found| found.step() == step && cost(found) >= Cost::Protection);
        // The step `Durable` is never tried on its own, so use the `Proof` of the step `Share` for it. The
        // takeover rehearsal checks a share's options at the same time as it connects to the share.
        let tried = proof(node, if step == Step::Durable { Step::Share } else { step });
        let is_recent = tried.is_some_and(|proof| proof.tried_ms_ago < COUNTS_FOR_MS);
        is_blocked |= is_standby && step >= Step::Share;
        let works = is_recent && !(is_rehearsed && is_blocked);
        is_blocked |= has_failed && is_rehearsed && tried.is_some_and(|proof| proof.faults > 0);
        let result = if has_failed {
            StepResult::Failed
        } else if works {
            StepResult::Ok
        } else {
            StepResult::Unverified
        };
        (is_rehearsed || has_failed || tried.is_some()).then(|| Proof {
            step: step.into(),
            result: result.wire_name().into(),
            ..tried.cloned().unwrap_or_default()
        })
    };
    (1..).map_while(|number| Step::try_from(number).ok()).filter_map(result).collect()
}

/// Adds a finding for each node whose SMB address cannot be reached from any of its peers.
pub(crate) fn add_unreached(nodes: &[NodeStatus], all: &mut Vec<Draft>) {
    let listening = || {
        let reports = nodes.iter().filter_map(|node| Some((node.node_id, node.report.as_ref()?)));
        reports.filter(|(_, report)| !report.smb_address.is_empty())
    };
    for (id, report) in listening() {
        if listening().filter_map(|(_, peer)| peer.reaches.get(&id)).max() == Some(&false) {
            let text = format!(
                "no other node can connect to {}: check its firewall, its MTU, and its port of the switch",
                report.smb_address
            );
            all.push(Draft::about(id, Topic::Network.finding(Cost::Protection, text)));
        }
    }
}

/// Adds a finding for each difference between the nodes. If the storage is mounted on one node at a time, a
/// node that sees only an empty directory is reported as a standby rather than as faulty.
pub(crate) fn add_differences(nodes: &[NodeStatus], evidence: &Evidence<'_>, all: &mut Vec<Draft>) {
    for difference in evidence.differences.iter().filter(|found| cost(&found.finding) != Cost::Nothing) {
        let mut finding = difference.finding.clone();
        if difference.is_of_smb_conf && evidence.awaits_readings {
            let text = "the shares have changed, and not all nodes have read them again yet";
            finding = Finding { node_ids: finding.node_ids, ..Topic::Untried.finding(Cost::Nothing, text) };
        }
        for node in nodes.iter().filter(|node| concerns(&difference.finding, node)) {
            let id = node.node_id;
            if let Some(share) = &difference.absent
                && node.opens == 0
                && node.report.as_ref().is_some_and(|report| report.storage_moves)
            {
                let text = format!("it lacks the storage of share {share}");
                all.push(Draft::about(id, Topic::Standby.finding(Cost::Attention, text)));
                finding.node_ids.retain(|other| *other != id);
            }
        }
        if !finding.node_ids.is_empty() {
            all.push(Draft::complete(finding));
        }
    }
}

/// The sort position of a finding's topic. An unknown topic from a newer release gives `None`, which sorts
/// first.
fn rank(found: &Finding) -> Option<usize> {
    Topic::ALL.iter().position(|topic| topic.is_of(found))
}

/// Sorts the findings so that failures come before mere warnings and notes. Within each group, causes come
/// before their consequences, regardless of which node reported them.
pub(crate) fn sort_by_cause(all: &mut [Finding]) {
    // Within a topic, put the findings with `Cost::Vote` last. They say that a node cannot vote, which is
    // usually the consequence of another finding, such as a broken link.
    all.sort_by_key(|found| (cost(found) < Cost::Protection, rank(found), cost(found) == Cost::Vote));
}

/// Whether a finding is a failure of one of the takeover steps that depend on each other.
fn is_in_chain(found: &Finding) -> bool {
    (Step::Reach..=Step::Reclaim).contains(&found.step()) && cost(found) >= Cost::Protection
}

/// Removes the findings that merely follow from a failure of an earlier step on the same node.
///
/// A node's earliest failure is taken as the cause of its other failures. Failures that endanger handles
/// (`counts` returns true) take precedence, so that a harmless failure cannot hide them. If the cause is a
/// failing share, another failing share is still reported if it fails on fewer nodes.
pub(crate) fn drop_consequences(all: &mut Vec<Finding>, counts: impl Fn(&&Finding) -> bool) {
    let causes = all.clone();
    let cause = |node: &u64| {
        let own = causes.iter().filter(|found| is_in_chain(found) && found.node_ids.contains(node));
        own.min_by_key(|found| (!counts(found), rank(found)))
    };
    all.retain(|found| {
        let may_be_consequence = is_in_chain(found)
            || [Topic::Unverified, Topic::Untried, Topic::Stopped].iter().any(|topic| topic.is_of(found));
        let is_independent_of = |first: &Finding| {
            first.id == found.id
                && (!Topic::Share.is_of(first) || first.node_ids.len() > found.node_ids.len())
        };
        let is_cause = |node| cause(node).is_none_or(|first| first == found || is_independent_of(first));
        !may_be_consequence || found.node_ids.iter().any(is_cause)
    });
}

/// For each difference between the nodes' settings, looks for a failure that the difference may have caused.
/// Appends the difference to the text of that failure, as a possible cause.
///
/// If there is no such failure, the difference is added as a separate finding, normally just as a note. If
/// one of the compared nodes is a standby, however, the finding makes handles count as unprotected. A standby
/// cannot rehearse a takeover, so it cannot show that the difference is harmless.
pub(crate) fn explain(differences: &[Difference], all: &mut Vec<Finding>) {
    for Difference { finding, nodes, .. } in
        differences.iter().filter(|difference| cost(&difference.finding) == Cost::Nothing)
    {
        let is_near = |found: &Finding| found.node_ids.iter().any(|node| nodes.contains(node));
        let has_standby = all.iter().any(|found| is_near(found) && Topic::Standby.is_of(found));
        let cost = if has_standby { Cost::Protection } else { Cost::Nothing };
        match all.iter_mut().find(|found| is_in_chain(found) && is_near(found)) {
            Some(failure) => failure.text += &format!(". A possible cause: {}", finding.text),
            None => all.push(Finding { cost: cost.into(), ..finding.clone() }),
        }
    }
}
