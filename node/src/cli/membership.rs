//! `holdfast nodes add` and `holdfast nodes remove`.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::Args;
use cluster::config::{NODE_DOWN_AFTER_MAX, Peer};
use cluster::net::pki::{Authority, PKI_DIR};
use daemon::config::Config;
use proto::pb::ops::v1::change_nodes_request::Change;
use proto::pb::ops::v1::{ChangeNodesRequest, NewNode, StatusResponse};
use serde_json::json;
use tokio::time::sleep;
use toml::{Table, Value};
use tonic::Code;

use super::connect::Connection;
use super::init::{self, CONFIG_FILE, MACHINES_DIR, Machine, SAMPLE};
use super::query::Query;
use super::{names, status};

/// How long a change may wait for an election. Without a quorum, the command fails after this time.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a step may take while there is a quorum. Two changes are `node_down_after` apart.
const STEP_TIMEOUT: Duration = NODE_DOWN_AFTER_MAX.saturating_add(LEADER_TIMEOUT);

const RETRY_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub(super) struct Add {
    #[command(flatten)]
    query: Query,
    /// The new machine has no Samba, and only votes.
    #[arg(long)]
    voter: bool,
    /// The directory with the certificate authority in pki. The new files are written to machines/NAME.
    #[arg(long, value_name = "DIR", default_value = "/etc/holdfast")]
    dir: PathBuf,
    /// The name of the new machine, and its address: HOST or HOST:PORT.
    #[arg(value_name = "NAME=ADDRESS", value_parser = init::machine)]
    machine: Machine,
}

pub(super) fn add(Add { query, voter, dir, machine }: &Add) -> anyhow::Result<()> {
    let own = &query.target.config;
    let inherited =
        Config::load(own).context("run this command on a node, whose configuration the new node inherits")?;
    let template = fs::read_to_string(own)?.parse()?;
    let (Machine { name, address }, files) = (machine.clone(), dir.join(MACHINES_DIR).join(&machine.name));
    ensure!(!files.exists(), "{} exists: copy it to the new machine, or move it away", files.display());
    init::make_dir(&dir.join(MACHINES_DIR), 0o700)?;
    let (id, status) = query.ask(async |node| {
        let id = change(node, Change::Add(NewNode { name: name.clone(), address })).await?;
        Ok((id, until_listed(node, id, true).await?))
    })?;

    let config = configuration(template, id, &status, !voter)?.to_string();
    init::make_dir(&files, 0o755)?;
    init::write(&files.join(CONFIG_FILE), &config)?;
    let config: Config = toml::from_str(&config)?;
    let mut left = config.problems();
    if !voter && inherited.samba.is_none() {
        left.push("copy [samba] unprotected_shares from a file server".to_owned());
    }
    if !config.node.plain_text
        && let Err(error) = init::issue(&Authority::at(&dir.join(PKI_DIR)), id, &files)
    {
        left.push(format!(
            "it has no certificate ({error:#}): run `holdfast pki issue node-{id}` where the authority is"
        ));
    }
    if let Ok((_, key)) = config.clusterd() {
        match fs::read(&key).ok().zip(key.file_name()).filter(|_| key.parent() == Some(dir)) {
            Some((bytes, name)) => init::write_with_mode(&files.join(name), &bytes, 0o600)?,
            None => left.push(format!("copy {} from a file server", key.display())),
        }
    } else if !voter && status.nodes.iter().any(|node| node.shares_databases) {
        left.push("copy the section [samba.clusterd] and its key from a file server".to_owned());
    }
    let (files, host) = (files.display().to_string(), machine.host());
    let text = format!(
        "{name} is node {id}. It votes as soon as it has caught up. Install Holdfast there, and then:\n\n    scp -r {files}/. root@{host}:/etc/holdfast/\n    rm -r {files}\n    ssh root@{host} systemctl enable --now holdfast\n{}",
        left.iter().map(|step| format!("\nBefore its start: {step}\n")).collect::<String>()
    );
    query.print([json!({ "node_id": id, "directory": files, "problems": left })], &text)
}

/// Turns the configuration of this node into that of the new node `id`.
fn configuration(
    mut config: Table,
    id: u64,
    status: &StatusResponse,
    has_samba: bool,
) -> anyhow::Result<Table> {
    let nodes = status.nodes.iter().map(|it| Peer {
        id: it.node_id,
        name: it.name.clone(),
        address: it.address.clone(),
    });
    let cluster = config.get_mut("cluster").and_then(Value::as_table_mut).context("[cluster] is missing")?;
    cluster.insert("id".to_owned(), status::cluster_id(status).into());
    cluster.insert("nodes".to_owned(), Value::try_from(nodes.collect::<Vec<_>>())?);
    let node = config.get_mut("node").and_then(Value::as_table_mut).context("[node] is missing")?;
    node.insert("id".to_owned(), Value::try_from(id)?);
    node.remove("listen");
    // An address of this machine does not exist on the new one.
    let http = node.get("http").and_then(|http| http.as_str()?.parse::<SocketAddr>().ok());
    if http.is_some_and(|http| !http.ip().is_loopback() && !http.ip().is_unspecified()) {
        node.remove("http");
    }
    config.retain(|section, _| has_samba || section != "storage");
    let samba = config.remove("samba").or(SAMPLE.parse::<Table>()?.remove("samba"));
    config.extend(samba.filter(|_| has_samba).map(|samba| ("samba".to_owned(), samba)));
    Ok(config)
}

pub(super) fn remove(query: &Query, wanted: &str) -> anyhow::Result<()> {
    let id = query.ask(async |node| {
        let id = names::id(wanted)?;
        ensure!(
            status::fetch_from(node).await?.node_id != id,
            "a node cannot confirm its own removal: run this command on another node"
        );
        change(node, Change::Remove(id)).await?;
        until_listed(node, id, false).await.map(|_| id)
    })?;
    let text = format!(
        "{} is removed. Disable Holdfast and Samba there, and revoke its certificate:\n\n    holdfast pki revoke node-{id}",
        names::of(id)
    );
    query.print([json!({ "node_id": id })], &text)
}

/// Requests a change until it has begun or is refused. Returns the id of the changed node.
async fn change(node: &Connection, change: Change) -> anyhow::Result<u64> {
    let began_at = Instant::now();
    loop {
        let failure = match node.ops().change_nodes(ChangeNodesRequest { change: Some(change.clone()) }).await
        {
            Ok(response) => return Ok(response.into_inner().node_id),
            Err(failure) if failure.code() == Code::Unavailable => failure,
            Err(failure) => return Err(node.failure(&failure)),
        };
        let status = status::fetch_from(node).await?;
        ensure!(began_at.elapsed() < timeout(&status), "{}", failure.message());
        sleep(RETRY_INTERVAL).await;
    }
}

/// Waits until the status has the node `id`, or no longer has it.
async fn until_listed(node: &Connection, id: u64, wanted: bool) -> anyhow::Result<StatusResponse> {
    let began_at = Instant::now();
    loop {
        let status = status::fetch_from(node).await?;
        if status.nodes.iter().any(|node| node.node_id == id) == wanted {
            return Ok(status);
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
