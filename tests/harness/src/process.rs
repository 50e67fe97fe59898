//! Starts child processes in such a way that neither they nor their descendants outlive the harness.
//!
//! Each program runs in its own process group, so that one `kill(2)` reaches all its processes at once, even
//! those that were just forked. Each group has a *guard*, which is a small shell that waits on a pipe. The
//! guard kills the group if the harness ends without cleaning up, for example after a panic, Ctrl-C or
//! SIGKILL. The harness also makes itself a subreaper, so that it can reap all descendants. Reaping matters
//! because Samba uses `kill(pid, 0)` to test whether the process that owns an open is dead. That call
//! succeeds for a zombie, so Samba would treat an unreaped `smbd` child as alive.

use std::{
    fs, io,
    os::unix::process::{CommandExt, ExitStatusExt},
    path::Path,
    process::{Child, Command, ExitStatus, Stdio},
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use ::support::tcp_table::sockets_of;
use anyhow::{Context, Result, anyhow, bail};
use nix::{
    errno::Errno,
    sys::{
        prctl,
        signal::{Signal, kill, killpg},
        wait::{WaitPidFlag, WaitStatus, waitpid},
    },
    time::{clock_getcpuclockid, clock_gettime},
    unistd::{Pid, getpgid},
};
use runner::wait;
use shim_protocol::proc_stat::ProcStat;

/// Pause between two polls of a process that should end.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The script of the guard, a shell that cleans up after the harness. It waits until the harness exits or
/// closes the shell's standard input, and then kills process group `$1`.
const GUARD_SCRIPT: &str = r#"read -r _; kill -9 "-$1""#;

/// A running program and all its descendants. Dropping it kills them.
#[derive(Debug)]
pub struct ProcessGroup {
    program: String,
    /// The id of the process that was spawned, which is also the id of the process group.
    leader: Pid,
    guard: Child,
    /// The exit status of `leader`. It is `None` until that process has been reaped.
    exit_status: Option<ExitStatus>,
    /// Whether all processes have been reaped. If so, the group's id may have been reused, and must not be
    /// signalled.
    gone: bool,
    is_paused: AtomicBool,
}

impl ProcessGroup {
    /// Starts a program. Its standard input is empty. The caller chooses where its output goes.
    pub fn spawn(mut command: Command) -> Result<Self> {
        let program = command.get_program().to_string_lossy().into_owned();
        let cannot_start = || format!("cannot start {program}");
        prctl::set_child_subreaper(true).with_context(cannot_start)?;

        let child = command.stdin(Stdio::null()).process_group(0).spawn().with_context(cannot_start)?;
        let leader = Pid::from_raw(i32::try_from(child.id()).expect("Linux process ids fit"));
        let guard = Command::new("/bin/sh")
            .args(["-c", GUARD_SCRIPT, "holdfast-guard", &leader.to_string()])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .inspect_err(|_| {
                // The guard shell could not be started, so nothing would kill the process group when the
                // harness exits. Kill the group now, so that it cannot outlive the harness.
                let _ = killpg(leader, Signal::SIGKILL);
            })
            .context("cannot start /bin/sh")?;
        Ok(Self { program, leader, guard, exit_status: None, gone: false, is_paused: AtomicBool::new(false) })
    }

    /// Returns the id of the process that was spawned. It is also the id of the process group.
    pub fn pid(&self) -> i32 {
        self.leader.as_raw()
    }

    /// Whether the leader of the process group is still running.
    pub fn is_running(&mut self) -> bool {
        self.try_exit_status().is_none()
    }

    /// The exit status of the process group's leader, or `None` while it is running.
    pub fn try_exit_status(&mut self) -> Option<ExitStatus> {
        if self.exit_status.is_none() {
            self.reap(self.leader);
        }
        self.exit_status
    }

    /// Waits for the process group's leader to exit, and returns its status. Returns `None` if it is still
    /// running after `timeout`.
    pub async fn wait(&mut self, timeout: Duration) -> Option<ExitStatus> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(status) = self.try_exit_status() {
                return Some(status);
            }
            if Instant::now() >= deadline {
                return None;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends SIGTERM to the process group's leader, and waits until the whole group has exited. If that takes
    /// longer than `timeout`, kills the group and returns an error.
    pub async fn terminate(&mut self, timeout: Duration) -> Result<()> {
        if self.is_running() {
            // It is safe to signal this process id: the process has not been reaped yet, so the id cannot
            // have been reused.
            let _ = kill(self.leader, Signal::SIGTERM);
        }
        let deadline = Instant::now() + timeout;
        while self.reap(self.whole_group()) {
            if Instant::now() >= deadline {
                self.kill()?;
                bail!(
                    "process group {} ({}) did not end within {timeout:?} after SIGTERM",
                    self.leader,
                    self.program
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        // All processes of the group have exited. `kill` is still needed to end and reap the guard shell that
        // watches over the group.
        self.kill()
    }

    /// Kills one process of this group with SIGKILL, and waits until its parent has reaped it.
    pub async fn kill_member(&self, pid: i32) -> Result<()> {
        let is_there = || getpgid(Some(Pid::from_raw(pid))) == Ok(self.leader);
        if is_there() {
            let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
        }
        wait::try_until!(!is_there(), "its end").map_err(|_| self.unkillable())
    }

    fn unkillable(&self) -> anyhow::Error {
        anyhow!("process group {} ({}) survived SIGKILL: is one in state D?", self.leader, self.program)
    }

    /// The process of this group that owns the socket with this inode.
    pub fn holder_of_socket(&self, inode: u64) -> Option<i32> {
        self.members().into_iter().find(|&pid| has_socket(pid, inode))
    }

    /// The processes of this group, including zombies.
    pub fn members(&self) -> Vec<i32> {
        let is_member = |pid: &i32| getpgid(Some(Pid::from_raw(*pid))) == Ok(self.leader);
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).filter(is_member).collect()
    }

    fn whole_group(&self) -> Pid {
        Pid::from_raw(-self.leader.as_raw())
    }

    /// Sends SIGKILL to the whole group without waiting, so that several groups can be killed at once.
    /// Afterwards, call [`ProcessGroup::kill`] to reap the processes.
    pub fn send_kill(&self) {
        if !self.gone {
            // The group's id cannot have been reused while the group has a member, even a zombie. An error
            // (ESRCH) only means that no member is left.
            let _ = killpg(self.leader, Signal::SIGKILL);
        }
    }

    /// Kills the whole group with SIGKILL and reaps it. When this method returns, all processes of the group
    /// are gone, and the kernel has closed their sockets. The method blocks until then, which usually takes a
    /// few milliseconds.
    pub fn kill(&mut self) -> Result<()> {
        if self.gone {
            return Ok(());
        }
        self.send_kill();
        // Kill the guard shell before reaping the process group. Once the group is reaped, its id may be
        // reused, and the guard could kill unrelated processes.
        let _ = self.guard.kill();
        let _ = self.guard.wait();

        // The harness is a subreaper. When a process dies, its children become children of the harness, and
        // this happens before the dead process can be reaped. So once the harness has no child left in the
        // group, all descendants are gone.
        wait::try_blocking_until!(!self.reap(self.whole_group()), "its end")
            .map_err(|_| self.unkillable())?;
        self.gone = true;
        Ok(())
    }

    /// Sends SIGKILL without waiting. Returns whether the whole group has already ended.
    pub fn try_kill(&mut self) -> bool {
        self.send_kill();
        self.gone || !self.reap(self.whole_group())
    }

    /// Stops the whole group where it is (SIGSTOP).
    pub fn pause(&self) {
        self.is_paused.store(true, Ordering::Relaxed);
        let _ = killpg(self.leader, Signal::SIGSTOP);
    }

    /// Whether the group has been paused and not yet resumed.
    pub fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::Relaxed)
    }

    /// Continues a stopped group (SIGCONT).
    pub fn resume(&self) {
        self.is_paused.store(false, Ordering::Relaxed);
        let _ = killpg(self.leader, Signal::SIGCONT);
    }

    /// Reaps the children that have exited. `which` selects the children, like the `pid` argument of
    /// `waitpid(2)`. Returns true if the harness still has a child that matches `which`, and false otherwise.
    fn reap(&mut self, which: Pid) -> bool {
        loop {
            let (pid, status) = match waitpid(which, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::Exited(pid, code)) => (pid, code << 8),
                Ok(WaitStatus::Signaled(pid, signal, _)) => (pid, signal as i32),
                Err(Errno::ECHILD) => return false,
                Ok(_) | Err(_) => return true,
            };
            if pid == self.leader {
                self.exit_status = Some(ExitStatus::from_raw(status));
            }
        }
    }
}

/// Whether a process has ended but was not reaped.
pub fn is_zombie(pid: i32) -> bool {
    matches!(ProcStat::of(pid.cast_unsigned().into()), Ok(Some(stat)) if stat.has_ended)
}

/// The processor time that a process has used so far. Zero if it does not exist.
pub fn processor_time(pid: i32) -> Duration {
    let clock = clock_getcpuclockid(Pid::from_raw(pid));
    clock.and_then(clock_gettime).map_or(Duration::ZERO, Duration::from)
}

/// The most memory that a process has had in use so far, in bytes. Zero if it does not exist.
pub fn peak_memory(pid: i32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let kibibytes = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB"));
    kibibytes.and_then(|kibibytes| kibibytes.parse::<u64>().ok()).unwrap_or_default() * 1024
}

/// The number of open file descriptors of a process. Zero if it does not exist.
pub fn open_files(pid: i32) -> usize {
    fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten().count()
}

/// Whether a process owns the socket with this inode.
pub(crate) fn has_socket(pid: i32, inode: u64) -> bool {
    sockets_of(pid.cast_unsigned()).is_ok_and(|sockets| sockets.contains(&inode))
}

/// The last lines of these logs, for an error message. Unreadable files count as empty.
pub fn last_lines(logs: &[&Path]) -> String {
    const LINES: usize = 20;
    let text: String = logs.iter().map(|log| fs::read_to_string(log).unwrap_or_default()).collect();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LINES)..].join("\n")
}

