//! The image of a durable open: all that a surviving node needs to rebuild Samba's records of it.
//!
//! smbd stores an open in four records, and two of them also hold other opens of the same file. An
//! [`OpenImage`] contains only this open's part of each record. So each image can be replicated, stored, and
//! written back into Samba's databases independently of the images of the file's other opens.
//!
//! # What must stay true
//!
//! - The open is durable and has a cookie. The cookie, the share-mode data and the lease refer to the same
//!   file.
//! - There is a lease if and only if the share-mode entry has one.
//! - `decode(encode(image)) = image`, except for the byte-range locks.
//!
//! # Layouts
//!
//! A layout is the record format of a particular Samba version. An image has the layout of the smbd from
//! which it was captured, and the values that update it must have the same layout. During a rolling upgrade,
//! the nodes have different layouts. An image is then [converted](OpenImage::in_layout) to the layout of the
//! node on which the open is reclaimed. If a field exists in only one of the two layouts, the conversion
//! drops it or computes it from other fields.
//!
//! # What cannot be known
//!
//! smbd keeps some state only in its memory, so an image cannot contain that state. Before Samba 4.25, this
//! includes the CreateOptions. An open with FILE_DELETE_ON_CLOSE therefore looks like any other open until
//! the file is marked for deletion. An image also does not show that an oplock break is in progress. (It does
//! show a lease break, which is stored in the lease's record.) A READ that advances the file position reaches
//! the image only at the next SET_INFO or disconnect.

use std::collections::BTreeMap;
use std::sync::Arc;

use shim_protocol::{Database, HandleState, RecordKey};
use statedb::{
    AppInstance, AppInstanceVersion, ByteRangeLock, CreateAction, CreateGuid, CreateOptions, Durability,
    DurableFileId, FileKey, Lease, LeaseEpoch, LeaseState, LeaseVersion, OpenDescription, Oplock,
    OplockState, ShareName, Sid,
};
use thiserror::Error;

use self::ImageError::Invalid;
use crate::Layout;
use crate::records::{
    DeleteTokens, DurableCookie, Holder, LeaseRecord, LockingRecord, NtTime, OpenGlobal, RecordError,
    ShareModeData, ShareModeEntry, ShareModes, file_key, lease_record_key,
};

/// The AppInstanceVersion that Samba stores if the client sent none.
const NO_VERSION: AppInstanceVersion = AppInstanceVersion { high: 0, low: 0 };

/// The CreateAction value which means that an existing file was opened (MS-SMB2 2.2.14). Every reconnect has
/// this value too.
const FILE_OPENED: u32 = 1;

/// The version of the stored format of images.
const FORMAT_VERSION: u16 = 4;

/// A self-contained copy of everything that Samba's databases record about one durable open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenImage {
    layout: Layout,
    open_global: OpenGlobal,
    entry: ShareModeEntry,
    data: ShareModeData,
    lease: Option<LeaseRecord>,
    groups: Option<Arc<[u8]>>,
    /// The open's byte-range locks, in no particular order. They are not part of the encoded image, because
    /// the encoding would then change with every lock.
    byte_range_locks: Vec<ByteRangeLock>,
}

/// The result of a capture: the image, or the keys of the records that are still needed to build it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CaptureResult {
    /// The image is complete.
    Complete(Box<OpenImage>),
    /// The image cannot be built without these records. The caller must fetch them, add them to the `records`
    /// argument, and call `OpenImage::capture` again. At most three calls are needed: the first asks for the
    /// share modes, and the second for the lease.
    Need(Vec<RecordKey>),
}

/// The result of updating an open's image with a record that smbd has written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImageChange {
    /// Nothing has changed that needs to be replicated.
    Same,
    /// The image was updated and has to be replicated.
    Changed,
    /// The record does not contain the open any more. The image was not changed.
    Gone,
}

