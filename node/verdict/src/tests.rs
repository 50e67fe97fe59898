//! Tables of clusters and their verdicts.

use proto::pb::ops::v1::{NodeReport, Proof};
use support::health_warning::finding;

use super::*;

/// A healthy node with a Samba.
pub(crate) fn node(node_id: u64) -> NodeStatus {
    let report = Some(NodeReport { has_samba: true, proofs: proofs(), ..NodeReport::default() });
    NodeStatus { node_id, is_reachable: true, incarnation: 1, up: true, report, ..Default::default() }
}

fn proofs() -> Vec<Proof> {
    let steps = [TakeoverStep::Reach, TakeoverStep::Share, TakeoverStep::Reclaim, TakeoverStep::Monitor];
    steps.map(|step| Proof { step: step.into(), ..Proof::default() }).into()
}

fn texts(verdict: &Verdict) -> Vec<&str> {
    verdict.findings.iter().map(|found| &*found.text).collect()
}

pub(crate) fn voter(node_id: u64) -> NodeStatus {
    NodeStatus { incarnation: 0, up: false, report: Some(NodeReport::default()), ..node(node_id) }
}

fn standby(node_id: u64) -> NodeStatus {
    NodeStatus { up: false, ..node(node_id) }
}

fn dead(node_id: u64) -> NodeStatus {
    NodeStatus { is_reachable: false, silent_for_ms: Some(12_340), report: None, ..standby(node_id) }
}

fn reporting(node_id: u64, report: NodeReport) -> NodeStatus {
    NodeStatus { report: Some(NodeReport { has_samba: true, proofs: proofs(), ..report }), ..node(node_id) }
}

fn with_finding(node_id: u64, cost: Cost) -> NodeStatus {
    reporting(node_id, NodeReport { findings: vec![finding(cost, "it")], ..NodeReport::default() })
}

fn evidence(nodes: &[NodeStatus]) -> Evidence<'static> {
    let disk_sync_max = Duration::from_millis(100);
    Evidence { nodes: nodes.to_vec(), has_quorum: true, disk_sync_max, ..Evidence::default() }
}

fn judge(nodes: &[NodeStatus]) -> Verdict {
    Verdict::of(evidence(nodes))
}

#[test]
fn a_healthy_cluster_survives_the_failure_of_a_minority() {
    for (nodes, tolerance) in [
        ([1, 2, 3].map(node).to_vec(), 1),
        ([1, 2, 3, 4, 5].map(node).to_vec(), 2),
        (vec![node(1), node(2), voter(3), voter(4), voter(5)], 1),
        (vec![node(1), node(2), voter(3)], 1),
    ] {
        let verdict = judge(&nodes);
        assert_eq!((verdict.failure_tolerance, texts(&verdict).len()), (tolerance, 0), "{verdict:#?}");
        assert!(verdict.is_protected() && verdict.nodes.iter().all(|node| node.is_ready), "{verdict:#?}");
    }
    assert_eq!(
        judge(&[1, 2, 3].map(node)).summary(),
        "Every durable handle is protected: one more node may fail."
    );
}

#[test]
fn a_finding_impairs_exactly_what_its_cost_says() {
    // Each row has three parts. The first is the cost of a finding on node 2. The second is the number of
    // node failures that the cluster should tolerate, with three nodes and with five. The third says whether
    // node 2 votes, whether it is ready, and whether it can take over.
    for (cost, tolerances, node_2) in [
        (Cost::Nothing, [1, 2], [true, true, true]),
        (Cost::Attention, [1, 2], [true, true, true]),
        (Cost::Protection, [0, 0], [true, true, false]),
        (Cost::Unspecified, [0, 0], [true, true, false]),
        (Cost::Service, [0, 0], [true, false, false]),
        (Cost::Vote, [0, 1], [false, false, false]),
    ] {
        let nodes = [node(1), with_finding(2, cost), node(3), node(4), node(5)];
        let verdicts = [judge(&nodes[..3]), judge(&nodes)];
        assert_eq!(verdicts.each_ref().map(|verdict| verdict.failure_tolerance), tolerances, "{cost:?}");
        let [verdict, _] = verdicts;
        let NodeStatus { votes, is_ready, can_take_over, ref obstacles, .. } = verdict.nodes[1];
        assert_eq!(
            ([votes, is_ready, can_take_over], obstacles.is_empty()),
            (node_2, can_take_over),
            "{cost:?}"
        );
        assert_eq!(verdict.admits_no_clients_because(2).is_none(), is_ready, "{cost:?}");
        assert_eq!(verdict.admits_no_clients_because(1), None, "a missing spare makes no other node unready");
        assert_eq!(texts(&verdict), ["node 2: it"]);
    }
}

