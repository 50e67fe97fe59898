//! Replicates the records that several opens share: share modes, byte-range locks and leases.

use std::cell::LazyCell;

use samba::records::{BrlockEntry, LockingRecord, ServerId, ShareModes, SharedRecord, lease_record_key};
use samba::{ImageChange, ImageError, OpenImage};
use shim_protocol::{Database, Record, Reply};
use statedb::{CloseReason, DurableFileId, FileKey, LeaseId, Open, OpenDescription, Outcome, Rejection};
use support::error_chain::chain;
use tracing::{debug, info};

use crate::installation::topology::MinorChange;
use crate::opens::local_opens::{Changed, LocalOpen, LocalOpens, UNKNOWN_PROCESS, described, process_of};
use crate::process::connection::SmbdConnection;
use crate::process::refused::Refused;

/// Describes how a change to a shared record (share modes or a lease) affects the opens of this node.
#[derive(Debug, Default)]
struct Effects {
    /// Opens that have changed, each with the digest of its committed image.
    changed: Vec<Changed>,
    /// The opens whose only change is the process that serves them, after a reclaim or a disconnect. To save
    /// a commit, this change is not replicated now. smbd stores the open's own record next, and the change is
    /// replicated with that record.
    moved: Vec<LocalOpen>,
    /// Disconnected opens that smbd has purged because another client wanted the file.
    purged: Vec<DurableFileId>,
    /// Opens whose images cannot be updated, with the cause. They lose their protection.
    failed: Vec<(DurableFileId, CloseReason, String)>,
}

impl Effects {
    /// Returns the value in `result`, or adds `open` to `failed` if there is an error. The error is not
    /// propagated, so that the file's other opens stay protected.
    fn unless_failed<T>(&mut self, open: &OpenDescription, result: Result<T, ImageError>) -> Option<T> {
        let failure =
            |error: &ImageError| (open.durable_file_id, CloseReason::NotReplicated, chain(error).to_string());
        result.inspect_err(|error| self.failed.push(failure(error))).ok()
    }
}

/// Reports how the new value of a shared record affects this node's opens. `value` is `None` if the record is
/// being deleted. Returns the reply for `smbd`.
pub(crate) async fn shared_record_changed(
    opens: &LocalOpens,
    record: SharedRecord,
    value: Option<&[u8]>,
    connection: &mut SmbdConnection,
) -> Result<Reply, Refused> {
    let process = connection.pid();
    let mut reply = Reply::Proceed;
    match record {
        SharedRecord::ShareModes(file) => {
            if let Some(value) = value {
                // Lock the file first, because that gives back an unused advance claim, and so makes the
                // claimed open disconnected again. Otherwise `reply_to_store` would miss that open's lease:
                // it looks only at disconnected opens when it lists the leases of purged opens.
                let _in_order = opens.lock_sharing(record, process).await;
                reply = super::stale_leases::reply_to_store(opens, file, value)?;
            }
            report_effects(opens, record, process, || effects_of_share_modes(opens, file, value, process))
                .await?;
        }
        SharedRecord::Lease(lease) => {
            report_effects(opens, record, process, || effects_of_lease(opens, lease, value, process)).await?;
        }
        // The process that has an open reports its locks (`super::locks`).
        SharedRecord::Locks(_) => {}
    }
    Ok(reply)
}

/// Handles [`shim_protocol::Request::CatchUp`] by replicating an open's deferred changes in one commit. If
/// the records were too large to send, the open loses its protection.
pub(super) async fn catch_up(
    opens: &LocalOpens,
    id: DurableFileId,
    handle: Option<&shim_protocol::HandleState>,
    connection: &SmbdConnection,
) -> Result<(), Refused> {
    let Some((mut local, _in_order)) = opens.lock_open(id).await else { return Ok(()) };
    let layout = opens.smbd.layout()?;
    let changed = connection.sent_ahead();
    if changed.is_empty() {
        return Err(Refused::Unreported);
    }
    if let Some(record) = changed.iter().find(|record| record.database == Database::Locking) {
        let locking = LockingRecord::decode(layout, record.value.as_deref().unwrap_or_default())?;
        local.description.delete_on_close |=
            would_own_mark(&OpenImage::of(&local.description, layout)?, locking.share_modes());
    }
    let change = |image: &mut OpenImage| {
        let before = image.clone();
        for Record { database, key, value } in changed {
            let value = value.as_deref().unwrap_or_default();
            match database {
                Database::Locking => {
                    _ = opens
                        .update_share_modes(image, LockingRecord::decode(layout, value)?.share_modes())?
                }
                Database::Leases => _ = image.update_lease(key, Some(value))?,
                _ => {
                    let locks = BrlockEntry::ranges_of(id, &BrlockEntry::decode_all(layout, value)?);
                    *image = image.clone().with_byte_range_locks(locks);
                }
            }
        }
        if let Some(state) = handle {
            _ = image.set_handle_state(state)?;
        }
        Ok(if *image == before { ImageChange::Same } else { ImageChange::Changed })
    };
    let local = opens.report(local, change).await?;
    opens.index().insert(local);
    Ok(())
}

