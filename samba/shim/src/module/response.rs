//! Tells the process what Samba looks at, and when it completes an SMB2 request.
//!
//! One SMB2 request may make many changes, and no VFS operation marks the end of the request. But Samba
//! completes each request through libtevent, so the shim interposes three of its functions. For requests that
//! do not concern the shim, they add only a few memory loads.

use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int};

use shim_core::{Event, Kind, Mode, Process, SmbRequest, Verdict};

use super::data::{driver, locks, requests};
use super::opens::{create_file, reclaim};
use super::shares::demand::{self, Outcome};
use super::shares::{negotiate, storage_session, tree_connect, without_module};
use super::workarounds::{previous_session, sticky_time};
use crate::abi::smbd::{self, Fsp, Stat};
use crate::abi::status::{SUCCESS, Status};
use crate::abi::tevent::{self, RawRequest, Request};
use crate::abi::version;
use crate::abi::vfs::{self, Handle};
use crate::self_fence::instance;

/// The statuses with which a working file system ends a listing or a file: NO_MORE_FILES and END_OF_FILE.
const ROUTINE: [Status; 2] = [0x8000_0006, 0xC000_0011];

const PREVIOUS_SESSION: &CStr = c"struct smb2srv_session_close_previous_state";

thread_local! {
    /// The request that Samba believes it has just completed, and that it is about to pass to
    /// `tevent_req_post`.
    static NOT_POSTED: Cell<Option<Request>> = const { Cell::new(None) };
}

/// Notes that Samba reads the metadata of a handle.
pub(super) unsafe extern "C" fn fstat(handle: Handle, fsp: Fsp, stat: *mut Stat) -> c_int {
    // SAFETY: the caller's arguments are passed through.
    let result = unsafe { vfs::smb_vfs_call_fstat(handle.next(), fsp, stat) };
    if result == 0 {
        // SAFETY: the successful call has filled in `stat`.
        let (conn, stat) = (fsp.conn(), unsafe { &*stat });
        storage_session::examine_mount(fsp, stat.device);
        if driver::mode_in(conn) == Mode::Strict && fsp.name().stream().is_none() {
            driver::run(Event::LookedAt {
                file: conn.file_id(stat),
                tree: conn.id(),
                name: fsp.name().path(),
            });
        }
    }
    if !fsp.open().is_null() {
        driver::run(Event::Examined(fsp.id()));
    }
    reclaim::update_cookie(fsp);
    result
}

/// Runs when Samba completes a request.
///
/// # Safety
///
/// The caller must meet the requirements of libtevent's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn _tevent_req_done(request: RawRequest, location: *const c_char) {
    // SAFETY: the request exists.
    let name = if instance::current().is_some() { unsafe { request.type_name() } } else { c"" };
    if name == PREVIOUS_SESSION {
        previous_session::has_ended();
        if !tree_connect::any() {
            tree_connect::client_reconnects();
        }
    }
    let kind = Kind::of(name);
    if kind.is_some() && version::is_unknown() {
        end_without_module(kind, true);
    }
    let is_protecting = || create_file::is_in_progress() || reclaim::is_pending() || tree_connect::any();
    // SAFETY: the request exists, and `kind` is the type of its state. The arguments are passed through.
    unsafe {
        let Some(kind) = kind.filter(|_| is_protecting()) else {
            return tevent::_tevent_req_done(request, location);
        };
        if kind.is_about_files() {
            demand::note(Outcome::Served);
        }
        let verdict = end_request(request, kind, SUCCESS);
        if kind == Kind::TreeConnect {
            negotiate::end_tree_connect(request);
        }
        match verdict {
            Some(Verdict::Waits) => leave_incomplete(request.kept()),
            Some(Verdict::Fails(error)) => request.kept().complete(smbd::map_nt_error_from_unix(error)),
            _ => tevent::_tevent_req_done(request, location),
        }
    }
}

