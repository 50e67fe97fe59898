//! Collects the findings of all nodes, and chooses those that the status shows.
//!
//! [`gather`] returns the findings from which the table is filled in. [`shown`] adds those that only explain
//! the result, and hides the consequences of other findings. It has no influence on the verdict.

use std::collections::BTreeSet;
use std::time::Duration;

use proto::pb::ops::v1::{Awaited, Condition, Finding, Level, Obligation, Standing, Wait};
use statedb::Site;

use crate::draft::{self, Draft};
use crate::evidence::Evidence;
use crate::facts::Difference;
use crate::fitness::Judged;
use crate::node::Node;
use crate::obligations::{self, Row};
use crate::topic::{Effect, Topic};
use crate::{report, waits};

/// The status warns if the data directory has less free space than this. The Raft log can take about 300 MiB
/// while a peer lags behind, and the stored copies of a large replicated state take another 128 MiB.
const DISK_FREE_MIN: u64 = 512 * 1024 * 1024;

/// The maximum number of log entries by which a node may lag behind. A node that lags further counts as still
/// catching up, and therefore as unable to help with commits. Healthy nodes stay within this limit even under
/// load.
const BEHIND_MAX: u64 = 10_000;

/// A node whose median response time reaches this value is reported as slow. Normal times are 1 to 5 ms.
const SLOW_RESPONSE_MS: u64 = 250;

/// The maximum tolerated difference between the clocks of two file servers. With a larger difference, a
/// file's change time can lie in the future for one of them. When a client reclaims a handle there, the
/// server may then fail to notice that another program has modified the file.
const CLOCKS_APART_MAX_MS: u64 = 2_000;

/// How long a successful takeover by a standby node counts as proof that the standby can take over: 30 days.
/// During this time, the status does not warn that a takeover by this standby is unverified.
const DRILL_COUNTS_FOR_MS: u64 = 30 * 24 * 3_600_000;

/// The obligations that build on each other. A node's first failure among them may cause its later ones.
const CHAIN: &[Obligation] = &[
    Obligation::Service,
    Obligation::Reach,
    Obligation::Network,
    Obligation::Logon,
    Obligation::Admission,
    Obligation::Storage,
    Obligation::Share,
    Obligation::Match,
    Obligation::Durable,
    Obligation::Reclaim,
];

/// The findings of all nodes, and those that follow from comparing the nodes.
pub(crate) fn gather(evidence: &Evidence<'_>) -> Vec<Finding> {
    let nodes = &evidence.nodes;
    let mut all = Vec::from_iter((!evidence.has_quorum).then(|| Draft::complete(without_quorum(nodes))));
    let newest =
        nodes.iter().filter_map(|node| node.report.as_ref()?.applied_index).max().unwrap_or_default();
    for node in nodes {
        all.extend(findings_about(node, newest, evidence.disk_sync_max));
    }
    add_unreached(nodes, &mut all);
    add_differences(evidence, &mut all);
    for node in nodes {
        add_standby(node, evidence, &mut all);
        all.extend(why_drained(node).map(|found| Draft::naming(node.node_id, found)));
        all.extend(about_remediation(node));
        all.extend(crate::addresses::unverified(node, nodes).map(|found| Draft::about(node.node_id, found)));
    }
    // A standby does not have the storage mounted. So if every file server is a standby, the storage may be
    // mounted nowhere. Warn about each standby then, even if it has recently taken over successfully.
    let standbys = Vec::from_iter(all.iter_mut().filter(|draft| Topic::Standby.is_of(&draft.finding)));
    if standbys.len() == nodes.iter().filter(|node| node.is_file_server() && !node.is_remote).count() {
        standbys.into_iter().for_each(|draft| draft.finding.set_level(Level::Warning));
    }
    all.extend(clocks_apart(nodes).map(Draft::complete));
    let mut all = sorted(draft::merged(all));
    explain(evidence.differences, &mut all);
    sorted(all)
}

