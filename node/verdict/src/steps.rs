//! What the steps of a takeover say about each node.

use proto::pb::ops::v1::{Cost, Finding, NodeStatus, Proof, TakeoverStep as Step};
use support::health_warning::Topic;

use crate::facts::Difference;
use crate::{Evidence, concerns, cost};

/// A step that was not tried for this long is unverified. The slowest probe runs once a minute.
const COUNTS_FOR_MS: u64 = 180_000;

fn proof(node: &NodeStatus, step: Step) -> Option<&Proof> {
    node.report.as_ref()?.proofs.iter().find(|proof| proof.step() == step)
}

/// The steps that apply to a node, with their results. Without a recent attempt, a step is unverified.
pub(crate) fn results(node: &NodeStatus, findings: &[Finding]) -> Vec<Proof> {
    let has_samba = node.report.as_ref().is_some_and(|report| report.has_samba);
    let own = || findings.iter().filter(|found| concerns(found, node));
    let is_standby = own().any(|found| Topic::Standby.is_of(found));
    let mut is_blocked = !node.up;
    let result = |step: Step| {
        let is_rehearsed = has_samba && step != Step::Logon && step <= Step::Reclaim;
        let has_failed = own().any(|found| found.step() == step && cost(found) >= Cost::Protection);
        // The share's options are checked when it is entered.
        let tried = proof(node, if step == Step::Durable { Step::Share } else { step });
        let is_recent = tried.is_some_and(|it| it.tried_ms_ago < COUNTS_FOR_MS);
        is_blocked |= is_standby && step >= Step::Share;
        let works = is_recent && !(is_rehearsed && is_blocked);
        is_blocked |= has_failed && is_rehearsed && tried.is_some_and(|it| it.faults > 0);
        let result = if has_failed {
            "failed"
        } else if works {
            "ok"
        } else {
            "unverified"
        };
        (is_rehearsed || has_failed || tried.is_some()).then(|| Proof {
            step: step.into(),
            result: result.into(),
            ..tried.cloned().unwrap_or_default()
        })
    };
    (1..).map_while(|number| Step::try_from(number).ok()).filter_map(result).collect()
}

/// Adds a finding for each node that none of its peers reaches.
pub(crate) fn add_unreached(nodes: &[NodeStatus], all: &mut Vec<Finding>) {
    let listening = || {
        let reports = nodes.iter().filter_map(|node| Some((node.node_id, node.report.as_ref()?)));
        reports.filter(|(_, report)| !report.smb_address.is_empty())
    };
    for (id, report) in listening() {
        if listening().filter_map(|(_, peer)| peer.reaches.get(&id)).max() == Some(&false) {
            let text = format!(
                "node {id}: no other node can connect to {}: check its firewall, its MTU, and its port of the switch",
                report.smb_address
            );
            all.push(Finding { node_ids: vec![id], ..Topic::Network.finding(Cost::Protection, text) });
        }
    }
}

/// Turns differences into findings. If the storage moves, a node with an empty directory in the place of the
/// others' storage is a standby.
pub(crate) fn add_differences(nodes: &[NodeStatus], evidence: &Evidence<'_>, all: &mut Vec<Finding>) {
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
                let text = format!("node {id}: it lacks the storage of share {share}");
                all.push(Finding { node_ids: vec![id], ..Topic::Standby.finding(Cost::Attention, text) });
                finding.node_ids.retain(|other| *other != id);
            }
        }
        all.extend((!finding.node_ids.is_empty()).then_some(finding));
    }
}

/// The position of a finding's topic. `None`, and so first, for a topic of a newer release.
fn rank(found: &Finding) -> Option<usize> {
    Topic::ALL.iter().position(|topic| topic.is_of(found))
}

/// Puts failures before what only needs attention, and in each group causes before their consequences,
/// whichever node has reported them.
pub(crate) fn sort_by_cause(all: &mut [Finding]) {
    // Within a topic, a lost vote is the consequence: a node cannot commit because its links are broken.
    all.sort_by_key(|found| (cost(found) < Cost::Protection, rank(found), cost(found) == Cost::Vote));
}

fn is_in_chain(found: &Finding) -> bool {
    (Step::Reach..=Step::Reclaim).contains(&found.step()) && cost(found) >= Cost::Protection
}

/// Keeps, for each node, only the first kind of failure among the steps that depend on each other. A
/// failure that `counts` for the condition is never dropped for one that does not. Nor does a share that
/// fails on many nodes hide one that fails on fewer.
pub(crate) fn drop_consequences(all: &mut Vec<Finding>, counts: impl Fn(&&Finding) -> bool) {
    let causes = all.clone();
    let cause = |node: &u64| {
        let own = causes.iter().filter(|found| is_in_chain(found) && found.node_ids.contains(node));
        own.min_by_key(|found| (!counts(found), rank(found)))
    };
    all.retain(|found| {
        let is_apart = |it: &Finding| !Topic::Share.is_of(it) || it.node_ids.len() > found.node_ids.len();
        let is_cause = |node| cause(node).is_none_or(|it| it == found || (it.id == found.id && is_apart(it)));
        !(is_in_chain(found)
            || [Topic::Unverified, Topic::Untried, Topic::Stopped].iter().any(|it| it.is_of(found)))
            || found.node_ids.iter().any(is_cause)
    });
}

/// Adds each difference of settings to a failure that it may explain. Otherwise it is a note, unless a
/// standby has nothing else to go by.
pub(crate) fn explain(differences: &[Difference], all: &mut Vec<Finding>) {
    for Difference { finding, nodes, .. } in
        differences.iter().filter(|it| cost(&it.finding) == Cost::Nothing)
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

/// Makes one finding of those that several nodes report in the same words.
pub(crate) fn merged(all: Vec<Finding>) -> Vec<Finding> {
    let words = |found: &Finding| {
        Some((found.cost, found.text.split_once(&format!("node {}: ", found.node_ids.last()?))?.1.to_owned()))
    };
    let mut merged = Vec::<Finding>::new();
    for found in all {
        match words(&found).and_then(|own| merged.iter_mut().find(|it| words(it).as_ref() == Some(&own))) {
            Some(known) if known.node_ids.ends_with(&found.node_ids) => {}
            Some(known) => {
                let earlier: String = known.node_ids.iter().map(|id| format!("node {id}, ")).collect();
                known.text = earlier + &found.text;
                known.node_ids.extend(found.node_ids);
            }
            None => merged.push(found),
        }
    }
    merged
}
