//! The structures that differ between layouts.
//!
//! `smbXsrv_open_global` and `smbXsrv_tcon_global` are structures inside a versioned envelope. The blobs
//! inside `locking` and inside the durable cookie are plain structures. All of them are marshalled as NDR.
//! The rest of `locking` is packed by hand without alignment, and `brlock` is an array of C structures.
//! [`Layout`] says which members a version has.

use frame::Database;
use statedb::{
    AccessMask, AppInstanceVersion, ClientGuid, CreateGuid, DurableFileId, FileKey, LeaseKey, Millis,
    ShareAccess,
};

use super::brlock::BrlockEntry;
use super::error::{Problem, RecordError};
use super::identity::NtTime;
use super::locking::{DeleteMark, ShareModeData, ShareModeEntry};
use super::ndr::{NdrReader, NdrWriter};
use super::open_global::{DurableCookie, OpenGlobal};
use super::parts::{
    COOKIE_MAGIC, TIMES, read_cookie_magic, read_counted, read_db_rec, read_file_key, read_lease_key,
    read_lock, read_security_tokens, read_server_id, read_sid, read_stat, read_unix_micros, read_unix_nanos,
    write_db_rec, write_file_key, write_lease_key, write_lock, write_server_id, write_sid, write_stat,
    write_unix_micros, write_unix_nanos,
};
use crate::Layout;

/// The length of a `struct lock_struct` of version 0 on a 64-bit machine.
const LOCK_STRUCT_LEN: usize = 72;

/// Version 1 appends a flag byte to `struct lock_struct`. The compiler then adds this many bytes of padding,
/// to make the length a multiple of 8.
const LOCK_STRUCT_PADDING: usize = 7;

/// Reads and writes the structures of one layout.
#[derive(Clone, Copy)]
pub(super) struct Codec(pub(super) Layout);

impl Codec {
    /// Samba's version number of the structures.
    fn version(self) -> u32 {
        self.0.has_version_1.into()
    }

    fn read_version(self, reader: &mut NdrReader<'_>, field: &'static str) -> Result<(), RecordError> {
        reader.constant(field, self.version(), if self.0.has_version_1 { "version 1" } else { "version 0" })
    }

    /// Reads the envelope of an `smbXsrv_*_global` structure, and returns its sequence number.
    pub(super) fn read_envelope(self, reader: &mut NdrReader<'_>) -> Result<u32, RecordError> {
        self.read_version(reader, "version")?;
        let seqnum = reader.u32("seqnum")?;
        self.read_version(reader, "info.level")?;
        if self.0.has_version_1 {
            reader.reference("info")?
        } else {
            reader.pointer_to_some("info")?
        }
        reader.align("info", 8)?;
        Ok(seqnum)
    }

    pub(super) fn write_envelope(self, writer: &mut NdrWriter, seqnum: u32) {
        writer.u32(self.version());
        writer.u32(seqnum);
        writer.u32(self.version());
        if self.0.has_version_1 {
            writer.reference()
        } else {
            writer.pointer(true)
        }
        writer.align(8);
    }

