//! Replicates the state that a client sets on its handle. Samba keeps this state in memory while the client
//! is connected, so it cannot be taken from a record.
//!
//! The cluster must know which open has marked a file for deletion (FileDispositionInformation), because the
//! file is deleted if that open ends without its client. The share modes show only that the file is marked,
//! so the sidecar sets `delete_on_close` in the description of the open that marked it.
//!
//! Limit: CreateOptions other than FILE_DELETE_ON_CLOSE are not replicated.

use samba::OpenImage;
use shim_protocol::HandleState;
use statedb::{DurableFileId, OpenDescription, Outcome, Rejection};

use crate::opens::local_opens::{LocalOpen, LocalOpens};
use crate::process::refused::Refused;

/// Reports the new state of a handle, before its process responds to the client.
pub(crate) async fn handle_changed(
    opens: &LocalOpens,
    id: DurableFileId,
    state: &HandleState,
) -> Result<(), Refused> {
    let Some((local, _in_order)) = opens.lock_open(id).await else { return Ok(()) };
    let local = opens.report(local, |image| image.set_handle_state(state)).await?;
    opens.index().insert(local);
    if state.has_marked_file { report_mark(opens, id).await } else { Ok(()) }
}

/// Returns whether the file of the open `id` will be deleted after the file's last CLOSE. If so, this call
/// also ensures that the cluster knows about the deletion. The file is then deleted even if the open's
/// process dies.
pub(super) async fn deletes_its_file(opens: &LocalOpens, id: DurableFileId) -> Result<bool, Refused> {
    let Some((local, _in_order)) = opens.lock_open(id).await else { return Ok(false) };
    if OpenImage::decode(&local.description.image)?.is_marked_for_deletion() {
        report_mark(opens, id).await?;
        return Ok(true);
    }
    Ok(local.description.deletes_its_file())
}

/// Reports that an open has marked its file for deletion. Retries if another node has changed the open in the
/// meantime.
async fn report_mark(opens: &LocalOpens, id: DurableFileId) -> Result<(), Refused> {
    loop {
        let Some(local) = opens.index().get(id).cloned() else { return Ok(()) };
        if local.description.delete_on_close {
            return Ok(());
        }
        let description = OpenDescription { delete_on_close: true, ..local.description };
        match opens.update_one(local.committed, description.clone()).await {
            Ok(()) => opens.index().insert(LocalOpen::committed(description, local.process)),
            Err(Refused::Rejected(Outcome::Rejected(Rejection::OpenChanged(_)))) => {
                opens.refresh(id);
            }
            Err(refused) => return Err(refused),
        }
    }
}
