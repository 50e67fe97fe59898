//! One registered start of the SMB service: it serves the requests of its processes, and notices when one
//! of them has died.

mod tree_connect;

use std::sync::Arc;
use std::time::Duration;

use frame::{Reply, TdbError};
use statedb::{DurableFileId, Instance, Owner, ShareName};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info};

use crate::CLIENT_POLL_INTERVAL;
use crate::history::{self, History};
use crate::opens::capture::Capture;
use crate::opens::ctdb::Ctdb;
use crate::opens::local_opens::LocalOpens;
use crate::opens::orphans::deletions::Deletions;
use crate::opens::orphans::progress::Reconciled;
use crate::opens::tree_connects::TreeConnect;
use crate::opens::tree_connects::gate::Gate;
use crate::process::connection::{ConnectionError, Decision, ShimRequest, SmbdConnection};
use crate::process::processes::{Processes, is_ending, is_ending_or_killed};
use crate::process::refused::Refused;
use crate::process::unconnected_processes::UnconnectedProcesses;
use crate::setup::context::{Crashes, Rehearsals};

/// How long the other processes may take to exit when the whole service is dying. They get their signals
/// within microseconds, and the last one exits within milliseconds.
const SERVICE_EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the end of an incarnation waits for changes that are blocked in the storage.
const LAST_CHANGE_TIMEOUT: Duration = Duration::from_secs(3);

/// One registered start of the SMB service.
#[derive(Debug)]
pub(crate) struct Incarnation {
    pub(crate) instance: Instance,
    pub(crate) processes: Arc<Processes>,
    pub(crate) unconnected: UnconnectedProcesses,
    pub(crate) gate: Arc<Gate>,
    pub(crate) opens: Arc<LocalOpens>,
    pub(crate) capture: Capture,
    pub(crate) deletions: Arc<Deletions>,
    pub(crate) reconciled: Reconciled,
    pub(crate) ctdb: Ctdb,
    pub(crate) history: Arc<History>,
    pub(crate) rehearsals: Arc<Rehearsals>,
    /// `None` if the storage needs no fence.
    pub(crate) crashes: Option<watch::Sender<Crashes>>,
    /// Whether the process of every open is known. After a restart of this sidecar, the processes must first
    /// be read from Samba's records.
    pub(crate) is_known: watch::Sender<bool>,
}

impl Incarnation {
    pub(crate) fn owner(&self) -> Owner {
        self.opens.proposer.owner()
    }

    /// Cancelled when the incarnation is over, for any reason.
    pub(crate) fn ended(&self) -> &CancellationToken {
        self.opens.proposer.ended()
    }

    /// Decides about a step for which a process asks permission.
    pub(crate) async fn decide(
        &self,
        request: ShimRequest,
        connection: &mut SmbdConnection,
    ) -> Result<Decision, ConnectionError> {
        let consequence = request.consequence_if_unknown();
        let scope = request.scope();
        let replied = match (self.reply_to(request, connection).await, scope) {
            (Err(refused), Some(scope)) => self.opens.degrade(scope, refused, connection.pid()).await,
            (replied, _) => replied,
        };
        match replied {
            Ok(reply) => Ok(Decision::Reply(reply)),
            Err(refused) => refused.into_decision(connection.pid(), consequence),
        }
    }

    async fn reply_to(
        &self,
        request: ShimRequest,
        connection: &mut SmbdConnection,
    ) -> Result<Reply, Refused> {
        let (opens, process) = (&self.opens, connection.pid());
        if request.may_end_open() && connection.is_scavenger() && opens.ends_open_too_early(&request)? {
            return Ok(Reply::Skip);
        }
        if self.capture.may_have_lost_records(process) {
            info!(process, "disconnecting a client so that it retries: a node has left during its reclaim");
            return Ok(Reply::Fence);
        }
        match request {
            ShimRequest::StoreOpen { value, new_open, .. } => {
                return self.capture.open_stored(&value, new_open, connection).await;
            }
            ShimRequest::Unreported(_) => return Err(Refused::Unreported),
            ShimRequest::DeleteOpen(open) => self.capture.open_deleted(open, connection).await?,
            ShimRequest::ChangeShared { record, value } => {
                opens.shared_record_changed(record, value.as_deref(), connection).await?;
            }
            ShimRequest::ChangeLocks { file, released, taken } => {
                opens.locks_changed(file, &released, &taken, connection.is_first_request()).await?;
            }
            ShimRequest::Break { receiver, message } => {
                opens.before_break(receiver, &message, connection).await?;
            }
            ShimRequest::Handle(open, state) => opens.handle_changed(open, &state).await?,
            ShimRequest::FileChanging(report) => {
                if !opens.file_changing(report).await? {
                    return Ok(Reply::Skip);
                }
            }
            ShimRequest::FileSynced(report) => opens.file_synced(report).await?,
            ShimRequest::Reclaiming(open) => return self.capture.reclaiming(open, connection).await,
            ShimRequest::ReclaimRefused { open, tree_id, refusal } => {
                self.capture.reclaim_is_refused(open, tree_id, refusal, connection).await?;
            }
            ShimRequest::Opening { file, path, may_write } => {
                if !self.deletions.may_open(file, &path, may_write).await? {
                    return Ok(Reply::Refuse { tdb_error: TdbError::Exists });
                }
            }
            ShimRequest::FirstOpen(share) => {
                tokio::join!(self.ctdb.wait_for_deletions(), self.deletions.finish_in(&share));
            }
            ShimRequest::Rehearse(port, result) => return Ok(self.rehearsals.reply(port, result).await),
            ShimRequest::NotGranted(tree_id) => self.gate.note_not_granted(&TreeConnect { process, tree_id }),
            ShimRequest::NextDeletion => return Ok(self.deletions.next(process).await),
            ShimRequest::Deleted { file, result, status } => {
                self.deletions.ended(file, result, status).await?
            }
            ShimRequest::TreeConnect(admitted) => return Ok(self.tree_connect(process, &admitted).await?),
            ShimRequest::EnterShare { tree_id, root } => {
                return Ok(self.enter_share(TreeConnect { process, tree_id }, &root).await?);
            }
            ShimRequest::Relaxed(tree_id) => {
                if !self.gate.note_relaxed(TreeConnect { process, tree_id }) {
                    return Ok(Reply::Skip);
                }
            }
            ShimRequest::LeaveShare(tree_id) => self.gate.leave(&TreeConnect { process, tree_id }).await?,
            ShimRequest::Mirror(record, stored) => {
                return Ok(self.ctdb.mirror(record, stored).await);
            }
            ShimRequest::BeforeShareModes(file) => {
                // No other error is passed on: `smbd` would panic if it could not unlock the share modes.
                if let Err(lost @ Refused::Connection(_)) =
                    self.ctdb.before_share_modes(file, connection).await
                {
                    return Err(lost);
                }
            }
            // The scavenger reads the record of an open only to delete it, so it does not wait.
            ShimRequest::BeforeOpenLookup(_) if connection.is_scavenger() => {}
            ShimRequest::BeforeOpenLookup(open) => {
                return Ok(self.before_open_lookup(open, connection).await);
            }
        }
        Ok(Reply::Proceed)
    }

