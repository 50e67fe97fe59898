//! What differs for a command that runs in a container.

use std::env;
use std::path::PathBuf;

use smbd::setup::installation::SHIM;

/// The variable that every container has.
pub(super) const PEERS: &str = "HOLDFAST_PEERS";

/// Whether this process has the environment of the entry point, as a command does that an engine executes.
pub(super) fn is_inside() -> bool {
    env::var_os(PEERS).is_some()
}

/// The library that `smbd` preloads. In a container, it may have been copied together with this program.
pub(super) fn default_shim() -> PathBuf {
    let beside = env::current_exe().ok().map(|program| program.with_file_name("libholdfast_tdb.so"));
    beside.filter(|shim| is_inside() && shim.exists()).unwrap_or_else(|| SHIM.into())
}
