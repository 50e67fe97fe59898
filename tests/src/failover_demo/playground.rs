//! Implements `demo --keep`, which leaves the cluster and its client running so that the user can try
//! commands from another terminal.
//!
//! The demo writes two scripts into a temporary directory. The script `holdfast` runs commands against the
//! one node that the demo never kills. The script `kill-node` sends SIGUSR1 to the demo, which then kills the
//! serving node and measures the failover.

#![expect(clippy::print_stdout, reason = "the demo writes to the terminal")]

use std::{env, fs, io, os::unix::fs::PermissionsExt, path::Path, process, time::Duration};

use anyhow::{Context, Result};
use tempfile::TempDir;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{Instant, sleep_until},
};

use super::{DemoClient, FailoverDemo, Transcript};
use crate::{
    cluster::{RUN_AS, RUN_AS_HOLDFAST, node_id},
    samba::SHARE,
    smb_client::{Break, SmbError},
    smb_server::SmbServerError,
};

/// How long a killed node stays down, so that the user can look at a degraded cluster.
const RESTART_DELAY: Duration = Duration::from_secs(10);

/// Restarts the killed node, and prints commands for the user to try. Then keeps the cluster running and
/// handles `kill-node` requests, until SIGTERM or SIGHUP arrives or the future is dropped.
///
/// # Errors
/// If the scripts cannot be written, or a node cannot be killed or restarted.
pub async fn keep_running(mut demo: FailoverDemo) -> Result<()> {
    let handle = |kind| signal(kind).context("cannot handle signals");
    let mut kill_requests = handle(SignalKind::user_defined1())?;
    let mut terminate = handle(SignalKind::terminate())?;
    let mut hangup = handle(SignalKind::hangup())?;
    let scripts = write_scripts(&demo).context("cannot install the commands for the running cluster")?;
    demo.restart_nodes().await?;
    print_commands(&demo, scripts.path());

    // The time at which the dead node will be restarted, or `None` if no node is dead. Until the restart,
    // requests to kill another node are postponed, so that the cluster keeps its quorum.
    let mut restart_at = None;
    loop {
        tokio::select! {
            _ = terminate.recv() => return Ok(()),
            _ = hangup.recv() => return Ok(()),
            () = sleep_until(restart_at.unwrap_or_else(Instant::now)), if restart_at.is_some() => {
                demo.restart_nodes().await?;
                println!("\nNode {} has rejoined the cluster.", node_id(demo.standby));
                restart_at = None;
                continue;
            }
            _ = kill_requests.recv(), if restart_at.is_none() => {}
            notification = next_break(&mut demo) => match (notification, &mut demo.client) {
                (Some(notification), DemoClient::Samba(client)) => {
                    if let Some(path) = client.close_after(notification).await {
                        println!("\nAnother client has opened {path}, so the demo's client has closed it.");
                    }
                    continue;
                }
                _ => println!("\nThe client has lost its connection, so the demo kills its node and fails over."),
            },
        }
        fail_over(&mut demo).await?;
        restart_at = Some(Instant::now() + RESTART_DELAY);
    }
}

/// Kills the serving node, and prints the result of the failover. Before that, restarts any node that has
/// stopped, because on a busy machine the other nodes can self-fence at any time. The new serving node may
/// also self-fence later. The client then loses its connection, and `keep_running` starts another failover.
async fn fail_over(demo: &mut FailoverDemo) -> Result<()> {
    demo.restart_nodes().await?;
    match demo.kill_and_reclaim().await {
        Ok(result) => Transcript::default().failover(&result),
        Err(error) if error.is::<SmbError>() || error.is::<SmbServerError>() => {
            println!("\nThe failover has failed (is this machine overloaded?): {error:#}");
        }
        Err(error) => return Err(error),
    }
    if let Some(command) = smbclient(demo) {
        println!("\nThe share is now on node {}:\n\n    {command}", node_id(demo.serving));
    }
    Ok(())
}

/// Waits for a break of one of the client's oplocks or leases. Returns `None` if the client loses its server.
async fn next_break(demo: &mut FailoverDemo) -> Option<Break> {
    match &mut demo.client {
        DemoClient::Samba(client) => client.next_break().await,
        DemoClient::Simulated(client) => {
            client.stopped(demo.serving).await;
            None
        }
    }
}

fn write_scripts(demo: &FailoverDemo) -> io::Result<TempDir> {
    let dir = tempfile::Builder::new().prefix("holdfast-demo-").tempdir()?;
    let never_killed = (0..demo.cluster.len()).find(|node| ![demo.serving, demo.standby].contains(node));
    let config = quoted(demo.cluster.config_file(never_killed.expect("there are three nodes")));
    let program = quoted(&env::current_exe()?);
    // Set `HOLDFAST_SHIM` to the path of the built shim. Otherwise `holdfast doctor` would look for the shim
    // at the path where the package installs it.
    let shim = holdfast_tdb::built_library_path().map(|shim| format!("HOLDFAST_SHIM={} ", quoted(&shim)));
    let variables =
        format!("{}{RUN_AS}={RUN_AS_HOLDFAST} HOLDFAST_CONFIG={config}", shim.unwrap_or_default());
    for (name, command) in [
        ("holdfast", format!("{variables} exec {program} \"$@\"")),
        ("kill-node", format!("kill -s USR1 {}", process::id())),
    ] {
        let script = dir.path().join(name);
        fs::write(&script, format!("#!/bin/sh\n{command}\n"))?;
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    }
    Ok(dir)
}

fn print_commands(demo: &FailoverDemo, scripts: &Path) {
    println!("\nAll nodes are up again, and run until you press Ctrl-C. Try this in another terminal:\n");
    println!("    export PATH={}:\"$PATH\"", quoted(scripts));
    println!("    holdfast status\n    holdfast handles\n    holdfast failovers");
    if let Some(command) = smbclient(demo) {
        println!("    {command}");
    }
    println!("    kill-node\n    holdfast ui\n");
    println!(
        "`kill-node` kills the node that serves the client, now node {}. The node restarts after {} s.",
        node_id(demo.serving),
        RESTART_DELAY.as_secs()
    );
    println!("The demo also kills that node if the client is disconnected in another way, as by a drain.");
}

/// Returns an `smbclient` command line that lists the files of the share on the serving node. Returns `None`
/// if the demo runs without Samba, or if `smbclient` is not installed.
fn smbclient(demo: &FailoverDemo) -> Option<String> {
    let DemoClient::Samba(_) = demo.client else { return None };
    demo.cluster.site().tools().program("smbclient").ok()?;
    let address = demo.cluster.smb_address(demo.serving);
    let login = demo.cluster.credentials();
    let ip = address.ip();
    let port = address.port();
    Some(format!("smbclient //{ip}/{SHARE} -p {port} -U {}%{} -c ls", login.user, login.password))
}

/// Quotes a path so that a shell reads it as one word.
fn quoted(path: &Path) -> String {
    format!("'{}'", path.display().to_string().replace('\'', r"'\''"))
}
