//! Watches the processes of the SMB service until they exit.
//!
//! A process counts as alive from the time of its hello until the kernel reports its exit (its pidfd becomes
//! readable). A closed connection to the sidecar does not prove that the process has exited. The process may
//! reconnect, and a dying process can serve its client until it is dead.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use futures::future::BoxFuture;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, Signal, pidfd_getfd, pidfd_open, pidfd_send_signal};
use samba::tdb::Tdb;
use samba::{Layout, LocalDatabases, Location, StoreError};
use shim_protocol::proc_stat::ProcStat;
use socket2::{SockRef, Socket};
use support::os;
pub use support::processes::{is_ending, is_ending_or_killed, named, signal};
use support::tcp_table::{TcpTable, sockets_of};
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;
use tracing::debug;

use super::admission::descends_from;
use crate::installation::host::{Host, Process, TreeConnectRecord};

/// The living processes of one incarnation of the SMB service.
#[derive(Debug)]
pub struct Processes {
    /// The process that accepts clients. All others descend from it.
    pub main_process: u32,
    host: &'static dyn Host,
    /// The live processes. Waiting on this channel cannot fail, because `self` owns the sender.
    living: watch::Sender<BTreeMap<u32, Watched>>,
}

#[derive(Debug)]
struct Watched(Arc<dyn Process>);

impl Processes {
    /// Creates an empty set of watched processes for the `smbd` with this main process.
    pub fn new(main_process: u32) -> Self {
        Self::on(&Linux, main_process)
    }

    pub(crate) fn on(host: &'static dyn Host, main_process: u32) -> Self {
        Self { host, main_process, living: watch::Sender::default() }
    }

    /// Watches a process from now on. Returns a future that resolves when it has exited, or `None` if it is
    /// watched already.
    ///
    /// # Errors
    ///
    /// Fails if there is no process `pid`, or if that process does not belong to this `smbd`. The second
    /// check is needed because `pid` may have been reused for an unrelated process, which `Self::kill_all`
    /// must not kill.
    pub fn watch(self: &Arc<Self>, pid: u32) -> io::Result<Option<impl Future<Output = ()> + use<>>> {
        if self.has(pid) {
            return Ok(None);
        }
        // Open the pidfd before checking that the process belongs to smbd. In the other order, the pid could
        // be reused in between, and we would later signal an unrelated process.
        let process = self.host.process(pid)?;
        if !self.host.descends_from(pid, self.main_process) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let watched = Watched(Arc::clone(&process));
        // Another task may have started watching the process in the meantime.
        if !self.living.send_if_modified(|living| living.insert(pid, watched).is_none()) {
            return Ok(None);
        }

        let processes = Arc::clone(self);
        Ok(Some(async move {
            if let Err(error) = process.exit().await {
                debug!(pid, %error, "cannot wait for the end of a process");
            }
            processes.living.send_modify(|living| _ = living.remove(&pid));
        }))
    }

    /// Resolves when the last process has exited. If none is watched yet, first waits for one.
    pub(crate) async fn all_ended_after_first(&self) {
        let _ = self.living.subscribe().wait_for(|living| !living.is_empty()).await;
        self.all_ended().await;
    }

    /// Resolves when there is no process left.
    pub(crate) async fn all_ended(&self) {
        let _ = self.living.subscribe().wait_for(|living| living.is_empty()).await;
    }

    /// Resolves when a process has exited, or at once if it is not watched.
    pub(crate) async fn without(&self, pid: u32) {
        let _ = self.living.subscribe().wait_for(|living| !living.contains_key(&pid)).await;
    }

    /// Whether a process is watched and has not exited.
    pub(crate) fn has(&self, pid: u32) -> bool {
        self.living.borrow().contains_key(&pid)
    }

    /// The ids of the living processes.
    pub(crate) fn ids(&self) -> Vec<u32> {
        self.living.borrow().keys().copied().collect()
    }

    /// Detects children that hang after the main process has exited. Waits for that exit, and then until no
    /// child has exited for `timeout`.
    pub(crate) async fn children_hang(&self, timeout: Duration) {
        self.without(self.main_process).await;
        let mut living = self.living.subscribe();
        while tokio::time::timeout(timeout, living.changed()).await.is_ok() {}
    }

    /// Sends SIGKILL to all processes, so that they cannot serve clients any more.
    pub(crate) fn kill_all(&self) {
        self.send(Signal::KILL, |_| true);
    }

    /// Sends a signal to the processes for which `is_wanted` is true.
    pub(crate) fn send(&self, signal: Signal, is_wanted: impl Fn(u32) -> bool) {
        for (pid, process) in self.living.borrow().iter().filter(|(pid, _)| is_wanted(**pid)) {
            if let Err(error) = process.0.signal(signal) {
                debug!(pid, %error, "the process has already exited");
            }
        }
    }
}

