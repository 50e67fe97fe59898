//! Connects to a share on behalf of a user who has no client connection and has not logged on. This is needed
//! to finish a dead process's file deletions, and to rehearse a takeover.

use std::cell::{Cell, RefCell};
use std::ffi::{CStr, CString, c_int};
use std::ptr;

use shim_protocol::paths::RelativePath;

use super::groups;
use crate::abi::smbd::{self, Conn};
use crate::abi::status::{self, Status, checked};
use crate::abi::tevent::Frame;
use crate::abi::token::{self, Sid};
use crate::abi::{Opaque, errno, release, server_connection};

const FILE_READ_DATA: u32 = 0x1;

/// The SID of an anonymous logon, and the end of that of the account Guest (MS-DTYP 2.4.2.4).
const ANONYMOUS: &[u8] = b"S-1-5-7";
const GUEST: &[u8] = b"-501";

pub(crate) fn c_string(bytes: &[u8]) -> Result<CString, Status> {
    CString::new(bytes).map_err(|_| status::INVALID_PARAMETER)
}

/// Looks up the number by which Samba identifies a share.
pub(crate) fn share_named(frame: &Frame, name: &[u8]) -> Option<c_int> {
    // Check that the share's name is a valid relative path, because Samba uses the name in paths: to find a
    // usershare, and as the value of `%S`.
    let name = RelativePath::new(name)?;
    // SAFETY: the name is a C string, and the output pointer is writable.
    let share =
        unsafe { smbd::find_service(frame.as_parent(), name.as_c_str().as_ptr(), &mut ptr::null_mut()) };
    (share >= 0).then_some(share)
}

/// Connects to a share with `root` as its directory. The connection lasts until `frame` is dropped.
pub(crate) fn connect<'a>(
    frame: &'a Frame,
    share: c_int,
    root: &CStr,
    session: Opaque,
) -> Result<Conn<'a>, Status> {
    connect_for(frame, share, root, session, c"")
}

/// Like [`connect`], for the client with this IP address, which is empty if it is unknown.
fn connect_for<'a>(
    frame: &'a Frame,
    share: c_int,
    root: &CStr,
    session: Opaque,
    client: &CStr,
) -> Result<Conn<'a>, Status> {
    CLIENT.set(Some(client.to_owned()));
    let conn = create_connection(frame, share, root, session);
    CLIENT.set(None);
    conn
}

/// If `conn` is being made by [`connect`], adds what VFS modules expect of a client's connection. Call this
/// before any other module sees it. Returns false if that has failed.
pub(crate) fn complete(conn: Conn) -> bool {
    CLIENT.take().is_none_or(|client| server_connection::complete(conn, &client))
}

fn create_connection<'a>(
    frame: &'a Frame,
    share: c_int,
    root: &CStr,
    session: Opaque,
) -> Result<Conn<'a>, Status> {
    // SAFETY: the path is a C string, and the output pointers are writable.
    unsafe {
        let messaging = smbd::global_messaging_context();
        let path = root.as_ptr();
        let parent = frame.as_parent();
        if release::current().wraps_connections {
            let mut wrapped = ptr::null_mut();
            checked(smbd::create_conn_struct_chdir(parent, messaging, share, path, session, &mut wrapped))?;
            return smbd::conn_wrap_connection(wrapped).ok_or(status::INTERNAL_ERROR);
        }
        let mut conn = ptr::null();
        checked(smbd::create_conn_struct_tos_cwd(messaging, share, path, session, &mut conn))?;
        Ok(conn.read())
    }
}

thread_local! {
    /// The client's address, while a connection waits for [`complete`].
    static CLIENT: RefCell<Option<CString>> = const { RefCell::new(None) };
    /// This is `Some` while a rehearsal connects to a share. The value is the `errno` of a failed access to
    /// the share's root, or 0. The `errno` is saved because Samba's status does not say why the connection
    /// failed.
    static ERRNO: Cell<Option<c_int>> = const { Cell::new(None) };
}

/// Whether the connection that Samba is making is for a rehearsal.
pub(crate) fn is_for_rehearsal() -> bool {
    ERRNO.get().is_some()
}