    pub(super) fn read_open(
        self,
        reader: &mut NdrReader<'_>,
        seqnum: u32,
    ) -> Result<OpenGlobal, RecordError> {
        const NO_FILE: FileKey = FileKey { device: 0, inode: 0, extid: 0 };
        let (v1, has_action) = (self.0.has_version_1, self.0.open_has_create_action);
        if self.0.open_has_db_rec {
            read_db_rec(reader)?;
        }
        Ok(OpenGlobal {
            seqnum,
            server_id: read_server_id(reader, "server_id")?,
            session_global_id: if has_action { reader.hyper("session_global_id")? } else { 0 },
            tcon_global_id: if has_action { reader.u32("tcon_global_id")? } else { 0 },
            open_global_id: reader.u32("open_global_id")?,
            open_persistent_id: DurableFileId(reader.hyper("open_persistent_id")?),
            open_volatile_id: reader.hyper("open_volatile_id")?,
            file: if v1 { read_file_key(reader, "file_id")? } else { NO_FILE },
            name_hash: if v1 { reader.u32("name_hash")? } else { 0 },
            open_owner: read_sid(reader, "open_owner")?,
            open_time: NtTime(reader.udlong("open_time")?),
            create_guid: CreateGuid(reader.guid("create_guid")?),
            client_guid: ClientGuid(reader.guid("client_guid")?),
            app_instance_id: reader.guid("app_instance_id")?,
            app_instance_version: AppInstanceVersion {
                high: if v1 { reader.hyper("app_instance_vhigh")? } else { 0 },
                low: if v1 { reader.hyper("app_instance_vlow")? } else { 0 },
            },
            create_action: if has_action { reader.u32("create_action")? } else { 0 },
            disconnect_time: NtTime(reader.udlong("disconnect_time")?),
            durable_timeout: Millis(u64::from(reader.u32("durable_timeout_msec")?)),
            durable: reader.bool8("durable")?,
            persistent: v1 && reader.bool8("persistent")?,
            backend_cookie: reader.blob("backend_cookie", |reader| self.read_cookie(reader))?,
            channel_sequence: reader.u16("channel_sequence")?,
            channel_generation: reader.hyper("channel_generation")?,
            lock_sequence_array: reader.array("lock_sequence_array")?,
        })
    }

    pub(super) fn write_open(self, writer: &mut NdrWriter, open: &OpenGlobal) {
        let (v1, has_action) = (self.0.has_version_1, self.0.open_has_create_action);
        if self.0.open_has_db_rec {
            write_db_rec(writer);
        }
        write_server_id(writer, open.server_id);
        if has_action {
            writer.hyper(open.session_global_id);
            writer.u32(open.tcon_global_id);
        }
        writer.u32(open.open_global_id);
        writer.hyper(open.open_persistent_id.0);
        writer.hyper(open.open_volatile_id);
        if v1 {
            write_file_key(writer, open.file);
            writer.u32(open.name_hash);
        }
        write_sid(writer, &open.open_owner);
        writer.udlong(open.open_time.0);
        writer.guid(&open.create_guid.0);
        writer.guid(&open.client_guid.0);
        writer.guid(&open.app_instance_id);
        if v1 {
            writer.hyper(open.app_instance_version.high);
            writer.hyper(open.app_instance_version.low);
        }
        if has_action {
            writer.u32(open.create_action);
        }
        writer.udlong(open.disconnect_time.0);
        writer.u32(u32::try_from(open.durable_timeout.0).unwrap_or(u32::MAX));
        writer.bool8(open.durable);
        if v1 {
            writer.bool8(open.persistent);
        }
        writer.blob(open.backend_cookie.as_ref(), |writer, cookie| self.write_cookie(writer, cookie));
        writer.u16(open.channel_sequence);
        writer.hyper(open.channel_generation);
        writer.raw(&open.lock_sequence_array);
    }

    fn read_cookie(self, reader: &mut NdrReader<'_>) -> Result<DurableCookie, RecordError> {
        let (v0, delays) = (!self.0.has_version_1, self.0.delays_write_time);
        read_cookie_magic(reader)?;
        self.read_version(reader, "backend_cookie.version")?;
        let allow_reconnect = reader.bool8("backend_cookie.allow_reconnect")?;
        let file = read_file_key(reader, "backend_cookie.id")?;
        reader.pointer_to_some("backend_cookie.servicepath")?;
        reader.pointer_to_some("backend_cookie.base_name")?;
        let cookie = DurableCookie {
            allow_reconnect,
            file,
            initial_allocation_size: reader.hyper("backend_cookie.initial_allocation_size")?,
            position: reader.hyper("backend_cookie.position_information")?,
            update_write_time_triggered: delays
                && reader.bool8("backend_cookie.update_write_time_triggered")?,
            update_write_time_on_close: delays
                && reader.bool8("backend_cookie.update_write_time_on_close")?,
            write_time_forced: reader.bool8("backend_cookie.write_time_forced")?,
            close_write_time: NtTime(if delays {
                reader.udlong("backend_cookie.close_write_time")?
            } else {
                0
            }),
            initial_delete_on_close: !v0 && reader.bool8("backend_cookie.initial_delete_on_close")?,
            stat: read_stat(reader)?,
            service_path: reader.string("backend_cookie.servicepath")?,
            base_name: reader.string("backend_cookie.base_name")?,
        };
        if v0 {
            for (field, time) in TIMES.into_iter().zip(cookie.stat.times()) {
                reader.align(field, 8)?;
                let position = reader.position();
                if read_unix_nanos(reader, field)? != time {
                    return Err(reader.error_at(position, field, Problem::SecondPass));
                }
            }
        }
        Ok(cookie)
    }

