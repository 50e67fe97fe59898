//! Decodes and encodes the values of whole records, with the [`Codec`] of their layout.

use frame::Database;
use statedb::{ByteRangeLock, DurableFileId};

use super::brlock::BrlockEntry;
use super::codec::Codec;
use super::error::RecordError;
use super::identity::{NtTime, ServerId};
use super::lease::LeaseRecord;
use super::locking::{LockingRecord, ShareModeLock, ShareModes, Watcher};
use super::ndr::{NdrReader, NdrWriter};
use super::open_global::OpenGlobal;
use super::parts::{
    read_counted, read_db_rec, read_packed_server_id, read_server_id, write_db_rec, write_packed_server_id,
    write_server_id,
};
use super::tcon_global::TconGlobal;
use super::{v4_17, v4_19, v4_22, v4_25};
use crate::version::Layout;

impl Layout {
    /// The codec of this layout.
    fn codec(self) -> &'static dyn Codec {
        match self {
            Self::V4_17 => &v4_17::V4_17,
            Self::V4_19 | Self::V4_21 => &v4_19::V4_19,
            Self::V4_22 => &v4_22::V4_22,
            Self::V4_25 => &v4_25::V4_25,
        }
    }
}

impl OpenGlobal {
    /// Decodes a record's value.
    ///
    /// # Errors
    ///
    /// [`RecordError`] if the value does not match `layout`.
    pub fn decode(layout: Layout, value: &[u8]) -> Result<Self, RecordError> {
        let mut reader = NdrReader::new(Database::OpenGlobal, value);
        let seqnum = layout.codec().read_envelope(&mut reader)?;
        let open = layout.codec().read_open(&mut reader, seqnum)?;
        reader.end("lock_sequence_array")?;
        Ok(open)
    }

    /// The record's value, byte for byte what smbd would store.
    #[must_use]
    pub fn encode(&self, layout: Layout) -> Vec<u8> {
        let mut writer = NdrWriter::default();
        layout.codec().write_envelope(&mut writer, self.seqnum);
        layout.codec().write_open(&mut writer, self);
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
        let seqnum = layout.codec().read_envelope(&mut reader)?;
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
        layout.codec().write_envelope(&mut writer, self.seqnum);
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
    /// Decodes a record's value.
    ///
    /// # Errors
    ///
    /// [`RecordError`] if the value does not match `layout`.
    pub fn decode(layout: Layout, value: &[u8]) -> Result<Self, RecordError> {
        layout.codec().decode_lease(value)
    }

    /// The record's value, byte for byte what smbd would store.
    #[must_use]
    pub fn encode(&self, layout: Layout) -> Vec<u8> {
        layout.codec().encode_lease(self)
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

    /// Decodes the value of a record of `brlock.tdb`.
    ///
    /// # Errors
    ///
    /// [`RecordError`] if the value does not match `layout`.
    pub fn decode_all(layout: Layout, value: &[u8]) -> Result<Vec<Self>, RecordError> {
        layout.codec().decode_brlocks(value)
    }

    /// The value of a record of `brlock.tdb`, byte for byte what smbd would store.
    #[must_use]
    pub fn encode_all(layout: Layout, locks: &[Self]) -> Vec<u8> {
        layout.codec().encode_brlocks(locks)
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
        // A record that is neither watched nor locked would have been deleted.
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
        let codec = layout.codec();
        let mut writer = NdrWriter::default();
        writer.blob(self.data.as_ref(), |writer, data| codec.write_share_mode_data(writer, data));
        for share_mode_entry in &self.entries {
            // Each entry is marshalled separately: alignment counts from its beginning.
            let mut entry = NdrWriter::default();
            codec.write_share_mode_entry(&mut entry, share_mode_entry);
            writer.raw(&entry.into_bytes());
        }
        writer.into_bytes()
    }
}

fn read_share_modes(layout: Layout, reader: &mut NdrReader<'_>) -> Result<ShareModes, RecordError> {
    let codec = layout.codec();
    let data = reader.blob("share_mode_data", |reader| codec.read_share_mode_data(reader))?;
    let entry_len = codec.share_mode_entry_len();
    let entries = reader.items("share_modes", entry_len, |reader| codec.read_share_mode_entry(reader))?;
    Ok(ShareModes { data, entries })
}
