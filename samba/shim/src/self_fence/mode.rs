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

/// Whether to assume observe mode while the shared page specifies no mode. If the page has a mode, `refresh`
/// remembers here whether that is observe mode. Otherwise `refresh` records whether the link
/// [`shim_protocol::OBSERVE_LINK`] exists and points to the run directory.
static IS_LINKED: AtomicBool = AtomicBool::new(false);

pub(super) fn current(page: Option<&PageReader>) -> Mode {
    match page.and_then(PageReader::mode) {
        _ if is_stranger() => Mode::Observe,
        Some(mode) => mode,
        None if IS_LINKED.load(Ordering::Relaxed) => Mode::Observe,
        None => Mode::Protect,
    }
}

/// Updates `IS_LINKED`, which decides the mode while the shared page specifies none. The value comes from the
/// page if possible, and otherwise from the symbolic link that enables observe mode. Does not allocate
/// memory.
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