    fn write_cookie(self, writer: &mut NdrWriter, cookie: &DurableCookie) {
        writer.raw(COOKIE_MAGIC);
        writer.u32(self.version());
        writer.bool8(cookie.allow_reconnect);
        write_file_key(writer, cookie.file);
        writer.pointer(true);
        writer.pointer(true);
        writer.hyper(cookie.initial_allocation_size);
        writer.hyper(cookie.position);
        if self.0.delays_write_time {
            writer.bool8(cookie.update_write_time_triggered);
            writer.bool8(cookie.update_write_time_on_close);
        }
        writer.bool8(cookie.write_time_forced);
        if self.0.delays_write_time {
            writer.udlong(cookie.close_write_time.0);
        }
        if self.0.has_version_1 {
            writer.bool8(cookie.initial_delete_on_close);
        }
        write_stat(writer, &cookie.stat);
        writer.string(&cookie.service_path);
        writer.string(&cookie.base_name);
        if !self.0.has_version_1 {
            cookie.stat.times().into_iter().for_each(|time| write_unix_nanos(writer, time));
        }
    }

    /// Reads the data that the opens of a file share.
    pub(super) fn read_share_mode_data(
        self,
        reader: &mut NdrReader<'_>,
    ) -> Result<ShareModeData, RecordError> {
        let v1 = self.0.has_version_1;
        if v1 {
            self.read_version(reader, "version")?;
        }
        let (unique_content_epoch, flags) = read_summary(reader)?;
        if v1 {
            self.read_version(reader, "data.level")?;
            reader.reference("data")?;
            reader.align("data", 8)?;
            let position = reader.position();
            if read_summary(reader)? != (unique_content_epoch, flags) {
                return Err(reader.error_at(position, "data.unique_content_epoch", Problem::SecondPass));
            }
        }
        let has_service_path = reader.pointer("servicepath")?;
        let has_base_name = reader.pointer("base_name")?;
        let has_stream_name = reader.pointer("stream_name")?;
        let num_persistent = if v1 { reader.u32("num_persistent")? } else { 0 };
        let marks = self.read_delete_marks(reader)?;
        let delays = self.0.delays_write_time;
        Ok(ShareModeData {
            unique_content_epoch,
            flags,
            num_persistent,
            old_write_time: NtTime(if delays { reader.udlong("old_write_time")? } else { 0 }),
            changed_write_time: NtTime(if delays { reader.udlong("changed_write_time")? } else { 0 }),
            file: read_file_key(reader, "id")?,
            service_path: reader.string_if(has_service_path, "servicepath")?,
            base_name: reader.string_if(has_base_name, "base_name")?,
            stream_name: reader.string_if(has_stream_name, "stream_name")?,
            delete_tokens: read_security_tokens(reader, marks),
        })
    }