#[test]
fn a_silent_or_lagging_node_costs_protection_but_a_slow_one_only_warns() {
    let full = NodeReport { disk_bytes: 1 << 40, disk_free_bytes: 1 << 20, ..NodeReport::default() };
    let ahead = NodeReport { applied_index: Some(BEHIND_MAX + 1), ..NodeReport::default() };
    let refusing = NodeStatus { refusal_reason: Some("it differs".to_owned()), ..dead(2) };
    let unreachable = NodeStatus { is_reachable: false, ..node(2) };
    let silent = NodeStatus { report: None, ..node(2) };
    let late = NodeStatus { clock_ahead_ms: -3_000, ..node(2) };
    let slow = NodeStatus { sync_us: 70_000, ..node(2) };
    for (second, is_protected, warning) in [
        (dead(2), false, "the sidecar of node 2 has not answered for 12.3 s"),
        (unreachable, false, "the sidecar of node 2 has not answered since"),
        (silent, false, "the sidecar of node 2 sends heartbeats, but no report"),
        (refusing, false, "node 2 refuses this node: it differs"),
        (reporting(2, ahead), false, "node 1 is still catching up"),
        (late, true, "the clock of node 3 is 3 s ahead of that of node 2"),
        (reporting(2, full), true, "node 2 has only 1 MiB left"),
        (NodeStatus { response_ms: 700, ..node(2) }, true, "node 2 takes 700 ms to answer"),
        (slow, true, "the disk of node 2 is slow: a sync of the log took 70"),
    ] {
        let verdict = judge(&[node(1), second, node(3)]);
        assert_eq!(
            (verdict.is_protected(), verdict.failure_tolerance > 0),
            (is_protected, is_protected),
            "{warning}"
        );
        assert!(texts(&verdict)[0].starts_with(warning), "{:?}", texts(&verdict));
    }
    assert!(judge(&[node(1), node(2), NodeStatus { clock_ahead_ms: 60_000, ..voter(3) }]).is_protected());
}

#[test]
fn five_nodes_can_spare_a_dead_node_but_not_one_that_serves_without_a_report() {
    let with = |second| judge(&[node(1), second, node(3), node(4), node(5)]).failure_tolerance;
    assert_eq!([with(dead(2)), with(NodeStatus { report: None, ..node(2) })], [1, 0]);
}

#[test]
fn votes_alone_protect_nothing_if_no_other_node_can_serve() {
    let drained = NodeStatus { drain: Some(7), ..node(2) };
    let with_address = NodeStatus { public_addresses: vec!["192.0.2.10".to_owned()], ..node(1) };
    for nodes in [
        vec![node(1), voter(2), voter(3)],
        vec![node(1), drained, voter(3)],
        vec![node(1), dead(2), voter(3), voter(4), voter(5)],
        vec![with_address, standby(2), voter(3)],
    ] {
        let verdict = judge(&nodes);
        assert_eq!(verdict.failure_tolerance, 0, "{verdict:#?}");
        assert!(texts(&verdict).concat().contains("take over from node 1"), "{verdict:#?}");
        assert_eq!(verdict.admits_no_clients_because(1), None);
    }
}

#[test]
fn a_learner_serves_but_is_no_spare() {
    let verdict =
        judge(&[node(1), reporting(2, NodeReport { is_learner: true, ..NodeReport::default() }), node(3)]);
    assert_eq!((verdict.failure_tolerance, verdict.admits_no_clients_because(2)), (0, None));
}

#[test]
fn a_difference_costs_protection_but_not_readiness() {
    let finding = Finding { node_ids: vec![1, 2], ..finding(Cost::Protection, "it differs") };
    let differences = [Difference { nodes: [1, 2].into(), finding, ..Difference::default() }];
    let verdict =
        Verdict::of(Evidence { differences: &differences, ..evidence(&[node(1), node(2), voter(3)]) });
    assert_eq!((verdict.failure_tolerance, &texts(&verdict)[..]), (0, &["it differs"][..]));
    assert!(verdict.nodes.iter().all(|node| node.is_ready && !node.can_take_over), "{verdict:#?}");
}

#[test]
fn a_share_without_write_through_is_not_called_protected() {
    let relaxed = NodeReport { relaxed_shares: vec!["data".to_owned()], ..NodeReport::default() };
    let verdict = judge(&[node(1), reporting(2, relaxed), node(3)]);
    assert_eq!((verdict.is_protected(), verdict.failure_tolerance), (false, 1));
    assert!(
        verdict
            .summary()
            .contains("except while they are new or dirty, in shares without write-through (data)")
    );
    assert!(!verdict.public_summary().contains("data"));
}

