//! The demo without Samba: a simulated SMB server beside each sidecar. The client exists only in the requests
//! of these servers.

use std::{
    mem,
    time::{Duration, Instant},
};

use futures::{StreamExt, TryStreamExt, stream};
use statedb::{
    Create, CreateContexts, Dialect, DurableFileId, Instance, Lock, LockElement, LockKind, LockSequence,
    OpenDescription, OpenedHow, Oplock,
};
use tokio::time;

use super::{DemoError, ReclaimedFile};
use crate::{
    cluster::Cluster,
    simulated_client::{RWH, SimulatedClient, durable_v2, lease},
    smb_server::{Granted, SmbServer, SmbServerError},
};

/// A server that has not reported the expiry of its service lease within this time still has the lease.
const EXPIRY_CHECK_TIMEOUT: Duration = Duration::from_millis(20);

/// A file that the client has open.
#[derive(Debug)]
struct OpenFile {
    /// The CREATE that opened it.
    create: Create,
    granted: Granted,
    /// The range that is locked in it.
    lock: Option<LockElement>,
}

/// A server for each node, and a client with open files.
#[derive(Debug)]
pub(super) struct SimulatedSmb {
    servers: Vec<SmbServer>,
    client: SimulatedClient,
    files: Vec<OpenFile>,
}

impl SimulatedSmb {
    /// Attaches a server to each node, and opens the files on `node`.
    pub(super) async fn open_files(cluster: &Cluster, node: usize) -> Result<Self, DemoError> {
        let servers = cluster.attach_servers().await.map_err(cannot("attach"))?;
        let client = SimulatedClient::new();
        let files = stream::iter(planned_opens(&client));
        let files = files.then(|planned| open(&servers[node], planned)).try_collect().await?;
        Ok(Self { servers, client, files })
    }

    pub(super) fn files(&self) -> Vec<(String, String)> {
        let kind = |file: &OpenFile| {
            let version = if file.create.contexts.durable_request { "v1" } else { "v2" };
            let lock = if file.lock.is_some() { ", byte-range lock" } else { "" };
            format!("durable {version}, {}{lock}", file.granted.opened.oplock)
        };
        self.files.iter().map(|file| (file.create.path.to_string(), kind(file))).collect()
    }

    /// Reclaims the files on `survivor`. Also returns when the new session was set up.
    pub(super) async fn fail_over(
        &mut self,
        survivor: usize,
    ) -> Result<(Instant, Vec<ReclaimedFile>), DemoError> {
        let server = &self.servers[survivor];
        let replaced = server.replace_session(self.client.session(), self.client.client.user.clone()).await;
        replaced.map_err(cannot("replace the client's session"))?;
        self.client = self.client.in_new_session();
        let (connected, mut results) = (Instant::now(), Vec::new());
        for file in mem::take(&mut self.files) {
            let id = file.granted.opened.durable_file_id;
            let reclaimed = server.create(self.client.reconnect(&file.create, id), || {}).await;
            let difference = reclaimed
                .map_or_else(|error| Some(error.to_string()), |reclaimed| file.difference(&reclaimed));
            let path = file.create.path.to_string();
            self.files.extend(difference.is_none().then_some(file));
            results.push(ReclaimedFile { path, id: id.0, difference });
        }
        Ok((connected, results))
    }

    /// Waits until the service lease of a node's server has expired.
    pub(super) async fn stopped(&self, node: usize) {
        self.servers[node].stopped().await;
    }

    /// Replaces each server whose service lease has expired.
    pub(super) async fn restart_servers(&mut self, cluster: &Cluster) -> Result<(), DemoError> {
        for (node, server) in self.servers.iter_mut().enumerate() {
            if time::timeout(EXPIRY_CHECK_TIMEOUT, server.stopped()).await.is_ok() {
                let attached = SmbServer::attach(&cluster.sidecar(node), Instance(rand::random())).await;
                *server = attached.map_err(cannot("attach"))?;
            }
        }
        Ok(())
    }
}

impl OpenFile {
    /// What differs from the open before the kill, if anything.
    fn difference(&self, reclaimed: &Granted) -> Option<String> {
        let (before, after) = (self.granted.opened, reclaimed.opened);
        if (after.durable_file_id, after.how) != (before.durable_file_id, OpenedHow::Reconnected) {
            return Some(format!("this is another open: {after:?}"));
        }
        if after.oplock != before.oplock {
            return Some(format!("its oplock or lease was {:?} and is {:?}", before.oplock, after.oplock));
        }
        let Some(OpenDescription { byte_range_locks, .. }) = &reclaimed.open else {
            return Some("the response does not describe the open".to_owned());
        };
        let is_kept = match self.lock {
            None => byte_range_locks.is_empty(),
            Some(lock) => matches!(
                byte_range_locks.as_slice(),
                [kept] if (kept.offset, kept.length) == (lock.offset, lock.length)
            ),
        };
        (!is_kept).then(|| format!("{:?} was locked, and {byte_range_locks:?} is", self.lock))
    }
}

/// The files that the client opens, and the range that it locks in each.
fn planned_opens(client: &SimulatedClient) -> [(Create, Option<LockElement>); 3] {
    let durable_v1 = CreateContexts { durable_request: true, ..CreateContexts::default() };
    let lock = LockElement { offset: 0, length: 100, kind: LockKind::Exclusive };
    [
        (client.durable_create("report.docx", RWH), None),
        (
            Create { requested: Oplock::Batch, contexts: durable_v2(false), ..client.create("ledger.db") },
            Some(lock),
        ),
        (Create { requested: lease(RWH), contexts: durable_v1, ..client.create("notes.txt") }, None),
    ]
}

/// Opens a file, and locks the range.
async fn open(
    server: &SmbServer,
    (create, lock): (Create, Option<LockElement>),
) -> Result<OpenFile, DemoError> {
    let granted = server.create(create.clone(), || {}).await.map_err(cannot("open a file"))?;
    if granted.opened.durable.is_none() {
        return Err(DemoError::NotDurable { path: create.path.to_string() });
    }
    if let Some(element) = lock {
        let locked = server.lock(exclusive_lock(granted.opened.durable_file_id, element)).await;
        locked.map_err(cannot("lock a file"))?;
    }
    Ok(OpenFile { create, granted, lock })
}

fn exclusive_lock(open: DurableFileId, element: LockElement) -> Lock {
    let sequence = LockSequence::default();
    Lock { open, elements: vec![element], sequence, dialect: Dialect::Smb311, multichannel: false }
}

fn cannot(what: &'static str) -> impl FnOnce(SmbServerError) -> DemoError {
    move |source| DemoError::Server { what, source }
}