/// The findings that the status shows. `waits` are those that clients feel.
pub(crate) fn shown(
    evidence: &Evidence<'_>,
    nodes: &[Judged],
    all: &[Finding],
    rows: &[Row<'_>],
    waits: &[Wait],
    condition: Condition,
) -> Vec<Finding> {
    let mut shown = all.to_vec();
    if !evidence.has_quorum {
        // Without a lease, `smbd` answers nothing.
        let symptoms = [Topic::Reach, Topic::Full, Topic::Network, Topic::Unverified, Topic::Untried];
        shown.retain(|found| !symptoms.iter().any(|topic| topic.is_of(found)));
        return without_consequences(shown);
    }
    // What is wrong with a node that has only delayed copies fails no client.
    let has_only_copies = |id: &u64| {
        evidence.nodes.iter().any(|it| it.node_id == *id && it.is_remote)
            && rows.iter().all(|it| it.site.0 != *id)
    };
    for found in shown.iter_mut().filter(|found| Effect::of(found).refutes(&obligations::ALL[2..])) {
        if !found.node_ids.is_empty() && found.node_ids.iter().all(has_only_copies) {
            found.set_level(Level::Warning);
        }
    }
    let unexplained = nodes.iter().enumerate().filter_map(|(index, node)| {
        let found = why_unproved(node, evidence, rows.iter().map(|row| (row, row.cells[index])))?;
        let explains = |other: &Finding| other.id == found.id && node.is_concerned_by(other);
        (!all.iter().any(explains)).then(|| Draft::about(node.node_id, found))
    });
    shown.extend(draft::merged(unexplained.collect()));
    let is_shown = |wait: &&Wait| waits.contains(wait) || wait.awaited() == Awaited::Fence;
    shown.extend(evidence.waits.iter().filter(is_shown).map(|wait| about_wait(wait, waits.contains(wait))));
    let free = evidence.addresses.iter().filter(|address| address.holder.is_none());
    let free = Vec::from_iter(free.map(|address| address.address.as_str())).join(", ");
    if !free.is_empty() && evidence.nodes.iter().any(|it| it.up && it.drain.is_none() && !it.is_remote) {
        let text = format!("clients cannot connect to {free}: no node has taken this public address");
        shown.push(Topic::Addresses.finding(text));
    }
    shown.extend(crate::addresses::findings(evidence));
    if condition == Condition::NoSpare {
        shown.extend(without_spare(nodes, evidence.majority()));
        shown.extend(rows.iter().filter(|row| row.site != Site::MAIN).map(|Row { share, site, .. }| {
            Topic::Spare
                .in_shares([share], format!("only {site} can serve share {share}, until it is moved back"))
        }));
    }
    let mut shown = without_consequences(sorted(shown));
    // A fault of a share that nobody uses must not push down one that hurts users.
    let spares_users =
        |found: &Finding| !found.shares.is_empty() && !found.shares.iter().any(|it| evidence.is_used(it));
    shown.sort_by_cached_key(|found| {
        (found.level() != Level::Failure, found.level() == Level::Failure && spares_users(found))
    });
    shown
}

/// Gives each finding its level. Failures come first, and within each group causes come before their
/// consequences, whichever node has reported them.
fn sorted(mut all: Vec<Finding>) -> Vec<Finding> {
    for found in all.iter_mut().filter(|found| found.level() == Level::Unspecified) {
        found.set_level(match Effect::of(found) {
            Effect::Refutes(_) => Level::Failure,
            Effect::Note => Level::Note,
            Effect::Untried(_) | Effect::Standby(_) | Effect::Warning => Level::Warning,
        });
    }
    all.sort_by_key(|found| (found.level() != Level::Failure, Topic::named(&found.id)));
    all
}

/// Removes the findings that merely follow from an earlier failure on the same nodes and in the same shares.
pub(crate) fn without_consequences(all: Vec<Finding>) -> Vec<Finding> {
    let is_in_chain = |found: &Finding| Effect::of(found).refutes(CHAIN);
    let with_shares = |found: &Finding| (found.clone(), BTreeSet::from_iter(found.shares.iter().cloned()));
    // A differing access rule may be harmless to the open handles, so it must not hide that it costs one.
    let may_cause = |found: &&Finding| is_in_chain(found) && !Topic::Access.is_of(found);
    let causes = Vec::from_iter(all.iter().filter(may_cause).map(with_shares));
    let is_consequence = |found: &Finding| {
        let is_doubt = [Topic::Unverified, Topic::Untried, Topic::Stopped].iter().any(|it| it.is_of(found));
        let causes_it = |(cause, shares): &&(Finding, BTreeSet<String>)| {
            let covers = || !found.shares.is_empty() && found.shares.iter().all(|it| shares.contains(it));
            // What may be harmless must not hide what is not.
            let is_earlier =
                Topic::named(&cause.id) < Topic::named(&found.id) && (found.is_doubt || !cause.is_doubt);
            (is_doubt || is_earlier) && (shares.is_empty() || covers())
        };
        let has_cause =
            |node| causes.iter().filter(causes_it).any(|(cause, _)| cause.node_ids.contains(node));
        // A wrong option has been read, and stays wrong when the earlier failure is gone.
        let may_follow = is_in_chain(found) && !Topic::SambaOptions.is_of(found);
        (is_doubt || may_follow) && !found.node_ids.is_empty() && found.node_ids.iter().all(has_cause)
    };
    all.into_iter().filter(|found| !is_consequence(found)).collect()
}

/// Adds a finding for each node whose SMB addresses cannot be reached from any of its peers.
fn add_unreached(nodes: &[Node], all: &mut Vec<Draft>) {
    let listening = || {
        let reports = nodes.iter().filter_map(|node| Some((node.node_id, node.report.as_ref()?)));
        reports.filter(|(_, report)| !report.smb_address.is_empty())
    };
    for (id, report) in listening() {
        if listening().filter_map(|(_, peer)| peer.reaches.get(&id)).max() == Some(&false) {
            let public = String::from_iter(report.settled_addresses.iter().map(|it| format!(" or to {it}")));
            let text = format!(
                "no other node can connect to {}{public}: check its firewall, its MTU, and its port of the switch",
                report.smb_address
            );
            // A firewall that admits only clients looks the same.
            all.push(Draft::about(id, Finding { is_doubt: true, ..Topic::Network.finding(text) }));
        }
    }
}

/// Adds a finding for each difference between the nodes. If the storage is mounted on one node at a time, a
/// node that sees only an empty directory is reported as a standby rather than as faulty.
fn add_differences(evidence: &Evidence<'_>, all: &mut Vec<Draft>) {
    for difference in evidence.differences.iter().filter(|found| Effect::of(&found.finding) != Effect::Note) {
        let mut finding = difference.finding_that_prefers(|share| evidence.is_used(share));
        if difference.is_of_smb_conf && evidence.awaits_readings {
            let text = "the shares have changed, and not all nodes have read them again yet";
            finding =
                Finding { node_ids: finding.node_ids, ..Topic::Untried.in_shares(finding.shares, text) };
        }
        for node in evidence.nodes.iter().filter(|node| node.is_concerned_by(&difference.finding)) {
            let id = node.node_id;
            if let Some(share) = &difference.absent
                && node.opens == 0
                && node.report.as_ref().is_some_and(|report| report.storage_moves)
            {
                let text = format!("it lacks the storage of share {share}");
                all.push(Draft::about(id, Topic::Standby.in_shares(&difference.subjects, text)));
                finding.node_ids.retain(|other| *other != id);
            }
        }
        if !finding.node_ids.is_empty() {
            all.push(Draft::complete(finding));
        }
    }
}

/// For each difference between the nodes' settings, looks for a failure that the difference may have caused.
/// Appends the difference to the text of that failure, as a possible cause, or else adds it as a note.
///
/// A standby cannot rehearse a takeover, so it cannot show that the difference is harmless. The difference
/// itself is then a failure.
fn explain(differences: &[Difference], all: &mut Vec<Finding>) {
    for Difference { finding, nodes, .. } in
        differences.iter().filter(|difference| Effect::of(&difference.finding) == Effect::Note)
    {
        let shares = BTreeSet::from_iter(&finding.shares);
        let is_near = |found: &Finding| {
            let is_apart = !found.shares.is_empty()
                && !finding.shares.is_empty()
                && !found.shares.iter().any(|share| shares.contains(share));
            !is_apart && found.node_ids.iter().any(|node| nodes.contains(node))
        };
        if all.iter().any(|found| is_near(found) && Topic::Standby.is_of(found)) {
            all.push(Finding { id: Topic::SambaOptions.id().into(), ..finding.clone() });
            continue;
        }
        match all.iter_mut().find(|found| Effect::of(found).refutes(CHAIN) && is_near(found)) {
            Some(failure) => failure.text += &format!(". A possible cause: {}", finding.text),
            None => all.push(finding.clone()),
        }
    }
}

/// Replaces a node's findings about missing storage with one that says when its takeover has last worked.
/// Adds such a finding, or a warning, if its `smbd` is stopped.
fn add_standby(node: &Node, evidence: &Evidence<'_>, all: &mut Vec<Draft>) {
    let is_own =
        |draft: &Draft, topic: Topic| node.is_concerned_by(&draft.finding) && topic.is_of(&draft.finding);
    let lacks =
        Vec::from_iter(all.extract_if(.., |draft| is_own(draft, Topic::Standby)).map(|it| it.finding));
    let is_stopped = !node.up && node.has_reported() && node.has_samba();
    let why = match lacks.last() {
        _ if node.drain.is_some() || (node.is_remote && !is_stopped) => return,
        _ if node.is_remote => {
            let text =
                "no share can move there, because no smbd is connected to its sidecar: see the log of smbd";
            return all.push(Draft::about(node.node_id, Topic::Stopped.finding(text)));
        }
        Some(found) => &found.text,
        None if is_stopped && evidence.needs_smbd() => {
            let text = "it cannot take clients over, because no smbd is connected to its sidecar: see the log of smbd";
            return all.push(Draft::about(node.node_id, Topic::Stopped.finding(text)));
        }
        None if is_stopped => "its smbd is stopped",
        None => return,
    };
    // The hook may need what the node gets only when it takes over.
    for draft in all.iter_mut().filter(|draft| is_own(draft, Topic::Monitor)) {
        draft.finding.id = Topic::Untried.id().into();
    }
    let is_partial = lacks.iter().all(|found| !found.shares.is_empty());
    let shares = lacks.iter().flat_map(|found| &found.shares).filter(|_| is_partial);
    let is_proved = |share| node.report.as_ref().is_some_and(|it| it.standby_shares.contains(share));
    if node.up && is_partial && shares.clone().all(is_proved) {
        let mut found = Topic::Standby.in_shares(shares, "it is the standby, and can take the volume over");
        found.set_level(Level::Note);
        return all.push(Draft::about(node.node_id, found));
    }
    let took_over_at = node.took_over_unix_ms;
    let date = took_over_at.and_then(|at| chrono::DateTime::from_timestamp_millis(at.cast_signed()));
    let last = date.map_or("is not known to have worked: `holdfast drill` proves it".to_owned(), |time| {
        format!("last worked on {}: repeat `holdfast drill` once a month", time.date_naive())
    });
    let text = format!("{why}, so it counts as a standby, whose takeover {last}");
    let mut found = Topic::Standby.in_shares(shares, text);
    if took_over_at.is_some_and(|at| evidence.unix_ms.saturating_sub(at) < DRILL_COUNTS_FOR_MS) {
        found.set_level(Level::Note);
    }
    all.push(Draft::about(node.node_id, found));
}

/// Names what a node in service has not proved, and has no excuse for.
fn why_unproved<'a>(
    node: &Judged,
    evidence: &Evidence<'_>,
    cells: impl Iterator<Item = (&'a Row<'a>, obligations::Cells)>,
) -> Option<Finding> {
    if !node.has_reported() || node.is_out_of_service(evidence.moves_addresses()) {
        return None;
    }
    if let Some(check) = obligations::missing_check(node, &node.cells) {
        let is_starting = "it is still starting: if that lasts, see the log of its sidecar";
        return Some(match obligations::has_started(node) {
            true => report::unproved(check),
            false => Topic::Unverified.finding(is_starting),
        });
    }
    if node.cells.worst(&[Obligation::Network]) == Standing::Untried {
        let text = "no other file server has connected to its SMB port yet: if that lasts, admit them in its firewall";
        return Some(Topic::Untried.finding(text));
    }
    let is_untried = |(row, cells): &(&Row<'_>, obligations::Cells)| {
        !row.is_local && cells.worst(&[Obligation::Share, Obligation::Reclaim]) == Standing::Untried
    };
    let untried =
        Vec::from_iter(cells.filter(is_untried).map(|(row, _)| &row.share).filter(|it| !it.is_empty()));
    let text = format!("it has not rehearsed the takeover of share {} yet", untried.first()?);
    Some(Topic::Untried.in_shares(untried, text))
}

