//! Implements `holdfast status`, and the lists that `holdfast shares` and `holdfast nodes` print. They all
//! show the cluster as the queried node sees it.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use health::name_of;
use proto::pb::ops::v1::{
    Cell, Finding, Level, NodeStatus, ShareStatus, StatusRequest, StatusResponse, Wait,
};
use serde_json::{Value, json};

use super::findings::Severity;
use super::names;
use super::output::{Rows, bytes, length, number_of_handles, printable, rfc3339};
use super::query::Query;
use crate::connect::Connection;

/// The maximum number of shares that `holdfast status` shows, since a site may have one share per user.
/// `holdfast shares` lists them all.
const SHARES_MAX: usize = 20;

#[derive(Debug, clap::Args)]
pub(super) struct Status {
    #[command(flatten)]
    query: Query,
    /// Also shows what each node needs in order to serve and to take over, and which of that is proved.
    #[arg(long, short)]
    verbose: bool,
}

/// Prints whether the shares are served and would fail over, how many nodes may fail, and any warnings.
pub(super) fn status(Status { query, verbose }: &Status) -> anyhow::Result<Severity> {
    let status = fetch(query)?;
    query.print([status_json(&status)], &status_text(&status, *verbose))?;
    Ok(severity(&status))
}

/// Whether an operator has to act.
pub(super) fn severity(status: &StatusResponse) -> Severity {
    match status.severity {
        0 => Severity::Ok,
        1 => Severity::Warning,
        _ => Severity::Critical,
    }
}

/// One line for each obligation, with a column for each node.
fn obligations_table(status: &StatusResponse) -> String {
    let mut table = vec![vec!["OBLIGATION".to_owned()]];
    table[0].extend(status.nodes.iter().map(|node| names::of(node.node_id)));
    let all = status.nodes.iter().flat_map(|node| &node.obligations).map(Cell::obligation);
    for obligation in BTreeSet::from_iter(all) {
        let cell = |node: &NodeStatus| match node.obligations.iter().find(|it| it.obligation() == obligation)
        {
            Some(Cell { proved_ms_ago: Some(ms), .. }) => format!("proved ({})", length(*ms)),
            cell => cell.map_or("-".to_owned(), |cell| name_of(cell.standing().as_str_name())),
        };
        table.push(
            [name_of(obligation.as_str_name())].into_iter().chain(status.nodes.iter().map(cell)).collect(),
        );
    }
    let date = |node| took_over(node).map_or("-".to_owned(), |time| time[..10].to_owned());
    table.push(["took over".to_owned()].into_iter().chain(status.nodes.iter().map(date)).collect());
    let width = |column: usize| table.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let line = |row: &Vec<String>| {
        let cells = row.iter().enumerate().map(|(column, cell)| format!("{cell:0$}  ", width(column)));
        format!("{}\n", cells.collect::<String>().trim_end())
    };
    format!("\n{}", table.iter().map(line).collect::<String>())
}

fn took_over(node: &NodeStatus) -> Option<String> {
    super::output::rfc3339(node.took_over_unix_ms?)
}

fn level(found: &Finding) -> &'static str {
    if found.level() == Level::Note { "note" } else { "warning" }
}

/// Lists the nodes.
pub(super) fn nodes(query: &Query) -> anyhow::Result<()> {
    let status = fetch(query)?;
    let text = format!("{}\ncluster id: {}", nodes_table(&status), cluster_id(&status));
    query.print(status.nodes.iter().map(|node| node_json(&status, node)), &text)
}

/// The id of the cluster, as in `node.toml`.
pub(super) fn cluster_id(status: &StatusResponse) -> String {
    format!("{:016x}", status.cluster_id)
}

/// Lists the shares, each with the verdict on it.
pub(super) fn shares(query: &Query) -> anyhow::Result<()> {
    let status = fetch(query)?;
    query.print(status.shares.iter().map(share_json), &shares_table(&status.shares))
}

/// The cluster's status, including each node's report.
pub(super) async fn fetch_from(node: &Connection) -> anyhow::Result<StatusResponse> {
    node.answer(node.ops().status(StatusRequest { with_reports: true }).await).inspect(names::learn)
}

/// Connects to the node given on the command line, and calls [`fetch_from`].
pub(super) fn fetch(query: &Query) -> anyhow::Result<StatusResponse> {
    query.ask(async |node| fetch_from(node).await)
}

