//! Says which byte-range locks Samba may see while it disconnects or reclaims a handle. `records::dbwrap`
//! hides the others.

use std::cell::Cell;

use crate::abi::version;

/// What Samba sees of a file's locks.
#[derive(Clone, Copy)]
pub(crate) enum View {
    All,
    /// The next read shows only the locks of `open`. If `needs_own` is set, it does so only if there are any.
    NextOwn {
        open: u32,
        needs_own: bool,
    },
    /// Samba has read only the locks of this open, so its next store lacks the others.
    Own(u32),
}

thread_local! {
    pub(crate) static VIEW: Cell<View> = const { Cell::new(View::All) };
}

/// Runs `action`, a disconnect or a reclaim of `open`, so that Samba does not see the locks of other handles.
pub(crate) fn with_own_locks<R>(open: u32, is_disconnect: bool, action: impl FnOnce() -> R) -> R {
    if version::known().is_some_and(|known| known.layout.reclaims_beside_other_opens) {
        // At a disconnect, Samba may delete a record that looks empty.
        VIEW.set(View::NextOwn { open, needs_own: is_disconnect });
    }
    let result = action();
    VIEW.set(View::All);
    result
}
