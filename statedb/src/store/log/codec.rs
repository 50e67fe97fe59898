//! The encodings of positions, votes and payloads in the write-ahead log.
//!
//! Every encoding begins with its own tag letter and contains a crc32, and the decoders check each length
//! before they use it. So a damaged byte makes a checksum or tag check fail before the decoder can reach the
//! end of the file. That holds even if the damage changes the type of a record. An unexpected end of file
//! therefore always means an incomplete write, and never damage. `log.rs` explains why that matters.

use std::io;
use std::sync::Arc;

use raft_log::codeq::{Decode, Encode};

use super::super::format::{self, Kind};
use super::{LogId, PAYLOAD_LEN_MAX, Sync, Vote};

/// The types that `raft-log` stores.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct WalTypes;

impl raft_log::Types for WalTypes {
    type LogId = LogId;
    type LogPayload = Payload;
    type Vote = Vote;
    type Callback = Sync;
    type UserData = StoreHeader;

    fn log_index(position: &LogId) -> u64 {
        position.index
    }

    fn payload_size(payload: &Payload) -> u64 {
        payload.0.len() as u64
    }
}

/// The payload of an entry.
#[derive(Clone, Debug)]
pub(super) struct Payload(pub(super) Arc<[u8]>);

/// The format of a log directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StoreHeader {
    /// The format version of the whole directory.
    pub(super) version: u32,
}

/// Writes a tag letter, the fields, and a crc32 that covers both.
fn encode_checked<W: io::Write>(mut writer: W, letter: u8, fields: &[&[u8]]) -> io::Result<usize> {
    let mut hasher = crc32fast::Hasher::new();
    writer.write_all(&[letter])?;
    hasher.update(&[letter]);
    let mut len = 1;
    for field in fields {
        writer.write_all(field)?;
        hasher.update(field);
        len += field.len();
    }
    let checksum = hasher.finalize().to_le_bytes();
    writer.write_all(&checksum)?;
    Ok(len + checksum.len())
}

/// Reads a value that `encode_checked` wrote: a tag letter, `N` bytes of fields and a crc32. Returns the
/// fields. The tag is checked before anything else is read.
fn decode_checked<const N: usize, R: io::Read>(mut reader: R, letter: u8) -> io::Result<[u8; N]> {
    let mut found = [0];
    reader.read_exact(&mut found)?;
    if found[0] != letter {
        return Err(invalid(format!("the value begins with byte {:02x} instead of {letter:02x}", found[0])));
    }
    let mut fields = [0; N];
    reader.read_exact(&mut fields)?;
    let mut checksum = [0; 4];
    reader.read_exact(&mut checksum)?;
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&[letter]);
    hasher.update(&fields);
    let stored = u32::from_le_bytes(checksum);
    let computed = hasher.finalize();
    if stored == computed {
        Ok(fields)
    } else {
        Err(invalid(format!("checksum {stored:08x} stored, {computed:08x} computed")))
    }
}

fn invalid(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

/// Reads the little-endian `u64` at `offset`.
fn u64_at(fields: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(fields[offset..offset + 8].try_into().expect("the slice has eight bytes"))
}

impl Encode for LogId {
    fn encode<W: io::Write>(&self, writer: W) -> io::Result<usize> {
        encode_checked(writer, b'L', &[&self.term.to_le_bytes(), &self.index.to_le_bytes()])
    }
}

impl Decode for LogId {
    fn decode<R: io::Read>(reader: R) -> io::Result<Self> {
        let fields: [u8; 16] = decode_checked(reader, b'L')?;
        Ok(Self { term: u64_at(&fields, 0), index: u64_at(&fields, 8) })
    }
}

impl Encode for Vote {
    fn encode<W: io::Write>(&self, writer: W) -> io::Result<usize> {
        let committed = [u8::from(self.committed)];
        encode_checked(writer, b'V', &[&self.term.to_le_bytes(), &self.voted_for.to_le_bytes(), &committed])
    }
}

impl Decode for Vote {
    fn decode<R: io::Read>(reader: R) -> io::Result<Self> {
        let fields: [u8; 17] = decode_checked(reader, b'V')?;
        let committed = match fields[16] {
            0 => false,
            1 => true,
            other => {
                return Err(invalid(format!("{other} instead of 0 or 1 for whether a vote is committed")));
            }
        };
        Ok(Self { term: u64_at(&fields, 0), voted_for: u64_at(&fields, 8), committed })
    }
}

impl Encode for StoreHeader {
    fn encode<W: io::Write>(&self, writer: W) -> io::Result<usize> {
        encode_checked(writer, b'H', &[&self.version.to_le_bytes()])
    }
}

impl Decode for StoreHeader {
    fn decode<R: io::Read>(reader: R) -> io::Result<Self> {
        let fields: [u8; 4] = decode_checked(reader, b'H')?;
        Ok(Self { version: u32::from_le_bytes(fields) })
    }
}

impl Encode for Payload {
    /// Writes the length and a crc32 of the length, followed by the payload in a [`format`](mod@format)
    /// frame.
    ///
    /// Damage can make the decoder expect a payload in a record that has none. Even then it must not reach
    /// the end of the file, which would be mistaken for an incomplete write. So the length and its crc32 take
    /// eight bytes, exactly as many as the checksum that `raft-log` appends to every record. The decoder
    /// reads that checksum in their place, and reports a bad crc32.
    fn encode<W: io::Write>(&self, mut writer: W) -> io::Result<usize> {
        let framed = format::seal(Kind::LogEntry, &[], &self.0);
        let len = u32::try_from(framed.len()).map_err(|_| invalid(format!("{} bytes", framed.len())))?;
        let len = len.to_le_bytes();
        writer.write_all(&len)?;
        writer.write_all(&crc32fast::hash(&len).to_le_bytes())?;
        writer.write_all(&framed)?;
        Ok(len.len() + 4 + framed.len())
    }
}

impl Decode for Payload {
    fn decode<R: io::Read>(mut reader: R) -> io::Result<Self> {
        let mut header = [0; 8];
        reader.read_exact(&mut header)?;
        let [l0, l1, l2, l3, c0, c1, c2, c3] = header;
        let len = [l0, l1, l2, l3];
        if crc32fast::hash(&len) != u32::from_le_bytes([c0, c1, c2, c3]) {
            return Err(invalid(format!("length {len:02x?} with checksum {:02x?}", &header[4..])));
        }
        let len = u32::from_le_bytes(len) as usize;
        if len > PAYLOAD_LEN_MAX + format::HEADER_LEN {
            return Err(invalid(format!("a payload of {len} bytes, more than is ever written")));
        }
        let mut framed = vec![0; len];
        reader.read_exact(&mut framed)?;
        let payload = format::open(Kind::LogEntry, &[], &framed).map_err(invalid)?;
        Ok(Self(payload.into()))
    }
}