impl OpenImage {
    /// Captures a durable open from the value that smbd is about to store for it.
    ///
    /// `records` holds the current values of the open's other records on the same node. A value of `None`
    /// means that the record does not exist. The returned image has no byte-range locks, because a new open
    /// has none yet.
    ///
    /// # Errors
    ///
    /// [`ImageError`] if the open is not durable, or its records are damaged, missing or inconsistent.
    pub fn capture(
        layout: Layout,
        open_global: &[u8],
        records: &BTreeMap<RecordKey, Option<Vec<u8>>>,
    ) -> Result<CaptureResult, ImageError> {
        let open_global = OpenGlobal::decode(layout, open_global)?;
        let id = open_global.open_persistent_id;
        let cookie = durable_cookie(&open_global)?;
        let file = cookie.file;

        let locking_key = RecordKey { database: Database::Locking, key: file_key(file).to_vec() };
        let Some(locking) = records.get(&locking_key) else {
            return Ok(CaptureResult::Need(vec![locking_key]));
        };

        let locking = LockingRecord::decode(layout, locking.as_deref().unwrap_or_default())?;
        let share_modes = locking.share_modes().ok_or_else(|| no_entry(id, file))?;
        let entry = own_entry(share_modes, &open_global)?.ok_or_else(|| no_entry(id, file))?;
        let data = share_modes.data.clone().ok_or_else(|| no_data(id, file))?;

        let lease = match entry.lease() {
            None => None,
            Some((client_guid, lease_key)) => {
                let key = lease_record_key(client_guid, lease_key).to_vec();
                let key = RecordKey { database: Database::Leases, key };
                match records.get(&key) {
                    None => return Ok(CaptureResult::Need(vec![key])),
                    Some(None) => None,
                    Some(Some(value)) => Some(LeaseRecord::decode(layout, value)?),
                }
            }
        };

        let entry = entry.clone();
        let image =
            Self { layout, open_global, entry, data, lease, groups: None, byte_range_locks: Vec::new() };
        Ok(CaptureResult::Complete(Box::new(image.checked()?)))
    }

    /// Returns the image if its records are consistent with each other, and an error otherwise.
    fn checked(self) -> Result<Self, ImageError> {
        let id = self.open_global.open_persistent_id;
        let file = durable_cookie(&self.open_global)?.file;
        let other = self.data.file;
        if file != other {
            return Err(Invalid(format!(
                "the cookie of open {id} names file {file}, but its share modes name file {other}"
            )));
        }
        oplock_level(&self.entry)?;
        match (self.entry.lease(), &self.lease) {
            (Some((client, key)), None) => {
                Err(Invalid(format!("open {id}: no record found for its lease {key} of client {client}")))
            }
            (None, Some(_)) => Err(Invalid(format!(
                "the image of open {id} contains a lease record, but its share-mode entry names no lease"
            ))),
            _ => Ok(self),
        }
    }

    /// Updates the image with a new value of the open's record in `smbXsrv_open_global.tdb`.
    ///
    /// # Errors
    ///
    /// [`ImageError`] if the value is damaged, or the updated image would be inconsistent.
    pub fn update_open_global(&mut self, value: &[u8]) -> Result<ImageChange, ImageError> {
        // The lock sequences change with the locks, and smbd does not store the record then.
        let lock_sequence_array = self.open_global.lock_sequence_array;
        let mut open_global = OpenGlobal { lock_sequence_array, ..OpenGlobal::decode(self.layout, value)? };
        if !open_global.durable {
            return Ok(ImageChange::Gone);
        }
        // smbd writes the file position, the allocation size and the `write_time_forced` (sticky write time)
        // flag into the cookie only at a disconnect. So while the open is connected, this image has newer
        // values of these fields than `value` does. Keep the image's values.
        if let (Holder::Process(_), Some(cookie)) = (open_global.holder(), &mut open_global.backend_cookie) {
            let DurableCookie { position, initial_allocation_size, write_time_forced, .. } = *self.cookie();
            *cookie =
                DurableCookie { position, initial_allocation_size, write_time_forced, ..cookie.clone() };
        }
        // smbd increments the sequence number each time it writes the record, so ignore that number when
        // checking whether the open has changed.
        let seqnum_aside = OpenGlobal { seqnum: self.open_global.seqnum, ..open_global.clone() };
        if seqnum_aside == self.open_global {
            return Ok(ImageChange::Same);
        }
        self.replace(Self { open_global, ..self.clone() })
    }

