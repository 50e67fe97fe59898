//! A tree connect in `smbXsrv_tcon_global.tdb`.

use super::identity::{NtTime, ServerId};

/// A record of `smbXsrv_tcon_global.tdb`. smbd stores it twice while it handles a TREE_CONNECT: at the start,
/// and at the end with the flags filled in.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TconGlobal {
    /// Incremented each time this record is stored.
    pub seqnum: u32,
    /// The record's own key.
    pub tcon_global_id: u32,
    /// The TreeId that the client knows.
    pub tcon_wire_id: u32,
    /// The smbd process that serves the tree connect.
    pub server_id: ServerId,
    /// When the tree connect was created.
    pub creation_time: NtTime,
    /// The name of the share, as the client spelled it.
    pub share_name: String,
    /// Samba's flags for how the connection has been encrypted so far.
    pub encryption_flags: u8,
    /// The session.
    pub session_global_id: u32,
    /// Samba's flags for how the connection has been signed so far.
    pub signing_flags: u8,
}
