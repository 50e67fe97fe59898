//! Whether this process is *passive*: it works as if this library were not loaded.
//!
//! That is so while the cluster observes, and in an `smbd` that is not this node's. A passive process never
//! waits for the sidecar, and gets `Proceed` for every request (`connection::ask`). None of its shares is
//! protected (`module::tree_connect`).
//!
//! | mode | passive | fenced |
//! |---|---|---|
//! | `Observe` | yes | no |
//! | `Arming` | if the page names this instance | yes |
//! | `Protect` | no | yes |

use std::sync::atomic::{AtomicBool, Ordering};

use frame::{Mode, PageReader};

/// Whether the sidecar has said that this `smbd` is not its own.
static IS_STRANGER: AtomicBool = AtomicBool::new(false);

/// Whether [`frame::OBSERVE_LINK`] existed at the last check.
static IS_LINKED: AtomicBool = AtomicBool::new(false);

pub(super) fn current(page: Option<&PageReader>) -> Mode {
    match page.and_then(PageReader::mode) {
        _ if is_stranger() => Mode::Observe,
        Some(mode) => mode,
        None if IS_LINKED.load(Ordering::Relaxed) => Mode::Observe,
        None => Mode::Protect,
    }
}

/// Checks the link, unless the page has the mode. Does not allocate memory.
pub(super) fn refresh(page: Option<&PageReader>) {
    if let Some(process) = super::instance::current() {
        let is_linked = match page.and_then(PageReader::mode) {
            // Kept for the moment in which a new page has no mode yet.
            Some(mode) => mode == Mode::Observe,
            None => process.has_observe_link(),
        };
        IS_LINKED.store(is_linked, Ordering::Relaxed);
    }
}

pub(super) fn is_stranger() -> bool {
    IS_STRANGER.load(Ordering::Relaxed)
}

pub(super) fn set_stranger() {
    IS_STRANGER.store(true, Ordering::Relaxed);
}