    pub(super) fn write_share_mode_data(self, writer: &mut NdrWriter, data: &ShareModeData) {
        let v1 = self.0.has_version_1;
        if v1 {
            writer.u32(self.version());
            write_summary(writer, data);
            writer.u32(self.version());
            writer.reference();
            writer.align(8);
        }
        write_summary(writer, data);
        let strings = [&data.service_path, &data.base_name, &data.stream_name];
        for string in strings {
            writer.pointer(string.is_some());
        }
        if v1 {
            writer.u32(data.num_persistent);
        }
        self.write_delete_marks(writer, &data.delete_tokens.marks);
        if self.0.delays_write_time {
            writer.udlong(data.old_write_time.0);
            writer.udlong(data.changed_write_time.0);
        }
        write_file_key(writer, data.file);
        for string in strings.into_iter().flatten() {
            writer.string(string);
        }
        writer.raw(&data.delete_tokens.security_tokens);
    }

    /// Reads the marks for deletion, without their tokens. The number of marks precedes them twice.
    fn read_delete_marks(self, reader: &mut NdrReader<'_>) -> Result<Vec<DeleteMark>, RecordError> {
        let (has_key, v1) = (self.0.marks_have_lease_keys, self.0.has_version_1);
        // A mark has three 32-bit numbers and, depending on the layout, a lease key and a persistent id.
        let mark_len = 12 + 16 * usize::from(has_key) + 8 * usize::from(v1);
        let announced = reader.u32("num_delete_tokens")?;
        let position = reader.position();
        let marks = read_counted(reader, "delete_tokens", mark_len, |reader| {
            reader.align("delete_tokens", if has_key { 8 } else { 4 })?;
            Ok(DeleteMark {
                name_hash: reader.u32("delete_tokens.name_hash")?,
                parent_lease_key: match has_key {
                    true => read_lease_key(reader, "delete_tokens.parent_lease_key")?,
                    false => LeaseKey([0; 16]),
                },
                open_persistent_id: DurableFileId(match v1 {
                    true => reader.hyper("delete_tokens.open_persistent_id")?,
                    false => 0,
                }),
                has_nt_token: reader.pointer("delete_tokens.delete_nt_token")?,
                has_unix_token: reader.pointer("delete_tokens.delete_token")?,
            })
        })?;
        if marks.len() != announced as usize {
            let problem = Problem::unexpected(marks.len() as u64, "num_delete_tokens");
            return Err(reader.error_at(position, "delete_tokens", problem));
        }
        Ok(marks)
    }

    fn write_delete_marks(self, writer: &mut NdrWriter, marks: &[DeleteMark]) {
        let has_key = self.0.marks_have_lease_keys;
        writer.count(marks.len());
        writer.count(marks.len());
        for mark in marks {
            writer.align(if has_key { 8 } else { 4 });
            writer.u32(mark.name_hash);
            if has_key {
                write_lease_key(writer, mark.parent_lease_key);
            }
            if self.0.has_version_1 {
                writer.hyper(mark.open_persistent_id.0);
            }
            writer.pointer(mark.has_nt_token);
            writer.pointer(mark.has_unix_token);
        }
    }

    pub(super) fn read_share_mode_entry(
        self,
        reader: &mut NdrReader<'_>,
    ) -> Result<ShareModeEntry, RecordError> {
        let (v1, has_options) = (self.0.has_version_1, self.0.entry_has_private_options);
        let entry = ShareModeEntry {
            server_id: read_server_id(reader, "share_modes.pid")?,
            op_mid: reader.hyper("share_modes.op_mid")?,
            op_type: reader.u16("share_modes.op_type")?,
            client_guid: ClientGuid(reader.guid("share_modes.client_guid")?),
            create_guid: CreateGuid(if v1 { reader.guid("share_modes.create_guid")? } else { [0; 16] }),
            lease_key: read_lease_key(reader, "share_modes.lease_key")?,
            access_mask: AccessMask(reader.u32("share_modes.access_mask")?),
            share_access: ShareAccess(reader.u32("share_modes.share_access")?),
            private_options: if has_options { reader.u32("share_modes.private_options")? } else { 0 },
            time: read_unix_micros(reader)?,
            share_file_id: reader.udlong("share_modes.share_file_id")?,
            uid: reader.u32("share_modes.uid")?,
            flags: reader.u16("share_modes.flags")?,
            name_hash: reader.u32("share_modes.name_hash")?,
        };
        let position = reader.position();
        if !v1 && read_unix_micros(reader)? != entry.time {
            return Err(reader.error_at(position, "share_modes.time", Problem::SecondPass));
        }
        Ok(entry)
    }

