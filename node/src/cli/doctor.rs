//! `holdfast doctor`: runs all checks on this node, and suggests which command to run next.

use std::path::{Path, PathBuf};

use clap::Args;
use proto::pb::ops::v1::StatusResponse;
use serde_json::json;

use super::findings::{Findings, NeedsAttention, Verdict, text};
use super::names;
use super::output::bytes;
use super::query::Query;
use super::status::{self, needs_attention};
use crate::config::Config;
use crate::smbd::installation::SHIM;
use crate::support::error_chain::chain;

#[derive(Debug, Args)]
pub(super) struct Doctor {
    #[command(flatten)]
    query: Query,
    /// The library that smbd preloads.
    #[arg(long, value_name = "FILE", env = "HOLDFAST_SHIM", default_value = SHIM)]
    shim: PathBuf,
}

pub(super) fn run(doctor: &Doctor) -> anyhow::Result<()> {
    let mut findings = Findings::default();
    // Each check depends on the result of the previous one.
    let next = configuration(&mut findings, &doctor.query.target.config)
        .and_then(|config| {
            if let Some(samba) = &config.samba {
                findings.samba(&config.cluster, samba, &doctor.shim);
            }
            sidecar(&mut findings, &doctor.query)
        })
        .and_then(|status| cluster(&mut findings, &status))
        .err()
        .or_else(|| {
            let is_problem = findings.0.iter().any(|finding| finding.verdict == Verdict::Problem);
            is_problem.then_some("holdfast samba check")
        });
    let last_line = next.map_or("All is well.".to_owned(), |next| format!("Next: {next}"));
    let document = json!({ "findings": findings.0, "next_command": next });
    doctor.query.print([document], &format!("{}\n{last_line}\n", text(&findings.0)))?;
    NeedsAttention::check(&findings.0)?;
    Ok(())
}

/// The command that helps with the problem that was found.
type Next = &'static str;

fn configuration(findings: &mut Findings, path: &Path) -> Result<Config, Next> {
    match Config::load(path) {
        Ok(config) => {
            findings.ok("configuration", format!("{} is valid", path.display()));
            Ok(config)
        }
        Err(error) => {
            findings.problem("configuration", format!("{error:#}"), "correct the file");
            Err("holdfast config check")
        }
    }
}

fn sidecar(findings: &mut Findings, query: &Query) -> Result<StatusResponse, Next> {
    match status::fetch(query) {
        Ok(status) => {
            findings
                .ok("sidecar", format!("{} answers, version {}", names::of(status.node_id), status.version));
            Ok(status)
        }
        Err(error) => {
            findings.problem(
                "sidecar",
                chain(error.as_ref()).to_string(),
                "start it: systemctl start holdfast; its log says why it exited",
            );
            Err("journalctl -u holdfast -n 50")
        }
    }
}

fn cluster(findings: &mut Findings, status: &StatusResponse) -> Result<(), Next> {
    let own = status.nodes.iter().find(|node| node.node_id == status.node_id);
    if let Some(report) = own.and_then(|node| node.report.as_ref()).filter(|report| report.disk_bytes != 0) {
        let (free, all) = (bytes(report.disk_free_bytes), bytes(report.disk_bytes));
        findings.ok("disk", format!("{free} of {all} are free for the data directory"));
    }
    match status.leader {
        Some(leader) => findings.ok("quorum", format!("{} leads, and has a quorum", names::of(leader))),
        None => {
            findings.problem("quorum", "the cluster has no quorum", "start the nodes that are unreachable")
        }
    }
    for warning in &status.warnings {
        findings.problem("cluster", warning, "");
    }
    match status.failure_tolerance {
        0 => findings.problem("protection", &status.summary, ""),
        _ if status.is_protected => findings.ok("protection", &status.summary),
        _ => findings.warning("protection", &status.summary, ""),
    }
    if needs_attention(status) { Err("holdfast status") } else { Ok(()) }
}
