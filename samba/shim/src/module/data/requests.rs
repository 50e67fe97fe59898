//! Follows the SMB2 request on which Samba works, and completes the requests that have been held.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ffi::{CStr, c_char};
use std::mem::ManuallyDrop;
use std::time::Duration;

use shim_core::{Errno, Kind, SmbRequest};

use crate::abi::Opaque;
use crate::abi::smbd::{self, Fsp};
use crate::abi::status::SUCCESS;
use crate::abi::tevent::{self, Events, RawRequest, Request};
use crate::abi::vfs::AioState;
use crate::module::shares::tree_connect;
use crate::self_fence;

/// The state of an asynchronous operation of the shim's module.
#[derive(Clone, Copy, Default)]
pub(crate) struct Outcome {
    /// The return value of the operation, which is -1 after an error.
    pub(crate) result: isize,
    pub(crate) aio: AioState,
    /// The SMB2 request that it belongs to.
    pub(crate) of: Option<Request>,
}

/// Why Samba may be working on a request.
#[derive(Clone, Copy)]
enum Current {
    /// It has made the request last. That holds until the function that made it has returned.
    Made(Request),
    /// The shim is calling it back with the result of a write or a sync.
    Resumed(Request),
}

thread_local! {
    static CURRENT: Cell<Option<Current>> = const { Cell::new(None) };
    /// The operations that the event loop has yet to complete.
    static DUE: ManuallyDrop<RefCell<VecDeque<Request>>> = ManuallyDrop::default();
}

/// The request on which Samba certainly works. In most callbacks of its event loop, that is not known.
pub(crate) fn current() -> Option<Request> {
    let request = match CURRENT.get()? {
        Current::Made(request) if request.has_callback() => return None,
        Current::Made(request) | Current::Resumed(request) => request,
    };
    request.is_in_progress().then_some(request)
}

/// The request of an asynchronous operation with this talloc parent.
///
/// # Safety
///
/// `parent` is null or a talloc allocation.
pub(crate) unsafe fn of_operation(parent: Opaque) -> Option<Request> {
    // SAFETY: the caller upholds this function's safety contract.
    current()
        .or_else(|| unsafe { Request::above(parent) }.find(|request| Kind::of(request.type_name()).is_some()))
}

pub(crate) fn describe(request: Request) -> Option<SmbRequest> {
    let kind = Kind::of(request.type_name())?;
    // In all known versions, these states have their handle among the first members.
    let words = if matches!(kind, Kind::Read | Kind::Write | Kind::Ioctl) { 0..4 } else { 0..0 };
    let handle = words.filter_map(|at| request.word(at)).find_map(|word| Fsp::id_at(word.addr()));
    Some(SmbRequest { kind, handle })
}

/// # Safety
///
/// `request` exists, and `name` is a C string.
unsafe fn note_made(request: Option<RawRequest>, name: *const c_char) {
    // SAFETY: the caller upholds this function's safety contract.
    unsafe {
        if let Some(request) = request
            && tree_connect::any()
            && Kind::of(CStr::from_ptr(name)).is_some_and(Kind::is_about_files)
        {
            CURRENT.set(Some(Current::Made(request.kept())));
        }
    }
}

/// Runs when Samba begins a request, with libtevent before 0.15.
///
/// # Safety
///
/// The caller must meet the requirements of libtevent's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn _tevent_req_create(
    parent: Opaque,
    state: *mut Opaque,
    len: usize,
    name: *const c_char,
    location: *const c_char,
) -> Option<RawRequest> {
    // SAFETY: the caller's arguments are passed through.
    unsafe {
        let request = tevent::_tevent_req_create(parent, state, len, name, location);
        note_made(request, name);
        request
    }
}

/// Like [`_tevent_req_create`], since libtevent 0.15.
///
/// # Safety
///
/// The caller must meet the requirements of libtevent's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn __tevent_req_create(
    parent: Opaque,
    state: *mut Opaque,
    len: usize,
    name: *const c_char,
    function: *const c_char,
    location: *const c_char,
) -> Option<RawRequest> {
    // SAFETY: the caller's arguments are passed through.
    unsafe {
        let request = tevent::__tevent_req_create(parent, state, len, name, function, location);
        note_made(request, name);
        request
    }
}

/// Sets the result of an operation of the shim's module.
///
/// # Safety
///
/// The state of `request` is an [`Outcome`].
pub(crate) unsafe fn edit_outcome(request: Request, edit: impl FnOnce(&mut Outcome)) {
    // SAFETY: the caller upholds this function's safety contract.
    request.raw().and_then(|raw| unsafe { raw.state::<Outcome>().as_mut() }).map(edit);
}

/// Completes an operation of the shim's module.
///
/// # Safety
///
/// Its state is an [`Outcome`]. See also [`Request::complete`].
pub(crate) unsafe fn resume(operation: Request) {
    let mut of = None;
    // SAFETY: the caller upholds this function's safety contract.
    unsafe {
        edit_outcome(operation, |outcome| of = outcome.of);
        let before = CURRENT.replace(of.map(Current::Resumed));
        operation.complete(SUCCESS);
        CURRENT.set(before);
    }
}

/// Completes a held request of SMB2, or an operation of the shim's module. Samba must not go on with it while
/// it is in the middle of another.
pub(crate) fn complete_later(request: Request, error: Option<Errno>) {
    fn resume_due() {
        // SAFETY: the only requests of the shim that are held have this state. Nothing is borrowed here.
        DUE.with(|due| due.borrow_mut().pop_front())
            .into_iter()
            .for_each(|operation| unsafe { resume(operation) });
    }
    if !request.is_of_shim() {
        // SAFETY: the function accepts any error number.
        return request
            .complete_later(error.map_or(SUCCESS, |error| unsafe { smbd::map_nt_error_from_unix(error) }));
    }
    if let Some(error) = error {
        // SAFETY: as above.
        unsafe { edit_outcome(request, |outcome| (outcome.result, outcome.aio.error) = (-1, error)) };
    }
    DUE.with(|due| due.borrow_mut().push_back(request));
    if !Events::main().is_some_and(|events| events.after(Duration::ZERO, resume_due)) {
        self_fence::end_process();
    }
}

/// Makes the request of an operation of the shim's module.
///
/// # Safety
///
/// `parent` is null or a talloc allocation.
pub(crate) unsafe fn new_operation(parent: Opaque) -> Option<(RawRequest, Request)> {
    // SAFETY: the caller upholds this function's safety contract.
    unsafe {
        let raw = RawRequest::new(parent, Outcome { of: of_operation(parent), ..Outcome::default() })?;
        Some((raw, raw.kept()))
    }
}
