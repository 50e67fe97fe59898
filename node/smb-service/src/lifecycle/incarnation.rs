//! An incarnation is one registered run of `smbd`. This module handles the requests from its processes, and
//! cleans up after a process has died.

pub(crate) mod creates;
pub(crate) mod reservations;
mod storage;
mod waits;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use samba::records::{file_of_key, open_of_key};
use shim_protocol::{Database, RecordKey, Reply, Request, TdbError};
use statedb::{ClientGuid, Directory, FileSynced, Instance, Owner, ShareName};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, info};

use self::reservations::LinuxClients;
use crate::context::Context;
use crate::opens::capture::degrade::{Scope, degrade};
use crate::opens::capture::file_changes::file_synced;
use crate::opens::capture::{Capture, stale_leases};
use crate::opens::coordination::Coordination;
use crate::opens::local_opens::LocalOpens;
use crate::opens::orphans::deletions::Deletions;
use crate::opens::orphans::progress::Reconciled;
use crate::opens::tree_connects::TreeConnect;
use crate::opens::tree_connects::gate::{Gate, Root};
use crate::opens::tree_connects::marks::Reading;
use crate::process::connection::{ConnectionError, SmbdConnection};
use crate::process::file_state::{file_of, open_of, stamp_of};
use crate::process::processes::Processes;
use crate::process::refused::Refused;
use crate::process::unconnected_processes::UnconnectedProcesses;

/// The time allowed for the remaining `smbd` processes to exit when the whole SMB service is dying. All
/// processes get their signals within microseconds, and the last one exits within milliseconds.
const SERVICE_EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// One registered start of the SMB service.
#[derive(Debug)]
pub(crate) struct Incarnation {
    /// The processes that a drain has killed, but that did not exit in time.
    pub(crate) stuck_processes: parking_lot::Mutex<Vec<u32>>,
    pub(crate) instance: Instance,
    pub(crate) processes: Arc<Processes>,
    pub(crate) unconnected: UnconnectedProcesses,
    pub(crate) linux_clients: LinuxClients,
    pub(crate) gate: Arc<Gate>,
    pub(crate) opens: Arc<LocalOpens>,
    pub(crate) capture: Capture,
    pub(crate) deletions: Arc<Deletions>,
    pub(crate) reconciled: Reconciled,
    pub(crate) coordination: Arc<dyn Coordination>,
    pub(crate) context: Context,
    /// Whether the sidecar knows which process holds each open. After a restart, it first has to read that
    /// from Samba's records.
    pub(crate) is_known: watch::Sender<bool>,
}

impl Incarnation {
    pub(crate) fn owner(&self) -> Owner {
        self.opens.proposer.owner()
    }

    /// Returns a token that is cancelled when the incarnation ends, for whatever reason.
    pub(crate) fn ended(&self) -> &CancellationToken {
        self.opens.proposer.ended()
    }

    /// Handles a request from a process and returns the reply, or `None` if no reply is to be sent.
    pub(crate) async fn decide(
        &self,
        request: &Request,
        connection: &mut SmbdConnection,
    ) -> Result<Option<Reply>, ConnectionError> {
        let process = connection.pid();
        self.capture.note_request(process);
        if self.capture.may_have_lost_records(connection) {
            info!(process, "disconnecting a client so that it retries: a node has left during its reclaim");
            return Ok(Some(Reply::Exit));
        }
        let replied = match Scope::of(request) {
            Some(scope) => match self.capture.replicate(request, scope, connection).await {
                Err(refused) => degrade(&self.opens, scope, refused, process).await,
                replied => replied,
            },
            None => self.reply_to(request, connection).await,
        };
        replied.map(Some).or_else(|refused| refused.into_reply(process, request))
    }

