//! The gate: a client enters a share when the sidecar allows it.
//!
//! No record of a tree connect names the directory of the share, and the path in `smb.conf` may have
//! variables and links. Samba resolves that path twice, before and after `root preexec`, which may mount the
//! directory. The module asks the sidecar at the second time.

use std::cell::Cell;
use std::ffi::{CStr, c_int};
use std::time::Duration;

use frame::{Reply, Request, TdbError};

use crate::abi::smbd::{Conn, Name};
use crate::abi::status::Status;
use crate::abi::tevent::Frame;
use crate::abi::vfs::{self, Handle, Word};
use crate::abi::{Opaque, libtdb, set_errno};
use crate::connection;

/// The pause before the module checks again for storage that is not mounted yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A share whose durable opens the cluster knows.
#[derive(Clone, Copy)]
pub(super) struct Protected {
    /// Whether changes are acknowledged before they are synced (`holdfast:durability = relaxed`).
    pub(super) is_relaxed: bool,
    /// The device of its root, as in Samba's file ids. 0 if it is unknown.
    pub(super) root_device: u64,
}

/// The progress of a tree connect.
#[derive(Clone, Copy)]
enum Gate {
    Connected,
    ResolvedOnce,
    /// `None` if the share is not protected.
    Entered(Option<Protected>),
}

thread_local! {
    /// Why the sidecar has refused the tree connect in progress.
    static REFUSAL: Cell<Option<Status>> = const { Cell::new(None) };
}

/// The status for a client whose tree connect has just failed, if the sidecar has refused it. Samba itself
/// would say that the share does not exist.
pub(super) fn take_refusal() -> Option<Status> {
    REFUSAL.take()
}

/// The gate of a connection. `None` unless it is a client's tree connect to a file share.
fn gate_of<'a>(conn: Conn) -> Option<&'a Cell<Gate>> {
    // SAFETY: this module is the first one, and `connect` sets this type.
    unsafe { conn.top().data() }
}

/// Whether this is a client's tree connect to a file share, protected or not.
pub(super) fn serves_files(conn: Conn) -> bool {
    gate_of(conn).is_some()
}

/// The share of a connection, if it is protected. Every open calls this function, so it also enforces the
/// gate if Samba has not resolved the path twice as expected.
pub(super) fn entered(conn: Conn) -> Result<Option<Protected>, Status> {
    match gate_of(conn) {
        None => Ok(None),
        Some(gate) => match gate.get() {
            Gate::Entered(share) => Ok(share),
            Gate::Connected | Gate::ResolvedOnce => enter(conn, gate, conn.directory()),
        },
    }
}

pub(super) unsafe extern "C" fn connect(handle: Handle, share: Word, user: Word) -> c_int {
    // SAFETY: passed through.
    let result = unsafe { vfs::smb_vfs_call_connect(handle.next(), share, user) };
    if result == 0 && handle.conn().is_some_and(Conn::serves_files) {
        handle.set_data(Cell::new(Gate::Connected));
    }
    result
}

pub(super) unsafe extern "C" fn realpath(handle: Handle, parent: Opaque, name: Name) -> Option<Name> {
    // SAFETY: passed through.
    let resolved = unsafe { vfs::smb_vfs_call_realpath(handle.next(), parent, name) };
    let of_root = handle.conn().filter(|conn| name.path().as_ptr() == conn.directory().as_ptr());
    let Some((conn, gate)) = of_root.and_then(|conn| Some((conn, gate_of(conn)?))) else { return resolved };
    match (gate.get(), resolved) {
        (Gate::Connected, _) => gate.set(Gate::ResolvedOnce),
        (Gate::ResolvedOnce, Some(root)) => {
            if let Err(status) = enter(conn, gate, root.path()) {
                REFUSAL.set(Some(status));
                set_errno(libc::EAGAIN);
                return None;
            }
        }
        _ => {}
    }
    resolved
}

fn enter(conn: Conn, gate: &Cell<Gate>, directory: &CStr) -> Result<Option<Protected>, Status> {
    let share = loop {
        let device = device_of(conn, directory).unwrap_or_default();
        let request =
            Request::EnterShare { tree_id: conn.tree_id(), directory: directory.to_bytes().into(), device };
        let error = match connection::ask(&request, Vec::new()) {
            Some(Reply::Proceed) => {
                // An unknown value counts as `strict`, which is safe. `holdfast status` reports such a value.
                let is_relaxed = conn.option(c"durability").to_bytes().eq_ignore_ascii_case(b"relaxed");
                break Some(Protected { is_relaxed, root_device: device });
            }
            Some(Reply::Skip) => break None,
            Some(Reply::Retry) => {
                std::thread::sleep(RETRY_INTERVAL);
                continue;
            }
            Some(Reply::Refuse { tdb_error }) => tdb_error,
            _ => TdbError::Io,
        };
        // SAFETY: it takes any number.
        return Err(unsafe { libtdb::map_nt_error_from_tdb(error as c_int) });
    };
    gate.set(Gate::Entered(share));
    Ok(share)
}

/// The device of a directory, as in the file ids of a connection.
pub(super) fn device_of(conn: Conn, directory: &CStr) -> Option<u64> {
    let frame = Frame::new();
    let name = Name::new(&frame, directory)?;
    // SAFETY: both exist.
    let is_found = unsafe { vfs::smb_vfs_call_stat(conn.top().next(), name) } == 0;
    is_found.then(|| conn.file_id(&name.stat()).device)
}
