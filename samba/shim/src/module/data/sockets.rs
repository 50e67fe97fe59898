//! The calls with which `smbd` sends bytes to its client. Each of them can be [held](super::output).

use std::ffi::c_int;

use shim_core::Event;

use super::{driver, output};
use crate::abi::set_errno;
use crate::abi::smbd::{self, Conn};
use crate::abi::vfs::{self, Handle, Word};
use crate::connection::client;
use crate::module::shares::tree_connect;

/// Call this before bytes are written to `socket`.
fn before_output(socket: c_int) {
    if driver::has_effects() && client::is_channel(socket) {
        driver::run(Event::Sends);
    }
}

/// Like [`output::hold`], but first makes the output wait for the changes that no response waits for.
///
/// # Safety
///
/// `parts` points to `count` readable buffers.
unsafe fn hold(socket: c_int, parts: *const libc::iovec, count: usize) -> Option<isize> {
    before_output(socket);
    // SAFETY: the caller upholds this function's safety contract.
    unsafe { output::hold(socket, parts, count) }
}

/// Samba sends its SMB2 messages with this function of the C library.
///
/// # Safety
///
/// The caller must meet the requirements of the function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn sendmsg(socket: c_int, message: *const libc::msghdr, flags: c_int) -> isize {
    // SAFETY: the caller's arguments are passed through.
    unsafe {
        let held = message.as_ref().and_then(|message| hold(socket, message.msg_iov, message.msg_iovlen));
        held.unwrap_or_else(|| smbd::sendmsg(socket, message, flags))
    }
}

/// Samba sends the response to a READ with this function if [`sendfile`] declines.
///
/// # Safety
///
/// The caller must meet the requirements of the function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn writev(descriptor: c_int, parts: *const libc::iovec, count: c_int) -> isize {
    // SAFETY: the caller's arguments are passed through.
    unsafe {
        hold(descriptor, parts, count.try_into().unwrap_or(0))
            .unwrap_or_else(|| smbd::writev(descriptor, parts, count))
    }
}

fn is_strict(conn: Conn) -> bool {
    tree_connect::protection(conn).is_some_and(|share| !share.is_relaxed)
}

/// Ignores the option `use sendfile` in a `strict` share. With that option, Samba completes a READ without
/// reading, and the socket gets the file's live pages. A later WRITE could change them before they are sent.
///
/// # Safety
///
/// The caller must meet the requirements of Samba's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn lp__use_sendfile(share: c_int) -> bool {
    // SAFETY: the caller's argument is passed through. In a process with a tree connect, Samba reads the
    // option only for a request.
    unsafe {
        smbd::lp__use_sendfile(share) && !(tree_connect::any() && Conn::of_request().is_some_and(is_strict))
    }
}

/// The VFS operation `sendfile`. Its bytes would pass the held output, so it then makes Samba read them.
pub(crate) unsafe extern "C" fn sendfile(
    handle: Handle,
    socket: c_int,
    fsp: Word,
    header: Word,
    offset: Word,
    len: Word,
) -> isize {
    before_output(socket);
    if output::is_holding() {
        set_errno(libc::ENOSYS);
        return -1;
    }
    // SAFETY: the caller's arguments are passed through.
    unsafe { vfs::smb_vfs_call_sendfile(handle.next(), socket, fsp, header, offset, len) }
}
