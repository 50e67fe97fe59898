//! Implements `demo --keep`, which leaves the cluster and its client running so that the user can try
//! commands from another terminal.
//!
//! The demo writes two scripts into a temporary directory. The script `holdfast` runs commands against the
//! voter, which takes no part in a failover. The script `kill-node` sends SIGUSR1 to the demo, which then
//! kills the serving node and measures the failover. If the user drains the serving node instead, the client
//! moves to another node, and no node is killed.

#![expect(clippy::print_stdout, reason = "the demo writes to the terminal")]

use std::{env, fs, io, mem, os::unix::fs::PermissionsExt, path::Path, process, time::Duration};

use anyhow::{Context, Result};
use proto::pb::ops::v1::StatusResponse;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{Instant, sleep_until},
};

use super::{DemoClient, FailoverDemo, Transcript};
use harness::{
    cluster::{RUN_AS, RUN_AS_HOLDFAST, node_id},
    samba::SHARE,
    smb_client::{Break, SmbError},
    smb_server::SmbServerError,
};

/// How long a killed node stays down, so that the user can look at a degraded cluster.
const RESTART_DELAY: Duration = Duration::from_secs(10);

const RETRY_PAUSE: Duration = Duration::from_secs(1);

const NO_SCRIPTS: &str = "cannot install the commands for the running cluster";

/// Why the client has to reconnect.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    KillRequest,
    LostConnection,
}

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
    let scripts = tempfile::Builder::new().prefix("holdfast-demo-").tempdir().context(NO_SCRIPTS)?;
    write_scripts(&demo, scripts.path()).context(NO_SCRIPTS)?;
    rejoin(&mut demo).await?;
    print_commands(&demo, scripts.path());

    // The time at which the dead node will be restarted, or `None` if no node is dead. Until the restart,
    // requests to kill another node are postponed, so that the cluster keeps its quorum.
    let mut restart_at = None;
    loop {
        let cause = tokio::select! {
            _ = terminate.recv() => return Ok(()),
            _ = hangup.recv() => return Ok(()),
            () = sleep_until(restart_at.unwrap_or_else(Instant::now)), if restart_at.is_some() => {
                rejoin(&mut demo).await?;
                println!("\nNode {} has rejoined the cluster.", node_id(demo.standby));
                restart_at = None;
                continue;
            }
            _ = kill_requests.recv(), if restart_at.is_none() => Cause::KillRequest,
            notification = next_break(&mut demo) => match (notification, &mut demo.client) {
                (Some(notification), DemoClient::Samba(client)) => {
                    if let Some(path) = client.close_after(notification).await {
                        println!("\nAnother client has opened {path}, so the demo's client has closed it.");
                    }
                    continue;
                }
                _ => Cause::LostConnection,
            },
        };
        let has_killed = move_client(&mut demo, cause).await?;
        restart_at = has_killed.then(|| Instant::now() + RESTART_DELAY);
    }
}

/// Restarts the dead nodes. One that has just returned cannot take over until its checks have passed, so this
/// also waits for the status, unless the user has drained a node.
async fn rejoin(demo: &mut FailoverDemo) -> Result<()> {
    demo.restart_nodes().await?;
    let is_settled =
        |status: &StatusResponse| status.is_protected || status.nodes.iter().any(|node| node.drain.is_some());
    if demo.cluster.wait_until("every handle protected", voter(demo), is_settled).await.is_err() {
        println!("\nThe cluster is not protected yet. `holdfast status` says why.");
    }
    Ok(())
}

/// Moves the client to a node that is not drained. Returns true if this function killed the client's old
/// node.
///
/// On a busy machine, any node can self-fence at any time, so stopped nodes are restarted first. If the
/// client's new node self-fences later, the client loses its connection, and `keep_running` starts another
/// failover.
async fn move_client(demo: &mut FailoverDemo, cause: Cause) -> Result<bool> {
    demo.restart_nodes().await?;
    // Ask the serving node, because the others may learn of its drain only after the client has left.
    let status = demo.cluster.wait_until("a status", demo.serving, |_| true).await?;
    let is_drained = |node: usize| {
        status.nodes.iter().any(|member| member.node_id == node_id(node) && member.drain.is_some())
    };
    let serving = node_id(demo.serving);
    if is_drained(demo.standby) {
        match cause {
            Cause::KillRequest => {
                println!(
                    "\nNode {serving} is not killed, because the other server is drained. Undrain it first."
                );
            }
            Cause::LostConnection => {
                // The same node may refuse the client again, so do not retry in a busy loop.
                sleep_until(Instant::now() + RETRY_PAUSE).await;
                reconnect(demo).await?;
            }
        }
        return Ok(false);
    }
    if cause == Cause::LostConnection {
        if is_drained(demo.serving) {
            println!("\nNode {serving} is drained. It gets no clients until you run:\n");
            println!("    holdfast nodes undrain {serving}");
            mem::swap(&mut demo.serving, &mut demo.standby);
            reconnect(demo).await?;
            return Ok(false);
        }
        println!("\nThe client has lost its connection, so the demo kills its node and fails over.");
    }
    let outcome = demo.kill_and_reclaim().await.map(|result| Transcript::default().failover(&result));
    finish_move(demo, outcome)?;
    Ok(true)
}

/// Reclaims the client's files on the serving node. Prints no timeline, because no node has died.
async fn reconnect(demo: &mut FailoverDemo) -> Result<()> {
    println!("\nThe client reconnects to node {}:", node_id(demo.serving));
    let outcome =
        demo.reclaim().await.map(|(_, files)| Transcript::default().handles(&files, "the reconnect"));
    finish_move(demo, outcome)
}

/// Prints where the share is now. An error of the client is printed too, and does not end the demo.
fn finish_move(demo: &FailoverDemo, outcome: Result<()>) -> Result<()> {
    match outcome {
        Ok(()) => {}
        Err(error) if error.is::<SmbError>() || error.is::<SmbServerError>() => {
            println!("\nThe client could not reconnect: {error:#}");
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

fn voter(demo: &FailoverDemo) -> usize {
    demo.cluster.file_servers().end
}

fn write_scripts(demo: &FailoverDemo, dir: &Path) -> io::Result<()> {
    let config = quoted(demo.cluster.config_file(voter(demo)));
    let program = quoted(&env::current_exe()?);
    // Set `HOLDFAST_SHIM` to the path of the built shim. Otherwise `holdfast doctor` would look for the shim
    // at the path where the package installs it.
    let shim = harness::shim().map(|shim| format!("HOLDFAST_SHIM={} ", quoted(&shim)));
    let variables =
        format!("{}{RUN_AS}={RUN_AS_HOLDFAST} HOLDFAST_CONFIG={config}", shim.unwrap_or_default());
    for (name, command) in [
        ("holdfast", format!("{variables} exec {program} \"$@\"")),
        ("kill-node", format!("kill -s USR1 {}", process::id())),
    ] {
        let script = dir.join(name);
        fs::write(&script, format!("#!/bin/sh\n{command}\n"))?;
        fs::set_permissions(&script, fs::Permissions::from_mode(0o755))?;
    }
    Ok(())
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
    if let DemoClient::Samba(_) = demo.client {
        println!("If you drain that node with `holdfast nodes drain`, the client moves without a kill.");
    }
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
