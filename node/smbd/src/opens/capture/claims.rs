//! A reclaim, from its claim until Samba has granted or refused it.
//!
//! Samba stores the record of the open with its new process first, and checks the file afterwards. That store
//! is the *claim*: the cluster gives the open to this node, so that no other node can take it meanwhile. The
//! reclaim is complete when Samba stores the open with a new cookie. If Samba refuses, the open is closed,
//! unless a corrected request could still reclaim it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::MutexGuard;

use frame::{Refusal, Reply};
use samba::OpenImage;
use statedb::{
    AccessMask, CloseReason, DurableFileId, Instance, Millis, Outcome, Reclaim, Rejection, Request,
};
use support::error_chain::chain;
use tracing::{info, warn};

use super::Capture;
use crate::opens::local_opens::LocalOpen;
use crate::opens::orphans::databases::with_databases;
use crate::opens::tree_connects::TreeConnect;
use crate::process::connection::SmbdConnection;
use crate::process::file_state;
use crate::process::refused::Refused;

/// A claim that Samba has not decided yet.
#[derive(Debug)]
pub(super) struct Claim {
    process: Option<u32>,
    /// The nodes that could have the records of the open at the claim.
    record_holders: BTreeSet<Instance>,
    /// How much of the open's timeout was left at the claim.
    left: Millis,
    /// For how long the open was disconnected.
    away: Millis,
}

impl Capture {
    pub(super) fn claims(&self) -> MutexGuard<'_, BTreeMap<DurableFileId, Claim>> {
        self.claims.lock().expect("no holder of this lock can panic")
    }

    /// Claims a disconnected open in the cluster for a process of this node.
    pub(super) async fn claim(&self, local: &LocalOpen) -> Result<(), Refused> {
        let (opens, id) = (&self.opens, local.description.durable_file_id);
        let reclaim = Reclaim { durable_file_id: id, create_guid: local.description.create_guid };
        let deadline = opens.replica.read(|state| state.open(id).and_then(|open| open.deadline()));
        let record_holders = self.record_holders();
        let (log_id, outcome) = opens.proposer.propose(Request::Claim(reclaim)).await?;
        match outcome {
            Outcome::Reclaimed => self.crashed_processes.remove(id),
            // This is a retry after a restart of this sidecar. The first response was lost, but the
            // open was claimed.
            Outcome::Rejected(Rejection::OpenConnected { owner, .. }) if owner == opens.proposer.owner() => {}
            outcome => {
                if matches!(outcome, Outcome::Rejected(Rejection::OpenNotFound(_))) {
                    opens.index().remove(id);
                }
                return Err(Refused::Rejected(outcome));
            }
        }
        opens.replica.applied_through(log_id.index).await;
        let timeout = local.description.durable_open_timeout;
        let left =
            deadline.map_or(timeout, |deadline| deadline.since(opens.replica.read(|state| state.now())));
        let away = Millis(timeout.0.saturating_sub(left.0));
        self.claims().insert(id, Claim { process: local.process, record_holders, left, away });
        Ok(())
    }

    /// Whether a process is in a reclaim whose records may have been lost with another node. Samba would
    /// refuse the reclaim, or grant it without its locks. So the process has to end, and the open is placed
    /// again.
    pub(crate) fn may_have_lost_records(&self, process: u32) -> bool {
        let mut claims = self.claims();
        // An open may be closed during its reclaim.
        claims.retain(|id, claim| claim.process != Some(process) || self.opens.index().get(*id).is_some());
        let mut own = claims.values().filter(|claim| claim.process == Some(process));
        own.any(|claim| !claim.record_holders.is_subset(&self.record_holders()))
    }

    fn record_holders(&self) -> BTreeSet<Instance> {
        self.opens.replica.read(|state| self.opens.smbd.topology.record_holders(state))
    }

    /// The file state that `smbd` must compare with the file of a claimed open.
    pub(crate) async fn reclaiming(
        &self,
        id: DurableFileId,
        connection: &mut SmbdConnection,
    ) -> Result<Reply, Refused> {
        let Some(known) =
            self.opens.replica.read(|state| state.open(id).map(|open| open.description.file_state))
        else {
            let is_persistent = self.stored_open(id, connection).await?.is_some_and(|open| open.persistent);
            return Ok(if is_persistent { Reply::Skip } else { Reply::Proceed });
        };
        let away = self.claims().get(&id).map_or(0, |claim| claim.away.0);
        let lost_at_ns = frame::time_of_day_ns().saturating_sub_unsigned(away.saturating_mul(1_000_000));
        Ok(Reply::Compare { known: file_state::for_smbd(known, lost_at_ns) })
    }

    /// Reports that Samba gives a claimed open to its client.
    pub(super) async fn reclaim_is_granted(&self, local: &LocalOpen) -> Result<(), Refused> {
        let open = local.description.durable_file_id;
        // An earlier run of this sidecar may have made the claim.
        let claim = self.claims().remove(&open);
        let left = claim.map_or(local.description.durable_open_timeout, |claim| claim.left);
        self.opens.proposer.propose(Request::GrantClaim { open, left }).await?;
        info!(durable_file_id = %open, share = %local.description.share, "a client has reclaimed its open");
        Ok(())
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
            return Ok(());
        };
        let (file, share, path) = (local.description.file, &local.description.share, &local.description.path);
        let Some(reason) = self.reason_to_close(&local, tree_id, refusal, connection).await? else {
            info!(durable_file_id = %open, %share, %path, "a durable reconnect does not match its open (share, name, ClientGuid or lease key); keeping the open");
            return Ok(());
        };
        let in_order = opens.lock_file(file).await;
        // Another process may have claimed the open meanwhile.
        if opens.index().get(open).is_none_or(|local| local.process.is_some()) {
            return Ok(());
        }
        let (log_id, outcome) = opens.proposer.propose(Request::RefuseClaim { open, reason }).await?;
        if outcome != Outcome::Closed {
            return Ok(());
        }
        opens.index().remove(open);
        drop(in_order);
        warn!(durable_file_id = %open, %share, %path, %reason, "reclaim refused; the handle is lost");
        opens.replica.applied_through(log_id.index).await;
        // Removes the records before the client gets its response: its next request may be for the same file.
        let removed = with_databases(&opens.smbd, &opens.replica, &opens.key_filter, move |databases| {
            databases.remove(open, file)
        });
        if let Some(Err(error)) = removed.await {
            warn!(durable_file_id = %open, error = %chain(&error), "cannot remove the records of a refused open yet");
        }
        Ok(())
    }

    /// The reason to close an open that no request can reclaim. `None` if a request with the right share,
    /// ClientGuid and lease key could still reclaim it (MS-SMB2 3.3.5.9.12).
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
            // The other refusals depend on the options of the share.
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

/// Whether the store that changes an open from `before` to `now` grants a reclaim. Only the cookie of a
/// disconnected open allows a reconnect.
pub(super) fn grants_reclaim(before: &OpenImage, now: &OpenImage) -> bool {
    before.cookie().allow_reconnect && !now.cookie().allow_reconnect
}
