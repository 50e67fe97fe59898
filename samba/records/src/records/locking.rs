//! The opens of a file in `locking.tdb`.

use std::cmp::Reverse;

use statedb::{AccessMask, ClientGuid, CreateGuid, DurableFileId, FileKey, LeaseKey, ShareAccess};

use super::identity::{NtTime, ServerId, UnixMicros};

/// A record of `locking.tdb`: the share modes of a file, and a lock for them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LockingRecord {
    /// The processes that wait for the record to change.
    pub watchers: Vec<Watcher>,
    /// The lock and the share modes. `None` if the record contains only watchers.
    pub lock: Option<ShareModeLock>,
}

/// A process that waits for a record to change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Watcher {
    /// The process.
    pub server_id: ServerId,
    /// A number that tells the watchers apart if the same process is waiting more than once.
    pub instance: u64,
}

/// The lock that smbd takes for every change of a file's share modes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShareModeLock {
    /// The exclusive holder; [`ServerId::NONE`] if there is none.
    pub exclusive: ServerId,
    /// Changes whenever the lock gets another holder.
    pub lock_epoch: u64,
    /// Changes with every change of the data.
    pub data_epoch: u64,
    /// The shared holders.
    pub shared: Vec<ServerId>,
    /// The share modes. `None` if the file is not open.
    pub share_modes: Option<ShareModes>,
}

/// The opens of one file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShareModes {
    /// The data that all opens of the file share. It can be `None` during a CREATE, because smbd stores the
    /// record in several steps.
    pub data: Option<ShareModeData>,
    /// One entry for each open, in the order of [`ShareModes::sort`].
    pub entries: Vec<ShareModeEntry>,
}

/// The data that all opens of a file share. Fields that a layout does not have are zero.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShareModeData {
    /// A number that changes whenever this structure does. smbd's processes use it to validate their cached
    /// copies.
    pub unique_content_epoch: u64,
    /// A summary of the opens' access, sharing and leases: `ShareModeData::ACCESS_READ` and so on.
    pub flags: u16,
    /// The share's path on this host.
    pub service_path: Option<String>,
    /// The file's path below `service_path`.
    pub base_name: Option<String>,
    /// The stream name, if the open is of a named stream.
    pub stream_name: Option<String>,
    /// How many of the opens are persistent handles (since Samba 4.25).
    pub num_persistent: u32,
    /// The file's delete-on-close marks, with the security tokens of the users who set them.
    pub delete_tokens: DeleteTokens,
    /// The file's last write time at the moment of its first open (only before Samba 4.23).
    pub old_write_time: NtTime,
    /// The last write time that a client has set (only before Samba 4.23).
    pub changed_write_time: NtTime,
    /// The file.
    pub file: FileKey,
}

impl ShareModeData {
    /// At least one open may cache reads.
    pub const LEASE_READ: u16 = 0x001;
    /// At least one open may cache writes.
    pub const LEASE_WRITE: u16 = 0x002;
    /// At least one open may cache the handle.
    pub const LEASE_HANDLE: u16 = 0x004;
    /// At least one open has read access.
    pub const ACCESS_READ: u16 = 0x008;
    /// At least one open has write access.
    pub const ACCESS_WRITE: u16 = 0x010;
    /// At least one open has delete access.
    pub const ACCESS_DELETE: u16 = 0x020;
    /// Every open allows others to read.
    pub const SHARE_READ: u16 = 0x040;
    /// Every open allows others to write.
    pub const SHARE_WRITE: u16 = 0x080;
    /// Every open allows others to delete.
    pub const SHARE_DELETE: u16 = 0x100;

    /// Whether `other` has the same file id, names, delete-on-close marks and times. The epoch and the flags
    /// are ignored, because they change whenever the file is opened.
    #[must_use]
    pub fn describes_same_file(&self, other: &Self) -> bool {
        let Self {
            unique_content_epoch: _,
            flags: _,
            service_path,
            base_name,
            stream_name,
            num_persistent,
            delete_tokens,
            old_write_time,
            changed_write_time,
            file,
        } = self;
        *file == other.file
            && *old_write_time == other.old_write_time
            && *changed_write_time == other.changed_write_time
            && *num_persistent == other.num_persistent
            && *base_name == other.base_name
            && *stream_name == other.stream_name
            && *service_path == other.service_path
            && *delete_tokens == other.delete_tokens
    }
}

/// The marks for deletion on a file. The security tokens are kept but not decoded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteTokens {
    /// One mark for each name under which the file is to be deleted.
    pub marks: Vec<DeleteMark>,
    /// The security tokens of the users that set the marks, as smbd has marshalled them.
    pub security_tokens: Vec<u8>,
}

/// Records that delete-on-close is set for one name of a file. Fields that the Samba version does not store
/// are zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DeleteMark {
    /// The hash of the name to delete; compare with [`ShareModeEntry::name_hash`].
    pub name_hash: u32,
    /// The parent directory's lease key, as the client sent it for the open that set the mark (since Samba
    /// 4.22).
    pub parent_lease_key: LeaseKey,
    /// The open that set the mark (since Samba 4.25).
    pub open_persistent_id: DurableFileId,
    /// Whether the record contains a Windows security token for this mark.
    pub has_nt_token: bool,
    /// Whether the record contains a Unix security token for this mark.
    pub has_unix_token: bool,
}

