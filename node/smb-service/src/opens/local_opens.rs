//! Tracks the opens of this node's SMB service, and replicates their changes.
//!
//! This module keeps a local copy of the opens. The copy is ahead of the replicated state, because the
//! replicated state shows a change only after the commit. The copy need not survive a crash, because it can
//! be rebuilt from the records of `smbd` and from the log.

mod claims_ahead;
mod file_locks;
mod index;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cluster::proposer::{Decided, Proposer, RequestError};
use cluster::raft::{COMMAND_LEN_MAX, StateChange};
use cluster::replica::Replica;
use futures::{StreamExt, stream};
use parking_lot::{Mutex as SyncMutex, MutexGuard};
use samba::records::{
    Holder, LockingRecord, OpenGlobal, ShareModes, SharedRecord, file_key, open_global_key,
};
use samba::{ImageChange, ImageError, OpenImage};
use shim_protocol::Database;
use statedb::{
    CloseReason, DurableFileId, FileKey, ImageDigest, NodeId, Open, OpenDescription, OpenState, Outcome,
    Rejection, Request, State, Subject, Update,
};
use support::error_chain::chain;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Notify, OwnedMutexGuard, watch};
use tracing::debug;

use self::claims_ahead::ClaimsAhead;
use self::file_locks::FileLocks;
pub(crate) use self::index::{LocalOpen, OpenIndex};
use super::group_commit::GroupCommit;
use crate::installation::SmbdSetup;
use crate::installation::topology::UpdateCondition;
use crate::key_filter::KeyFilter;
use crate::process::connection::SmbdConnection;
use crate::process::refused::Refused;
use crate::reporting::unprotected_opens::{Unprotected, UnprotectedOpens};

/// The size in bytes above which an update of several opens is split. A single open is never split, and may
/// exceed it. Updates can be large because renaming a file or changing its write time affects all opens of
/// the file, and because each open's description includes all its locks.
const UPDATE_BYTES_MAX: u64 = COMMAND_LEN_MAX as u64 / 4;

/// When an update of several opens is refused, each open is retried in its own request. This is the maximum
/// number of such requests that run concurrently.
const RETRIED_AT_ONCE: usize = 64;

/// How long a CLOSE waits for another request with which it can share a commit. Tokio's timers may add up to
/// a millisecond.
const CLOSE_DELAY_MAX: Duration = Duration::from_millis(1);

/// How long granted reclaims are collected before they are committed together. They are committed earlier if
/// another request has to wait for them.
const FLUSH_DELAY_MAX: Duration = Duration::from_millis(20);

/// The placeholder for a process that is not known yet. No process has this id.
pub(crate) const UNKNOWN_PROCESS: u32 = 0;

/// A changed open: the digest of its committed image, and its new description.
pub(crate) type Changed = (ImageDigest, OpenDescription);

/// Tracks the opens of one run of this node's `smbd`, and replicates their changes.
#[derive(Debug)]
pub(crate) struct LocalOpens {
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) replica: Replica,
    pub(crate) smbd: Arc<SmbdSetup>,
    pub(crate) key_filter: Arc<KeyFilter>,
    pub(crate) unprotected_opens: Arc<UnprotectedOpens>,
    index: SyncMutex<OpenIndex>,
    file_locks: FileLocks,
    pub(super) group_commit: GroupCommit,
    /// Wakes [`Self::until_next_change`] whenever a change to any file begins.
    change_begins: Notify,
    /// Ends the wait of [`Self::until_next_flush`].
    flush: watch::Sender<()>,
    claims_ahead: ClaimsAhead,
}