    /// Updates the image from `value`, the new value of the file's share-mode record. Pass `None` if the
    /// record has been deleted.
    ///
    /// Changes to the record's watchers, to its lock, or to other opens of the file do not affect the image.
    ///
    /// # Errors
    ///
    /// [`ImageError`] if the value is damaged, or the updated image would be inconsistent.
    pub fn update_locking(&mut self, value: Option<&[u8]>) -> Result<ImageChange, ImageError> {
        let locking = LockingRecord::decode(self.layout, value.unwrap_or_default())?;
        self.update_share_modes(locking.share_modes())
    }

    /// Like [`Self::update_locking`], but takes decoded share modes, so that a record with thousands of opens
    /// is decoded only once.
    ///
    /// # Errors
    ///
    /// [`ImageError`] if the updated image would be inconsistent.
    pub fn update_share_modes(
        &mut self,
        share_modes: Option<&ShareModes>,
    ) -> Result<ImageChange, ImageError> {
        let Some(share_modes) = share_modes else {
            return Ok(ImageChange::Gone);
        };
        let Some(entry) = own_entry(share_modes, &self.open_global)? else {
            return Ok(ImageChange::Gone);
        };
        // The per-file data may be missing briefly during another client's CREATE. Keep the known data in
        // that case.
        let data = share_modes.data.as_ref().unwrap_or(&self.data);
        if *entry == self.entry && data.describes_same_file(&self.data) {
            return Ok(ImageChange::Same);
        }
        let entry = entry.clone();
        // smbd removes the lease from the share-mode entry at the start of a CLOSE. If that has happened,
        // remove the lease from the image too.
        let lease = if entry.lease().is_some() { self.lease.clone() } else { None };
        self.replace(Self { entry, data: data.clone(), lease, ..self.clone() })
    }

    /// Resets the image's file name to `known_as`, the name that this open had before, if the image has taken
    /// a wrong name from the file's share-mode record. A name is wrong if it does not match the hash in the
    /// open's own entry. `name_hash` computes that hash from a share's root and a relative path.
    ///
    /// The share-mode record can have the wrong name in three cases. First, a file with two hard links has
    /// only one record, which holds the name under which the file was first opened. Second, smbd unlinks a
    /// file before it cleans up the file's record. If a new file reuses the inode in between, it inherits the
    /// old file's name, delete-on-close marks and times. Third, a CTDB recovery can bring back a version of
    /// the record from before a rename.
    ///
    /// This method does not reset the sticky write time in the share-mode data, because this open's own
    /// client may have set it. If another open set it, keeping it is harmless: smbd applies that time to the
    /// file only for an open that has itself set a sticky write time.
    pub fn restore_name(&mut self, known_as: &str, name_hash: impl Fn(&str, &str) -> u32) {
        let data = &self.data;
        let service_path = &self.cookie().service_path;
        let is_own = |name: &str| name == known_as || name_hash(service_path, name) == self.entry.name_hash;
        if data.stream_name.is_some() || data.base_name.as_deref().is_none_or(is_own) {
            return;
        }
        let is_marked = self.is_marked_for_deletion();
        self.data = ShareModeData {
            base_name: Some(known_as.to_owned()),
            delete_tokens: if is_marked { data.delete_tokens.clone() } else { DeleteTokens::default() },
            old_write_time: NtTime::from(self.cookie().stat.mtime),
            ..data.clone()
        };
    }

