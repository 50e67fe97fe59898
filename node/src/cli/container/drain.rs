//! Drains this node before it stops, and undoes that drain at its next start.

use std::convert::Infallible;
use std::future::pending;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use daemon::config::Config;
use daemon::setup::from_secret::{OwnDrain, Volume};
use proto::pb::ops::v1::{DrainNodeRequest, NodeStatus, StatusResponse, UndrainNodeRequest};
use tokio::time::{sleep, timeout};
use tonic::Code;
use tracing::{info, warn};

use super::{POLL_INTERVAL, own_entry, retry};
use crate::cli::connect::{Connection, connect_to_socket};
use crate::cli::output::Output;
use crate::cli::{nodes, status};

/// How long the drain may take. An `smbd` process may need this long to sync its files, and stopping it
/// earlier would lose its dirty opens.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(120);

/// After its clients have left, a stopping node waits for them to reclaim their handles on other nodes. It
/// stops waiting if no handle has been reclaimed for this long. Later reclaims still work, because they do
/// not involve this node.
const QUIET_FOR: Duration = Duration::from_secs(1);

/// A drain is abandoned if, for this long, the cluster has no quorum or no other node can take the clients. A
/// shorter interruption is normal, because draining the leader causes an election.
const NO_TARGET_TIMEOUT: Duration = Duration::from_secs(2);

/// Tries to drain this node before it stops. If the drain fails or times out, the clients fail over when
/// `smbd` stops.
pub(super) async fn before_stop(config: &Config, volume: &Volume) {
    match timeout(DRAIN_TIMEOUT, drain(config, volume)).await.context("the drain has timed out").flatten() {
        Ok(()) => info!("this node is drained"),
        Err(error) => warn!(why = format!("{error:#}"), "stopping without a complete drain"),
    }
}

async fn drain(config: &Config, volume: &Volume) -> anyhow::Result<()> {
    let node = connect_to_socket(&config.node.operator_socket).await?;
    let status = node.status().await?;
    let own = own_entry(&status)?;
    ensure!(own.up, "no SMB service runs on this node");
    require_target(&status)?;
    let empty = async {
        let drain = match own.drain {
            Some(drain) => drain,
            None => begin(&node, own.node_id, volume).await?,
        };
        // Pass `Output::Json` only to keep `follow` from printing its progress.
        nodes::follow(&node, own.node_id, drain, Output::Json, QUIET_FOR).await.map(drop)
    };
    tokio::select! {
        result = empty => result,
        error = until_without_target(&node) => Err(error),
    }
}

async fn begin(node: &Connection, node_id: u64, volume: &Volume) -> anyhow::Result<u64> {
    // Record the drain before requesting it, because the container may be killed before the response arrives.
    volume.note_drain(Some(OwnDrain::Requested))?;
    let request = DrainNodeRequest { node_id, force: true, ..DrainNodeRequest::default() };
    let response = node.ops().drain_node(request).await;
    if response.as_ref().is_err_and(|refusal| refusal.code() == Code::FailedPrecondition) {
        forget(volume);
    }
    let drain = node.answer(response)?.drain;
    volume.note_drain(drain.map(OwnDrain::Committed))?;
    drain.context("the drain was aborted")
}

fn require_target(status: &StatusResponse) -> anyhow::Result<()> {
    let is_target = |node: &NodeStatus| {
        node.node_id != status.node_id && node.up && node.is_reachable && node.drain.is_none()
    };
    ensure!(status.has_quorum && status.nodes.iter().any(is_target), "no other node can take the clients");
    Ok(())
}

/// Returns once no other node can take the clients, for example because all nodes are being stopped together.
/// The caller then gives up the drain.
async fn until_without_target(node: &Connection) -> anyhow::Error {
    let mut seen_at = Instant::now();
    loop {
        sleep(POLL_INTERVAL).await;
        match node.status().await.and_then(|status| require_target(&status)) {
            Ok(()) => seen_at = Instant::now(),
            Err(error) if seen_at.elapsed() >= NO_TARGET_TIMEOUT => return error,
            Err(_) => {}
        }
    }
}

/// Undoes the drain that this node requested when it last stopped. That request may be committed late or not
/// at all, so this function keeps polling the status until the drain appears. It never returns, even after it
/// has undone the drain. Once the node is ready, the caller drops the future and calls [`forget`].
pub(super) async fn undo(config: &Config, volume: &Volume) -> Infallible {
    retry("the end of the last stop's drain", async || try_undo(config, volume).await).await;
    forget(volume);
    pending().await
}

async fn try_undo(config: &Config, volume: &Volume) -> anyhow::Result<()> {
    let Some(noted) = volume.own_drain()? else { return Ok(()) };
    let node = connect_to_socket(&config.node.operator_socket).await?;
    let status = current_status(&node).await?;
    let own = own_entry(&status)?;
    match (own.drain.filter(|_| !own.is_unhealthy), noted) {
        (Some(drain), OwnDrain::Committed(id)) if drain > id => return Ok(()),
        (Some(drain), OwnDrain::Committed(id)) if drain == id => {}
        (Some(_), OwnDrain::Requested) => {}
        _ => bail!("the cluster does not show that drain"),
    }
    node.answer(node.ops().undrain_node(UndrainNodeRequest { node_id: own.node_id }).await)?;
    info!("undid the drain of the last stop");
    Ok(())
}

/// Fetches the status, and fails unless this node has caught up with the leader. The result therefore
/// includes any changes that operators made while this node was stopped.
async fn current_status(node: &Connection) -> anyhow::Result<StatusResponse> {
    let before = status::fetch_from(node).await?;
    let leader = before.nodes.iter().find(|node| Some(node.node_id) == before.leader);
    let report =
        leader.and_then(|leader| leader.report.as_ref()).context("no leader with a quorum is reachable")?;
    sleep(POLL_INTERVAL).await;
    let status = node.status().await?;
    ensure!(status.applied_index >= report.applied_index, "this node has not caught up");
    Ok(status)
}

/// Removes the note in `volume` which says that this node has requested its own drain. Any later drain is
/// then treated as one that an operator requested.
pub(super) fn forget(volume: &Volume) {
    if let Err(error) = volume.note_drain(None) {
        warn!(error = format!("{error:#}"), "failed to remove the note of the last drain");
    }
}
