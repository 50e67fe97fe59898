//! Ends the disconnected opens that are in the way of a CREATE, where Samba's own purge would not do.
//!
//! - If the CREATE is a replay, the open of its first attempt is closed, and the shim undoes the rest.
//! - If the CREATE wants more than attributes, a delete-on-close open ends, and its file is deleted first. So
//!   nobody works on a file that disappears when that open expires.

use std::sync::Arc;
use std::time::Duration;

use cluster::raft::StateChange;
use samba::OpenImage;
use samba::records::SharedRecord;
use shim_protocol::{Create, Database, Reply, TdbError};
use statedb::{
    AccessMask, BeginCreate, ClientGuid, Contender, CreateAction, CreateGuid, DeleteState, FileKey, LeaseId,
    NameHash, Open, OpenDescription, Outcome, Request, State,
};
use tokio::sync::OwnedMutexGuard;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::timeout;
use tracing::info;

use super::Incarnation;
use crate::opens::local_opens::{LocalOpens, opens_sharing};
use crate::opens::orphans::databases::remove_records;
use crate::process::file_state::{self, file_of};
use crate::process::refused::Refused;

/// How long a CREATE waits for the deletion that it has caused. After that it gets STATUS_DELETE_PENDING.
const DELETION_TIMEOUT: Duration = Duration::from_secs(3);

impl Incarnation {
    /// Handles the requests that the shim sends about a CREATE before Samba opens the file.
    pub(super) async fn reply_about_create(
        &self,
        request: &shim_protocol::Request,
        process: u32,
        client_address: &str,
    ) -> Result<Reply, Refused> {
        match *request {
            shim_protocol::Request::Contending { file, access, client_guid } => {
                let (file, access) = (file_of(file), AccessMask(access));
                let contender =
                    Contender { file, access, client_guid: ClientGuid(client_guid), client_address };
                if self.stays_reserved(contender, process).await {
                    return Ok(Reply::Unavailable { is_served_elsewhere: false });
                }
                self.contending(file, access, process).await
            }
            shim_protocol::Request::Creating(ref create) => self.creating(create, process).await,
            shim_protocol::Request::NotCreating { name } => {
                self.opens.propose(Request::EndCreate(NameHash(name))).await?;
                Ok(Reply::Proceed)
            }
            _ => Err(Refused::Message),
        }
    }

    /// Handles [`shim_protocol::Request::Creating`].
    async fn creating(&self, create: &Create, process: u32) -> Result<Reply, Refused> {
        let (name, create_guid) = (NameHash(create.name), CreateGuid(create.create_guid));
        let file = create.file.map(file_of);
        let begin = async |file_exists| {
            let request = Request::BeginCreate(BeginCreate {
                name,
                create_guid,
                directory: create.directory,
                file_exists,
            });
            // A CREATE goes on without this record, for example if the log's disk is full.
            self.opens.propose(request).await.is_ok_and(|(_, outcome)| outcome == Outcome::Reclaimed)
        };
        if let Some(first) = self.first_attempt(create)
            && let Some(in_order) = self.once_disconnected(&first, process).await
        {
            let has_made_file = first.create_action == CreateAction::Created && Some(first.file) == file;
            // Record the CREATE before its open is closed, because this node may die too.
            if has_made_file {
                begin(false).await;
            }
            self.capture.close_first_attempt(&first, in_order).await?;
            if has_made_file {
                return Ok(Reply::Replayed {
                    committed: Some(file_state::for_smbd(first.file_state).synced),
                });
            }
        }
        let is_recorded = |state: &State| state.creations().any(|(_, it)| it.create_guid == create_guid);
        if create.announces {
            begin(false).await;
        } else if file.is_some() && self.opens.replica.read(is_recorded) && begin(true).await {
            return Ok(Reply::Replayed { committed: None });
        }
        Ok(Reply::Proceed)
    }

    /// Finds the open that an earlier attempt of `create` has committed (MS-SMB2 3.3.5.9.10).
    fn first_attempt(&self, create: &Create) -> Option<OpenDescription> {
        let record = match lease_of(create.lease) {
            Some(lease) => SharedRecord::Lease(lease),
            None => SharedRecord::ShareModes(file_of(create.file?)),
        };
        let guids = (ClientGuid(create.client_guid), CreateGuid(create.create_guid));
        let is_same = |open: &&Open| (open.description.client_guid, open.description.create_guid) == guids;
        let found = self
            .opens
            .replica
            .read(|state| opens_sharing(state, self.opens.replica.id(), record).find(is_same).cloned())?;
        let found = self.opens.replica.verified(found).description;
        OpenImage::decode(&found.image).is_ok_and(|image| image.entry().uid == create.uid).then_some(found)
    }

    /// Handles [`shim_protocol::Request::Contending`].
    async fn contending(&self, file: FileKey, access: AccessMask, process: u32) -> Result<Reply, Refused> {
        let in_the_way: Vec<_> = self.opens.replica.read(|state| {
            let opens = state.opens_of_file_at(self.owner().node, file).map(|open| &open.description);
            opens
                .filter(|open| {
                    open.delete_on_close || (open.deletes_its_file() && access.breaks(open.oplock))
                })
                .cloned()
                .collect()
        });
        let mut reply = Reply::Proceed;
        for open in in_the_way {
            let Some(in_order) = self.once_disconnected(&open, process).await else { continue };
            if !access.breaks(open.oplock) {
                // Samba would purge the open, because it ignores the mark of a process that has ended.
                return Ok(Reply::Refuse { tdb_error: TdbError::Exists });
            }
            let id = open.durable_file_id;
            info!(durable_file_id = %id, "purging a disconnected open with delete-on-close: another client wants the file");
            self.opens.purge(id).await?;
            drop(in_order);
            remove_records(&self.opens, &open).await;
            reply = Reply::Retry;
        }
        if reply == Reply::Retry {
            let is_done =
                |state: &State| state.delete_pending(file).is_none_or(|it| it.state == DeleteState::Pending);
            let _ = timeout(DELETION_TIMEOUT, self.opens.replica.until(is_done)).await;
        }
        Ok(reply)
    }

    /// Waits until a process or node that has lost its client has given up `open`, and locks the open's file.
    /// Returns `None` if the open is in use, or closed.
    async fn once_disconnected(&self, open: &OpenDescription, process: u32) -> Option<OwnedMutexGuard<()>> {
        // This gives back an advance claim.
        drop(self.opens.lock_file(open.file).await);
        self.until_released(open.durable_file_id, process).await;
        self.opens.lock_if_disconnected(open).await
    }
}

/// The lease with this key in `leases.tdb`.
fn lease_of(key: Option<[u8; 32]>) -> Option<LeaseId> {
    match SharedRecord::of_key(Database::Leases, &key?)? {
        SharedRecord::Lease(lease) => Some(lease),
        _ => None,
    }
}

/// Shows `smbd` the names for which the cluster has recorded a CREATE.
pub(super) fn show_new_names(opens: &LocalOpens) {
    let names = opens.replica.read(|state| state.creations().map(|(name, _)| name).collect());
    opens.key_filter.set_new_names(names);
}

/// Calls [`show_new_names`] after each change.
pub(crate) async fn follow_new_names(opens: Arc<LocalOpens>) {
    let mut changes = opens.replica.state_changes();
    show_new_names(&opens);
    loop {
        match changes.recv().await.as_deref() {
            Ok(StateChange::Applied { changes, .. }) if !changes.creations => {}
            Err(RecvError::Closed) => return,
            _ => show_new_names(&opens),
        }
    }
}