    /// Whether delete-on-close is set for the name under which this open accesses the file. Any open of the
    /// file may have set it.
    #[must_use]
    pub fn is_marked_for_deletion(&self) -> bool {
        self.data.delete_tokens.marks.iter().any(|mark| mark.name_hash == self.entry.name_hash)
    }

    /// Returns true if two conditions hold: this is the file's only open, and the only change since `before`
    /// is that the open has lost its oplock or lease. `share_modes` must be the value with which this image
    /// was last updated.
    #[must_use]
    pub fn has_only_lost_caching_since(&self, before: &Self, share_modes: Option<&ShareModes>) -> bool {
        let is_as_before = self.entry
            == ShareModeEntry { op_type: self.entry.op_type, ..before.entry.clone() }
            && self.data.describes_same_file(&before.data);
        let is_only_open = share_modes.is_some_and(|share_modes| share_modes.entries.len() == 1);
        self.entry.op_type == ShareModeEntry::NO_OPLOCK && is_as_before && is_only_open
    }

    /// Whether the only change since `before` is that the open has moved to another process or was
    /// disconnected. The comparison ignores write times. Such a change need not be replicated yet, because
    /// the next thing that `smbd` does is to store the same information in the open's own record.
    #[must_use]
    pub fn has_only_moved_since(&self, before: &Self) -> bool {
        let ShareModeEntry { server_id, op_mid, share_file_id, .. } = self.entry;
        let ShareModeData { old_write_time, changed_write_time, .. } = self.data;
        let data = ShareModeData { old_write_time, changed_write_time, ..before.data.clone() };
        server_id != before.entry.server_id
            && self.entry == ShareModeEntry { server_id, op_mid, share_file_id, ..before.entry.clone() }
            && self.data.describes_same_file(&data)
    }

