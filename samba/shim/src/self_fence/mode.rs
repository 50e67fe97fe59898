//! Decides whether this process is *passive*. A passive process behaves as though this library were not
//! loaded.
//!
//! A process is passive in two cases: in observe mode, and when its `smbd` does not belong to this node. A
//! passive process never waits for the sidecar: `connection::ask` returns `Proceed` for every request. None
//! of the process's shares is protected (see `module::tree_connect`).
//!
//! | mode | passive | has a self-fence |
//! |---|---|---|
//! | `Observe` | yes | no |
//! | `Arming` | if the page names this instance | yes |
//! | `Protect` | no | yes |

use std::sync::atomic::{AtomicBool, Ordering};

use shim_protocol::{Mode, PageReader};

/// Whether the sidecar has replied that this `smbd` does not belong to its node.
static IS_STRANGER: AtomicBool = AtomicBool::new(false);

/// The fallback for when the shared page is missing or has no mode yet: true for observe mode, false for
/// protect mode.
static IS_LINKED: AtomicBool = AtomicBool::new(false);

pub(super) fn current(page: Option<&PageReader>) -> Mode {
    match page.and_then(PageReader::mode) {
        _ if is_stranger() => Mode::Observe,
        Some(mode) => mode,
        None if IS_LINKED.load(Ordering::Relaxed) => Mode::Observe,
        None => Mode::Protect,
    }
}

/// Updates the fallback mode in `IS_LINKED`. If the shared page has a mode, that decides. Otherwise the
/// fallback is observe mode if the symbolic link [`shim_protocol::OBSERVE_LINK`] points to the run directory.
/// Does not allocate memory.
pub(super) fn refresh(page: Option<&PageReader>) {
    if let Some(process) = super::instance::current() {
        let is_linked = match page.and_then(PageReader::mode) {
            // Remember the mode, in case this page is replaced by a new page that has no mode yet.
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
