//! Keeps the byte-range locks of persistent handles while their clients are away.
//!
//! When Samba 4.25 finds a conflicting lock that is held by a dead process, it drops that lock, even if the
//! lock belongs to a persistent handle. The client then reclaims its handle without an error, but the lock is
//! gone. So while Samba checks for conflicts, the shim tells Samba that the holder of a persistent handle's
//! lock is alive. Samba still removes the lock when the handle expires.

use std::cell::Cell;
use std::ffi::c_int;
use std::slice;

use shim_protocol::{CtdbFlags, Database};

use crate::abi::smbd::{self, NdrPush, ServerId};
use crate::abi::status::Status;
use crate::abi::vfs::{self, Handle, Table, Word};
use crate::abi::{Opaque, databases, libtdb, version};

/// Since 4.25, a record of `brlock.tdb` consists of a version number and an array of `struct lock_struct`.
const VERSION_LEN: usize = 4;
const LOCK_LEN: usize = 80;
const HOLDER_AT: usize = 16;
const IS_PERSISTENT_AT: usize = 72;

/// Since 4.25, the encoded record of an open has its process id at this offset. It ends with the sequences.
const OPEN_HOLDER_AT: usize = 16;
const SEQUENCES_LEN: usize = 64;

thread_local! {
    static IS_CHECKING: Cell<bool> = const { Cell::new(false) };
    /// The key of the `brlock.tdb` record that this process read most recently.
    static LAST_READ: Cell<Option<[u8; 24]>> = const { Cell::new(None) };
}

pub(crate) fn add_to(table: &mut Table) -> Option<()> {
    if version::known()?.layout.has_version_1 {
        table.set("brl_lock_windows", &[brl_lock_windows as _])?;
        table.set("strict_lock_check", &[strict_lock_check as _])?;
    }
    Some(())
}

/// Remembers the key of the `brlock.tdb` record that Samba is reading. Before each conflict check that may
/// drop a lock, Samba reads the record with the file's locks. So during such a check, the remembered key
/// tells us which file is being checked.
pub(crate) fn locks_are_read(key: &[u8]) {
    LAST_READ.set(key.try_into().ok());
}

fn checking<R>(check: impl FnOnce() -> R) -> R {
    IS_CHECKING.set(true);
    let result = check();
    IS_CHECKING.set(false);
    result
}

unsafe extern "C" fn brl_lock_windows(handle: Handle, locks: Word, lock: Word) -> Status {
    // SAFETY: the caller's arguments are passed through.
    checking(|| unsafe { vfs::smb_vfs_call_brl_lock_windows(handle.next(), locks, lock) })
}

unsafe extern "C" fn strict_lock_check(handle: Handle, fsp: Word, range: Word) -> bool {
    // SAFETY: the caller's arguments are passed through.
    checking(|| unsafe { vfs::smb_vfs_call_strict_lock_check(handle.next(), fsp, range) })
}

/// # Safety
///
/// The caller must meet the requirements of Samba's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn serverid_exists(process: &ServerId) -> bool {
    // SAFETY: the caller's arguments are passed through.
    has_persistent_lock(process) == Some(true) || unsafe { smbd::serverid_exists(process) }
}

fn has_persistent_lock(process: &ServerId) -> Option<bool> {
    let key = LAST_READ.get().filter(|_| IS_CHECKING.get())?;
    let (context, _) = databases::context_of(Database::Brlock).filter(|(_, file)| file.is_clustered)?;
    // SAFETY: `context_of` returns only databases that are still open.
    let stored = unsafe { libtdb::fetch(context, &key) }.ok()??;
    // If the record is marked as in progress, Samba is asking whether the process that was writing the record
    // is alive. We only override the answer for lock holders, so return `None` to let Samba do its real
    // check.
    let flags = Some(CtdbFlags::of(&stored)).filter(|flags| !flags.has(CtdbFlags::IN_PROGRESS))?;
    let (locks, _) = stored.get(flags.value_offset() + VERSION_LEN..)?.as_chunks::<LOCK_LEN>();
    Some(
        locks
            .iter()
            .any(|lock| lock[IS_PERSISTENT_AT] != 0 && lock[HOLDER_AT..].starts_with(&process.bytes())),
    )
}

/// Encodes the record of an open, but without its lock sequences if this process holds the open.
///
/// Samba stores the sequences at a reclaim, but not at a LOCK. After a death, a persistent handle would get
/// outdated ones, and Samba would take a new LOCK for a replay and skip it (MS-SMB2 3.3.5.14).
///
/// # Safety
///
/// The caller must meet the requirements of Samba's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn ndr_push_smbXsrv_open_globalB(ndr: *mut NdrPush, flags: c_int, open: Opaque) -> c_int {
    // SAFETY: the caller's arguments are passed through.
    let result = unsafe { smbd::ndr_push_smbXsrv_open_globalB(ndr, flags, open) };
    if result == 0 && version::known().is_some_and(|known| known.layout.has_version_1) {
        // SAFETY: Samba has just written `offset` bytes to `data`, and does not use them during this call.
        let record = unsafe { slice::from_raw_parts_mut((*ndr).data, (*ndr).offset as usize) };
        let this_process = u64::from(std::process::id()).to_le_bytes();
        if let Some((fields, sequences)) = record.split_last_chunk_mut::<SEQUENCES_LEN>()
            && fields.get(OPEN_HOLDER_AT..).is_some_and(|holder| holder.starts_with(&this_process))
        {
            sequences.fill(0xFF);
        }
    }
    result
}