    /// Updates the image from `value`, the new value of the lease record with the key `key`. Pass `None` if
    /// the record has been deleted. Does nothing if `key` is not the key of this open's lease.
    ///
    /// # Errors
    ///
    /// [`ImageError`] if the value is damaged, or the updated image would be inconsistent.
    pub fn update_lease(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<ImageChange, ImageError> {
        if self.lease_record_key().is_none_or(|own| own != key) {
            return Ok(ImageChange::Same);
        }
        let Some(value) = value else {
            return Ok(ImageChange::Gone);
        };
        let lease = LeaseRecord::decode(self.layout, value)?;
        if self.lease.as_ref() == Some(&lease) {
            return Ok(ImageChange::Same);
        }
        self.replace(Self { lease: Some(lease), ..self.clone() })
    }

    /// Updates the image with the position, allocation size and sticky write time flag that the client has
    /// set on the handle.
    ///
    /// # Errors
    ///
    /// [`ImageError`] if the updated image would be inconsistent.
    pub fn set_handle_state(&mut self, state: &HandleState) -> Result<ImageChange, ImageError> {
        let cookie = DurableCookie {
            position: state.position,
            initial_allocation_size: state.allocation_size,
            write_time_forced: state.is_write_time_sticky,
            ..self.cookie().clone()
        };
        if cookie == *self.cookie() {
            return Ok(ImageChange::Same);
        }
        let open_global = OpenGlobal { backend_cookie: Some(cookie), ..self.open_global.clone() };
        self.replace(Self { open_global, ..self.clone() })
    }

    /// Updates the image's lease to reflect that a lease break has been sent to the client. `break_to` is the
    /// state to which the lease is being broken.
    ///
    /// # Errors
    ///
    /// [`ImageError`] if the updated image would be inconsistent.
    pub fn break_lease(&mut self, break_to: LeaseState) -> Result<ImageChange, ImageError> {
        let Some(lease) = &self.lease else { return Ok(ImageChange::Same) };
        let broken = lease.broken_to(break_to);
        if broken == *lease {
            return Ok(ImageChange::Same);
        }
        self.replace(Self { lease: Some(broken), ..self.clone() })
    }

    /// The same open with these byte-range locks.
    #[must_use]
    pub fn with_byte_range_locks(self, byte_range_locks: Vec<ByteRangeLock>) -> Self {
        Self { byte_range_locks, ..self }
    }

    /// Sets [`Self::groups`].
    pub fn set_groups(&mut self, groups: &[u8]) {
        self.groups = Some(groups.into());
    }

    /// The groups of the user who opened the file, encoded as in [`shim_protocol::Request::StoreOpen`]. The
    /// encoding is the same for all Samba versions. Returns `None` if the groups are unknown.
    #[must_use]
    pub fn groups(&self) -> Option<&[u8]> {
        self.groups.as_deref()
    }

    fn replace(&mut self, image: Self) -> Result<ImageChange, ImageError> {
        *self = image.checked()?;
        Ok(ImageChange::Changed)
    }

    /// Converts the image to another layout.
    ///
    /// The conversion fails if the file is marked for deletion. Each delete-on-close mark contains a security
    /// token, and these tokens cannot be converted. The conversion also fails for a persistent handle if the
    /// new layout does not support persistent handles.
    ///
    /// # Errors
    ///
    /// [`ImageError::NotInLayout`] in these two cases.
    pub fn in_layout(&self, layout: Layout) -> Result<Self, ImageError> {
        if layout == self.layout {
            return Ok(self.clone());
        }
        let id = self.durable_file_id();
        let refused = |what| ImageError::NotInLayout { id, what, from: self.layout, to: layout };
        if !self.data.delete_tokens.marks.is_empty() {
            return Err(refused("a mark for deletion"));
        }
        if self.open_global.persistent && !layout.has_version_1 {
            return Err(refused("a persistent handle"));
        }
        let mut image = Self { layout, ..self.clone() };
        if !self.layout.open_has_create_action {
            image.open_global.create_action = FILE_OPENED;
        }
        if !self.layout.has_version_1 {
            image.open_global.file = self.file();
            image.open_global.name_hash = self.entry.name_hash;
        }
        if !self.layout.delays_write_time {
            image.data.old_write_time = NtTime::from(self.cookie().stat.mtime);
        }
        // Encode and decode the image, to clear the fields that the new layout does not have.
        Ok(Self::decode(&image.encode())?.with_byte_range_locks(image.byte_range_locks))
    }

    /// Decodes the image of a replicated open, and [converts](Self::in_layout) it to `layout`, the record
    /// format of the local smbd.
    ///
    /// # Errors
    ///
    /// As for [`Self::decode`] and [`Self::in_layout`].
    pub fn of(open: &OpenDescription, layout: Layout) -> Result<Self, ImageError> {
        let mut image = Self::decode(&open.image)?.in_layout(layout)?;
        // A LOCK changes these two fields of the description, but not the encoded image.
        image.open_global.lock_sequence_array =
            open.lock_sequence_array[..].try_into().unwrap_or(OpenGlobal::NO_LOCK_SEQUENCES);
        Ok(image.with_byte_range_locks(open.byte_range_locks.clone()))
    }

    /// The format of the records in this image, which depends on the Samba version.
    #[must_use]
    pub fn layout(&self) -> Layout {
        self.layout
    }

    /// The open's record in `smbXsrv_open_global.tdb`.
    #[must_use]
    pub fn open_global(&self) -> &OpenGlobal {
        &self.open_global
    }

    /// The open's entry among the share modes of its file.
    #[must_use]
    pub fn entry(&self) -> &ShareModeEntry {
        &self.entry
    }

    /// The share-mode data that all opens of the file have in common.
    #[must_use]
    pub fn data(&self) -> &ShareModeData {
        &self.data
    }

    /// The record of the open's lease, if it has a lease.
    #[must_use]
    pub fn lease(&self) -> Option<&LeaseRecord> {
        self.lease.as_ref()
    }

    /// The open's byte-range locks, in no particular order.
    #[must_use]
    pub fn byte_range_locks(&self) -> &[ByteRangeLock] {
        &self.byte_range_locks
    }

    /// The cookie that the VFS needs for a reclaim.
    #[must_use]
    pub fn cookie(&self) -> &DurableCookie {
        self.open_global.backend_cookie.as_ref().expect("checked when the image was made")
    }

    /// The persistent half of the open's SMB2 `FileId`.
    #[must_use]
    pub fn durable_file_id(&self) -> DurableFileId {
        self.open_global.open_persistent_id
    }

    /// The file that the open refers to.
    #[must_use]
    pub fn file(&self) -> FileKey {
        self.data.file
    }

    /// The process that holds the open, or `Disconnected`.
    #[must_use]
    pub fn holder(&self) -> Holder {
        self.open_global.holder()
    }

    /// The key of the open's lease in `leases.tdb`, or `None` if the open has no lease.
    #[must_use]
    pub fn lease_record_key(&self) -> Option<[u8; 32]> {
        self.entry.lease().map(|(client_guid, lease_key)| lease_record_key(client_guid, lease_key))
    }

    /// The file's path relative to the share's root. The path is taken from the share-mode data if possible,
    /// because after a rename the cookie keeps the old name until smbd rewrites it.
    #[must_use]
    pub fn path(&self) -> &str {
        self.data.base_name.as_deref().unwrap_or(&self.cookie().base_name)
    }

    /// Builds the description of the open that the cluster replicates. The caller must supply the share's
    /// name, because Samba's records of an open contain only the share's path.
    #[must_use]
    pub fn describe(&self, share: ShareName) -> OpenDescription {
        let open = &self.open_global;
        let breaking = self.lease.as_ref().is_some_and(|lease| lease.breaking);
        OpenDescription {
            durable_file_id: open.open_persistent_id,
            create_guid: open.create_guid,
            client_guid: open.client_guid,
            app_instance: (open.app_instance_id != [0; 16]).then_some(AppInstance {
                id: open.app_instance_id,
                version: (open.app_instance_version != NO_VERSION).then_some(open.app_instance_version),
            }),
            durable_owner: Sid(open.open_owner.to_string().into()),
            share,
            path: self.path().into(),
            file: self.file(),
            granted_access: self.entry.access_mask,
            share_access: self.entry.share_access,
            create_options: CreateOptions(if self.cookie().initial_delete_on_close {
                CreateOptions::DELETE_ON_CLOSE
            } else {
                0
            }),
            create_action: self.create_action(),
            oplock: self.oplock(),
            oplock_state: if breaking { OplockState::Breaking } else { OplockState::Held },
            durability: if open.persistent {
                Durability::Persistent
            } else if open.create_guid == CreateGuid::default() {
                Durability::DurableV1
            } else {
                Durability::DurableV2
            },
            durable_open_timeout: open.durable_timeout,
            byte_range_locks: self.byte_range_locks.clone(),
            lock_sequence_array: open.lock_sequence_array.to_vec(),
            delete_on_close: self.is_marked_for_deletion(),
            position: self.cookie().position,
            allocation_size: self.cookie().initial_allocation_size,
            // Left empty, because Samba's records of an open do not contain the client's address.
            client_address: "".into(),
            reopens_silently: false,
            file_state: None,
            image: Arc::from(self.encode()),
            tag: Vec::new(),
        }
    }

    fn create_action(&self) -> CreateAction {
        match self.open_global.create_action {
            0 if self.layout.open_has_create_action => CreateAction::Superseded,
            2 => CreateAction::Created,
            3 => CreateAction::Overwritten,
            _ => CreateAction::Opened,
        }
    }

    /// The kinds of caching that the open's oplock or lease allows the client.
    pub(crate) fn caching(&self) -> LeaseState {
        self.oplock().caching()
    }

    fn oplock(&self) -> Oplock {
        match &self.lease {
            Some(lease) => {
                // Report epoch 0 for a v1 lease. smbd maintains an epoch for v1 leases too, but never sends
                // it to the client.
                let (version, epoch) = match lease.lease_version {
                    0 | 1 => (LeaseVersion::V1, LeaseEpoch::default()),
                    _ => (LeaseVersion::V2, lease.epoch),
                };
                Oplock::Lease(Lease { key: self.entry.lease_key, state: lease.current_state, epoch, version })
            }
            None => oplock_level(&self.entry).unwrap_or(Oplock::None),
        }
    }

    /// Encodes the format version, the layout, the records and the groups, but not the byte-range locks.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let share_modes = ShareModes { data: Some(self.data.clone()), entries: vec![self.entry.clone()] };
        let sections = [
            self.open_global.encode(self.layout),
            share_modes.encode(self.layout),
            self.lease.as_ref().map(|lease| lease.encode(self.layout)).unwrap_or_default(),
        ];
        let mut bytes = Vec::new();
        bytes.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
        bytes.extend_from_slice(&self.layout.number.to_le_bytes());
        bytes.extend_from_slice(&u16::from(self.groups.is_some()).to_le_bytes());
        for section in sections.iter().map(Vec::as_slice).chain(self.groups()) {
            let length = u32::try_from(section.len()).expect("a tdb record is smaller than 4 GiB");
            bytes.extend_from_slice(&length.to_le_bytes());
            bytes.extend_from_slice(section);
        }
        bytes
    }

