//! Decodes and encodes the values of whole records.

use frame::Database;
use statedb::{ByteRangeLock, DurableFileId, LeaseEpoch, LeaseState};

use super::brlock::BrlockEntry;
use super::codec::Codec;
use super::error::RecordError;
use super::identity::{NtTime, ServerId};
use super::lease::{LeaseFile, LeaseRecord};
use super::locking::{LockingRecord, ShareModeLock, ShareModes, Watcher};
use super::ndr::{NdrReader, NdrWriter};
use super::open_global::OpenGlobal;
use super::parts::{
    read_counted, read_db_rec, read_file_key, read_packed_server_id, read_server_id, write_db_rec,
    write_file_key, write_packed_server_id, write_server_id,
};
use super::tcon_global::TconGlobal;
use crate::Layout;

impl OpenGlobal {
    /// Decodes a record's value.
    ///
    /// # Errors
    ///
    /// [`RecordError`] if the value does not match `layout`.
    pub fn decode(layout: Layout, value: &[u8]) -> Result<Self, RecordError> {
        let mut reader = NdrReader::new(Database::OpenGlobal, value);
        let seqnum = Codec(layout).read_envelope(&mut reader)?;
        let open = Codec(layout).read_open(&mut reader, seqnum)?;
        reader.end("lock_sequence_array")?;
        Ok(open)
    }

    /// The record's value, byte for byte what smbd would store.
    #[must_use]
    pub fn encode(&self, layout: Layout) -> Vec<u8> {
        let mut writer = NdrWriter::default();
        Codec(layout).write_envelope(&mut writer, self.seqnum);
        Codec(layout).write_open(&mut writer, self);
        writer.into_bytes()
    }
}

impl TconGlobal {
    /// Decodes a record's value.
    ///
    /// # Errors
    ///
    /// [`RecordError`] if the value does not match `layout`.
    pub fn decode(layout: Layout, value: &[u8]) -> Result<Self, RecordError> {
        let mut reader = NdrReader::new(Database::TconGlobal, value);
        let seqnum = Codec(layout).read_envelope(&mut reader)?;
        read_db_rec(&mut reader)?;
        let tcon = Self {
            seqnum,
            tcon_global_id: reader.u32("tcon_global_id")?,
            tcon_wire_id: reader.u32("tcon_wire_id")?,
            server_id: read_server_id(&mut reader, "server_id")?,
            creation_time: NtTime(reader.udlong("creation_time")?),
            share_name: reader.string("share_name")?,
            encryption_flags: reader.u8("encryption_flags")?,
            session_global_id: reader.u32("session_global_id")?,
            signing_flags: reader.u8("signing_flags")?,
        };
        reader.end("signing_flags")?;
        Ok(tcon)
    }

    /// The record's value, byte for byte what smbd would store.
    #[must_use]
    pub fn encode(&self, layout: Layout) -> Vec<u8> {
        let mut writer = NdrWriter::default();
        Codec(layout).write_envelope(&mut writer, self.seqnum);
        write_db_rec(&mut writer);
        writer.u32(self.tcon_global_id);
        writer.u32(self.tcon_wire_id);
        write_server_id(&mut writer, self.server_id);
        writer.udlong(self.creation_time.0);
        writer.string(&self.share_name);
        writer.u8(self.encryption_flags);
        writer.u32(self.session_global_id);
        writer.u8(self.signing_flags);
        writer.into_bytes()
    }
}

impl LeaseRecord {
    /// Decodes a record's value, which is the same in all layouts so far.
    ///
    /// # Errors
    ///
    /// [`RecordError`] if the value does not match `layout`.
    pub fn decode(_: Layout, value: &[u8]) -> Result<Self, RecordError> {
        /// A file id and three pointers.
        const LEASE_FILE_LEN: usize = 36;

        let mut reader = NdrReader::new(Database::Leases, value);
        let current_state = LeaseState(reader.u32("current_state")?);
        let breaking = reader.bool8("breaking")?;
        let breaking_to_requested = LeaseState(reader.u32("breaking_to_requested")?);
        let breaking_to_required = LeaseState(reader.u32("breaking_to_required")?);
        let lease_version = reader.u16("lease_version")?;
        let epoch = LeaseEpoch(reader.u16("epoch")?);
        let heads = read_counted(&mut reader, "files", LEASE_FILE_LEN, |reader| {
            let file = read_file_key(reader, "files.id")?;
            let strings = [
                reader.pointer("files.servicepath")?,
                reader.pointer("files.base_name")?,
                reader.pointer("files.stream_name")?,
            ];
            Ok((file, strings))
        })?;
        let mut files = Vec::with_capacity(heads.len());
        for (file, [has_service_path, has_base_name, has_stream_name]) in heads {
            files.push(LeaseFile {
                file,
                service_path: reader.string_if(has_service_path, "files.servicepath")?,
                base_name: reader.string_if(has_base_name, "files.base_name")?,
                stream_name: reader.string_if(has_stream_name, "files.stream_name")?,
            });
        }
        reader.end("files")?;
        Ok(Self {
            current_state,
            breaking,
            breaking_to_requested,
            breaking_to_required,
            lease_version,
            epoch,
            files,
        })
    }

