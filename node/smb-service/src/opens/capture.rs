//! Turns the records that `smbd` is about to store into requests to the cluster.
//!
//! **Commit before response.** When `smbd` stores a record, it blocks until the sidecar replies. Only then
//! does it respond to its client. The sidecar normally replies after the change is committed. For a CLOSE and
//! for the end of a reclaim, it replies before the commit, because losing either change in a failure breaks
//! no promise to the client. In a `relaxed` share, the shim may defer the request that replicates a new open.
//!
//! This module handles changes to an open's own record. That record changes when the open is created,
//! claimed, disconnected from its client, or closed. The submodules handle the records that several opens
//! share, and the state that Samba does not store in any record. A change needs a commit only if it concerns
//! a durable open in a protected share.
//!
//! Limitation: if the node dies during a CLOSE, the open may stay reclaimable. Under CTDB, such an open may
//! already have lost its locks.

mod breaks;
mod claims;
mod decision;
pub(crate) mod degrade;
pub(crate) mod file_changes;
mod handle_state;
mod locks;
mod previous_process;
mod scavenger;
mod shared_records;
pub(crate) mod stale_leases;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cluster::proposer::{Decided, RequestError};
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use samba::records::{BrlockEntry, OpenGlobal, ServerId, SharedRecord, file_key};
use samba::{CaptureResult, OpenImage};
use shim_protocol::{Database, Intent, RecordKey, Reply};
use statedb::{
    CreateAction, CreateOptions, DurableFileId, FileChanging, OpenDescription, Outcome, Rejection, Request,
    ShareName, Subject,
};
use support::error_chain::chain;
use support::tasks;
use tokio::time::{Instant, sleep};
use tracing::{debug, info, warn};

use self::decision::{Action, Standing, decide};
use self::degrade::Scope;
use self::shared_records::shared_record_changed;
use super::coordination::Coordination;
use super::local_opens::{LocalOpen, LocalOpens, UNKNOWN_PROCESS, process_of};
use super::orphans::crashed_processes::CrashedProcesses;
use super::persistent::PersistentHandles;
use super::tree_connects::TreeConnect;
use super::tree_connects::gate::Gate;
use crate::installation::topology::MinorChange;
use crate::process::connection::{ConnectionError, SmbdConnection};
use crate::process::file_state::{self, file_of, open_of};
use crate::process::refused::Refused;
use crate::reporting::unprotected_opens::Unprotected;

/// The maximum number of attempts to build the image of a new open. The first attempt fetches the share
/// modes, the second fetches the lease, and the third completes the image.
const FETCH_ROUNDS_MAX: usize = 3;

/// The TreeId that the shim reports if its VFS module has not seen the open. Samba never assigns this id.
const NO_TREE_CONNECT: u32 = 0;

/// How many opens of a crashed process are disconnected at the same time.
const DISCONNECT_CONCURRENCY: usize = 64;

/// The time limit for retrying the grant of a new open after a conflict with a deleted file. Such a conflict
/// arises if the new open's file reuses the deleted file's inode, while another node still has an open for
/// the deleted file. The retries give that node time to commit its close, or to be declared down.
const DELETED_FILE_CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The pause before retrying a grant that has conflicted with an open of a deleted file. Each refused grant
/// creates a cluster event, so the pause limits the rate of these events.
const GRANT_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Details of a process's last CREATE that are not in Samba's records. See
/// [`shim_protocol::Request::StoreOpen`].
#[derive(Clone, Copy, Debug)]
struct Create<'a> {
    tree_id: u32,
    deletes_file: bool,
    has_created: bool,
    reopens_silently: bool,
    file_state: shim_protocol::FileState,
    groups: Option<&'a [u8]>,
}

