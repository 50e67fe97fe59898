//! Tells the sidecar whether a fault of its node hurts clients, so that it moves them only then.
//!
//! Nothing is sent while the node is healthy.

use std::cell::Cell;
use std::time::{Duration, Instant};

use shim_protocol::Request;

use crate::abi::smbd::Conn;
use crate::{connection, self_fence};

/// The shortest pause between two reports of one kind.
const INTERVAL: Duration = Duration::from_secs(2);

/// What has become of a client's request.
#[derive(Clone, Copy)]
pub(crate) enum Outcome {
    Served,
    Failed,
    LoggingOn,
}

thread_local! {
    /// The tree connect of the current request. Samba changes its directory whenever that changes.
    static TREE_ID: Cell<u32> = const { Cell::new(0) };
    /// When each [`Outcome`] was last reported.
    static REPORTED_AT: [Cell<Option<Instant>>; 3] = const { [const { Cell::new(None) }; 3] };
}

/// Notes that Samba is about to work in the share of `conn`.
pub(crate) fn enter(conn: Conn) {
    TREE_ID.set(conn.tree_id());
}

/// Reports an outcome, if the sidecar wants to know.
pub(crate) fn note(outcome: Outcome) {
    if !self_fence::page().is_some_and(|page| page.must_report_requests()) {
        return;
    }
    let request = match outcome {
        Outcome::Served => Request::Answered { tree_id: TREE_ID.get(), has_failed: false },
        Outcome::Failed => Request::Answered { tree_id: TREE_ID.get(), has_failed: true },
        Outcome::LoggingOn => Request::LoggingOn,
    };
    REPORTED_AT.with(|all| {
        let reported_at = &all[outcome as usize];
        if reported_at.get().is_none_or(|at| at.elapsed() >= INTERVAL) && connection::notify(&request) {
            reported_at.set(Some(Instant::now()));
        }
    });
}
