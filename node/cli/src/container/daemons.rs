//! Keeps the daemons of a node running, and stops them in order, as the units in `deploy/systemd` do.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use daemon::config::Config;
use smb_service::config::SambaConfig;
use support::os::run_blocking;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::environment::Environment;
use super::image::{Image, check_smb_conf, read_smb_conf};
use super::passwords::{self, Passwords};
use super::processes::Processes;
use super::{local_status, own_entry, retry};

/// If a daemon exits sooner than this after its start, it may be in a crash loop. Once that has happened
/// [`SHORT_RUNS_MAX`] times in a row, the daemon's restarts are spaced at least this far apart.
const SHORT_RUN: Duration = Duration::from_secs(1);
const SHORT_RUNS_MAX: u32 = 3;

/// How long Samba's processes may take to sync their files and exit. With a VFS module for CephFS they buffer
/// acknowledged writes, and the sidecar gives them 20 s to flush.
const SAMBA_GRACE: Duration = Duration::from_secs(25);

/// How long a stopping sidecar may take to release the storage and its vote.
const HOLDFAST_GRACE: Duration = Duration::from_secs(20);

/// The time that the child processes of a dead sidecar get to exit before the sidecar is restarted. It is
/// kept short, because nothing renews the service lease of `smbd` until the new sidecar runs.
const RESTART_GRACE: Duration = Duration::from_millis(100);

/// The pause after a failure of `HOLDFAST_PREPARE`.
const PREPARE_INTERVAL: Duration = Duration::from_secs(2);

/// The daemons of a node.
pub(super) struct Daemons<'a> {
    pub(super) environment: &'a Environment,
    pub(super) image: &'a Image,
    pub(super) config: &'a Config,
    pub(super) processes: &'a Processes,
}

#[derive(Clone, Copy)]
enum Daemon<'a> {
    Sidecar,
    Clusterd,
    Winbindd(&'a Path),
    Smbd,
}

impl Daemon<'_> {
    fn name(self) -> &'static str {
        match self {
            Self::Sidecar => "sidecar",
            Self::Clusterd => "clusterd",
            Self::Winbindd(_) => "winbindd",
            Self::Smbd => "smbd",
        }
    }
}