/// Turns changes to Samba's records into requests to the cluster.
#[derive(Debug)]
pub(crate) struct Capture {
    opens: Arc<LocalOpens>,
    gate: Arc<Gate>,
    coordination: Arc<dyn Coordination>,
    crashed_processes: Arc<CrashedProcesses>,
    persistent: Arc<PersistentHandles>,
    /// Whether Samba calls all functions that the shim interposes. Otherwise no open can be protected.
    has_all_hooks: bool,
    /// Index of the newest log entry that disconnected an open of a crashed process.
    dead_process_index: AtomicU64,
    /// For each process that has begun to disconnect its opens, the open whose record it may still be
    /// storing. That is the last open that it disconnected, or `None` once its next request proves that the
    /// store is done. The key is the pid, and an entry is removed after its process has exited.
    last_disconnected: Mutex<BTreeMap<u32, Option<DurableFileId>>>,
    /// The process of each reclaim that has been claimed, and neither granted nor refused. It may be dead.
    reclaiming: Mutex<BTreeMap<DurableFileId, u32>>,
}

impl Capture {
    /// Creates the `Capture` for one incarnation of the SMB service.
    pub(crate) fn new(
        opens: Arc<LocalOpens>,
        gate: Arc<Gate>,
        coordination: Arc<dyn Coordination>,
        crashed_processes: Arc<CrashedProcesses>,
        persistent: Arc<PersistentHandles>,
        has_all_hooks: bool,
    ) -> Self {
        Self {
            opens,
            gate,
            coordination,
            crashed_processes,
            persistent,
            has_all_hooks,
            dead_process_index: AtomicU64::new(0),
            last_disconnected: Mutex::default(),
            reclaiming: Mutex::default(),
        }
    }

    /// Disconnects the opens of a process that has exited while the rest of `smbd` keeps running, just as if
    /// its client had lost the connection. The reconciler then rewrites their records. This is idempotent.
    pub(crate) async fn process_ended(&self, process: u32) -> Result<(), RequestError> {
        let mut served = self.opens.index().of_process(process);
        let last_disconnected = self.last_disconnected.lock().get(&process).copied().flatten();
        // A process that exits normally ends its tree connects first, so any remaining tree connect means
        // that the process has crashed.
        if !self.gate.entered(process).is_empty() {
            self.crashed_processes.report_stale_locks();
            // Include the last open that the process disconnected. The process may have been killed before it
            // could store that open's record.
            served.extend(last_disconnected);
        }
        let _disconnecting = (!served.is_empty()).then(|| self.crashed_processes.begin());
        let disconnect = |id| self.disconnect_for_dead_process(id, process);
        let served = stream::iter(served).map(Ok);
        served.try_for_each_concurrent(DISCONNECT_CONCURRENCY, disconnect).await?;
        // Removing the entry releases any client that is waiting to reclaim the last disconnected open.
        self.last_disconnected.lock().remove(&process);
        Ok(())
    }

    /// Returns the index of the newest log entry that disconnected an open of a crashed process. Clients can
    /// reclaim all opens of crashed processes only after the reconciler has updated Samba's databases up to
    /// this index.
    pub(crate) fn dead_process_index(&self) -> u64 {
        self.dead_process_index.load(Ordering::Acquire)
    }

    /// Records that `process` has sent a new request. This proves that the process has finished storing the
    /// record from its previous request.
    pub(crate) fn note_request(&self, process: u32) {
        self.last_disconnected.lock().entry(process).and_modify(|last| *last = None);
    }

    /// Whether a process has begun to disconnect its opens, because its client is gone.
    pub(crate) fn disconnects_opens(&self, process: u32) -> bool {
        self.last_disconnected.lock().contains_key(&process)
    }

    /// Disconnects the open `id` of a process that has exited, and has the reconciler rewrite the open's
    /// records. The open may already be disconnected in the replicated state, as a result of the process's
    /// last request, even though Samba's record does not show that yet.
    async fn disconnect_for_dead_process(&self, id: DurableFileId, process: u32) -> Result<(), RequestError> {
        // Skip the open if it has been closed, or if another process has reclaimed it in the meantime.
        let is_left = |local: &&LocalOpen| local.process.is_none_or(|served_by| served_by == process);
        let file = self.opens.index().get(id).filter(is_left).map(|local| local.description.file);
        let Some(file) = file else { return Ok(()) };
        // Lock the file, in order to wait for any request from the dead process that is still in progress.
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
        // Update `dead_process_index` before `mark_disconnected` detaches the open from its process. A
        // waiting reclaim continues as soon as the open has no process, and must then see the new log index.
        self.dead_process_index.fetch_max(log_id.index, Ordering::AcqRel);
        self.mark_disconnected(id, &outcome);
        Ok(())
    }

