//! Reports requests to break an oplock or a lease, before one process of Samba sends them to another.
//!
//! Before a process changes a file, it sends a break message to each process whose client caches reads of the
//! file. The sender does not wait. If a receiver dies before it has forwarded the break, its client never
//! gets the break, and no record shows that one was due.
//!
//! A message to another node would also be lost with the sender's node. So the sender waits until the
//! receiver's node has it, or is fenced.
//!
//! Samba sends all messages through `messaging_send`, which is in a separate library and can be interposed.
//! Its signature has not changed since 4.2.

use std::ffi::c_void;

use frame::{Database, Request};

use super::{concern, copy_of};
use crate::abi::smbd::{self, ServerId};
use crate::abi::{databases, keeping_errno, libtdb};
use crate::{connection, fence};

/// `MSG_SMB_BREAK_REQUEST` (Samba's `messaging.idl`).
const BREAK_REQUEST: u32 = 0x0306;

/// Reports a break before the message is sent.
///
/// # Safety
///
/// As for Samba's function.
#[unsafe(no_mangle)]
unsafe extern "C" fn messaging_send(
    msg_ctx: *mut c_void,
    server: ServerId,
    msg_type: u32,
    data: *const libtdb::Data,
) -> u32 {
    let is_break = msg_type == BREAK_REQUEST && !crate::abi::version::is_unknown();
    // SAFETY: a message is readable, or null. Talloc's blobs have the same layout as libtdb's.
    if is_break && let Some(data) = unsafe { data.as_ref() } {
        // SAFETY: as above.
        report_break(server, unsafe { data.as_slice() });
    }
    // SAFETY: passed through.
    let status = unsafe { smbd::messaging_send(msg_ctx, server, msg_type, data) };
    let is_clustered = databases::context_of(Database::Locking).is_some_and(|(_, file)| file.is_clustered);
    if is_break && is_clustered && !fence::is_passive() {
        // This question follows the message through the same ordered channel. It has no timeout.
        // SAFETY: the function only reads the id.
        keeping_errno(|| unsafe { smbd::serverid_exists(&server) });
    }
    status
}

fn report_break(receiver: ServerId, message: &[u8]) {
    if !concern::must_report_break(fence::page(), message) {
        return;
    }
    keeping_errno(|| {
        let Some(message) = copy_of(message) else { return };
        // The reply is ignored: `smbd` would change the file in any case.
        let _ = connection::ask(&Request::Break { receiver: receiver.bytes(), message });
    });
}