/// Interposes Samba's check of a share's ACL, and skips it while a rehearsal connects. The check is skipped
/// because the ACL may exclude the system account. A rehearsal that runs as a user checks that user's access
/// later.
///
/// # Safety
///
/// The caller must meet the requirements of Samba's function of the same name.
#[unsafe(no_mangle)]
unsafe extern "C" fn share_access_check(
    token: Opaque,
    share: Opaque,
    desired: u32,
    granted: *mut u32,
) -> bool {
    // SAFETY: the caller's arguments are passed through. `granted` is null or writable.
    unsafe {
        if !is_for_rehearsal() {
            return smbd::share_access_check(token, share, desired, granted);
        }
        granted.as_mut().map(|granted| *granted = FILE_READ_DATA).is_some()
    }
}

/// Saves `errno` after a failed operation on a share's root, so that a rehearsal can report why it could not
/// connect. Does nothing unless a rehearsal is connecting.
pub(crate) fn note_errno() {
    ERRNO.set(ERRNO.get().map(|_| errno()));
}

/// Like [`connect_for`], but ignores the share's ACL. The error is an `errno`, or 0 if a VFS module has
/// failed.
pub(crate) fn connect_unchecked<'a>(
    frame: &'a Frame,
    share: c_int,
    root: &CStr,
    session: Opaque,
    client: &CStr,
) -> Result<Conn<'a>, c_int> {
    ERRNO.set(Some(0));
    let entered = connect_for(frame, share, root, session, client);
    let error = ERRNO.take().unwrap_or(0);
    entered.map_err(|_| error)
}

/// Clears the option `log nt token command` until Samba next reloads `smb.conf`. Otherwise each security
/// token that this process creates for a user would be recorded as a logon.
fn disable_token_log() {
    // SAFETY: the name and the value are C strings, and -1 stands for `[global]`.
    unsafe { smbd::lp_do_parameter(-1, c"log nt token command".as_ptr(), c"".as_ptr()) };
}

/// Runs `action` as the user of `session`, which is the session that was used to make the connection `conn`.
pub(crate) fn as_user<R>(conn: Conn, session: Opaque, action: impl FnOnce() -> R) -> Result<R, Status> {
    disable_token_log();
    // SAFETY: the connection and the session exist.
    unsafe {
        checked(smbd::set_conn_force_user_group(conn, conn.share_number()))?;
        // With `force user`, act as the forced user even if the share's user lists do not admit that user.
        let forced = conn.forced_session();
        let is_user = match forced {
            Some(session) => smbd::smbd_become_authenticated_pipe_user(session),
            None => smbd::become_user_without_service_by_session(conn, session),
        };
        if !is_user {
            return Err(status::ACCESS_DENIED);
        }
        let result = action();
        match forced {
            Some(_) => smbd::smbd_unbecome_authenticated_pipe_user(),
            None => smbd::unbecome_user_without_service(),
        };
        Ok(result)
    }
}

/// Creates a `struct auth_session_info` for the user with the SID `owner`, and returns it with the user's
/// name. The options `admin users` and `force group` are not applied yet. If this node cannot map the SID to
/// a Unix user, the function uses `known_uid` instead. It fails if that fallback would be root.
///
/// If `groups_of_logon` is `None`, a domain user gets only the groups that this node knows.
pub(crate) fn session_of(
    frame: &Frame,
    owner: &[u8],
    groups_of_logon: Option<&[u8]>,
    known_uid: u32,
) -> Result<(Opaque, CString), Status> {
    let groups = groups::decode(groups_of_logon.unwrap_or_default()).ok_or(status::INVALID_PARAMETER)?;
    let is_guest = owner == ANONYMOUS || (owner.starts_with(b"S-1-5-21-") && owner.ends_with(GUEST));
    let owner = c_string(owner)?;
    let mut sid = Sid::default();
    let mut uid = known_uid;
    let parent = frame.as_parent();
    let mut session = ptr::null_mut();
    disable_token_log();
    // SAFETY: the strings are C strings, and the output pointers are writable. `getpwuid` is safe to call
    // because no other thread of this process looks up users.
    unsafe {
        if is_guest {
            checked(smbd::make_session_info_guest(parent, &mut session))?;
            return Ok((session, CString::default()));
        }
        if !(token::dom_sid_parse(owner.as_ptr(), &mut sid) && token::sid_to_uid(&sid, &mut uid)) {
            uid = Some(known_uid).filter(|uid| *uid != 0).ok_or(status::NO_SUCH_USER)?;
        }
        let name =
            CStr::from_ptr(libc::getpwuid(uid).as_ref().ok_or(status::NO_SUCH_USER)?.pw_name).to_owned();
        checked(smbd::make_session_info_from_username(parent, name.as_ptr(), false, &mut session))?;
        if !groups.is_empty() {
            token::add_groups(session, &groups)?;
        }
        Ok((session, name))
    }
}
