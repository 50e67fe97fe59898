//! The demo with Samba: a real SMB client.

use std::{
    mem,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};

use super::ReclaimedFile;
use harness::{
    cluster::Cluster,
    smb_client::{Break, Breaks, Client, CreateRequest, Lease, LeaseState, OplockLevel, Session},
    workload::{GrantedOpen, PlannedOpen},
};

/// A client with open files.
#[derive(Debug)]
pub(super) struct SambaClient {
    client: Client,
    session: Session,
    breaks: Breaks,
    files: Vec<DescribedFile>,
}

/// An open file, and the description that the demo prints for it.
#[derive(Debug)]
struct DescribedFile {
    file: GrantedOpen,
    description: &'static str,
}

impl SambaClient {
    /// Connects a new client to a node, and opens the files.
    pub(super) async fn open_files(cluster: &Cluster, node: usize) -> Result<Self> {
        Self::connect(Client::new(cluster.credentials()), cluster, node).await
    }

    /// Opens the files again for the same client, in a new session.
    pub(super) async fn reopen_files(&mut self, cluster: &Cluster, node: usize) -> Result<()> {
        *self = Self::connect(self.client.clone(), cluster, node).await?;
        Ok(())
    }

    async fn connect(client: Client, cluster: &Cluster, node: usize) -> Result<Self> {
        let (session, share) = cluster.connect(&client, node).await.context("the client cannot connect")?;
        let breaks = session.breaks();
        let mut files = Vec::new();
        for (planned, description) in planned_opens() {
            let file = planned.open(&share).await.context("the client cannot open a file")?;
            files.push(DescribedFile { file, description });
        }
        Ok(Self { client, session, breaks, files })
    }

    /// Releases the client's byte-range locks, and drops its connection without closing its files. If a lock
    /// remained, Samba would not grant an oplock when the file is opened again.
    pub(super) async fn disconnect(&mut self) -> Result<()> {
        for DescribedFile { file, .. } in &mut self.files {
            file.unlock().await.context("the client cannot unlock a file")?;
        }
        self.session.drop_connection().await;
        Ok(())
    }

    pub(super) fn files(&self) -> Vec<(String, String)> {
        self.files
            .iter()
            .map(|DescribedFile { file, description }| {
                (file.open.path().to_owned(), (*description).to_owned())
            })
            .collect()
    }

    /// Reclaims the files on `survivor`. Also returns the time at which the tree connect succeeded.
    pub(super) async fn fail_over(
        &mut self,
        cluster: &Cluster,
        survivor: usize,
    ) -> Result<(Instant, Vec<ReclaimedFile>)> {
        let session = self.client.reconnect(cluster.smb_address(survivor), self.session.id()).await;
        self.session = session.context("the client cannot connect to the survivor")?;
        self.breaks = self.session.breaks();
        let share = self.session.tree_connect(&cluster.share(survivor)).await;
        let share = share.context("the client cannot connect to the share on the survivor")?;
        let connected = Instant::now();
        let mut results = Vec::new();
        for DescribedFile { file, description } in mem::take(&mut self.files) {
            let reclaimed = file.reclaim_and_lock(&share).await;
            results.push(ReclaimedFile {
                path: file.open.path().to_owned(),
                id: file.open.file_id().persistent,
                difference: reclaimed.as_ref().err().map(|error| error.what.clone()),
            });
            self.files.extend(reclaimed.ok().map(|file| DescribedFile { file, description }));
        }
        Ok((connected, results))
    }

    /// Waits for an oplock or lease break. Returns `None` if the connection is lost. This method is cancel
    /// safe.
    pub(super) async fn next_break(&mut self) -> Option<Break> {
        loop {
            tokio::select! {
                biased;
                _ = self.session.ended() => return None,
                notification = self.breaks.next(Duration::from_secs(60)) => {
                    if notification.is_some() {
                        return notification;
                    }
                }
            }
        }
    }

    /// Responds to an oplock or lease break by closing the affected file. The other client, which caused the
    /// break, then does not have to wait. Returns the file's path.
    pub(super) async fn close_after(&mut self, notification: Break) -> Option<String> {
        let position = self.files.iter().position(|DescribedFile { file, .. }| match notification {
            Break::Oplock { file_id, .. } => file.open.file_id() == file_id,
            Break::Lease { key, .. } => file.open.response().lease.is_some_and(|lease| lease.key == key),
        })?;
        let DescribedFile { file, .. } = self.files.remove(position);
        // An error can be ignored: if the connection has been lost, the open expires by itself.
        let _ = file.open.close().await;
        Some(file.open.path().to_owned())
    }
}

/// Returns the files that the demo's client opens, each with the description that the demo prints for it.
fn planned_opens() -> [(PlannedOpen, &'static str); 3] {
    let leased = |path| CreateRequest::new(path).with_lease(Lease::request(LeaseState::READ_WRITE_HANDLE));
    let text = |text: &str| Some(text.as_bytes().to_vec());
    [
        (
            PlannedOpen {
                request: leased("report.docx").durable_v2(),
                lock: false,
                write: text("Second quarter: everything held."),
            },
            "durable v2, RWH lease, data written",
        ),
        (
            PlannedOpen {
                request: CreateRequest::new("ledger.db").with_oplock(OplockLevel::Batch).durable_v2(),
                lock: true,
                write: text("debit 17, credit 17"),
            },
            "durable v2, batch oplock, byte-range lock, data written",
        ),
        (
            PlannedOpen { request: leased("notes.txt").durable_v1(), lock: false, write: None },
            "durable v1, RWH lease",
        ),
    ]
}