pub(super) fn status_json(status: &StatusResponse) -> Value {
    let finding = |finding: &Finding| json!({ "id": finding.id, "level": level(finding), "node_ids": finding.node_ids, "shares": finding.shares, "text": finding.text });
    let wait = |wait: &Wait| {
        json!({
            "node_id": wait.node_id,
            "awaited": name_of(wait.awaited().as_str_name()),
            "lasted_ms": wait.lasted_ms,
            "holds_all": wait.holds_all,
        })
    };
    let files = status.open_files.unwrap_or_default();
    json!({
        "condition": name_of(status.condition().as_str_name()),
        "open_files": { "total": files.total, "would_survive": files.would_survive, "unverified": files.unverified },
        "waits": Vec::from_iter(status.waits.iter().map(wait)),
        "severity": severity(status) as u8,
        "findings": Vec::from_iter(status.findings.iter().map(finding)),
        "protected": status.is_protected,
        "summary": status.summary,
        "relaxed_shares": status.relaxed_shares,
        "failure_tolerance": status.failure_tolerance,
        "remediation": status.remediation,
        "has_quorum": status.has_quorum,
        "warnings": status.warnings,
        "notes": status.notes,
        "node_id": status.node_id,
        "version": status.version,
        "cluster_id": cluster_id(status),
        "cluster_version": status.cluster_version,
        "role": status.role,
        "term": status.term,
        "leader": status.leader,
        "last_log_index": status.last_log_index,
        "applied_index": status.applied_index,
        "now_ms": status.now_ms,
        "quorum_age_ms": status.quorum_age_ms,
        "opens": status.opens,
        "disconnected_opens": status.disconnected_opens,
        "deletes_pending": status.deletes_pending,
        "contradictions": status.contradictions,
        "conflicts_refused": status.conflicts_refused,
        "next_event": status.next_event,
        "nodes": status.nodes.iter().map(|node| node_json(status, node)).collect::<Vec<_>>(),
        "shares": status.shares.iter().map(share_json).collect::<Vec<_>>(),
    })
}

fn node_json(status: &StatusResponse, node: &NodeStatus) -> Value {
    let report = node.report.as_ref();
    let cell = |cell: &Cell| {
        json!({
            "obligation": name_of(cell.obligation().as_str_name()),
            "standing": name_of(cell.standing().as_str_name()),
            "proved_ago_ms": cell.proved_ms_ago,
        })
    };
    json!({
        "node_id": node.node_id,
        "name": Some(&node.name).filter(|name| !name.is_empty()),
        "address": node.address,
        "joining": node.is_joining,
        "remote": node.is_remote,
        "role": report.map(|report| &report.role),
        "sidecar": sidecar_state(node),
        "silent_for_ms": node.silent_for_ms,
        "smb_service": smb_service(status, node),
        "shares_databases": node.shares_databases,
        "ready": node.is_ready,
        "can_take_over": node.can_take_over,
        "obstacles": node.obstacles,
        "unhealthy": node.is_unhealthy,
        "admits_clients": node.admits_clients,
        "remedy": proto::convert::remediation_step(node.remedy()).map(|step| step.to_string()),
        "remedy_reason": Some(&node.remedy_reason).filter(|text| !text.is_empty()),
        "held_back": Some(&node.held_back).filter(|text| !text.is_empty()),
        "obligations": Vec::from_iter(node.obligations.iter().map(cell)),
        "took_over_at": took_over(node),
        "drained": node.drain.is_some(),
        "stopped": node.is_stopped,
        "incarnation": node.incarnation,
        "down_since_ms": node.down_since_ms,
        "opens": node.opens,
        "public_addresses": node.public_addresses,
        "version": report.map(|report| &report.version),
        "lag": lag(status, node),
        "sync_us": node.sync_us,
        "disk_bytes": report.map(|report| report.disk_bytes),
        "disk_free_bytes": report.map(|report| report.disk_free_bytes),
    })
}

