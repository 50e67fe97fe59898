//! The number of chain locks that this process holds, in any database.
//!
//! The sidecar may delay its reply to [`shim_protocol::Request::Look`] until other processes have made
//! progress. So a process could deadlock if it sent that request while holding a chain lock. Counting the
//! locks from `tdb_chainlock` is enough: Samba takes chain locks in no other way, and libtdb releases its
//! internal locks before each call returns.

use std::sync::atomic::{AtomicU32, Ordering};

// Samba uses its databases in one thread, so no ordering is needed.
static HELD: AtomicU32 = AtomicU32::new(0);

/// Counts a lock that was taken.
pub(crate) fn taken() {
    HELD.fetch_add(1, Ordering::Relaxed);
}

/// Counts a lock that was released.
pub(crate) fn released() {
    let held = HELD.load(Ordering::Relaxed);
    HELD.store(held.saturating_sub(1), Ordering::Relaxed);
}

/// Whether this process holds any lock.
pub(crate) fn any() -> bool {
    HELD.load(Ordering::Relaxed) > 0
}

/// Resets the count: a forked process does not inherit locks.
pub(crate) fn begin() {
    HELD.store(0, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_holds_a_chain_lock_until_it_has_released_all_of_them() {
        begin();
        assert!(!any());
        taken();
        taken();
        released();
        assert!(any());
        released();
        assert!(!any());
        released();
        taken();
        assert!(any(), "one unlock too many is no debt");
        begin();
        assert!(!any());
    }
}
