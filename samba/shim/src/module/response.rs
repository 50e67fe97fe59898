//! Syncs and reports a request's changes before the client gets the response.
//!
//! One SMB2 request may make many changes, and no VFS operation marks the end of the request. But Samba
//! completes each request through libtevent, and the type name of the request's state identifies the SMB2
//! command. So the shim interposes two functions of libtevent. For requests that do not concern the shim, the
//! interposed functions add only a few memory loads.

use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int};

use shim_protocol::{HandleState, Request};

use super::{create_file, durability, files, locks, reclaim, sticky_time, tree_connect, without_module};
use crate::abi::smbd::{self, Fsp, Stat};
use crate::abi::status::{SUCCESS, Status};
use crate::abi::vfs::{self, Handle};
use crate::abi::{tevent, version};
use crate::connection::{self, deferred};
use crate::self_fence::instance;

const TREE_CONNECT: &CStr = c"struct smbd_smb2_tree_connect_state";
const PREVIOUS_SESSION: &CStr = c"struct smb2srv_session_close_previous_state";
const CREATE: &CStr = c"struct smbd_smb2_create_state";
const FLUSH: &CStr = c"struct smbd_smb2_flush_state";
const LOCK: &CStr = c"struct smbd_smb2_lock_state";
const IOCTL: &CStr = c"struct smbd_smb2_ioctl_state";
const SET_INFO: &CStr = c"struct smbd_smb2_setinfo_state";

/// The requests that fail if a sync fails, because their responses tell the client whether its data are safe.
const ABOUT_DATA: [&CStr; 3] = [c"struct smbd_smb2_write_state", IOCTL, c"struct smbd_smb2_close_state"];

thread_local! {
    /// The client handle on which Samba most recently called fstat. Samba calls fstat at the start of a
    /// SET_INFO, so this identifies the handle that the request targets.
    static EXAMINED: Cell<Option<Fsp<'static>>> = const { Cell::new(None) };
}

/// Notes that Samba reads the metadata of a handle.
pub(super) unsafe extern "C" fn fstat(handle: Handle, fsp: Fsp, stat: *mut Stat) -> c_int {
    // SAFETY: the caller's arguments are passed through.
    let result = unsafe { vfs::smb_vfs_call_fstat(handle.next(), fsp, stat) };
    if result == 0 {
        // SAFETY: the successful call has filled in `stat`.
        super::storage_session::examine_mount(fsp, unsafe { (*stat).device });
    }
    if !fsp.open().is_null() {
        // SAFETY: the kept handle is only compared, and never dereferenced.
        let fsp = unsafe { fsp.kept() };
        EXAMINED.set(Some(fsp));
    }
    reclaim::update_cookie(fsp);
    result
}

/// Runs when Samba completes a request. Syncs the request's changes, and reports any new handle state to the
/// cluster. If the sync fails, a WRITE, IOCTL or CLOSE fails too ([`durability::sync_owed`]).
///
/// # Safety
///
/// The caller must meet the requirements of libtevent's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn _tevent_req_done(request: tevent::Request, location: *const c_char) {
    let is_protecting =
        create_file::is_in_progress() || reclaim::is_pending() || files::all(|files| !files.is_empty());
    let kind = if is_protecting { request.kind() } else { c"" };
    if instance::current().is_some() && !tree_connect::any() && request.kind() == PREVIOUS_SESSION {
        tree_connect::client_reconnects();
    }
    if instance::current().is_some() && version::is_unknown() {
        end_without_module(request.kind(), true);
    }
    let synced = match durability::is_sync_owed() && (kind == CREATE || ABOUT_DATA.contains(&kind)) {
        true => durability::sync_owed(ABOUT_DATA.contains(&kind)),
        false => Ok(()),
    };
    if kind == CREATE {
        create_file::end_create();
        reclaim::end_create(SUCCESS);
    } else if kind == SET_INFO {
        end_set_info();
    } else if kind == FLUSH {
        durability::end_flush();
    } else if kind == LOCK {
        // SAFETY: `kind` is the type of the request's state.
        unsafe { locks::report_before_response(request) };
    }
    if let Err(error) = synced {
        // SAFETY: the function accepts any error number.
        return request.fail(unsafe { smbd::map_nt_error_from_unix(error) });
    }
    // SAFETY: the caller's arguments are passed through.
    unsafe { tevent::_tevent_req_done(request, location) }
}

