//! The kinds of SMB2 requests.
//!
//! Samba serves each request through libtevent, and the type name of the request's state identifies the
//! command. A name that is missing here makes a request slower, but not unsafe.

use std::ffi::CStr;

use crate::ids::HandleId;

/// What an SMB2 request is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are those of MS-SMB2")]
pub enum Kind {
    Create,
    Close,
    Read,
    Write,
    Ioctl,
    QueryInfo,
    QueryDirectory,
    SetInfo,
    Notify,
    /// It waits for its report.
    Lock,
    SessionSetup,
    TreeConnect,
    /// Another request whose response tells nothing about the contents, metadata or names of files.
    Unrevealing,
    /// Its response counts as revealing every file that the process has open.
    Unknown,
}

impl Kind {
    /// The kind of the request whose state has this type. `None` if that is no SMB2 request.
    #[must_use]
    pub fn of(state: &CStr) -> Option<Self> {
        Some(match state.to_bytes().strip_prefix(b"struct smbd_smb2_")? {
            b"create_state" => Self::Create,
            b"close_state" => Self::Close,
            b"read_state" => Self::Read,
            b"write_state" => Self::Write,
            b"ioctl_state" => Self::Ioctl,
            b"getinfo_state" => Self::QueryInfo,
            b"query_directory_state" => Self::QueryDirectory,
            b"setinfo_state" => Self::SetInfo,
            b"notify_state" => Self::Notify,
            b"lock_state" => Self::Lock,
            b"session_setup_state" => Self::SessionSetup,
            b"tree_connect_state" => Self::TreeConnect,
            b"request_process_negprot_state"
            | b"session_setup_wrap_state"
            // These two close files, and Samba frees no tree connect before their syncs have ended.
            | b"tdis_state"
            | b"logoff_state"
            // A FLUSH waits for its sync in the VFS.
            | b"flush_state"
            | b"break_state"
            | b"lease_break_state"
            | b"oplock_break_state" => Self::Unrevealing,
            _ => Self::Unknown,
        })
    }

    /// Whether the process knows which files such a request has changed or could reveal.
    #[must_use]
    pub fn is_about_files(self) -> bool {
        self.is_about_data()
            || matches!(
                self,
                Self::Create | Self::SetInfo | Self::Read | Self::QueryInfo | Self::QueryDirectory
            )
    }

    /// Whether the request fails if a sync fails, because its response tells the client that its data are
    /// safe.
    pub(crate) fn is_about_data(self) -> bool {
        matches!(self, Self::Write | Self::Ioctl | Self::Close)
    }
}

/// An SMB2 request, as far as the shim can tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SmbRequest {
    /// What it is.
    pub kind: Kind,
    /// The handle of a READ, WRITE or IOCTL. It comes from a private structure of Samba, so it may be
    /// missing.
    pub handle: Option<HandleId>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_listed_request_counts_as_revealing_less_than_everything() {
        let kinds = [
            ("create", Kind::Create),
            ("close", Kind::Close),
            ("read", Kind::Read),
            ("write", Kind::Write),
            ("ioctl", Kind::Ioctl),
            ("getinfo", Kind::QueryInfo),
            ("query_directory", Kind::QueryDirectory),
            ("setinfo", Kind::SetInfo),
            ("notify", Kind::Notify),
            ("lock", Kind::Lock),
            ("session_setup", Kind::SessionSetup),
            ("tree_connect", Kind::TreeConnect),
            ("flush", Kind::Unrevealing),
            ("write_v2", Kind::Unknown),
        ];
        for (at, (name, kind)) in kinds.into_iter().enumerate() {
            let state = std::ffi::CString::new(format!("struct smbd_smb2_{name}_state")).unwrap();
            assert_eq!((Kind::of(&state), kind.is_about_files()), (Some(kind), at < 8));
        }
        assert_eq!(Kind::of(c"struct pwrite_fsync_state"), None);
    }
}
