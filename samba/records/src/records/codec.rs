//! The fields of each record in their stored order, for decoding and for encoding.
//!
//! The records of `smbXsrv_open_global` and `smbXsrv_tcon_global` are structures that follow a header with a
//! version number. The blobs inside a `locking` record and inside the durable cookie are structures without
//! that header. All these structures are marshalled as NDR. Samba packs the rest of a `locking` record by
//! hand, without alignment. A `brlock` record is an array of C structures. [`Layout`] says which fields each
//! Samba version has.

use statedb::Millis;

use super::brlock::BrlockEntry;
use super::error::Problem;
use super::identity::ServerId;
use super::lease::LeaseRecord;
use super::locking::{DeleteMark, LockingRecord, ShareModeData, ShareModeEntry, ShareModes};
use super::ndr::{Field, Ndr, Result};
use super::open_global::{DurableCookie, OpenGlobal};
use super::parts::TIMES;
use super::tcon_global::TconGlobal;
use crate::Layout;

/// The beginning of every cookie of Samba's default VFS.
const COOKIE_MAGIC: [u8; 48] = *b"VFS_DEFAULT_DURABLE_COOKIE_MAGIC                ";

/// The stored length in bytes of a `Watcher`, the entry for a process that waits for a record to change.
pub(super) const WATCHER_LEN: usize = ServerId::LEN + size_of::<u64>();

/// The length in bytes of Samba's `struct lock_struct`, in version 0 of the record format and on a 64-bit
/// machine.
const LOCK_STRUCT_LEN: usize = 72;

/// Version 1 appends a flag byte to `struct lock_struct`. The compiler then adds this many bytes of padding,
/// to make the length a multiple of 8.
const LOCK_STRUCT_PADDING: usize = 7;

/// Decodes or encodes the version number that Samba stores in its structures.
fn version(ndr: &mut Ndr<'_>, field: Field) -> Result {
    let v1 = ndr.layout.has_version_1;
    ndr.constant(field, v1.into(), if v1 { "version 1" } else { "version 0" })
}

/// Decodes or encodes the versioned header that precedes every `smbXsrv_*_global` structure.
fn envelope(ndr: &mut Ndr<'_>, seqnum: &mut u32) -> Result {
    version(ndr, "version")?;
    ndr.u32("seqnum", seqnum)?;
    version(ndr, "info.level")?;
    if ndr.layout.has_version_1 {
        ndr.reference("info")?;
    } else {
        ndr.pointer_to_some("info")?;
    }
    ndr.align("info", 8)
}

pub(super) fn open_global(ndr: &mut Ndr<'_>, open: &mut OpenGlobal) -> Result {
    envelope(ndr, &mut open.seqnum)?;
    if ndr.layout.open_has_db_rec {
        ndr.db_rec()?;
    }
    ndr.server_id("server_id", &mut open.server_id)?;
    if ndr.layout.open_has_create_action {
        ndr.hyper("session_global_id", &mut open.session_global_id)?;
        ndr.u32("tcon_global_id", &mut open.tcon_global_id)?;
    }
    ndr.u32("open_global_id", &mut open.open_global_id)?;
    ndr.hyper("open_persistent_id", &mut open.open_persistent_id.0)?;
    ndr.hyper("open_volatile_id", &mut open.open_volatile_id)?;
    if ndr.layout.has_version_1 {
        ndr.file_key("file_id", &mut open.file)?;
        ndr.u32("name_hash", &mut open.name_hash)?;
    }
    ndr.sid("open_owner", &mut open.open_owner)?;
    ndr.udlong("open_time", &mut open.open_time.0)?;
    ndr.guid("create_guid", &mut open.create_guid.0)?;
    ndr.guid("client_guid", &mut open.client_guid.0)?;
    ndr.guid("app_instance_id", &mut open.app_instance_id)?;
    if ndr.layout.has_version_1 {
        ndr.hyper("app_instance_vhigh", &mut open.app_instance_version.high)?;
        ndr.hyper("app_instance_vlow", &mut open.app_instance_version.low)?;
    }
    if ndr.layout.open_has_create_action {
        ndr.u32("create_action", &mut open.create_action)?;
    }
    ndr.udlong("disconnect_time", &mut open.disconnect_time.0)?;
    let mut timeout_ms = u32::try_from(open.durable_timeout.0).unwrap_or(u32::MAX);
    ndr.u32("durable_timeout_msec", &mut timeout_ms)?;
    open.durable_timeout = Millis(timeout_ms.into());
    ndr.bool8("durable", &mut open.durable)?;
    if ndr.layout.has_version_1 {
        ndr.bool8("persistent", &mut open.persistent)?;
    }
    ndr.blob("backend_cookie", &mut open.backend_cookie, cookie)?;
    ndr.u16("channel_sequence", &mut open.channel_sequence)?;
    ndr.hyper("channel_generation", &mut open.channel_generation)?;
    open.lock_sequence_array = ndr.array("lock_sequence_array", open.lock_sequence_array)?;
    ndr.end("lock_sequence_array")
}

