//! Cluster health, derived from the node statuses: whether opens are protected, and the warnings.

use std::time::Duration;

use proto::pb::ops::v1 as pb;

/// Warning threshold for free space in the data directory. The log takes about 300 MiB while a peer lags, and
/// the stored copies of a large state 128 MiB.
const DISK_FREE_MIN: u64 = 512 * 1024 * 1024;

/// Maximum lag in entries for a healthy node. A node that is catching up cannot help to commit. Reports from
/// busy nodes differ by less.
const BEHIND_MAX: u64 = 10_000;

/// The health of the cluster.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Health {
    /// See `StatusResponse.is_protected`.
    pub(crate) is_protected: bool,
    /// See `StatusResponse.failure_tolerance`.
    pub(crate) failure_tolerance: u32,
    /// What needs attention, one sentence each.
    pub(super) warnings: Vec<String>,
}

impl Health {
    /// Evaluates the nodes as the responding node sees them. Only that node's report must be present.
    pub(crate) fn of(nodes: &[pb::NodeStatus], has_quorum: bool, disk_sync_max: Duration) -> Self {
        let mut warnings = Vec::new();
        if !has_quorum {
            let silent = nodes.iter().filter(|node| !node.is_reachable).count();
            warnings.push(format!(
                "no leader with a quorum is reachable ({silent} of {} other nodes are unreachable): no handle is granted, and the data here may be stale",
                nodes.len() - 1
            ));
        }
        nodes.iter().for_each(|node| warn_of(node, disk_sync_max, &mut warnings));
        let configured = |node: &pb::NodeStatus| Some((node.node_id, node.report.clone()?.public_addresses));
        let mut configured = nodes.iter().filter_map(configured);
        if let Some((first, addresses)) = configured.next()
            && let Some((other, _)) = configured.find(|(_, others)| *others != addresses)
        {
            warnings.push(format!(
                "the configuration files of node {first} and node {other} have different public addresses: make [cluster] public_addresses the same everywhere, and restart the sidecars"
            ));
        }
        let applied = |node: &pb::NodeStatus| node.report.as_ref()?.applied_index;
        let newest = nodes.iter().filter_map(applied).max().unwrap_or_default();
        let is_behind =
            |node: &pb::NodeStatus| applied(node).is_some_and(|index| newest - index > BEHIND_MAX);
        for node in nodes.iter().filter(|node| participates(node) && is_behind(node)) {
            warnings.push(format!(
                "node {} is still catching up: wait before you stop another node",
                node.node_id
            ));
        }
        let healthy: Vec<_> = nodes
            .iter()
            .filter(|node| {
                participates(node)
                    && !is_behind(node)
                    && !node.report.as_ref().is_some_and(|report| report.is_learner)
            })
            .collect();
        let majority = nodes.len() / 2 + 1;
        let failure_tolerance = match (has_quorum, healthy.len().saturating_sub(majority)) {
            (false, _) | (_, 0) => 0,
            (true, spare) => {
                let serving: Vec<_> = healthy.iter().filter(|node| can_serve(node)).collect();
                if let [alone] = serving[..] {
                    warnings.push(format!(
                        "no node can take over from node {}: if it fails, its clients lose their handles",
                        alone.node_id
                    ));
                }
                // Without any SMB service there is no handle to lose.
                if serving.is_empty() { spare } else { spare.min(serving.len() - 1) }
            }
        };
        let has_problems =
            |node: &pb::NodeStatus| node.report.as_ref().is_some_and(|report| !report.problems.is_empty());
        Self {
            is_protected: failure_tolerance > 0 && !nodes.iter().any(has_problems),
            failure_tolerance: u32::try_from(failure_tolerance).unwrap_or(u32::MAX),
            warnings,
        }
    }
}

/// Whether the sidecar of the node votes.
pub(super) fn participates(node: &pb::NodeStatus) -> bool {
    node.is_reachable && node.report.as_ref().is_none_or(|report| report.recovering.is_none())
}

/// Whether clients can connect to the node, now or when its SMB service is started.
pub(super) fn can_serve(node: &pb::NodeStatus) -> bool {
    let has_service =
        node.up || node.report.as_ref().map_or(node.incarnation != 0, |report| report.has_samba);
    has_service && node.drain.is_none()
}