fn about_wait(wait: &Wait, is_felt: bool) -> Finding {
    let advice = match (wait.awaited(), wait.node_id) {
        (Awaited::Fence, Some(id)) => {
            &format!("see `holdfast events`, or switch it off and run `holdfast nodes confirm-fence {id}`")
        }
        _ => "`holdfast failovers show` has the steps so far",
    };
    let who = match wait.node_id.filter(|_| !is_felt) {
        Some(id) => format!("node {id} has no clients, but waits"),
        None => format!("{} wait", waits::who_waits(wait)),
    };
    Topic::Failover.finding(format!("{who} {}: {advice}", waits::awaited(wait)))
}

/// Returns a finding if enough nodes vote, but only one can serve clients. It is a mere note if some node is
/// drained, cannot vote, or has no running `smbd`, because other findings say so.
fn without_spare(nodes: &[Judged], majority: usize) -> Option<Finding> {
    let [alone] = Vec::from_iter(nodes.iter().filter(|node| node.fitness.can_take_over))[..] else {
        return None;
    };
    let id = alone.node_id;
    let text = format!("no node can take over from node {id}: if it fails, its clients lose their handles");
    let mut found = Topic::Spare.finding(text);
    if !nodes
        .iter()
        .all(|node| node.fitness.votes && node.drain.is_none() && node.is_file_server() == node.up)
    {
        found.set_level(Level::Note);
    }
    (nodes.iter().filter(|node| node.fitness.votes).count() > majority).then_some(found)
}

