//! Takes the kernel's byte-range locks again for a handle that is reclaimed.
//!
//! With `posix locking = yes`, Samba mirrors each lock in the kernel, where local programs and NFS see it.
//! Those locks end with the descriptor, so Samba refuses to reclaim a handle that has any. The shim hides the
//! option from that one check, and takes the locks itself before the client gets its response.
//!
//! | who has a range | what happens |
//! |---|---|
//! | nobody | The handle comes back, unless the file has changed while the range was free. |
//! | a process of this machine that is not `smbd` | The reclaim is refused at once. |
//! | unknown: it may be the handle's previous process | The reclaim waits, and is refused after a bound. |

use std::cell::Cell;
use std::ffi::c_int;
use std::time::{Duration, Instant};

use shim_protocol::{FileState, Refusal, Request};

use super::own_opens::own_opens;
use crate::abi::libtdb::Data;
use crate::abi::smbd::{self, Flag, Fsp};
use crate::abi::status::SUCCESS;
use crate::abi::syslog::Problem;
use crate::abi::tevent::Frame;
use crate::abi::vfs::{self, Word};
use crate::module::data::kernel_locks::{self, Range};
use crate::module::data::stamp;
use crate::module::workarounds::lock_view;
use crate::self_fence::successor::{self, SIGNAL_BYTE};
use crate::{connection, self_fence};

/// How long to wait for a range. A process needs far less to end, and a storage fence has dropped a dead
/// node's locks before any reclaim begins.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// An NFS server keeps the locks of a dead machine until its lease ends, which usually takes 90 s.
const WAIT_MAX_ON_NFS: Duration = Duration::from_secs(100);

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How often a waiting process tells the sidecar so, which would otherwise take it for hung.
const REMINDER_INTERVAL: Duration = Duration::from_secs(15);

thread_local! {
    /// The open whose locks Samba was made to overlook, and those locks.
    static OVERLOOKED: Cell<Option<(u32, Vec<Range>)>> = const { Cell::new(None) };
    /// When this process first had to wait. A dead node's locks all end together, so all of a client's
    /// reclaims share one bound.
    static WAITS_SINCE: Cell<Option<Instant>> = const { Cell::new(None) };
}

mod samba {
    use std::ffi::c_int;

    use crate::abi::real;
    use crate::abi::smbd::Fsp;
    use crate::abi::vfs::{Handle, Word};

    real! {
        fn set_posix_lock_windows_flavour(
            fsp: Fsp, start: u64, len: u64, kind: c_int, owner: Word, others: Word, others_len: c_int,
            errno: &mut c_int
        ) -> bool;
        fn smb_vfs_call_lock(
            handle: Handle, fsp: Fsp, command: c_int, start: i64, len: i64, kind: c_int
        ) -> bool;
    }
}

/// Notes the locks of a handle that Samba has reopened, for [`take`]. Returns whether it has any.
pub(crate) fn note_locks(fsp: Fsp) -> bool {
    let open = own_opens(|own| own.last);
    let ranges = kernel_locks::ranges_of(fsp, open);
    let has_locks = !ranges.is_empty();
    OVERLOOKED.set(has_locks.then_some((open, ranges)));
    has_locks
}

/// Takes the kernel locks of the handle that Samba has just reopened for `open`. After an error, the caller
/// must [`undo`] the reclaim.
pub(crate) fn take(fsp: Fsp, open: u32, known: &FileState) -> Result<(), Refusal> {
    let Some((_, mut ranges)) = OVERLOOKED.take().filter(|(of, _)| *of == open) else { return Ok(()) };
    // A kernel lock replaces what it overlaps, whereas an exclusive lock of SMB stays below a shared one.
    ranges.sort_by_key(|range| range.is_exclusive);
    let mut waiting = None;
    for range in ranges {
        while !try_lock(fsp, range)? {
            if is_held_by_local_program(fsp, range) {
                return Err(not_locked());
            }
            waiting.get_or_insert_with(|| Waiting::begin(fsp)).pause()?;
        }
    }
    waiting.map_or(Ok(()), |waiting| waiting.check_file())?;
    // Until now, another program could lock a range, write, and unlock.
    stamp::on_storage(fsp).ok_or(Refusal::NotOpened)?.compare(known)?;
    kernel_locks::watch(fsp);
    crate::module::data::driver::run(shim_core::Event::Relocked(crate::module::data::driver::introduce(fsp)));
    Ok(())
}

