//! The frame around every stored value: magic, kind, format version, length, crc32.
//!
//! ```text
//!  0   2  magic "HF"
//!  2   1  kind: what the payload is
//!  3   1  format version of that kind
//!  4   4  length of the payload, little endian
//!  8   4  crc32 over bytes 0 to 7, the context and the payload, little endian
//! 12   …  payload
//! ```
//!
//! The *context* is the key under which the value is stored. The frame does not contain the context, but the
//! checksum covers it. So if an intact frame turns up under the wrong key, it is reported as damaged.

/// The first bytes of every frame.
const MAGIC: [u8; 2] = *b"HF";

/// The position of the length of the payload.
const LEN_OFFSET: usize = 4;

/// The position of the checksum, which covers everything before it.
const CHECKSUM_OFFSET: usize = 8;

/// How many bytes a frame adds to its payload.
pub const HEADER_LEN: usize = CHECKSUM_OFFSET + 4;

/// The format version that this release writes, for every kind of value.
pub const FORMAT_VERSION: u8 = 1;

/// What a framed payload is. The numbers are on disk and never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// The payload of a Raft log entry.
    LogEntry = 1,
    /// A record of the applied state.
    AppliedRecord = 2,
    /// The meta record of the applied state: the log position, and the number and digest of its records.
    AppliedMeta = 3,
    /// The newest vote of a node of release 0.4.0 (see `migration`).
    Vote = 5,
    /// The data that a node stores for elections, other than its vote.
    Election = 6,
    /// A change to the Raft log, as release 0.4.0 kept it on tmpfs (see `migration`).
    TailChange = 7,
}

/// Wraps `payload` in a checksummed frame. `context` is the key under which the frame will be stored, and is
/// covered by the checksum.
///
/// # Panics
///
/// If the payload is longer than 4 GiB. The size limits of stored values rule that out.
#[must_use]
pub fn seal(kind: Kind, context: &[u8], payload: &[u8]) -> Vec<u8> {
    let len = u32::try_from(payload.len()).expect("stored values are limited to far less than 4 GiB");
    let mut framed = Vec::with_capacity(HEADER_LEN + payload.len());
    framed.extend_from_slice(&MAGIC);
    framed.extend_from_slice(&[kind as u8, FORMAT_VERSION]);
    framed.extend_from_slice(&len.to_le_bytes());
    let checksum = checksum(&framed, context, payload);
    framed.extend_from_slice(&checksum.to_le_bytes());
    framed.extend_from_slice(payload);
    framed
}

/// Checks a frame, and returns its payload.
///
/// # Errors
///
/// A description of the problem if the frame is damaged, or has the wrong kind or format version.
pub fn open<'a>(kind: Kind, context: &[u8], framed: &'a [u8]) -> Result<&'a [u8], String> {
    let Some((header, payload)) = framed.split_first_chunk::<HEADER_LEN>() else {
        return Err(format!("only {} bytes, too short for the {HEADER_LEN}-byte header", framed.len()));
    };
    let [m0, m1, found_kind, version, l0, l1, l2, l3, c0, c1, c2, c3] = *header;
    if [m0, m1] != MAGIC {
        return Err(format!("magic {:02x?} instead of {MAGIC:02x?}", [m0, m1]));
    }
    // The checksum is checked before kind and version, so that a damaged byte there is reported as damage.
    let stored = u32::from_le_bytes([c0, c1, c2, c3]);
    let computed = checksum(&header[..CHECKSUM_OFFSET], context, payload);
    if stored != computed {
        return Err(format!("checksum mismatch: stored {stored:08x}, computed {computed:08x}"));
    }
    if version != FORMAT_VERSION {
        return Err(format!("format version {version}, this release knows {FORMAT_VERSION}"));
    }
    if found_kind != kind as u8 {
        return Err(format!("a value of kind {found_kind} instead of {} ({kind:?})", kind as u8));
    }
    let stated = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
    if stated != payload.len() {
        return Err(format!("the payload has {} bytes, but the header says {stated}", payload.len()));
    }
    Ok(payload)
}

/// Splits off the first of several frames, using the length in its header.
pub(super) fn split_first(frames: &[u8]) -> Option<(&[u8], &[u8])> {
    let len = frames.get(LEN_OFFSET..CHECKSUM_OFFSET)?.try_into().ok()?;
    frames.split_at_checked(HEADER_LEN + u32::from_le_bytes(len) as usize)
}

/// The checksum in a frame; `None` if there are too few bytes for one.
pub(super) fn stored_checksum(framed: &[u8]) -> Option<u32> {
    let bytes = framed.get(CHECKSUM_OFFSET..HEADER_LEN)?;
    Some(u32::from_le_bytes(bytes.try_into().ok()?))
}

fn checksum(header: &[u8], context: &[u8], payload: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(header);
    hasher.update(context);
    hasher.update(payload);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_one_byte_damage_is_noticed() {
        let framed = seal(Kind::AppliedRecord, b"key", b"some payload");
        assert_eq!(open(Kind::AppliedRecord, b"key", &framed), Ok(&b"some payload"[..]));
        for position in 0..framed.len() {
            for damage in 1..=u8::MAX {
                let mut damaged = framed.clone();
                damaged[position] ^= damage;
                assert!(
                    open(Kind::AppliedRecord, b"key", &damaged).is_err(),
                    "byte {position} ^ {damage:02x}"
                );
            }
        }
    }

    #[test]
    fn a_truncated_frame_is_always_refused() {
        let framed = seal(Kind::LogEntry, b"", b"some payload");
        for len in 0..framed.len() {
            assert!(open(Kind::LogEntry, b"", &framed[..len]).is_err(), "{len} bytes");
        }
    }

    #[test]
    fn a_value_under_another_key_or_of_another_kind_is_noticed() {
        let framed = seal(Kind::AppliedRecord, b"key", b"payload");
        assert!(open(Kind::AppliedRecord, b"kex", &framed).unwrap_err().starts_with("checksum mismatch"));
        assert!(open(Kind::LogEntry, b"key", &framed).unwrap_err().starts_with("a value of kind 2 "));
    }
}
