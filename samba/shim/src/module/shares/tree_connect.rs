//! Makes each tree connect wait until the sidecar admits the client to the share. This check is called the
//! *gate*.
//!
//! ```text
//!   Samba's checks     hosts allow, valid users, guest, encryption, max connections, the share's ACL
//!   connect            TreeConnect: hooks may bring the storage, before any other module uses it
//!   realpath           Samba resolves the path of the share, and runs `root preexec`, which may mount it
//!   realpath           CheckMark, and EnterShare: this node begins to serve the directory
//!   the end            LeaveShare, after `root postexec`
//! ```
//!
//! Because Samba's own access checks come first, the sidecar never hears of a client that they refuse.
//! Printer shares have no VFS modules, so they do not pass through the gate. An unprotected share passes it
//! only where it has the files of a protected one.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ffi::{CStr, OsStr, c_char, c_int};
use std::mem::ManuallyDrop;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use shim_core::TreeId;
use shim_protocol::{Reply, Request};

use super::mark::{self, Occasion};
use super::wanted::Wanted;
use super::{impersonation, other_mounts, storage_session};
use crate::abi::kept::Scope;
use crate::abi::smbd::{Conn, FileId, Name};
use crate::abi::status::{SHARE_UNAVAILABLE, Status};
use crate::abi::tevent::{Events, Frame};
use crate::abi::vfs::{self, Handle, Word};
use crate::abi::{Opaque, keeping_errno, set_errno};
use crate::connection::{self, client};
use crate::self_fence;

/// The pause before the module checks again for storage that is not mounted yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How long to wait before retrying if the CephFS session of a VFS module could not be read.
const EXAMINE_AGAIN_AFTER: Duration = Duration::from_millis(500);

/// A share whose durable opens the cluster protects.
#[derive(Clone, Copy)]
pub(crate) struct Protected {
    /// Whether changes are acknowledged before they are synced (`holdfast:durability = relaxed`).
    pub(crate) is_relaxed: bool,
    /// Whether the open that the shim is about to protect is a persistent handle. A client can reclaim a
    /// persistent handle even if it is dirty, that is, if it has acknowledged changes that are not synced
    /// yet.
    pub(crate) is_persistent: bool,
    /// The device number of the share's root directory, in the form that Samba uses in its file ids. 0 if the
    /// number is unknown.
    pub(crate) root_device: u64,
}

/// The progress of a tree connect.
#[derive(Clone, Copy)]
enum Gate {
    UnprotectedConnected,
    UnprotectedResolvedOnce,
    Unprotected,
    Connected,
    ResolvedOnce,
    Entered(Protected),
}

/// A client's tree connect to a file share. It is dropped when Samba frees the corresponding
/// `connection_struct`.
struct TreeConnect {
    tree_id: u32,
    share: Vec<u8>,
    gate: Cell<Gate>,
    /// Whether the sidecar has recorded this tree connect, and so has to learn of its end.
    is_recorded: Cell<bool>,
    /// Whether the mark on the share's root has been accepted.
    has_own_mark: Cell<bool>,
    /// Whether the client has opened or renamed any file through this tree connect. Reclaiming a durable
    /// handle does not count as opening a file.
    has_opened: Cell<bool>,
}

impl TreeConnect {
    fn new(conn: Conn, share: &CStr) -> Self {
        let tree_id = conn.tree_id();
        let share = share.to_bytes().into();
        TREE_CONNECTS.with(|all| all.borrow_mut().insert(tree_id, conn.id()));
        let (is_recorded, has_own_mark, has_opened) = Default::default();
        Self { tree_id, share, gate: Cell::new(Gate::Unprotected), is_recorded, has_own_mark, has_opened }
    }

    /// Reports the tree connect to the sidecar, which replies once the share's storage is available.
    fn announce(&self, conn: Conn) -> Result<(), Unavailable> {
        let tree_id = self.tree_id;
        let share = self.share.clone();
        let request =
            Request::TreeConnect { tree_id, share, is_home: conn.is_home(), is_smb1: conn.is_smb1() };
        self.gate.set(match connection::ask(&request) {
            Some(Reply::Proceed) => Gate::Connected,
            Some(Reply::UnprotectedShare) => Gate::UnprotectedConnected,
            refusal => return Err(Unavailable::of(refusal.as_ref())),
        });
        self.is_recorded.set(matches!(self.gate.get(), Gate::Connected));
        Ok(())
    }

