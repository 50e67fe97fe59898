//! Turns the records that `smbd` is about to store into requests to the cluster.
//!
//! **Commit before response.** `smbd` blocks in its store until the sidecar replies, and only then responds
//! to its client. The sidecar replies after the commit, except for a CLOSE, whose response promises nothing
//! that a failure could break. In a `relaxed` share, the shim may defer the request for a new open.
//!
//! This module handles the open's own record: a new open, a claim, the loss of a client, a close. Its
//! submodules handle the records that several opens share, and the state that is in no record. Changes that
//! concern no durable open of a protected share need no commit.

mod breaks;
mod claims;
mod degrade;
mod file_changes;
mod handle_state;
mod locks;
mod previous_process;
mod scavenger;
mod shared_records;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use cluster::proposer::RequestError;
use frame::{Database, RecordKey, Reply};
use futures::{StreamExt, TryStreamExt, stream};
use samba::records::{BrlockEntry, OpenGlobal, open_global_key};
use samba::{CaptureResult, OpenImage};
use statedb::{
    CreateOptions, DurableFileId, OpenDescription, Outcome, Rejection, Request, ShareName, Subject,
};
use support::error_chain::chain;
use support::tasks;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use super::local_opens::{LocalOpen, LocalOpens, UNKNOWN_PROCESS, described, process_of};
use super::orphans::crashed_processes::CrashedProcesses;
use super::tree_connects::TreeConnect;
use super::tree_connects::gate::Gate;
use crate::process::connection::{ConnectionError, NewOpen, SmbdConnection};
use crate::process::file_state;
use crate::process::processes::is_ending_or_killed;
use crate::process::refused::Refused;
use crate::setup::degraded::Unprotected;

/// The most fetch rounds for one new open: one for the share modes, one for the lease, and one to finish.
const FETCH_ROUNDS_MAX: usize = 3;

/// The TreeId that the shim reports if its VFS module has not seen the open. Samba uses no such id.
const NO_TREE_CONNECT: u32 = 0;

/// How many opens of a crashed process are disconnected at the same time.
const DISCONNECT_CONCURRENCY: usize = 64;

/// How long a node that has deleted a file may take to report that its opens are closed: one commit, or the
/// failure detection if the node dies.
const DELETED_FILE_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Pause before a grant that conflicts with a deleted file is retried. Each refusal is a cluster event.
const GRANT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// What it means when a process stores a connected durable open that the cluster does not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UnknownOpen {
    /// The process makes a new open durable.
    New,
    /// The process claims an open that is closed, or that was never protected.
    Claimed,
    /// The process changes an open that it serves without protection.
    Changed,
}

/// Turns changes of the opens' own records into requests.
#[derive(Debug)]
pub(crate) struct Capture {
    opens: Arc<LocalOpens>,
    gate: Arc<Gate>,
    crashed_processes: Arc<CrashedProcesses>,
    /// Whether Samba calls all functions that the shim interposes. Otherwise no open can be protected.
    has_all_hooks: bool,
    /// Index of the newest log entry that disconnected an open of a crashed process.
    dead_process_index: AtomicU64,
    /// For each process, the last open that it was allowed to store as disconnected. The entry is removed
    /// when the exit of the process has been handled.
    last_disconnected: Mutex<BTreeMap<u32, DurableFileId>>,
    claims: Mutex<BTreeMap<DurableFileId, claims::Claim>>,
}

impl Capture {
    /// Creates the capture for the incarnation that has `opens`.
    pub(crate) fn new(
        opens: Arc<LocalOpens>,
        gate: Arc<Gate>,
        crashed_processes: Arc<CrashedProcesses>,
        has_all_hooks: bool,
    ) -> Self {
        let (dead_process_index, last_disconnected) = (AtomicU64::new(0), Mutex::default());
        Self {
            opens,
            gate,
            crashed_processes,
            has_all_hooks,
            dead_process_index,
            last_disconnected,
            claims: Mutex::default(),
        }
    }