    /// Replicates the change that `request` makes to the opens in `scope`.
    pub(crate) async fn replicate(
        &self,
        request: &shim_protocol::Request,
        scope: Scope,
        connection: &mut SmbdConnection,
    ) -> Result<Reply, Refused> {
        use shim_protocol::Request::*;
        let opens = &*self.opens;
        if matches!(request, Store { .. } | Delete { .. } | Locks { .. })
            && connection.is_scavenger()
            && scavenger::ends_open_too_early(opens, request)?
        {
            return Ok(Reply::Skip);
        }
        match (request, scope) {
            (
                &StoreOpen {
                    intent,
                    ref value,
                    tree_id,
                    deletes_file,
                    has_created,
                    reopens_silently,
                    file_state,
                    ref groups,
                    ..
                },
                _,
            ) => {
                let create = Create {
                    tree_id,
                    deletes_file,
                    has_created,
                    reopens_silently,
                    file_state,
                    groups: groups.as_deref(),
                };
                return self.open_stored(intent, value, create, connection).await;
            }
            (Delete { .. }, Scope::Open(open)) => self.open_deleted(open, connection).await?,
            (Handle { state, .. }, Scope::Open(open)) => {
                handle_state::handle_changed(opens, open, state).await?
            }
            (CatchUp { handle, .. }, Scope::Open(open)) => {
                shared_records::catch_up(opens, open, handle.as_ref(), connection).await?
            }
            (Store { value, .. }, Scope::Record(record)) => {
                self.learn_processes_of(record, connection).await?;
                let reply = shared_record_changed(opens, record, Some(value), connection).await?;
                self.coordination.record_changed(opens, record, Some(value), connection).await?;
                return Ok(reply);
            }
            (Delete { .. }, Scope::Record(record)) => {
                self.learn_processes_of(record, connection).await?;
                shared_record_changed(opens, record, None, connection).await?;
                self.coordination.record_changed(opens, record, None, connection).await?;
            }
            (Locks { released, taken, .. }, Scope::Record(SharedRecord::Locks(file))) => {
                locks::locks_changed(opens, file, released, taken, connection.is_first_request()).await?;
            }
            (Locked { released, taken, sequences, .. }, Scope::Open(open)) => {
                locks::locked(opens, open, released, taken, *sequences, connection.is_first_request())
                    .await?;
            }
            (Break { receiver, message }, _) => {
                return breaks::before_break(opens, ServerId::from_bytes(*receiver), message, connection)
                    .await;
            }
            (&Changing { file, opens: ref own, is_repeated, changes_data, is_dirty }, _) => {
                let own = own.iter().copied().map(open_of).collect();
                let report = FileChanging { file: file_of(file), opens: own, changes_data, is_dirty };
                return file_changes::file_changing(opens, report, is_repeated).await;
            }
            (Unreported { .. }, _) => return Err(Refused::Unreported),
            _ => return Err(connection.unexpected(request.name(), "StoreOpen").into()),
        }
        Ok(Reply::Proceed)
    }

