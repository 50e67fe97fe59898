//! Handles a reclaim, from the claim until Samba grants or refuses it.
//!
//! Samba first stores the open's record with the new process, and only then checks the file. This first store
//! triggers the *claim*: the cluster assigns the open to this node, so that no other node can take it during
//! the check. The reclaim is complete when Samba stores the open with a new cookie. If Samba refuses the
//! reclaim, the open is closed, unless a corrected request could still reclaim it.
//!
//! The client waits until the claim is committed. There is one exception: the client's first reclaim may
//! already have claimed this open in advance (`local_opens::claims_ahead`).
//!
//! The grant is committed in the background. If another failover happens before that commit, no harm is done,
//! because the next node replaces the process and the cookie in the open's record anyway.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::FutureExt;
use samba::OpenImage;
use samba::records::{OpenGlobal, SharedRecord};
use shim_protocol::{Refusal, Reply};
use statedb::{
    AccessMask, CloseReason, CreateOptions, DurableFileId, Instance, Millis, Open, OpenDescription, Outcome,
    Reclaim, Rejection, Request, State,
};
use support::error_chain::chain;
use support::tasks;
use tokio::sync::OwnedMutexGuard;
use tracing::{info, warn};

use super::Capture;
use super::degrade::{Scope, degrade};
use crate::installation::topology::MinorChange;
use crate::opens::local_opens::{LocalOpen, UNKNOWN_PROCESS, described, process_of, propose_and_apply};
use crate::opens::orphans::databases::remove_records;
use crate::opens::tree_connects::TreeConnect;
use crate::process::connection::{Claim, SmbdConnection};
use crate::process::file_state;
use crate::process::refused::Refused;

impl Capture {
    /// Asks the cluster to assign a disconnected open to this node, as the first step of a reclaim. `value`
    /// is the new record that the reclaiming process is about to store.
    pub(super) async fn claim(
        &self,
        local: LocalOpen,
        value: &[u8],
        in_order: OwnedMutexGuard<()>,
        connection: &mut SmbdConnection,
    ) -> Result<Reply, Refused> {
        let opens = &self.opens;
        let (id, file) = (local.description.durable_file_id, local.description.file);
        let record_holders = self.record_holders();
        let is_orphan =
            opens.replica.read(|state| state.open(id).is_some_and(|open| open.holder().is_none()));
        let claimed_ahead = opens.use_claim(local.description.file);
        let left = match claimed_ahead {
            Some(left) => left,
            None => self.commit_claim(&local.description).await?,
        };
        let known = opens.replica.read(|state| Some(state.open(id)?.description.file_state));
        let known = known.ok_or(Refused::not_found(id))?;
        // Refuse the reclaim if the open is dirty or stale. The cluster normally checks this when it commits
        // the claim. But if the claim was committed before this sidecar restarted, the cluster does not
        // repeat the check.
        if known.is_some_and(|known| known.loss().is_some()) {
            propose_and_apply(&opens.proposer, &opens.replica, Request::Disconnect(id)).await?;
            opens.index().remove(id);
            return Err(Refused::not_found(id));
        }
        connection.claim = Some(Claim { open: id, record_holders, left, is_ahead: claimed_ahead.is_some() });
        self.note_reclaim(id, connection.pid());
        let deletes_file = local.description.create_options.0 & CreateOptions::DELETE_ON_CLOSE != 0;
        let has_marked_file = local.description.delete_on_close;

        let local = LocalOpen { process: Some(connection.pid()), ..local };
        self.note_record(&local, value)?;
        if is_orphan {
            opens.claim_ahead(&local.description).await?;
        }
        // In a Samba cluster, replicate the id of the reclaiming process now instead of with the grant. Other
        // nodes need that id to find the open's entry in the share modes.
        if !opens.smbd.topology.may_defer(MinorChange::NewProcess) {
            self.report_later(local, value.to_vec(), None, async {}, in_order);
        }
        let to_compare =
            |known| opens.replica.read(|state| state.to_compare(opens.replica.id(), file, Some(id), known));
        let known = known.map(to_compare);
        Ok(Reply::Claimed { known: Some(file_state::for_smbd(known)), deletes_file, has_marked_file })
    }

