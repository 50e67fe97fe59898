//! Tracks the durable opens of this process, in order to tell the sidecar why Samba stores an open's record.
//!
//! Samba calls the VFS module before it stores the record of a new, reclaimed or disconnected open. During
//! that call, the module notes the [`Intent`] here. When Samba next stores the record, the shim sends that
//! intent to the sidecar.
//!
//! The exception is a claim, the first step of a reclaim, in which this process takes over the open. Samba
//! stores the record for a claim before any VFS call. The CREATE need not even look like a reclaim, because
//! Samba 4.25 also claims an open for a replayed CREATE. So whenever Samba stores the record of an open that
//! this process does not own, the intent is `Claim`. The sidecar ignores the intent if the stored open is not
//! durable. The progress of the reclaim itself is kept in [`super::reclaim`].

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem::{self, ManuallyDrop};

use shim_protocol::Intent;

/// The durable opens of this process. Each is identified by the low 32 bits of its persistent id.
#[derive(Default)]
pub(crate) struct OwnOpens {
    /// Maps each open of this process to the intent that the sidecar will be given when Samba next writes the
    /// open's record.
    next: BTreeMap<u32, Intent>,
    /// The open whose record was stored last. This is the only way for the VFS module to learn the id of an
    /// open.
    pub(crate) last: u32,
    /// Whether Samba's next write of an open's record will mark that open as disconnected. This is a flag
    /// instead of an entry in `next`, because Samba does not tell the VFS module the id of the open that it
    /// disconnects.
    pub(crate) disconnects: bool,
}

/// Runs `action` on the opens of this process. `action` must not call Samba, which could borrow them again.
pub(crate) fn own_opens<R>(action: impl FnOnce(&mut OwnOpens) -> R) -> R {
    thread_local! {
        // This is never dropped, because Samba may still close files while the process exits.
        static OWN: ManuallyDrop<RefCell<OwnOpens>> = ManuallyDrop::default();
    }
    OWN.with(|own| action(&mut own.borrow_mut()))
}

impl OwnOpens {
    /// Notes that this process owns `open`. When Samba next writes the open's record, the sidecar is given
    /// `intent` as the purpose of that write.
    pub(crate) fn expect(&mut self, open: u32, intent: Intent) {
        self.next.insert(open, intent);
    }

    /// Notes that Samba is writing the record of `open`, and returns the purpose of that write. If
    /// `is_claiming` is set, the current request is a reclaim, so the write counts as a claim even if this
    /// process still owns the open.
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

    /// Whether Samba has reopened the file for a reclaim of `open`, but has not yet written the record that
    /// completes the reclaim.
    pub(crate) fn is_being_granted(&self, open: u32) -> bool {
        self.next.get(&open) == Some(&Intent::Grant)
    }

    pub(crate) fn contain(&self, open: u32) -> bool {
        self.next.contains_key(&open)
    }
}
