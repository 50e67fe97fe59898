//! The durable opens of this process, and what the next store of each one's record means.
//!
//! Samba calls the VFS module before each store that begins or ends the process's hold on a durable open. So
//! the module notes the [`Intent`], and the store takes it along. A store without a noted intent gets
//! `Claim`. The sidecar ignores that intent if the record is not durable.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem::{self, ManuallyDrop};

use frame::Intent;

/// The state of one process. An open is named by the low half of its persistent id.
#[derive(Default)]
pub(crate) struct OwnOpens {
    /// For each open of this process, the intent of the next store of its record.
    next: BTreeMap<u32, Intent>,
    /// The open whose record was stored last. The VFS module has no other source for an id.
    pub(super) last: u32,
    /// Whether the next store is a disconnect. Samba does not tell the module of which open.
    pub(super) disconnects: bool,
}

/// Runs `action`, which must not call Samba.
pub(crate) fn own_opens<R>(action: impl FnOnce(&mut OwnOpens) -> R) -> R {
    thread_local! {
        // Never dropped: Samba may still close files while the process exits.
        static OWN: ManuallyDrop<RefCell<OwnOpens>> = ManuallyDrop::default();
    }
    OWN.with(|own| action(&mut own.borrow_mut()))
}

impl OwnOpens {
    /// Notes that this process has an open, and what its next store means.
    pub(super) fn expect(&mut self, open: u32, intent: Intent) {
        self.next.insert(open, intent);
    }

    /// Notes a store, and returns what it means. A client may also try to reclaim an open that this process
    /// has; only its request (`is_claiming`) shows that.
    pub(crate) fn store(&mut self, open: u32, is_claiming: bool) -> Intent {
        self.last = open;
        if mem::take(&mut self.disconnects) {
            self.remove(open);
            return Intent::Disconnect;
        }
        let next = self.next.get_mut(&open).filter(|_| !is_claiming);
        next.map_or(Intent::Claim, |next| mem::replace(next, Intent::Change))
    }

    /// Notes that this process does not have an open any more.
    pub(crate) fn remove(&mut self, open: u32) {
        self.next.remove(&open);
        self.disconnects = false;
    }

    /// Whether Samba has reopened the file for a reclaim of `open`, but has not stored the grant yet.
    pub(super) fn is_being_granted(&self, open: u32) -> bool {
        self.next.get(&open) == Some(&Intent::Grant)
    }

    pub(crate) fn contain(&self, open: u32) -> bool {
        self.next.contains_key(&open)
    }
}
