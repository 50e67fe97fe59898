//! Gives back a handle whose file another program may have changed.
//!
//! The handle keeps its locks and its share mode. But its client's cache may be stale, so its lease is
//! broken. And the file may now have that program's data, so the handle no longer deletes it.

use std::cell::RefCell;
use std::mem::ManuallyDrop;
use std::ptr;
use std::time::Duration;

use shim_protocol::{Reply, Request};

use crate::abi::libtdb::Data;
use crate::abi::smbd::{self, Flag, Fsp};
use crate::abi::status::SUCCESS;
use crate::abi::tevent::Events;
use crate::{connection, self_fence};

/// SMB2_LEASE_NONE (MS-SMB2 2.2.13.2.8).
const NO_CACHING: u8 = 0;

thread_local! {
    /// The break messages that have yet to be sent, each as a `struct oplock_break_message`.
    static BREAKS: ManuallyDrop<RefCell<Vec<Vec<u8>>>> = ManuallyDrop::default();
}

/// Call this when Samba has reopened the handle. It is too late for a refusal, so a failure ends the process.
pub(crate) fn distrust(fsp: Fsp, open: u32) {
    let is_recorded = connection::ask(&Request::InDoubt { open }) == Some(Reply::Proceed);
    fsp.set(Flag::InitialDeleteOnClose, false);
    // SAFETY: the file is open, and Samba holds no share-mode lock after a reconnect. Clearing the mark for
    // deletion needs no token.
    let is_kept = unsafe { smbd::set_delete_on_close(fsp, false, ptr::null_mut(), ptr::null_mut()) };
    let message = [&fsp.file_id().key()[..], &fsp.share_file_id().to_le_bytes(), &[NO_CACHING]].concat();
    BREAKS.with(|breaks| breaks.borrow_mut().push(message));
    // A client ignores the break of a handle that it does not have yet. Samba responds before any timer runs.
    let is_scheduled = Events::main().is_some_and(|events| events.after(Duration::ZERO, send_breaks));
    if !(is_recorded && is_kept && is_scheduled) {
        self_fence::end_process();
    }
}

/// Sends the messages to this process, so that Samba breaks the leases as it would for another client.
fn send_breaks() {
    for message in BREAKS.with(|breaks| breaks.take()) {
        // SAFETY: the messaging context exists, and the message is readable.
        let status = unsafe {
            let messaging = smbd::global_messaging_context();
            let own = smbd::messaging_server_id(messaging);
            smbd::messaging_send(messaging, own, smbd::BREAK_REQUEST, &Data::from_slice(&message))
        };
        if status != SUCCESS {
            self_fence::end_process();
        }
    }
}
