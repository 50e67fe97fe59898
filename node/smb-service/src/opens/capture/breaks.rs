//! Replicates lease breaks in the cases where `smbd` continues without waiting for the client's
//! acknowledgement.
//!
//! Before an `smbd` process changes a file, it sends a break message to each process whose client caches
//! reads of the file. The sender does not wait for an answer. Each receiving process then breaks its client's
//! lease. If a receiver died before notifying its client, the client would reclaim its handle and keep using
//! a stale cache. The sidecar therefore commits the break before the message is sent. The commit contains the
//! lease state that the receiver will store later.
//!
//! If a file has several readers, Samba sends a break to each of them in turn. One commit then marks all
//! their opens as stale, and the further breaks need none. A stale open cannot be reclaimed until its own
//! process has reported the break.
//!
//! If a client loses its connection during a lease break, its open must be closed (MS-SMB2 3.3.7.1). The
//! sidecar therefore does not restore such an open in Samba's databases
//! ([`LeaseRecord::may_be_outdated`](samba::records::LeaseRecord::may_be_outdated)).
//!
//! A disconnected open has no process that could receive the break message, so the sidecar closes the open
//! (MS-SMB2 3.3.4.7). It also closes a *claimed* open, which is an open in the middle of a reclaim: the
//! cluster has given the open to a process, but the open's share-mode entry is still marked as disconnected.
//! That process may already have checked that the file is unchanged. The `decision` module therefore stops
//! the reclaim at its last step, the grant.

use std::collections::BTreeSet;

use samba::records::{LockingRecord, OplockBreak, ServerId, SharedRecord};
use samba::{ImageChange, ImageError, OpenImage};
use shim_protocol::Reply;
use statedb::{FileChanging, FileKey, ImageDigest, LeaseId, OpenDescription, Request, State};
use tracing::{debug, info};

use crate::opens::local_opens::{LocalOpen, LocalOpens, described, propose_and_apply};
use crate::process::connection::SmbdConnection;
use crate::process::refused::Refused;

/// Handles a lease or oplock break just before an `smbd` process sends the break `message` to the process
/// `receiver`. Reports the break to the cluster.
pub(crate) async fn before_break(
    opens: &LocalOpens,
    receiver: ServerId,
    message: &[u8],
    connection: &mut SmbdConnection,
) -> Result<Reply, Refused> {
    let request = OplockBreak::decode(message).ok_or(Refused::Message)?;
    // If the client may keep read caching, `smbd` waits for the break to be acknowledged, so nothing has to
    // be replicated yet. The new lease state is replicated when the receiver stores it, or when `smbd` stops
    // waiting.
    if request.break_to.has_read_caching() {
        return Ok(Reply::Proceed);
    }
    let sender = connection.pid();
    let is_for_other = receiver != ServerId::DISCONNECTED && receiver.pid != u64::from(sender);
    if is_for_other && mark_readers(opens, request.file, sender).await? {
        return Ok(Reply::Proceed);
    }
    let share_modes = opens.share_modes_of(request.file, connection).await?;
    let lease = request.entry_in(&share_modes, receiver).and_then(|entry| entry.lease());
    let Some((client_guid, key)) = lease else { return Ok(Reply::Proceed) };
    let lease = LeaseId { client_guid, key };
    let record = SharedRecord::Lease(lease);
    let _in_order = opens.lock_sharing(record, connection.pid()).await;
    let sharing: Vec<_> = opens.index().concerned(record, connection.pid()).cloned().collect();
    for local in sharing {
        let id = local.description.durable_file_id;
        if local.process.is_none() || share_modes.has_disconnected(id) {
            close_outdated(opens, &local.description, request).await?;
            continue;
        }
        match opens.report(local, |image| break_lease(image, request)).await {
            Ok(local) => opens.index().insert(local),
            // The open was closed meanwhile, or has moved to another node.
            Err(Refused::Rejected(outcome)) => {
                debug!(durable_file_id = %id, %outcome, "skipping a lease break: the open is closed or on another node");
            }
            Err(Refused::Unprotected(_)) => {}
            Err(refused) => return Err(refused),
        }
    }
    report_break_of_others(opens, record, request, &share_modes).await?;
    // Samba sends a lease break only to the first share-mode entry with that lease, and the entries of
    // disconnected opens come first. If the receiver is disconnected, redirect the break to a connected open
    // with the same lease, so that the client gets it.
    let connected =
        share_modes.entries_of_lease(lease).find(|entry| entry.server_id != ServerId::DISCONNECTED);
    Ok(match connected.filter(|_| receiver == ServerId::DISCONNECTED) {
        Some(entry) => {
            Reply::Redirect { receiver: entry.server_id.to_bytes(), share_file_id: entry.share_file_id }
        }
        None => Reply::Proceed,
    })
}