    /// Old versions of Samba reclaim an open only if its file has no other. This closes the client's other
    /// opens, so that it gets the one that it asks for first. Opens with delete-on-close always give way,
    /// because plain Samba would have closed them at the disconnect.
    pub(super) async fn close_opens_beside(&self, id: DurableFileId) -> Result<(), Refused> {
        if self.opens.smbd.layout()?.reclaims_beside_other_opens {
            return Ok(());
        }
        let others: Option<Vec<_>> = self.opens.replica.read(|state| {
            let wanted = Some(&state.open(id)?.description).filter(|open| !open.deletes_its_file())?;
            let id_if_gives_way = |Open { description: other, .. }: &Open| {
                let is_of_client =
                    (other.client_guid, &other.durable_owner) == (wanted.client_guid, &wanted.durable_owner);
                (is_of_client || other.deletes_its_file()).then_some(other.durable_file_id)
            };
            let opens = state.opens_of_same_file(wanted);
            opens.filter(|open| open.description.durable_file_id != id).map(id_if_gives_way).collect()
        });
        for other in others.unwrap_or_default() {
            self.close_refused(other, CloseReason::SeveralOpens).await?;
        }
        Ok(())
    }

    fn note_reclaim(&self, open: DurableFileId, process: u32) {
        let mut reclaiming = self.reclaiming.lock();
        // The entry of a killed process stays until its open is closed.
        reclaiming.retain(|open, _| self.opens.index().get(*open).is_some());
        reclaiming.insert(open, process);
    }

    /// The open that `process` has begun to reclaim.
    pub(crate) fn reclaimed_by(&self, process: u32) -> Option<DurableFileId> {
        self.reclaiming.lock().iter().find(|(_, reclaiming)| **reclaiming == process).map(|(open, _)| *open)
    }

    /// Closes a disconnected open whose CREATE the client has replayed. The open is reclaimed first, so that
    /// it neither counts as lost nor deletes its file.
    pub(crate) async fn close_first_attempt(
        &self,
        first: &OpenDescription,
        in_order: OwnedMutexGuard<()>,
    ) -> Result<(), Refused> {
        let (opens, open) = (&self.opens, first.durable_file_id);
        let left = match self.commit_claim(first).await {
            // It has expired or was purged in the meantime.
            Err(Refused::Rejected(_)) => return Ok(()),
            claimed => claimed?,
        };
        let closed = opens
            .proposer
            .propose_all(vec![Request::GrantClaim { open, left }, Request::Close(open)])
            .await?;
        opens.index().remove(open);
        drop(in_order);
        info!(durable_file_id = %open, share = %first.share, "a client has replayed the CREATE of an open");
        let index = closed.iter().map(|(log_id, _)| log_id.index).max().unwrap_or_default();
        opens.replica.applied_through(index).await;
        remove_records(opens, first).await;
        Ok(())
    }

    /// Commits the claim of an open, and returns how much of its timeout was left.
    async fn commit_claim(&self, open: &OpenDescription) -> Result<Millis, Refused> {
        let opens = &self.opens;
        let id = open.durable_file_id;
        let deadline = opens.replica.read(|state| state.open(id).and_then(Open::deadline));
        let reclaim = Reclaim { durable_file_id: id, create_guid: open.create_guid };
        let (log_id, outcome) = opens.propose(Request::Claim(reclaim)).await?;
        match outcome {
            Outcome::Reclaimed => {}
            // This node already owns the open, which counts as success. The process is retrying a claim that
            // was committed just before this sidecar restarted.
            Outcome::Rejected(Rejection::OpenConnected { owner, .. }) if owner == opens.proposer.owner() => {}
            outcome => {
                if matches!(outcome, Outcome::Rejected(Rejection::OpenNotFound(_))) {
                    opens.index().remove(id);
                }
                return Err(Refused::Rejected(outcome));
            }
        }
        self.crashed_processes.remove(id);
        opens.replica.applied_through(log_id.index).await;
        let now = opens.replica.read(State::now);
        Ok(deadline.map_or(open.durable_open_timeout, |deadline| deadline.since(now)))
    }

