//! Reports to the cluster how a changed record affects orphans and the opens of other nodes.
//!
//! All nodes share the records of a file, so a store by this node's `smbd` may change any open of the file.
//! This node reports the change even if another node holds the open. If another node has changed the same
//! open first, the cluster refuses the report (`Update::replaces`). This node then determines the effects
//! again.
//!
//! # An open that is missing from the share modes
//!
//! - The node that has the open is closing it. Then there is nothing to do.
//! - `smbd` has purged it for another client. It purges only disconnected opens, and does not delete their
//!   own records.
//! - CTDB lost the open's entry when a node died. Since then, `smbd` may have granted a new open that
//!   conflicts with the missing open, or that should have broken the missing open's lease.
//!
//! The new value of the record shows which opens `smbd` has granted. If one of them conflicts with the
//! missing open, the cluster closes the missing open before the store proceeds. Its client then cannot
//! reclaim it with a stale cache. If there is no conflict, the cluster keeps the missing open. If that open
//! is an orphan, it is placed again.
//!
//! Before it looks for conflicts, this node applies all committed log entries. Otherwise it could have an
//! outdated image of an open that has moved, and that image would not match the open's share-mode entry. A
//! recovery may restore an older record that still has entries of closed opens. Such entries do not count as
//! conflicts (see [`samba::placing::LiveHolders`]).

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::path::Path;
use std::time::Duration;

use samba::ctdb::Connection;
use samba::placing::{LiveHolders, Traces, has_contradicting_lock, has_contradicting_open};
use samba::records::{
    BrlockEntry, LeaseRecord, LockingRecord, ServerId, ShareModeEntry, SharedRecord, lease_record_key,
};
use samba::{ImageChange, OpenImage};
use shim_protocol::{Database, RecordKey};
use statedb::{Arbiter, ClientGuid, DurableFileId, ImageDigest, LeaseKey, LeaseState};
use support::error_chain::chain;
use tracing::{debug, info, warn};

use super::call;
use crate::opens::local_opens::{Changed, LocalOpens, described, opens_sharing};
use crate::process::connection::SmbdConnection;
use crate::process::refused::Refused;

/// The timeout for asking ctdbd whether a process is alive. Meanwhile, `smbd` is blocked in a store. To
/// answer, ctdbd asks at most one other node.
const CTDBD_TIMEOUT: Duration = Duration::from_secs(1);

/// The effects of a new record on opens of other nodes, and on orphans.
#[derive(Debug, Default)]
struct Effects {
    changed: Vec<Changed>,
    missing: Vec<OpenImage>,
}

/// Reports how the new `value` of `record` affects opens. The opens of the process that is storing the record
/// are skipped. An open of another process on this node is considered only if its entry is missing from the
/// record.
pub(super) async fn record_changed(
    socket: &Path,
    local: &LocalOpens,
    record: SharedRecord,
    value: Option<&[u8]>,
    connection: &mut SmbdConnection,
) -> Result<(), Refused> {
    let mut has_caught_up = false;
    loop {
        let Effects { changed, missing } = effects(local, record, value, connection.pid())?;
        if !missing.is_empty() && !has_caught_up {
            local.replica.caught_up().await;
            has_caught_up = true;
            continue;
        }
        for image in &missing {
            let Some(value) = value else { break };
            close_if_contradicted(socket, local, image, record, value, connection).await?;
        }
        if local.update_others(&changed).await? {
            return Ok(());
        }
    }
}

fn effects(
    local: &LocalOpens,
    record: SharedRecord,
    value: Option<&[u8]>,
    process: u32,
) -> Result<Effects, Refused> {
    let layout = local.smbd.layout()?;
    let opens: Vec<_> = local.replica.read(|state| {
        let opens = opens_sharing(state, local.replica.id(), record)
            .filter(|open| open.arbiter == Arbiter::SmbCluster);
        opens.map(|open| open.description.clone()).collect()
    });
    let mut effects = Effects::default();
    if opens.is_empty() {
        return Ok(effects);
    }
    // Decode the record only once, because the file may have thousands of opens.
    let locking = match record {
        SharedRecord::ShareModes(_) => LockingRecord::decode(layout, value.unwrap_or_default())?,
        _ => LockingRecord::default(),
    };
    for description in opens {
        let served_by = local.index().get(description.durable_file_id).map(|local| local.process);
        if served_by == Some(Some(process)) {
            continue;
        }
        let is_elsewhere = served_by.is_none();
        let description = local.replica.authenticator().verified(description);
        let known = OpenImage::of(&description, layout)?;
        let mut image = known.clone();
        let change = match record {
            SharedRecord::ShareModes(_) => local.update_share_modes(&mut image, locking.share_modes())?,
            SharedRecord::Lease(lease) => {
                match image.update_lease(&lease_record_key(lease.client_guid, lease.key), value)? {
                    // Ignore a deleted lease. smbd deletes a lease when it closes the lease's last open, and
                    // that close is replicated when the open's own record is deleted.
                    ImageChange::Gone => ImageChange::Same,
                    change => change,
                }
            }
            // The locks of an open are changed only by the node that holds the open, which here is another
            // node. So just check whether the locks have disappeared.
            SharedRecord::Locks(_) if is_elsewhere && !known.byte_range_locks().is_empty() => {
                let locks = BrlockEntry::decode_all(layout, value.unwrap_or_default())?;
                let has_some = locks.iter().any(|lock| lock.smblctx == description.durable_file_id.0);
                if has_some { ImageChange::Same } else { ImageChange::Gone }
            }
            SharedRecord::Locks(_) => ImageChange::Same,
        };
        match change {
            ImageChange::Gone => effects.missing.push(known),
            // Only the open's process has changed, which is reported when the open's own record is stored.
            ImageChange::Changed if image.has_only_moved_since(&known) => {}
            ImageChange::Changed if is_elsewhere => {
                effects.changed.push((ImageDigest::of(&description.image), described(&image, &description)));
            }
            ImageChange::Changed | ImageChange::Same => {}
        }
    }
    Ok(effects)
}