#[test]
fn without_a_quorum_nothing_is_protected_and_no_node_is_ready() {
    for nodes in [[node(1), dead(2), dead(3)], [1, 2, 3].map(node)] {
        let verdict = Verdict::of(Evidence { has_quorum: false, ..evidence(&nodes) });
        assert_eq!((verdict.is_protected(), verdict.failure_tolerance), (false, 0));
        assert!(
            texts(&verdict).concat().contains("of 2 other nodes are unreachable"),
            "{:?}",
            texts(&verdict)
        );
        assert_eq!(verdict.admits_no_clients_because(1), Some("no leader with a quorum is reachable"));
    }
}

#[test]
fn a_cause_comes_before_its_consequences_whichever_node_has_it() {
    let suffering = |node_id| {
        let findings = vec![
            Topic::Addresses.finding(Cost::Attention, "no address"),
            Topic::Disk.finding(Cost::Attention, "little space"),
            Topic::Clusterd.finding(Cost::Service, "not joined"),
            Topic::Commit.finding(Cost::Vote, "stalled"),
            Topic::Commit.finding(Cost::Protection, "broken link"),
        ];
        reporting(node_id, NodeReport { findings, ..NodeReport::default() })
    };
    for closed in 1..=3 {
        let behind_firewall = || NodeStatus { report: None, ..node(closed) };
        let nodes = [1, 2, 3].map(|id| if id == closed { behind_firewall() } else { suffering(id) });
        let verdict = Verdict::of(Evidence { has_quorum: false, ..evidence(&nodes) });
        let ids = Vec::from_iter(verdict.warnings().map(|found| &*found.id));
        assert_eq!(ids, ["sidecar", "commit", "commit", "quorum", "clusterd", "disk", "addresses"]);
        assert!(texts(&verdict)[1].ends_with("broken link"), "{verdict:#?}");
    }
}

/// Builds a node that reports a failure for each topic in `faults`. Each topic comes with a number, which is
/// stored in `Proof.faults` for the takeover step that the topic belongs to.
fn failing(node_id: u64, faults: &[(Topic, u32)]) -> NodeStatus {
    let mut report = node(node_id).report.expect("it has one");
    for (topic, faults) in faults {
        report.findings.push(topic.finding(Cost::Protection, topic.id()));
        report
            .proofs
            .iter_mut()
            .filter(|proof| proof.step() == topic.step())
            .for_each(|proof| proof.faults = *faults);
    }
    NodeStatus { report: Some(report), ..node(node_id) }
}

/// A node that reports, for each of these peers, whether it can reach the peer over the client network.
fn reaching(node_id: u64, peers: &[(u64, bool)]) -> NodeStatus {
    let smb_address = format!("192.0.2.{node_id}:445");
    let reaches = peers.iter().copied().collect();
    reporting(node_id, NodeReport { smb_address, reaches, ..NodeReport::default() })
}

