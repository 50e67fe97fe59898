//! Sends reports to the sidecar while `smbd` goes on.
//!
//! A *report* is a request whose reply does not decide what Samba does next. Reports wait in a queue, and are
//! sent one at a time from the event loop.
//!
//! The sidecar gets all requests in the order in which they were made. So a request for which the process
//! waits first calls [`finish`].

use std::cell::RefCell;
use std::collections::VecDeque;
use std::mem::{self, ManuallyDrop};
use std::os::fd::{AsRawFd, OwnedFd};

use shim_protocol::Reply;

use super::Encoded;
use crate::abi::tevent::{Events, Watch};

pub(super) struct Report {
    pub(super) request: Encoded,
    pub(super) on_reply: Box<dyn FnOnce(Option<Reply>)>,
}

#[derive(Default)]
struct Outbox {
    queue: VecDeque<Report>,
    /// Set while the first report is in flight. The watch must be dropped before its descriptor.
    awaited: Option<(Watch, OwnedFd)>,
}

thread_local! {
    // This is never dropped, because Samba may still close files while the process exits.
    static OUTBOX: ManuallyDrop<RefCell<Outbox>> = ManuallyDrop::default();
}

fn outbox<R>(action: impl FnOnce(&mut Outbox) -> R) -> R {
    OUTBOX.with(|outbox| action(&mut outbox.borrow_mut()))
}

/// Runs in a forked child. The reports and the event loop belong to its parent.
pub(super) fn disinherit() {
    let inherited = OUTBOX.with(|outbox| outbox.try_borrow_mut().map(|mut it| mem::take(&mut *it)));
    let Outbox { queue, awaited } = inherited.unwrap_or_default();
    mem::forget((queue, awaited.map(|(watch, _closed)| watch)));
}

pub(super) fn push(report: Report) {
    outbox(|outbox| outbox.queue.push_back(report));
    start_next();
}

/// Whether all reports are committed.
pub(super) fn is_empty() -> bool {
    outbox(|outbox| outbox.queue.is_empty())
}

/// Blocks until all reports are committed.
pub(crate) fn finish() {
    while finish_first() {}
}

/// Blocks until the first report is committed. Returns false if there is none.
fn finish_first() -> bool {
    let first = outbox(|outbox| {
        outbox.awaited = None;
        outbox.queue.pop_front()
    });
    let Some(Report { request, on_reply }) = first else { return false };
    on_reply(request.reply());
    true
}

fn start_next() {
    let is_started = |outbox: &mut Outbox| {
        if let (Some(report), None) = (outbox.queue.front(), &outbox.awaited) {
            let socket = report.request.start()?;
            outbox.awaited = Some((Events::main()?.when_readable(socket.as_raw_fd(), on_readable)?, socket));
        }
        Some(())
    };
    while outbox(is_started).is_none() {
        finish_first();
    }
}

fn on_readable() {
    finish_first();
    start_next();
}