fn share_json(share: &ShareStatus) -> Value {
    let placement = share.placement.clone().unwrap_or_default();
    let remote = |site: u64| Some(site).filter(|site| *site != statedb::Site::MAIN.0);
    let copy = |it: &proto::pb::smb::v1::SiteCopy| {
        let copy = it.copy.unwrap_or_default();
        json!({
            "remote_node_id": remote(it.site),
            "synced": copy.synced_unix_ms.map(rfc3339),
            "replaceable": copy.is_replaceable,
        })
    };
    json!({
        "share": share.share,
        "node_id": share.owner.map(|owner| owner.node_id),
        "incarnation": share.owner.map(|owner| owner.incarnation),
        "node_ids": share.node_ids,
        "service": name_of(share.service().as_str_name()),
        "outlook": name_of(share.outlook().as_str_name()),
        "opens": share.opens,
        "would_survive": share.would_survive,
        "remote_node_id": remote(placement.site),
        "copies": Vec::from_iter(placement.copies.iter().map(copy)),
    })
}

/// The state of a node's sidecar, as the responding node sees it.
fn sidecar_state(node: &NodeStatus) -> &'static str {
    match &node.report {
        _ if node.refusal_reason.is_some() => "refusing",
        _ if !node.is_reachable => "unreachable",
        Some(report) if report.is_recovering => "recovering",
        Some(_) => "reachable",
        // The node's heartbeats arrive, but the request for its report has timed out.
        None => "unresponsive",
    }
}

/// The role of a node in Raft, or what is wrong with its sidecar.
fn sidecar(node: &NodeStatus) -> String {
    match (sidecar_state(node), node.silent_for_ms, &node.report) {
        ("reachable", _, Some(report)) => printable(&report.role),
        ("unreachable", Some(ms), _) => format!("unreachable {}", length(ms)),
        (state, _, _) => state.to_owned(),
    }
}

fn smb_service(status: &StatusResponse, node: &NodeStatus) -> &'static str {
    let has_samba = node.report.as_ref().map(|report| report.has_samba);
    match (node.up, node.incarnation) {
        // `up` may be out of date if there is no quorum, because the `NodeDown` command that would clear it
        // cannot be committed.
        (true, _) if !status.has_quorum => "unknown",
        (true, _) => "up",
        (false, 0) if has_samba == Some(false) => "only votes",
        (false, 0) => "never seen",
        (false, _) => "down",
    }
}

/// How many entries of the log a node has not applied yet.
fn lag(status: &StatusResponse, node: &NodeStatus) -> Option<u64> {
    let applied = |node: &NodeStatus| node.report.as_ref().and_then(|report| report.applied_index);
    let newest = status.nodes.iter().filter_map(applied).max()?;
    Some(newest - applied(node)?)
}

/// A two-line summary: protection and failure tolerance, then handles and leader.
fn headline(status: &StatusResponse) -> String {
    let verdict = printable(&status.summary);
    let leader =
        status.leader.map_or("no leader".to_owned(), |leader| format!("leader {}", names::of(leader)));
    format!(
        "{verdict}\n{}, {} of them disconnected; {leader}, as {} sees it\n",
        number_of_handles(status.opens),
        status.disconnected_opens,
        names::of(status.node_id),
    )
}

/// Says how the last drill or failover went. A success is not mentioned once a later one has lost handles.
fn last_failover(status: &StatusResponse) -> Option<String> {
    let worked_at = status.nodes.iter().filter_map(|node| node.took_over_unix_ms).max();
    let lost_at = status.nodes.iter().filter_map(|node| node.lost_handles_unix_ms).max();
    let time = super::output::rfc3339(worked_at.max(lost_at)?)?;
    let date = &time[..10];
    Some(match lost_at >= worked_at {
        true => {
            format!("\nThe last drill or failover, on {date}, has lost handles: see `holdfast failovers`.\n")
        }
        false => format!("\nThe last drill or failover without a loss was on {date}.\n"),
    })
}