/// Returns false if somebody else has the range.
fn try_lock(fsp: Fsp, Range { start, len, is_exclusive }: Range) -> Result<bool, Refusal> {
    let mut errno = 0;
    // Samba's own function also counts the lock, without which its unlock would abort the process.
    // SAFETY: the file is open. Samba does not read the owner if there are no other locks.
    match unsafe {
        samba::set_posix_lock_windows_flavour(fsp, start, len, is_exclusive.into(), 0, 0, 0, &mut errno)
    } {
        true => Ok(true),
        false if [libc::EAGAIN, libc::EACCES].contains(&errno) => Ok(false),
        false => Err(not_locked()),
    }
}

fn not_locked() -> Refusal {
    Problem::RangeTaken.log_once();
    Refusal::NotOpened
}

/// The kernel names the holder of a process's lock, but not of an open file description's, as `smbd` takes
/// them. FUSE and Ceph may name a process of another machine.
fn is_held_by_local_program(fsp: Fsp, range: Range) -> bool {
    let holder = || {
        let start = i64::try_from(range.start).ok()?;
        let len = i64::try_from(range.len).unwrap_or(i64::MAX).min(i64::MAX - start);
        let kind = if range.is_exclusive && fsp.has(Flag::CanWrite) { libc::F_WRLCK } else { libc::F_RDLCK };
        successor::conflicting_lock(fsp.kernel_descriptor()?, kind, start, len)
    };
    fsp.has(Flag::UsesOfdLocks) && !fsp.is_remote() && holder().is_some_and(|lock| lock.l_pid > 0)
}

/// A wait for ranges. Until it is dropped, it asks the handle's previous process to end ([`successor`]).
struct Waiting<'a> {
    fsp: Fsp<'a>,
    /// The file when the wait began.
    stamp: Option<shim_protocol::FileStamp>,
    until: Instant,
    reminded_at: Option<Instant>,
}

impl<'a> Waiting<'a> {
    fn begin(fsp: Fsp<'a>) -> Self {
        let now = Instant::now();
        let since = WAITS_SINCE.get().unwrap_or(now);
        WAITS_SINCE.set(Some(since));
        let until = since + if fsp.is_on_nfs() { WAIT_MAX_ON_NFS } else { WAIT_MAX };
        let stamp = stamp::on_storage(fsp).map(|found| found.stamp);
        let waiting = Self { fsp, stamp, until, reminded_at: None };
        // A shared lock needs a descriptor that can read.
        let _ = waiting.signal(libc::F_RDLCK) || waiting.signal(libc::F_WRLCK);
        waiting
    }

    fn signal(&self, kind: c_int) -> bool {
        let modules = self.fsp.conn().top().next();
        // SAFETY: the file is open.
        unsafe { samba::smb_vfs_call_lock(modules, self.fsp, libc::F_SETLK, SIGNAL_BYTE, 1, kind) }
    }

    /// Waits until the next attempt is due, or returns why there is none.
    fn pause(&mut self) -> Result<(), Refusal> {
        if Instant::now() >= self.until {
            return Err(not_locked());
        }
        if self.reminded_at.is_none_or(|at| at.elapsed() >= REMINDER_INTERVAL) {
            self.reminded_at = Some(Instant::now());
            connection::ask(&Request::ReclaimWaits);
        }
        std::thread::sleep(RETRY_INTERVAL);
        self.check_file()
    }

    /// The previous process writes nothing any more, so any change is another program's.
    fn check_file(&self) -> Result<(), Refusal> {
        let found = stamp::on_storage(self.fsp).ok_or(Refusal::NotOpened)?;
        if self.stamp == Some(found.stamp) { Ok(()) } else { Err(Refusal::FileChanged) }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.signal(libc::F_UNLCK);
    }
}

/// Disconnects and frees a handle that Samba has reopened, and leaves its open without a file, as Samba does
/// when it refuses a reclaim. A close would also free the open, which Samba 4.25 then frees again, and could
/// delete a file that another program has just written.
///
/// # Safety
///
/// `request` and the two words of `cookie` are the arguments of the reclaim, and `fsp` is not used again.
pub(crate) unsafe fn undo(fsp: Fsp, open: u32, request: Word, cookie: [Word; 2]) {
    // The disconnect would set the client's write time again, over that of the other program.
    fsp.set(Flag::WriteTimeForced, false);
    let (frame, mut new_cookie) = (Frame::new(), Data::from_slice(&[]));
    let (parent, new_cookie) = (frame.as_parent() as Word, (&raw mut new_cookie) as Word);
    let modules = fsp.conn().top().next();
    // SAFETY: the caller upholds this function's safety contract. The disconnect closes the descriptor.
    unsafe {
        let disconnect =
            || vfs::smb_vfs_call_durable_disconnect(modules, fsp, cookie[0], cookie[1], parent, new_cookie);
        if lock_view::with_own_locks(open, true, disconnect) != SUCCESS {
            self_fence::end_process();
        }
        fsp.detach_open();
        smbd::file_free(request as _, fsp);
    }
}