    /// Handles a request whose failure is harmless for protection: if this fails, all opens stay protected.
    async fn reply_to(&self, request: &Request, connection: &mut SmbdConnection) -> Result<Reply, Refused> {
        let process = connection.pid();
        let connect = |tree_id| TreeConnect { process, tree_id };
        match *request {
            Request::TreeConnect { tree_id, ref share, is_home, is_smb1 } => {
                let (share, client) = (share_of(share), connection.client_address());
                return Ok(self.tree_connect(connect(tree_id), &share, client, is_home, is_smb1).await?);
            }
            Request::EnterShare { .. }
            | Request::LinuxIsHere { .. }
            | Request::EnterFile { .. }
            | Request::EnterUnprotected { .. }
            | Request::CheckMark { .. } => {
                return self.reply_about_gate(request, connection).await;
            }
            Request::Relaxed { tree_id } => {
                return Ok(self.gate.tree_connects().note_relaxed(connect(tree_id), &self.opens.smbd));
            }
            Request::LeaveShare { tree_id } => self.gate.leave(&connect(tree_id)).await?,
            Request::Look { database: Database::OpenGlobal, ref key } => {
                // Delay the lookup until the open is ready to be reclaimed. Samba's scavenger does not have
                // to wait, because it reads an open's record only to delete it.
                if let Some(open) = open_of_key(key)
                    && !connection.is_scavenger()
                {
                    return Ok(self.look_up(open, connection).await);
                }
            }
            Request::Look { database: Database::Locking, ref key } => {
                self.before_share_modes(key, connection).await?;
            }
            Request::ReclaimRefused { open, tree_id, refusal } => {
                self.capture.reclaim_is_refused(open_of(open), tree_id, refusal, connection).await?;
            }
            Request::OpenNotFound { open } => self.capture.report_late_reclaim(open_of(open)),
            // The caller stops the timeouts until the next request.
            Request::ReclaimWaits => {}
            Request::Negotiate => return Ok(self.negotiate(connection.client_address()).await),
            Request::LeaseRefused { ref lease, file, ref path } => {
                let path = String::from_utf8_lossy(path).into_owned();
                return stale_leases::remove_if_renamed(&self.opens, lease, file_of(file), path).await;
            }
            Request::Synced { file, ref opens, is_changing, unchanged_until_ns, synced } => {
                let (file, opens) = (file_of(file), opens.iter().copied().map(open_of).collect());
                let synced = stamp_of(synced);
                file_synced(&self.opens, FileSynced { file, opens, is_changing, unchanged_until_ns, synced })
                    .await?;
            }
            Request::Mirror { database, ref key, ref stored } => {
                let record = RecordKey { database, key: key.clone() };
                return Ok(self.coordination.mirror(record, stored.clone()).await);
            }
            Request::Opening { .. }
            | Request::NextDeletion
            | Request::Examined { .. }
            | Request::InDoubt { .. }
            | Request::Deleting { .. }
            | Request::Deleted { .. } => {
                return self.reply_about_deletion(request, process).await;
            }
            Request::Contending { .. } | Request::Creating(_) | Request::NotCreating { .. } => {
                return self.reply_about_create(request, process, connection.client_address()).await;
            }
            Request::Rehearse { port, ref result } => {
                if let Ok(client) = connection.client_address().parse::<IpAddr>() {
                    return Ok(self.context.rehearsals.reply((client, port).into(), result.clone()).await);
                }
            }
            Request::UsesStorage { ref share, is_home, ref session } => {
                self.record_session(process, share_of(share), is_home, session).await;
            }
            Request::AwaitWrites { file } => self.await_writes(file_of(file), connection).await?,
            Request::NotGranted { tree_id } => self.gate.note_not_granted(&connect(tree_id)),
            Request::Answered { tree_id, has_failed } => self.gate.note_answer(&connect(tree_id), has_failed),
            Request::LoggingOn => self.context.demands.note_request(health::probe::Probe::Logon),
            Request::Break { .. } => return Err(Refused::Message),
            // These requests reach this function only if their database record is unrelated to any open, so
            // there is nothing to replicate.
            Request::Store { .. } | Request::Delete { .. } | Request::Locks { .. } => {}
            Request::Unreported { .. } => {}
            _ => return Err(connection.unexpected(request.name(), "a request").into()),
        }
        Ok(Reply::Proceed)
    }

    /// Handles the requests with which a client enters a share, or a file that another node may serve.
    async fn reply_about_gate(
        &self,
        request: &Request,
        connection: &mut SmbdConnection,
    ) -> Result<Reply, Refused> {
        let process = connection.pid();
        Ok(match *request {
            Request::EnterShare { tree_id, ref directory, device, follows_wide_links, bypasses_kernel } => {
                let root =
                    Root { follows_wide_links, ..root_of(process, directory, device, bypasses_kernel) };
                self.enter_share(TreeConnect { process, tree_id }, &root).await?
            }
            Request::LinuxIsHere { client_guid } => {
                self.linux_clients.insert(process, ClientGuid(client_guid));
                Reply::Proceed
            }
            Request::EnterFile { tree_id, file } => {
                self.enter_file(TreeConnect { process, tree_id }, file_of(file)).await?
            }
            Request::EnterUnprotected { tree_id, ref share, ref directory, bypasses_kernel, file } => {
                let (connect, share) = (TreeConnect { process, tree_id }, share_of(share));
                let root = root_of(process, directory, 0, bypasses_kernel);
                let client = connection.client_address();
                self.enter_unprotected(connect, &share, client, &root, file.map(file_of)).await?
            }
            Request::CheckMark { ref share, inode, ref found, ref replaced, errno, is_rehearsal } => {
                let replaced = &String::from_utf8_lossy(replaced);
                self.check_mark(&share_of(share), inode, &Reading { found, replaced, errno, is_rehearsal })
                    .await
            }
            _ => return Err(Refused::Message),
        })
    }