impl LocalOpens {
    /// Creates the tracker, and fills it with `opens`, the opens that the incarnation already has. `opens` is
    /// empty unless the sidecar was restarted.
    pub(crate) fn new(
        proposer: Arc<Proposer>,
        replica: Replica,
        smbd: Arc<SmbdSetup>,
        key_filter: Arc<KeyFilter>,
        unprotected_opens: Arc<UnprotectedOpens>,
        opens: Vec<Open>,
    ) -> Self {
        let mut index = OpenIndex::default();
        for Open { description, state, .. } in opens {
            // The previous sidecar's grant may have been committed after this sidecar had filled the filter.
            key_filter.track(&description);
            // Take the connection state from the cluster, because the image may predate the last reclaim.
            let process = match state {
                OpenState::Connected { .. } => Some(UNKNOWN_PROCESS),
                OpenState::Disconnected { .. } => None,
            };
            index.insert(LocalOpen::committed(description, process));
        }
        let file_locks = FileLocks::default();
        let (index, group_commit) = (SyncMutex::new(index), GroupCommit::default());
        Self {
            proposer,
            replica,
            smbd,
            key_filter,
            unprotected_opens,
            index,
            file_locks,
            group_commit,
            change_begins: Notify::new(),
            flush: watch::Sender::new(()),
            claims_ahead: ClaimsAhead::default(),
        }
    }

    /// Proposes one of the frequent requests (CREATE, LOCK, CLOSE) and waits for its outcome. The request may
    /// be delayed for a group commit. During that delay, a later request that is sent directly through
    /// `self.proposer` can reach the log first.
    pub(crate) async fn propose(&self, request: Request) -> Result<Decided, RequestError> {
        self.group_commit.run(async || self.proposer.propose(request).await).await
    }

