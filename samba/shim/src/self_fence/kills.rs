//! Detects the processes that have crashed or were killed by their self-fence timer, and tells the sidecar.
//!
//! A killed process cannot report anything, and its exit status looks like any other SIGKILL. So each process
//! writes its deadline into a table in shared memory. When a parent reaps a killed child whose deadline has
//! passed, it marks the child's entry. The self-fence thread of the main process sends the marked entries to
//! the sidecar.
//!
//! If a parent takes longer than a service lease to reap its child, the child's deadline passes in the
//! meantime. A child that got SIGKILL for another reason is then wrongly counted as killed by its timer. That
//! affects only the report, because the self-fence never reads this table. No code in this module blocks or
//! allocates, because `waitpid` may be called from a signal handler.

use std::ffi::c_int;
use std::ptr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use shim_protocol::Request;
use shim_protocol::page::now_ns;

use super::instance;

/// The number of slots in the table, which takes 512 KiB. This is several times the number of processes on a
/// large server.
const SLOTS: usize = 1 << 16;

/// The number of slots that are searched for the entry of one process.
const CANDIDATES: usize = 32;

/// The number of bits in a table entry that hold the process id; Linux needs at most 22. The other 42 bits
/// hold the deadline in milliseconds, which is enough for 139 years.
const PID_BITS: u32 = 22;

/// A special deadline value, which means that the process was killed by its timer and that the sidecar has
/// not been told yet.
const KILLED_MS: u64 = u64::MAX >> PID_BITS;

/// Like [`KILLED_MS`], for a process that has crashed.
const CRASHED_MS: u64 = KILLED_MS - 1;

/// A table entry counts as abandoned once its deadline is this far in the past, and its slot may then be
/// reused. Entries are abandoned when a process is reaped by a parent other than `smbd`, such as init.
const ABANDONED_AFTER_MS: u64 = 600_000;

const NS_PER_MS: u64 = 1_000_000;

static TABLE: OnceLock<Option<&'static Table>> = OnceLock::new();

struct Table {
    /// Each slot contains an [`entry`], or 0 if it is free.
    slots: [AtomicU64; SLOTS],
    /// Whether any entry is marked as killed or crashed. This flag avoids a scan of all slots at each check.
    has_kills: AtomicBool,
}

/// Maps the table in the main process. Its children inherit the mapping.
pub(super) fn begin() {
    TABLE.get_or_init(Table::map);
}

/// Records in the shared table the time at which this process's kill timer will fire. Pass `None` if the
/// timer is disarmed, or if the process is about to kill itself.
pub(super) fn note_deadline(deadline_ns: Option<u64>) {
    if let Some(table) = table() {
        table.note(instance::pid(), deadline_ns.map(|ns| ns / NS_PER_MS), now_ns() / NS_PER_MS);
    }
}

/// Passes a report of each killed or crashed process to `send`. If `send` returns false, the next call tries
/// again. Only one thread of the instance may call this.
pub(crate) fn report(send: impl FnMut(Request) -> bool) {
    if let Some(table) = table() {
        table.report(send);
    }
}

/// Interposes the C library's `waitpid`, which Samba calls to reap its children. This lets the shim detect
/// which children were killed by their self-fence timer.
///
/// # Safety
///
/// The caller must meet the requirements of the C library's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn waitpid(wanted: libc::pid_t, result: *mut c_int, options: c_int) -> libc::pid_t {
    let mut own_status = 0;
    let status = if result.is_null() { &raw mut own_status } else { result };
    // SAFETY: `status` is writable. This calls `wait4` instead of the real `waitpid`, because finding the
    // real `waitpid` needs `dlsym`. This function may run in a signal handler, which must not call `dlsym`.
    let child = unsafe { libc::wait4(wanted, status, options, ptr::null_mut()) };
    if let Some(table) = table()
        && child > 0
    {
        // SAFETY: `wait4` has just written the status.
        table.reaped(child.cast_unsigned(), unsafe { *status }, now_ns() / NS_PER_MS);
        // The client of a crashed process reconnects at once, so the report must not wait for the next tick.
        if table.has_kills.load(Ordering::SeqCst) {
            crate::abi::keeping_errno(super::wake_thread);
        }
    }
    child
}

fn table() -> Option<&'static Table> {
    *TABLE.get()?
}