    /// Checks the mark on the share's root, once.
    fn check_mark(&self, conn: Conn, directory: &CStr) -> Result<(), Unavailable> {
        if !self.has_own_mark.get() {
            mark::check(conn, directory, Occasion::Use).map_err(|refusal| match refusal {
                mark::Refusal::Foreign(_) => Unavailable::ServedElsewhere,
                mark::Refusal::Unreadable(_) => Unavailable::NotReady,
            })?;
            self.has_own_mark.set(true);
        }
        Ok(())
    }

    /// Asks whether the client of an unprotected share may use `directory`, or a `file` in it.
    fn enter_unprotected(
        &self,
        conn: Conn,
        directory: &[u8],
        file: Option<FileId>,
    ) -> Result<(), Unavailable> {
        let reply = connection::ask(&Request::EnterUnprotected {
            tree_id: self.tree_id,
            share: self.share.clone(),
            directory: directory.into(),
            bypasses_kernel: conn.bypasses_kernel(),
            file: file.map(FileId::key),
        });
        if reply == Some(Reply::UnprotectedShare) {
            return Ok(());
        }
        self.is_recorded.set(true);
        if reply == Some(Reply::Proceed) { Ok(()) } else { Err(Unavailable::of(reply.as_ref())) }
    }
}

impl Drop for TreeConnect {
    fn drop(&mut self) {
        TREE_CONNECTS.with(|all| all.borrow_mut().remove(&self.tree_id));
        if self.is_recorded.get() {
            keeping_errno(|| connection::ask(&Request::LeaveShare { tree_id: self.tree_id }));
        }
    }
}

/// Why this node does not let a client into a share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Unavailable {
    /// Another living node serves the share, or another cluster.
    ServedElsewhere,
    /// Another site has the current copy, so a retry at this address cannot succeed.
    AtOtherSite,
    /// This node has no service lease, is drained, or is not ready in time.
    NotReady,
}

impl Unavailable {
    fn of(reply: Option<&Reply>) -> Self {
        match reply {
            Some(Reply::Unavailable { is_served_elsewhere: true }) => Self::ServedElsewhere,
            Some(Reply::AtOtherSite) => Self::AtOtherSite,
            _ => Self::NotReady,
        }
    }

    /// Whether to reset the client's connection instead of sending STATUS_SHARE_UNAVAILABLE. That status is
    /// enough to make Windows retry (MS-SMB2 3.2.5.5). But a reconnecting macOS client retries only after a
    /// reset, and unmounts the volume if it gets any error status. The connection is never reset if the
    /// client also uses other shares, because the client would lose its non-durable opens in those shares.
    fn resets(self, has_other_shares: bool, is_reconnecting: bool) -> bool {
        // After each reset, Linux repeats a pending WRITE, and cannot follow a new referral meanwhile.
        !has_other_shares && self != Self::AtOtherSite && (is_reconnecting || self == Self::NotReady)
    }
}

thread_local! {
    /// Why the sidecar has refused the tree connect in progress.
    static REFUSAL: Cell<Option<Unavailable>> = const { Cell::new(None) };
    /// The [`TreeConnect`]s of this process. This is never dropped, because Samba may free tree connects
    /// while the process exits.
    static TREE_CONNECTS: ManuallyDrop<RefCell<BTreeMap<u32, TreeId>>> =
        const { ManuallyDrop::new(RefCell::new(BTreeMap::new())) };
    static IS_FOLLOWING: Cell<bool> = const { Cell::new(false) };
    static IS_EXAMINATION_DUE: Cell<bool> = const { Cell::new(false) };
    /// Whether the client has sent a PreviousSessionId, which shows that it is reconnecting.
    static IS_RECONNECTING: Cell<bool> = const { Cell::new(false) };
}

/// Whether the client has a tree connect to a file share.
pub(crate) fn any() -> bool {
    TREE_CONNECTS.with(|all| !all.borrow().is_empty())
}

fn all(scope: &Scope) -> Vec<Conn<'_>> {
    TREE_CONNECTS.with(|all| all.borrow().values().filter_map(|id| Conn::of(*id, scope)).collect())
}

/// Whether the client has entered a protected share.
pub(crate) fn any_protected() -> bool {
    all(&Scope::new()).into_iter().any(|conn| protection(conn).is_some())
}

/// Returns the protection settings of the connection's share. Returns `None` if the share is unprotected, or
/// if the sidecar has not admitted the client to it yet.
pub(crate) fn protection(conn: Conn) -> Option<Protected> {
    match gate_of(conn)?.get() {
        Gate::Entered(share) => Some(share),
        _ => None,
    }
}