/// The machine on which this program runs.
#[derive(Debug)]
pub(crate) struct Linux;

impl Host for Linux {
    fn process(&self, pid: u32) -> io::Result<Arc<dyn Process>> {
        let raw = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(pidfd_open(raw, PidfdFlags::NONBLOCK)?))
    }

    fn descends_from(&self, pid: u32, ancestor: u32) -> bool {
        descends_from(pid, ancestor)
    }

    fn is_ending(&self, pid: u32) -> bool {
        is_ending(pid)
    }

    fn is_ending_or_killed(&self, pid: u32) -> bool {
        is_ending_or_killed(pid)
    }

    fn has_lost_client(&self, pid: u32) -> BoxFuture<'static, bool> {
        Box::pin(async move { is_ending_or_killed(pid) || !has_client(pid).await })
    }

    fn databases(
        &self,
        location: &Location,
        layout: Layout,
        lock_timeout: Duration,
    ) -> Result<LocalDatabases, StoreError> {
        LocalDatabases::open(&Tdb::load()?, location, layout, lock_timeout)
    }

    fn tree_connects(
        &self,
        location: &Location,
        layout: Layout,
    ) -> Result<Vec<TreeConnectRecord>, StoreError> {
        let records = samba::tree_connects::read(&Tdb::load()?, location, layout)?.into_iter();
        let connects = records.map(|record| TreeConnectRecord {
            process: record.server_id.pid.try_into().unwrap_or_default(),
            tree_id: record.tcon_global_id,
            share: record.share_name,
        });
        Ok(connects.collect())
    }

    fn name_hash(&self, service_path: &str, path: &str) -> u32 {
        Tdb::load().expect("it was loaded at the start").name_hash(service_path, path)
    }
}

/// On Linux, a process is represented by a pidfd.
impl Process for OwnedFd {
    fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(pidfd_send_signal(self, signal)?)
    }

    #[expect(unsafe_code, reason = "tokio cannot see that the descriptor of an `Arc<OwnedFd>` never changes")]
    fn exit(self: Arc<Self>) -> BoxFuture<'static, io::Result<()>> {
        // SAFETY: the `Arc` keeps the descriptor open and unchanged for as long as the `AsyncFd` has it.
        Box::pin(async move { unsafe { AsyncFd::register(self) }?.readable().await.map(drop) })
    }
}

/// Returns whether the process `pid` still serves a client. It does if it has a live connection on one of its
/// parent's listening ports. Returns true if this cannot be determined.
pub(crate) async fn has_client(pid: u32) -> bool {
    // Use a blocking thread, because a process can have thousands of open files.
    let found = os::run_blocking(move || {
        by_sockets(pid).or_else(|error| {
            debug!(pid, %error, "cannot copy the sockets of a process; reading the list of all connections");
            by_table(pid)
        })
    });
    !matches!(found.await, Ok(false))
}

/// Checks whether a process still has a client connection, by duplicating and inspecting its sockets. This
/// fails if `kernel.yama.ptrace_scope` is 3.
fn by_sockets(pid: u32) -> io::Result<bool> {
    let parent = ProcStat::of(pid.into())?.ok_or(io::ErrorKind::NotFound)?.parent;
    let mut ports = BTreeSet::new();
    any_socket(parent, |socket| {
        ports.extend(port(socket).filter(|_| socket.is_listener().unwrap_or(false)));
        false
    })?;
    any_socket(pid, |socket| {
        let is_accepted = port(socket).is_some_and(|port| ports.contains(&port));
        is_accepted && socket.peer_addr().is_ok() && !is_shut_down(socket)
    })
}

/// Like [`by_sockets`], but reads the kernel's list of all connections. With 10,000 of them, this takes some
/// tens of milliseconds.
fn by_table(pid: u32) -> io::Result<bool> {
    let table = TcpTable::of(pid)?;
    let own = sockets_of(pid)?;
    Ok(table.accepted_by(|_| true).any(|connection| own.contains(&connection.inode)))
}