    /// Decides whether the record of an open may be stored.
    async fn open_stored(
        &self,
        intent: Intent,
        value: &[u8],
        create: Create<'_>,
        connection: &mut SmbdConnection,
    ) -> Result<Reply, Refused> {
        let record = OpenGlobal::decode(self.opens.smbd.layout()?, value)?;
        let id = record.open_persistent_id;
        let process = connection.pid();
        let claim = connection.claim.take();
        if claim.is_some() {
            self.reclaiming.lock().retain(|_, reclaiming| *reclaiming != process);
        }
        // Samba protects persistent handles itself, in its persistent databases. Holdfast only lists them.
        if record.persistent {
            match (intent, self.gate.share_of(&TreeConnect { process, tree_id: create.tree_id })) {
                (Intent::New | Intent::Grant, Some(share)) => {
                    self.persistent.note_grant(&record, share, Arc::clone(connection.client_address()));
                }
                _ => self.persistent.note_store(id),
            }
            let claimed = Reply::Claimed { known: None, deletes_file: false, has_marked_file: false };
            return Ok(if intent == Intent::Claim { claimed } else { Reply::Proceed });
        }
        let Some(cookie) = record.backend_cookie.as_ref().filter(|_| record.durable) else {
            // The open is not durable, so close it in the cluster. But if smbd is about to delete the file,
            // leave the open in the cluster until smbd deletes the open's record. Another node can then
            // delete the file if smbd dies first.
            let is_tracked = self.opens.index().get(id).is_some();
            if is_tracked && !handle_state::deletes_its_file(&self.opens, id).await? {
                self.opens.close(id).await?;
            }
            return Ok(Reply::Proceed);
        };
        let is_connected = process_of(record.holder()).is_some();
        if intent == Intent::Claim && is_connected && create.tree_id == NO_TREE_CONNECT {
            // Refuse a claim that has bypassed the shim's VFS module. It may really be a new open, which
            // looks like a claim without the module. If it is a real reclaim, it would skip the check that
            // the file is unchanged.
            return Err(if cookie.allow_reconnect { Refused::not_found(id) } else { Refused::NoTreeConnect });
        }
        let share = self.gate.share_of(&TreeConnect { process, tree_id: create.tree_id });
        let in_order = match intent {
            Intent::Claim => {
                self.close_opens_beside(id).await?;
                self.opens.lock_file_to_claim(cookie.file, id).await
            }
            _ => self.opens.lock_file(cookie.file).await,
        };
        let (standing, local) = self.standing(intent, &record, connection).await?;
        // A reclaim has two steps: the claim and the grant. If the cluster has closed the open between them,
        // the reclaim normally fails. Let it succeed if the cluster closed the open only because a change
        // could not be replicated.
        let is_degraded = intent == Intent::Grant && self.opens.unprotected_opens.in_use_from(id, 1) == [id];
        match (decide(intent, standing, share.is_some() && !is_degraded, is_connected), local, share) {
            (Action::Protect, _, Some(share)) => {
                drop(in_order);
                let reply = self.protect_new(share, value, create, connection).await;
                if !matches!(reply, Ok(Reply::Proceed) | Err(Refused::Connection(_))) {
                    // If the shim deferred the request, the client already has a handle that it believes is
                    // durable. Count that open as unprotected.
                    if self.opens.stored_open(id, connection).await?.is_some_and(|stored| stored.durable) {
                        self.opens.unprotected_opens.found(vec![id]);
                    }
                }
                return reply;
            }
            (Action::Claim, Some(local), _) => return self.claim(local, value, in_order, connection).await,
            (Action::Grant, Some(local), _) => self.reclaim_is_granted(local, value, claim, in_order)?,
            (Action::Update, Some(local), _) => self.opens.report_record(local, value).await?,
            (Action::Disconnect, Some(local), _) => self.disconnected(local, value, process).await?,
            (Action::Reset, ..) => {
                info!(durable_file_id = %id, "disconnecting a client so that it retries: its previous process still has the open, or the open was closed during its reclaim");
                return Ok(Reply::Exit);
            }
            (Action::Proceed, ..) => {}
            (Action::NotDurable, ..) => return Ok(Reply::NotDurable),
            (Action::Skip, ..) => return Err(Refused::NotOwned(id)),
            _ => return Err(Refused::not_found(id)),
        }
        Ok(Reply::Proceed)
    }

