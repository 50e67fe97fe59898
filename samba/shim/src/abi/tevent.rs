//! libtevent and libtalloc, whose ABI is stable: Samba's asynchronous requests, timers and memory.
//!
//! Freeing a talloc allocation also frees all its children. Samba cancels a request in this way, so the
//! request's callback may never run.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr::{self, NonNull};
use std::time::{Duration, SystemTime};

use shim_core::RequestId;

use super::kept::{self, Type, keep};
use super::status::Status;
use super::{Opaque, real};

/// The string that this library passes as the name and the source location of its allocations. It appears in
/// Samba's reports.
const OWN: &CStr = c"holdfast";
const NAME: *const c_char = OWN.as_ptr();

/// A `struct tevent_context`: an event loop.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Events(NonNull<c_void>);

/// A `struct tevent_req`, which Samba may have freed.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct RawRequest(NonNull<c_void>);

/// A request that the shim remembers. Once Samba has freed it, its methods do nothing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Request(pub(crate) RequestId);

/// A talloc stack frame. Dropping it frees everything allocated in it. Frames must be dropped in the reverse
/// order of their creation.
pub(crate) struct Frame(Opaque);

/// A `struct tevent_fd`. Dropping it removes it from its event loop.
pub(crate) struct Watch(NonNull<c_void>);

type TimerHandler = extern "C" fn(Opaque, Opaque, libc::timeval, Opaque);
type DescriptorHandler = extern "C" fn(Opaque, Opaque, u16, Opaque);

real! {
    fn _tevent_req_done(req: RawRequest, location: *const c_char) -> ();
    fn _tevent_req_nterror(req: RawRequest, status: Status, location: *const c_char) -> bool;
    fn _tevent_req_create(
        parent: Opaque, state: *mut Opaque, len: usize, name: *const c_char, location: *const c_char
    ) -> Option<RawRequest>;
    fn __tevent_req_create(
        parent: Opaque, state: *mut Opaque, len: usize, name: *const c_char, function: *const c_char,
        location: *const c_char
    ) -> Option<RawRequest>, if |_| false;
    fn tevent_req_post(req: RawRequest, events: Events) -> RawRequest;
    fn tevent_req_defer_callback(req: RawRequest, events: Events) -> ();
    fn tevent_req_is_in_progress(req: RawRequest) -> bool;
    fn _tevent_req_data(req: RawRequest) -> Opaque;
    fn _tevent_req_callback_data(req: RawRequest) -> Opaque;
    fn tevent_req_set_callback(req: RawRequest, callback: extern "C" fn(RawRequest), data: Opaque) -> ();
    fn _tevent_add_timer(
        events: Events, parent: Opaque, at: libc::timeval, handler: TimerHandler, data: Opaque,
        name: *const c_char, location: *const c_char
    ) -> Opaque;
    fn _tevent_add_fd(
        events: Events, parent: Opaque, descriptor: c_int, flags: u16, handler: DescriptorHandler,
        data: Opaque, name: *const c_char, location: *const c_char
    ) -> Opaque;
    fn global_event_context() -> Option<Events>;
    fn talloc_get_name(memory: Opaque) -> *const c_char;
    fn talloc_parent(memory: Opaque) -> Opaque;
    fn talloc_get_size(memory: Opaque) -> usize;
    fn _talloc_stackframe(location: *const c_char) -> Opaque;
    fn _talloc_free(memory: Opaque, location: *const c_char) -> c_int;
}

impl Events {
    /// Returns the event loop in which `smbd` serves its client, or `None` if this Samba lacks a symbol that
    /// [`Self::after`] needs.
    pub(crate) fn main() -> Option<Self> {
        if !global_event_context::SYMBOL.exists() || !_talloc_stackframe::SYMBOL.exists() {
            return None;
        }
        // SAFETY: the function takes no arguments.
        unsafe { global_event_context() }
    }

    /// Calls `action` whenever `descriptor` is readable. The caller must keep `descriptor` open until it
    /// drops the result. Returns `None` if there is not enough memory.
    pub(crate) fn when_readable(self, descriptor: c_int, action: fn()) -> Option<Watch> {
        /// TEVENT_FD_READ.
        const READ: u16 = 1;
        self.watch(descriptor, READ, action)
    }

