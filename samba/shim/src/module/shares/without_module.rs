//! Controls access to shares on a Samba version whose structures the shim does not know. Such a Samba still
//! serves clients, but their handles are not protected.
//!
//! On such a Samba, the shim registers no VFS module and reads no database records. The self-fence works as
//! usual. Only one node at a time serves the protected shares, and it grants no durable handles on them. For
//! this, the shim needs only the Samba functions that return a share's options. If even those functions are
//! missing, the shim treats every share as protected.
//!
//! The shim asks the sidecar to admit a client from within `lp_vfs_objects`, which Samba calls after the
//! access checks of a tree connect. The share's directory is unknown at that point, so the node asks to serve
//! `/`. The shim does not see the end of a tree connect either, so the node keeps serving until the client's
//! `smbd` process exits. Samba also calls `lp_vfs_objects` to answer a DFS referral request. In that case the
//! client is admitted to the share only until the request ends.

use std::cell::{Cell, RefCell};
use std::ffi::{CStr, c_char, c_int};
use std::mem::ManuallyDrop;
use std::ptr;

use shim_protocol::{Reply, Request};

use super::tree_connect;
use crate::abi::{smbd, version};
use crate::connection;
use crate::self_fence::{self, instance};

/// The `vfs objects` list that we give Samba in order to refuse a tree connect. It names a module that does
/// not exist, so the tree connect fails.
const REFUSING: &[*const c_char] = &[c"holdfast_refuses_this_tree_connect".as_ptr(), ptr::null()];

/// A share that the client of this process has entered.
struct Share {
    name: Vec<u8>,
    is_protected: bool,
}

thread_local! {
    /// The shares that the client has entered. A share's index serves as its TreeId. The list is never
    /// dropped, because Samba may read options while it exits.
    static SHARES: ManuallyDrop<RefCell<Vec<Share>>> = const { ManuallyDrop::new(RefCell::new(Vec::new())) };
    /// Whether the last entry of `SHARES` was added during the current SMB request.
    static HAS_ADDED: Cell<bool> = const { Cell::new(false) };
}

/// Asks the sidecar to admit the client to a share, and returns the share's `vfs objects`. If the sidecar
/// refuses, returns a list that makes the tree connect fail.
///
/// # Safety
///
/// As for Samba's `lp_vfs_objects`.
pub(crate) unsafe fn vfs_objects(number: c_int) -> *const *const c_char {
    self_fence::before_tree_connect();
    HAS_ADDED.set(false);
    let Some(name) = name_of(number) else { return REFUSING.as_ptr() };
    let (is_new, index) = SHARES.with(|shares| {
        let shares = shares.borrow();
        (shares.iter().all(|share| share.name != name), shares.len())
    });
    if is_new {
        // SAFETY: the function accepts any share number.
        let is_home = smbd::lp_autoloaded::SYMBOL.exists() && unsafe { smbd::lp_autoloaded(number) };
        match Share::enter(name, is_home, tree_id_of(index)) {
            Ok(share) => SHARES.with(|shares| shares.borrow_mut().push(share)),
            Err(reply) => {
                tree_connect::note_refusal(reply.as_ref());
                return REFUSING.as_ptr();
            }
        }
        HAS_ADDED.set(true);
    }
    // SAFETY: the caller's arguments are passed through.
    unsafe { smbd::lp_vfs_objects(number) }
}

/// Called when an SMB request ends. If the request added a share to `SHARES` but did not result in a tree
/// connect (`has_connected` is false), this removes the share again. If the share is protected, this also
/// tells the sidecar that the client has left it.
pub(crate) fn end_request(has_connected: bool) {
    if HAS_ADDED.take() && !has_connected {
        let (left, index) = SHARES.with(|shares| {
            let mut shares = shares.borrow_mut();
            (shares.pop(), shares.len())
        });
        if left.is_some_and(|share| share.is_protected) {
            connection::ask(&Request::LeaveShare { tree_id: tree_id_of(index) });
        }
    }
}

/// Whether the client has entered a share other than `IPC$`.
pub(crate) fn has_shares() -> bool {
    SHARES.with(|shares| shares.borrow().iter().any(|share| !share.name.eq_ignore_ascii_case(b"IPC$")))
}

/// Turns `durable handles` off for protected shares if the Samba version is unknown. The shim cannot
/// replicate the durable handles of such a Samba. If it allowed them, another node could serve a file while a
/// disconnected handle of that file still exists on this node.
#[unsafe(no_mangle)]
extern "C" fn lp_durable_handles(number: c_int) -> bool {
    let is_protected = || {
        let name = name_of(number);
        instance::lacks_hook(c"lp_vfs_objects")
            || SHARES.with(|all| {
                all.borrow().iter().any(|share| share.is_protected && Some(&share.name) == name.as_ref())
            })
    };
    let is_off =
        instance::current().is_some() && version::is_unknown() && !self_fence::is_passive() && is_protected();
    // SAFETY: the function accepts any share number.
    !is_off && unsafe { smbd::lp_durable_handles(number) }
}

impl Share {
    /// Asks the sidecar to let the client in. If the sidecar refuses, its reply is returned as the error.
    fn enter(name: Vec<u8>, is_home: bool, tree_id: u32) -> Result<Self, Option<Reply>> {
        let ask = |request| connection::ask(&request);
        let share = name.clone();
        let is_protected = match ask(Request::TreeConnect { tree_id, share, is_home, is_smb1: false }) {
            Some(Reply::Proceed) => true,
            Some(Reply::UnprotectedShare) => false,
            refusal => return Err(refusal),
        };
        if is_protected {
            let reply = ask(Request::EnterShare {
                tree_id,
                directory: b"/".into(),
                device: 0,
                follows_wide_links: true,
                bypasses_kernel: false,
            });
            if reply != Some(Reply::Proceed) {
                ask(Request::LeaveShare { tree_id });
                return Err(reply);
            }
        }
        Ok(Self { name, is_protected })
    }
}

fn tree_id_of(index: usize) -> u32 {
    u32::try_from(index).unwrap_or(u32::MAX)
}

fn name_of(number: c_int) -> Option<Vec<u8>> {
    if !smbd::lp_const_servicename::SYMBOL.exists() {
        return Some(format!("#{number}").into_bytes());
    }
    // SAFETY: the function accepts any share number, and returns a C string or null.
    unsafe { smbd::lp_const_servicename(number).as_ref().map(|name| CStr::from_ptr(name).to_bytes().into()) }
}
