//! The byte-range locks that a durable handle holds in the kernel.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem::ManuallyDrop;

use shim_core::HandleId;
use shim_protocol::Database;

use crate::abi::databases;
use crate::abi::smbd::Fsp;
use crate::self_fence::{self, successor::Watched};

/// Offsets in `struct lock_struct`, which begins with the id of its open.
const START_AT: usize = 40;
const LEN_AT: usize = 48;
const KIND_AT: usize = 64;

/// A byte-range lock of SMB.
#[derive(Clone, Copy)]
pub(crate) struct Range {
    pub(crate) start: u64,
    pub(crate) len: u64,
    pub(crate) is_exclusive: bool,
}

thread_local! {
    /// The handles that hold or have held a kernel lock. This is never dropped, because Samba may still close
    /// files while the process exits.
    static WATCHED: ManuallyDrop<RefCell<BTreeMap<HandleId, Option<Watched>>>> = ManuallyDrop::default();
}

/// The locks of `open`, as this process has last read or stored them.
pub(crate) fn ranges_of(fsp: Fsp, open: u32) -> Vec<Range> {
    let stored = databases::stored(Database::Brlock, &fsp.file_id().key()).ok().flatten();
    let Some((record, lock_len)) = stored.zip(self_fence::page().and_then(|page| page.lock_len())) else {
        return Vec::new();
    };
    let range = |lock: &[u8]| {
        let number = |at: usize| Some(u64::from_ne_bytes(*lock.get(at..)?.first_chunk()?));
        let is_exclusive = *lock.get(KIND_AT)? != 0;
        (number(0)? == u64::from(open)).then_some(Range {
            start: number(START_AT)?,
            len: number(LEN_AT)?,
            is_exclusive,
        })
    };
    // The record may begin with a version number.
    record.rchunks_exact(lock_len).filter_map(range).collect()
}

/// Whether a handle could be reclaimed, and holds kernel locks. `None` if its share takes none.
pub(crate) fn are_held(fsp: Fsp, open: u32) -> Option<bool> {
    // Locks break a lease that is shared, so only a handle with write caching can be reclaimed with them.
    let holds =
        fsp.conn().has_posix_locking().then(|| fsp.has_write_caching() && !ranges_of(fsp, open).is_empty());
    if holds == Some(true) {
        watch(fsp);
    }
    holds
}

/// Lets a paused process notice that another one wants the locks of this handle.
pub(crate) fn watch(fsp: Fsp) {
    struct Forgets(HandleId);
    impl Drop for Forgets {
        fn drop(&mut self) {
            WATCHED.with(|all| all.borrow_mut().remove(&self.0));
        }
    }
    let id = fsp.id();
    if !WATCHED.with(|all| all.borrow().contains_key(&id)) {
        let watched = fsp.kernel_descriptor().map(Watched::new);
        WATCHED.with(|all| all.borrow_mut().insert(id, watched));
        fsp.keep(Forgets(id));
    }
}
