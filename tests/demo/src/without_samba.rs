//! The demo without Samba, which runs a simulated SMB server beside each sidecar. There is no real client:
//! the servers just send the requests that a client would cause.

use std::{
    mem,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use statedb::{CreateGuid, Durability, Instance, LocksChange, OpenDescription, Oplock};
use tokio::time;

use super::ReclaimedFile;
use harness::{
    cluster::Cluster,
    simulated_client::{RANGE, SimulatedClient},
    smb_server::SmbServer,
};

/// How long to wait for a simulated SMB server to report that its service lease has expired. If the server
/// reports nothing in this time, its lease is still valid.
const EXPIRY_CHECK_TIMEOUT: Duration = Duration::from_millis(20);

/// A simulated SMB server for each node, and a simulated client with its open files.
#[derive(Debug)]
pub(super) struct SimulatedSmb {
    servers: Vec<SmbServer>,
    client: SimulatedClient,
    files: Vec<OpenDescription>,
}

impl SimulatedSmb {
    /// Attaches a server to each node, and opens the files on `node`.
    pub(super) async fn open_files(cluster: &Cluster, node: usize) -> Result<Self> {
        let servers = cluster.attach_servers().await.context("the server cannot attach")?;
        let server = &servers[node];
        let client = SimulatedClient::new("data");
        let mut files = vec![
            client.description("report.docx"),
            OpenDescription { oplock: Oplock::Batch, ..client.description("ledger.db") },
            OpenDescription {
                durability: Durability::DurableV1,
                create_guid: CreateGuid::default(),
                ..client.description("notes.txt")
            },
        ];
        server.serve_share(&client.share).await.context("the server cannot serve the share")?;
        for file in &files {
            server.grant(file).await.context("the server cannot open a file")?;
        }
        let lock = LocksChange::between(files[1].durable_file_id, [], [RANGE]);
        lock.apply_to(&mut files[1]);
        server.update(lock).await.context("the server cannot lock a file")?;
        Ok(Self { servers, client, files })
    }

    pub(super) fn files(&self) -> Vec<(String, String)> {
        let kind = |file: &OpenDescription| {
            let version = if file.durability == Durability::DurableV1 { "v1" } else { "v2" };
            let lock = if file.byte_range_locks.is_empty() { "" } else { ", byte-range lock" };
            format!("durable {version}, {}{lock}", file.oplock)
        };
        self.files.iter().map(|file| (file.path.to_string(), kind(file))).collect()
    }

    /// Reclaims the files on `survivor`. Also returns the time at which the client was admitted to the share.
    pub(super) async fn fail_over(&mut self, survivor: usize) -> Result<(Instant, Vec<ReclaimedFile>)> {
        let server = &self.servers[survivor];
        let contents =
            server.serve_share(&self.client.share).await.context("the server cannot serve the share")?;
        let connected = Instant::now();
        let mut results = Vec::new();
        for file in mem::take(&mut self.files) {
            let difference = match contents.opens.get(&file.durable_file_id) {
                None => Some("the cluster does not know the open".to_owned()),
                Some(open) if open.description != file => Some(format!("it was {file:?}, and is {open:?}")),
                Some(open) => server.reclaim(open).await.err().map(|error| error.to_string()),
            };
            let path = file.path.to_string();
            let id = file.durable_file_id.0;
            self.files.extend(difference.is_none().then_some(file));
            results.push(ReclaimedFile { path, id, difference });
        }
        Ok((connected, results))
    }

    /// Waits until the service lease of a node's server has expired.
    pub(super) async fn stopped(&self, node: usize) {
        self.servers[node].stopped().await;
    }

    /// Replaces each server whose service lease has expired.
    pub(super) async fn restart_servers(&mut self, cluster: &Cluster) -> Result<()> {
        for (node, server) in self.servers.iter_mut().enumerate() {
            if time::timeout(EXPIRY_CHECK_TIMEOUT, server.stopped()).await.is_ok() {
                let attached = SmbServer::attach(&cluster.sidecar(node), Instance(rand::random())).await;
                *server = attached.context("the server cannot attach")?;
            }
        }
        Ok(())
    }
}