impl Daemons<'_> {
    /// Runs the daemons until `work` ends or `smb.conf` turns out to be unusable. Then stops Samba,
    /// `clusterd` and the sidecar. The sidecar stops last, so that it can tell its peers that the other two
    /// have stopped.
    pub(super) async fn run_during(
        &self,
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let samba = self.config.samba.as_ref().context("the configuration has no [samba]")?;
        let stop_samba = CancellationToken::new();
        let stop_clusterd = CancellationToken::new();
        let stop_sidecar = CancellationToken::new();
        let work = async {
            let result = stop_clusterd.run_until_cancelled(work).await;
            stop_samba.cancel();
            result.unwrap_or(Ok(()))
        };
        let run_samba = async {
            let result = self.run_samba(samba, &stop_samba).await;
            stop_clusterd.cancel();
            result
        };
        let run_clusterd = async {
            if samba.clusterd.is_some() {
                self.keep_running(Daemon::Clusterd, samba, &stop_clusterd).await;
            }
            stop_clusterd.cancelled().await;
            stop_sidecar.cancel();
        };
        let run_sidecar = self.keep_running(Daemon::Sidecar, samba, &stop_sidecar);
        let ((), (), of_samba, of_work) = tokio::join!(run_sidecar, run_clusterd, run_samba, work);
        of_samba.and(of_work)
    }

    async fn run_samba(&self, samba: &SambaConfig, stop: &CancellationToken) -> anyhow::Result<()> {
        if let Some(script) = &self.environment.prepare {
            self.prepare(script, stop).await?;
        }
        let read = retry("a usable smb.conf", async || {
            self.until_databases_serve().await;
            let samba = samba.clone();
            Ok(run_blocking(move || read_smb_conf(&samba)).await?)
        });
        let Some(conf) = stop.run_until_cancelled(read).await else { return Ok(()) };
        check_smb_conf(samba, &conf, self.environment.topology)?;
        let run_winbindd = async {
            if let Some(program) = &self.image.winbindd {
                self.keep_running(Daemon::Winbindd(program), samba, stop).await;
            }
        };
        let Environment { passwords, secret, .. } = self.environment;
        let mut passwords = passwords.as_deref().map(|directory| Passwords::new(directory, secret));
        if let Some(passwords) = &mut passwords {
            stop.run_until_cancelled(passwords.apply_changed()).await;
        }
        let follow_passwords = stop.run_until_cancelled(async {
            while let Some(passwords) = &mut passwords {
                sleep(passwords::INTERVAL).await;
                passwords.apply_changed().await;
            }
        });
        tokio::join!(run_winbindd, follow_passwords, self.keep_running(Daemon::Smbd, samba, stop));
        Ok(())
    }

    /// Runs the `HOLDFAST_PREPARE` command, and retries it until it succeeds or `stop` is cancelled.
    async fn prepare(&self, script: &str, stop: &CancellationToken) -> anyhow::Result<()> {
        while stop.run_until_cancelled(self.until_databases_serve()).await.is_some() {
            info!("running HOLDFAST_PREPARE");
            let mut command = Command::new("/bin/sh");
            command.args(["-c", script]);
            let mut session = self.processes.start(command).context("HOLDFAST_PREPARE needs a shell")?;
            match stop.run_until_cancelled(session.wait()).await {
                Some(Ok(())) => break,
                Some(Err(error)) => {
                    warn!(%error, "HOLDFAST_PREPARE has failed; retrying before Samba starts")
                }
                None => {}
            }
            session.end(SAMBA_GRACE).await;
            stop.run_until_cancelled(sleep(PREPARE_INTERVAL)).await;
        }
        Ok(())
    }

    /// Waits until `clusterd` serves the databases. If a Samba program were started before then, it would
    /// hang or exit.
    async fn until_databases_serve(&self) {
        let Ok((paths, _)) = self.config.clusterd() else { return };
        let serve = async || {
            let status = local_status(self.config).await?;
            ensure!(
                own_entry(&status)?.shares_databases,
                "this node is drained, or lacks a quorum; see `holdfast status`"
            );
            let paths = paths.clone();
            ensure!(
                run_blocking(move || clusterd::transfer::has_joined(&paths)).await,
                "clusterd does not serve"
            );
            Ok(())
        };
        retry("the cluster's databases", serve).await;
    }

    async fn keep_running(&self, daemon: Daemon<'_>, samba: &SambaConfig, stop: &CancellationToken) {
        let is_samba = matches!(daemon, Daemon::Smbd | Daemon::Winbindd(_));
        let mut short_runs = 0_u32;
        while !stop.is_cancelled() {
            if is_samba && stop.run_until_cancelled(self.until_databases_serve()).await.is_none() {
                return;
            }
            let started_at = Instant::now();
            match self.processes.start(self.command(daemon, samba)) {
                Ok(mut session) => {
                    info!(daemon = daemon.name(), "started a daemon");
                    if !is_samba {
                        session.protect_from_oom_killer();
                    }
                    let Some(result) = stop.run_until_cancelled(session.wait()).await else {
                        return session.end(if is_samba { SAMBA_GRACE } else { HOLDFAST_GRACE }).await;
                    };
                    let cause = result.err().map(|error| error.to_string());
                    warn!(daemon = daemon.name(), cause, "a daemon has exited; restarting it");
                    session.end(if is_samba { SAMBA_GRACE } else { RESTART_GRACE }).await;
                }
                Err(error) => warn!(error = format!("{error:#}"), "failed to start a daemon; retrying"),
            }
            short_runs = if started_at.elapsed() < SHORT_RUN { short_runs.saturating_add(1) } else { 0 };
            if short_runs >= SHORT_RUNS_MAX {
                stop.run_until_cancelled(sleep(SHORT_RUN.saturating_sub(started_at.elapsed()))).await;
            }
        }
    }

    fn command(&self, daemon: Daemon<'_>, samba: &SambaConfig) -> Command {
        let of_holdfast = |verb| {
            let mut command = Command::new(&self.image.holdfast);
            command.args([verb, "--config"]).arg(&self.config.path).env("HOLDFAST_SHIM", &self.image.shim);
            command
        };
        let of_samba = |program: &Path| {
            let mut command = Command::new(program);
            command.args(["--foreground", "--no-process-group", "--debug-stdout"]);
            command.arg(format!("--configfile={}", samba.smb_conf.display()));
            command
        };
        match daemon {
            Daemon::Sidecar => of_holdfast("run"),
            Daemon::Clusterd => of_holdfast("clusterd"),
            Daemon::Winbindd(program) => of_samba(program),
            Daemon::Smbd => {
                let mut libraries = self.image.shim.clone().into_os_string();
                // Keep any libraries that the container image already preloads, such as `nss_wrapper`.
                if let Some(others) = std::env::var_os("LD_PRELOAD") {
                    libraries.extend([":".into(), others]);
                }
                let mut command = of_samba(&self.image.smbd);
                command.env("LD_PRELOAD", libraries).env("HOLDFAST_RUN_DIR", &samba.run_dir);
                command
            }
        }
    }
}