fn cookie(ndr: &mut Ndr<'_>, cookie: &mut DurableCookie) -> Result {
    let position = ndr.position();
    let magic = ndr.array("backend_cookie.magic", COOKIE_MAGIC)?;
    ndr.check(magic == COOKIE_MAGIC, position, "backend_cookie.magic", Problem::ForeignCookie)?;
    version(ndr, "backend_cookie.version")?;
    ndr.bool8("backend_cookie.allow_reconnect", &mut cookie.allow_reconnect)?;
    ndr.file_key("backend_cookie.id", &mut cookie.file)?;
    ndr.pointer_to_some("backend_cookie.servicepath")?;
    ndr.pointer_to_some("backend_cookie.base_name")?;
    ndr.hyper("backend_cookie.initial_allocation_size", &mut cookie.initial_allocation_size)?;
    ndr.hyper("backend_cookie.position_information", &mut cookie.position)?;
    if ndr.layout.delays_write_time {
        ndr.bool8("backend_cookie.update_write_time_triggered", &mut cookie.update_write_time_triggered)?;
        ndr.bool8("backend_cookie.update_write_time_on_close", &mut cookie.update_write_time_on_close)?;
    }
    ndr.bool8("backend_cookie.write_time_forced", &mut cookie.write_time_forced)?;
    if ndr.layout.delays_write_time {
        ndr.udlong("backend_cookie.close_write_time", &mut cookie.close_write_time.0)?;
    }
    if ndr.layout.has_version_1 {
        ndr.bool8("backend_cookie.initial_delete_on_close", &mut cookie.initial_delete_on_close)?;
    }
    ndr.stat(&mut cookie.stat)?;
    ndr.string("backend_cookie.servicepath", &mut cookie.service_path)?;
    ndr.string("backend_cookie.base_name", &mut cookie.base_name)?;
    if !ndr.layout.has_version_1 {
        for (field, time) in TIMES.into_iter().zip(cookie.stat.times()) {
            ndr.align(field, 8)?;
            ndr.repeated(field, time, |ndr, time| ndr.unix_nanos(field, time))?;
        }
    }
    Ok(())
}

pub(super) fn tcon_global(ndr: &mut Ndr<'_>, tcon: &mut TconGlobal) -> Result {
    envelope(ndr, &mut tcon.seqnum)?;
    ndr.db_rec()?;
    ndr.u32("tcon_global_id", &mut tcon.tcon_global_id)?;
    ndr.u32("tcon_wire_id", &mut tcon.tcon_wire_id)?;
    ndr.server_id("server_id", &mut tcon.server_id)?;
    ndr.udlong("creation_time", &mut tcon.creation_time.0)?;
    ndr.string("share_name", &mut tcon.share_name)?;
    ndr.u8("encryption_flags", &mut tcon.encryption_flags)?;
    ndr.u32("session_global_id", &mut tcon.session_global_id)?;
    ndr.u8("signing_flags", &mut tcon.signing_flags)?;
    ndr.end("signing_flags")
}

pub(super) fn lease(ndr: &mut Ndr<'_>, lease: &mut LeaseRecord) -> Result {
    /// The length of one entry in `files`: a file id and three pointers.
    const LEASE_FILE_LEN: usize = 36;

    ndr.u32("current_state", &mut lease.current_state.0)?;
    ndr.bool8("breaking", &mut lease.breaking)?;
    ndr.u32("breaking_to_requested", &mut lease.breaking_to_requested.0)?;
    ndr.u32("breaking_to_required", &mut lease.breaking_to_required.0)?;
    ndr.u16("lease_version", &mut lease.lease_version)?;
    ndr.u16("epoch", &mut lease.epoch.0)?;
    ndr.counted("files", &mut lease.files, LEASE_FILE_LEN, |ndr, file| {
        ndr.file_key("files.id", &mut file.file)?;
        ndr.string_pointer("files.servicepath", &mut file.service_path)?;
        ndr.string_pointer("files.base_name", &mut file.base_name)?;
        ndr.string_pointer("files.stream_name", &mut file.stream_name)
    })?;
    for file in &mut lease.files {
        ndr.string_if_some("files.servicepath", &mut file.service_path)?;
        ndr.string_if_some("files.base_name", &mut file.base_name)?;
        ndr.string_if_some("files.stream_name", &mut file.stream_name)?;
    }
    ndr.end("files")
}

