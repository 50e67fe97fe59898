//! The parts of a layout that differ between versions.

use super::brlock::BrlockEntry;
use super::error::{Problem, RecordError};
use super::lease::LeaseRecord;
use super::locking::{DeleteMark, ShareModeData, ShareModeEntry};
use super::ndr::{NdrReader, NdrWriter};
use super::open_global::OpenGlobal;
use super::parts::read_counted;
use super::version_0;

/// A layout. It implements the structures that differ between versions; the others are common. The default
/// methods are for the versions before 4.25, in which Samba did not number its structures.
///
/// `smbXsrv_open_global` and `smbXsrv_tcon_global` are structures in an envelope with the version. `leases`
/// and the blobs inside `locking` and inside the durable cookie are plain structures. All of them are
/// marshalled as NDR. The rest of `locking` is packed by hand without alignment, and `brlock` is an array of
/// C structures.
pub(super) trait Codec {
    /// Reads the envelope of an `smbXsrv_*_global` structure, and returns its sequence number.
    fn read_envelope(&self, reader: &mut NdrReader<'_>) -> Result<u32, RecordError> {
        version_0::read_envelope(reader)
    }

    /// Writes the envelope of an `smbXsrv_*_global` structure.
    fn write_envelope(&self, writer: &mut NdrWriter, seqnum: u32) {
        version_0::write_envelope(writer, seqnum);
    }

    /// Reads the structure of an open.
    fn read_open(&self, reader: &mut NdrReader<'_>, seqnum: u32) -> Result<OpenGlobal, RecordError> {
        version_0::read_open(reader, seqnum)
    }

    /// Writes the structure of an open.
    fn write_open(&self, writer: &mut NdrWriter, open: &OpenGlobal) {
        version_0::write_open(writer, open);
    }

    /// Reads the data that the opens of a file share.
    fn read_share_mode_data(&self, reader: &mut NdrReader<'_>) -> Result<ShareModeData, RecordError> {
        version_0::read_share_mode_data(reader, |reader| self.read_delete_marks(reader))
    }

    /// Writes the data that the opens of a file share.
    fn write_share_mode_data(&self, writer: &mut NdrWriter, data: &ShareModeData) {
        version_0::write_share_mode_data(writer, data, |writer, marks| {
            self.write_delete_marks(writer, marks)
        });
    }

    /// The length of an open's entry among the share modes.
    fn share_mode_entry_len(&self) -> usize {
        version_0::SHARE_MODE_ENTRY_LEN
    }

    /// Reads an open's entry among the share modes.
    fn read_share_mode_entry(&self, reader: &mut NdrReader<'_>) -> Result<ShareModeEntry, RecordError> {
        version_0::read_share_mode_entry(reader)
    }

    /// Writes an open's entry among the share modes.
    fn write_share_mode_entry(&self, writer: &mut NdrWriter, entry: &ShareModeEntry) {
        version_0::write_share_mode_entry(writer, entry);
    }

    /// Decodes a record of `brlock.tdb`, or an empty value.
    fn decode_brlocks(&self, value: &[u8]) -> Result<Vec<BrlockEntry>, RecordError> {
        version_0::decode_brlocks(value)
    }

    /// Encodes a record of `brlock.tdb`. The value is empty if there is no lock.
    fn encode_brlocks(&self, locks: &[BrlockEntry]) -> Vec<u8> {
        version_0::encode_brlocks(locks)
    }

    /// Decodes a record of `leases.tdb`.
    fn decode_lease(&self, value: &[u8]) -> Result<LeaseRecord, RecordError> {
        version_0::decode_lease(value)
    }

    /// Encodes a record of `leases.tdb`.
    fn encode_lease(&self, lease: &LeaseRecord) -> Vec<u8> {
        version_0::encode_lease(lease)
    }

    /// The least length of a mark for deletion.
    fn delete_mark_len(&self) -> usize {
        version_0::DELETE_MARK_LEN
    }

    /// Reads a mark for deletion without its tokens.
    fn read_delete_mark(&self, reader: &mut NdrReader<'_>) -> Result<DeleteMark, RecordError> {
        version_0::read_delete_mark(reader)
    }

    /// Writes a mark for deletion without its tokens.
    fn write_delete_mark(&self, writer: &mut NdrWriter, mark: &DeleteMark) {
        version_0::write_delete_mark(writer, mark);
    }

    /// Reads the marks for deletion. Their number precedes them twice.
    fn read_delete_marks(&self, reader: &mut NdrReader<'_>) -> Result<Vec<DeleteMark>, RecordError> {
        let announced = reader.u32("num_delete_tokens")?;
        let position = reader.position();
        let marks = read_counted(reader, "delete_tokens", self.delete_mark_len(), |reader| {
            self.read_delete_mark(reader)
        })?;
        if marks.len() != announced as usize {
            let problem = Problem::unexpected(marks.len() as u64, "num_delete_tokens");
            return Err(reader.error_at(position, "delete_tokens", problem));
        }
        Ok(marks)
    }

    /// Writes the marks for deletion.
    fn write_delete_marks(&self, writer: &mut NdrWriter, marks: &[DeleteMark]) {
        writer.count(marks.len());
        writer.count(marks.len());
        for mark in marks {
            self.write_delete_mark(writer, mark);
        }
    }
}