/// Tells the sidecar about the CephFS sessions that the shares' VFS modules use. This covers sessions that
/// were not reported during their tree connect, for example because the sidecar did not ask for them then.
fn report_storage_sessions() {
    IS_EXAMINATION_DUE.set(false);
    all(&Scope::new()).into_iter().for_each(examine_module);
}

/// Reports the CephFS session of a share's VFS module, and schedules a retry if that fails.
fn examine_module(conn: Conn) {
    if !storage_session::examine_module(conn) && !IS_EXAMINATION_DUE.get() {
        let events = Events::main();
        IS_EXAMINATION_DUE
            .set(events.is_some_and(|events| events.after(EXAMINE_AGAIN_AFTER, report_storage_sessions)));
    }
}

/// Notes that the client is reconnecting, because its session setup named a previous session (MS-SMB2
/// 3.3.5.5.3).
pub(crate) fn client_reconnects() {
    IS_RECONNECTING.set(true);
}

/// Remembers why the sidecar refused the current tree connect, so that [`failed`] can decide how to tell the
/// client.
pub(crate) fn note_refusal(reply: Option<&Reply>) {
    REFUSAL.set(Some(Unavailable::of(reply)));
}

/// Clears `REFUSAL` after a DFS referral request. Samba connects to a share temporarily to answer such a
/// request, and the sidecar may refuse that connection. The refusal must not be applied to a later tree
/// connect.
pub(crate) fn forget_refusal() {
    REFUSAL.set(None);
}

/// Called after a tree connect has failed and Samba has freed it. If it failed because the sidecar refused
/// it, returns the status to send to the client, and may also reset the client's connection. That status
/// replaces Samba's own, which would say that the share does not exist.
pub(crate) fn failed(has_other_shares: bool) -> Option<Status> {
    if REFUSAL.take()?.resets(has_other_shares, IS_RECONNECTING.get()) {
        client::reset();
    }
    Some(SHARE_UNAVAILABLE)
}

/// Returns the cell that tracks how far the connection's tree connect has progressed. Returns `None` if the
/// connection is not a client's tree connect to a file share.
fn gate_of(conn: Conn<'_>) -> Option<&Cell<Gate>> {
    tree_connect_of(conn).map(|connect| &connect.gate)
}

fn tree_connect_of(conn: Conn<'_>) -> Option<&TreeConnect> {
    // SAFETY: the shim is the topmost VFS module, and its `connect` stores a `TreeConnect` as the data.
    unsafe { conn.top().data() }
}

/// Registers [`follow_storage`] with the event loop. Retries later if the process is out of descriptors.
fn begin_following() {
    let Some(events) = Events::main() else { return };
    match self_fence::changes::watch().and_then(|changes| events.when_readable(changes, follow_storage)) {
        Some(watch) => std::mem::forget(watch),
        None => _ = events.after(RETRY_INTERVAL, begin_following),
    }
}

/// Called by the event loop when the sidecar begins to ask for CephFS sessions, so that they are reported
/// even if the client sends no requests.
fn follow_storage() {
    self_fence::changes::acknowledge();
    report_storage_sessions();
}

/// Whether this is a client's tree connect to a file share, protected or not.
pub(crate) fn serves_files(conn: Conn) -> bool {
    gate_of(conn).is_some()
}

/// Notes that the client is opening or renaming a file through the tree connect `conn`. Returns the share's
/// name if the share is protected and this is the first such call for `conn`. Otherwise returns `None`.
pub(crate) fn note_open(conn: Conn) -> Option<Vec<u8>> {
    let connect = tree_connect_of(conn).filter(|connect| matches!(connect.gate.get(), Gate::Entered(_)))?;
    (!connect.has_opened.replace(true)).then(|| connect.share.clone())
}

/// Makes sure that the sidecar has admitted the client to the connection's share, and returns the share's
/// settings if it is protected. Admission normally happens during the tree connect, in Samba's second
/// `realpath` call; otherwise it is requested here. Every CREATE calls this function, so no open can bypass
/// the check.
pub(crate) fn entered(conn: Conn) -> Result<Option<Protected>, Status> {
    let Some(connect) = tree_connect_of(conn) else { return Ok(None) };
    if self_fence::is_passive() {
        return Ok(None);
    }
    let share = match connect.gate.get() {
        Gate::UnprotectedConnected | Gate::UnprotectedResolvedOnce | Gate::Unprotected => return Ok(None),
        Gate::Entered(share) => Ok(share),
        Gate::Connected | Gate::ResolvedOnce => enter(conn, connect, conn.directory()),
    };
    // A VFS module reaches the root only now that Samba has made it the working directory.
    let checked = share.and_then(|share| connect.check_mark(conn, conn.directory()).map(|()| share));
    checked.map(Some).map_err(|_| SHARE_UNAVAILABLE)
}