pub(super) fn locking(ndr: &mut Ndr<'_>, record: &mut LockingRecord) -> Result {
    if ndr.remaining() == 0 && *record == LockingRecord::default() {
        return Ok(());
    }
    ndr.counted("num_watchers", &mut record.watchers, WATCHER_LEN, |ndr, watcher| {
        ndr.packed_server_id("watchers", &mut watcher.server_id)?;
        ndr.udlong("watchers", &mut watcher.instance)
    })?;
    // A record that consists only of watchers is valid, and ends here. It must have at least one watcher,
    // because smbd deletes a record that has neither watchers nor a lock.
    if ndr.remaining() == 0 && record.lock.is_none() && !record.watchers.is_empty() {
        return Ok(());
    }
    let lock = record.lock.get_or_insert_default();
    ndr.packed_server_id("exclusive", &mut lock.exclusive)?;
    ndr.udlong("unique_lock_epoch", &mut lock.lock_epoch)?;
    ndr.udlong("unique_data_epoch", &mut lock.data_epoch)?;
    ndr.counted("num_shared", &mut lock.shared, ServerId::LEN, |ndr, id| ndr.packed_server_id("shared", id))?;
    if ndr.remaining() == 0 && lock.share_modes.is_none() {
        return Ok(());
    }
    share_modes(ndr, lock.share_modes.get_or_insert_default())
}

/// Decodes or encodes the last part of a `locking.tdb` record: the per-file data, followed by one entry for
/// each open.
pub(super) fn share_modes(ndr: &mut Ndr<'_>, modes: &mut ShareModes) -> Result {
    ndr.blob("share_mode_data", &mut modes.data, share_mode_data)?;
    ndr.items("share_modes", &mut modes.entries, ndr.layout.share_mode_entry_len.into(), share_mode_entry)
}

fn share_mode_data(ndr: &mut Ndr<'_>, data: &mut ShareModeData) -> Result {
    if ndr.layout.has_version_1 {
        version(ndr, "version")?;
    }
    ndr.hyper("unique_content_epoch", &mut data.unique_content_epoch)?;
    ndr.u16("flags", &mut data.flags)?;
    if ndr.layout.has_version_1 {
        version(ndr, "data.level")?;
        ndr.reference("data")?;
        ndr.align("data", 8)?;
        let summary = (data.unique_content_epoch, data.flags);
        ndr.repeated("data.unique_content_epoch", summary, |ndr, (epoch, flags)| {
            ndr.hyper("unique_content_epoch", epoch)?;
            ndr.u16("flags", flags)
        })?;
    }
    ndr.string_pointer("servicepath", &mut data.service_path)?;
    ndr.string_pointer("base_name", &mut data.base_name)?;
    ndr.string_pointer("stream_name", &mut data.stream_name)?;
    if ndr.layout.has_version_1 {
        ndr.u32("num_persistent", &mut data.num_persistent)?;
    }
    delete_marks(ndr, &mut data.delete_tokens.marks)?;
    if ndr.layout.delays_write_time {
        ndr.udlong("old_write_time", &mut data.old_write_time.0)?;
        ndr.udlong("changed_write_time", &mut data.changed_write_time.0)?;
    }
    ndr.file_key("id", &mut data.file)?;
    ndr.string_if_some("servicepath", &mut data.service_path)?;
    ndr.string_if_some("base_name", &mut data.base_name)?;
    ndr.string_if_some("stream_name", &mut data.stream_name)?;
    if !data.delete_tokens.marks.is_empty() {
        ndr.rest("delete_tokens", &mut data.delete_tokens.security_tokens)?;
    }
    Ok(())
}

/// Decodes or encodes the delete-on-close marks, without their security tokens. Samba stores the number of
/// marks twice before the array.
fn delete_marks(ndr: &mut Ndr<'_>, marks: &mut Vec<DeleteMark>) -> Result {
    let layout = ndr.layout;
    // A mark has three 32-bit numbers and, depending on the layout, a lease key and a persistent id.
    let mark_len =
        12 + 16 * usize::from(layout.marks_have_lease_keys) + 8 * usize::from(layout.has_version_1);
    let announced = ndr.count("num_delete_tokens", marks.len())?;
    let position = ndr.position();
    ndr.counted("delete_tokens", marks, mark_len, |ndr, mark| {
        ndr.align("delete_tokens", if ndr.layout.marks_have_lease_keys { 8 } else { 4 })?;
        ndr.u32("delete_tokens.name_hash", &mut mark.name_hash)?;
        if ndr.layout.marks_have_lease_keys {
            ndr.lease_key("delete_tokens.parent_lease_key", &mut mark.parent_lease_key)?;
        }
        if ndr.layout.has_version_1 {
            ndr.hyper("delete_tokens.open_persistent_id", &mut mark.open_persistent_id.0)?;
        }
        ndr.pointer("delete_tokens.delete_nt_token", &mut mark.has_nt_token)?;
        ndr.pointer("delete_tokens.delete_token", &mut mark.has_unix_token)
    })?;
    let problem = Problem::unexpected(marks.len() as u64, "num_delete_tokens");
    ndr.check(marks.len() == announced, position, "delete_tokens", problem)
}

