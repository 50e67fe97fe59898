//! Checks whether a process is alive, using `/proc/PID/stat` (proc_pid_stat(5)).

use std::fs::File;
use std::io::{self, ErrorKind, Read};

/// The kernel's data about a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcStat {
    /// Whether the process is a zombie: it has exited, but its parent has not reaped it yet. Signals can
    /// still be sent to a zombie.
    pub has_ended: bool,
    /// Whether it is exiting. The kernel sets this before it closes the files of the process.
    pub is_exiting: bool,
    /// Whether a signal or a debugger has stopped it.
    pub is_stopped: bool,
    /// The id of the parent: the process that forked this one, or the process that adopted this one after the
    /// original parent exited.
    pub parent: u32,
    /// When the process was started, in kernel ticks since boot. This time distinguishes the process from a
    /// later one that reuses its process id.
    pub started_at: u64,
}

impl ProcStat {
    /// Reads the data of a process; `None` if the process does not exist.
    ///
    /// # Errors
    ///
    /// Fails if the data cannot be read or parsed. In that case the process may still be alive.
    pub fn of(pid: u64) -> io::Result<Option<Self>> {
        Self::read(File::open(format!("/proc/{pid}/stat")))
    }

    fn read(opened: io::Result<File>) -> io::Result<Option<Self>> {
        let mut stat = String::new();
        match opened.and_then(|mut file| file.read_to_string(&mut stat)) {
            Ok(_) => {
                let unreadable =
                    || io::Error::new(ErrorKind::InvalidData, "unknown contents of /proc/PID/stat");
                Self::parse(&stat).ok_or_else(unreadable).map(Some)
            }
            Err(error) if is_gone(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn parse(stat: &str) -> Option<Self> {
        /// The kernel's PF_EXITING.
        const EXITING: u64 = 0x4;
        /// The number of fields in `/proc/PID/stat` between the parent's id and the flags. They are the
        /// process group, the session, the terminal, and the terminal's foreground process group.
        const BEFORE_FLAGS: usize = 4;
        /// The number of fields between the flags and the start time.
        const BEFORE_START: usize = 12;

        // The command name is in parentheses, and may itself contain parentheses.
        let mut fields = stat.rsplit(") ").next()?.split(' ');
        let state = fields.next()?;
        let parent = fields.next()?.parse().ok()?;
        let flags: u64 = fields.nth(BEFORE_FLAGS)?.parse().ok()?;
        let started_at = fields.nth(BEFORE_START)?.parse().ok()?;
        Some(Self {
            has_ended: state.starts_with(['Z', 'X']),
            is_exiting: flags & EXITING != 0,
            is_stopped: state.starts_with(['T', 't']),
            parent,
            started_at,
        })
    }
}

/// Whether `error`, from opening or reading a file under `/proc/PID`, means that the process has ended. The
/// process can also end after the file was opened, in which case the read fails.
pub fn is_gone(error: &io::Error) -> bool {
    error.kind() == ErrorKind::NotFound || error.raw_os_error() == Some(libc::ESRCH)
}

/// Whether a process is alive; true if that cannot be determined. A zombie counts as dead.
#[must_use]
pub fn lives(pid: u64) -> bool {
    match ProcStat::of(pid) {
        Ok(stat) => stat.is_some_and(|stat| !stat.has_ended),
        Err(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_process_that_is_reaped_while_it_is_asked_about_is_gone() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let asked = || File::open(format!("/proc/{}/stat", child.id()));
        let while_alive = asked();
        let until_after = asked();
        assert!(!ProcStat::read(while_alive).unwrap().unwrap().has_ended);

        child.kill().unwrap();
        child.wait().unwrap();

        assert_eq!(ProcStat::read(until_after).unwrap(), None);
        assert_eq!(ProcStat::of(child.id().into()).unwrap(), None);
    }

    #[test]
    fn fields_are_found_whatever_the_name() {
        let rest = "1 2 3 4 5 4194564 7 8 9 10 11 12 13 14 15 16 17 18 4711 20 21";
        let stat = |state| ProcStat::parse(&format!("42 (a) S (b) {state} {rest}\n"));
        let running =
            ProcStat { has_ended: false, is_exiting: true, is_stopped: false, parent: 1, started_at: 4711 };
        assert_eq!(stat('R'), Some(running));
        assert_eq!(stat('T'), Some(ProcStat { is_stopped: true, ..running }));
        assert_eq!(stat('Z'), Some(ProcStat { has_ended: true, ..running }));
        assert_eq!(ProcStat::parse(""), None);
    }

    #[test]
    fn the_start_time_and_the_parent_of_real_processes_are_read() {
        let this = ProcStat::of(std::process::id().into()).unwrap().unwrap();
        let first = ProcStat::of(1).unwrap().unwrap();
        assert!(first.started_at <= this.started_at && this.started_at > 0);
        assert_eq!((first.parent, this.parent), (0, std::os::unix::process::parent_id()));
    }
}