fn warn_of(node: &pb::NodeStatus, disk_sync_max: Duration, warnings: &mut Vec<String>) {
    let id = node.node_id;
    if let Some(reason) = &node.refusal_reason {
        return warnings.push(format!("node {id} refuses this node: {reason}"));
    }
    if !node.is_reachable {
        let since = match node.silent_for_ms {
            Some(ms) => format!("has not answered for {}.{} s", ms / 1000, ms % 1000 / 100),
            None => "has not answered since this one was started".to_owned(),
        };
        return warnings.push(format!(
            "the sidecar of node {id} {since}: check that its machine is up and the port is reachable"
        ));
    }
    let sync = Duration::from_micros(node.sync_us);
    if sync > disk_sync_max / 2 {
        warnings.push(format!(
            "the disk of node {id} is slow: a sync of the log took {} ms, and disk_sync_max_ms is {}; every durable open waits for such syncs",
            sync.as_millis(),
            disk_sync_max.as_millis()
        ));
    }
    let Some(report) = &node.report else { return };
    let problems = report.recovering.iter().chain(&report.problems).chain(&report.warnings);
    warnings.extend(problems.map(|problem| format!("node {id}: {problem}")));
    if report.disk_bytes != 0 && report.disk_free_bytes < DISK_FREE_MIN {
        warnings.push(format!(
            "node {id} has only {} MiB left for its data directory: the sidecar exits when the disk is full",
            report.disk_free_bytes >> 20
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SYNC_MAX: Duration = Duration::from_millis(100);

    /// A healthy node with a Samba.
    fn node(node_id: u64) -> pb::NodeStatus {
        let report = pb::NodeReport { has_samba: true, ..pb::NodeReport::default() };
        let report = Some(report);
        pb::NodeStatus { node_id, is_reachable: true, incarnation: 1, up: true, report, ..Default::default() }
    }

    fn voter(node_id: u64) -> pb::NodeStatus {
        pb::NodeStatus { incarnation: 0, up: false, report: Some(pb::NodeReport::default()), ..node(node_id) }
    }

    fn silent(node_id: u64) -> pb::NodeStatus {
        pb::NodeStatus { is_reachable: false, silent_for_ms: Some(12_340), report: None, ..node(node_id) }
    }

    fn judge(nodes: &[pb::NodeStatus]) -> Health {
        Health::of(nodes, true, SYNC_MAX)
    }

    #[test]
    fn a_healthy_cluster_survives_the_failure_of_a_minority() {
        let healthy =
            |failure_tolerance| Health { is_protected: true, failure_tolerance, warnings: Vec::new() };
        assert_eq!(judge(&[1, 2, 3].map(node)), healthy(1));
        assert_eq!(judge(&[1, 2, 3, 4, 5].map(node)), healthy(2));
        assert_eq!(judge(&[node(1), node(2), voter(3)]), healthy(1));
        assert_eq!(judge(&[1, 2, 3].map(voter)), healthy(1), "no SMB service was started yet");
        let mut standby = node(2);
        standby.up = false;
        assert_eq!(judge(&[node(1), standby, voter(3)]), healthy(1), "its smbd starts when node 1 fails");
    }

    #[test]
    fn a_silent_node_leaves_nothing_to_fail() {
        let health = judge(&[node(1), node(2), silent(3)]);
        assert_eq!((health.is_protected, health.failure_tolerance), (false, 0));
        assert!(health.warnings[0].contains("node 3 has not answered for 12.3 s"), "{:?}", health.warnings);
    }

    #[test]
    fn a_node_without_the_newest_changes_protects_nothing() {
        let has_applied = |id, index| {
            let mut node = node(id);
            node.report.as_mut().expect("it has one").applied_index = Some(index);
            node
        };
        let judge_last =
            |index| judge(&[has_applied(1, 50_000), has_applied(2, 49_990), has_applied(3, index)]);
        assert!(judge_last(50_000 - BEHIND_MAX).is_protected);
        let health = judge_last(7);
        assert_eq!((health.is_protected, health.failure_tolerance), (false, 0));
        assert!(health.warnings[0].contains("node 3 is still catching up"), "{:?}", health.warnings);
    }

    #[test]
    fn votes_alone_protect_nothing_if_no_other_node_can_serve() {
        let health = judge(&[node(1), voter(2), voter(3)]);
        assert_eq!((health.is_protected, health.failure_tolerance), (false, 0));
        assert!(health.warnings[0].contains("take over from node 1"), "{:?}", health.warnings);
        let drained = pb::NodeStatus { drain: Some(7), ..node(2) };
        let health = judge(&[node(1), drained, voter(3)]);
        assert_eq!((health.is_protected, health.failure_tolerance), (false, 0));
        assert!(health.warnings[0].contains("take over from node 1"), "{:?}", health.warnings);
        let health = judge(&[node(1), silent(2), voter(3), voter(4), voter(5)]);
        assert_eq!((health.is_protected, health.failure_tolerance), (false, 0));
    }

    #[test]
    fn a_problem_of_any_node_is_reported() {
        let report = |report| pb::NodeStatus { report: Some(report), ..node(2) };
        let problem =
            report(pb::NodeReport { problems: vec!["smbd runs alone".to_owned()], ..Default::default() });
        let recovering =
            report(pb::NodeReport { recovering: Some("it waits".to_owned()), ..Default::default() });
        let full =
            report(pb::NodeReport { disk_bytes: 1 << 40, disk_free_bytes: 1 << 20, ..Default::default() });
        let slow = pb::NodeStatus { sync_us: 70_000, ..node(2) };
        let other_addresses =
            report(pb::NodeReport { public_addresses: "192.0.2.10".to_owned(), ..Default::default() });
        let refused = pb::NodeStatus { refusal_reason: Some("it differs".to_owned()), ..silent(2) };
        for (second, is_protected, warning) in [
            (problem, false, "node 2: smbd runs alone"),
            (recovering, false, "node 2: it waits"),
            (full, true, "node 2 has only 1 MiB left"),
            (slow, true, "the disk of node 2 is slow: a sync of the log took 70 ms"),
            (refused, false, "node 2 refuses this node: it differs"),
            (other_addresses, true, "the configuration files of node 1 and node 2 have different public"),
        ] {
            let health = judge(&[node(1), second, node(3)]);
            assert_eq!(health.is_protected, is_protected, "{warning}");
            assert!(health.warnings[0].starts_with(warning), "{:?}", health.warnings);
            assert_eq!(health.warnings.len(), 1, "{:?}", health.warnings);
        }
    }

    #[test]
    fn without_a_majority_nothing_is_protected() {
        let health = Health::of(&[node(1), silent(2), silent(3)], false, SYNC_MAX);
        assert_eq!((health.is_protected, health.failure_tolerance), (false, 0));
        assert!(health.warnings[0].contains("2 of 2 other nodes are unreachable"), "{:?}", health.warnings);
        assert!(!Health::of(&[1, 2, 3].map(node), false, SYNC_MAX).is_protected);
    }
}