    /// Like [`Self::when_readable`], for a descriptor that is writable.
    pub(crate) fn when_writable(self, descriptor: c_int, action: fn()) -> Option<Watch> {
        /// TEVENT_FD_WRITE.
        const WRITE: u16 = 2;
        self.watch(descriptor, WRITE, action)
    }

    fn watch(self, descriptor: c_int, flags: u16, action: fn()) -> Option<Watch> {
        extern "C" fn handler(_: Opaque, _: Opaque, _: u16, action: Opaque) {
            let _frame = Frame::new();
            // SAFETY: the pointer was cast from a `fn()` below.
            unsafe { std::mem::transmute::<Opaque, fn()>(action)() };
        }
        let parent = self.0.as_ptr();
        // SAFETY: the loop exists, and owns the event.
        let event =
            unsafe { _tevent_add_fd(self, parent, descriptor, flags, handler, action as Opaque, NAME, NAME) };
        NonNull::new(event).map(Watch)
    }

    /// Calls `action` once, after `delay`. Returns false if there is not enough memory.
    pub(crate) fn after(self, delay: Duration, action: fn()) -> bool {
        extern "C" fn handler(_: Opaque, _: Opaque, _: libc::timeval, action: Opaque) {
            let _frame = Frame::new();
            // SAFETY: the pointer was cast from a `fn()` below.
            unsafe { std::mem::transmute::<Opaque, fn()>(action)() };
        }
        let at = (SystemTime::now() + delay).duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let at = libc::timeval { tv_sec: at.as_secs().cast_signed(), tv_usec: at.subsec_micros().into() };
        // SAFETY: the event loop exists. It frees the timer after it has called `handler`.
        !unsafe { _tevent_add_timer(self, self.0.as_ptr(), at, handler, action as Opaque, NAME, NAME) }
            .is_null()
    }
}

/// Each unsafe method requires that the request exists.
impl RawRequest {
    /// Creates a request with this state. Returns `None` if there is not enough memory.
    ///
    /// # Safety
    ///
    /// `parent` is null or a talloc allocation.
    pub(crate) unsafe fn new<State: Copy>(parent: Opaque, state: State) -> Option<Self> {
        let mut memory = ptr::null_mut();
        // SAFETY: talloc returns memory of this length, with the alignment of malloc.
        unsafe {
            let request = _tevent_req_create(parent, &raw mut memory, size_of::<State>(), NAME, NAME)?;
            memory.cast::<State>().write(state);
            Some(request)
        }
    }

    /// The request as a parent for talloc.
    pub(crate) fn as_parent(self) -> Opaque {
        self.0.as_ptr()
    }

    /// The address of the request's state. Null once its result has been received.
    pub(crate) unsafe fn state<State>(self) -> *mut State {
        // SAFETY: the request exists.
        unsafe { _tevent_req_data(self) }.cast()
    }

    /// The C type of the request's state, such as `struct smbd_smb2_write_state`.
    pub(crate) unsafe fn type_name(self) -> &'static CStr {
        // SAFETY: the request exists. libtevent uses a string constant as the talloc name of the state.
        unsafe {
            let state = self.state::<c_void>();
            if state.is_null() { c"" } else { CStr::from_ptr(talloc_get_name(state)) }
        }
    }

    /// Attaches `value` to the request, so that it is dropped when the request is freed.
    pub(crate) unsafe fn keep<T: 'static>(self, value: T) -> NonNull<T> {
        // SAFETY: the request exists.
        unsafe { keep(self.as_parent(), value) }
    }

    /// Calls `action` when the request is done. If the request is freed first, `action` is dropped.
    pub(crate) unsafe fn then<F: FnOnce(Self) + 'static>(self, action: F) {
        extern "C" fn callback<F: FnOnce(RawRequest)>(request: RawRequest) {
            // SAFETY: the code below has set the request's callback data to an `Option<F>`, which lives as
            // long as the request.
            let action = unsafe { (*_tevent_req_callback_data(request).cast::<Option<F>>()).take() };
            if let Some(action) = action {
                action(request);
            }
        }
        // SAFETY: the request exists.
        unsafe { tevent_req_set_callback(self, callback::<F>, self.keep(Some(action)).as_ptr().cast()) };
    }

    /// Makes the request one that can be remembered.
    pub(crate) unsafe fn kept(self) -> Request {
        // SAFETY: the request exists.
        Request(RequestId(unsafe { kept::id_of(self.0, Type::Request) }))
    }

    /// Frees the request and its talloc children.
    pub(crate) unsafe fn free(self) {
        // SAFETY: the request exists.
        unsafe { _talloc_free(self.as_parent(), NAME) };
    }
}