/// An open of a file, field for field as in Samba. Fields that a layout does not have are zero.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShareModeEntry {
    /// The process that has the open.
    pub server_id: ServerId,
    /// The message id of the CREATE.
    pub op_mid: u64,
    /// Samba's code for the type of oplock, such as [`ShareModeEntry::LEASE_OPLOCK`].
    pub op_type: u16,
    /// The client's GUID if the open has a lease, otherwise zero.
    pub client_guid: ClientGuid,
    /// The CreateGuid of a persistent handle, otherwise zero (since Samba 4.25).
    pub create_guid: CreateGuid,
    /// The lease key if the open has a lease, otherwise zero.
    pub lease_key: LeaseKey,
    /// The granted access.
    pub access_mask: AccessMask,
    /// The access that other opens may have.
    pub share_access: ShareAccess,
    /// Create options that are internal to smbd. They are stored only before Samba 4.23.
    pub private_options: u32,
    /// When the open was made. This time links the entry to the open's record in `smbXsrv_open_global.tdb`.
    pub time: UnixMicros,
    /// The number of the open within its process. If the open is disconnected, this field holds the open's
    /// persistent id instead. Samba 4.24 also stores the persistent id here after a reclaim, and Samba 4.25
    /// always stores it.
    pub share_file_id: u64,
    /// The Unix user.
    pub uid: u32,
    /// Samba's flags for the entry. Before Samba 4.23, the only flag is `SHARE_ENTRY_FLAG_POSIX_OPEN`.
    pub flags: u16,
    /// A hash of the file's name.
    pub name_hash: u32,
}

impl ShareModeEntry {
    /// [`ShareModeEntry::op_type`] of an open without an oplock.
    pub const NO_OPLOCK: u16 = 0;
    /// [`ShareModeEntry::op_type`] of an exclusive oplock.
    pub const EXCLUSIVE_OPLOCK: u16 = 1;
    /// The value of [`ShareModeEntry::op_type`] for a batch oplock. Samba sets both its "exclusive" bit and
    /// its "batch" bit.
    pub const BATCH_OPLOCK: u16 = 3;
    /// [`ShareModeEntry::op_type`] of a level II oplock.
    pub const LEVEL_II_OPLOCK: u16 = 4;
    /// [`ShareModeEntry::op_type`] of an open with a lease.
    pub const LEASE_OPLOCK: u16 = 0x100;

    /// Whether this is a disconnected open with that persistent id.
    #[must_use]
    pub fn is_disconnected(&self, id: DurableFileId) -> bool {
        self.server_id == ServerId::DISCONNECTED && self.share_file_id == id.0
    }

    /// The lease the open belongs to, if it has one.
    #[must_use]
    pub fn lease(&self) -> Option<(ClientGuid, LeaseKey)> {
        (self.op_type == Self::LEASE_OPLOCK).then_some((self.client_guid, self.lease_key))
    }
}

impl ShareModes {
    /// Sorts the entries as smbd expects them: in descending order of `server_id`, then of `share_file_id`.
    pub fn sort(&mut self) {
        self.entries.sort_by_key(|entry| place_of(entry.server_id, entry.share_file_id));
    }

    /// Finds the entry with this `server_id` and `share_file_id`. A file may have thousands of opens, so this
    /// uses a binary search, and the entries must be sorted.
    fn find(&self, server_id: ServerId, share_file_id: u64) -> Option<&ShareModeEntry> {
        let place = place_of(server_id, share_file_id);
        let found =
            self.entries.binary_search_by_key(&place, |entry| place_of(entry.server_id, entry.share_file_id));
        found.ok().and_then(|at| self.entries.get(at))
    }

    /// Whether these share modes still contain `entry`, and still describe the same file as `data`.
    #[must_use]
    pub fn still_have(&self, entry: &ShareModeEntry, data: &ShareModeData) -> bool {
        // The per-file data may be missing briefly during another client's CREATE. That does not count as a
        // change.
        self.find(entry.server_id, entry.share_file_id) == Some(entry)
            && self.data.as_ref().is_none_or(|now| now.describes_same_file(data))
    }
}

/// The sort key of a share-mode entry.
fn place_of(server_id: ServerId, share_file_id: u64) -> impl Ord {
    Reverse((server_id.sort_key(), share_file_id))
}

impl LockingRecord {
    /// The entries of the opens that have this lease.
    pub fn entries_of_lease(&self, lease: statedb::LeaseId) -> impl Iterator<Item = &ShareModeEntry> {
        self.entries().iter().filter(move |entry| entry.lease() == Some((lease.client_guid, lease.key)))
    }

    /// The opens of the file.
    #[must_use]
    pub fn share_modes(&self) -> Option<&ShareModes> {
        self.lock.as_ref()?.share_modes.as_ref()
    }

    /// The entries of the opens. Empty if the file is not open.
    #[must_use]
    pub fn entries(&self) -> &[ShareModeEntry] {
        self.share_modes().map_or(&[], |share_modes| &share_modes.entries)
    }

    /// Whether a disconnected open with that persistent id is among the share modes.
    #[must_use]
    pub fn has_disconnected(&self, id: DurableFileId) -> bool {
        self.share_modes().is_some_and(|modes| modes.find(ServerId::DISCONNECTED, id.0).is_some())
    }

    /// Removes dead processes from the holders of the record's lock. smbd does the same when it finds a dead
    /// holder.
    pub fn release_dead_holders(&mut self, is_alive: impl Fn(ServerId) -> bool) {
        if let Some(lock) = &mut self.lock {
            if lock.exclusive != ServerId::NONE && !is_alive(lock.exclusive) {
                lock.exclusive = ServerId::NONE;
            }
            lock.shared.retain(|holder| is_alive(*holder));
        }
    }

    /// Returns a process that holds the record's lock, if there is one. That process is changing the record,
    /// and no other process may change the record until it has finished.
    #[must_use]
    pub fn lock_holder(&self) -> Option<ServerId> {
        let lock = self.lock.as_ref()?;
        if lock.exclusive != ServerId::NONE { Some(lock.exclusive) } else { lock.shared.first().copied() }
    }
}