    /// Returns whether the records of the open that this process is reclaiming may have been lost, because a
    /// node that may have held them has died since the claim. If so, the process must exit, so that the
    /// records can be restored. Without them, Samba would refuse the reclaim, or grant it without the open's
    /// locks.
    pub(crate) fn may_have_lost_records(&self, connection: &SmbdConnection) -> bool {
        // Ignore the claim if the open has been closed during its reclaim.
        let claim = connection.claim.as_ref().filter(|claim| self.opens.index().get(claim.open).is_some());
        claim.is_some_and(|claim| !claim.record_holders.is_subset(&self.record_holders()))
    }

    fn record_holders(&self) -> BTreeSet<Instance> {
        self.opens.replica.read(|state| self.opens.smbd.topology.record_holders(state))
    }

    /// Reports to the cluster that Samba has granted a reclaim. `claim` is `None` if the open was claimed
    /// before this sidecar restarted.
    pub(super) fn reclaim_is_granted(
        &self,
        local: LocalOpen,
        value: &[u8],
        claim: Option<Claim>,
        in_order: OwnedMutexGuard<()>,
    ) -> Result<(), Refused> {
        let open = local.description.durable_file_id;
        // The client will probably reclaim another open next, so delay reporting the grant to save Raft
        // messages. Normally the report is sent together with the next claim. If the client's opens were
        // claimed in advance, no further claims follow, so several grants are sent together instead.
        let opens = Arc::clone(&self.opens);
        let delay = match &claim {
            Some(claim) if claim.is_ahead => opens.until_next_flush().left_future(),
            _ => async move { opens.until_next_change().await }.right_future(),
        };
        let left = claim.map_or(local.description.durable_open_timeout, |claim| claim.left);
        self.note_record(&local, value)?;
        info!(durable_file_id = %open, share = %local.description.share, "a client has reclaimed its open");
        self.report_later(local, value.to_vec(), Some(Request::GrantClaim { open, left }), delay, in_order);
        Ok(())
    }

    /// Reports to the cluster the reclaims that Samba granted before this sidecar restarted, if their grants
    /// were never committed. `records` holds Samba's records of this node's connected opens. A record shows
    /// that its reclaim was granted if its cookie no longer has `allow_reconnect` set.
    pub(crate) async fn report_missed_grants(&self, records: &[OpenGlobal]) {
        let history = self.opens.replica.history();
        let missed = records.iter().filter(|record| {
            history.failover_of(record.open_persistent_id).is_some() && !record.allows_reconnect()
        });
        let grants =
            missed.map(|it| Request::GrantClaim { open: it.open_persistent_id, left: it.durable_timeout });
        // An error means that the incarnation has ended, so there is nothing left to report.
        let _ = self.opens.proposer.propose_all(grants.collect()).await;
    }

    /// After a restart of the sidecar, learns from Samba's `record` which process serves an open. Returns
    /// that process, or `None` if the open is disconnected or not held by this node.
    ///
    /// Share-mode entries are matched to opens by the process in the image, which may predate the last
    /// reclaim. So the image changes together with the process, and under the file's lock. Otherwise the open
    /// would seem to have been purged.
    pub(crate) async fn learn_process(&self, record: &OpenGlobal) -> Option<u32> {
        let (id, process) = (record.open_persistent_id, process_of(record.holder())?);
        let is_unknown = |local: &LocalOpen| local.process == Some(UNKNOWN_PROCESS);
        if !is_unknown(self.opens.index().get(id)?) {
            return Some(process);
        }
        let (local, in_order) = self.opens.lock_open(id).await?;
        if is_unknown(&local) {
            let local = LocalOpen { process: Some(process), ..local };
            self.opens.index().insert(local.clone());
            if let Err(error) = self.note_found_record(local, record, in_order) {
                warn!(durable_file_id = %id, error = %chain(&error), "the record of an open does not match its image");
            }
        }
        Some(process)
    }