impl Request {
    /// The remembered requests among the talloc ancestors of `memory`, the nearest first.
    ///
    /// # Safety
    ///
    /// `memory` is null or a talloc allocation, and nothing is freed while the result is used.
    pub(crate) unsafe fn above(memory: Opaque) -> impl Iterator<Item = Self> {
        // SAFETY: the caller upholds this function's safety contract.
        let parent = |memory: &NonNull<c_void>| NonNull::new(unsafe { talloc_parent(memory.as_ptr()) });
        let ancestors = std::iter::successors(NonNull::new(memory), parent);
        ancestors
            .filter_map(|memory| Some(Self(RequestId(kept::known_at(memory.addr().get(), Type::Request)?))))
    }

    pub(crate) fn raw(self) -> Option<RawRequest> {
        kept::resolve(self.0.0, Type::Request).map(RawRequest)
    }

    /// See [`RawRequest::type_name`].
    pub(crate) fn type_name(self) -> &'static CStr {
        // SAFETY: the request exists.
        self.raw().map_or(c"", |raw| unsafe { raw.type_name() })
    }

    /// Whether [`RawRequest::new`] has made it.
    pub(crate) fn is_of_shim(self) -> bool {
        self.type_name() == OWN
    }

    pub(crate) fn is_in_progress(self) -> bool {
        // SAFETY: the request exists.
        self.raw().is_some_and(|raw| unsafe { tevent_req_is_in_progress(raw) })
    }

    /// Whether the function that made the request has returned it to a caller that waits for it.
    pub(crate) fn has_callback(self) -> bool {
        // SAFETY: the request exists.
        self.raw().is_some_and(|raw| !unsafe { _tevent_req_callback_data(raw) }.is_null())
    }

    /// The word with this index in the request's state, if the state is so long.
    pub(crate) fn word(self, at: usize) -> Option<Opaque> {
        // SAFETY: the state is null or a talloc allocation, which libtevent has filled with zeros.
        unsafe {
            let state = self.raw()?.state::<Opaque>();
            (at < talloc_get_size(state.cast()) / size_of::<Opaque>()).then(|| state.add(at).read())
        }
    }

    /// Completes the request with a status. Its callback runs in the event loop, so nothing is freed yet.
    pub(crate) fn complete_later(self, status: Status) {
        if let Some((raw, events)) = self.raw().zip(Events::main()) {
            // SAFETY: the request and the loop exist, and the callback does not run.
            unsafe {
                tevent_req_defer_callback(raw, events);
                self.complete(status);
            }
        }
    }

    /// Completes the request with a status, and runs its callback.
    ///
    /// # Safety
    ///
    /// The callback may free any handle or tree connect, so the caller uses none afterwards.
    pub(crate) unsafe fn complete(self, status: Status) {
        let Some(raw) = self.raw() else { return };
        // SAFETY: the request exists.
        unsafe {
            if !_tevent_req_nterror(raw, status, NAME) {
                _tevent_req_done(raw, NAME);
            }
        }
    }

    /// Makes sure that the request's present callback never runs.
    pub(crate) fn abandon(self) {
        // SAFETY: the request exists.
        self.raw().into_iter().for_each(|raw| unsafe { raw.then(|_| ()) });
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        // SAFETY: this value owns the event. libtevent lets a handler free its own event.
        unsafe { _talloc_free(self.0.as_ptr(), NAME) };
    }
}

impl Frame {
    /// Pushes a frame. Samba's functions also allocate their temporary data in the newest frame.
    pub(crate) fn new() -> Self {
        // SAFETY: the string argument is NUL-terminated.
        Self(unsafe { _talloc_stackframe(NAME) })
    }

    pub(crate) fn as_parent(&self) -> Opaque {
        self.0
    }
}

impl Drop for Frame {
    fn drop(&mut self) {
        // SAFETY: this value owns the frame, and nothing else frees it.
        unsafe { _talloc_free(self.0, NAME) };
    }
}