    /// Locks and returns the index of this node's opens.
    pub(crate) fn index(&self) -> MutexGuard<'_, OpenIndex> {
        self.index.lock()
    }

    /// Returns whether this node holds the open `id`. A disconnected open counts as held. A connected open
    /// counts only if its process is not exiting.
    pub(crate) fn has(&self, id: DurableFileId) -> bool {
        let process = self.index().get(id).map(|local| local.process);
        process
            .is_some_and(|process| process.is_none_or(|process| !self.smbd.host.is_ending_or_killed(process)))
    }

    /// Returns whether `process` serves any dirty open. An open is dirty if, according to the replicated
    /// state, it has changes that are not on stable storage.
    pub(crate) fn has_dirty_opens(&self, process: u32) -> bool {
        let served = self.index().of_process(process);
        self.replica.read(|state| {
            served.iter().filter_map(|id| state.open(*id)).any(|open| open.description.is_dirty())
        })
    }

    /// Returns whether the process that serves an open has lost its client, and is therefore about to
    /// disconnect the open.
    pub(crate) async fn is_client_leaving(&self, id: DurableFileId) -> bool {
        let served_by = self.index().get(id).and_then(|local| local.process);
        match served_by {
            Some(process) => self.smbd.host.has_lost_client(process).await,
            None => false,
        }
    }

    /// Removes from the index each disconnected open in `opens` that this node no longer holds. Such an open
    /// has been closed, has become an orphan, or is held by another node.
    pub(crate) fn forget_moved(&self, opens: impl Iterator<Item = DurableFileId>) {
        let me = Some(self.proposer.owner());
        for id in opens {
            let holder = self.replica.read(|state| state.open(id).and_then(Open::holder));
            let mut index = self.index();
            if holder != me && index.get(id).is_some_and(|local| local.process.is_none()) {
                index.remove(id);
            }
        }
    }

    /// Removes disconnected opens from the index when the cluster closes them. This is needed because `smbd`
    /// does not report that an open has expired. Runs until the incarnation ends.
    pub(crate) async fn forget_closed(self: Arc<Self>) {
        let mut changes = self.replica.state_changes();
        let ended = self.proposer.ended().clone();
        while let Some(change) = ended.run_until_cancelled(changes.recv()).await {
            let changed: Vec<_> = match change.as_deref() {
                Ok(StateChange::Applied { changes, .. }) => changes.opens.iter().copied().collect(),
                Ok(StateChange::Replaced) | Err(RecvError::Lagged(_)) => self.index().all_disconnected(),
                Err(RecvError::Closed) => return,
            };
            let mut index = self.index();
            let is_disconnected =
                |id: &DurableFileId| index.get(*id).is_some_and(|local| local.process.is_none());
            let disconnected: Vec<_> = changed.into_iter().filter(is_disconnected).collect();
            if !disconnected.is_empty() {
                self.replica.read(|state| {
                    let is_closed = |id: &DurableFileId| {
                        state.open(*id).is_none() && !self.key_filter.is_granted_after(*id, state)
                    };
                    for id in disconnected.into_iter().filter(is_closed) {
                        index.remove(id);
                    }
                });
            }
        }
    }

    /// Returns the opens that may be affected when this node stores `record`, but that this node does not
    /// hold: orphans, and opens of other nodes. Only opens for which `is_wanted` is true are returned.
    pub(crate) fn others_sharing(
        &self,
        record: SharedRecord,
        is_wanted: impl Fn(&Open) -> bool,
    ) -> Vec<Open> {
        let mut others: Vec<Open> = self.replica.read(|state| {
            let concerns = |open: &&Open| self.smbd.topology.can_affect(state, open, self.proposer.owner());
            opens_sharing(state, self.replica.id(), record)
                .filter(concerns)
                .filter(|open| is_wanted(open))
                .cloned()
                .collect()
        });
        // Exclude orphans that this node has just reclaimed. They belong to this node once the claim is
        // committed, but a follower's replicated state may not show that yet.
        let index = self.index();
        others.retain(|open| index.get(open.description.durable_file_id).is_none());
        others.into_iter().map(|open| self.replica.verified(open)).collect()
    }

    /// Applies `change` to the image of an open and reports the result. Retries if another node has changed
    /// the open meanwhile. Returns the updated open.
    pub(crate) async fn report(
        &self,
        mut local: LocalOpen,
        change: impl Fn(&mut OpenImage) -> Result<ImageChange, ImageError>,
    ) -> Result<LocalOpen, Refused> {
        loop {
            let mut image = OpenImage::of(&local.description, self.smbd.layout()?)?;
            let changed = change(&mut image)?;
            let description = described(&image, &local.description);
            if changed != ImageChange::Changed {
                return Ok(LocalOpen { description, ..local });
            }
            match self.update_one(local.committed, description.clone()).await {
                Ok(()) => return Ok(LocalOpen::committed(description, local.process)),
                Err(Refused::Rejected(Outcome::Rejected(Rejection::OpenChanged(id)))) => {
                    let known = self.reloaded(&local.description).map(|open| open.description);
                    local = LocalOpen::committed(known.ok_or(Refused::not_found(id))?, local.process);
                }
                Err(refused) => return Err(refused),
            }
        }
    }

    /// Reports the new value of a connected open's own record.
    pub(crate) async fn report_record(&self, local: LocalOpen, value: &[u8]) -> Result<(), Refused> {
        match self.report(local, |image| image.update_open_global(value)).await {
            // Another node has removed the open from the cluster because it could not replicate a change. The
            // client keeps its handle, so stop tracking the open and let the store proceed.
            Err(Refused::Rejected(Outcome::Rejected(Rejection::OpenNotFound(id)))) => {
                drop(self.index().remove(id))
            }
            reported => self.index().insert(reported?),
        }
        Ok(())
    }

    /// Calls [`Self::update`] for one open. Fails with [`Refused::Unprotected`] if the open loses its
    /// protection.
    pub(crate) async fn update_one(&self, known: ImageDigest, now: OpenDescription) -> Result<(), Refused> {
        let lost = self.update(vec![(known, now)]).await?;
        lost.first().map_or(Ok(()), |id| Err(Refused::Unprotected(*id)))
    }

    /// Replicates changes to opens. Returns the opens that lost their protection because their changes could
    /// not be replicated. If another node changed an open first, the call waits until this node has applied
    /// that change, and then fails.
    pub(crate) async fn update(&self, changed: Vec<Changed>) -> Result<BTreeSet<DurableFileId>, Refused> {
        for (_, description) in &changed {
            debug!(durable_file_id = %description.durable_file_id, "reporting a changed open");
            self.key_filter.track(description);
        }
        self.propose_changed(&changed, self.smbd.topology.update_condition()).await
    }

    /// Replicates changes to opens that this node does not hold. Returns `false` if another node changed one
    /// of the opens first. By then this node has applied the competing change, so the caller can retry.
    pub(crate) async fn update_others(&self, changed: &[Changed]) -> Result<bool, Refused> {
        match self.propose_changed(changed, UpdateCondition::ImageUnchanged).await {
            Err(Refused::Rejected(Outcome::Rejected(
                Rejection::OpenChanged(_) | Rejection::OpenNotFound(_),
            ))) => Ok(false),
            updated => updated.map(|_| true),
        }
    }

    /// Proposes changed opens in entries of bounded size. If an entry exceeds a limit, its opens are retried
    /// one by one. Returns the opens that still fail, which lose their protection.
    async fn propose_changed(
        &self,
        changed: &[Changed],
        condition: UpdateCondition,
    ) -> Result<BTreeSet<DurableFileId>, Refused> {
        let mut lost = BTreeSet::new();
        for batch in batches(changed) {
            match self.propose_update(batch, condition).await {
                Err(refused) if refused.cannot_protect().is_some() => {}
                proposed => {
                    proposed?;
                    continue;
                }
            }
            let singles: Vec<_> = batch.chunks(1).map(|one| self.propose_update(one, condition)).collect();
            let results: Vec<_> = stream::iter(singles).buffered(RETRIED_AT_ONCE).collect().await;
            let mut failed = Vec::new();
            for ((_, description), result) in batch.iter().zip(results) {
                let Err(refused) = result else { continue };
                let Some(reason) = refused.cannot_protect() else { return Err(refused) };
                failed.push((description.durable_file_id, reason, chain(&refused).to_string()));
            }
            lost.extend(failed.iter().map(|(id, ..)| *id));
            self.unprotect(failed).await?;
        }
        Ok(lost)
    }

    async fn propose_update(&self, changed: &[Changed], condition: UpdateCondition) -> Result<(), Refused> {
        let (mut replaces, opens): (Vec<_>, Vec<_>) = changed.iter().cloned().unzip();
        if condition == UpdateCondition::None {
            replaces.clear();
        }
        let update = Update { opens, replaces, locks: Vec::new() };
        let (log_id, outcome) = self.proposer.propose(Request::Update(update)).await?;
        if outcome == Outcome::Updated {
            return Ok(());
        }
        self.replica.applied_through(log_id.index).await;
        Err(Refused::Rejected(outcome))
    }

    /// Removes opens from the replicated state because their changes cannot be replicated. Their clients keep
    /// using them, but can no longer reclaim them after a failover. If an open was reclaimable, this returns
    /// only after a quorum has synced its removal to disk.
    pub(crate) async fn unprotect(
        &self,
        opens: Vec<(DurableFileId, CloseReason, String)>,
    ) -> Result<(), RequestError> {
        let subject =
            |id| self.replica.read(|state| state.open(id).map(|open| Subject::from(&open.description)));
        let subjects: Vec<_> = opens.iter().map(|(open, ..)| subject(*open)).collect();
        let requests = opens.iter().map(|&(open, reason, _)| Request::Unprotect { open, reason }).collect();
        let decided = self.proposer.propose_all(requests).await?;
        for (((open, reason, cause), subject), (log_id, outcome)) in
            opens.into_iter().zip(subjects).zip(decided)
        {
            self.replica.applied_through(log_id.index).await;
            self.index().remove(open);
            if outcome == Outcome::Closed {
                self.unprotected_opens.lost_protection(&Unprotected { open, reason, subject }, &cause);
            }
        }
        Ok(())
    }

    /// Looks up `before` in the replicated state, and checks that the result is still the same open. Without
    /// the check, a hostile leader could substitute an older open with the same id. This node would then
    /// apply a client's change to that older open, and would itself mark the result as authentic.
    fn reloaded(&self, before: &OpenDescription) -> Option<Open> {
        self.replica
            .verified_open(before.durable_file_id)
            .filter(|open| before.is_same_open(&open.description))
    }

    /// Reloads an open from the replicated state after another node has changed it or taken it over.
    pub(crate) fn refresh(&self, id: DurableFileId) {
        let Some(before) = self.index().get(id).cloned() else { return };
        let known = self.reloaded(&before.description);
        let mut index = self.index();
        let process = index.get(id).and_then(|local| local.process);
        match known {
            Some(open) if open.holder() == Some(self.proposer.owner()) => {
                index.insert(LocalOpen::committed(open.description, process));
            }
            _ => drop(index.remove(id)),
        }
    }

    pub(crate) async fn close(&self, id: DurableFileId) -> Result<(), RequestError> {
        let (_, outcome) = self.propose(Request::Close(id)).await?;
        // The outcome is only logged, because a rejected close is harmless. If another node now owns the
        // open, smbd is merely deleting an outdated record.
        debug!(durable_file_id = %id, %outcome, "closed an open");
        self.index().remove(id);
        Ok(())
    }

    /// Closes an open that its client may still try to reclaim.
    pub(crate) async fn purge(&self, id: DurableFileId) -> Result<(), RequestError> {
        let close = async || self.proposer.propose(Request::Close(id)).await;
        let (log_id, outcome) = self.group_commit.run(close).await?;
        // Wait until the close is applied, so that a reclaim in progress cannot find the open and be granted.
        self.replica.applied_through(log_id.index).await;
        debug!(durable_file_id = %id, %outcome, "purged an open");
        self.index().remove(id);
        Ok(())
    }

    /// Updates an image with new share modes of its file.
    pub(crate) fn update_share_modes(
        &self,
        image: &mut OpenImage,
        share_modes: Option<&ShareModes>,
    ) -> Result<ImageChange, ImageError> {
        let known_as = image.path().to_owned();
        let changed = image.update_share_modes(share_modes)?;
        image.restore_name(&known_as, |share, path| self.smbd.host.name_hash(share, path));
        Ok(changed)
    }

    /// Fetches the current record of an open from an `smbd` process.
    pub(crate) async fn stored_open(
        &self,
        id: DurableFileId,
        connection: &mut SmbdConnection,
    ) -> Result<Option<OpenGlobal>, Refused> {
        let stored = connection.fetch_one(Database::OpenGlobal, &open_global_key(id)).await?;
        let layout = self.smbd.layout()?;
        Ok(stored.map(|stored| OpenGlobal::decode(layout, &stored)).transpose()?)
    }

    /// Asks a process for the share modes of a file.
    pub(crate) async fn share_modes_of(
        &self,
        file: FileKey,
        connection: &mut SmbdConnection,
    ) -> Result<LockingRecord, Refused> {
        let value = connection.fetch_one(Database::Locking, &file_key(file)).await?.unwrap_or_default();
        Ok(LockingRecord::decode(self.smbd.layout()?, &value)?)
    }

    /// Takes the sidecar's lock for a file, so that changes to the file's opens reach the log in order. If
    /// one of these opens was claimed in advance and its client has not asked for it yet, the open is first
    /// disconnected again (see `claims_ahead`).
    pub(crate) async fn lock_file(&self, file: FileKey) -> OwnedMutexGuard<()> {
        let in_order = self.wait_for_file(file).await;
        self.return_claim(file, in_order).await
    }

    async fn wait_for_file(&self, file: FileKey) -> OwnedMutexGuard<()> {
        self.change_begins.notify_waiters();
        if let Some(in_order) = self.file_locks.try_lock(file) {
            return in_order;
        }
        self.flush.send_replace(());
        self.file_locks.lock(file).await
    }

    /// Delays a background request, so that many such requests can be sent together. All delayed requests
    /// proceed when the oldest has waited for [`FLUSH_DELAY_MAX`], or when another request needs a locked
    /// file.
    pub(crate) fn until_next_flush(&self) -> impl Future<Output = ()> + use<> {
        let flush = self.flush.clone();
        let mut flushed = flush.subscribe();
        async move {
            if tokio::time::timeout(FLUSH_DELAY_MAX, flushed.changed()).await.is_err() {
                flush.send_replace(());
            }
        }
    }

    /// Locks an open's file, and returns the open after all earlier changes to the file have finished.
    /// Returns `None` if this node does not hold the open, or lost it while waiting for the lock.
    pub(crate) async fn lock_open(&self, id: DurableFileId) -> Option<(LocalOpen, OwnedMutexGuard<()>)> {
        let file = self.index().get(id)?.description.file;
        let in_order = self.lock_file(file).await;
        Some((self.index().get(id)?.clone(), in_order))
    }

    /// Locks the file of `open`. Returns `None` if the open is in use, or closed.
    pub(crate) async fn lock_if_disconnected(&self, open: &OpenDescription) -> Option<OwnedMutexGuard<()>> {
        let (id, in_order) = (open.durable_file_id, self.lock_file(open.file).await);
        let local = self.index().get(id).map(|local| local.process.is_none());
        let replicated = || self.replica.read(|state| state.open(id).and_then(Open::deadline).is_some());
        local.unwrap_or_else(replicated).then_some(in_order)
    }

    /// Waits briefly for another change to begin, so that the caller's request can be sent together with it.
    pub(crate) async fn until_next_change(&self) {
        let _ = tokio::time::timeout(CLOSE_DELAY_MAX, self.change_begins.notified()).await;
    }

    /// Waits until all changes that are in progress have reached the log.
    pub(crate) async fn settled(&self) {
        self.flush.send_replace(());
        self.file_locks.released().await;
    }

    /// Locks the files of all opens that share `record`, in an order that cannot deadlock. Skips the opens
    /// that `process` is closing, because their client already knows that they are closed.
    pub(crate) async fn lock_sharing(&self, record: SharedRecord, process: u32) -> Vec<OwnedMutexGuard<()>> {
        let mut files = self.files_of_orphans(record);
        files.extend(self.index().concerned(record, process).map(|local| local.description.file));
        let mut locked = Vec::with_capacity(files.len());
        for file in files {
            locked.push(self.lock_file(file).await);
        }
        locked
    }
}

