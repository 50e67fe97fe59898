//! The main process of `smbd`, which accepts connections and forks a child for each client.
//!
//! After a failover, all clients of the dead node connect at once. Two things let the listener survive that:
//!
//! - **A long backlog.** Samba's own backlog is 50, and the kernel drops the packets of further clients.
//!   Those clients retransmit with exponential backoff, so their handles can expire while `smbd` is idle.
//! - **A late timer.** A fork waits for kernel locks that a thousand other processes use too, and the
//!   self-fence thread of the parent waits for the fork. If the timer killed the listener then, all clients
//!   of a healthy node would lose their connections. The delay is safe because the listener has no open file,
//!   and each child checks the lease before it serves its client. The self-fence thread still ends the
//!   listener when the lease expires.

use std::sync::atomic::{AtomicBool, Ordering};

use super::event::NS_PER_SEC;
use super::instance;

const TIMER_DELAY_NS: u64 = shim_protocol::LISTENER_TIMER_DELAY.as_secs() * NS_PER_SEC;

/// Whether this process listens, and has never had a tree connect.
static ONLY_LISTENS: AtomicBool = AtomicBool::new(false);

/// Notes a call of `listen`. Returns whether this is the main process of an instance.
pub(crate) fn listens() -> bool {
    static HAS_LISTENED: AtomicBool = AtomicBool::new(false);
    let is_main = instance::current().is_some_and(|process| process.main_pid == instance::pid());
    if is_main && !HAS_LISTENED.swap(true, Ordering::Relaxed) {
        ONLY_LISTENS.store(true, Ordering::Relaxed);
    }
    is_main
}

/// How long after the service lease expires this process's kill timer fires. Only the listening process gets
/// a delay.
pub(super) fn timer_delay_ns() -> u64 {
    if ONLY_LISTENS.load(Ordering::Relaxed) { TIMER_DELAY_NS } else { 0 }
}

/// Notes that this process may serve a client. Returns whether it was the listener until now.
pub(super) fn resign() -> bool {
    ONLY_LISTENS.swap(false, Ordering::Relaxed)
}
