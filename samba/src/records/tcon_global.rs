//! A tree connect in `smbXsrv_tcon_global.tdb`.

use super::identity::{NtTime, ServerId};

/// A record of `smbXsrv_tcon_global.tdb`. smbd stores it twice: at the beginning of the tree connect, and at
/// its end with the flags filled in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TconGlobal {
    /// Counts the stores of this record.
    pub seqnum: u32,
    /// The record's own key.
    pub tcon_global_id: u32,
    /// The TreeId that the client knows.
    pub tcon_wire_id: u32,
    /// The process that serves it.
    pub server_id: ServerId,
    /// When it was made.
    pub creation_time: NtTime,
    /// The share, as the client wrote it.
    pub share_name: String,
    /// The encryption of the connection so far.
    pub encryption_flags: u8,
    /// The session.
    pub session_global_id: u32,
    /// The signing of the connection so far.
    pub signing_flags: u8,
}