/// Runs a program to completion, and returns its standard output. If the program fails, the error contains
/// its standard error output.
pub fn stdout_of(command: &mut Command) -> io::Result<String> {
    let output = command.output()?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }
    let program = command.get_program().display();
    let messages = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("{program}: {}", messages.trim())))
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // `drop` cannot report an error. Callers that need to see it call `kill` themselves.
        let _ = self.kill();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alive(pid: i32) -> bool {
        nix::sys::signal::kill(Pid::from_raw(pid), None).is_ok()
    }

    #[test]
    fn kill_ends_and_reaps_children_and_orphans() {
        let dir = tempfile::tempdir().unwrap();
        let pids = dir.path().join("pids");
        let mut command = Command::new("/bin/sh");
        // The script starts two `sleep` processes: an orphaned grandchild, whose parent exits at once, and a
        // direct child.
        command.args([
            "-c",
            "(sleep 60 & echo $! >> $0); sleep 60 & echo $! >> $0; wait",
            pids.to_str().unwrap(),
        ]);
        let mut group = ProcessGroup::spawn(command).unwrap();
        let text = wait::blocking_until!(
            fs::read_to_string(&pids).ok().filter(|text| text.lines().count() == 2),
            "two children"
        );
        let sleepers: Vec<i32> = text.lines().map(|pid| pid.parse().unwrap()).collect();
        assert!(group.is_running() && sleepers.iter().all(|&pid| alive(pid)));

        group.kill().unwrap();

        assert!(!alive(group.pid()), "the shell is alive or a zombie");
        assert!(!sleepers.iter().any(|&pid| alive(pid)), "a descendant is alive or a zombie");
        assert_eq!(group.try_exit_status().unwrap().signal(), Some(9));
    }

    #[test]
    fn the_guard_kills_when_the_harness_is_gone() {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "sleep 60 & wait"]);
        let mut group = ProcessGroup::spawn(command).unwrap();
        // Close the guard's pipe, as the kernel does when the harness exits.
        drop(group.guard.stdin.take());
        wait::blocking_until!(!group.is_running(), "the kill by the guard");
        assert_eq!(group.try_exit_status().unwrap().signal(), Some(9));
    }

    #[tokio::test]
    async fn terminate_waits_for_the_whole_group() {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "trap 'kill $!; exit 0' TERM; sleep 60 & wait"]);
        let mut group = ProcessGroup::spawn(command).unwrap();
        // Wait until the child has executed `sleep`. Before that it still has the shell's signal handler, and
        // would ignore the signal.
        let is_sleep = |pid: &i32| {
            fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim_end() == "sleep")
        };
        let all = wait::until!(wait::is(group.members(), |all| all.iter().any(is_sleep)), "the child");
        group.terminate(wait::LIMIT).await.unwrap();
        assert!(!all.iter().any(|&pid| alive(pid)));
        assert!(group.try_exit_status().unwrap().success());
    }

    #[tokio::test]
    async fn terminate_kills_a_process_that_does_not_exit() {
        let dir = tempfile::tempdir().unwrap();
        let ready = dir.path().join("ready");
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "trap '' TERM; echo > $0; sleep 60", ready.to_str().unwrap()]);
        let mut group = ProcessGroup::spawn(command).unwrap();
        wait::until!(ready.exists(), "the trap");
        let all = group.members();
        let error = group.terminate(Duration::from_millis(100)).await.unwrap_err();
        assert!(error.to_string().ends_with("after SIGTERM"), "{error}");
        assert!(!all.iter().any(|&pid| alive(pid)), "a process is left");
    }

    #[test]
    fn a_zombie_is_distinguished_from_a_running_process() {
        let mut child = Command::new("/bin/sh").args(["-c", "exit"]).spawn().unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        wait::blocking_until!(is_zombie(pid), "a zombie");
        child.wait().unwrap();
        assert!(!is_zombie(pid), "it was reaped");
        assert!(!is_zombie(i32::try_from(std::process::id()).unwrap()), "this process is running");
    }

    #[tokio::test]
    async fn exit_code_is_reported() {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", "exit 3"]);
        let mut group = ProcessGroup::spawn(command).unwrap();
        let status = group.wait(wait::LIMIT).await.unwrap();
        assert_eq!(status.code(), Some(3));
    }
}
