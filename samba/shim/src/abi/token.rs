//! The token of a session: its SIDs, and its Unix groups.
//!
//! The NDR encoding of a token differs between Samba's versions. However, the C structures that make up a
//! token begin with the same members in every version. Samba's public headers declare these members, and
//! [`verify`] checks that the running Samba has them.

use std::ffi::{c_char, c_int};
use std::{ptr, slice};

use super::smbd::Fsp;
use super::status::{INTERNAL_ERROR, Status, checked};
use super::symbols::symbol;
use super::{Opaque, real};

/// `struct dom_sid` (MS-DTYP 2.4.2.3).
#[repr(C)]
#[derive(Clone, Copy, Default)]
pub(crate) struct Sid {
    revision: u8,
    count: u8,
    authority: [u8; 6],
    sub_authorities: [u32; 15],
}

impl Sid {
    /// Builds a SID from the numbers that follow `S-1-`. Returns `None` if there are no numbers, or too many.
    pub(crate) fn new(numbers: &[u32]) -> Option<Self> {
        let (authority, rest) = numbers.split_first()?;
        let mut sid = Self { revision: 1, count: rest.len().try_into().ok()?, ..Self::default() };
        sid.authority[2..].copy_from_slice(&authority.to_be_bytes());
        sid.sub_authorities.get_mut(..rest.len())?.copy_from_slice(rest);
        Some(sid)
    }

    fn of_unix_group(gid: libc::gid_t) -> Option<Self> {
        Self::new(&[22, 2, gid])
    }

    /// The numbers after `S-1-`. Returns `None` for an authority of more than 32 bits, which no domain
    /// issues.
    pub(crate) fn numbers(&self) -> Option<Vec<u32>> {
        let [0, 0, authority @ ..] = self.authority else { return None };
        let mut numbers = vec![u32::from_be_bytes(authority)];
        numbers.extend_from_slice(self.sub_authorities.get(..usize::from(self.count))?);
        Some(numbers)
    }

    /// Whether the SID belongs to the user database of this machine.
    pub(crate) fn is_of_this_machine(&self) -> bool {
        // SAFETY: the function only reads the SID.
        unsafe { sid_check_is_in_our_sam(self) }
    }
}

/// The first members of `struct auth_session_info`.
#[repr(C)]
struct SessionStart {
    token: *mut TokenStart,
    unix_token: *mut UnixToken,
}

/// The first members of `struct security_token`. The user's SID comes first.
#[repr(C)]
struct TokenStart {
    count: u32,
    sids: *mut Sid,
}

/// `struct security_unix_token`.
#[repr(C)]
struct UnixToken {
    uid: libc::uid_t,
    gid: libc::gid_t,
    count: u32,
    groups: *mut libc::gid_t,
}

/// `struct unixid`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
pub(crate) struct UnixId {
    id: u32,
    kind: c_int,
}

/// The values of `UnixId::kind` for an id that can be used as a Unix group: `ID_TYPE_GID` and `ID_TYPE_BOTH`.
const KINDS_OF_GROUPS: [c_int; 2] = [2, 3];

symbol!(global_smbXsrv_client);

real! {
    fn dom_sid_parse(text: *const c_char, sid: &mut Sid) -> bool;
    fn sid_to_uid(sid: &Sid, uid: &mut libc::uid_t) -> bool;
    fn smbXsrv_session_info_lookup(
        client: Opaque, id: u64, session: &mut Opaque
    ) -> Status;
    fn sid_check_is_in_our_sam(sid: &Sid) -> bool;
    fn add_sid_to_array_unique(
        parent: Opaque, sid: &Sid, sids: *mut *mut Sid, count: *mut u32
    ) -> Status;
    fn add_gid_to_array_unique(
        parent: Opaque, gid: libc::gid_t, gids: *mut *mut libc::gid_t, count: *mut u32
    ) -> bool;
    fn finalize_local_nt_token(token: Opaque, flags: u32) -> Status;
    fn sids_to_unixids(sids: *const Sid, count: u32, ids: *mut UnixId) -> bool;
}

/// Checks the layout of Samba's token structures. The error names the first structure that does not begin
/// with the expected members.
pub(super) fn verify(fields_of: fn(&str) -> Option<String>) -> Result<(), &'static str> {
    for (structure, members) in [
        ("auth_session_info", "security_token unix_token "),
        ("security_token", "num_sids/4 sids/0 "),
        ("security_unix_token", "uid/8 gid/8 ngroups/4 groups/0"),
    ] {
        fields_of(structure).filter(|fields| fields.starts_with(members)).ok_or(structure)?;
    }
    Ok(())
}

/// Returns the group SIDs of the session that opened `fsp`. Options such as `force user` do not affect the
/// result.
pub(crate) fn groups_of(fsp: Fsp) -> Option<Vec<Sid>> {
    let mut session = ptr::null_mut();
    // SAFETY: Samba's global variable `global_smbXsrv_client` is null or points to the client's structure.
    // Every session has a token with at least one SID.
    unsafe {
        let client = *global_smbXsrv_client::SYMBOL
            .address()
            .cast::<Opaque>()
            .as_ref()
            .filter(|client| !client.is_null())?;
        checked(smbXsrv_session_info_lookup(client, fsp.session_id(), &mut session)).ok()?;
        let token = session.cast::<SessionStart>().as_ref()?.token.as_ref()?;
        Some(slice::from_raw_parts(token.sids, token.count as usize).get(1..)?.to_vec())
    }
}

/// Adds groups to a session. Also adds the aliases, privileges and Unix groups that a logon on this machine
/// would derive from those groups.
///
/// # Safety
///
/// `session` must be a user's `struct auth_session_info` that no other code uses. A talloc stack frame must
/// exist.
pub(crate) unsafe fn add_groups(session: Opaque, groups: &[Sid]) -> Result<(), Status> {
    let succeeded = |is_done: bool| is_done.then_some(()).ok_or(INTERNAL_ERROR);
    // SAFETY: Samba has allocated `token`, `unix_token` and their arrays with talloc. The vector `ids` has
    // one element for each SID in `token`.
    unsafe {
        let SessionStart { token, unix_token } = session.cast::<SessionStart>().read();
        let sids = &raw mut (*token).sids;
        let sid_count = &raw mut (*token).count;
        let add = |sid: &Sid| checked(add_sid_to_array_unique(token.cast(), sid, sids, sid_count));
        for group in groups {
            add(group)?;
        }
        checked(finalize_local_nt_token(token.cast(), 0))?;

        let mut ids = vec![UnixId::default(); *sid_count as usize];
        succeeded(sids_to_unixids(*sids, *sid_count, ids.as_mut_ptr()))?;
        let gids = &raw mut (*unix_token).groups;
        let gid_count = &raw mut (*unix_token).count;
        for group in ids.iter().skip(1).filter(|id| KINDS_OF_GROUPS.contains(&id.kind)) {
            succeeded(add_gid_to_array_unique(unix_token.cast(), group.id, gids, gid_count))?;
            add(&Sid::of_unix_group(group.id).ok_or(INTERNAL_ERROR)?)?;
        }
    }
    Ok(())
}
