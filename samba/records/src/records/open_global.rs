//! An open in `smbXsrv_open_global.tdb`.

use statedb::{
    AppInstanceVersion, ClientGuid, CreateGuid, DurableFileId, FileKey, Millis, OpenIdentity, Sid,
};

use super::identity::{Holder, NtTime, SecurityId, ServerId, UnixNanos};

/// A record of `smbXsrv_open_global.tdb`: one open, durable or not. Field for field as in Samba.
///
/// Fields that a layout does not have are zero or false.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenGlobal {
    /// Incremented each time this record is stored.
    pub seqnum: u32,
    /// The process that has the open.
    pub server_id: ServerId,
    /// The session of the open; zero while it is disconnected (since Samba 4.23).
    pub session_global_id: u64,
    /// The tree connect of the open; zero while it is disconnected (since Samba 4.23).
    pub tcon_global_id: u32,
    /// The record's own key.
    pub open_global_id: u32,
    /// The persistent half of the SMB2 `FileId`. smbd sets it to the same value as
    /// [`OpenGlobal::open_global_id`].
    pub open_persistent_id: DurableFileId,
    /// The volatile half of the FileId.
    pub open_volatile_id: u64,
    /// The id of the file, or zero if the file did not exist before this open. Stored since Samba 4.25.
    pub file: FileKey,
    /// A hash of the file's name, or zero if the file did not exist before this open. Stored since Samba
    /// 4.25.
    pub name_hash: u32,
    /// The user that made the open.
    pub open_owner: SecurityId,
    /// When the open was made, to the microsecond. A reclaim does not change it.
    pub open_time: NtTime,
    /// The CreateGuid. Zero for a durable v1 handle and for a non-durable open.
    pub create_guid: CreateGuid,
    /// The client that made the open.
    pub client_guid: ClientGuid,
    /// The AppInstanceId; zero if the client sent none.
    pub app_instance_id: [u8; 16],
    /// The AppInstanceVersion; zero if the client sent none (since Samba 4.25).
    pub app_instance_version: AppInstanceVersion,
    /// The CreateAction of the response (MS-SMB2 2.2.14) (since Samba 4.23).
    pub create_action: u32,
    /// When the client was disconnected; zero while it is connected.
    pub disconnect_time: NtTime,
    /// How long the open outlives its connection. Zero if it is not durable.
    pub durable_timeout: Millis,
    /// Whether the client was granted a durable handle.
    pub durable: bool,
    /// Whether it is a persistent handle (since Samba 4.25).
    pub persistent: bool,
    /// The cookie that the VFS needs for a reclaim. Every durable open has one.
    pub backend_cookie: Option<DurableCookie>,
    /// The channel sequence number, which MS-SMB2 calls `Open.ChannelSequence`.
    pub channel_sequence: u16,
    /// Counts how often the channel sequence has wrapped around.
    pub channel_generation: u64,
    /// The sequence numbers by which replayed lock requests are detected (`Open.LockSequenceArray` in
    /// MS-SMB2). 0xFF marks an invalid entry.
    pub lock_sequence_array: [u8; 64],
}

impl Default for OpenGlobal {
    fn default() -> Self {
        Self {
            seqnum: 0,
            server_id: ServerId::NONE,
            session_global_id: 0,
            tcon_global_id: 0,
            open_global_id: 0,
            open_persistent_id: DurableFileId(0),
            open_volatile_id: 0,
            file: FileKey { device: 0, inode: 0, extid: 0 },
            name_hash: 0,
            open_owner: SecurityId::default(),
            open_time: NtTime::default(),
            create_guid: CreateGuid::default(),
            client_guid: ClientGuid::default(),
            app_instance_id: [0; 16],
            app_instance_version: AppInstanceVersion { high: 0, low: 0 },
            create_action: 0,
            disconnect_time: NtTime::default(),
            durable_timeout: Millis::default(),
            durable: false,
            persistent: false,
            backend_cookie: None,
            channel_sequence: 0,
            channel_generation: 0,
            lock_sequence_array: Self::NO_LOCK_SEQUENCES,
        }
    }
}

