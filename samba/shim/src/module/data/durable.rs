//! Tells the process that a handle becomes durable.

use shim_core::{Event, Origin, Verdict};
use shim_protocol::{FileStamp, FileState};

use super::{driver, evictions, files_at_rest};
use crate::abi::smbd::Fsp;
use crate::module::shares::tree_connect::Protected;

/// Starts protecting an open that the cluster does not know yet. Returns the file state that the cluster
/// records with it, or `None` if the file cannot be examined.
pub(crate) fn protect(fsp: Fsp, open: u32, share: Protected, has_created: bool) -> Option<FileState> {
    let origin = Origin::New {
        seen: driver::examine(fsp, evictions::concern(fsp))?,
        born_ns: fsp.birth_time_ns().unwrap_or(0),
        root_device: share.root_device,
        has_created,
        // A persistent handle is protected during its reclaim, while Samba may hold the lock of a record.
        has_write_caching: !share.is_persistent && fsp.has_write_caching(),
    };
    match add(fsp, open, share, origin) {
        Some(Verdict::FileState(state)) => Some(state),
        _ => None,
    }
}

/// Like [`protect`], for a reclaimed open. The cluster has recorded the state `known`.
pub(crate) fn protect_reclaimed(
    fsp: Fsp,
    open: u32,
    share: Protected,
    known: FileState,
    accepted: FileStamp,
) {
    add(fsp, open, share, Origin::Reclaimed { known, accepted });
}

fn add(fsp: Fsp, open: u32, share: Protected, origin: Origin) -> Option<Verdict> {
    files_at_rest::look_later();
    let (mode, never_rests) = (driver::mode_of(Some(share)), evictions::may_bring_future_time(fsp));
    driver::run(Event::Protects { handle: driver::introduce(fsp), open, mode, origin, never_rests })
}