    /// Calls [`Self::learn_process`] for the opens of a file whose share modes are about to change, because
    /// that request may come before the registrar has read the records.
    pub(super) async fn learn_processes_of(
        &self,
        changing: SharedRecord,
        connection: &mut SmbdConnection,
    ) -> Result<(), Refused> {
        let SharedRecord::ShareModes(_) = changing else { return Ok(()) };
        let id_if_unknown = |local: &LocalOpen| {
            (local.process == Some(UNKNOWN_PROCESS)).then_some(local.description.durable_file_id)
        };
        let unknown = Vec::from_iter(self.opens.index().sharing(changing).filter_map(id_if_unknown));
        for id in unknown {
            if let Some(record) = self.opens.stored_open(id, connection).await? {
                self.opens.return_earlier_claims(std::slice::from_ref(&record)).await;
                self.learn_process(&record).await;
            }
        }
        Ok(())
    }

    /// Updates an open's image from the record that a restarted sidecar has found. Commits the record if the
    /// image still has the cookie of a disconnect, whose file metadata the next change makes outdated.
    fn note_found_record(
        &self,
        local: LocalOpen,
        record: &OpenGlobal,
        in_order: OwnedMutexGuard<()>,
    ) -> Result<(), Refused> {
        let layout = self.opens.smbd.layout()?;
        let (image, value) = (OpenImage::of(&local.description, layout)?, record.encode(layout));
        if record.allows_reconnect() || !image.open_global().allows_reconnect() {
            return self.note_record(&local, &value);
        }
        // A newer image is from a later disconnect, whose record `smbd` has yet to store.
        if image.open_global().seqnum > record.seqnum {
            return Ok(());
        }
        // Report even after an error. The report then fails too, and ends the open's protection.
        let noted = self.note_record(&local, &value);
        self.report_later(local, value, None, async {}, in_order);
        noted
    }

    /// Updates this node's image of an open, without a commit.
    fn note_record(&self, local: &LocalOpen, value: &[u8]) -> Result<(), Refused> {
        let mut image = OpenImage::of(&local.description, self.opens.smbd.layout()?)?;
        image.update_open_global(value)?;
        self.opens.index().insert(LocalOpen { description: described(&image, &local.description), ..*local });
        Ok(())
    }

    /// Commits an open's record and the optional `grant` in the background. The guard `in_order` keeps the
    /// file locked until the commit is done, so that the next change to the file cannot reach the log first.
    fn report_later(
        &self,
        local: LocalOpen,
        value: Vec<u8>,
        grant: Option<Request>,
        delay: impl Future<Output = ()> + Send + 'static,
        in_order: OwnedMutexGuard<()>,
    ) {
        let (opens, id) = (Arc::clone(&self.opens), local.description.durable_file_id);
        tasks::spawn("capture-reclaim", async move {
            delay.await;
            opens.group_commit.run(async || ()).await;
            let (process, granted) = (local.process, opens.proposer.propose_all(Vec::from_iter(grant)));
            if let (_, Err(refused)) = tokio::join!(granted, opens.report_record(local, &value)) {
                // `degrade` fails only if this node no longer owns the open, so its error can be ignored.
                let _ = degrade(&opens, Scope::Open(id), refused, process.unwrap_or_default()).await;
            }
            drop(in_order);
        });
    }

    /// Handles a reclaim that `smbd` has refused: closes the open and removes its records, unless the client
    /// may retry. `smbd` has already stored the open as disconnected again.
    pub(crate) async fn reclaim_is_refused(
        &self,
        open: DurableFileId,
        tree_id: u32,
        refusal: Refusal,
        connection: &mut SmbdConnection,
    ) -> Result<(), Refused> {
        let opens = &self.opens;
        let Some(local) = opens.index().get(open).cloned().filter(|local| local.process.is_none()) else {
            self.report_late_reclaim(open);
            return Ok(());
        };
        let (share, path) = (&local.description.share, &local.description.path);
        let Some(reason) = self.reason_to_close(&local, tree_id, refusal, connection).await? else {
            info!(durable_file_id = %open, %share, %path, "a durable reconnect does not match its open (share, name, ClientGuid or lease key); keeping the open");
            self.report_late_reclaim(open);
            return Ok(());
        };
        self.close_refused(open, reason).await
    }