    /// Determines who currently holds the open of `record`, and returns what this node knows about the open.
    async fn standing(
        &self,
        intent: Intent,
        record: &OpenGlobal,
        connection: &mut SmbdConnection,
    ) -> Result<(Standing, Option<LocalOpen>), Refused> {
        let id = record.open_persistent_id;
        let process = connection.pid();
        // If another node has closed the open during this reclaim, drop the open from the local index. There
        // is no need to catch up with the log here: the replica would have learnt of the close when the
        // process stored the file's share modes, earlier in the reclaim.
        if intent == Intent::Grant && self.opens.replica.read(|state| state.open(id).is_none()) {
            self.opens.index().remove(id);
        }
        let local = self.opens.index().get(id).cloned();
        let local = match local {
            Some(LocalOpen { process: None, .. }) => return Ok((Standing::Kept, local)),
            Some(_) => local,
            None => match self.opens.replica.verified_open(id) {
                None => None,
                // The open belongs to this node but is not in the local index, so its process is unknown.
                Some(open) if open.connected_through() == Some(self.opens.proposer.owner()) => {
                    Some(LocalOpen::committed(open.description, Some(UNKNOWN_PROCESS)))
                }
                Some(open) => {
                    return Ok((Standing::Elsewhere, Some(LocalOpen::committed(open.description, None))));
                }
            },
        };
        let holder = match local.as_ref().and_then(|local| local.process) {
            Some(holder) if ![process, UNKNOWN_PROCESS].contains(&holder) => Some(holder),
            // For a claim, read the open's holder from Samba's stored record. The local index does not know
            // the holder if the open is not replicated yet, or if this sidecar has restarted. The stored
            // record also shows whether this request is a retry, or a second claim by the same process.
            _ if intent == Intent::Claim => {
                let stored = self.opens.stored_open(id, connection).await?;
                // A missing record means that the open is closed. Pretend that a process holds it, so that
                // the claim is refused.
                stored.map_or(Some(process), |record| process_of(record.holder()))
            }
            _ => None,
        };
        // If another process holds the open but has lost its client, that process is about to give up the
        // open. Return `Leaving`, so that the reclaim is retried. The exception is a holder that died before
        // the open was replicated. The open is then lost, so a retry would be pointless.
        if let Some(other) =
            holder.filter(|pid| *pid != process && (local.is_some() || self.lives_here(*pid)))
            && self.opens.smbd.host.has_lost_client(other).await
        {
            return Ok((Standing::Leaving, None));
        }
        Ok(match (local, holder) {
            (None, _) => (Standing::Unknown, None),
            (Some(_), Some(_)) => (Standing::OtherProcess, None),
            (Some(local), None) => (Standing::Own, Some(LocalOpen { process: Some(process), ..local })),
        })
    }

    /// Whether the process that a record names is running on this node.
    fn lives_here(&self, process: u32) -> bool {
        let smbd = &self.opens.smbd;
        !self.gate.entered(process).is_empty() || smbd.topology.is_live_local_process(smbd.host, process)
    }

    /// Commits a new open, or replies that it cannot be durable.
    async fn protect_new(
        &self,
        share: ShareName,
        value: &[u8],
        create: Create<'_>,
        connection: &mut SmbdConnection,
    ) -> Result<Reply, Refused> {
        // Fetch Samba's records before taking the sidecar's own lock for the file. The opposite order could
        // deadlock: another smbd process may hold Samba's lock on one of the records, while its request is
        // waiting for the sidecar's lock.
        let mut image = self.image_of_new(value, connection).await?;
        let is_relaxed = self.gate.tree_connects().is_relaxed(connection.pid(), &share);
        if let Some(groups) = create.groups {
            image.set_groups(groups);
        }
        let create_options =
            CreateOptions(if create.deletes_file { CreateOptions::DELETE_ON_CLOSE } else { 0 });
        let client_address = Arc::clone(connection.client_address());
        let file_state = Some(file_state::from_smbd(create.file_state, is_relaxed));
        let mut description = OpenDescription {
            create_options,
            client_address,
            reopens_silently: create.reopens_silently,
            file_state,
            ..image.describe(share)
        };
        // Before Samba 4.23, the records do not have the CreateAction.
        if create.has_created {
            description.create_action = CreateAction::Created;
        }
        let id = description.durable_file_id;
        let subject = Some(Subject::from(&description));
        let Err(refused) = self.granted(description, connection.pid()).await else {
            return Ok(Reply::Proceed);
        };
        let Some(reason) = refused.cannot_protect() else { return Err(refused) };
        self.opens
            .unprotected_opens
            .not_durable(Unprotected { open: id, reason, subject }, &chain(&refused).to_string());
        Ok(Reply::NotDurable)
    }

