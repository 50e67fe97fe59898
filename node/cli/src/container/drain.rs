//! Drains this node before it stops, and undoes that drain at its next start.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use daemon::config::Config;
use proto::pb::ops::v1::{DrainNodeRequest, NodeStatus, StatusResponse, UndrainNodeRequest};
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

use super::{POLL_INTERVAL, own_entry};
use crate::connect::{Connection, connect_to_socket};
use crate::nodes;
use crate::output::Output;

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
pub(super) async fn before_stop(config: &Config) {
    match timeout(DRAIN_TIMEOUT, drain(config)).await.context("the drain has timed out").flatten() {
        Ok(()) => info!("this node is drained"),
        Err(error) => warn!(why = format!("{error:#}"), "stopping without a complete drain"),
    }
}

async fn drain(config: &Config) -> anyhow::Result<()> {
    let node = connect_to_socket(&config.node.operator_socket).await?;
    let status = node.status().await?;
    let own = own_entry(&status)?;
    ensure!(own.up, "no SMB service runs on this node");
    require_target(&status)?;
    let empty = async {
        let drain = match own.drain {
            Some(drain) => drain,
            None => begin(&node, own.node_id).await?,
        };
        // Pass `Output::Json` only to keep `follow` from printing its progress.
        nodes::follow(&node, own.node_id, drain, Output::Json, QUIET_FOR).await.map(drop)
    };
    tokio::select! {
        result = empty => result,
        error = until_without_target(&node) => Err(error),
    }
}

async fn begin(node: &Connection, node_id: u64) -> anyhow::Result<u64> {
    let request = DrainNodeRequest { node_id, force: true, for_stop: true, ..DrainNodeRequest::default() };
    nodes::request_drain(node, request).await?.drain.context("the drain was aborted")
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

/// Ends the drain of this node's last stop. That drain may be committed late or not at all, so this function
/// keeps polling. An operator's drain stays.
pub(super) async fn undo(config: &Config) -> Infallible {
    loop {
        match try_undo(config).await {
            Ok(true) => info!("undid the drain of the last stop"),
            Ok(false) => {}
            Err(error) => debug!(error = format!("{error:#}"), "cannot look for the drain of the last stop"),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether there was such a drain.
async fn try_undo(config: &Config) -> anyhow::Result<bool> {
    let node = connect_to_socket(&config.node.operator_socket).await?;
    let status = node.status().await?;
    let own = own_entry(&status)?;
    if own.is_stopped {
        let request = UndrainNodeRequest { node_id: own.node_id, after_stop: true };
        node.answer(node.ops().undrain_node(request).await)?;
    }
    Ok(own.is_stopped)
}
