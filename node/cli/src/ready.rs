//! `holdfast ready`: tells Pacemaker or keepalived whether this node should have clients.
//!
//! The command does not read `holdfast.toml`. If it did, a typo in that file would make the command fail, and
//! the cluster manager would then stop a working node. If the file is distributed automatically, the cluster
//! manager could even stop all nodes.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use proto::pb::ops::v1::{NodeStatus, StatusResponse};
use proto::pb::smb::v1::RemediationStep;

use super::connect::{ask, connect_to_socket};
use super::findings::Severity;
use super::output::{print, printable};
use super::status;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Args)]
pub(super) struct Ready {
    /// How long to wait for the node to become ready, for example after an election or a sidecar restart.
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    wait: u64,
    /// The path that is set as `operator_socket` in the sidecar's configuration.
    #[arg(long, value_name = "FILE", default_value = "/run/holdfast/operator.sock")]
    socket: PathBuf,
}

#[derive(Debug, PartialEq, Eq)]
enum Answer {
    Ready,
    /// The node is impaired, but should be used because clients have no other node to go to. Its `smbd` has a
    /// service lease or can get one.
    LastServer,
    Drained,
    NotReady(String),
}

pub(super) fn run(ready: &Ready) -> anyhow::Result<Severity> {
    let started_at = Instant::now();
    let (is_ready, text) = loop {
        match ready.answer() {
            Answer::Ready => break (true, "ready".to_owned()),
            Answer::LastServer => break (true, "impaired, but no other file server is ready".to_owned()),
            Answer::Drained => {
                break (false, "not ready: this node is drained; see `holdfast status`".to_owned());
            }
            Answer::NotReady(why) if started_at.elapsed().as_secs() >= ready.wait => {
                break (false, format!("not ready: {}", printable(&why)));
            }
            Answer::NotReady(_) => std::thread::sleep(POLL_INTERVAL),
        }
    };
    print(&text)?;
    Ok(if is_ready { Severity::Ok } else { Severity::Critical })
}

impl Ready {
    fn answer(&self) -> Answer {
        match ask(async { status::fetch_from(&connect_to_socket(&self.socket).await?).await }) {
            Ok(status) => answer_from(&status),
            Err(error) => Answer::NotReady(error.to_string()),
        }
    }
}

fn answer_from(status: &StatusResponse) -> Answer {
    let could_serve = |node: &NodeStatus| {
        let is_file_server = node.up || node.report.as_ref().is_some_and(|report| report.has_samba);
        is_file_server && node.is_ready && node.drain.is_none()
    };
    // Assume that a reachable peer could serve the clients even if we have no report from it. The report may
    // be missing because of a fault in this node's own network.
    let is_unknown = |node: &NodeStatus| node.is_reachable && node.report.is_none() && node.drain.is_none();
    let has_alternative = status.nodes.iter().any(|node| could_serve(node) || is_unknown(node));
    match status.nodes.iter().find(|node| node.node_id == status.node_id) {
        None => Answer::NotReady("this node is not a member of the cluster".to_owned()),
        Some(own) if status.has_quorum && keeps_its_clients(own) => Answer::Ready,
        Some(own) if own.is_unhealthy => Answer::NotReady(format!("it is unhealthy: {}", own.remedy_reason)),
        Some(own) if own.drain.is_some() => Answer::Drained,
        Some(own) if own.is_ready => Answer::Ready,
        Some(_) if !status.has_quorum => Answer::NotReady("no leader with a quorum is reachable".to_owned()),
        Some(own) if (own.up || own.votes) && !has_alternative => Answer::LastServer,
        Some(own) => Answer::NotReady(own.obstacles.join("; ")),
    }
}

/// Whether `node` must report itself as ready despite any faults, in order to keep its clients. If it
/// reported "not ready", Pacemaker or keepalived would move them, and only Holdfast's remediation should
/// decide that.
fn keeps_its_clients(node: &NodeStatus) -> bool {
    let has_clients = node.report.as_ref().is_some_and(|report| report.clients > 0 || report.has_connections);
    has_clients && node.up && node.votes && node.drain.is_none() && node.remedy() != RemediationStep::Yield
}

#[cfg(test)]
mod tests {
    use proto::pb::ops::v1::NodeReport;

    use super::*;

    #[test]
    fn an_impaired_node_keeps_its_clients_only_if_they_have_no_other_node() {
        let report = |has_samba| Some(NodeReport { has_samba, ..NodeReport::default() });
        let dead = NodeStatus::default();
        let unknown = NodeStatus { is_reachable: true, ..dead.clone() };
        let standby = NodeStatus { is_ready: true, report: report(true), ..unknown.clone() };
        let voter = NodeStatus { report: report(false), ..standby.clone() };
        let drained = NodeStatus { drain: Some(1), ..standby.clone() };
        let impaired_standby = NodeStatus { is_ready: false, ..standby.clone() };
        let impaired = NodeStatus { up: true, ..impaired_standby.clone() };
        let without_winbindd = NodeStatus { votes: true, ..impaired_standby.clone() };
        let with_clients = Some(NodeReport { clients: 12, ..NodeReport::default() });
        let full = NodeStatus { votes: true, is_unhealthy: true, report: with_clients, ..impaired.clone() };
        let yielding = NodeStatus { remedy: RemediationStep::Yield.into(), ..full.clone() };
        for (own, other, has_quorum, expected) in [
            (&full, &standby, true, "Ready"),
            (&yielding, &standby, true, "NotReady"),
            (&standby, &dead, true, "Ready"),
            (&drained, &standby, true, "Drained"),
            (&impaired, &standby, true, "NotReady"),
            (&impaired, &unknown, true, "NotReady"),
            (&impaired, &dead, false, "NotReady"),
            (&impaired_standby, &dead, true, "NotReady"),
            (&without_winbindd, &standby, true, "NotReady"),
            (&without_winbindd, &dead, true, "LastServer"),
            (&impaired, &dead, true, "LastServer"),
            (&impaired, &drained, true, "LastServer"),
            (&impaired, &impaired, true, "LastServer"),
        ] {
            let nodes = vec![NodeStatus { node_id: 1, ..own.clone() }, other.clone(), voter.clone()];
            let status = StatusResponse { node_id: 1, has_quorum, nodes, ..StatusResponse::default() };
            let answer = format!("{:?}", answer_from(&status));
            assert!(answer.starts_with(expected), "{answer}: {status:#?}");
        }
    }
}
