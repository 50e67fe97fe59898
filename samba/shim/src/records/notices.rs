//! A passive process notifies the sidecar when it stores or deletes a durable open, and awaits no reply.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::mem::ManuallyDrop;

use frame::{Database, Request};

use super::concern::{self, TdbWrite};
use super::{copy_of, recent};
use crate::{connection, fence};

thread_local! {
    /// The opens reported to the sidecar. Never dropped: Samba may close files while the process exits.
    static TOLD: ManuallyDrop<RefCell<BTreeSet<u32>>> = const { ManuallyDrop::new(RefCell::new(BTreeSet::new())) };
}

/// Reports a store or delete if the record belongs to a durable open.
pub(super) fn tell(
    database: Database,
    key: &[u8],
    change: TdbWrite,
    request: impl FnOnce(Vec<u8>) -> Option<Request>,
) {
    let open = concern::global_id(key).filter(|_| database == Database::OpenGlobal);
    let Some((open, page)) = open.zip(fence::page()) else { return };
    let records = match change {
        TdbWrite::Store { value_len } if value_len >= page.open_global_durable_min_len() => {
            TOLD.with(|told| told.borrow_mut().insert(open));
            connection::records_of(recent::keys()).unwrap_or_default()
        }
        TdbWrite::Delete if TOLD.with(|told| told.borrow_mut().remove(&open)) => Vec::new(),
        _ => return,
    };
    if let Some(request) = copy_of(key).and_then(request) {
        connection::notify(&request, records);
    }
}
