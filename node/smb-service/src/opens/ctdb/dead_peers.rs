//! Tells the ctdbd of this node at once when another node has died without closing its
//! connections.
//!
//! CTDB notices at once when a connection closes. But a machine that hangs, or has lost power or network,
//! does not close its connections. CTDB then waits for 25 s by default before it recovers, and no client can
//! reclaim its opens until the recovery is done. Holdfast declares the node down much sooner, and by then the
//! node's `smbd` has ended. If the ctdbd of that node does not respond either, this module closes the local
//! ctdbd's connections to it.
//!
//! What must stay true: a ctdbd that responds keeps its connections, whatever has happened to the `smbd` on
//! its node. If a ctdbd is disconnected by mistake, its own node detects the stale records
//! ([`super::stale_records`]).

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use cluster::raft::{AppliedEntry, StateChange};
use cluster::replica::Replica;
use samba::OpenImage;
use samba::ctdb::{self, Connection, Pnn};
use statedb::{Command, Outcome};
use support::error_chain::chain;
use support::{os, tasks};
use tokio::sync::broadcast::error::RecvError;
use tracing::{debug, info, warn};

use super::POLL_INTERVAL;

/// How long the ctdbd of a node that was declared down may take to respond. It normally takes milliseconds.
/// Mistaking a slow ctdbd for a dead one causes a needless CTDB recovery, but disconnects no client, because
/// no `smbd` serves on that node.
const PEER_TIMEOUT: Duration = Duration::from_millis(250);

/// How many requests to a ctdbd must time out before it counts as dead.
const ATTEMPTS: usize = 2;

/// How long to keep trying to close ctdbd's connections to a dead node. After this time, CTDB will have
/// detected the failure itself.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum number of opens whose records are examined to find a dead node's CTDB node number.
const OPENS_EXAMINED_MAX: usize = 64;

/// Checks the ctdbd of each node that is declared down. Runs until Raft has stopped.
pub(super) async fn watch(replica: Replica, socket: PathBuf) {
    let mut state_changes = replica.state_changes();
    loop {
        let received = state_changes.recv().await;
        match received.as_deref() {
            Ok(StateChange::Applied { entries, .. }) => {
                let images = images_of_dead_nodes(&replica, entries);
                if !images.is_empty() {
                    let socket = socket.clone();
                    let disconnect = move || disconnect_unresponsive(&socket, nodes_of(&images));
                    // Run this in its own task, because another node may die in the meantime.
                    tasks::spawn("ctdb-disconnect", os::run_blocking(disconnect));
                }
            }
            // A `NodeDown` entry may have been missed. This only causes a delay, because CTDB eventually
            // detects the death itself.
            Ok(StateChange::Replaced) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => return,
        }
    }
}

/// Returns the images of a few opens from the nodes that these log entries have declared down.
fn images_of_dead_nodes(replica: &Replica, entries: &[AppliedEntry]) -> Vec<Arc<[u8]>> {
    let lost: Vec<_> = entries
        .iter()
        .filter_map(|entry| match (entry.command(), &entry.outcome) {
            (
                Command::NodeDown { .. } | Command::ChangeStorage { .. },
                Outcome::NodeDown { disconnected, .. },
            ) => Some(disconnected),
            _ => None,
        })
        .collect();
    if lost.is_empty() {
        return Vec::new();
    }
    replica.read(|state| {
        // The `NodeDown` entry does not list the opens of the dead node if there are many. So also read opens
        // from the replicated state.
        let left = state.opens_to_orphan(OPENS_EXAMINED_MAX);
        let opens = lost.into_iter().flatten().chain(&left).take(OPENS_EXAMINED_MAX);
        let opens =
            opens.filter_map(|id| state.open(*id)).chain(state.opens_awaiting_fence(OPENS_EXAMINED_MAX));
        opens.map(|open| Arc::clone(&open.description.image)).collect()
    })
}

/// Reads from these images the CTDB node numbers (PNNs) of the nodes that held the opens.
fn nodes_of(images: &[Arc<[u8]>]) -> BTreeSet<Pnn> {
    let images = images.iter().filter_map(|image| OpenImage::decode(image).ok());
    images.map(|image| Pnn(image.open_global().server_id.vnn)).collect()
}

/// Closes the local ctdbd's connections to each node in `suspects` whose ctdbd does not respond. Repeats
/// until every such node has responded or been disconnected by CTDB, or until `RETRY_TIMEOUT`.
fn disconnect_unresponsive(socket: &Path, mut suspects: BTreeSet<Pnn>) {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    let mut told = BTreeSet::new();
    while !suspects.is_empty() && Instant::now() < deadline {
        match unresponsive(socket, &suspects) {
            Ok(unresponsive) => {
                for (pnn, connection) in &unresponsive {
                    let is_first = told.insert(*pnn);
                    if is_first {
                        info!(%pnn, "a node is down and its ctdbd does not respond; closing its connections so that CTDB recovers without it");
                    }
                    let closed =
                        connection.map_or(Ok(()), |(own, other)| ctdb::close_connections(own, other));
                    if let Err(error) = closed
                        && is_first
                    {
                        warn!(error = %chain(&error), "cannot close the connections to a dead node; CTDB will notice its death later");
                    }
                }
                suspects = unresponsive.into_keys().collect();
            }
            Err(error) => debug!(error = %chain(&error), "cannot get the node map from ctdbd"),
        }
        thread::sleep(POLL_INTERVAL);
    }
    if !suspects.is_empty() {
        warn!(nodes = ?suspects, "timed out disconnecting dead nodes from CTDB; is this sidecar allowed to close connections (CAP_NET_ADMIN)?");
    }
}

/// Returns the suspected nodes that CTDB considers connected, but that do not respond. Each node comes with
/// the local and remote address of its connection.
fn unresponsive(
    socket: &Path,
    suspects: &BTreeSet<Pnn>,
) -> Result<BTreeMap<Pnn, Option<(SocketAddr, SocketAddr)>>, samba::CtdbError> {
    let mut ctdbd = Connection::open(socket, PEER_TIMEOUT)?;
    let nodes = ctdbd.node_map()?;
    let own = nodes.iter().find(|node| node.pnn == ctdbd.pnn()).and_then(|own| own.address);
    let mut unresponsive = BTreeMap::new();
    for node in nodes {
        let is_suspect = suspects.contains(&node.pnn) && node.pnn != ctdbd.pnn() && node.is_connected();
        if is_suspect && !(0..ATTEMPTS).any(|_| ctdbd.generation(node.pnn).is_ok()) {
            unresponsive.insert(node.pnn, own.zip(node.address));
        }
    }
    Ok(unresponsive)
}