    /// Whether `bytes` begin with a format version that this crate can decode. SMB servers other than Samba
    /// use their own image formats.
    #[must_use]
    pub fn has_known_format(mut bytes: &[u8]) -> bool {
        matches!(take_u16(&mut bytes, "format version"), Ok(FORMAT_VERSION))
    }

    /// Decodes the bytes of [`OpenImage::encode`]. The image has no byte-range locks.
    ///
    /// # Errors
    ///
    /// [`ImageError`] if the bytes are damaged, or have an unknown format version or layout.
    pub fn decode(bytes: &[u8]) -> Result<Self, ImageError> {
        let mut rest = bytes;
        let version = take_u16(&mut rest, "format version")?;
        if version != FORMAT_VERSION {
            return Err(Invalid(format!(
                "unknown image format {version}, expected {FORMAT_VERSION}; \
                 was it stored by a newer Holdfast?"
            )));
        }
        let number = take_u16(&mut rest, "layout")?;
        let Some(layout) = Layout::ALL.into_iter().find(|layout| layout.number == number) else {
            return Err(Invalid(format!(
                "unknown record layout {number} in an image; was it stored by a newer Holdfast?"
            )));
        };
        let has_groups = match take_u16(&mut rest, "presence of groups")? {
            0 => false,
            1 => true,
            other => return Err(Invalid(format!("{other} is no valid flag for the groups"))),
        };
        let open_global = OpenGlobal::decode(layout, take_section(&mut rest, "open_global")?)?;
        let share_modes = ShareModes::decode(layout, take_section(&mut rest, "share modes")?)?;
        let lease = take_section(&mut rest, "lease")?;
        let lease = if lease.is_empty() { None } else { Some(LeaseRecord::decode(layout, lease)?) };
        let groups = if has_groups { Some(Arc::from(take_section(&mut rest, "groups")?)) } else { None };
        if !rest.is_empty() {
            return Err(Invalid(format!("{} bytes follow the end of the image", rest.len())));
        }

        let id = open_global.open_persistent_id;
        let file = durable_cookie(&open_global)?.file;
        let mut entries = share_modes.entries.into_iter();
        let (Some(entry), None) = (entries.next(), entries.next()) else {
            return Err(no_entry(id, file));
        };
        let data = share_modes.data.ok_or_else(|| no_data(id, file))?;
        Self { layout, open_global, entry, data, lease, groups, byte_range_locks: Vec::new() }.checked()
    }
}