fn share_mode_entry(ndr: &mut Ndr<'_>, entry: &mut ShareModeEntry) -> Result {
    ndr.server_id("share_modes.pid", &mut entry.server_id)?;
    ndr.hyper("share_modes.op_mid", &mut entry.op_mid)?;
    ndr.u16("share_modes.op_type", &mut entry.op_type)?;
    ndr.guid("share_modes.client_guid", &mut entry.client_guid.0)?;
    if ndr.layout.has_version_1 {
        ndr.guid("share_modes.create_guid", &mut entry.create_guid.0)?;
    }
    ndr.lease_key("share_modes.lease_key", &mut entry.lease_key)?;
    ndr.u32("share_modes.access_mask", &mut entry.access_mask.0)?;
    ndr.u32("share_modes.share_access", &mut entry.share_access.0)?;
    if ndr.layout.entry_has_private_options {
        ndr.u32("share_modes.private_options", &mut entry.private_options)?;
    }
    ndr.unix_micros("share_modes.time", &mut entry.time)?;
    ndr.udlong("share_modes.share_file_id", &mut entry.share_file_id)?;
    ndr.u32("share_modes.uid", &mut entry.uid)?;
    ndr.u16("share_modes.flags", &mut entry.flags)?;
    ndr.u32("share_modes.name_hash", &mut entry.name_hash)?;
    if !ndr.layout.has_version_1 {
        ndr.repeated("share_modes.time", entry.time, |ndr, time| ndr.unix_micros("share_modes.time", time))?;
    }
    Ok(())
}

impl BrlockEntry {
    /// The length in bytes of one lock in a record of `brlock.tdb`. The first eight bytes of a lock hold
    /// [`Self::smblctx`].
    #[must_use]
    pub fn encoded_len(layout: Layout) -> usize {
        LOCK_STRUCT_LEN + if layout.has_version_1 { 1 + LOCK_STRUCT_PADDING } else { 0 }
    }
}

pub(super) fn brlock(ndr: &mut Ndr<'_>, locks: &mut Vec<BrlockEntry>) -> Result {
    if ndr.remaining() == 0 && locks.is_empty() {
        return Ok(());
    }
    let lock_len = BrlockEntry::encoded_len(ndr.layout);
    if ndr.layout.has_version_1 {
        // Unlike the other numbers in Samba's records, this version number is stored in big-endian order.
        let version = u32::from_be_bytes(ndr.array("version", 1_u32.to_be_bytes())?);
        ndr.check(version == 1, 0, "version", Problem::unexpected(version, "version 1"))?;
        ndr.check_room(ndr.position(), "lock_struct", lock_len)?;
    }
    ndr.items("lock_struct", locks, lock_len, lock_struct)
}

/// Decodes or encodes one byte-range lock (Samba's `struct lock_struct`). The calls to `array` skip the C
/// compiler's padding, which need not be zero.
fn lock_struct(ndr: &mut Ndr<'_>, lock: &mut BrlockEntry) -> Result {
    ndr.hyper("context.smblctx", &mut lock.smblctx)?;
    ndr.u32("context.tid", &mut lock.tid)?;
    ndr.array("context.pid", [0; 4])?;
    ndr.server_id("context.pid", &mut lock.server_id)?;
    ndr.hyper("start", &mut lock.start)?;
    ndr.hyper("size", &mut lock.size)?;
    ndr.hyper("fnum", &mut lock.fnum)?;
    ndr.either("lock_type", &mut lock.exclusive, [0, 1], "READ_LOCK or WRITE_LOCK")?;
    ndr.either("lock_flav", &mut lock.posix, [0, 1], "WINDOWS_LOCK or POSIX_LOCK")?;
    if ndr.layout.has_version_1 {
        ndr.bool8("persistent", &mut lock.persistent)?;
        ndr.array("persistent", [0; LOCK_STRUCT_PADDING])?;
    }
    Ok(())
}
