//! Determines the node id of a container whose volume is empty.
//!
//! The container contacts the founders, which are the nodes listed in `HOLDFAST_PEERS`. If they already have
//! a cluster, the container takes the id that its name has in that cluster, or adds itself as a new node. If
//! they have no cluster and the container is itself a founder, it uses its position in the list as its id.
//! This is safe even if a cluster exists but is unreachable, because the sidecars form a new cluster only if
//! every founder responds and is new.

use std::future::pending;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use cluster::config::Peer;
use daemon::node_file::{Initial, NodeFile, Role};
use daemon::setup::from_secret::Volume;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use proto::pb::ops::v1::change_nodes_request::Change;
use proto::pb::ops::v1::{ChangeNodesRequest, NewNode, NodeStatus, StatusResponse};
use tokio::time::{sleep, timeout};
use tracing::info;

use super::environment::{Environment, clash};
use super::retry;
use crate::connect::{Connection, connect_to_address};

/// How long a founding node may take to respond, including the DNS lookup of its name.
const ASK_TIMEOUT: Duration = Duration::from_secs(7);

/// While a founding node waits for a new cluster to form, it checks this often whether a cluster already
/// exists.
const ASK_INTERVAL: Duration = Duration::from_secs(2);

/// A connection to a founding node that already belongs to a cluster, and that node's status.
struct Contact {
    connection: Connection,
    status: StatusResponse,
}

/// Waits until this node has an id.
pub(super) async fn find_id(environment: &Environment, volume: &Volume) -> anyhow::Result<NodeFile> {
    let own = &environment.own;
    if let Some(mut file) = volume.member()? {
        for node in &mut file.nodes {
            if node.id == file.id {
                *node = Peer { id: file.id, ..own.clone() };
            } else {
                ensure!(
                    !clash(node, own),
                    "{} is node {}, but its volume is that of node {}: give each node its own volume",
                    own.name,
                    node.id,
                    file.id
                );
            }
        }
        return Ok(file);
    }
    let tls = volume.issue_for_joining()?;
    let attempt = async || match find_cluster(environment, &tls).await {
        Ok(contact) => join(own, &contact).await,
        Err(_) if environment.founders.contains(own) => Ok(of_founder(environment)),
        Err(error) => Err(error),
    };
    Ok(retry("a cluster to join", attempt).await)
}

/// Waits until `id` turns out to be wrong for this node, which may never happen. A founding node with an
/// empty volume derives `id` from its position in `HOLDFAST_PEERS`. That id is wrong if a cluster already
/// exists and has no member with that id.
pub(super) async fn until_id_is_refuted(
    environment: &Environment,
    volume: &Volume,
    id: u64,
) -> anyhow::Result<()> {
    if volume.member()?.is_none() {
        let tls = volume.issue_for_joining()?;
        sleep(ASK_INTERVAL).await;
        while matches!(volume.member(), Ok(None)) {
            if let Ok(Contact { status, .. }) = find_cluster(environment, &tls).await
                && status.nodes.iter().all(|node| node.node_id != id)
            {
                info!(node_id = id, "the cluster exists, and has removed this id; joining with another one");
                return Ok(());
            }
            sleep(ASK_INTERVAL).await;
        }
    }
    pending().await
}

fn of_founder(environment: &Environment) -> NodeFile {
    let node_down_after_ms = environment.profile.map(|profile| profile.timing().node_down_after_ms);
    NodeFile {
        id: environment.own.id,
        role: Role::FileServer,
        remote: false,
        cluster_id: None,
        nodes: environment.founders.clone(),
        initial: Some(Initial { node_down_after_ms, ..Initial::default() }),
    }
}

/// Contacts the other nodes in `HOLDFAST_PEERS`, and returns the first node that reports a quorum. If no node
/// reports one, returns any node that belongs to a cluster. That cluster may be unable to regain its quorum
/// without this node.
async fn find_cluster(environment: &Environment, tls: &Path) -> anyhow::Result<Contact> {
    let others = environment.founders.iter().filter(|founder| **founder != environment.own);
    let mut responses = FuturesUnordered::from_iter(others.map(|founder| ask(&founder.address, tls)));
    let mut found = None;
    let mut failures = Vec::new();
    while let Some(response) = responses.next().await {
        match response {
            Ok(contact) if contact.status.has_quorum => return Ok(contact),
            Ok(contact) => found = Some(contact),
            Err(error) => failures.push(format!("{error:#}")),
        }
    }
    failures.sort();
    found.ok_or_else(|| anyhow!("check HOLDFAST_PEERS and the secret: {}", failures.join("; ")))
}

async fn ask(address: &str, tls: &Path) -> anyhow::Result<Contact> {
    let ask = async {
        let connection = connect_to_address(address, Some(tls)).await?;
        let status = connection.status().await?;
        ensure!(status.cluster_id != 0, "{address} waits for the other founders");
        Ok(Contact { connection, status })
    };
    timeout(ASK_TIMEOUT, ask).await.with_context(|| format!("{address} does not respond"))?
}

async fn join(own: &Peer, Contact { connection, status }: &Contact) -> anyhow::Result<NodeFile> {
    let entry =
        |node: &NodeStatus| Peer { id: node.node_id, name: node.name.clone(), address: node.address.clone() };
    let id = match status.nodes.iter().find(|node| clash(&entry(node), own)) {
        Some(node) => {
            ensure!(
                !node.is_reachable,
                "node {} has this name or address, and still responds: stop it, or change HOLDFAST_ADDRESS",
                node.node_id
            );
            node.node_id
        }
        None => {
            let new = NewNode { name: own.name.clone(), address: own.address.clone() };
            let request = ChangeNodesRequest { change: Some(Change::Add(new)) };
            connection.answer(connection.ops().change_nodes(request).await)?.node_id
        }
    };
    let others = status.nodes.iter().map(entry).filter(|node| node.id != id);
    Ok(NodeFile {
        id,
        role: Role::FileServer,
        remote: false,
        cluster_id: Some(format!("{:016x}", status.cluster_id)),
        nodes: others.chain([Peer { id, ..own.clone() }]).collect(),
        initial: None,
    })
}
