//! The test harness of Holdfast, also used by the demo and the benchmarks: SMB clients, real `smbd`s,
//! proxies, and fault injection.

pub mod cluster;
pub mod cluster_fs;
pub mod ctdb;
pub mod files;
pub mod local_program;
mod log_pipe;
pub mod machines;
pub mod net;
mod own_mount;
pub mod preload;
pub mod process;
pub mod program;
pub mod relay;
pub mod samba;
pub mod simulated_client;
pub mod slow_disk;
pub mod smb_client;
pub mod smb_server;
pub mod storage;
pub mod volume;
pub mod workload;

use std::{
    env, io,
    os::unix::process::CommandExt,
    path::PathBuf,
    process::{Command, ExitCode},
};

use ::support::tasks::spawn_lasting;
use cluster::Release;
use tokio::signal::unix::{SignalKind, signal};

/// Returns the path of a file of the product, if `HOLDFAST_TEST_BINARIES` names a directory with the binaries
/// to test. Otherwise the harness tests the code with which it was built.
pub fn shipped(file: &str) -> Option<PathBuf> {
    env::var_os("HOLDFAST_TEST_BINARIES").map(|dir| PathBuf::from(dir).join(file))
}

/// The path of the shim under test. Fails if the file does not exist.
pub fn shim() -> io::Result<PathBuf> {
    shipped("libholdfast_tdb.so").map_or_else(runner::built::shim, std::fs::canonicalize)
}

/// If the harness started this process to act as `holdfast`, runs `holdfast` and returns its exit code.
///
/// Every program of the harness calls this function at the start of its `main`. A [`cluster::Cluster`] can
/// therefore start the running program as its sidecar. This avoids the need for a separate `holdfast` binary,
/// which `cargo run --bin` would not build.
pub fn sidecar_main_if_asked() -> Option<ExitCode> {
    let release = match &*env::var(cluster::RUN_AS).ok()? {
        cluster::RUN_AS_HOLDFAST => Release::Current,
        cluster::RUN_AS_NEXT_RELEASE => Release::Next,
        _ => return None,
    };
    if release == Release::Current
        && let Some(program) = shipped("holdfast")
    {
        let error = Command::new(&program).args(env::args_os().skip(1)).exec();
        eprintln!("cannot run {}: {error}", program.display());
        return Some(ExitCode::FAILURE);
    }
    std::thread::spawn(plant_tasks);
    release.newest_version().map(holdfast::main)
}

/// Adds two dummy tasks to a sidecar, so that tests can check how it reacts when a supervised task ends. The
/// first task panics on SIGUSR1, and the second returns on SIGUSR2.
#[tokio::main(flavor = "current_thread")]
async fn plant_tasks() {
    let on = |kind| signal(kind).expect("a process can handle signals");
    let mut panics = on(SignalKind::user_defined1());
    let mut returns = on(SignalKind::user_defined2());
    spawn_lasting("planted", async move { assert!(panics.recv().await.is_none(), "a planted panic") });
    spawn_lasting("planted", async move { returns.recv().await });
    std::future::pending().await
}