async fn report_effects(
    opens: &LocalOpens,
    record: SharedRecord,
    process: u32,
    effects: impl Fn() -> Result<Effects, Refused>,
) -> Result<(), Refused> {
    let _in_order = opens.lock_sharing(record, process).await;
    loop {
        let Effects { changed, moved, purged, failed } = effects()?;
        opens.unprotect(failed).await?;
        debug!(
            ?record,
            changed = changed.len(),
            moved = moved.len(),
            purged = purged.len(),
            "smbd is changing a shared record"
        );
        for id in purged {
            info!(durable_file_id = %id, "purging a disconnected open: another client wants the file");
            opens.purge(id).await?;
        }
        moved.into_iter().for_each(|open| opens.index().insert(open));
        match report_changed(opens, changed).await {
            Ok(()) => return Ok(()),
            Err(Refused::Rejected(Outcome::Rejected(Rejection::OpenChanged(id)))) => opens.refresh(id),
            // One of the opens has expired, or has moved to another node together with its share. Forget that
            // open, and retry with the remaining opens.
            Err(Refused::Rejected(Outcome::Rejected(
                Rejection::OpenNotFound(id) | Rejection::NotOwner { open: id, .. },
            ))) => drop(opens.index().remove(id)),
            Err(refused) => return Err(refused),
        }
    }
}

async fn report_changed(opens: &LocalOpens, changed: Vec<Changed>) -> Result<(), Refused> {
    let lost = opens.update(changed.clone()).await?;
    let mut index = opens.index();
    for (_, description) in changed.into_iter().filter(|(_, open)| !lost.contains(&open.durable_file_id)) {
        let process = index.get(description.durable_file_id).and_then(|local| local.process);
        index.insert(LocalOpen::committed(description, process));
    }
    Ok(())
}