    /// Commits a new open of `process`, and starts tracking it.
    async fn granted(&self, description: OpenDescription, process: u32) -> Result<(), Refused> {
        if !self.has_all_hooks {
            return Err(Refused::UnboundHook);
        }
        // The state machine enforces the budget for opens, but checking it here first keeps an over-budget
        // client from filling the log with rejected requests.
        let room = self.opens.replica.read(|state| state.check_room_for(&description));
        room.map_err(|rejection| Refused::Rejected(Outcome::Rejected(rejection)))?;
        let _in_order = self.opens.lock_file(description.file).await;
        // Add the open to the key filter, which tells the shim which records to report. Do so before the
        // commit, because smbd may change the open as soon as it is allowed to store the open's record.
        self.opens.key_filter.track(&description);
        let (log_id, outcome) = self.grant(&description).await?;
        if outcome != Outcome::Granted {
            self.opens.replica.read(|state| self.opens.key_filter.forget(description.durable_file_id, state));
            return Err(Refused::Rejected(outcome));
        }
        // Add the open to the key filter again. The reconciler removes an open from the filter if the cluster
        // does not know it, so it may have removed this open before the commit.
        self.opens.key_filter.track_granted(&description, log_id.index);
        // The open is now protected, so remove it from the count of unprotected opens. It may be in that
        // count after a restart of the sidecar, if the sidecar found the open's record before the shim asked
        // to replicate the open.
        self.opens.unprotected_opens.ended(&[description.durable_file_id]);
        self.opens.index().insert(LocalOpen::committed(description, Some(process)));
        Ok(())
    }

    /// Proposes the grant of a new open.
    ///
    /// `smbd` deletes a file before it reports the close of the file's last open. Between these two steps,
    /// another node may create a file that gets the same inode, in another share of the same file system. The
    /// grant for the new file then conflicts with the old open. A grant is therefore retried for a while if
    /// the file of the conflicting open is being deleted. After any other conflict, the grant is retried
    /// once, because the CLOSE of the conflicting open may not be committed yet.
    async fn grant(&self, description: &OpenDescription) -> Result<Decided, Refused> {
        let deadline = Instant::now() + DELETED_FILE_CLOSE_TIMEOUT;
        let mut is_first = true;
        loop {
            let (log_id, outcome) = self.opens.propose(Request::Grant(Box::new(description.clone()))).await?;
            match outcome {
                Outcome::Rejected(Rejection::SharingViolation { with })
                    if std::mem::take(&mut is_first)
                        || (Instant::now() < deadline && self.is_of_deleted_file(with)) =>
                {
                    debug!(durable_file_id = %description.durable_file_id, %with, "waiting for a conflicting open of another node to close");
                    sleep(GRANT_RETRY_INTERVAL).await;
                }
                outcome => return Ok((log_id, outcome)),
            }
        }
    }

