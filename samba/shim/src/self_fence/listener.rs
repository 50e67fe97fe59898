//! The main process of `smbd`, which accepts connections and forks a child for each client.
//!
//! After a failover, all clients of the dead node connect at once. Two things let the listener survive that:
//!
//! - **A long backlog.** Samba's own backlog is 50, and the kernel drops the packets of further clients.
//!   Those clients retransmit with exponential backoff, so their handles can expire while `smbd` is idle.
//! - **A late timer.** A fork has to wait for kernel locks that a thousand other processes use too. Meanwhile
//!   the listener's self-fence thread is blocked as well, and cannot postpone the kill timer. If the timer
//!   fired then, all clients of a healthy node would lose their connections. So the listener's timer is set
//!   to some time after the end of the service lease. That is safe because the listener has no file open, and
//!   each child checks the lease before it serves its client. The listener is not paused, and
//!   the self-fence thread ends it after the longest wait for an expired lease.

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
        super::apply_timer_delay();
    }
    is_main
}

/// Returns the delay between the expiry of the service lease and the moment at which this process's kill
/// timer fires. The delay is 0, except in the process that only listens for connections.
pub(super) fn timer_delay_ns() -> u64 {
    if ONLY_LISTENS.load(Ordering::Relaxed) { TIMER_DELAY_NS } else { 0 }
}

/// Notes that this process may serve a client from now on, so that its kill timer is no longer delayed.
/// Returns whether the process had only been listening for connections until now.
pub(super) fn resign() -> bool {
    ONLY_LISTENS.swap(false, Ordering::Relaxed)
}