    /// The record's value, byte for byte what smbd would store.
    #[must_use]
    pub fn encode(&self, _: Layout) -> Vec<u8> {
        let mut writer = NdrWriter::default();
        writer.u32(self.current_state.0);
        writer.bool8(self.breaking);
        writer.u32(self.breaking_to_requested.0);
        writer.u32(self.breaking_to_required.0);
        writer.u16(self.lease_version);
        writer.u16(self.epoch.0);
        writer.count(self.files.len());
        for file in &self.files {
            write_file_key(&mut writer, file.file);
            for string in [&file.service_path, &file.base_name, &file.stream_name] {
                writer.pointer(string.is_some());
            }
        }
        for file in &self.files {
            for string in [&file.service_path, &file.base_name, &file.stream_name].into_iter().flatten() {
                writer.string(string);
            }
        }
        writer.into_bytes()
    }
}

impl BrlockEntry {
    /// The length of one lock in a record of `brlock.tdb`, in bytes. The first eight are [`Self::smblctx`].
    #[must_use]
    pub fn encoded_len(layout: Layout) -> usize {
        let range = ByteRangeLock { offset: 0, length: 0, exclusive: false };
        let any = Self::disconnected(DurableFileId(0), range, false);
        Self::encode_all(layout, &[any; 2]).len() - Self::encode_all(layout, &[any]).len()
    }
}

/// The length of a watcher, in bytes.
const WATCHER_LEN: usize = ServerId::LEN + size_of::<u64>();

/// The beginning of a record of `locking.tdb`, in all layouts: the number of watchers, the watchers, the
/// exclusive holder of the lock, and the epochs of the lock and of the data. The shared holders follow.
pub const LOCKING_PRELUDE: frame::Prelude = frame::Prelude {
    fixed_len: (size_of::<u32>() + ServerId::LEN + 2 * size_of::<u64>()) as u16,
    item_len: WATCHER_LEN as u16,
};

impl LockingRecord {
    /// Decodes a record's value.
    ///
    /// # Errors
    ///
    /// [`RecordError`] if the value does not match `layout`.
    pub fn decode(layout: Layout, value: &[u8]) -> Result<Self, RecordError> {
        let mut reader = NdrReader::new(Database::Locking, value);
        if value.is_empty() {
            return Ok(Self::default());
        }
        let watchers = read_counted(&mut reader, "num_watchers", WATCHER_LEN, |reader| {
            Ok(Watcher {
                server_id: read_packed_server_id(reader, "watchers")?,
                instance: u64::from_le_bytes(reader.array("watchers")?),
            })
        })?;
        // A record may end after its watchers, but only if it has some. smbd deletes a record that has
        // neither watchers nor a lock.
        if reader.remaining() == 0 && !watchers.is_empty() {
            return Ok(Self { watchers, lock: None });
        }
        let exclusive = read_packed_server_id(&mut reader, "exclusive")?;
        let lock_epoch = u64::from_le_bytes(reader.array("unique_lock_epoch")?);
        let data_epoch = u64::from_le_bytes(reader.array("unique_data_epoch")?);
        let shared = read_counted(&mut reader, "num_shared", ServerId::LEN, |reader| {
            read_packed_server_id(reader, "shared")
        })?;
        let share_modes =
            if reader.remaining() == 0 { None } else { Some(read_share_modes(layout, &mut reader)?) };
        let lock = ShareModeLock { exclusive, lock_epoch, data_epoch, shared, share_modes };
        Ok(Self { watchers, lock: Some(lock) })
    }

    /// The record's value, byte for byte what smbd would store.
    #[must_use]
    pub fn encode(&self, layout: Layout) -> Vec<u8> {
        if self.watchers.is_empty() && self.lock.is_none() {
            return Vec::new();
        }
        let mut writer = NdrWriter::default();
        writer.count(self.watchers.len());
        for watcher in &self.watchers {
            write_packed_server_id(&mut writer, watcher.server_id);
            writer.raw(&watcher.instance.to_le_bytes());
        }
        let Some(lock) = &self.lock else {
            return writer.into_bytes();
        };
        write_packed_server_id(&mut writer, lock.exclusive);
        writer.raw(&lock.lock_epoch.to_le_bytes());
        writer.raw(&lock.data_epoch.to_le_bytes());
        writer.count(lock.shared.len());
        for server_id in &lock.shared {
            write_packed_server_id(&mut writer, *server_id);
        }
        if let Some(share_modes) = &lock.share_modes {
            writer.raw(&share_modes.encode(layout));
        }
        writer.into_bytes()
    }
}

impl ShareModes {
    /// Decodes the part of a record that its lock protects.
    pub(crate) fn decode(layout: Layout, value: &[u8]) -> Result<Self, RecordError> {
        read_share_modes(layout, &mut NdrReader::new(Database::Locking, value))
    }

    /// The part of a record that its lock protects, byte for byte as smbd would store it.
    pub(crate) fn encode(&self, layout: Layout) -> Vec<u8> {
        let mut writer = NdrWriter::default();
        writer.blob(self.data.as_ref(), |writer, data| Codec(layout).write_share_mode_data(writer, data));
        for share_mode_entry in &self.entries {
            // Each entry is marshalled separately: alignment counts from its beginning.
            let mut entry = NdrWriter::default();
            Codec(layout).write_share_mode_entry(&mut entry, share_mode_entry);
            writer.raw(&entry.into_bytes());
        }
        writer.into_bytes()
    }
}

fn read_share_modes(layout: Layout, reader: &mut NdrReader<'_>) -> Result<ShareModes, RecordError> {
    let data = reader.blob("share_mode_data", |reader| Codec(layout).read_share_mode_data(reader))?;
    let entry_len = usize::from(layout.share_mode_entry_len);
    let entries =
        reader.items("share_modes", entry_len, |reader| Codec(layout).read_share_mode_entry(reader))?;
    Ok(ShareModes { data, entries })
}