    /// Whether the open is closed, or its file is marked for deletion and may already be gone.
    fn is_of_deleted_file(&self, id: DurableFileId) -> bool {
        self.opens.replica.read(|state| {
            state.open(id).is_none_or(|open| {
                let mut opens = state.opens_of_same_file(&open.description);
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
                    image.restore_name(&opened_as, |share, path| self.opens.smbd.host.name_hash(share, path));
                    let locks = match connection.sent_ahead() {
                        // The process normally sends the file's records along with its request, but sends
                        // none if any is too large. In that case, fetch the locks now.
                        [] => connection.fetch_one(Database::Brlock, &file_key(image.file())).await?,
                        sent => sent
                            .iter()
                            .find(|record| record.database == Database::Brlock)
                            .and_then(|record| record.value.clone()),
                    };
                    let locks =
                        BrlockEntry::decode_all(self.opens.smbd.layout()?, &locks.unwrap_or_default())?;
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
        // The image is still incomplete after the last round. This happens only if the process returns
        // records other than those requested.
        Err(ConnectionError::Abandoned.into())
    }

    /// Reports to the cluster that an open's client has lost its connection, and that `smbd` is keeping the
    /// open for a reclaim.
    async fn disconnected(&self, local: LocalOpen, value: &[u8], process: u32) -> Result<(), Refused> {
        let id = local.description.durable_file_id;
        let was_connected = local.process.is_some();
        let disconnect = async {
            match was_connected {
                true => Some(self.opens.proposer.propose(Request::Disconnect(id)).await),
                false => None,
            }
        };
        // Commit the new record and the disconnect concurrently, because the client may already be waiting to
        // reclaim the open.
        let report = self.opens.report(local, |image| image.update_open_global(value));
        let (reported, disconnected) = tokio::join!(report, disconnect);
        let local = match reported {
            // The open is closed or on another node, so tell smbd to skip the store. A refusal would crash
            // smbd (4.17: smbXsrv_open_close uses the record after it is freed).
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
            self.last_disconnected.lock().insert(process, Some(id));
            self.mark_disconnected(id, &outcome);
        }
        Ok(())
    }

    fn mark_disconnected(&self, id: DurableFileId, outcome: &Outcome) {
        let mut opens = self.opens.index();
        match outcome {
            Outcome::Disconnected { .. } => opens.set_disconnected(id),
            // This node no longer holds the open, so forget it. Either the cluster has closed it because it
            // cannot survive a disconnect, or another node owns it.
            _ => drop(opens.remove(id)),
        }
    }

    /// Handles the deletion of an open's record. Normally, this means that the open was closed, has expired
    /// or was purged. However, if the process that served the open has died, the client never closed the
    /// open. In that case, this function disconnects the open instead of closing it.
    ///
    /// If the process that serves the open deletes the record, and the open has no locks, that process does
    /// not wait for the close to be committed. If the node dies before the commit, the open remains as an
    /// orphan until it times out or another client wants the file. If only the sidecar exits before the
    /// commit, the restarted sidecar finds that the record is missing and closes the open
    /// ([`Self::record_is_missing`]).
    async fn open_deleted(&self, id: DurableFileId, connection: &mut SmbdConnection) -> Result<(), Refused> {
        let process = connection.pid();
        connection.claim.take_if(|claim| claim.open == id);
        let served_by = self.opens.index().get(id).and_then(|local| local.process);
        let is_dead = |served_by: &u32| {
            ![process, UNKNOWN_PROCESS].contains(served_by)
                && self.opens.smbd.host.is_ending_or_killed(*served_by)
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
        // The locks of an orphan stay in Samba's records after a purge, and cost the next open its oplock.
        let has_locks = |local: &LocalOpen| !local.description.byte_range_locks.is_empty();
        if served_by != Some(process) || self.opens.index().get(id).is_some_and(has_locks) {
            return Ok(self.opens.close(id).await?);
        }
        let opens = Arc::clone(&self.opens);
        // Mark the open as closing, so that the process can make further changes before the close is
        // committed. Never do so for a delete-on-close open. If the client created a new file with the same
        // name, and this node died before the commit, another node would carry out the pending deletion on
        // the new file.
        let keeps_file = opens.index().get(id).is_some_and(|local| !local.description.deletes_its_file());
        if keeps_file {
            opens.index().set_closing(id);
        }
        // The close can be delayed briefly to share a commit with the next request. Do not delay it if the
        // client keeps opening and closing the same file, because the next open would have to wait.
        let is_repeated = connection.last_closed.replace(file) == Some(file);
        let may_wait = keeps_file && !is_repeated && opens.smbd.topology.may_defer(MinorChange::Closed);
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

    /// Closes the open `id`, which dates from before this sidecar restarted. This is called if `smbd` turns
    /// out to have deleted the open's record. Does nothing if a process has stored the record again
    /// meanwhile.
    pub(crate) async fn record_is_missing(&self, id: DurableFileId) -> Result<(), RequestError> {
        let Some((local, _in_order)) = self.opens.lock_open(id).await else { return Ok(()) };
        if local.process == Some(UNKNOWN_PROCESS) {
            self.opens.close(id).await?;
        }
        Ok(())
    }
}
