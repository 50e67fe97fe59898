//! Makes a response wait until the changes that it acknowledges or reveals are synced and reported.
//!
//! One SMB2 request may make many changes, and no VFS operation marks the end of the request. But Samba
//! completes each request through libtevent, and the type name of the request's state identifies the SMB2
//! command. So the shim interposes three functions of libtevent. For requests that do not concern the shim,
//! the interposed functions add only a few memory loads.
//!
//! Holding is the default, so a request that the shim does not recognise is slower, but safe:
//!
//! - No byte leaves while this process has a change that no response waits for ([`before_output`]).
//! - A response counts as revealing every file that the process has open. The exceptions are
//!   [`REVEAL_NOTHING`], and the requests for which the shim knows the files: [`ABOUT_FILES`] and [`NOTIFY`].

use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int};
use std::mem;
use std::rc::Rc;

use shim_core::{Errno, Wait};
use shim_protocol::{HandleState, Request};

use super::demand::{self, Outcome};
use super::driver::{self, Effects, hold_output};
use super::pending::{Hold, Response};
use super::{
    create_file, files, locks, lookups, previous_session, reclaim, sticky_time, tree_connect, without_module,
};
use crate::abi::smbd::{self, FileId, Fsp, Stat};
use crate::abi::status::{SUCCESS, Status};
use crate::abi::vfs::{self, Handle};
use crate::abi::{tevent, version};
use crate::connection::{self, client, deferred, outbox};
use crate::self_fence::{self, instance};

/// The statuses with which a working file system ends a listing or a file: NO_MORE_FILES and END_OF_FILE.
const ROUTINE: [Status; 2] = [0x8000_0006, 0xC000_0011];

/// The start of the type name of each SMB2 request.
const ANY_REQUEST: &[u8] = b"struct smbd_smb2_";

const TREE_CONNECT: &CStr = c"struct smbd_smb2_tree_connect_state";
const PREVIOUS_SESSION: &CStr = c"struct smb2srv_session_close_previous_state";
const SESSION_SETUP: &CStr = c"struct smbd_smb2_session_setup_state";
const CREATE: &CStr = c"struct smbd_smb2_create_state";
const CLOSE: &CStr = c"struct smbd_smb2_close_state";
const READ: &CStr = c"struct smbd_smb2_read_state";
const WRITE: &CStr = c"struct smbd_smb2_write_state";
const QUERY_INFO: &CStr = c"struct smbd_smb2_getinfo_state";
const QUERY_DIRECTORY: &CStr = c"struct smbd_smb2_query_directory_state";
const LOCK: &CStr = c"struct smbd_smb2_lock_state";
const IOCTL: &CStr = c"struct smbd_smb2_ioctl_state";
const NOTIFY: &CStr = c"struct smbd_smb2_notify_state";
const SET_INFO: &CStr = c"struct smbd_smb2_setinfo_state";

/// The requests that fail if a sync fails, because their responses tell the client whether its data are safe.
const ABOUT_DATA: [&CStr; 3] = [WRITE, IOCTL, CLOSE];

/// The requests for which the shim knows which files they have changed or could reveal.
const ABOUT_FILES: [&CStr; 8] = [CREATE, SET_INFO, READ, QUERY_INFO, QUERY_DIRECTORY, WRITE, IOCTL, CLOSE];

/// The requests whose responses tell nothing about the contents, metadata or names of files.
const REVEAL_NOTHING: [&CStr; 11] = [
    c"struct smbd_smb2_request_process_negprot_state",
    SESSION_SETUP,
    c"struct smbd_smb2_session_setup_wrap_state",
    TREE_CONNECT,
    // These two close files, and Samba frees no tree connect before their syncs have ended.
    c"struct smbd_smb2_tdis_state",
    c"struct smbd_smb2_logoff_state",
    // A FLUSH waits for its sync in the VFS, and a LOCK waits for its report.
    c"struct smbd_smb2_flush_state",
    LOCK,
    // A break, and its acknowledgements.
    c"struct smbd_smb2_break_state",
    c"struct smbd_smb2_lease_break_state",
    c"struct smbd_smb2_oplock_break_state",
];

thread_local! {
    /// The client handle on which Samba most recently called fstat. Samba calls fstat at the start of a
    /// SET_INFO or QUERY_INFO, so this identifies the handle that the request targets.
    static EXAMINED: Cell<Option<Fsp<'static>>> = const { Cell::new(None) };
    /// The request that Samba believes it has just completed, and that it is about to pass to
    /// `tevent_req_post`.
    static NOT_POSTED: Cell<Option<tevent::Request>> = const { Cell::new(None) };
}

/// Notes that Samba reads the metadata of a handle.
pub(super) unsafe extern "C" fn fstat(handle: Handle, fsp: Fsp, stat: *mut Stat) -> c_int {
    // SAFETY: the caller's arguments are passed through.
    let result = unsafe { vfs::smb_vfs_call_fstat(handle.next(), fsp, stat) };
    if result == 0 {
        // SAFETY: the successful call has filled in `stat`.
        let stat = unsafe { &*stat };
        super::storage_session::examine_mount(fsp, stat.device);
        lookups::examined(fsp, stat);
    }
    if !fsp.open().is_null() {
        // SAFETY: the kept handle is only compared, and never dereferenced.
        let fsp = unsafe { fsp.kept() };
        EXAMINED.set(Some(fsp));
    }
    reclaim::update_cookie(fsp);
    result
}