fn without_quorum(nodes: &[Node]) -> Finding {
    let silent = nodes.iter().filter(|node| !node.is_reachable).count();
    let others = nodes.len().saturating_sub(1);
    Topic::Quorum.finding(format!(
        "no leader with a quorum is reachable ({silent} of {others} other nodes are unreachable): no handle is granted, and the data here may be stale; the service resumes by itself when a majority is back, which can take a minute"
    ))
}

fn why_drained(node: &Node) -> Option<Finding> {
    let id = node.node_id;
    if node.is_stopped {
        let text = format!("node {id} was stopped, and has not returned: start it, or remove it");
        return Some(Topic::NodeStopped.finding(text));
    }
    let text = format!("node {id} is drained: it gets no clients until `holdfast nodes undrain {id}`");
    node.is_in_maintenance().then(|| Topic::Drained.finding(text))
}

/// Describes what Holdfast has done about an unhealthy node, and any further step that has been postponed.
/// The underlying fault is reported separately.
fn about_remediation(node: &Node) -> Vec<Draft> {
    let id = node.node_id;
    let done = proto::convert::remediation_step(node.remedy).map(|step| {
        let reason = &node.remedy_reason;
        format!("node {id} gets no clients until it has been healthy for a while. Holdfast has taken the step \"{step}\", because {reason}")
    });
    let note = |text: String| Topic::Remediation.finding(text);
    let held_back = (!node.held_back.is_empty()).then(|| Draft::about(id, note(node.held_back.clone())));
    done.map(|text| Draft::naming(id, note(text))).into_iter().chain(held_back).collect()
}