/// Cuts changed opens into batches of at most [`UPDATE_BYTES_MAX`] bytes. A larger open is a batch by itself.
fn batches(changed: &[Changed]) -> Vec<&[Changed]> {
    let (mut batches, mut start, mut bytes) = (Vec::new(), 0, 0);
    for (at, (_, description)) in changed.iter().enumerate() {
        bytes += description.held_bytes();
        if bytes > UPDATE_BYTES_MAX && at > start {
            batches.push(&changed[start..at]);
            (start, bytes) = (at, description.held_bytes());
        }
    }
    batches.extend(Some(&changed[start..]).filter(|rest| !rest.is_empty()));
    batches
}

/// Proposes a request, and waits until this node's replica has applied the decision.
pub(crate) async fn propose_and_apply(
    proposer: &Proposer,
    replica: &Replica,
    request: Request,
) -> Result<Outcome, RequestError> {
    let (log_id, outcome) = proposer.propose(request).await?;
    replica.applied_through(log_id.index).await;
    Ok(outcome)
}

/// The opens that share a record of the node `here`, as the cluster knows them.
pub(crate) fn opens_sharing(
    state: &State,
    here: NodeId,
    record: SharedRecord,
) -> Box<dyn Iterator<Item = &Open> + '_> {
    match record {
        SharedRecord::ShareModes(file) | SharedRecord::Locks(file) => {
            Box::new(state.opens_of_file_at(here, file))
        }
        SharedRecord::Lease(lease) => Box::new(state.opens_of_lease(lease)),
    }
}

/// Builds an open's description from its new image. Fields that the image lacks are copied from `before`.
pub(crate) fn described(image: &OpenImage, before: &OpenDescription) -> OpenDescription {
    let now = image.describe(before.share.clone());
    OpenDescription {
        create_options: before.create_options,
        create_action: before.create_action,
        client_address: Arc::clone(&before.client_address),
        reopens_silently: before.reopens_silently,
        // `delete_on_close` means that this particular open has marked the file for deletion. The image shows
        // only whether the file is marked, not by which open. So the image may clear the flag, but must never
        // set it. See `capture::handle_state`.
        delete_on_close: before.delete_on_close && now.delete_on_close,
        ..now
    }
}

/// The process that has an open. `None` if the open is disconnected.
pub(crate) fn process_of(holder: Holder) -> Option<u32> {
    match holder {
        Holder::Process(server_id) => u32::try_from(server_id.pid).ok(),
        Holder::Disconnected => None,
    }
}
