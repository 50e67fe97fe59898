//! Detects whether a command runs in a Holdfast container, where some defaults differ.

use std::env;
use std::path::PathBuf;

use smb_service::installation::SHIM;

/// An environment variable that is set in every Holdfast container.
pub(super) const PEERS: &str = "HOLDFAST_PEERS";

/// Whether this process runs in a Holdfast container. A command started by `docker exec` or the like has the
/// same environment as the entry point.
pub(super) fn is_inside() -> bool {
    env::var_os(PEERS).is_some()
}

/// The default path of the shim, which `smbd` preloads. In a container, a copy next to this executable takes
/// precedence.
pub(super) fn default_shim() -> PathBuf {
    let beside = env::current_exe().ok().map(|program| program.with_file_name("libholdfast_tdb.so"));
    beside.filter(|shim| is_inside() && shim.exists()).unwrap_or_else(|| SHIM.into())
}
