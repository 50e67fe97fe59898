//! The layout of Samba 4.17, derived from records of Debian's 4.17.12. An open begins with a field `db_rec`.

use super::codec::Codec;
use super::error::RecordError;
use super::ndr::{NdrReader, NdrWriter};
use super::open_global::OpenGlobal;
use super::parts::{read_db_rec, write_db_rec};
use super::v4_19::V4_19;

/// The layout of Samba 4.17.
pub(super) struct V4_17;

impl Codec for V4_17 {
    fn read_open(&self, reader: &mut NdrReader<'_>, seqnum: u32) -> Result<OpenGlobal, RecordError> {
        read_db_rec(reader)?;
        V4_19.read_open(reader, seqnum)
    }

    fn write_open(&self, writer: &mut NdrWriter, open: &OpenGlobal) {
        write_db_rec(writer);
        V4_19.write_open(writer, open);
    }
}