/// Determines how the opens of a file are affected when `process` stores new share modes.
fn effects_of_share_modes(
    opens: &LocalOpens,
    file: FileKey,
    value: Option<&[u8]>,
    process: u32,
) -> Result<Effects, Refused> {
    let record = SharedRecord::ShareModes(file);
    let topology = &opens.smbd.topology;
    let mut effects = Effects::default();
    let layout = opens.smbd.layout()?;
    // Decode lazily, so that an invalid record causes an error only if it concerns a protected open.
    let locking = LazyCell::new(|| LockingRecord::decode(layout, value.unwrap_or_default()));
    let affected = if opens.index().sharing(record).next().is_some() {
        let share_modes = locking.as_ref().ok().and_then(LockingRecord::share_modes);
        opens.index().affected(file, share_modes, process, layout)
    } else {
        Vec::new()
    };
    let is_missing = |open: &Open| {
        !locking.as_ref().is_ok_and(|record| record.has_disconnected(open.description.durable_file_id))
    };
    // A missing entry means that the process has purged a disconnected open, because another client wants the
    // file. In a shared record, any node may have removed or lost it: `opens::ctdb::remote_opens` examines
    // that.
    let is_purge_certain = !topology.shares_opens();
    let orphans = if is_purge_certain { opens.others_sharing(record, is_missing) } else { Vec::new() };
    if affected.is_empty() && orphans.is_empty() {
        return Ok(effects);
    }
    let locking = LazyCell::force(&locking).as_ref().map_err(Clone::clone)?;
    let share_modes = locking.share_modes();
    for local in affected {
        let before = OpenImage::of(&local.description, opens.smbd.layout()?)?;
        let mut image = before.clone();
        let updated = opens.update_share_modes(&mut image, share_modes);
        let Some(change) = effects.unless_failed(&local.description, updated) else { continue };
        match change {
            ImageChange::Same => {}
            // The open has only lost caching rights. No commit is needed here, because a later request will
            // cover the change. There are two cases. If smbd is starting a CLOSE, it deletes the open's
            // record next. If another client has broken the oplock, the process of that client stores the
            // share modes again before it responds. A CLOSE that deletes the file is reported now, because
            // the open must not come back without its file.
            ImageChange::Changed
                if topology.may_defer(loss_of_caching(&before))
                    && local.process == Some(process)
                    && !(local.description.deletes_its_file() || before.is_marked_for_deletion())
                    && image.has_only_lost_caching_since(&before, share_modes) => {}
            // Only the open's process has changed. This is reported with the open's own record, which smbd
            // stores next.
            ImageChange::Changed
                if image.has_only_moved_since(&before) && topology.may_defer(change_of_process(&image)) =>
            {
                let description = described(&image, &local.description);
                effects.moved.push(LocalOpen { description, ..local });
            }
            ImageChange::Changed => {
                let mut known = local.description;
                known.delete_on_close |=
                    local.process == Some(process) && would_own_mark(&before, share_modes);
                effects.changed.push((local.committed, described(&image, &known)));
            }
            // Another process has removed the open's share-mode entry. That is a purge, which smbd does only
            // if the open is disconnected or its process is dead. The open's own record stays in place, so
            // close the open in the cluster now, or its client could reclaim it with a stale cache.
            ImageChange::Gone if is_purge_certain && is_purged_by(opens, process, &local, &before) => {
                effects.purged.push(local.description.durable_file_id);
            }
            // The open is being closed, which is reported when smbd deletes the open's own record.
            ImageChange::Gone => {}
        }
    }
    for orphan in orphans {
        // Check only whether smbd has removed the orphan's share-mode entry. Other differences mean nothing,
        // because the entry that was written for an orphan never matches its replicated image exactly.
        let mut image = OpenImage::of(&orphan.description, opens.smbd.layout()?)?;
        if image.update_share_modes(share_modes)? == ImageChange::Gone {
            effects.purged.push(orphan.description.durable_file_id);
        }
    }
    Ok(effects)
}

/// Whether a mark for deletion in `share_modes` can only come from the open of `before`. The commit of the
/// mark then includes that fact, and the handle's state needs no second one.
fn would_own_mark(before: &OpenImage, share_modes: Option<&ShareModes>) -> bool {
    !before.is_marked_for_deletion() && share_modes.is_some_and(|share_modes| share_modes.entries.len() == 1)
}

fn loss_of_caching(before: &OpenImage) -> MinorChange {
    match before.lease_record_key() {
        Some(_) => MinorChange::LeaseLostCaching,
        None => MinorChange::OplockLostCaching,
    }
}

fn change_of_process(after: &OpenImage) -> MinorChange {
    if after.entry().server_id == ServerId::DISCONNECTED {
        MinorChange::Disconnected
    } else {
        MinorChange::NewProcess
    }
}

/// Determines how the opens under a lease are affected when the lease's record changes.
fn effects_of_lease(
    opens: &LocalOpens,
    lease: LeaseId,
    value: Option<&[u8]>,
    process: u32,
) -> Result<Effects, Refused> {
    let key = lease_record_key(lease.client_guid, lease.key);
    let mut effects = Effects::default();
    let sharing: Vec<_> = opens.index().concerned(SharedRecord::Lease(lease), process).cloned().collect();
    for local in sharing {
        let mut image = OpenImage::of(&local.description, opens.smbd.layout()?)?;
        // A deleted lease needs no report here. It means that the open is being closed, and smbd deletes the
        // open's own record next.
        if image.update_lease(&key, value)? == ImageChange::Changed {
            effects.changed.push((local.committed, described(&image, &local.description)));
        }
    }
    Ok(effects)
}

/// Returns whether `process`, which is removing the share-mode entry of the open `local`, is purging that
/// open rather than closing one of its own opens.
fn is_purged_by(opens: &LocalOpens, process: u32, local: &LocalOpen, image: &OpenImage) -> bool {
    match local.process {
        // This sidecar has restarted, so only `image` says which process holds the open, and `image` may
        // predate the last claim. Treat the removal as a purge only if that process is dead. If the process
        // is alive, it still has the open.
        Some(UNKNOWN_PROCESS) => process_of(image.holder())
            .is_some_and(|holder| holder != process && opens.smbd.host.is_ending_or_killed(holder)),
        holder => holder != Some(process),
    }
}