/// Marks the opens of all readers of `file` as stale, if it has several besides the process `sender`. Returns
/// whether no open of another process is left that could be reclaimed with read caching.
async fn mark_readers(opens: &LocalOpens, file: FileKey, sender: u32) -> Result<bool, Refused> {
    let is_reader = |open: &OpenDescription| open.oplock.caching().has_read_caching();
    let (mut own, mut local_readers) = (Vec::new(), Vec::new());
    for LocalOpen { description: open, process, .. } in opens.index().sharing(SharedRecord::ShareModes(file))
    {
        if *process == Some(sender) {
            own.push(open.durable_file_id);
        } else if is_reader(open) {
            local_readers.push((open.durable_file_id, open.lease_id()));
        }
    }
    let report = FileChanging { file, opens: own, changes_data: true, is_dirty: false };
    // Counts the leases of the readers that are not marked. The replica may lack a new local open.
    let readers = |state: &State| {
        let is_marked =
            |id| state.open(id).and_then(|open| open.description.file_state).is_some_and(|it| it.is_stale);
        let known = state
            .opens_of_file_at(opens.replica.id(), file)
            .map(|open| &open.description)
            .filter(|open| is_reader(open));
        let all =
            known.map(|open| (open.durable_file_id, open.lease_id())).chain(local_readers.iter().copied());
        let unmarked = all.filter(|(id, _)| !report.opens.contains(id) && !is_marked(*id));
        unmarked.map(|(_, lease)| lease).collect::<BTreeSet<_>>().len()
    };
    if opens.replica.read(readers) > 1 {
        let _in_order = opens.lock_file(file).await;
        propose_and_apply(&opens.proposer, &opens.replica, Request::FileChanging(report.clone())).await?;
    }
    Ok(opens.replica.read(readers) == 0)
}

/// Reports the break for the other opens under the same lease: opens on other nodes, and orphans.
async fn report_break_of_others(
    opens: &LocalOpens,
    record: SharedRecord,
    request: OplockBreak,
    share_modes: &LockingRecord,
) -> Result<(), Refused> {
    loop {
        let mut changed = Vec::new();
        for open in opens.others_sharing(record, |_| true) {
            let is_away = open.deadline().is_some();
            let description = open.description;
            if is_away || share_modes.has_disconnected(description.durable_file_id) {
                close_outdated(opens, &description, request).await?;
                continue;
            }
            let mut image = OpenImage::of(&description, opens.smbd.layout()?)?;
            if break_lease(&mut image, request)? == ImageChange::Changed {
                changed.push((ImageDigest::of(&description.image), described(&image, &description)));
            }
        }
        if opens.update_others(&changed).await? {
            return Ok(());
        }
    }
}

async fn close_outdated(
    opens: &LocalOpens,
    description: &OpenDescription,
    request: OplockBreak,
) -> Result<(), Refused> {
    let id = description.durable_file_id;
    let mut image = OpenImage::of(description, opens.smbd.layout()?)?;
    if break_lease(&mut image, request)? == ImageChange::Changed {
        info!(durable_file_id = %id, "closing a disconnected open: another client is changing the file");
        opens.purge(id).await?;
    }
    Ok(())
}

/// Applies a lease break to an image, unless `smbd` will wait for the client's acknowledgement. In that case
/// the lease holder's process reports the result later.
fn break_lease(image: &mut OpenImage, request: OplockBreak) -> Result<ImageChange, ImageError> {
    let is_waited_for = image.lease().is_none_or(|lease| lease.current_state.has_write_caching());
    if is_waited_for { Ok(ImageChange::Same) } else { image.break_lease(request.break_to) }
}