fn durable_cookie(open_global: &OpenGlobal) -> Result<&DurableCookie, ImageError> {
    match &open_global.backend_cookie {
        Some(cookie) if open_global.durable => Ok(cookie),
        _ => Err(Invalid(format!("open {} is not durable", open_global.open_persistent_id))),
    }
}

/// Finds the entry in `share_modes` that belongs to the open `open_global`.
///
/// If the open is disconnected, its entry is found by the open's persistent id. If the open is connected, its
/// entry does not always contain that id. The entry is then found by comparing the process and the time at
/// which the file was opened. Both the entry and `open_global` store that time to the microsecond.
fn own_entry<'a>(
    share_modes: &'a ShareModes,
    open_global: &OpenGlobal,
) -> Result<Option<&'a ShareModeEntry>, ImageError> {
    let id = open_global.open_persistent_id;
    let made_at = open_global.open_time.to_unix_micros();
    let mut own = share_modes.entries.iter().filter(|entry| {
        entry.is_disconnected(id) || (entry.server_id == open_global.server_id && entry.time == made_at)
    });
    let found = own.next();
    match own.next() {
        None => Ok(found),
        Some(_) => Err(Invalid(format!(
            "open {id} matches more than one of the {} share-mode entries of its file",
            share_modes.entries.len()
        ))),
    }
}

