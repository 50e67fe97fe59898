//! The VFS module, through which this library sees the files.
//!
//! This module is stacked on top of each share's VFS modules, and needs no line in `smb.conf`. Because it is
//! on top, it sees each operation as the client requested it, and its own file operations pass through the
//! share's other modules.
//!
//! | module | contents |
//! |---|---|
//! | `negotiate` | the capabilities with which Linux reclaims its handles at once |
//! | `interfaces` | the addresses that a multichannel client is offered |
//! | `previous_session` | a session setup that waits for a process that has been killed |
//! | `tree_connect` | the gate at which a tree connect waits, and the options of a share |
//! | `mark` | the mark on a share's root, which keeps a second cluster out |
//! | `without_module` | the gate in an unknown Samba, which gets no module |
//! | `create_file`, `wanted` | an open from its CREATE to its close, and how it becomes durable |
//! | `own_opens` | what the next store of an open's record means |
//! | `changes` | the operations that change a file |
//! | `response` | what has to happen before a client gets a response |
//! | `lookups` | the names and files that a response reveals without a handle of them |
//! | `reclaim`, `moved_file`, `create_contexts` | a reclaim, and the comparison of its file |
//! | `examination`, `doubt` | files that a dead process was changing, and handles whose file is in doubt |
//! | `replay` | a CREATE that a client sends again, because its server died |
//! | `stale_leases` | the leases that Samba leaves behind for disconnected opens |
//! | `locks`, `lock_view` | the report of a LOCK with its lock sequence; the locks that a reclaim sees |
//! | `kernel_locks`, `relock` | the byte-range locks that Samba mirrors in the kernel; their reclaim |
//! | `persistent_locks` | the byte-range locks of persistent handles whose clients are away |
//! | `sticky_time` | a write time that a client has set, when a write is interrupted |
//! | `deletion` | files whose delete-on-close open has ended without its client |
//! | `rehearsal` | dry runs of a tree connect and of a reclaim |
//! | `impersonation` | connections to shares without a client, for deletions and rehearsals |
//! | `groups` | the user's groups, which are replicated with an open |
//! | `driver` | feeds the state machine of the crate `durability`, and carries out its actions |
//! | `pending`, `output` | responses that wait for a sync, and the output that is held behind them |
//! | `sockets` | the calls with which `smbd` sends its output |
//! | `closed_files` | the sync of a changed file that is closed |
//! | `files` | the files that this process has open |
//! | `sync`, `task` | syncs of files and directories, and the threads that run them |
//! | `depot` | syncs of the directories of `streams_depot` |
//! | `unsynced` | which files of this machine have changes that are not synced |
//! | `stamp` | the state of a file |
//! | `files_at_rest` | reports of what other programs do to a file with durable opens |
//! | `evictions` | the times that CephFS gives a file when it evicts a client |
//! | `storage_session` | the CephFS sessions that the storage fence has to evict |
//! | `dead_mount` | errors that wait for a failover |
//! | `demand` | reports of whether a fault hurts clients |
//! | `public_addresses` | the sockets at the public addresses, with `bind interfaces only` |
//! | `other_mounts` | file ids that do not wait for the mounts of other shares |
//!
//! Samba handles all requests of a process in one thread, so the state here is local to that thread.

#![expect(unsafe_code, reason = "these are C functions")]

mod batch;
mod changes;
mod changing;
mod contention;
mod create_contexts;
mod create_file;
mod dead_mount;
mod deletion;
mod demand;
mod depot;
mod doubt;
mod driver;
mod durable;
mod evictions;
mod examination;
mod files_at_rest;
mod groups;
mod impersonation;
mod interfaces;
mod kernel_locks;
pub(crate) mod lock_view;
mod locks;
mod mark;
mod moved_file;
mod negotiate;
mod other_mounts;
mod output;
mod own_opens;
mod persistent_locks;
pub(crate) mod previous_session;
mod public_addresses;
mod reclaim;
mod rehearsal;
mod relock;
mod replay;
mod requests;
mod response;
mod sockets;
mod stale_leases;
mod stamp;
mod sticky_time;
mod storage_session;
mod stores;
mod sync;
mod syncer;
mod task;
mod tree_connect;
mod verifier;
mod view;
mod wanted;
mod without_module;

use std::cell::RefCell;
use std::ffi::{CStr, c_char, c_int};
use std::mem::ManuallyDrop;
use std::ptr;
use std::sync::{Once, OnceLock};

