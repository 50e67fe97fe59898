//! `holdfast nodes remove`.

use std::time::{Duration, Instant};

use anyhow::ensure;
use cluster::config::NODE_DOWN_AFTER_MAX;
use proto::pb::ops::v1::change_nodes_request::Change;
use proto::pb::ops::v1::{ChangeNodesRequest, StatusResponse};
use serde_json::json;
use tokio::time::sleep;
use tonic::Code;

use super::connect::Connection;
use super::query::Query;
use super::{names, status};

/// How long a membership change waits for a leader to be elected. Without a quorum, the command fails after
/// this time.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for each step of removing a node, if the cluster has a quorum. It includes the time that the
/// leader waits between two membership changes, which is `node_down_after`.
const STEP_TIMEOUT: Duration = NODE_DOWN_AFTER_MAX.saturating_add(LEADER_TIMEOUT);

const RETRY_INTERVAL: Duration = Duration::from_millis(250);

pub(super) fn remove(query: &Query, wanted: &str) -> anyhow::Result<()> {
    let id = query.ask(async |node| {
        let id = names::id(wanted)?;
        ensure!(
            status::fetch_from(node).await?.node_id != id,
            "a node cannot confirm its own removal: run this command on another node"
        );
        begin_removal(node, id).await?;
        until_gone(node, id).await.map(|()| id)
    })?;
    let text = format!(
        "{} is removed. Disable Holdfast and Samba there, and revoke its certificate:\n\n    holdfast pki revoke node-{id}",
        names::of(id)
    );
    query.print([json!({ "node_id": id })], &text)
}

/// Asks the cluster to remove the node `id`, and repeats the request until the removal has begun or is
/// refused.
pub(super) async fn begin_removal(node: &Connection, id: u64) -> anyhow::Result<()> {
    let began_at = Instant::now();
    loop {
        let failure =
            match node.ops().change_nodes(ChangeNodesRequest { change: Some(Change::Remove(id)) }).await {
                Ok(_) => return Ok(()),
                Err(failure) if failure.code() == Code::Unavailable => failure,
                Err(failure) => return Err(node.failure(&failure)),
            };
        let status = status::fetch_from(node).await?;
        ensure!(began_at.elapsed() < timeout(&status), "{}", failure.message());
        sleep(RETRY_INTERVAL).await;
    }
}

/// Waits until the status no longer has the node `id`.
async fn until_gone(node: &Connection, id: u64) -> anyhow::Result<()> {
    let began_at = Instant::now();
    loop {
        let status = status::fetch_from(node).await?;
        if status.nodes.iter().all(|node| node.node_id != id) {
            return Ok(());
        }
        ensure!(
            began_at.elapsed() < timeout(&status),
            "the change has begun, but is not complete: see `holdfast status`, and repeat this command"
        );
        sleep(RETRY_INTERVAL).await;
    }
}

fn timeout(status: &StatusResponse) -> Duration {
    if status.has_quorum { STEP_TIMEOUT } else { LEADER_TIMEOUT }
}
