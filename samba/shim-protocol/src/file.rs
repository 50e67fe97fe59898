//! What `smbd` and the sidecar tell each other about files. Only `smbd` sees the files themselves.
//!
//! All times are those of the file system, in nanoseconds since 1970.

/// The size and timestamps of a file, which are compared to detect whether the file has changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileStamp {
    /// `st_size`, in bytes.
    pub size: u64,
    /// `st_mtim`.
    pub write_time_ns: i64,
    /// `st_ctim`, which no program can set.
    pub change_time_ns: i64,
}

/// What is known about a file's last sync and about any later changes. This determines which versions of the
/// file a client may have seen through its handle.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FileState {
    /// The file's size and timestamps as of the latest version that is known to be on stable storage.
    pub synced: FileStamp,
    /// Whether a change was announced that no report has ended. The file may then differ from `synced`.
    pub is_changing: bool,
    /// On CephFS, the time of day at which the file was last seen to match `synced`. Otherwise 0.
    pub unchanged_until_ns: i64,
    /// The file's birth time, which tells it from a later file with the same inode number. 0 if it is
    /// unknown.
    pub born_ns: i64,
    /// Whether the client may have seen changes that are not on stable storage.
    pub is_dirty: bool,
    /// The device of the share's root, as in Samba's file ids. 0 if it is unknown.
    pub root_device: u64,
    /// The file as a survivor has found it, after its process ended while changing it. If `is_changing` is
    /// still set, writes of that process could arrive afterwards.
    pub examined: Option<FileStamp>,
    /// Whether another program may have changed the file, in a way that no comparison can tell.
    pub is_in_doubt: bool,
}

/// The state that a client has set on its handle. Samba keeps this state in memory, and writes it to the
/// handle's database record only when the connection is lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HandleState {
    /// FilePositionInformation (MS-FSCC 2.4.40), in bytes.
    pub position: u64,
    /// FileAllocationInformation (MS-FSCC 2.4.4), in bytes.
    pub allocation_size: u64,
    /// Whether the client has set the write time, so that later writes no longer update that time.
    pub is_write_time_sticky: bool,
    /// Whether this open has marked its file for deletion (FileDispositionInformation, MS-FSCC 2.4.11).
    pub has_marked_file: bool,
}

/// Why `smbd` has refused a reclaim. The numbers are part of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Refusal {
    /// The file has changed since the last state that the client may have seen.
    FileChanged = 0,
    /// The file is older than the version that was last reported as synced.
    FileRolledBack = 1,
    /// The file no longer exists at its path. Either nothing is there, or a different file is.
    FileMissing = 2,
    /// The file has a different device number on this node.
    OtherDevice = 3,
    /// The client opened the handle through one share, and tried to reclaim it through a share that has a
    /// different path.
    OtherSharePath = 4,
    /// Samba could not open the file.
    NotOpened = 5,
    /// Samba rejected the request, or found conflicting share modes, before it opened the file.
    NotTried = 6,
    /// Like `NotTried`, but the share is read-only for this client.
    NotTriedReadOnly = 7,
}

impl Refusal {
    /// All variants, in numerical order.
    pub const ALL: [Self; 8] = [
        Self::FileChanged,
        Self::FileRolledBack,
        Self::FileMissing,
        Self::OtherDevice,
        Self::OtherSharePath,
        Self::NotOpened,
        Self::NotTried,
        Self::NotTriedReadOnly,
    ];
}

/// A CREATE that asks for a durable v2 handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Create {
    /// The [hash](crate::page::key_hash) of the file's absolute path.
    pub name: u64,
    /// The ClientGuid of the connection.
    pub client_guid: [u8; 16],
    /// The CreateGuid of the request.
    pub create_guid: [u8; 16],
    /// The inode of the file's directory.
    pub directory: u64,
    /// The Unix user that `smbd` impersonates for the client.
    pub uid: u32,
    /// The key of the file in `locking.tdb`, or `None` if no file has the name.
    pub file: Option<[u8; 24]>,
    /// The key of the requested lease in `leases.tdb`.
    pub lease: Option<[u8; 32]>,
    /// Whether the cluster has to record the CREATE, because it is about to make the file.
    pub announces: bool,
}

/// A request to delete a file on behalf of an `smbd` process that died before it could do so.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deletion {
    /// The name of the share.
    pub share: Vec<u8>,
    /// The absolute path of the share's root, as resolved for the client that requested the deletion.
    pub directory: Vec<u8>,
    /// The path of the file, relative to `directory`.
    pub path: Vec<u8>,
    /// Samba's id of the file, which is its key in `locking.tdb`.
    pub file: [u8; 24],
    /// The last known file state. If the file has changed since, it is not deleted.
    pub state: FileState,
    /// The user of the client, as a SID in string form.
    pub owner: Vec<u8>,
    /// The Unix user that `smbd` impersonated for the client.
    pub uid: u32,
    /// The groups of the user's logon, from [`crate::Request::StoreOpen`]. `None` if they are unknown.
    pub groups: Option<Vec<u8>>,
}