/// Returns whether any socket of a process satisfies `is_wanted`. The predicate is called with a duplicate of
/// each socket, and should return quickly because the duplicate keeps the connection open.
fn any_socket(pid: u32, mut is_wanted: impl FnMut(&Socket) -> bool) -> io::Result<bool> {
    let raw = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::NotFound)?;
    let pidfd = pidfd_open(raw, PidfdFlags::empty())?;
    for descriptor in fs::read_dir(format!("/proc/{pid}/fd"))? {
        let descriptor = descriptor?;
        // The descriptor may have been closed meanwhile.
        let Ok(link) = fs::read_link(descriptor.path()) else { continue };
        let number = descriptor.file_name().to_str().and_then(|number| number.parse().ok());
        let Some(number) = number.filter(|_| link.as_os_str().as_encoded_bytes().starts_with(b"socket:"))
        else {
            continue;
        };
        match pidfd_getfd(&pidfd, number, PidfdGetfdFlags::empty()) {
            Ok(copy) if is_wanted(&SockRef::from(&copy)) => return Ok(true),
            Ok(_) | Err(Errno::BADF) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(false)
}

/// The local port of an internet socket.
fn port(socket: &Socket) -> Option<u16> {
    Some(socket.local_addr().ok()?.as_socket()?.port())
}

/// Whether the other end of a connection has closed it.
fn is_shut_down(socket: &Socket) -> bool {
    let ended = PollFlags::RDHUP | PollFlags::HUP | PollFlags::ERR;
    let mut polled = [PollFd::new(socket, PollFlags::RDHUP)];
    poll(&mut polled, Some(&Timespec::default())).is_ok() && polled[0].revents().intersects(ended)
}

#[cfg(test)]
mod tests {
    use std::io::BufRead;
    use std::process::Command;

    use super::*;

    #[tokio::test]
    async fn a_process_has_a_client_until_the_client_closes_its_connection() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (server, _) = listener.accept().unwrap();
        let mut child =
            Command::new("sleep").arg("60").stdin(std::os::fd::OwnedFd::from(server)).spawn().unwrap();
        let both = || [by_sockets(child.id()).unwrap(), by_table(child.id()).unwrap()];
        let is_served = both();
        client.shutdown(std::net::Shutdown::Both).unwrap();
        let is_served_still = both();
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!((is_served, is_served_still), ([true; 2], [false; 2]));
        assert!(has_client(child.id()).await, "if it is unknown, it counts as served");
    }

    /// Starts a shell with one child. Returns the shell and the child's process id.
    fn process_with_child() -> (std::process::Child, u32) {
        let mut command = Command::new("sh");
        command.args(["-c", "sleep 60 & echo $!; wait"]).stdout(std::process::Stdio::piped());
        let mut shell = command.spawn().unwrap();
        let mut line = String::new();
        io::BufReader::new(shell.stdout.take().unwrap()).read_line(&mut line).unwrap();
        (shell, line.trim().parse().unwrap())
    }

    #[tokio::test]
    async fn children_hang_when_the_main_process_has_ended_and_none_follows() {
        const TIMEOUT: Duration = Duration::from_millis(50);
        let (mut main, child) = process_with_child();
        let processes = Arc::new(Processes::new(main.id()));
        for pid in [main.id(), child] {
            tokio::spawn(processes.watch(pid).unwrap().expect("not watched yet"));
        }
        let while_main_lives = tokio::time::timeout(4 * TIMEOUT, processes.children_hang(TIMEOUT)).await;
        main.kill().unwrap();
        main.wait().unwrap();
        processes.children_hang(TIMEOUT).await;
        let left = processes.ids();
        processes.kill_all();
        processes.all_ended().await;
        assert!(while_main_lives.is_err());
        assert_eq!(left, [child]);
    }

    #[tokio::test]
    async fn only_processes_of_the_service_are_watched_and_killed() {
        let (mut main, child) = process_with_child();
        let mut unrelated = Command::new("sleep").arg("60").spawn().unwrap();
        let processes = Arc::new(Processes::new(main.id()));
        let error = processes.watch(unrelated.id()).map(drop).unwrap_err();
        let started_at = ProcStat::of(child.into()).unwrap().unwrap().started_at;
        let to_another = signal(child, started_at + 1, Signal::KILL);
        signal(child, started_at, Signal::KILL).unwrap();
        // The shell exits as soon as its only child has been killed.
        assert!(main.wait().unwrap().success());
        let is_alive = unrelated.try_wait().unwrap().is_none();
        unrelated.kill().unwrap();
        unrelated.wait().unwrap();
        assert_eq!((error.kind(), is_alive), (io::ErrorKind::NotFound, true));
        assert_eq!(to_another.unwrap_err().kind(), io::ErrorKind::NotFound, "it was another process");
    }

    #[test]
    fn a_killed_process_is_ending_whether_or_not_it_is_reaped() {
        assert!(!is_ending(std::process::id()));
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        assert!(!is_ending(child.id()));
        child.kill().unwrap();
        runner::wait::blocking_until!(is_ending_or_killed(child.id()), "the effect of the kill");
        child.wait().unwrap();
        assert!(is_ending(child.id()));
    }
}