/// Runs when Samba completes a request. Starts the syncs that the response needs, and meanwhile reports any
/// new handle state to the cluster.
///
/// # Safety
///
/// The caller must meet the requirements of libtevent's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn _tevent_req_done(request: tevent::Request, location: *const c_char) {
    let is_protecting = create_file::is_in_progress() || reclaim::is_pending() || tree_connect::any();
    let kind = if is_protecting { request.kind() } else { c"" };
    if instance::current().is_some() && request.kind() == PREVIOUS_SESSION {
        previous_session::has_ended();
        if !tree_connect::any() {
            tree_connect::client_reconnects();
        }
    }
    if instance::current().is_some() && version::is_unknown() {
        end_without_module(request.kind(), true);
    }
    let response = begin_response(request, kind, true);
    if kind == CREATE {
        create_file::end_create();
        reclaim::end_create(SUCCESS);
    } else if let Some(response) = response.as_ref().filter(|_| kind == SET_INFO) {
        end_set_info(response);
    } else if kind == LOCK {
        // SAFETY: `kind` is the type of the request's state.
        unsafe { locks::report_before_response(request) };
    } else if kind == TREE_CONNECT {
        // SAFETY: `kind` is the type of the request's state.
        unsafe { super::negotiate::end_tree_connect(request) };
    }
    match response {
        Some(response) if ABOUT_DATA.contains(&kind) && response.waits() => return hold(request, response),
        Some(response) if ABOUT_DATA.contains(&kind) => return complete(request, response.error()),
        Some(response) => hold_output(response, true),
        None => {}
    }
    // SAFETY: the caller's arguments are passed through.
    unsafe { tevent::_tevent_req_done(request, location) }
}

/// Starts the syncs of the changes that a request has made or may have seen, and holds the output for the
/// latter. Returns the response that waits for the former, or `None` unless it is among [`ABOUT_FILES`].
fn begin_response(request: tevent::Request, kind: &CStr, has_succeeded: bool) -> Option<Rc<Response>> {
    if !ABOUT_FILES.contains(&kind) {
        if has_succeeded && kind.to_bytes().starts_with(ANY_REQUEST) && !REVEAL_NOTHING.contains(&kind) {
            hold_revealing(open_files(|file| kind != NOTIFY || file.is_directory()), &[]);
        }
        return None;
    }
    if has_succeeded {
        demand::note(Outcome::Served);
    }
    // Such a request stays incomplete until its response is released.
    let takes_error = has_succeeded && ABOUT_DATA.contains(&kind);
    let Effects { mut changed, mut revealed, written, response } = driver::effects(mem::take);
    driver::effects(|effects| effects.written = written);
    // The states of READ, WRITE and IOCTL have their handle among the first members in all versions.
    let handle = || request.first_words(4).find_map(|word| files::handle_at(word.addr()));
    let written = [WRITE, IOCTL].contains(&kind).then(handle).flatten();
    changed.extend(written.map(|(_, file)| file).filter(|file| driver::is_strict(*file)));
    written.into_iter().for_each(|(_, file)| driver::awaits_writes(file));
    if kind == READ {
        revealed.extend(handle().map_or_else(|| open_files(|_| has_succeeded), |(_, file)| vec![file]));
    } else if kind == QUERY_INFO {
        revealed
            .extend(EXAMINED.take().and_then(|fsp| files::handle_at(fsp.address())).map(|(_, file)| file));
    } else if kind == QUERY_DIRECTORY {
        revealed.extend(open_files(files::File::is_directory));
    }
    if kind == QUERY_DIRECTORY || !has_succeeded {
        revealed.extend(lookups::take().into_revealed());
    } else {
        lookups::prune();
    }
    let response = response
        .or_else(|| written.filter(|_| takes_error).map(|(fsp, _)| Response::through(fsp)))
        .unwrap_or_default();
    for &file in &changed {
        driver::feed(file, |machine| machine.responds(Rc::clone(&response), Wait::Clients, takes_error));
    }
    hold_revealing(revealed, &changed);
    Some(response)
}

fn open_files(is_wanted: impl Fn(&files::File) -> bool) -> Vec<FileId> {
    files::all(|all| all.iter().filter(|(_, known)| is_wanted(known)).map(|(file, _)| *file).collect())
}

/// Holds the output until the `revealed` files are synced. The current request has made the changes of those
/// that are also among `changed`.
fn hold_revealing(revealed: Vec<FileId>, changed: &[FileId]) {
    let revealing = Rc::default();
    for file in revealed {
        match changed.contains(&file) {
            true => {
                driver::feed(file, |machine| machine.responds(Rc::clone(&revealing), Wait::Clients, false))
            }
            false => driver::reveal(file, &revealing),
        }
    }
    hold_output(revealing, false);
}

