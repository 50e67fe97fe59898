//! The gate: a client enters a share when the sidecar allows it.
//!
//! ```text
//!   Samba's checks     hosts allow, valid users, guest, encryption, max connections, the share's ACL
//!   connect            TreeConnect: hooks may bring the storage, before any other module uses it
//!   realpath           Samba resolves the path of the share, and runs `root preexec`, which may mount it
//!   realpath           EnterShare: this node begins to serve the directory
//!   the end            LeaveShare, after `root postexec`
//! ```
//!
//! So the sidecar never hears of a client that Samba's checks refuse. Printers have no VFS modules.

use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int};
use std::time::Duration;

use frame::{Reply, Request};

use crate::abi::smbd::{Conn, Name};
use crate::abi::status::{SHARE_UNAVAILABLE, Status};
use crate::abi::tevent::Frame;
use crate::abi::vfs::{self, Handle, Word};
use crate::abi::{Opaque, keeping_errno, set_errno};
use crate::connection::{self, client};

/// The pause before the module checks again for storage that is not mounted yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A share whose durable opens the cluster knows.
#[derive(Clone, Copy)]
pub(super) struct Protected {
    /// Whether changes are acknowledged before they are synced (`holdfast:durability = relaxed`).
    pub(super) is_relaxed: bool,
    /// The device of its root, as in Samba's file ids. 0 if it is unknown.
    pub(super) root_device: u64,
    /// Whether the sidecar knows that it grants durable handles. Otherwise it may have no serving node.
    grants_durable_handles: bool,
}

/// The progress of a tree connect.
#[derive(Clone, Copy)]
enum Gate {
    Unprotected,
    Connected,
    ResolvedOnce,
    Entered(Protected),
}

/// A client's tree connect to a file share. Samba drops it with its connection.
struct TreeConnect {
    tree_id: u32,
    gate: Cell<Gate>,
}

impl TreeConnect {
    fn new(tree_id: u32, gate: Gate) -> Self {
        TREE_CONNECTS.set(TREE_CONNECTS.get() + 1);
        Self { tree_id, gate: Cell::new(gate) }
    }
}

impl Drop for TreeConnect {
    fn drop(&mut self) {
        TREE_CONNECTS.set(TREE_CONNECTS.get().saturating_sub(1));
        if !matches!(self.gate.get(), Gate::Unprotected) {
            keeping_errno(|| connection::ask(&Request::LeaveShare { tree_id: self.tree_id }, Vec::new()));
        }
    }
}

/// Why this node does not let a client into a share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unavailable {
    /// Another living node serves the share.
    ServedElsewhere,
    /// This node has no lease, is drained, or is not ready in time.
    NotReady,
}

impl Unavailable {
    fn of(reply: Option<&Reply>) -> Self {
        match reply {
            Some(Reply::Unavailable { is_served_elsewhere: true }) => Self::ServedElsewhere,
            _ => Self::NotReady,
        }
    }

    /// Whether the connection is reset. Otherwise the client gets STATUS_SHARE_UNAVAILABLE, which Windows
    /// retries (MS-SMB2 3.2.5.5). macOS unmounts a volume after any status during a reconnect, and retries
    /// only after a reset. But a reset would cost the non-durable opens in other shares.
    fn resets(self, has_other_shares: bool, is_reconnecting: bool) -> bool {
        !has_other_shares && (is_reconnecting || self == Self::NotReady)
    }
}

thread_local! {
    /// Why the sidecar has refused the tree connect in progress.
    static REFUSAL: Cell<Option<Unavailable>> = const { Cell::new(None) };
    /// How many [`TreeConnect`]s this process has.
    static TREE_CONNECTS: Cell<usize> = const { Cell::new(0) };
    /// Whether the client has named a previous session.
    static IS_RECONNECTING: Cell<bool> = const { Cell::new(false) };
}

/// Whether the client has a tree connect to a file share.
pub(super) fn any() -> bool {
    TREE_CONNECTS.get() > 0
}

/// Notes that the client has named a previous session (MS-SMB2 3.3.5.5.3).
pub(super) fn client_reconnects() {
    IS_RECONNECTING.set(true);
}

/// Handles a tree connect that has just failed, and that Samba has freed. If the sidecar has refused it,
/// returns the status for the client, and may reset the connection. Samba itself would say that the share
/// does not exist.
pub(super) fn failed() -> Option<Status> {
    if REFUSAL.take()?.resets(any(), IS_RECONNECTING.get()) {
        client::reset();
    }
    Some(SHARE_UNAVAILABLE)
}

/// The gate of a connection. `None` unless it is a client's tree connect to a file share.
fn gate_of<'a>(conn: Conn) -> Option<&'a Cell<Gate>> {
    // SAFETY: this module is the first one, and `connect` sets this type.
    unsafe { conn.top().data::<TreeConnect>() }.map(|connect| &connect.gate)
}