    /// Disconnects the opens of a process that has exited while the rest of `smbd` lives, as after a clean
    /// loss of the connection. The reconciler rewrites their records. Idempotent.
    pub(crate) async fn process_ended(&self, process: u32) -> Result<(), RequestError> {
        let mut served = self.opens.index().of_process(process);
        let last_disconnected = self.last_disconnected().get(&process).copied();
        // A process that exits normally disconnects its tree connects first.
        if !self.gate.entered(process).is_empty() {
            self.crashed_processes.report_stale_locks();
            // The process may have been killed before it stored its last disconnect.
            served.extend(last_disconnected);
        }
        let _disconnecting = (!served.is_empty()).then(|| self.crashed_processes.begin());
        let disconnect = |id| self.disconnect_for_dead_process(id, process);
        let served = stream::iter(served).map(Ok);
        served.try_for_each_concurrent(DISCONNECT_CONCURRENCY, disconnect).await?;
        // Until this entry is removed, a client that wants to reclaim the open waits.
        self.last_disconnected().remove(&process);
        Ok(())
    }

    /// The log index up to which the databases must be reconciled before clients can reclaim all opens of
    /// crashed processes.
    pub(crate) fn dead_process_index(&self) -> u64 {
        self.dead_process_index.load(Ordering::Acquire)
    }

    /// Whether a process has begun to disconnect its opens, because its client is gone.
    pub(crate) fn disconnects_opens(&self, process: u32) -> bool {
        self.last_disconnected().contains_key(&process)
    }