    /// Closes a disconnected open that Samba cannot give back, and removes its records.
    pub(crate) async fn close_refused(
        &self,
        open: DurableFileId,
        reason: CloseReason,
    ) -> Result<(), Refused> {
        let opens = &self.opens;
        let Some(found) = opens.replica.verified_open(open) else { return Ok(()) };
        let (is_orphan, description) = (found.holder().is_none(), found.description);
        // Keep the open if another process has claimed it in the meantime.
        let Some(in_order) = opens.lock_if_disconnected(&description).await else { return Ok(()) };
        let OpenDescription { share, path, .. } = &description;
        if is_orphan {
            let claim = Reclaim { durable_file_id: open, create_guid: description.create_guid };
            opens.proposer.propose(Request::Claim(claim)).await?;
        }
        let (log_id, outcome) = opens.proposer.propose(Request::RefuseClaim { open, reason }).await?;
        if outcome != Outcome::Closed {
            return Ok(());
        }
        opens.index().remove(open);
        drop(in_order);
        warn!(durable_file_id = %open, %share, %path, %reason, "reclaim refused; the handle is lost");
        opens.replica.applied_through(log_id.index).await;
        remove_records(opens, &description).await;
        Ok(())
    }

    /// Tells the failover history that a client has tried and failed to reclaim `open`. The history is
    /// derived from the log, so a request is needed if the log does not show the attempt yet. That happens if
    /// `open` was already closed or was claimed in advance.
    pub(crate) fn report_late_reclaim(&self, open: DurableFileId) {
        let history = self.opens.replica.history();
        if history.is_unclaimed(open) || history.awaits_claim(open) {
            let opens = Arc::clone(&self.opens);
            let note = Request::NoteLateReclaim(open);
            tasks::spawn("capture-late-reclaim", async move { drop(opens.propose(note).await) });
        }
    }

    /// Returns the reason for closing an open after a refused reclaim. Returns `None` if a request with the
    /// right share, ClientGuid and lease key could still reclaim the open (MS-SMB2 3.3.5.9.12).
    async fn reason_to_close(
        &self,
        local: &LocalOpen,
        tree_id: u32,
        refusal: Refusal,
        connection: &mut SmbdConnection,
    ) -> Result<Option<CloseReason>, Refused> {
        let open = &local.description;
        let writes = open.granted_access.0 & (AccessMask::WRITE_DATA | AccessMask::APPEND_DATA) != 0;
        let share = self.gate.share_of(&TreeConnect { process: connection.pid(), tree_id });
        Ok(Some(match refusal {
            Refusal::FileChanged => CloseReason::FileChanged,
            Refusal::FileRolledBack => CloseReason::FileRolledBack,
            // Keep the open if the client tried to reclaim it through the wrong share. The refusals below
            // depend on the share's options, so a retry through the right share could still succeed.
            _ if share.as_ref() != Some(&open.share) => return Ok(None),
            Refusal::FileMissing => CloseReason::FileMissing,
            Refusal::OtherDevice => CloseReason::OtherDevice,
            Refusal::NotOpened => CloseReason::SambaRefused,
            Refusal::NotTriedReadOnly if writes => CloseReason::SambaRefused,
            Refusal::OtherSharePath => CloseReason::OtherSharePath,
            Refusal::NotTried | Refusal::NotTriedReadOnly => {
                let record = self.opens.share_modes_of(open.file, connection).await?;
                let opens = record.share_modes().map_or(0, |modes| modes.entries.len());
                if opens > 1 && !self.opens.smbd.layout()?.reclaims_beside_other_opens {
                    CloseReason::SeveralOpens
                } else if record.has_disconnected(open.durable_file_id) && open.lease_id().is_some() {
                    return Ok(None);
                } else {
                    CloseReason::SambaRefused
                }
            }
        }))
    }
}
