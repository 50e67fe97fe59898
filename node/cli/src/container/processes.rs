//! Starts, ends and reaps the processes of the container.
//!
//! Each program runs in its own session, so that its descendants can be found, much as systemd uses a cgroup.
//! A process group would not do, because the sidecar starts each hook in a separate group.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, io};

use anyhow::Context;
use nix::sys::prctl;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, getsid, setsid};
use tokio::signal::unix;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tracing::warn;

use super::environment::SECRET;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long to wait for killed processes to exit. A process that hangs on the storage must not prevent a
/// restart.
const KILL_TIMEOUT: Duration = Duration::from_millis(500);

/// The child processes that have not been reaped yet, each with the channel for reporting its exit status.
pub(super) struct Processes(RefCell<BTreeMap<Pid, oneshot::Sender<WaitStatus>>>);

/// A program and its descendants.
pub(super) struct Session {
    leader: Pid,
    ended: oneshot::Receiver<WaitStatus>,
}

impl Processes {
    /// Makes this process adopt all orphaned descendants, even if it is not process 1.
    pub(super) fn new() -> anyhow::Result<Self> {
        prctl::set_child_subreaper(true).context("cannot become a subreaper")?;
        Ok(Self(RefCell::default()))
    }

    /// Starts a program in a new session, with its standard error redirected to standard output.
    pub(super) fn start(&self, mut command: Command) -> anyhow::Result<Session> {
        command.stdin(Stdio::null()).stderr(io::stdout());
        // Keep the cluster's secret and systemd's variables out of the child's environment. A container
        // engine may pass systemd's variables through, which would make the sidecar believe that it runs as a
        // systemd unit.
        for variable in [SECRET, "NOTIFY_SOCKET", "INVOCATION_ID"] {
            command.env_remove(variable);
        }
        let detach = || {
            setsid()?;
            Ok(prctl::set_pdeathsig(Signal::SIGKILL)?)
        };
        // SAFETY: `detach` only makes two system calls. It does not allocate memory or take a lock.
        #[expect(unsafe_code, reason = "the standard library cannot start a session")]
        let spawned = unsafe { command.pre_exec(detach) }.spawn();
        let child = spawned.with_context(|| format!("cannot start {}", command.get_program().display()))?;
        let leader = Pid::from_raw(child.id().cast_signed());
        let (report, ended) = oneshot::channel();
        self.0.borrow_mut().insert(leader, report);
        Ok(Session { leader, ended })
    }

    /// Reaps exited child processes after each SIGCHLD. It skips children that are in the same session as
    /// this process, such as `testparm`. The code that started such a child waits for it itself.
    pub(super) async fn reap(&self, mut ended_children: unix::Signal) {
        let own = getsid(None);
        while ended_children.recv().await.is_some() {
            for pid in all_processes().filter(|pid| getsid(Some(*pid)) != own) {
                let status = waitpid(pid, Some(WaitPidFlag::WNOHANG));
                if status != Ok(WaitStatus::StillAlive)
                    && let Some(report) = self.0.borrow_mut().remove(&pid)
                    && let Ok(status) = status
                {
                    // The send fails if `Session::end` has dropped the receiver, which is harmless.
                    let _ = report.send(status);
                }
            }
        }
    }
}

impl Session {
    /// Waits until the program exits, and returns an error unless its exit code is 0. The program's
    /// descendants may still be running afterwards.
    pub(super) async fn wait(&mut self) -> anyhow::Result<()> {
        match (&mut self.ended).await {
            Ok(WaitStatus::Exited(_, 0)) => Ok(()),
            Ok(WaitStatus::Exited(_, code)) => anyhow::bail!("exit code {code}"),
            Ok(WaitStatus::Signaled(_, signal, _)) => anyhow::bail!("{signal}"),
            _ => anyhow::bail!("an unknown signal"),
        }
    }

    /// Lets the kernel kill other processes first if memory runs out. No effect without CAP_SYS_RESOURCE.
    pub(super) fn protect_from_oom_killer(&self) {
        const SCORE: i32 = -900;

        let file = format!("/proc/{}/oom_score_adj", self.leader);
        if fs::read_to_string(&file).is_ok_and(|inherited| inherited.trim().parse().ok() > Some(SCORE)) {
            let _ = fs::write(file, SCORE.to_string());
        }
    }

    /// Sends SIGTERM to all processes in the session, and SIGKILL to any that remain after `grace`.
    pub(super) async fn end(self, grace: Duration) {
        self.signal(Signal::SIGTERM);
        self.signal(Signal::SIGCONT);
        let began_at = Instant::now();
        let mut is_killing = false;
        while let Some(pid) = self.members().next() {
            if is_killing && began_at.elapsed() >= grace + KILL_TIMEOUT {
                return warn!(%pid, "a process has not exited after SIGKILL; check the storage, and CAP_KILL");
            }
            if began_at.elapsed() >= grace {
                if !std::mem::replace(&mut is_killing, true) {
                    warn!(%pid, ?grace, "killing processes that have not exited after SIGTERM");
                }
                self.signal(Signal::SIGKILL);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn signal(&self, signal: Signal) {
        // Errors are ignored, because a process may have exited in the meantime.
        self.members().for_each(|pid| _ = kill(pid, signal));
    }

    fn members(&self) -> impl Iterator<Item = Pid> {
        all_processes().filter(|pid| getsid(Some(*pid)) == Ok(self.leader))
    }
}

fn all_processes() -> impl Iterator<Item = Pid> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).map(Pid::from_raw)
}