pub(crate) use self::create_file::{
    NewOpen, groups_of_new_open, has_changed_nothing, is_opening, new_open, withhold_durability,
};
pub(crate) use self::locks::hold_back_locks;
pub(crate) use self::negotiate::is_client_linux;
pub(crate) use self::own_opens::own_opens;
pub(crate) use self::persistent_locks::locks_are_read;
pub(crate) use self::reclaim::{Claimed, is_claiming, is_reclaim, note_claim};
pub(crate) use self::replay::{is_abandoned_attempt, may_be_replay, note_replay_cache};
pub(crate) use self::stale_leases::{lease_is_read, note_purged};
pub(crate) use self::stores::{before_record_changes, closes_only_open, grant, note_break, postpones};
use crate::abi::smbd;
use crate::abi::syslog::Problem;
use crate::abi::version;
use crate::abi::vfs::Table;
use crate::self_fence::{self, instance};

const NAME: &CStr = c"holdfast";

thread_local! {
    /// Owns the list of module names that [`lp_vfs_objects`] last returned, so that Samba's pointer to it
    /// stays valid.
    static MODULES: ManuallyDrop<RefCell<Vec<*const c_char>>> = const { ManuallyDrop::new(RefCell::new(Vec::new())) };
}

/// Sets up the state that the processes of an instance share. Only the first call, in the main process, has
/// an effect.
pub(crate) fn start() {
    static START: Once = Once::new();
    START.call_once(|| {
        if instance::current().is_some() && version::known().is_some() {
            view::start();
            driver::start();
            deletion::start();
        }
    });
}

/// Adds this module to the `vfs objects` of a share. The list is valid until the next call.
///
/// The module is registered at the first call, after Samba has registered its built-in modules. If the
/// registration fails, Samba does not find the module, and refuses the tree connect.
///
/// # Safety
///
/// The caller must meet the requirements of Samba's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn lp_vfs_objects(share: c_int) -> *const *const c_char {
    static IS_REGISTERED: OnceLock<bool> = OnceLock::new();
    // Leave the list unchanged if the shim is inactive, or if Samba asks for the defaults in `[global]`,
    // which it does with a negative share number.
    if share < 0 || instance::current().is_none() {
        // SAFETY: the caller's arguments are passed through.
        return unsafe { smbd::lp_vfs_objects(share) };
    }
    if version::is_unknown() {
        // SAFETY: the caller's arguments are passed through.
        return unsafe { without_module::vfs_objects(share) };
    }
    let register = || {
        let add = |name, table: Option<Table>| {
            version::known().zip(table).is_some_and(|(version, table)| table.register(name, version))
        };
        add(NAME, table()) && add(depot::NAME, depot::table())
    };
    if !IS_REGISTERED.get_or_init(register) {
        if self_fence::is_passive() {
            // SAFETY: the caller's arguments are passed through.
            return unsafe { smbd::lp_vfs_objects(share) };
        }
        Problem::NoModule.log_once();
    }
    let is_left_out = |name: &CStr| impersonation::is_for_rehearsal() && rehearsal::leaves_out(name);
    // SAFETY: the names stay valid for as long as the result of the real `lp_vfs_objects` would, and Samba
    // does not use them beyond that.
    let configured = unsafe { smbd::modules_of(share) }.filter(|name| !is_left_out(name));
    let with_follower = |name| [Some(name), (name == depot::STREAMS_DEPOT).then_some(depot::NAME)];
    let configured = configured.flat_map(with_follower).flatten().map(CStr::as_ptr);
    MODULES.with(|modules| {
        modules.replace([NAME.as_ptr()].into_iter().chain(configured).chain([ptr::null()]).collect());
        modules.borrow().as_ptr()
    })
}

/// The operations of this module. Returns `None` if Samba lacks one of them.
fn table() -> Option<Table> {
    let mut table = Table::EMPTY;
    table.set("connect", &[tree_connect::connect as _])?;
    table.set("disconnect", &[create_file::disconnect as _])?;
    table.set("realpath", &[tree_connect::realpath as _])?;
    table.set("create_file", &[create_file::create_file as _])?;
    table.set("openat", &[create_file::openat as _])?;
    table.set("durable_cookie", &[create_file::durable_cookie as _])?;
    table.set("durable_disconnect", &[create_file::durable_disconnect as _])?;
    table.set("close", &[create_file::close as _])?;
    table.set("durable_reconnect", &[reclaim::durable_reconnect as _])?;
    table.set("fstat", &[response::fstat as _])?;
    table.set("sendfile", &[sockets::sendfile as _])?;
    table.set("fget_dos_attributes", &[reclaim::fget_dos_attributes as _])?;
    table.set("chdir", &[dead_mount::chdir as _])?;
    table.set("file_id_create", &[other_mounts::file_id_create as _])?;
    changes::add_to(&mut table)?;
    persistent_locks::add_to(&mut table)?;
    Some(table)
}