    /// Holds a process that looks up an open for a reclaim, until the open's record is final.
    async fn before_open_lookup(&self, open: DurableFileId, connection: &SmbdConnection) -> Reply {
        let disconnected = self.capture.wait_for_previous_process(open, connection.pid(), &self.reconciled);
        let reply = self.ctdb.before_open_lookup(open, disconnected).await;
        let found = self.opens.replica.read(|state| history::opens::found(state.open(open)));
        self.history.opens.asked(open, connection.client_address(), found);
        reply
    }

    /// Kills the remaining processes, and covers their last changes. On a cluster file system, a change can
    /// wait for other clients long after its announcement, and its killed process exits only when it is done.
    pub(crate) async fn cover_last_changes(&self) {
        if self.crashes.is_some() {
            self.processes.kill_all();
            let covered = async {
                let _ = tokio::time::timeout(LAST_CHANGE_TIMEOUT, self.processes.all_ended()).await;
                tokio::time::timeout(SERVICE_EXIT_TIMEOUT, self.opens.renew_announcements(None)).await
            };
            self.ended().run_until_cancelled(covered).await;
        }
    }

    /// Disconnects the opens and tree connects of a process that has exited. Idempotent.
    pub(crate) async fn process_has_ended(&self, pid: u32) {
        self.opens.index().extend_announced(pid);
        if is_ending_or_killed(self.processes.main_process) {
            // If the whole service is dying, all its opens become orphans and there is nothing to do here.
            // The wait tells the two cases apart: if only this process has died, the main process is still
            // alive afterwards.
            tokio::select! {
                () = tokio::time::sleep(SERVICE_EXIT_TIMEOUT) => {}
                () = self.ended().cancelled() => {}
            }
        }
        if self.ended().is_cancelled() || is_ending(self.processes.main_process) {
            return;
        }
        // Its opens and shares must not move while its last write may still arrive.
        if let Some(crashes) = self.crashes.as_ref().filter(|_| !self.gate.entered(pid).is_empty()) {
            self.opens.renew_announcements(Some(pid)).await;
            crashes.send_modify(|crashes| crashes.reported += 1);
            let number = crashes.borrow().reported;
            let _ = crashes.subscribe().wait_for(|crashes| crashes.released >= number).await;
        }
        let left = async {
            self.capture.process_ended(pid).await?;
            self.gate.leave_all(pid).await
        };
        if left.await.is_err() {
            debug!(pid, "a process has exited after the end of its incarnation");
        }
        self.unconnected.ended(pid);
    }

    /// Waits until the opens of crashed processes in a share are placed. Returns false if that takes longer
    /// than `within`. A client that reconnects before the kernel has removed its old process waits here.
    async fn crashed_opens_ready(&self, share: &ShareName, within: Duration) -> bool {
        let share = Some(share);
        let settled = async {
            // The sender lives in `self`, so the wait cannot fail.
            let _ = self.is_known.subscribe().wait_for(|is_known| *is_known).await;
            // Yield first, so that other tasks on this thread can record the connections that have just
            // closed.
            tokio::task::yield_now().await;
            while self
                .unconnected
                .any(|process| self.opens.index().serves(process, share) && is_ending(process))
            {
                tokio::time::sleep(CLIENT_POLL_INTERVAL).await;
            }
            self.reconciled.through(share, self.capture.dead_process_index()).await;
        };
        tokio::time::timeout(within, settled).await.is_ok()
    }

    /// Kills all processes of an incarnation whose lease is no longer extended. Waits until they have exited,
    /// or until the lease is over (`fence_timeout`). By then the kernel has also killed processes that this
    /// sidecar does not know. A process that is stuck in a system call still exists, but does nothing when
    /// the call returns.
    pub(crate) async fn end_processes(&self, fence_timeout: Duration) {
        self.processes.kill_all();
        if tokio::time::timeout(fence_timeout, self.processes.all_ended()).await.is_err() {
            let stuck = self.processes.ids();
            error!(incarnation = %self.owner().incarnation, ?stuck, "these processes of smbd were killed but are stuck in the kernel (state D in ps); other nodes take over their handles, and without a storage fence, data that they were writing may still reach the disk");
        }
    }
}