/// Runs when Samba fails a request. If the request is a tree connect that the sidecar has refused, this
/// replaces `status` with the status for that refusal. If the request is a CREATE, this notes that the CREATE
/// has ended.
///
/// # Safety
///
/// The caller must meet the requirements of Samba's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn _tevent_req_nterror(
    request: tevent::Request,
    status: Status,
    location: *const c_char,
) -> bool {
    let kind = if status == SUCCESS { c"" } else { request.kind() };
    if kind == CREATE {
        create_file::end_create();
        reclaim::end_create(status);
    } else if kind == SET_INFO {
        end_set_info();
    } else if kind == LOCK && files::all(|files| !files.is_empty()) {
        // SAFETY: `kind` is the type of the request's state.
        unsafe { locks::report_before_response(request) };
    }
    end_without_module(kind, false);
    let has_shares = || tree_connect::any() || without_module::has_shares();
    let refusal = if kind == TREE_CONNECT { tree_connect::failed(has_shares()) } else { None };
    // SAFETY: the caller's arguments are passed through.
    unsafe { tevent::_tevent_req_nterror(request, refusal.unwrap_or(status), location) }
}

/// Tells the module `without_module` that a tree connect or an IOCTL has ended. IOCTLs are included because
/// Samba connects to a share temporarily to answer the IOCTL that asks for a DFS referral.
fn end_without_module(kind: &CStr, has_succeeded: bool) {
    if kind == IOCTL {
        tree_connect::forget_refusal();
    }
    if kind == IOCTL || kind == TREE_CONNECT {
        without_module::end_request(has_succeeded && kind == TREE_CONNECT);
    }
}

/// A durable open that is the target of a SET_INFO, or whose state the SET_INFO has changed.
struct AffectedOpen {
    fsp: Fsp<'static>,
    id: u32,
    before: HandleState,
    state: HandleState,
}

/// Finishes a SET_INFO. Its changes are synced to the storage and committed to the cluster in parallel. For a
/// dirty open, both the sync and the commit may be postponed.
fn end_set_info() {
    let affected = affected_opens();
    let mut changed_files = Vec::from_iter(files::RENAMED.take());
    let mut after_sync = Vec::new();
    for open in affected.iter().filter(|open| open.state != open.before) {
        let file = open.fsp.file_id();
        // Never postpone the report if the handle had delete-on-close set before this SET_INFO, because the
        // client may just have cleared that flag. Until the cluster knows that the flag is cleared, a
        // failover would delete the file, even if the open is dirty.
        let is_postponed = !open.before.has_marked_file
            && !sticky_time::must_be_reported(open.fsp)
            && files::only_open(file).is_some()
            && deferred::postpone_handle(open.id, file.key(), open.state);
        match is_postponed {
            true => changed_files.push(file),
            false => after_sync.push(Request::Handle { open: open.id, state: open.state }),
        }
    }
    // `sync_owed` also sends the postponed reports. Its result can be ignored, because it saves any error for
    // the next FLUSH or CLOSE.
    let _ = durability::sync_owed(false);
    for file in changed_files.into_iter().filter(|file| !files::is_announced_dirty(*file)) {
        deferred::send_for(&file.key());
    }
    for open in affected.iter().filter(|open| sticky_time::must_be_reported(open.fsp)) {
        sticky_time::report(open.fsp);
    }
    for request in after_sync {
        connection::ask(&request);
    }
}

/// Returns the opens that the current SET_INFO affects. Also saves the current handle state of each open in
/// its `reported` field.
///
/// A changed file position is reported only for the handle that the SET_INFO targets. A READ moves the
/// position too, but a commit for each READ would be too slow.
fn affected_opens() -> Vec<AffectedOpen> {
    let examined = EXAMINED.take();
    files::all(|files| {
        let opens = files.values_mut().flat_map(|file| &mut file.opens);
        let affected = opens.filter_map(|open| {
            let is_named = examined == Some(open.fsp);
            let now = files::handle_state(open.fsp);
            let position = if is_named { now.position } else { open.reported.position };
            let state = HandleState { position, ..now };
            let before = std::mem::replace(&mut open.reported, state);
            (is_named || before != state).then_some(AffectedOpen {
                fsp: open.fsp,
                id: open.id,
                before,
                state,
            })
        });
        affected.collect()
    })
}