impl OpenGlobal {
    /// The [lock sequences](Self::lock_sequence_array) with which no request counts as a replay.
    pub const NO_LOCK_SEQUENCES: [u8; 64] = [0xFF; 64];

    /// What tells this open from all others. Returns `None` for an open without a cookie, which is not
    /// durable.
    #[must_use]
    pub fn identity(&self) -> Option<OpenIdentity> {
        Some(OpenIdentity {
            durable_file_id: self.open_persistent_id,
            create_guid: self.create_guid,
            durable_owner: Sid(self.open_owner.to_string().into()),
            file: self.backend_cookie.as_ref()?.file,
        })
    }

    /// Whether the cookie allows a reclaim. smbd sets that at a disconnect, and clears it with the reclaim.
    #[must_use]
    pub fn allows_reconnect(&self) -> bool {
        self.backend_cookie.as_ref().is_some_and(|cookie| cookie.allow_reconnect)
    }

    /// The holder of the open.
    #[must_use]
    pub fn holder(&self) -> Holder {
        if self.server_id == ServerId::DISCONNECTED {
            Holder::Disconnected
        } else {
            Holder::Process(self.server_id)
        }
    }
}

/// The data that Samba's default VFS keeps for a durable open. Fields that a layout does not have are zero or
/// false.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DurableCookie {
    /// Whether the open may be reclaimed. smbd sets this flag when it handles the loss of the client's
    /// connection.
    pub allow_reconnect: bool,
    /// The file.
    pub file: FileKey,
    /// The share's path on this host.
    pub service_path: String,
    /// The file's path below `service_path`.
    pub base_name: String,
    /// The AllocationSize of the CREATE.
    pub initial_allocation_size: u64,
    /// The file position (`FilePositionInformation`) at the time when the cookie was written.
    pub position: u64,
    /// Whether a write has started the delayed update of the last write time (only before Samba 4.23).
    pub update_write_time_triggered: bool,
    /// Whether the last write time is to be set at the CLOSE (only before Samba 4.23).
    pub update_write_time_on_close: bool,
    /// Whether the client has set the last write time itself.
    pub write_time_forced: bool,
    /// The last write time to set at the CLOSE (only before Samba 4.23).
    pub close_write_time: NtTime,
    /// Whether the open was made with FILE_DELETE_ON_CLOSE (since Samba 4.25).
    pub initial_delete_on_close: bool,
    /// The file's metadata. Without the shim, smbd refuses a reclaim if the file's current metadata differ
    /// from these values.
    pub stat: CookieStat,
}

/// The metadata in a [`DurableCookie`], field for field as in Samba.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CookieStat {
    /// `st_dev`.
    pub device: u64,
    /// `st_ino`.
    pub inode: u64,
    /// `st_mode`, or [`shim_protocol::MODE_TO_BE_READ`].
    pub mode: u64,
    /// `st_nlink`.
    pub nlink: u64,
    /// `st_uid`.
    pub uid: u64,
    /// `st_gid`.
    pub gid: u64,
    /// `st_rdev`.
    pub rdev: u64,
    /// `st_size`.
    pub size: u64,
    /// `st_atim`.
    pub atime: UnixNanos,
    /// `st_mtim`.
    pub mtime: UnixNanos,
    /// `st_ctim`.
    pub ctime: UnixNanos,
    /// The creation time that smbd shows to clients.
    pub btime: UnixNanos,
    /// `st_blksize`.
    pub block_size: u64,
    /// `st_blocks`.
    pub blocks: u64,
    /// `st_flags`; 0 on Linux.
    pub flags: u32,
    /// Samba's own flags. The value 1 means that the file has no stored creation time, so Samba computes one
    /// from the other times.
    pub internal_flags: u32,
}

impl CookieStat {
    /// Its time stamps, in the stored order.
    pub(super) fn times(&self) -> [UnixNanos; 4] {
        [self.atime, self.mtime, self.ctime, self.btime]
    }
}