#[test]
fn the_condition_follows_from_the_proofs_and_each_cause_has_one_finding() {
    use Condition::*;
    let unproved = NodeStatus {
        report: Some(NodeReport { has_samba: true, proofs: proofs()[..1].into(), ..<_>::default() }),
        ..node(2)
    };
    let drilled = NodeStatus { took_over_unix_ms: Some(0), ..standby(2) };
    let share = |id, faults| failing(id, &[(Topic::Reclaim, 0), (Topic::Share, faults)]);
    let with_address = NodeStatus { public_addresses: vec!["192.0.2.10".to_owned()], ..node(1) };
    let left = || NodeStatus { drain: Some(1), is_unhealthy: true, ..share(2, 1) };
    let unprotected = NodeStatus { drain: Some(1), ..failing(2, &[(Topic::SmbConf, 0), (Topic::Smbd, 0)]) };
    for (nodes, condition, ids) in [
        ([node(1), unproved, node(3)], Unverified, "unverified"),
        ([node(1), standby(2), voter(3)], Unverified, "standby"),
        ([node(1), drilled, voter(3)], Unverified, ""),
        ([node(1), dead(2), node(3)], NoSpare, "sidecar"),
        ([node(1), NodeStatus { drain: Some(1), ..dead(2) }, node(3)], NoSpare, ""),
        ([1, 2, 3].map(standby), NotServing, "smbd-stopped"),
        ([node(1), share(2, 1), node(3)], WouldFail, "share"),
        ([1, 2, 3].map(|id| share(id, 1)), WouldFail, "share"),
        ([share(1, 1), share(2, 2), voter(3)], WouldFail, "share"),
        ([failing(1, &[(Topic::Reach, 1)]), share(2, 9), voter(3)], WouldFail, "reach share"),
        ([node(1), failing(2, &[(Topic::Reclaim, 0)]), node(3)], WouldFail, "reclaim"),
        ([with_address, left(), node(3)], Protected, "share"),
        ([node(1), left(), node(3)], WouldFail, "share"),
        ([node(1), unprotected, node(3)], WouldFail, "smbd"),
        (
            [failing(1, &[(Topic::Reach, 1), (Topic::Share, 1)]), share(2, 1), voter(3)],
            WouldFail,
            "reach share",
        ),
        // In the next two cases, node 2 is cut off from the client network.
        (
            [reaching(1, &[(2, false), (3, true)]), reaching(2, &[]), reaching(3, &[(1, true), (2, false)])],
            WouldFail,
            "network",
        ),
        ([reaching(1, &[(2, false)]), reaching(2, &[(1, true)]), voter(3)], WouldFail, "network"),
        ([reaching(1, &[(2, false)]), reaching(2, &[]), reaching(3, &[(2, true)])], Protected, ""),
        (
            [failing(1, &[(Topic::Monitor, 1)]), failing(2, &[(Topic::Reclaim, 0)]), voter(3)],
            WouldFail,
            "monitor reclaim",
        ),
        ([failing(1, &[(Topic::Monitor, 1)]), node(2), voter(3)], WouldFail, "monitor"),
    ] {
        let verdict = judge(&nodes);
        let found = Vec::from_iter(verdict.warnings().map(|found| &*found.id)).join(" ");
        assert_eq!((verdict.condition, &*found), (condition, ids), "{verdict:#?}");
    }
}

#[test]
fn a_share_that_fails_on_all_nodes_hides_no_other_one() {
    let finding = Finding { node_ids: vec![3], ..Topic::Share.finding(Cost::Protection, "it differs") };
    let differences = [Difference {
        nodes: [1, 2, 3].into(),
        finding,
        absent: Some("other".to_owned()),
        ..Difference::default()
    }];
    let nodes = [1, 2, 3].map(|id| failing(id, &[(Topic::Share, 1)]));
    let verdict = Verdict::of(Evidence { differences: &differences, ..evidence(&nodes) });
    assert_eq!(texts(&verdict), ["node 1, node 2, node 3: share", "it differs"]);
}

#[test]
fn a_finding_about_one_handle_or_one_share_leaves_the_others_protected() {
    for topic in [Topic::Handle, Topic::LocalShare] {
        let report =
            NodeReport { findings: vec![topic.finding(Cost::Attention, "it")], ..NodeReport::default() };
        let verdict = judge(&[node(1), reporting(2, report), voter(3)]);
        assert_eq!((verdict.condition, verdict.is_protected()), (Condition::Protected, false));
        assert!(verdict.nodes[1].can_take_over && verdict.summary().contains("except those"));
    }
}

#[test]
fn a_new_user_is_unverified_until_it_was_tried_and_prevents_no_drain() {
    let report =
        NodeReport { findings: vec![Topic::Untried.finding(Cost::Attention, "it")], ..NodeReport::default() };
    let verdict = judge(&[node(1), reporting(2, report), voter(3)]);
    assert_eq!((verdict.condition, verdict.nodes[1].can_take_over), (Condition::Unverified, true));
}

#[test]
fn a_node_that_could_take_over_gets_clients_only_if_it_would_admit_them() {
    let serving = || NodeStatus { serves_shares: true, ..node(1) };
    let with_address = NodeStatus { public_addresses: vec!["192.0.2.10".to_owned()], ..node(2) };
    for (first, second, can_take_over, admits_clients) in [
        (node(1), node(2), true, true),
        (serving(), node(2), true, false),
        (serving(), with_address, true, true),
        (NodeStatus { drain: Some(1), ..serving() }, node(2), true, true),
        (node(1), standby(2), true, false),
        (node(1), NodeStatus { drain: Some(1), ..node(2) }, false, false),
        (node(1), NodeStatus { is_unhealthy: true, ..node(2) }, false, false),
        (node(1), voter(2), false, false),
    ] {
        let second = judge(&[first, second, node(3)]).nodes.swap_remove(1);
        assert_eq!(
            (second.can_take_over, second.admits_clients),
            (can_take_over, admits_clients),
            "{second:#?}"
        );
    }
}
