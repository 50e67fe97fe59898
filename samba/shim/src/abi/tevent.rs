//! libtevent and libtalloc, whose ABI is stable: Samba's asynchronous requests, timers and memory.
//!
//! Freeing a talloc allocation also frees all its children. Samba cancels a request in this way, so the
//! request's callback may never run.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr::{self, NonNull};
use std::time::{Duration, SystemTime};

use super::status::Status;
use super::{Opaque, real};

/// The string that this library passes as the name and the source location of its allocations. It appears in
/// Samba's reports.
const NAME: *const c_char = c"holdfast".as_ptr();

/// A `struct tevent_context`: an event loop.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Events(NonNull<c_void>);

/// A `struct tevent_req` that is not freed yet.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Request(NonNull<c_void>);

/// A talloc stack frame. Dropping it frees everything allocated in it. Frames must be dropped in the reverse
/// order of their creation.
pub(crate) struct Frame(Opaque);

/// A `struct tevent_fd`. Dropping it removes it from its event loop.
pub(crate) struct Watch(NonNull<c_void>);

type TimerHandler = extern "C" fn(Opaque, Opaque, libc::timeval, Opaque);
type DescriptorHandler = extern "C" fn(Opaque, Opaque, u16, Opaque);

real! {
    fn _tevent_req_done(req: Request, location: *const c_char) -> ();
    fn _tevent_req_nterror(req: Request, status: Status, location: *const c_char) -> bool;
    fn _tevent_req_create(
        parent: Opaque, state: *mut Opaque, len: usize, name: *const c_char, location: *const c_char
    ) -> Option<Request>;
    fn tevent_req_post(req: Request, events: Events) -> Request;
    fn tevent_req_defer_callback(req: Request, events: Events) -> ();
    fn tevent_req_is_in_progress(req: Request) -> bool;
    fn _tevent_req_data(req: Request) -> Opaque;
    fn _tevent_req_callback_data(req: Request) -> Opaque;
    fn tevent_req_set_callback(req: Request, callback: extern "C" fn(Request), data: Opaque) -> ();
    fn _tevent_add_timer(
        events: Events, parent: Opaque, at: libc::timeval, handler: TimerHandler, data: Opaque,
        name: *const c_char, location: *const c_char
    ) -> Opaque;
    fn _tevent_add_fd(
        events: Events, parent: Opaque, descriptor: c_int, flags: u16, handler: DescriptorHandler,
        data: Opaque, name: *const c_char, location: *const c_char
    ) -> Opaque;
    fn global_event_context() -> Option<Events>;
    fn talloc_named_const(parent: Opaque, len: usize, name: *const c_char) -> Opaque;
    fn talloc_get_name(memory: Opaque) -> *const c_char;
    fn talloc_get_size(memory: Opaque) -> usize;
    fn _talloc_set_destructor(memory: Opaque, destructor: extern "C" fn(Opaque) -> c_int) -> ();
    fn _talloc_stackframe(location: *const c_char) -> Opaque;
    fn _talloc_free(memory: Opaque, location: *const c_char) -> c_int;
}

/// Moves `value` into a talloc child of `parent`, so that it is dropped when `parent` is freed. Returns the
/// value's new address, or `None` if there is not enough memory.
///
/// # Safety
///
/// `parent` is a talloc allocation.
pub(super) unsafe fn keep<T>(parent: Opaque, value: T) -> Option<NonNull<T>> {
    extern "C" fn destructor<T>(memory: Opaque) -> c_int {
        // SAFETY: `keep` has written the value, and talloc calls this destructor once.
        unsafe { memory.cast::<T>().drop_in_place() };
        0
    }
    // SAFETY: talloc returns memory of this length, with the alignment of malloc.
    unsafe {
        let memory = NonNull::new(talloc_named_const(parent, size_of::<T>(), NAME))?;
        memory.cast::<T>().write(value);
        _talloc_set_destructor(memory.as_ptr(), destructor::<T>);
        Some(memory.cast())
    }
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

impl Request {
    /// Creates a request with this state, as a talloc child of `parent`, which may be null. Returns `None` if
    /// there is not enough memory.
    pub(crate) fn new<State: Copy>(parent: Opaque, state: State) -> Option<Self> {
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

    /// The address of the request's state.
    pub(crate) fn state<State>(self) -> *mut State {
        // SAFETY: the request exists.
        unsafe { _tevent_req_data(self) }.cast()
    }

    /// The C type of the request's state, such as `struct smbd_smb2_write_state`. The type identifies the
    /// operation.
    pub(crate) fn kind(self) -> &'static CStr {
        let state = self.state::<c_void>();
        // SAFETY: libtevent uses a string constant as the talloc name of the state.
        if state.is_null() { c"" } else { unsafe { CStr::from_ptr(talloc_get_name(state)) } }
    }

    /// Attaches `value` to the request, so that it is dropped when the request is freed. See [`keep`].
    pub(crate) fn keep<T>(self, value: T) -> Option<NonNull<T>> {
        // SAFETY: the request exists.
        unsafe { keep(self.as_parent(), value) }
    }

    /// Calls `action` when the request is done. If the request is freed first, `action` is dropped. Returns
    /// `None` if there is not enough memory.
    pub(crate) fn then<F: FnOnce(Self) + 'static>(self, action: F) -> Option<()> {
        extern "C" fn callback<F: FnOnce(Request)>(request: Request) {
            // SAFETY: the code below has set the request's callback data to an `Option<F>`, which lives as
            // long as the request.
            let action = unsafe { (*_tevent_req_callback_data(request).cast::<Option<F>>()).take() };
            if let Some(action) = action {
                action(request);
            }
        }
        let action = self.keep(Some(action))?;
        // SAFETY: the request exists.
        unsafe { tevent_req_set_callback(self, callback::<F>, action.as_ptr().cast()) };
        Some(())
    }

    /// Completes the request and calls its callback, which usually frees the request.
    pub(crate) fn done(self) {
        // SAFETY: the request exists.
        unsafe { _tevent_req_done(self, NAME) }
    }

    /// Makes the event loop run the request's callback, instead of the call that completes the request.
    pub(crate) fn defer_callback(self, events: Events) {
        // SAFETY: the request and the loop exist.
        unsafe { tevent_req_defer_callback(self, events) }
    }

    /// Whether the function that made the request has returned it to a caller that waits for it.
    pub(crate) fn has_callback(self) -> bool {
        // SAFETY: the request exists.
        !unsafe { _tevent_req_callback_data(self) }.is_null()
    }

    /// The first `count` words of the request's state, or fewer if the state is shorter.
    pub(crate) fn first_words(self, count: usize) -> impl Iterator<Item = Opaque> {
        let state = self.state::<Opaque>();
        // SAFETY: the state is a talloc allocation, which libtevent has filled with zeros.
        let count = count.min(unsafe { talloc_get_size(state.cast()) } / size_of::<Opaque>());
        // SAFETY: these words are within the state.
        (0..count).map(move |at| unsafe { state.add(at).read() })
    }

    /// Completes the request with an error.
    pub(crate) fn fail(self, status: Status) {
        // SAFETY: the request exists.
        unsafe { _tevent_req_nterror(self, status, NAME) };
    }

    /// Frees the request and its talloc children.
    ///
    /// # Safety
    ///
    /// Neither the request nor any of its talloc children is used afterwards.
    pub(crate) unsafe fn free(self) {
        // SAFETY: the caller upholds this function's safety contract.
        unsafe { _talloc_free(self.as_parent(), NAME) };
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