    fn last_disconnected(&self) -> MutexGuard<'_, BTreeMap<u32, DurableFileId>> {
        self.last_disconnected.lock().expect("no holder of this lock can panic")
    }

    /// Disconnects an open of a process that has exited, and has the reconciler rewrite its records. The last
    /// request of the process may already have disconnected the open in the cluster, but not in its record.
    async fn disconnect_for_dead_process(&self, id: DurableFileId, process: u32) -> Result<(), RequestError> {
        // Skips an open that is closed, or that another process has reclaimed meanwhile.
        let is_left = |local: &&LocalOpen| local.process.is_none_or(|served_by| served_by == process);
        let file = self.opens.index().get(id).filter(is_left).map(|local| local.description.file);
        let Some(file) = file else { return Ok(()) };
        // The last request of the process may still be in progress.
        let _in_order = self.opens.lock_file(file).await;
        let is_done = |local: &LocalOpen| local.process.is_none() && self.crashed_processes.contains(id);
        if self.opens.index().get(id).filter(is_left).is_none_or(is_done) {
            return Ok(());
        }
        self.crashed_processes.add(id);
        let (log_id, outcome) = self.opens.proposer.propose(Request::Disconnect(id)).await?;
        info!(durable_file_id = %id, process, %outcome, "disconnecting an open of a crashed smbd process");
        if !matches!(outcome, Outcome::Disconnected { .. }) {
            self.crashed_processes.remove(id);
        }
        // Set before `mark_disconnected` forgets the process: a task that no longer finds the process must
        // see this index.
        self.dead_process_index.fetch_max(log_id.index, Ordering::AcqRel);
        self.mark_disconnected(id, &outcome);
        Ok(())
    }

    /// Decides whether the record of an open may be stored.
    pub(crate) async fn open_stored(
        &self,
        value: &[u8],
        new_open: NewOpen,
        connection: &mut SmbdConnection,
    ) -> Result<Reply, Refused> {
        let record = OpenGlobal::decode(self.opens.smbd.layout()?, value)?;
        let id = record.open_persistent_id;
        // Samba keeps a persistent handle itself, through the persistent databases.
        if record.persistent {
            return Ok(Reply::Proceed);
        }
        let Some(cookie) = record.backend_cookie.as_ref().filter(|_| record.durable) else {
            // Not durable, or no longer durable. If smbd is about to delete the file, the open is closed only
            // when its record is deleted: if smbd dies before that, another node must delete the file.
            let is_tracked = self.opens.index().get(id).is_some();
            if is_tracked && !self.opens.deletes_its_file(id).await? {
                self.opens.close(id).await?;
            }
            return Ok(Reply::Proceed);
        };
        let is_local = self.opens.index().get(id).is_some();
        let is_known = is_local || self.opens.replica.read(|state| state.open(id).is_some());
        if !is_known && let Some(process) = process_of(record.holder()) {
            return self.unknown_stored(&record, value, process, new_open, connection).await;
        }
        let in_order = self.opens.lock_file(cookie.file).await;
        let local = self.opens.index().get(id).cloned();
        if let Some(local) = &local
            && self.is_second_claim(local, &record)?
        {
            return Err(Refused::NotOwned(id));
        }
        match (local, process_of(record.holder())) {
            (Some(local), Some(process)) => self.update_or_reclaim(local, value, process).await?,
            (Some(local), None) => self.disconnected(local, value, connection.pid()).await?,
            (None, Some(process)) => {
                let known = self.opens.replica.read(|state| state.open(id).cloned());
                let Some(open) = known else {
                    drop(in_order);
                    return self.unknown_stored(&record, value, process, new_open, connection).await;
                };
                // The open may have been granted by a sidecar that was restarted before it could respond.
                let is_granted = open.connected_through() == Some(self.opens.proposer.owner());
                let local = LocalOpen::committed(open.description, is_granted.then_some(process));
                self.update_or_reclaim(local, value, process).await?;
            }
            // After a refused claim, smbd stores the record as disconnected. That would overwrite the record
            // of the open's owner if the nodes share it.
            (None, None) if self.overwrites_other_holder(id) => return Err(Refused::NotOwned(id)),
            // The open is not protected, or has expired meanwhile.
            (None, None) => {}
        }
        Ok(Reply::Proceed)
    }

    /// Whether a record comes from a second claim of an open that is connected.
    ///
    /// For each claim, `smbd` first stores the record with the new process. It then checks the share modes,
    /// and refuses a second claim. When the refused process exits, `smbd` stores the record as not
    /// reclaimable. Both stores would overwrite changes that the open's real process makes meanwhile.
    fn is_second_claim(&self, local: &LocalOpen, record: &OpenGlobal) -> Result<bool, Refused> {
        let is_first_claim = local.process.is_none() && process_of(record.holder()).is_some();
        if is_first_claim {
            return Ok(false);
        }
        let known = OpenImage::decode(&local.description.image)?;
        // After a restart of this sidecar, the image may be older than the last claim. It can be trusted only
        // if its process is still alive.
        let holder = process_of(known.open_global().holder());
        if local.process == Some(UNKNOWN_PROCESS)
            && holder.is_none_or(crate::process::processes::is_ending_or_killed)
        {
            return Ok(false);
        }
        // Each claim gives the open a new volatile id.
        Ok(known.open_global().open_volatile_id != record.open_volatile_id)
    }

    fn overwrites_other_holder(&self, id: DurableFileId) -> bool {
        let LocalOpens { replica, smbd, proposer, .. } = &*self.opens;
        replica.read(|state| smbd.topology.overwrites_other_holder(state, id, proposer.owner()))
    }

    /// Decides whether to allow the store of a connected durable open that the cluster does not know.
    async fn unknown_stored(
        &self,
        record: &OpenGlobal,
        value: &[u8],
        process: u32,
        new_open: NewOpen,
        connection: &mut SmbdConnection,
    ) -> Result<Reply, Refused> {
        let id = record.open_persistent_id;
        let closed = || Refused::Rejected(Outcome::Rejected(Rejection::OpenNotFound(id)));
        let unknown = self.compare_with_stored(record, connection).await?;
        match (unknown, new_open.tree_id) {
            (UnknownOpen::Changed, _) => return Ok(Reply::Proceed),
            (UnknownOpen::New, NO_TREE_CONNECT) => return Err(Refused::NoTreeConnect),
            (UnknownOpen::Claimed, NO_TREE_CONNECT) => return Err(closed()),
            _ => {}
        }
        let connect = TreeConnect { process: connection.pid(), tree_id: new_open.tree_id };
        let Some(share) = self.gate.share_of(&connect) else {
            debug!(tree_id = new_open.tree_id, "ignoring a durable open in an unprotected share");
            return Ok(Reply::Proceed);
        };
        if unknown == UnknownOpen::Claimed {
            // The cluster has closed the open, but its record is still there: the removal is pending, or smbd
            // has purged only the share-mode entry.
            debug!(durable_file_id = %id, "refusing the reclaim of an open that the cluster has closed");
            return Err(closed());
        }
        let reply = self.protect_new(share, value, process, new_open, connection).await;
        if !matches!(reply, Ok(Reply::Proceed) | Err(Refused::Connection(_))) {
            // If the request was deferred, the client already has the open, and takes it for durable.
            connection.forget_records();
            if self.stored_open(id, connection).await?.is_some_and(|stored| stored.durable) {
                self.opens.degraded.found(vec![id]);
            }
        }
        reply
    }

    /// Commits a new open, or replies that it cannot be durable.
    async fn protect_new(
        &self,
        share: ShareName,
        value: &[u8],
        process: u32,
        new_open: NewOpen,
        connection: &mut SmbdConnection,
    ) -> Result<Reply, Refused> {
        // A process cannot read a record that another process has locked, and that process may be waiting for
        // this file. So the records are fetched before the file is locked.
        let image = self.image_of_new(value, connection).await?;
        let create_options =
            CreateOptions(if new_open.deletes_file { CreateOptions::DELETE_ON_CLOSE } else { 0 });
        let client_address = Arc::clone(connection.client_address());
        let file_state = Some(file_state::from_smbd(new_open.file_state));
        let description =
            OpenDescription { create_options, client_address, file_state, ..image.describe(share) };
        let (id, subject) = (description.durable_file_id, Some(Subject::from(&description)));
        let Err(refused) = self.granted(description, process).await else { return Ok(Reply::Proceed) };
        let Some(reason) = refused.cannot_protect() else { return Err(refused) };
        self.opens
            .degraded
            .not_durable(Unprotected { open: id, reason, subject }, &chain(&refused).to_string());
        Ok(Reply::NotDurable)
    }

    /// The record of an open, as a process has it now.
    async fn stored_open(
        &self,
        id: DurableFileId,
        connection: &mut SmbdConnection,
    ) -> Result<Option<OpenGlobal>, Refused> {
        let stored = connection.fetch_one(Database::OpenGlobal, &open_global_key(id)).await?;
        let layout = self.opens.smbd.layout()?;
        Ok(stored.map(|stored| OpenGlobal::decode(layout, &stored)).transpose()?)
    }

    /// Classifies the store of `record` by comparing it with the record that is currently stored.
    async fn compare_with_stored(
        &self,
        record: &OpenGlobal,
        connection: &mut SmbdConnection,
    ) -> Result<UnknownOpen, Refused> {
        let stored = self.stored_open(record.open_persistent_id, connection).await?;
        Ok(match stored.filter(|stored| stored.durable) {
            None => UnknownOpen::New,
            // Each claim gives the open a new volatile id.
            Some(stored)
                if (stored.server_id, stored.open_volatile_id)
                    == (record.server_id, record.open_volatile_id) =>
            {
                UnknownOpen::Changed
            }
            Some(_) => UnknownOpen::Claimed,
        })
    }

    /// Has the cluster protect a new open of `process`.
    async fn granted(&self, description: OpenDescription, process: u32) -> Result<(), Refused> {
        if !self.has_all_hooks {
            return Err(Refused::UnboundHook);
        }
        // The cluster checks the budget too. This check keeps an over-budget client from filling the log.
        let room = self.opens.replica.read(|state| state.check_room_for(&description));
        room.map_err(|rejection| Refused::Rejected(Outcome::Rejected(rejection)))?;
        let _in_order = self.opens.lock_file(description.file).await;
        // Track the open before the grant: smbd may change the open as soon as its store proceeds.
        self.opens.key_filter.track(&description);
        let outcome = self.grant(&description).await?;
        if outcome != Outcome::Granted {
            self.opens.key_filter.forget(description.durable_file_id);
            return Err(Refused::Rejected(outcome));
        }
        // Track the open again: the reconciler may have dropped it from the filter before it was granted.
        self.opens.key_filter.track(&description);
        // A restarted sidecar may have found the record of a deferred open before its request.
        self.opens.degraded.ended(&[description.durable_file_id]);
        self.opens.index().insert(LocalOpen::committed(description, Some(process)));
        Ok(())
    }

    /// Proposes the grant of a new open.
    ///
    /// `smbd` deletes a file before it reports that the last open is closed. Until then, another node may
    /// create a file that gets the same inode, in another share of the same file system. So a grant that
    /// conflicts with an open of a file to be deleted is retried. Any other conflict is retried once, because
    /// the other open's CLOSE may not be committed yet.
    async fn grant(&self, description: &OpenDescription) -> Result<Outcome, Refused> {
        let (deadline, mut is_first) = (Instant::now() + DELETED_FILE_CLOSE_TIMEOUT, true);
        loop {
            let (_, outcome) = self.opens.propose(Request::Grant(Box::new(description.clone()))).await?;
            match outcome {
                Outcome::Rejected(Rejection::SharingViolation { with })
                    if std::mem::take(&mut is_first)
                        || (Instant::now() < deadline && self.is_of_deleted_file(with)) =>
                {
                    debug!(durable_file_id = %description.durable_file_id, %with, "waiting for a conflicting open of another node to close");
                    sleep(GRANT_RETRY_INTERVAL).await;
                }
                outcome => return Ok(outcome),
            }
        }
    }

    /// Whether the open is closed, or its file is marked for deletion and may already be gone.
    fn is_of_deleted_file(&self, id: DurableFileId) -> bool {
        self.opens.replica.read(|state| {
            state.open(id).is_none_or(|open| {
                let mut opens = state.opens_of_file(open.description.file);
                opens.any(|open| open.description.deletes_its_file())
            })
        })
    }

    async fn image_of_new(
        &self,
        value: &[u8],
        connection: &mut SmbdConnection,
    ) -> Result<OpenImage, Refused> {
        let mut records = BTreeMap::new();
        for _ in 0..FETCH_ROUNDS_MAX {
            match OpenImage::capture(self.opens.smbd.layout()?, value, &records)? {
                CaptureResult::Complete(mut image) => {
                    let opened_as = image.cookie().base_name.clone();
                    image.restore_name(&opened_as, |share, path| {
                        self.opens.smbd.libtdb.name_hash(share, path)
                    });
                    let locks = connection.sent_ahead(Database::Brlock).unwrap_or_default();
                    let locks = BrlockEntry::decode_all(self.opens.smbd.layout()?, locks)?;
                    let own = BrlockEntry::ranges_of(image.open_global().open_persistent_id, &locks);
                    return Ok(image.with_byte_range_locks(own));
                }
                CaptureResult::Need(keys) => {
                    let fetched = connection.fetch(keys).await?;
                    records.extend(fetched.into_iter().map(|record| {
                        let key = RecordKey { database: record.database, key: record.key };
                        (key, record.value)
                    }));
                }
            }
        }
        // This happens only if a process returns other records than requested.
        Err(ConnectionError::Abandoned.into())
    }

    /// Reports a change of an open, or its reclaim if it was disconnected.
    async fn update_or_reclaim(&self, local: LocalOpen, value: &[u8], process: u32) -> Result<(), Refused> {
        let is_back = local.process.is_none();
        let local = LocalOpen { process: Some(process), ..local };
        if is_back {
            self.claim(&local).await?;
        }
        let before = OpenImage::of(&local.description, self.opens.smbd.layout()?)?;
        let mut image = before.clone();
        image.update_open_global(value)?;
        let local = if is_back && self.opens.smbd.topology.is_only_writer() {
            // Only the open's process has changed. That needs no commit: a survivor overwrites the field.
            LocalOpen { description: described(&image, &local.description), ..local }
        } else {
            let granted = async {
                match claims::grants_reclaim(&before, &image) {
                    true => self.reclaim_is_granted(&local).await,
                    false => Ok(()),
                }
            };
            let report = self.opens.report(local.clone(), |image| image.update_open_global(value));
            let (granted, reported) = tokio::join!(granted, report);
            match granted.and(reported) {
                // A claim must fail if the open has lost its protection.
                Err(Refused::Unprotected(id)) if is_back => {
                    return Err(Refused::Rejected(Outcome::Rejected(Rejection::OpenNotFound(id))));
                }
                // Another node has unprotected the open. The client keeps its handle, so the store proceeds.
                Err(Refused::Rejected(Outcome::Rejected(Rejection::OpenNotFound(id))))
                    if !is_back && !claims::grants_reclaim(&before, &image) =>
                {
                    self.opens.index().remove(id);
                    return Ok(());
                }
                reported => reported?,
            }
        };
        self.opens.index().insert(local);
        Ok(())
    }

    /// Reports a clean loss of the connection: `smbd` keeps the open for its client.
    async fn disconnected(&self, local: LocalOpen, value: &[u8], process: u32) -> Result<(), Refused> {
        let id = local.description.durable_file_id;
        let was_connected = local.process.is_some();
        let disconnect = async {
            match was_connected {
                true => Some(self.opens.proposer.propose(Request::Disconnect(id)).await),
                false => None,
            }
        };
        // Runs the report and the disconnect concurrently: the client may be waiting to reclaim its opens.
        let report = self.opens.report(local, |image| image.update_open_global(value));
        let (reported, disconnected) = tokio::join!(report, disconnect);
        let local = match reported {
            // The open is closed or on another node. smbd would crash on a refusal (4.17: smbXsrv_open_close
            // uses the record after it is freed).
            Err(Refused::Rejected(outcome)) => {
                debug!(durable_file_id = %id, %outcome, "skipping the disconnect of an open that this node no longer holds");
                self.opens.index().remove(id);
                return Err(Refused::NotOwned(id));
            }
            reported => reported?,
        };
        self.opens.index().insert(local);
        if let Some(disconnected) = disconnected {
            let (_, outcome) = disconnected?;
            debug!(durable_file_id = %id, %outcome, "disconnected an open");
            self.last_disconnected().insert(process, id);
            self.mark_disconnected(id, &outcome);
        }
        Ok(())
    }

    fn mark_disconnected(&self, id: DurableFileId, outcome: &Outcome) {
        self.claims().remove(&id);
        let mut opens = self.opens.index();
        match outcome {
            Outcome::Disconnected { .. } => opens.set_disconnected(id),
            // The open was closed because it does not outlive its connection, or another node owns it.
            _ => drop(opens.remove(id)),
        }
    }

    /// Reports that a process deletes the record of an open: closed by its client, expired or purged. If the
    /// process that served the open is dead, the open is disconnected instead: a dead process has closed
    /// nothing.
    ///
    /// The process that serves the open does not wait for the commit. If the node dies before the commit, the
    /// open becomes an orphan until it times out or another client wants the file. If only this sidecar
    /// exits, the next one sees from the missing record that the open is closed
    /// ([`Self::record_is_missing`]).
    pub(crate) async fn open_deleted(
        &self,
        id: DurableFileId,
        connection: &mut SmbdConnection,
    ) -> Result<(), Refused> {
        let process = connection.pid();
        let served_by = self.opens.index().get(id).and_then(|local| local.process);
        let is_dead = |served_by: &u32| {
            ![process, UNKNOWN_PROCESS].contains(served_by) && is_ending_or_killed(*served_by)
        };
        if let Some(dead) = served_by.filter(is_dead) {
            return Ok(self.disconnect_for_dead_process(id, dead).await?);
        }
        let file = match self.opens.index().get(id) {
            Some(local) => Some(local.description.file),
            None => self.opens.replica.read(|state| state.open(id).map(|open| open.description.file)),
        };
        let Some(file) = file else { return Ok(()) };
        let in_order = self.opens.lock_file(file).await;
        if served_by != Some(process) {
            return Ok(self.opens.close(id).await?);
        }
        let opens = Arc::clone(&self.opens);
        // If this node dies before the commit, the next node deletes a delete-on-close file. So such an open
        // is not marked as closing: the client must not create a new file with this name before the commit.
        let keeps_file = opens.index().get(id).is_some_and(|local| !local.description.deletes_its_file());
        if keeps_file {
            opens.index().set_closing(id);
        }
        // The file's next open needs this commit first. It may come at once if the client opens the file
        // again and again, or if other nodes serve the file too.
        let is_repeated = connection.last_closed.replace(file) == Some(file);
        let may_wait = keeps_file && !is_repeated && opens.smbd.topology.is_only_writer();
        tasks::spawn("capture-close", async move {
            if may_wait {
                opens.until_next_change().await;
            }
            let closed = opens.close(id).await;
            drop(in_order);
            if let Err(error @ (RequestError::Refused { .. } | RequestError::AnswerLost)) = closed {
                warn!(durable_file_id = %id, %error, "cannot confirm the commit of a CLOSE; if it was lost, the open stays in the cluster until its client disconnects");
            }
        });
        Ok(())
    }

    /// Closes an open from an earlier run of this sidecar, because `smbd` has deleted the open's record. Does
    /// nothing if a process has stored the record again meanwhile.
    pub(crate) async fn record_is_missing(&self, id: DurableFileId) -> Result<(), RequestError> {
        let file = self.opens.index().get(id).map(|local| local.description.file);
        let Some(file) = file else { return Ok(()) };
        let _in_order = self.opens.lock_file(file).await;
        let is_unclaimed = |local: &LocalOpen| local.process == Some(UNKNOWN_PROCESS);
        if self.opens.index().get(id).is_some_and(is_unclaimed) {
            self.opens.close(id).await?;
        }
        Ok(())
    }
}