/// Handles an open that is missing from `value`, the new contents of a shared record. The open is closed if
/// the record now contains an open or a lock that conflicts with it.
async fn close_if_contradicted(
    socket: &Path,
    local: &LocalOpens,
    image: &OpenImage,
    record: SharedRecord,
    value: &[u8],
    connection: &mut SmbdConnection,
) -> Result<(), Refused> {
    let id = image.durable_file_id();
    let is_contradicted = if let SharedRecord::Locks(_) = record {
        let locks = BrlockEntry::decode_all(local.smbd.layout()?, value)?;
        let own = image.entry().server_id;
        let ended = ended(socket, locks.iter().map(|lock| lock.server_id).chain([own])).await;
        // A live process has released the locks itself, and reports that at the end of its request.
        if own != ServerId::DISCONNECTED && !ended.contains(&own) {
            return Ok(());
        }
        let locks = live_holders(local, &ended).locks_of(&locks);
        // Pass empty share modes, because reading the real ones here could deadlock with a process that is
        // waiting for this record. As a result, even a lock taken under the missing open's own lease counts
        // as a conflict, and the open is closed. We cannot refuse the new lock instead, because smbd would
        // panic.
        has_contradicting_lock(&locks, &LockingRecord::default(), image, |_| true)
    } else {
        is_contradicted(socket, local, image, value, connection).await?
    };
    if is_contradicted {
        info!(durable_file_id = %id, "closing an open that is missing from Samba's records: another client has opened the file since");
        local.purge(id).await?;
    } else {
        debug!(durable_file_id = %id, ?record, "keeping an open that is missing from a record: no other entry contradicts it");
    }
    Ok(())
}

/// Returns whether the share modes in `value` contain an open that conflicts with the open in `image`. The
/// open in `image` has no entry in these share modes.
async fn is_contradicted(
    socket: &Path,
    local: &LocalOpens,
    image: &OpenImage,
    value: &[u8],
    connection: &mut SmbdConnection,
) -> Result<bool, Refused> {
    let layout = local.smbd.layout()?;
    let record = LockingRecord::decode(layout, value)?;
    // `Traces` is used to recognise the entry of the open in `image` among the share modes. That entry is
    // known to be missing here, so `Traces` needs no information about processes.
    let traces = Traces::of_orphan(image, None, |_| false);
    let entries_of = |record: &LockingRecord| {
        record.share_modes().map_or_else(Vec::new, |share_modes| share_modes.entries.clone())
    };
    let ended = ended(socket, entries_of(&record).iter().map(|entry| entry.server_id)).await;
    let record = live_holders(local, &ended).entries_of(&record, &[traces]);
    let leases: BTreeSet<_> = entries_of(&record).iter().filter_map(ShareModeEntry::lease).collect();
    let lease_key = |(client, key): (ClientGuid, LeaseKey)| lease_record_key(client, key).to_vec();
    let wanted = leases.iter().map(|lease| RecordKey { database: Database::Leases, key: lease_key(*lease) });
    let mut states: BTreeMap<Vec<u8>, LeaseState> = BTreeMap::new();
    for record in connection.fetch(wanted.collect()).await? {
        if let Some(value) = record.value {
            states.insert(record.key, LeaseRecord::decode(layout, &value)?.current_state);
        }
    }
    let state_of = |client, key| states.get(&lease_key((client, key))).copied();
    Ok(has_contradicting_open(&record, image, traces, |_| true, state_of))
}

/// Which of these processes have exited, on any node. If ctdbd does not respond, all count as alive.
async fn ended(socket: &Path, processes: impl Iterator<Item = ServerId>) -> HashSet<ServerId> {
    let named: HashSet<_> = processes.filter(|process| *process != ServerId::DISCONNECTED).collect();
    if named.is_empty() {
        return HashSet::new();
    }
    let find_ended = move |ctdbd: &mut Connection| {
        let mut ended = HashSet::new();
        for process in named {
            if !ctdbd.process_exists(process)? {
                ended.insert(process);
            }
        }
        Ok(ended)
    };
    call(socket, CTDBD_TIMEOUT, find_ended).await.unwrap_or_else(|error| {
        warn!(error = %chain(&error), "cannot ask ctdbd which processes exist; assuming that all do");
        HashSet::new()
    })
}

fn live_holders(
    local: &LocalOpens,
    ended: &HashSet<ServerId>,
) -> LiveHolders<impl Fn(ServerId) -> bool, impl Fn(DurableFileId) -> bool> {
    LiveHolders {
        is_alive: |process| !ended.contains(&process),
        is_known: |id| local.replica.read(|state| state.open(id).is_some()),
    }
}