/// Call this before bytes are written to `socket`. If it leads to the client, they wait for all changes that
/// no response waits for, because they may acknowledge these.
pub(super) fn before_output(socket: c_int) {
    if !driver::has_effects() || !client::is_channel(socket) {
        return;
    }
    let Effects { mut changed, revealed, written, response } = driver::effects(mem::take);
    changed.extend(written);
    let response = response.unwrap_or_default();
    for &file in &changed {
        driver::feed(file, |machine| machine.responds(Rc::clone(&response), Wait::Clients, false));
    }
    hold_revealing(revealed, &changed);
    hold_output(response, true);
}

/// Leaves a request incomplete until its response is released.
fn hold(request: tevent::Request, response: Rc<Response>) {
    let Some(hold) = Hold::request(request, complete) else { self_fence::end_process() };
    if !request.has_callback() {
        // Samba would otherwise send an interim response, and refuse the rest of a compound.
        // SAFETY: in all versions, the states of `ABOUT_DATA` begin with their `struct smbd_smb2_request`.
        request.first_words(1).for_each(|smb2| unsafe { smbd::smb2_request_set_async_internal(smb2, true) });
        NOT_POSTED.set(Some(request));
    }
    response.hold(hold);
}

fn complete(request: tevent::Request, error: Option<Errno>) {
    match error {
        // SAFETY: the function accepts any error number.
        Some(error) => request.fail(unsafe { smbd::map_nt_error_from_unix(error) }),
        None => request.done(),
    }
}

/// Samba calls this function for a request that it has completed at once. If the request is held instead, the
/// call must not run its callback.
///
/// # Safety
///
/// The caller must meet the requirements of libtevent's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn tevent_req_post(request: tevent::Request, events: tevent::Events) -> tevent::Request {
    // SAFETY: the caller's arguments are passed through.
    unsafe {
        let is_held = NOT_POSTED.get() == Some(request) && tevent::tevent_req_is_in_progress(request);
        if is_held { NOT_POSTED.take().unwrap_or(request) } else { tevent::tevent_req_post(request, events) }
    }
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
    // A request that fails may have made some of its changes.
    if let Some(response) = tree_connect::any().then(|| begin_response(request, kind, false)).flatten() {
        if kind == SET_INFO {
            end_set_info(&response);
        }
        hold_output(response, false);
    }
    if kind == CREATE {
        create_file::end_create();
        reclaim::end_create(status);
    } else if kind == LOCK && files::all(|files| !files.is_empty()) {
        // SAFETY: `kind` is the type of the request's state.
        unsafe { locks::report_before_response(request) };
    }
    if kind == SESSION_SETUP && instance::current().is_some() {
        demand::note(Outcome::LoggingOn);
    } else if ABOUT_FILES.contains(&kind) && !ROUTINE.contains(&status) {
        demand::note(Outcome::Failed);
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

/// Finishes a SET_INFO. Its changes are committed to the cluster while they are being synced. For a dirty
/// open, the commit may be postponed.
fn end_set_info(response: &Rc<Response>) {
    response.awaits_reports.set(true);
    let affected = affected_opens();
    let mut changed_files = Vec::from_iter(files::RENAMED.take());
    changed_files.extend(affected.iter().map(|open| open.fsp.file_id()));
    let mut requests = Vec::new();
    for open in affected.iter().filter(|open| open.state != open.before) {
        let file = open.fsp.file_id();
        // Never postpone the report if the handle had delete-on-close set before this SET_INFO, because the
        // client may just have cleared that flag. Until the cluster knows that the flag is cleared, a
        // failover would delete the file, even if the open is dirty.
        let is_postponed = !open.before.has_marked_file
            && !sticky_time::must_be_reported(open.fsp)
            && files::only_open(file).is_some()
            && deferred::postpone_handle(open.id, file.key(), open.state);
        if !is_postponed {
            requests.push((file.key(), Request::Handle { open: open.id, state: open.state }));
        }
    }
    for file in changed_files.iter().filter(|file| !files::is_announced_dirty(**file)) {
        deferred::send_for(&file.key());
    }
    for open in affected.iter().filter(|open| sticky_time::must_be_reported(open.fsp)) {
        sticky_time::report(open.fsp);
    }
    for (file, request) in requests {
        connection::tell(file, &request, drop);
    }
    changed_files.iter().for_each(|file| outbox::keep_for(&file.key(), Rc::clone(response)));
    // After a failover, the file is deleted unless a local program has saved it since. That can be told only
    // of a file at rest.
    let is_marked = |open: &&AffectedOpen| open.state.has_marked_file && !open.before.has_marked_file;
    for open in affected.iter().filter(is_marked) {
        let file = open.fsp.file_id();
        if files::with(file, |known| known.is_strict() && known.machine.needs_ticks()) == Some(true) {
            driver::settle(open.fsp);
            driver::feed(file, |machine| machine.responds(Rc::clone(response), Wait::Everything, false));
        }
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