/// Whether this is a client's tree connect to a file share, protected or not.
pub(super) fn serves_files(conn: Conn) -> bool {
    gate_of(conn).is_some()
}

/// The share of a connection, if it is protected. Every open calls this function, so it also enforces the
/// gate if Samba has not resolved the path twice as expected.
pub(super) fn entered(conn: Conn) -> Result<Option<Protected>, Status> {
    let Some(gate) = gate_of(conn) else { return Ok(None) };
    match gate.get() {
        Gate::Unprotected => Ok(None),
        Gate::Entered(share) => Ok(Some(share)),
        Gate::Connected | Gate::ResolvedOnce => {
            enter(conn, gate, conn.directory()).map(Some).map_err(|_| SHARE_UNAVAILABLE)
        }
    }
}

/// Like [`entered`], for an open that is about to become durable. If the share allowed no durable handles
/// when the client entered, this node has to become its serving node now.
pub(super) fn entered_for_durable_open(conn: Conn) -> Result<Option<Protected>, Status> {
    match entered(conn)?.zip(gate_of(conn)) {
        Some((share, gate)) if !share.grants_durable_handles && conn.grants_durable_handles() => {
            enter(conn, gate, conn.directory()).map(Some).map_err(|_| SHARE_UNAVAILABLE)
        }
        entered => Ok(entered.map(|(share, _)| share)),
    }
}

pub(super) unsafe extern "C" fn connect(handle: Handle, share: *const c_char, user: Word) -> c_int {
    let mut connect = None;
    if let Some(conn) = handle.conn().filter(|conn| conn.serves_files()) {
        let tree_id = conn.tree_id();
        // SAFETY: Samba passes the name of the share.
        let share = unsafe { CStr::from_ptr(share) }.to_bytes().into();
        let request =
            Request::TreeConnect { tree_id, share, is_home: conn.is_home(), is_smb1: conn.is_smb1() };
        let gate = match connection::ask(&request, Vec::new()) {
            Some(Reply::Proceed) => Gate::Connected,
            Some(Reply::Skip) => Gate::Unprotected,
            refusal => {
                REFUSAL.set(Some(Unavailable::of(refusal.as_ref())));
                set_errno(libc::EAGAIN);
                return -1;
            }
        };
        connect = Some(TreeConnect::new(tree_id, gate));
    }
    // SAFETY: passed through.
    let result = unsafe { vfs::smb_vfs_call_connect(handle.next(), share as Word, user) };
    if let Some(connect) = connect.filter(|_| result == 0) {
        handle.set_data(connect);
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
            if let Err(refusal) = enter(conn, gate, root.path()) {
                REFUSAL.set(Some(refusal));
                set_errno(libc::EAGAIN);
                return None;
            }
        }
        _ => {}
    }
    resolved
}

/// The options are read here and not at `connect`, where a module such as `fruit` may change them.
fn enter(conn: Conn, gate: &Cell<Gate>, directory: &CStr) -> Result<Protected, Unavailable> {
    let grants_durable_handles = conn.grants_durable_handles();
    let root_device = loop {
        let device = device_of(conn, directory).unwrap_or_default();
        let request = Request::EnterShare {
            tree_id: conn.tree_id(),
            directory: directory.to_bytes().into(),
            device,
            grants_durable_handles,
            follows_wide_links: conn.follows_wide_links(),
        };
        match connection::ask(&request, Vec::new()) {
            Some(Reply::Proceed) => break device,
            Some(Reply::Retry) => std::thread::sleep(RETRY_INTERVAL),
            refusal => return Err(Unavailable::of(refusal.as_ref())),
        }
    };
    // An unknown value counts as `strict`, which is safe. `holdfast status` reports such a value.
    let is_relaxed = conn.option(c"durability").to_bytes().eq_ignore_ascii_case(b"relaxed");
    let share = Protected { is_relaxed, root_device, grants_durable_handles };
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

#[cfg(test)]
mod tests {
    use super::Unavailable::{NotReady, ServedElsewhere};

    #[test]
    fn a_connection_is_reset_only_if_that_costs_nothing_and_a_status_would() {
        for (why, has_other_shares, is_reconnecting, resets) in [
            (ServedElsewhere, false, false, false),
            (ServedElsewhere, false, true, true),
            (ServedElsewhere, true, false, false),
            (ServedElsewhere, true, true, false),
            (NotReady, false, false, true),
            (NotReady, false, true, true),
            (NotReady, true, false, false),
            (NotReady, true, true, false),
        ] {
            let case = (why, has_other_shares, is_reconnecting);
            assert_eq!(why.resets(has_other_shares, is_reconnecting), resets, "{case:?}");
        }
    }
}
