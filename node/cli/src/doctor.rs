//! `holdfast doctor`: checks this node's configuration and Samba, which needs no sidecar, and then shows what
//! the cluster has found. It advises on the timeout too.

use std::path::PathBuf;

use clap::Args;
use cluster::pauses::{BRIEF_MAX_MS, recommended_timeout_ms};
use daemon::config::Config;
use proto::pb::ops::v1::{Level, NodeStatus, Standing};
use serde_json::json;
use support::error_chain::chain;

use super::findings::{Findings, Grade, Severity, text};
use super::query::Query;
use super::{names, status};

#[derive(Debug, Args)]
pub(super) struct Doctor {
    #[command(flatten)]
    query: Query,
    /// The library that smbd preloads.
    #[arg(long, value_name = "FILE", env = "HOLDFAST_SHIM", default_value_os_t = super::in_container::default_shim())]
    shim: PathBuf,
}

pub(super) fn run(doctor: &Doctor) -> anyhow::Result<Severity> {
    let mut findings = Findings::default();
    let (severity, last_line, next) = match examine(doctor, &mut findings) {
        Ok((severity, summary)) => (severity, summary, None),
        Err(next) => (Severity::Unknown, format!("Next: {next}"), Some(next)),
    };
    let document = json!({ "findings": findings.0, "summary": last_line, "next_command": next });
    doctor.query.print([document], &format!("{}\n{last_line}\n", text(&findings.0)))?;
    Ok(severity)
}

/// Runs the checks, and returns the severity and the summary of the cluster's status. If the status cannot be
/// obtained, returns `Err` with the command line that the operator should run next.
fn examine(doctor: &Doctor, findings: &mut Findings) -> Result<(Severity, String), &'static str> {
    let path = &doctor.query.target.config;
    if path.try_exists().is_ok_and(|exists| !exists) {
        let found = format!("{} does not exist, so this machine is no node", path.display());
        findings.problem(
            "configuration",
            found,
            "run `holdfast init` on the first machine, and `holdfast join` on the others",
        );
        return Err("holdfast init --help");
    }
    let config = Config::load(path).and_then(|config| config.check_data_formats().map(|()| config));
    let config = config.map_err(|error| {
        findings.problem(
            "configuration",
            format!("{error:#}"),
            "correct the file or directory that it names",
        );
        "holdfast doctor"
    })?;
    let (id, cluster) = (config.node.id, &config.cluster.name);
    findings
        .ok("configuration", format!("{} is valid: node {id} of the cluster {cluster:?}", path.display()));
    let key = std::fs::File::open(config.key_file());
    match &config.samba {
        Some(_) if key.is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied) => {
            findings.warning("Samba", "it is not checked", "run this command as root");
        }
        Some(samba) => findings.samba(&super::addresses::with_saved_list(&config), samba, &doctor.shim),
        None => {}
    }
    let has_problem = findings.0.iter().any(|finding| finding.grade == Grade::Problem);
    let status = status::fetch(&doctor.query);
    let status = status.map_err(|error| {
        findings.problem("sidecar", chain(error.as_ref()), "remove the cause, and start it");
        if super::in_container::is_inside() { "holdfast report" } else { "systemctl start holdfast" }
    })?;
    findings.ok("sidecar", format!("{} answers, version {}", names::of(status.node_id), status.version));
    let own = status.nodes.iter().filter(|node| node.node_id == status.node_id);
    for cell in own.flat_map(|node| &node.obligations).filter(|cell| cell.standing() == Standing::Proved) {
        let age = cell.proved_ms_ago.map(|ms| format!(" {} ago", super::output::length(ms)));
        findings.ok(
            &health::name_of(cell.obligation().as_str_name()),
            format!("proved{}", age.unwrap_or_default()),
        );
    }
    advise_on_timeout(&status.nodes, findings);
    for found in &status.findings {
        match found.level() {
            Level::Note => {}
            Level::Warning => findings.warning(&found.id, names::added_to(&found.text), ""),
            _ => findings.problem(&found.id, names::added_to(&found.text), ""),
        }
    }
    let summary = super::output::printable(&status.summary);
    Ok(match status::severity(&status) {
        Severity::Ok if has_problem => {
            (Severity::Warning, format!("This node has a PROBLEM. The cluster says: {summary}"))
        }
        severity => (severity, summary),
    })
}

/// Compares the timeout with the longest pause of any node. Says nothing if no node has measured one.
fn advise_on_timeout(nodes: &[NodeStatus], findings: &mut Findings) {
    let all = nodes.iter().filter_map(|node| Some((node.node_id, node.report.as_ref()?.lease_pauses?)));
    let Some((node, pauses)) = all.clone().max_by_key(|(_, pauses)| pauses.longest_ms) else { return };
    let found = format!(
        "the longest pause since the sidecars started was {} ms, on {}; a node self-fences after {} ms",
        pauses.longest_ms,
        names::of(node),
        pauses.lease_ms
    );
    match recommended_timeout_ms(pauses) {
        Some(timeout) => {
            let advice =
                format!("unless that was a failure: holdfast settings set node_down_after_ms={timeout}");
            findings.warning("timeout", found, advice);
        }
        None => findings.ok("timeout", found),
    }
    for (node, pauses) in all.filter(|(_, pauses)| pauses.outages > 0) {
        let found =
            format!("pauses of more than {BRIEF_MAX_MS} ms on {}: {}", names::of(node), pauses.outages);
        findings.warning("outages", found, "remove the cause, or drain the node before such a pause");
    }
}
