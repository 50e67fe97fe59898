//! A session setup that replaces a previous session (MS-SMB2 3.3.5.5.3).
//!
//! Samba asks the process of the previous session to end it, and waits for the session's record to change. If
//! that process is killed meanwhile, as in a drain, nothing changes the record, and Samba never responds. The
//! shim then resets the connection. The client reconnects, and Samba finds that the process is gone.

use std::cell::Cell;
use std::time::Duration;

use crate::abi::smbd::{self, ServerId};
use crate::abi::tevent::Events;
use crate::connection::client;
use crate::module::shares::tree_connect;

/// The pause between two checks of the awaited process.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

thread_local! {
    /// The process for which the session setup waits.
    static AWAITED: Cell<Option<ServerId>> = const { Cell::new(None) };
}

/// Notes that Samba has asked `process` to end the previous session.
pub(crate) fn awaits(process: ServerId) {
    if AWAITED.replace(Some(process)).is_none() {
        later(check_process);
    }
}

/// Notes that the previous session has ended, so that the session setup goes on.
pub(crate) fn has_ended() {
    AWAITED.set(None);
}

/// The process for which the client still waits. A client that uses a share has something to lose by a reset.
fn awaited() -> Option<ServerId> {
    AWAITED.get().filter(|_| !tree_connect::any())
}

fn check_process() {
    let Some(process) = awaited() else { return };
    // SAFETY: `serverid_exists` only reads `process`.
    let exists = unsafe { smbd::serverid_exists(&process) };
    // A process that has exited in order has sent a message, which Samba may not have read yet.
    later(if exists { check_process } else { give_up });
}

fn give_up() {
    if awaited().is_some() {
        client::reset();
    }
}

fn later(action: fn()) {
    // Without memory for a timer, the client waits as in plain Samba.
    _ = Events::main().map(|events| events.after(POLL_INTERVAL, action));
}