    pub(super) fn write_share_mode_entry(self, writer: &mut NdrWriter, entry: &ShareModeEntry) {
        let v1 = self.0.has_version_1;
        write_server_id(writer, entry.server_id);
        writer.hyper(entry.op_mid);
        writer.u16(entry.op_type);
        writer.guid(&entry.client_guid.0);
        if v1 {
            writer.guid(&entry.create_guid.0);
        }
        write_lease_key(writer, entry.lease_key);
        writer.u32(entry.access_mask.0);
        writer.u32(entry.share_access.0);
        if self.0.entry_has_private_options {
            writer.u32(entry.private_options);
        }
        write_unix_micros(writer, entry.time);
        writer.udlong(entry.share_file_id);
        writer.u32(entry.uid);
        writer.u16(entry.flags);
        writer.u32(entry.name_hash);
        if !v1 {
            write_unix_micros(writer, entry.time);
        }
    }
}

impl BrlockEntry {
    /// Decodes the value of a record of `brlock.tdb`, or an empty value.
    ///
    /// # Errors
    ///
    /// [`RecordError`] if the value does not match `layout`.
    pub fn decode_all(layout: Layout, value: &[u8]) -> Result<Vec<Self>, RecordError> {
        let mut reader = NdrReader::new(Database::Brlock, value);
        if !layout.has_version_1 || value.is_empty() {
            return reader.items("lock_struct", LOCK_STRUCT_LEN, read_lock);
        }
        // The only big-endian number in all these records.
        let version = u32::from_be_bytes(reader.array("version")?);
        if version != Codec(layout).version() {
            return Err(reader.error_at(0, "version", Problem::unexpected(version, "version 1")));
        }
        let lock_len = LOCK_STRUCT_LEN + 1 + LOCK_STRUCT_PADDING;
        let locks = reader.items("lock_struct", lock_len, |reader| {
            let lock = read_lock(reader)?;
            let persistent = reader.bool8("persistent")?;
            // The compiler's padding, which need not be zero.
            reader.take("persistent", LOCK_STRUCT_PADDING)?;
            Ok(Self { persistent, ..lock })
        })?;
        if locks.is_empty() {
            let problem = Problem::Truncated { wanted: lock_len, left: 0 };
            return Err(reader.error_at(reader.position(), "lock_struct", problem));
        }
        Ok(locks)
    }

    /// The value of a record of `brlock.tdb`, byte for byte what smbd would store. Empty if there are no
    /// locks.
    #[must_use]
    pub fn encode_all(layout: Layout, locks: &[Self]) -> Vec<u8> {
        let mut writer = NdrWriter::default();
        for lock in locks {
            write_lock(&mut writer, lock);
            if layout.has_version_1 {
                writer.bool8(lock.persistent);
                writer.align(8);
            }
        }
        // Alignment counts from the first lock, not from the version.
        match layout.has_version_1 && !locks.is_empty() {
            true => [&Codec(layout).version().to_be_bytes()[..], &writer.into_bytes()].concat(),
            false => writer.into_bytes(),
        }
    }
}

/// Reads the content epoch and the flags. Version 1 stores them twice: before the inner structure, and inside
/// it.
fn read_summary(reader: &mut NdrReader<'_>) -> Result<(u64, u16), RecordError> {
    Ok((reader.hyper("unique_content_epoch")?, reader.u16("flags")?))
}

fn write_summary(writer: &mut NdrWriter, data: &ShareModeData) {
    writer.hyper(data.unique_content_epoch);
    writer.u16(data.flags);
}
