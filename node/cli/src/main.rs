//! `holdfast`, the sidecar and its command line.

use std::process::ExitCode;

use statedb::ClusterVersion;

fn main() -> ExitCode {
    // Only this file reads the commit, so that a new commit recompiles no library.
    if let Some(commit) = option_env!("HOLDFAST_COMMIT").filter(|commit| !commit.is_empty()) {
        daemon::set_commit(commit);
    }
    holdfast::main(ClusterVersion::NEWEST)
}
