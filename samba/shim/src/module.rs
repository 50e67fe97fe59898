//! The VFS module, through which this library sees the files.
//!
//! This module is stacked on top of each share's VFS modules, and needs no line in `smb.conf`. Because it is
//! on top, it sees each operation as the client requested it, and its own file operations pass through the
//! share's other modules.
//!
//! Each part uses only those below it:
//!
//! | module | contents |
//! |---|---|
//! | `changes`, `response` | the operations that change a file, and the end of a request |
//! | `opens` | CREATEs, reclaims, replays and deletions |
//! | `workarounds` | what Samba itself gets wrong in a failover |
//! | `data` | syncs, reports and held responses, as the crate `shim-core` decides them |
//! | `shares` | tree connects |
//! | `internal` | files that the shim opens for itself |
//!
//! Samba handles all requests of a process in one thread, so the state here is local to that thread.

#![expect(unsafe_code, reason = "these are C functions")]

mod changes;
mod data;
mod internal;
mod opens;
mod response;
mod shares;
mod workarounds;

use std::cell::RefCell;
use std::ffi::{CStr, c_char, c_int};
use std::mem::ManuallyDrop;
use std::ptr;
use std::sync::{Once, OnceLock};

pub(crate) use self::data::locks::hold_back_locks;
pub(crate) use self::data::stores::{before_record_changes, closes_only_open, grant, note_break, postpones};
use self::data::{depot, driver, sockets, view};
pub(crate) use self::opens::create_file::{
    NewOpen, groups_of_new_open, has_changed_nothing, is_opening, new_open, withhold_durability,
};
pub(crate) use self::opens::own_opens::own_opens;
pub(crate) use self::opens::reclaim::{Claimed, is_claiming, is_reclaim, note_claim};
pub(crate) use self::opens::replay::{is_abandoned_attempt, may_be_replay, note_replay_cache};
use self::opens::{create_file, deletion, reclaim, rehearsal};
pub(crate) use self::shares::negotiate::is_client_linux;
use self::shares::{dead_mount, impersonation, other_mounts, tree_connect, without_module};
use self::workarounds::persistent_locks;
pub(crate) use self::workarounds::persistent_locks::locks_are_read;
pub(crate) use self::workarounds::stale_leases::{lease_is_read, note_purged};
pub(crate) use self::workarounds::{lock_view, previous_session};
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