impl Table {
    fn map() -> Option<&'static Self> {
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_SHARED | libc::MAP_ANONYMOUS;
        // SAFETY: the new mapping is aligned and never unmapped, and all-zero bytes are a valid table.
        unsafe {
            let memory = libc::mmap(ptr::null_mut(), size_of::<Self>(), access, flags, -1, 0);
            (memory != libc::MAP_FAILED).then(|| &*memory.cast::<Self>())
        }
    }

    fn note(&self, pid: u32, deadline_ms: Option<u64>, now_ms: u64) {
        let new = deadline_ms.map_or(0, |deadline_ms| entry(pid, deadline_ms.min(CRASHED_MS - 1)));
        if let Some(slot) = self.slot_of(pid) {
            return slot.store(new, Ordering::SeqCst);
        }
        for slot in self.candidates(pid) {
            let old = slot.load(Ordering::SeqCst);
            let is_free = old == 0 || deadline_ms_of(old) + ABANDONED_AFTER_MS < now_ms;
            if is_free && slot.compare_exchange(old, new, Ordering::SeqCst, Ordering::SeqCst).is_ok() {
                return;
            }
        }
    }

    fn reaped(&self, pid: u32, status: c_int, now_ms: u64) {
        let Some(slot) = self.slot_of(pid) else { return };
        let was_killed = libc::WIFSIGNALED(status) && libc::WTERMSIG(status) == libc::SIGKILL;
        // Samba's panic ends in SIGABRT, or in a non-zero exit status if core dumps are disabled.
        let has_crashed = (libc::WIFSIGNALED(status) && !was_killed)
            || (libc::WIFEXITED(status) && libc::WEXITSTATUS(status) != 0);
        if has_crashed || (was_killed && deadline_ms_of(slot.load(Ordering::SeqCst)) <= now_ms) {
            slot.store(entry(pid, if has_crashed { CRASHED_MS } else { KILLED_MS }), Ordering::SeqCst);
            self.has_kills.store(true, Ordering::SeqCst);
        } else if libc::WIFSIGNALED(status) || libc::WIFEXITED(status) {
            slot.store(0, Ordering::SeqCst);
        }
    }

    fn report(&self, mut send: impl FnMut(Request) -> bool) {
        if !self.has_kills.swap(false, Ordering::SeqCst) {
            return;
        }
        for slot in &self.slots {
            let found = slot.load(Ordering::SeqCst);
            let report = match deadline_ms_of(found) {
                KILLED_MS => Request::TimerKill { pid: pid_of(found) },
                CRASHED_MS => Request::Crash { pid: pid_of(found) },
                _ => continue,
            };
            if !send(report) {
                return self.has_kills.store(true, Ordering::SeqCst);
            }
            slot.store(0, Ordering::SeqCst);
        }
    }

    /// Finds the slot of a process. An entry that is marked as killed or crashed is skipped, because it
    /// belongs to an earlier process with the same id.
    fn slot_of(&self, pid: u32) -> Option<&AtomicU64> {
        self.candidates(pid).find(|slot| {
            let found = slot.load(Ordering::SeqCst);
            pid_of(found) == pid && deadline_ms_of(found) < CRASHED_MS
        })
    }

    /// Returns the slots that may hold the entry for `pid`. They are spread across the table, because
    /// neighbouring slots are likely to be taken by processes with consecutive ids.
    fn candidates(&self, pid: u32) -> impl Iterator<Item = &AtomicU64> {
        const STRIDE: usize = SLOTS / CANDIDATES;
        self.slots.iter().skip(pid as usize % STRIDE).step_by(STRIDE)
    }
}

fn entry(pid: u32, deadline_ms: u64) -> u64 {
    deadline_ms << PID_BITS | u64::from(pid)
}

fn pid_of(entry: u64) -> u32 {
    (entry % (1 << PID_BITS)) as u32
}

fn deadline_ms_of(entry: u64) -> u64 {
    entry >> PID_BITS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_crash_and_a_sigkill_after_the_deadline_are_reported_and_only_once() {
        let table = Table::map().expect("memory");
        // These process ids all compete for the same slots.
        let pids @ [starved, renewed, exited, disarmed, crashed] =
            [0, 1, 2, 3, 4].map(|round| 7 + round * SLOTS as u32);
        pids.into_iter().for_each(|pid| table.note(pid, Some(100), 0));
        table.note(renewed, Some(200), 50);
        table.note(disarmed, None, 50);
        table.reaped(exited, 0, 150);
        table.reaped(crashed, libc::SIGABRT, 50);
        [starved, renewed, disarmed].into_iter().for_each(|pid| table.reaped(pid, libc::SIGKILL, 150));

        let mut attempts = Vec::new();
        for is_sent in [false, true, true] {
            table.report(|report| {
                attempts.push((report, is_sent));
                is_sent
            });
        }
        let (killed, crashed) = (Request::TimerKill { pid: starved }, Request::Crash { pid: crashed });
        assert_eq!(attempts, [(killed.clone(), false), (killed, true), (crashed, true)]);
        assert!(table.slots.iter().all(|slot| slot.load(Ordering::SeqCst) == 0));
    }
}
