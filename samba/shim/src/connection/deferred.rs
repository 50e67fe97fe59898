//! The opens of a `relaxed` share that are granted before the cluster knows them.
//!
//! The request that would report such an open waits here for [`DELAY`]. If the client closes the open by
//! then, the request is dropped, and the sidecar was never woken. If the process dies meanwhile, no node
//! knows the open, so its reclaim is refused.
//!
//! # What must stay true
//!
//! - A deferred open has write caching. So no other client gets at the file's data before this process has
//!   handled a break, which stores one of the open's records.
//! - The request is sent before this process changes one of these records, and before any other request. So
//!   this process sends the same requests in the same order as without the delay.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::mem::ManuallyDrop;
use std::time::{Duration, Instant};

use frame::{Database, Record, Reply, Request};

use crate::abi::tevent::Events;

/// Long enough for a client on a LAN to read a small file and to close it.
const DELAY: Duration = Duration::from_millis(5);

/// The most opens that one process defers. Each waits for the commits of the earlier ones.
const QUEUE_LEN_MAX: usize = 4;

struct Deferred {
    request: Request,
    /// The open's records, as they were at its CREATE.
    records: Vec<Record>,
    due_at: Instant,
}

thread_local! {
    /// The oldest first. Never dropped: Samba may close files while the process exits.
    static QUEUE: ManuallyDrop<RefCell<VecDeque<Deferred>>> =
        const { ManuallyDrop::new(RefCell::new(VecDeque::new())) };
    static HAS_TIMER: Cell<bool> = const { Cell::new(false) };
    /// Whether the cluster has accepted the last new open. If not, it will probably refuse the next one too,
    /// whose client must then learn that it is not durable.
    static IS_ACCEPTING: Cell<bool> = const { Cell::new(false) };
}

/// Forgets the opens of the parent in a forked process.
pub(super) fn begin() {
    QUEUE.with(|queue| queue.borrow_mut().clear());
    HAS_TIMER.set(false);
    IS_ACCEPTING.set(false);
}

/// Like [`super::ask`], for the store that makes an open durable. If `may_defer` is set, the reply may be
/// `Proceed` although the request has not been sent yet.
pub(crate) fn grant(request: Request, records: Vec<Record>, may_defer: bool) -> Option<Reply> {
    let has_room = QUEUE.with(|queue| queue.borrow().len() < QUEUE_LEN_MAX);
    if may_defer && has_room && IS_ACCEPTING.get() && start_timer(DELAY) {
        let due_at = Instant::now() + DELAY;
        QUEUE.with(|queue| queue.borrow_mut().push_back(Deferred { request, records, due_at }));
        return Some(Reply::Proceed);
    }
    send_all();
    send(&request, records)
}

/// Prepares the change of a record that may belong to a deferred open. `is_closing` gets the key of that
/// open's file, and says whether its client is closing the open.
pub(crate) fn before_change(database: Database, key: &[u8], is_closing: impl Fn(&[u8]) -> bool) {
    // The byte-range locks of a file have the key of its share modes.
    let database = if database == Database::Brlock { Database::Locking } else { database };
    let is_affected =
        |open: &Deferred| open.records.iter().any(|it| it.database == database && it.key == key);
    let is_closed = |open: &Deferred| {
        open.records.iter().any(|it| it.database == Database::Locking && is_closing(&it.key))
    };
    let must_send = QUEUE.with(|queue| {
        let mut queue = queue.borrow_mut();
        queue.retain(|open| !(is_affected(open) && is_closed(open)));
        queue.iter().any(is_affected)
    });
    if must_send {
        send_all();
    }
}

/// Whether the file with this key has a deferred open.
pub(crate) fn has_file(key: &[u8]) -> bool {
    QUEUE.with(|queue| queue.borrow().iter().flat_map(|open| &open.records).any(|record| record.key == key))
}

/// Sends all deferred requests, and waits for their commits.
pub(crate) fn send_all() {
    send_while(|_| true);
}

fn send_while(is_due: impl Fn(&mut Deferred) -> bool) {
    while let Some(open) = QUEUE.with(|queue| queue.borrow_mut().pop_front_if(&is_due)) {
        // It is too late to fail the CREATE. The sidecar reports a refused open as unprotected.
        send(&open.request, open.records);
    }
}

fn send(request: &Request, records: Vec<Record>) -> Option<Reply> {
    let reply = super::ask_now(request, records);
    IS_ACCEPTING.set(reply == Some(Reply::Proceed));
    reply
}

/// Returns whether a timer is running.
fn start_timer(delay: Duration) -> bool {
    if !HAS_TIMER.get() {
        HAS_TIMER.set(Events::main().is_some_and(|events| events.after(delay, on_timer)));
    }
    HAS_TIMER.get()
}

fn on_timer() {
    HAS_TIMER.set(false);
    let now = Instant::now();
    send_while(|open| open.due_at <= now);
    let next = QUEUE.with(|queue| queue.borrow().front().map(|open| open.due_at));
    if next.is_some_and(|due_at| !start_timer(due_at - Instant::now())) {
        send_all();
    }
}