fn status_text(status: &StatusResponse, is_verbose: bool) -> String {
    let mut text = format!("{}\n{}", headline(status), nodes_table(status));
    text.extend(is_verbose.then(|| obligations_table(status)));
    text.extend(last_failover(status));
    let failover_ms = status.nodes.iter().filter_map(|node| node.report.as_ref()?.failover_ms).max();
    text.extend(
        failover_ms.map(|ms| format!("\nAfter a death, clients would wait about {} s.\n", ms.div_ceil(1000))),
    );
    let members: Vec<_> = status
        .nodes
        .iter()
        .filter(|node| node.shares_databases)
        .map(|node| names::of(node.node_id))
        .collect();
    if !members.is_empty() {
        text += &format!("\nSamba's databases are shared by {}.\n", members.join(", "));
    }
    if !status.shares.is_empty() {
        let mut shown = status.shares.clone();
        shown.sort_by_key(|share| Reverse((share.service(), share.outlook(), share.opens > 0)));
        shown.truncate(SHARES_MAX);
        text += &format!("\n{}", shares_table(&shown));
        if let Some(more @ 1..) = status.shares.len().checked_sub(SHARES_MAX) {
            text += &format!("and {more} more: holdfast shares\n");
        }
    }
    // Show which node has each public address only if there is a quorum. Without a quorum, every node has
    // removed the public addresses from its interfaces, so the recorded assignments are out of date.
    if status.has_quorum && status.nodes.iter().any(|node| !node.public_addresses.is_empty()) {
        text += &format!("\n{}", addresses_table(&status.nodes));
    }
    let lines = |kind, lines: &[String]| -> String {
        // Append the finding's id if there is one.
        let id = |line| {
            status
                .findings
                .iter()
                .find(|finding| &finding.text == line)
                .map(|finding| format!(" [{}]", finding.id))
        };
        let lines = lines.iter().map(|line| printable(&(line.clone() + &id(line).unwrap_or_default())));
        lines.map(|line| format!("\n{kind}: {}\n", names::added_to(&line))).collect()
    };
    text + &lines("warning", &status.warnings) + &lines("note", &status.notes)
}

fn nodes_table(status: &StatusResponse) -> String {
    let header = ["NODE", "ADDRESS", "SIDECAR", "SMB", "HANDLES", "LAG", "FREE", "VERSION"];
    let row = |node: &NodeStatus| {
        let report = node.report.as_ref();
        let free = report.filter(|report| report.disk_bytes != 0);
        let mark = match node.drain {
            _ if node.is_unhealthy => ", unhealthy",
            _ if node.is_stopped => ", stopped",
            drain => drain.map_or("", |_| ", drained"),
        };
        [
            format!("{} {}", node.node_id, printable(&node.name)),
            node.address.clone(),
            sidecar(node),
            format!("{}{}{mark}", smb_service(status, node), if node.is_remote { ", remote" } else { "" }),
            node.opens.to_string(),
            lag(status, node).map_or("-".to_owned(), |lag| lag.to_string()),
            free.map_or("-".to_owned(), |report| bytes(report.disk_free_bytes)),
            // Omit the commit hash that follows the version of a release build. `--output json` shows it.
            report.and_then(|report| report.version.split(' ').next()).map_or("-".to_owned(), printable),
        ]
    };
    Rows::new(header, 1).page(status.nodes.iter().map(row))
}

fn addresses_table(nodes: &[NodeStatus]) -> String {
    let rows = nodes.iter().flat_map(|node| {
        node.public_addresses.iter().map(|address| [printable(address), names::of(node.node_id)])
    });
    Rows::new(["PUBLIC ADDRESS", "AT"], 0).page(rows)
}

fn shares_table(shares: &[ShareStatus]) -> String {
    let row = |share: &ShareStatus| {
        let nodes = Vec::from_iter(share.node_ids.iter().copied().map(names::of)).join(", ");
        [
            printable(&share.share),
            if nodes.is_empty() { "-".to_owned() } else { nodes },
            name_of(share.service().as_str_name()),
            name_of(share.outlook().as_str_name()),
            share.opens.to_string(),
            share.would_survive.to_string(),
        ]
    };
    let header = ["SHARE", "SERVED BY", "NOW", "FAILOVER", "HANDLES", "WOULD SURVIVE"];
    Rows::new(header, 0).page(shares.iter().map(row)) + &String::from_iter(shares.iter().flat_map(copy_lines))
}

/// One line for each delayed copy of a share.
fn copy_lines(share: &ShareStatus) -> impl Iterator<Item = String> {
    share.placement.iter().flat_map(|placement| &placement.copies).map(|it| {
        let age = it.copy.and_then(|copy| copy.synced_unix_ms);
        let age =
            age.map_or("unknown".to_owned(), |at| health::ago(support::os::unix_ms().saturating_sub(at)));
        let site = names::added_to(&statedb::Site(it.site).to_string());
        format!("Delayed copy of {} at {site}, last synchronised: {age}\n", printable(&share.share))
    })
}