/// Checks that this node may serve the path that results from joining `parts` to the share's root. The path
/// may lead out of the share through a symbolic link (Samba's `wide links`). In that case, this node must
/// also be the one that serves the directory to which the link leads. `may_move` says whether the client's
/// request may rename, replace or delete the path.
pub(crate) fn enter_for(conn: Conn, parts: &[&CStr], may_move: bool) -> Result<(), Status> {
    /// MAXSYMLINKS of Linux.
    const LINKS_MAX: usize = 40;
    let is_protected = entered(conn)?.is_some();
    let leads_out = conn.follows_wide_links() && !conn.bypasses_kernel() && !self_fence::is_passive();
    let Some(connect) = tree_connect_of(conn).filter(|_| leads_out) else { return Ok(()) };
    let root = Path::new(OsStr::from_bytes(conn.directory().to_bytes()));
    let path = parts.iter().fold(root.to_owned(), |path, part| path.join(OsStr::from_bytes(part.to_bytes())));
    // If the path ends in a symbolic link, follow that link and any further ones by hand. `canonicalize`
    // would fail if the final target does not exist yet.
    let targets = std::iter::successors(Some(path), |link| Some(link.parent()?.join(link.read_link().ok()?)));
    let directory = targets.take(LINKS_MAX).last().and_then(|path| match path.is_dir() {
        // The path names a directory. This node has to serve that directory only if the request may rename,
        // replace or delete it. Merely listing the directory does not access the files in it.
        true => path.canonicalize().ok().filter(|_| may_move),
        false => path.parent()?.canonicalize().ok(),
    });
    let Some(directory) = directory.filter(|directory| !directory.starts_with(root)) else { return Ok(()) };
    let directory = directory.as_os_str().as_bytes();
    let is_served = match is_protected {
        true => ask_for(conn, directory, 0) == Some(Reply::Proceed),
        false => connect.enter_unprotected(conn, directory, None).is_ok(),
    };
    if is_served { Ok(()) } else { Err(SHARE_UNAVAILABLE) }
}

/// Checks that this node may serve the file of a CREATE, if that has a second name. No path shows in which
/// share the other name is, and only one `smbd` can compare the opens of a file.
pub(crate) fn enter_linked_file(wanted: &Wanted) -> Result<(), Status> {
    /// FILE_READ_ATTRIBUTES, READ_CONTROL and SYNCHRONIZE, which conflict with no other open.
    const LOOKS: u32 = 0x80 | 0x2_0000 | 0x10_0000;
    let (conn, stat) = (wanted.conn, wanted.name.stat());
    let is_linked = stat.nlink > 1 && stat.mode & libc::S_IFMT == libc::S_IFREG;
    if !is_linked || wanted.specific_access() & !LOOKS == 0 || self_fence::is_passive() {
        return Ok(());
    }
    let Some(connect) = tree_connect_of(conn) else { return Ok(()) };
    let file = conn.file_id(&stat);
    let is_served = match entered(conn)? {
        Some(_) => {
            let request = Request::EnterFile { tree_id: connect.tree_id, file: file.key() };
            connection::ask(&request) == Some(Reply::Proceed)
        }
        None => connect.enter_unprotected(conn, conn.directory().to_bytes(), Some(file)).is_ok(),
    };
    if is_served { Ok(()) } else { Err(SHARE_UNAVAILABLE) }
}

fn ask_for(conn: Conn, directory: &[u8], device: u64) -> Option<Reply> {
    let request = Request::EnterShare {
        tree_id: conn.tree_id(),
        directory: directory.into(),
        device,
        follows_wide_links: conn.follows_wide_links() && conn.bypasses_kernel(),
        bypasses_kernel: conn.bypasses_kernel(),
    };
    connection::ask(&request)
}