/// # Safety
///
/// The request exists, and `kind` is the type of its state.
unsafe fn end_request(request: RawRequest, kind: Kind, status: Status) -> Option<Verdict> {
    // SAFETY: the caller upholds this function's safety contract.
    let kept = unsafe { request.kept() };
    let sticky = if kind == Kind::SetInfo { driver::query(Process::sticky_handles) } else { Vec::new() };
    let verdict = driver::run(Event::Completes {
        id: kept.0,
        request: requests::describe(kept).unwrap_or(SmbRequest { kind, handle: None }),
        has_succeeded: status == SUCCESS,
        sticky_times: sticky.into_iter().filter_map(sticky_time::of).collect(),
    });
    if kind == Kind::Create {
        create_file::end_create();
        reclaim::end_create(status);
    } else if kind == Kind::Lock && tree_connect::any() {
        // SAFETY: the caller upholds this function's safety contract.
        unsafe { locks::report_before_response(request) };
    }
    verdict
}

/// # Safety
///
/// The request is a WRITE, an IOCTL or a CLOSE.
unsafe fn leave_incomplete(request: Request) {
    if !request.has_callback() {
        // Samba would otherwise send an interim response, and refuse the rest of a compound.
        // SAFETY: in all versions, these states begin with their `struct smbd_smb2_request`.
        request
            .word(0)
            .into_iter()
            .for_each(|smb2| unsafe { smbd::smb2_request_set_async_internal(smb2, true) });
        NOT_POSTED.set(Some(request));
    }
}

/// Samba calls this function for a request that it has completed at once. If the request is held instead, the
/// call must not run its callback.
///
/// # Safety
///
/// The caller must meet the requirements of libtevent's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn tevent_req_post(request: RawRequest, events: tevent::Events) -> RawRequest {
    if NOT_POSTED.get().is_some_and(|held| held.raw() == Some(request) && held.is_in_progress()) {
        NOT_POSTED.set(None);
        return request;
    }
    // SAFETY: the caller's arguments are passed through.
    unsafe { tevent::tevent_req_post(request, events) }
}

/// Runs when Samba fails a request. If the request is a tree connect that the sidecar has refused, this
/// replaces `status` with the status for that refusal.
///
/// # Safety
///
/// The caller must meet the requirements of Samba's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn _tevent_req_nterror(
    request: RawRequest,
    status: Status,
    location: *const c_char,
) -> bool {
    // SAFETY: the request exists.
    let kind = (status != SUCCESS && instance::current().is_some())
        .then(|| Kind::of(unsafe { request.type_name() }))
        .flatten();
    if let Some(kind) = kind.filter(|kind| *kind == Kind::Create || tree_connect::any()) {
        // SAFETY: the request exists, and `kind` is the type of its state.
        unsafe { end_request(request, kind, status) };
    }
    if kind == Some(Kind::SessionSetup) {
        demand::note(Outcome::LoggingOn);
    } else if kind.is_some_and(Kind::is_about_files) && !ROUTINE.contains(&status) {
        demand::note(Outcome::Failed);
    }
    end_without_module(kind, false);
    let has_shares = || tree_connect::any() || without_module::has_shares();
    let refusal = if kind == Some(Kind::TreeConnect) { tree_connect::failed(has_shares()) } else { None };
    // SAFETY: the caller's arguments are passed through.
    unsafe { tevent::_tevent_req_nterror(request, refusal.unwrap_or(status), location) }
}

/// Tells the module `without_module` that a tree connect or an IOCTL has ended. IOCTLs are included because
/// Samba connects to a share temporarily to answer the IOCTL that asks for a DFS referral.
fn end_without_module(kind: Option<Kind>, has_succeeded: bool) {
    if kind == Some(Kind::Ioctl) {
        tree_connect::forget_refusal();
    }
    if kind == Some(Kind::Ioctl) || kind == Some(Kind::TreeConnect) {
        without_module::end_request(has_succeeded && kind == Some(Kind::TreeConnect));
    }
}