fn oplock_level(entry: &ShareModeEntry) -> Result<Oplock, ImageError> {
    match entry.op_type {
        // A lease has no oplock level. Its state is in the lease's own record.
        ShareModeEntry::NO_OPLOCK | ShareModeEntry::LEASE_OPLOCK => Ok(Oplock::None),
        ShareModeEntry::EXCLUSIVE_OPLOCK => Ok(Oplock::Exclusive),
        ShareModeEntry::BATCH_OPLOCK => Ok(Oplock::Batch),
        ShareModeEntry::LEVEL_II_OPLOCK => Ok(Oplock::LevelII),
        op_type => Err(Invalid(format!("{op_type:#x} is not a valid oplock type for a client's open"))),
    }
}

fn take<'a>(rest: &mut &'a [u8], what: &'static str, length: usize) -> Result<&'a [u8], ImageError> {
    let left = rest.len();
    rest.split_off(..length).ok_or_else(|| {
        Invalid(format!("the image is truncated in its {what}: expected {length} bytes, found {left}"))
    })
}

fn take_u16(rest: &mut &[u8], what: &'static str) -> Result<u16, ImageError> {
    take(rest, what, size_of::<u16>()).map(|bytes| u16::from_le_bytes([bytes[0], bytes[1]]))
}

fn take_section<'a>(rest: &mut &'a [u8], what: &'static str) -> Result<&'a [u8], ImageError> {
    let length = take(rest, what, size_of::<u32>())?;
    let length = u32::from_le_bytes([length[0], length[1], length[2], length[3]]);
    take(rest, what, usize::try_from(length).unwrap_or(usize::MAX))
}

fn no_entry(id: DurableFileId, file: FileKey) -> ImageError {
    Invalid(format!("open {id} has no entry among the share modes of file {file}"))
}

fn no_data(id: DurableFileId, file: FileKey) -> ImageError {
    Invalid(format!("open {id}: the share-mode record of file {file} lacks its per-file data"))
}

/// The error returned when capturing the image of an open fails, or when an image cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ImageError {
    /// A record does not match the expected layout.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// The records do not describe one durable open, or the image is damaged or has an unknown format.
    #[error("{0}")]
    Invalid(String),
    /// The open has a property that the records of the other layout cannot express.
    #[error("open {id} of Samba {from} has {what}, which cannot be converted to the records of Samba {to}")]
    NotInLayout {
        /// The open.
        id: DurableFileId,
        /// The property.
        what: &'static str,
        /// The layout of the image.
        from: Layout,
        /// The wanted layout.
        to: Layout,
    },
}