    /// Handles the requests about pending deletions and examinations.
    async fn reply_about_deletion(&self, request: &Request, process: u32) -> Result<Reply, Refused> {
        match *request {
            Request::Opening { file: shim_protocol::ANY_FILE, ref path, .. } => {
                let share = share_of(path);
                tokio::join!(self.coordination.wait_for_deletions(), self.deletions.finish_in(&share));
            }
            Request::Opening { file, ref path, may_write } => {
                if !self.deletions.may_open(file_of(file), path, may_write).await? {
                    return Ok(Reply::Refuse { tdb_error: TdbError::Exists });
                }
            }
            Request::NextDeletion => return Ok(self.deletions.next(process).await),
            Request::Examined { ref found } => self.deletions.examinations.ended(process, found).await,
            Request::InDoubt { open } => return Ok(self.deletions.examinations.doubt(open_of(open)).await),
            Request::Deleting { file } => return Ok(self.deletions.confirm(file_of(file)).await),
            Request::Deleted { file, result, status } => {
                self.deletions.ended(file_of(file), result, status).await?
            }
            _ => return Err(Refused::Message),
        }
        Ok(Reply::Proceed)
    }

    /// Delays a process until the orphans of a file are placed in Samba's databases. This is called just
    /// before the process uses the file's share modes.
    ///
    /// All errors except a lost connection are ignored. An error would refuse the request, which may be the
    /// store that unlocks the share modes. `smbd` panics if that store fails.
    async fn before_share_modes(&self, key: &[u8], connection: &mut SmbdConnection) -> Result<(), Refused> {
        let Some(file) = file_of_key(key) else { return Ok(()) };
        match self.coordination.before_share_modes(file, connection).await {
            Err(lost @ Refused::Connection(_)) => Err(lost),
            _ => Ok(()),
        }
    }

    /// Disconnects the opens and tree connects of a process that has exited. This is idempotent.
    pub(crate) async fn process_has_ended(&self, pid: u32) {
        self.linux_clients.remove(pid);
        if self.opens.smbd.host.is_ending_or_killed(self.processes.main_process) {
            // If the whole service is dying, all its opens become orphans, so process `pid` needs no cleanup
            // of its own. Wait briefly, and then check whether the main process is really exiting.
            tokio::select! {
                () = tokio::time::sleep(SERVICE_EXIT_TIMEOUT) => {}
                () = self.ended().cancelled() => {}
            }
        }
        if self.ended().is_cancelled() || self.opens.smbd.host.is_ending(self.processes.main_process) {
            return;
        }
        // If the process crashed while it was using a share, wait until its last writes can no longer reach
        // the storage. Only then is it safe to release its opens and shares.
        if self.context.fences_storage && !self.gate.entered(pid).is_empty() {
            let crashes = &self.context.crashes;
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

    /// Closes the open that the process `pid` was reclaiming when it crashed. Each retry of the client would
    /// crash another process, and the client would never get to its other handles.
    pub(crate) async fn process_has_crashed(&self, pid: u32) {
        if let Some(open) = self.capture.reclaimed_by(pid) {
            error!(durable_file_id = %open, pid, "smbd has crashed while it reclaimed an open; see its log");
            self.process_has_ended(pid).await;
            // An error means that the incarnation has ended.
            let _ = self.capture.close_refused(open, statedb::CloseReason::SambaRefused).await;
        }
    }

    /// Kills all processes of this incarnation, whose service lease is no longer being extended. Waits until
    /// they have exited, or until the lease has expired (`lease_timeout`). Once the lease has expired, the
    /// kernel has also killed any processes that are unknown to this sidecar. A killed process that is stuck
    /// in a system call still exists, but does nothing when the call returns.
    pub(crate) async fn end_processes(&self, lease_timeout: Duration) {
        self.processes.kill_all();
        if tokio::time::timeout(lease_timeout, self.processes.all_ended()).await.is_err() {
            let stuck = self.processes.ids();
            error!(incarnation = %self.owner().incarnation, ?stuck, "these processes of smbd were killed but are stuck in the kernel (state D in ps); other nodes take over their handles, and without a storage fence, data that they were writing may still reach the disk");
        }
    }
}

/// Converts the fields of a [`Request::EnterShare`]. The shim sends the device number 0 if it is unknown.
fn root_of(process: u32, directory: &[u8], device: u64, bypasses_kernel: bool) -> Root {
    let directory = Directory::new(&String::from_utf8_lossy(directory));
    Root {
        directory,
        device: (device != 0).then_some(device),
        follows_wide_links: false,
        bypasses_kernel,
        process,
    }
}

fn share_of(name: &[u8]) -> ShareName {
    ShareName::new(&String::from_utf8_lossy(name))
}
