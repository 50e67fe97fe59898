//! A response that waits for the syncs of one or more files, and for the commits of reports about them.
//!
//! The state machine of each file, and then its last report, has a reference to the [`Response`]. When the
//! last reference is dropped, the response goes out. It is held in one of two ways:
//!
//! | [`Hold`] | for | after a failed sync |
//! |---|---|---|
//! | the request stays incomplete | WRITE, FLUSH, IOCTL, CLOSE | the client gets the error |
//! | the [output](super::output) is held | all other requests | the connection is reset |

use std::cell::{Cell, RefCell};
use std::mem::ManuallyDrop;
use std::rc::{Rc, Weak};

use shim_core::Errno;

use super::output::{self, Barrier};
use crate::abi::smbd::{Conn, Fsp};
use crate::abi::tevent::{Events, Request};
use crate::connection::client;

#[derive(Default)]
pub(super) struct Response {
    /// The handle of the request. Samba may have freed it.
    handle: Option<Fsp<'static>>,
    /// The tree connect in which the request has closed a handle.
    closes_in: Cell<Option<Conn<'static>>>,
    error: Cell<Option<Errno>>,
    /// Whether the response also waits for the commits of the reports about its files.
    pub(super) awaits_reports: Cell<bool>,
    hold: RefCell<Option<Hold>>,
}

pub(super) enum Hold {
    /// `complete` completes the request, unless Samba has freed it. Samba does that when it loses the client.
    Request { request: Request, exists: Weak<()>, complete: fn(Request, Option<Errno>) },
    /// `acknowledges` is false if the output only reveals the changes of other requests.
    Output { _barrier: Barrier, acknowledges: bool },
}

/// The tree connect of a held CLOSE, its request, and whether that request exists.
type HeldClose = (Conn<'static>, Request, Weak<()>);

thread_local! {
    /// The CLOSE requests that were held.
    static CLOSES: ManuallyDrop<RefCell<Vec<HeldClose>>> = ManuallyDrop::default();
}

/// Call this when Samba ends a tree connect. A client's TREE_DISCONNECT waits for all requests, but
/// `smbcontrol close-share` does not. Samba would use the freed tree connect for the response to a held
/// CLOSE. So such a request never ends, and the client loses its connection instead.
pub(super) fn abandon_closes_in(conn: Conn) {
    let closes = CLOSES.with(|all| Vec::from_iter(all.borrow_mut().extract_if(.., |(of, ..)| *of == conn)));
    for (_, request, _) in closes.into_iter().filter(|(.., exists)| exists.strong_count() > 0) {
        request.then(|_| ());
        client::reset();
    }
}

impl Hold {
    /// Returns `None` if there is not enough memory.
    pub(super) fn request(request: Request, complete: fn(Request, Option<Errno>)) -> Option<Self> {
        let guard = Rc::new(());
        let exists = Rc::downgrade(&guard);
        request.keep(guard).map(|_| Self::Request { request, exists, complete })
    }
}

impl Response {
    /// The response to a request that stays incomplete, and so keeps the tree connect of `handle` alive.
    pub(super) fn through(handle: Fsp) -> Rc<Self> {
        let mut response = Self::default();
        // SAFETY: `handle` is only compared with the handles that exist.
        response.handle = Some(unsafe { handle.kept() });
        Rc::new(response)
    }

    /// The handle from [`Self::through`], unless Samba has cancelled the request.
    pub(super) fn handle(&self) -> Option<Fsp<'static>> {
        let is_cancelled =
            matches!(&*self.hold.borrow(), Some(Hold::Request { exists, .. }) if exists.strong_count() == 0);
        self.handle.filter(|_| !is_cancelled)
    }

    /// Whether a file has yet to release the response.
    pub(super) fn waits(self: &Rc<Self>) -> bool {
        Rc::strong_count(self) > 1
    }

    pub(super) fn error(&self) -> Option<Errno> {
        self.error.get()
    }

    pub(super) fn note(&self, result: Result<(), Errno>) {
        self.error.set(self.error.get().or(result.err()));
    }

    pub(super) fn note_close(&self, conn: Conn<'static>) {
        self.closes_in.set(Some(conn));
    }

    pub(super) fn hold(self: Rc<Self>, hold: Hold) {
        if let (Some(conn), Hold::Request { request, exists, .. }) = (self.closes_in.get(), &hold) {
            CLOSES.with(|all| {
                all.borrow_mut().retain(|(.., exists)| exists.strong_count() > 0);
                all.borrow_mut().push((conn, *request, Weak::clone(exists)));
            });
        }
        self.hold.replace(Some(hold));
    }
}

impl Drop for Response {
    fn drop(&mut self) {
        match self.hold.take() {
            Some(Hold::Request { request, exists, complete }) if exists.strong_count() > 0 => {
                // Samba must not go on with this request while it is in the middle of another.
                Events::main().into_iter().for_each(|events| request.defer_callback(events));
                complete(request, self.error());
            }
            Some(Hold::Output { acknowledges: true, _barrier }) if self.error().is_some() => {
                output::discard()
            }
            _ => {}
        }
    }
}
