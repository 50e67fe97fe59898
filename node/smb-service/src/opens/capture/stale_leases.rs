//! Removes the leases that Samba leaves behind for disconnected opens.
//!
//! Some clients, including Linux, keep using the same lease key for a file after they have given up a handle.
//! If Samba still has a record for that key, the client's next open goes wrong. It is refused if the file has
//! been renamed, or it inherits caching rights that should have been broken.
//! `docs/internals/samba-reports.md` has the reproduction.

use std::collections::BTreeSet;

use samba::databases::{LocalDatabases, PlaceError};
use samba::records::{LockingRecord, ShareModeEntry, SharedRecord, lease_record_key};
use shim_protocol::{Database, Reply};
use statedb::FileKey;
use support::error_chain::chain;
use tracing::{info, warn};

use crate::opens::local_opens::LocalOpens;
use crate::opens::orphans::databases::with_databases;
use crate::process::refused::Refused;

/// Builds the reply to a store of a file's share modes. If the store removes disconnected opens, the reply
/// lists their leases for `smbd` to delete. Only `smbd` can delete them safely, because it holds the lock on
/// the share modes.
pub(super) fn reply_to_store(
    opens: &LocalOpens,
    file: FileKey,
    share_modes: &[u8],
) -> Result<Reply, Refused> {
    let mut leases: BTreeSet<_> = opens.replica.read(|state| {
        let disconnected =
            state.opens_of_file_at(opens.replica.id(), file).filter(|open| open.deadline().is_some());
        disconnected
            .filter_map(|open| open.description.lease_id())
            .map(|id| (id.client_guid, id.key))
            .collect()
    });
    if !leases.is_empty() {
        let record = LockingRecord::decode(opens.smbd.layout()?, share_modes)?;
        for used in record.entries().iter().filter_map(ShareModeEntry::lease) {
            leases.remove(&used);
        }
    }
    let keys = Vec::from_iter(leases.into_iter().flat_map(|(client, key)| lease_record_key(client, key)));
    Ok(if keys.is_empty() { Reply::Proceed } else { Reply::Purged { leases: keys } })
}

/// Handles [`shim_protocol::Request::LeaseRefused`]. If the file has been renamed, this purges the
/// disconnected opens that use the lease. The client is opening the file under its new name, so it will not
/// reclaim the opens that have the old name.
pub(crate) async fn remove_if_renamed(
    opens: &LocalOpens,
    key: &[u8],
    file: FileKey,
    path: String,
) -> Result<Reply, Refused> {
    let Some(SharedRecord::Lease(lease)) = SharedRecord::of_key(Database::Leases, key) else {
        return Ok(Reply::Proceed);
    };
    let new_path = path.clone();
    if attempt(opens, move |databases| databases.is_outdated_lease(lease, file, &path)).await != Some(true) {
        return Ok(Reply::Proceed);
    }
    let in_order = opens.lock_file(file).await;
    let ids: Vec<_> = opens.replica.read(|state| {
        let of_file = state
            .opens_of_lease(lease)
            .filter(|open| open.description.file == file && open.deadline().is_some());
        of_file.map(|open| open.description.durable_file_id).collect()
    });
    for &id in &ids {
        info!(durable_file_id = %id, "purging a disconnected open: its client has opened the file under a new name");
        opens.purge(id).await?;
    }
    drop(in_order);
    let removed = attempt(opens, move |databases| {
        ids.into_iter().try_for_each(|id| databases.remove(id, file).map(drop))?;
        // The lease's record may still exist, left behind by earlier opens. Only `smbd` can delete that
        // record safely, so write the file's new name into it instead.
        databases.rename_lease(lease, file, &new_path)
    });
    Ok(removed.await.map_or(Reply::Proceed, |()| Reply::Retry))
}

/// Runs `work` on the databases, and logs any error. After a failure, the stale lease remains, as it would in
/// plain Samba.
async fn attempt<R: Send + 'static>(
    opens: &LocalOpens,
    work: impl FnOnce(&mut LocalDatabases) -> Result<R, PlaceError> + Send + 'static,
) -> Option<R> {
    let result = with_databases(&opens.smbd, &opens.replica, &opens.key_filter, work).await?;
    result.inspect_err(|error| warn!(error = %chain(error), "cannot remove the lease of a closed open")).ok()
}
