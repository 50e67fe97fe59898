//! Reports requests to break an oplock or a lease, before one process of Samba sends them to another.
//!
//! Before a process changes a file, it sends a break message to each process whose client caches reads of the
//! file. The sender does not wait for a reply. If a receiving process dies before it has forwarded the break
//! to its client, the client never gets the break. Samba's records would not show that a break was due.
//!
//! If the receiver is on another node, the message could also be lost when the sender's node dies. So the
//! shim makes the sender wait until the receiver's node has got the message, or until that node has left the
//! cluster.
//!
//! The request to end a previous session is passed on to [`module::workarounds::previous_session`].
//!
//! Samba sends all messages through `messaging_send`, which is in a separate library and can be interposed.
//! Its signature has not changed since 4.2.

use std::ffi::c_void;

use shim_protocol::{Database, Reply, Request};

use super::{concern, copy_of};
use crate::abi::smbd::{self, BREAK_REQUEST, FileId, ServerId};
use crate::abi::{databases, keeping_errno, libtdb, version};
use crate::self_fence::{self, instance};
use crate::{connection, module};

/// `MSG_SMBXSRV_SESSION_CLOSE` (Samba's `messaging.idl`).
const SESSION_CLOSE: u32 = 0x0600;

/// Sends a message to another Samba process. An oplock or lease break for a tracked file is reported to the
/// sidecar first.
///
/// # Safety
///
/// The caller must meet the requirements of Samba's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn messaging_send(
    msg_ctx: *mut c_void,
    server: ServerId,
    msg_type: u32,
    data: *const libtdb::Data,
) -> u32 {
    let is_break = msg_type == BREAK_REQUEST && !version::is_unknown();
    // SAFETY: `data` is null, or points to a readable message. Samba passes the message as a talloc blob,
    // which has the same layout as `libtdb::Data`.
    let message = unsafe { data.as_ref().map(|data| data.as_slice()) };
    let redirected = message.filter(|_| is_break).and_then(|message| report_break(server, message));
    let other_data = redirected.as_ref().map(|(_, message)| libtdb::Data::from_slice(message));
    let server = redirected.as_ref().map_or(server, |(receiver, _)| *receiver);
    let data = other_data.as_ref().map_or(data, std::ptr::from_ref);
    // SAFETY: the caller's arguments are passed through.
    let status = unsafe { smbd::messaging_send(msg_ctx, server, msg_type, data) };
    if msg_type == SESSION_CLOSE && instance::current().is_some() && !version::is_unknown() {
        keeping_errno(|| module::previous_session::awaits(server));
    }
    let is_clustered = databases::context_of(Database::Locking).is_some_and(|(_, file)| file.is_clustered);
    if is_break && is_clustered && !self_fence::is_passive() {
        // Wait until the break message has reached the receiver's node. We do that by asking whether the
        // receiving process exists. That query is sent after the message on the same ordered channel, so it
        // cannot arrive before the message. The query has no timeout.
        // SAFETY: `serverid_exists` only reads `server`.
        keeping_errno(|| unsafe { smbd::serverid_exists(&server) });
    }
    status
}

/// Reports an oplock or lease break to the sidecar. If the break is addressed to a disconnected open, the
/// sidecar may redirect it to another open with the same lease. In that case, returns the new receiver and
/// the message to send to it.
fn report_break(receiver: ServerId, message: &[u8]) -> Option<(ServerId, Vec<u8>)> {
    /// The bytes of a break message that identify the open. They follow the file's id.
    const SHARE_FILE_ID: std::ops::Range<usize> = 24..32;
    if !concern::must_report_break(self_fence::page(), message) {
        return None;
    }
    keeping_errno(|| {
        module::note_break(FileId::of_key(message.get(..size_of::<FileId>())?)?);
        // If the sidecar replies with a refusal, the break is sent all the same, because `smbd` is going to
        // change the file either way.
        let reply =
            connection::ask(&Request::Break { receiver: receiver.bytes(), message: copy_of(message)? })?;
        let Reply::Redirect { receiver, share_file_id } = reply else { return None };
        let mut message = copy_of(message)?;
        message.get_mut(SHARE_FILE_ID)?.copy_from_slice(&share_file_id.to_le_bytes());
        Some((ServerId::from_bytes(receiver), message))
    })
}