/// A request to read the sizes and times of files whose processes have ended while they were changing them.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Examination {
    /// The name of the share.
    pub share: Vec<u8>,
    /// The absolute path of the share's root, as resolved for the client.
    pub directory: Vec<u8>,
    /// See [`FileState::root_device`].
    pub root_device: u64,
    /// See [`Deletion::owner`].
    pub owner: Vec<u8>,
    /// See [`Deletion::uid`].
    pub uid: u32,
    /// See [`Deletion::groups`].
    pub groups: Option<Vec<u8>>,
    /// The files.
    pub files: Vec<NamedFile>,
}

/// A file in a share.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NamedFile {
    /// Samba's id of the file.
    pub file: [u8; 24],
    /// Its path, relative to the share's root.
    pub path: Vec<u8>,
}

/// The result of a [`Deletion`]. The numbers are part of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Deleted {
    /// The file has been deleted, or Samba has marked it for deletion on its last close.
    Done = 0,
    /// The file to be deleted no longer exists. A different file may now exist under the same name.
    Missing = 1,
    /// The file was not deleted, because it has changed since the deletion was requested.
    Changed = 2,
    /// The storage of the share is not mounted, or has another device number.
    NotMounted = 3,
    /// Sharing violation: the file is open without FILE_SHARE_DELETE.
    InUse = 4,
    /// Samba has refused for another reason, such as the rights of the user.
    Failed = 5,
}

impl Deleted {
    /// All variants, in numerical order.
    pub const ALL: [Self; 6] =
        [Self::Done, Self::Missing, Self::Changed, Self::NotMounted, Self::InUse, Self::Failed];
}

/// A dry run for `smbd`: it enters a share and, if a handle is given, checks that the handle could be
/// reclaimed. Nothing is changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rehearsal {
    /// The name of the share.
    pub share: Vec<u8>,
    /// Whether the share has the same path for all clients. If it does not, `smbd` uses `directory` as the
    /// share's root.
    pub has_fixed_path: bool,
    /// The SID of the handle's user, in string form. It is empty if only the share is rehearsed.
    pub owner: Vec<u8>,
    /// The address of the client, in string form.
    pub client: Vec<u8>,
    /// The absolute path of the share's root, as resolved for the client.
    pub directory: Vec<u8>,
    /// The path of the file, relative to `directory`. If it is empty, `smbd` checks only that the user can
    /// access the share.
    pub path: Vec<u8>,
    /// Samba's id of the file.
    pub file: [u8; 24],
    /// The file state against which `smbd` compares the file, as it would in a reclaim.
    pub state: FileState,
    /// The granted access (MS-SMB2 2.2.13.1.1).
    pub access: u32,
    /// The groups of the user's logon, from [`crate::Request::StoreOpen`]. `None` if they are unknown.
    pub groups: Option<Vec<u8>>,
    /// Whether `smbd` checks only the user's access to the share, and does not touch the storage.
    pub is_user_only: bool,
}

/// The text in [`Rehearsed::failure`] if `smbd` does not offer the requested share.
pub const NOT_OFFERED: &str = "smbd does not offer it: check its section and \"available\" with `testparm`";

/// The prefix of the line in [`Rehearsed::root`] that contains the device number.
pub const DEVICE_LINE: &str = "device number";

/// The result of a [`Rehearsal`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rehearsed {
    /// What has failed and what to check, for operators. Empty after a success.
    pub failure: Vec<u8>,
    /// Human-readable lines that describe the share's root directory. They list the properties that must be
    /// the same on all nodes. The text is empty if those properties are unknown.
    pub root: Vec<u8>,
    /// Whether the root is missing or has no entries, as if its storage were not mounted.
    pub is_empty: bool,
    /// Whether the share's root is read-only or unreadable. This counts as a fault only if other nodes have
    /// full access to the root.
    pub is_restricted: bool,
    /// The processor time that the rehearsal has taken, in ns.
    pub cpu_ns: u64,
    /// Further findings about the share's root.
    pub details: RootDetails,
}

/// Details about a share's root, which let the sidecar distinguish a storage fault from a configuration
/// mistake.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RootDetails {
    /// The `errno` if the root could not be entered or listed, and otherwise 0.
    pub errno: u32,
    /// The root's path with symbolic links resolved. It is empty if `smbd` could not enter the root.
    pub resolved: Vec<u8>,
    /// Whether the share's path in the configuration of `smbd` differs from [`Rehearsal::directory`].
    pub has_other_path: bool,
}

/// A session with CephFS, as a process of `smbd` sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StorageSession {
    /// The attribute `ceph.cluster_fsid`. Empty if it cannot be read.
    pub cluster: Vec<u8>,
    /// The attribute `ceph.client_id`, such as `client4305`. Empty if it cannot be read.
    pub client: Vec<u8>,
    /// The mount point. It is empty if a VFS module reaches the storage without a mount.
    pub mount_point: Vec<u8>,
    /// Whether the session ends when the process exits, because the process itself is the CephFS client.
    pub ends_with_process: bool,
}

/// The time of day, in nanoseconds since 1970.
#[must_use]
pub fn time_of_day_ns() -> i64 {
    let since_1970 = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    i64::try_from(since_1970.as_nanos()).unwrap_or(i64::MAX)
}
