//! Keeps Samba's scavenger from closing opens too early.
//!
//! When a process disconnects an open, it asks the *scavenger*, another process of `smbd`, to close the open
//! when its timeout expires. Meanwhile, the client may reclaim the open, here or at another node, and then
//! lose its connection again. That starts a new timeout, but the scavenger still closes the open when the
//! first timeout expires. The cluster knows the real deadline. Until that deadline, the sidecar tells the
//! shim to skip the scavenger's writes. After the deadline, the sidecar removes the records itself.

use samba::records::{BrlockEntry, SharedRecord};
use samba::{ImageChange, OpenImage};
use shim_protocol::Request;
use statedb::{Open, OpenDescription, State};

use super::degrade::Scope;
use crate::opens::local_opens::{LocalOpens, opens_sharing};
use crate::process::refused::Refused;

/// Whether a store or delete by the scavenger would remove an open that is connected or can still be
/// reclaimed.
pub(crate) fn ends_open_too_early(opens: &LocalOpens, request: &Request) -> Result<bool, Refused> {
    let has_time_left = |state: &State, open: &Open| open.deadline().is_none_or(|end| end > state.now());
    let record = match Scope::of(request) {
        Some(Scope::Open(id)) => {
            let is_early = |state: &State| {
                state
                    .open(id)
                    .is_some_and(|open| has_time_left(state, open) && !open.description.is_only_listed())
            };
            return Ok(opens.replica.read(is_early));
        }
        Some(Scope::Record(record)) => record,
        None => return Ok(false),
    };
    let kept: Vec<Open> = opens.replica.read(|state| {
        opens_sharing(state, opens.replica.id(), record)
            .filter(|open| has_time_left(state, open))
            .cloned()
            .collect()
    });
    for Open { description, .. } in kept {
        // Prefer the local description, because the replicated one may predate the last reclaim.
        let newest = opens.index().get(description.durable_file_id).map(|local| local.description.clone());
        if is_ended_by(opens, request, record, &newest.unwrap_or(description))? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether a request removes an open, its lease or its locks from a shared record.
fn is_ended_by(
    opens: &LocalOpens,
    request: &Request,
    record: SharedRecord,
    description: &OpenDescription,
) -> Result<bool, Refused> {
    let layout = opens.smbd.layout()?;
    let has_locks = |locks: &[u8]| {
        let locks = BrlockEntry::decode_all(layout, locks)?;
        Ok::<_, Refused>(!BrlockEntry::ranges_of(description.durable_file_id, &locks).is_empty())
    };
    let value = match request {
        Request::Locks { released, .. } => return has_locks(released),
        Request::Store { value, .. } => Some(value.as_slice()),
        _ => None,
    };
    Ok(match record {
        SharedRecord::ShareModes(_) => {
            OpenImage::of(description, layout)?.update_locking(value)? == ImageChange::Gone
        }
        SharedRecord::Lease(_) => value.is_none(),
        SharedRecord::Locks(_) => {
            !description.byte_range_locks.is_empty() && !has_locks(value.unwrap_or_default())?
        }
    })
}