/// The findings that a node reports, plus findings about its lag, sync time and free space. `newest` is the
/// highest applied index of any node.
fn findings_about(node: &Node, newest: u64, disk_sync_max: Duration) -> Vec<Draft> {
    let id = node.node_id;
    let Some(report) = node.report.as_ref().filter(|_| node.has_reported()) else {
        let mut found = Topic::Sidecar.finding(why_unreported(node));
        found.set_level(if node.is_in_maintenance() && !node.is_reachable {
            Level::Note
        } else {
            Level::Failure
        });
        return vec![Draft::naming(id, found)];
    };
    // winbindd and Samba's registry do not answer while a drain keeps the node's `clusterd` out.
    let is_expected = |found: &&Finding| {
        let topics = [Topic::SmbConf, Topic::SambaOptions, Topic::Winbindd, Topic::Domain];
        node.drain.is_some() && !node.up && report.has_clusterd && topics.iter().any(|it| it.is_of(found))
    };
    let reported = report.findings.iter().filter(|found| !is_expected(found));
    let reported = reported.map(|found| Finding { level: Level::Unspecified.into(), ..found.clone() });
    let mut findings = Vec::new();
    if !report.is_recovering && newest - report.applied_index.unwrap_or_default() > BEHIND_MAX {
        let text = format!("node {id} is still catching up: wait before you stop another node");
        findings.push(Topic::Commit.finding(text));
    }
    if node.response_ms >= SLOW_RESPONSE_MS {
        findings.push(Topic::Slow.finding(format!(
            "node {id} takes {} ms to answer this node, which can delay all clients: check the load and the network of both, and drain the slow one",
            node.response_ms
        )));
    }
    let sync = Duration::from_micros(node.sync_us);
    if sync > disk_sync_max / 2 {
        findings.push(Topic::Disk.finding(format!(
            "the disk of node {id} is slow: a sync of the log took {} ms, and disk_sync_max_ms is {}; every durable open waits for such syncs",
            sync.as_millis(),
            disk_sync_max.as_millis()
        )));
    }
    if report.disk_bytes != 0 && report.disk_free_bytes < DISK_FREE_MIN {
        findings.push(Topic::Disk.finding(format!(
            "node {id} has only {} MiB left for its data directory: on a full disk, new opens are not durable",
            report.disk_free_bytes >> 20
        )));
    }
    let reported = reported.map(|found| Draft::about(id, found));
    reported.chain(findings.into_iter().map(|found| Draft::naming(id, found))).collect()
}