pub(crate) unsafe extern "C" fn connect(handle: Handle, share: *const c_char, user: Word) -> c_int {
    self_fence::before_tree_connect();
    if !handle.conn().is_none_or(impersonation::complete) {
        set_errno(libc::ENOMEM);
        return -1;
    }
    if let Some(conn) = handle.conn() {
        storage_session::forget(conn);
    }
    let mut connect = None;
    if let Some(conn) = handle.conn().filter(|conn| conn.serves_files()) {
        // SAFETY: Samba passes the name of the share.
        let new = TreeConnect::new(conn, unsafe { CStr::from_ptr(share) });
        let announce = || new.announce(conn);
        let announced =
            if IS_FOLLOWING.get() { announce() } else { self_fence::with_unknown_client(announce) };
        if let Err(refusal) = announced {
            REFUSAL.set(Some(refusal));
            set_errno(libc::EAGAIN);
            return -1;
        }
        if !IS_FOLLOWING.replace(true) {
            begin_following();
        }
        connect = Some(new);
    }
    // SAFETY: the caller's arguments are passed through.
    let next = || unsafe { vfs::smb_vfs_call_connect(handle.next(), share as Word, user) };
    let result = other_mounts::connect(handle.conn(), next);
    if result != 0 {
        return result;
    }
    if let Some(conn) = handle.conn() {
        examine_module(conn);
    }
    if let Some(connect) = connect {
        handle.set_data(connect);
    }
    result
}

pub(crate) unsafe extern "C" fn realpath<'a>(
    handle: Handle,
    parent: Opaque,
    name: Name<'a>,
) -> Option<Name<'a>> {
    // SAFETY: the caller's arguments are passed through.
    let resolved = unsafe { vfs::smb_vfs_call_realpath(handle.next(), parent, name) };
    if resolved.is_none() {
        impersonation::note_errno();
    }
    let of_root = handle.conn().filter(|conn| name.path().as_ptr() == conn.directory().as_ptr());
    let Some((conn, connect)) = of_root.and_then(|conn| Some((conn, tree_connect_of(conn)?))) else {
        return resolved;
    };
    let gate = &connect.gate;
    let mut admitted = Ok(());
    match (gate.get(), resolved) {
        (Gate::Connected, _) => gate.set(Gate::ResolvedOnce),
        (Gate::UnprotectedConnected, _) => gate.set(Gate::UnprotectedResolvedOnce),
        (Gate::ResolvedOnce, Some(root)) => admitted = enter(conn, connect, root.path()).map(drop),
        (Gate::UnprotectedResolvedOnce, Some(root)) => {
            gate.set(Gate::Unprotected);
            admitted = connect.enter_unprotected(conn, root.path().to_bytes(), None);
        }
        _ => {}
    }
    if let Err(refusal) = admitted {
        REFUSAL.set(Some(refusal));
        set_errno(libc::EAGAIN);
        return None;
    }
    resolved
}

/// Asks the sidecar to let the client into the share. The share's options are read here, and not in
/// `connect`, because a module such as `fruit` may change them during `connect`.
fn enter(conn: Conn, connect: &TreeConnect, directory: &CStr) -> Result<Protected, Unavailable> {
    let root_device = loop {
        // After a retry, the directory may be another one.
        connect.has_own_mark.set(false);
        if !conn.bypasses_kernel() {
            connect.check_mark(conn, directory)?;
        }
        let device = device_of(conn, directory).unwrap_or_default();
        match ask_for(conn, directory.to_bytes(), device) {
            Some(Reply::Proceed) => break device,
            Some(Reply::Retry) => std::thread::sleep(RETRY_INTERVAL),
            refusal => return Err(Unavailable::of(refusal.as_ref())),
        }
    };
    if super::negotiate::is_client_linux() {
        // SAFETY: only a client's tree connect enters a share.
        connection::ask(&Request::LinuxIsHere { client_guid: unsafe { conn.client_guid() } });
    }
    // Treat any unknown value of `holdfast:durability` as `strict`, the safe mode. `holdfast status` reports
    // such a value.
    let is_relaxed = conn.option(c"durability").to_bytes().eq_ignore_ascii_case(b"relaxed")
        && connection::ask(&Request::Relaxed { tree_id: conn.tree_id() }) == Some(Reply::Proceed);
    let share = Protected { is_relaxed, is_persistent: false, root_device };
    connect.gate.set(Gate::Entered(share));
    Ok(share)
}

/// Returns the device number of a directory, in the form that Samba uses in this connection's file ids.
pub(crate) fn device_of(conn: Conn, directory: &CStr) -> Option<u64> {
    let frame = Frame::new();
    let name = Name::new(&frame, directory)?;
    // SAFETY: the connection and the name exist.
    let is_found = unsafe { vfs::smb_vfs_call_stat(conn.top().next(), name) } == 0;
    is_found.then(|| conn.file_id(&name.stat()).device)
}

#[cfg(test)]
mod tests {
    use super::Unavailable::{AtOtherSite, NotReady, ServedElsewhere};

    #[test]
    fn a_refused_client_without_other_shares_is_reset_if_it_reconnects_or_the_node_is_not_ready() {
        for (why, has_other_shares, is_reconnecting, resets) in [
            (AtOtherSite, false, true, false),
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
