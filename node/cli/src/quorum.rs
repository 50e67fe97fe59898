//! `holdfast quorum`: checks the quorum, forces one node to serve without it, and later restores it.

use std::time::Duration;

use anyhow::Context;
use clap::Subcommand;
use proto::pb::ops::v1::{CheckQuorumRequest, ForceQuorumRequest, RestoreQuorumRequest};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};
use tonic::Code;

use super::connect::{Connection, ask};
use super::prompt;
use super::query::Query;

/// The timeout for each of the two waits in `holdfast quorum force`. The command first waits for the node to
/// notice that the quorum is lost, and later waits for the node's sidecar to restart. The timeout is longer
/// than any service lease.
const WAIT_MAX: Duration = Duration::from_secs(90);

/// How long a quorum must stay reachable before the command is refused. Nodes that were just switched off
/// count as a quorum until the leader lease expires, which by default takes at most 1 s.
const NOTICE_TIME: Duration = Duration::from_secs(3);

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The conditions and consequences that the administrator must accept before forcing a node.
const CONDITIONS: &str = "\
Before this node serves alone, make sure of this. Otherwise two nodes may write to the same files.
  - Every other node is powered off, or is cut off from the storage and from the clients. A node that
    does not answer may still be serving.
  - They stay so, unless they can reach the running sidecar of this node.
  - No other node is forced.
This is lost, because this node may have missed changes:
  - Every handle of the cluster. Clients get errors for their open files, and must open them again.
  - Pending deletions of files, drains, and the history of failovers and events.
  - With clusterd: all changes of users, passwords, id mappings and registry shares while this node was
    off or drained. Deleted users and old passwords work again. Force the node that has served last.
  - With a remote node: any move of a share while this node was off. It then serves an outdated copy.
Until `holdfast quorum restore`, no other node serves, and none can take over from this one.";

#[derive(Debug, Subcommand)]
pub(super) enum Quorum {
    /// Succeeds only if this node can commit to the cluster's log now. Unlike the status, this
    /// notices a network failure that has only just begun. Use it in scripts that fence another machine.
    Check(Query),
    /// Forces this node to serve alone, without a majority. This closes all handles in the cluster. The
    /// command first lists what you must check, and asks for confirmation.
    Force {
        #[command(flatten)]
        query: Query,
        /// Confirms that all other nodes are powered off or fenced, and skips the prompt.
        #[arg(long)]
        others_are_off: bool,
    },
    /// Allows the other nodes to vote and to serve clients again, once they have returned. Run this command
    /// on the node where you forced the quorum.
    Restore(Query),
}

pub(super) fn run(quorum: &Quorum) -> anyhow::Result<()> {
    match quorum {
        Quorum::Check(query) => {
            query.ask(async |node| node.answer(node.ops().check_quorum(CheckQuorumRequest {}).await))?;
            query.print([json!({ "has_quorum": true })], "this node has a quorum")
        }
        Quorum::Force { query, others_are_off } => force(query, *others_are_off),
        Quorum::Restore(query) => {
            query.ask(async |node| node.answer(node.ops().restore_quorum(RestoreQuorumRequest {}).await))?;
            query.print([json!({ "forced": false })], "all nodes vote and may serve again")
        }
    }
}

fn force(query: &Query, others_are_off: bool) -> anyhow::Result<()> {
    let before = query.ask(async |connection| {
        request_force(connection, true).await?;
        connection.status().await
    })?;
    eprintln!("{CONDITIONS}");
    if !others_are_off {
        prompt::confirm_force(&format!("let node {} serve alone", before.node_id))?;
    }
    query.ask(async |connection| request_force(connection, false).await)?;
    let leads = async {
        loop {
            let now = async { query.target.connect().await?.status().await };
            if now.await.is_ok_and(|now| now.process_nonce != before.process_nonce && now.has_quorum) {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    ask(async { timeout(WAIT_MAX, leads).await.context("the sidecar's restart timed out: see its log") })?;
    let text = format!(
        "node {} serves alone as soon as its smbd runs; when the others are back, run `holdfast quorum restore` here",
        before.node_id
    );
    query.print([json!({ "forced": true, "node_id": before.node_id })], &text)
}

/// Sends the force request. A dry run is retried until the node knows whether the quorum is lost.
async fn request_force(connection: &Connection, dry_run: bool) -> anyhow::Result<()> {
    let began = Instant::now();
    let retry_for = |code| match code {
        Code::Unavailable => WAIT_MAX,
        Code::FailedPrecondition => NOTICE_TIME,
        _ => Duration::ZERO,
    };
    loop {
        match connection.ops().force_quorum(ForceQuorumRequest { dry_run }).await {
            Ok(_) => return Ok(()),
            Err(status) if dry_run && began.elapsed() < retry_for(status.code()) => {
                sleep(POLL_INTERVAL).await
            }
            Err(status) => return Err(connection.failure(&status)),
        }
    }
}