fn why_unreported(node: &Node) -> String {
    let id = node.node_id;
    let since = match (&node.refusal_reason, node.silent_for_ms) {
        (Some(reason), _) => return format!("node {id} refuses this node: {reason}"),
        _ if node.is_reachable => {
            return format!(
                "the sidecar of node {id} sends heartbeats, but no report: check that the firewall admits TCP to {}, then its load and the MTU",
                node.address
            );
        }
        _ if node.is_joining => {
            return format!(
                "node {id} was added, and has not joined: run `holdfast join` or start the sidecar there, or remove the node"
            );
        }
        (None, Some(ms)) => format!("has not answered for {}.{} s", ms / 1000, ms % 1000 / 100),
        (None, None) => "has not answered since this one was started".to_owned(),
    };
    format!("the sidecar of node {id} {since}: check that its machine is up and the port is reachable")
}

/// Warns if the clocks of two file servers are too far apart. This does not keep either from taking over.
fn clocks_apart(nodes: &[Node]) -> Option<Finding> {
    let servers = || nodes.iter().filter(|node| node.has_reported() && node.is_file_server());
    let behind = servers().min_by_key(|node| node.clock_ahead_ms)?;
    let ahead = servers().max_by_key(|node| node.clock_ahead_ms)?;
    let apart_ms = ahead.clock_ahead_ms.abs_diff(behind.clock_ahead_ms);
    (apart_ms > CLOCKS_APART_MAX_MS).then(|| {
        let text = format!(
            "the clock of node {} is {} s ahead of that of node {}: synchronise the clocks of the file servers and of the storage (NTP)",
            ahead.node_id,
            apart_ms / 1000,
            behind.node_id
        );
        Topic::Clock.finding(text)
    })
}
