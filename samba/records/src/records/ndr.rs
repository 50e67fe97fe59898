//! Samba's marshalling (NDR, little endian, every scalar aligned to its own size), as far as these databases
//! use it.
//!
//! Each structure is described by one function, which serves for both decoding and encoding. It passes the
//! fields to [`Ndr`] in their stored order. Decoding fills them in, and encoding appends them to the output.
//!
//! Decoding is strict: padding must be zero, referent ids must be those of Samba's marshaller, and lengths
//! must agree with each other. So a valid value is encoded to the same bytes again, and most corruption is
//! reported at the offset where it occurs. Encoding never fails.

use std::ffi::CStr;

use shim_protocol::{Database, Layout};

use super::error::{Problem, RecordError};

/// NDR stores each non-null unique pointer as a number, its referent id. This is the id of the first pointer
/// in a blob, and each further id is 4 higher.
const FIRST_REFERENT: u32 = 0x0002_0000;

/// The distance between two referent ids.
const REFERENT_STEP: u32 = 4;

/// The value of a reference pointer, which is never null and has no referent id.
const REFERENCE: u32 = 0xAEF1_AEF1;

pub(super) type Result<T = ()> = std::result::Result<T, RecordError>;

/// The name of a field in Samba's interface definition, for errors.
pub(super) type Field = &'static str;

/// A function that decodes or encodes a `T` by passing each of its fields to [`Ndr`] in the stored order.
type Describe<T> = fn(&mut Ndr<'_>, &mut T) -> Result;

/// Decodes a whole value. Fields that the layout does not have keep their defaults.
pub(super) fn decode<T: Default>(
    record: Database,
    layout: Layout,
    value: &[u8],
    describe: Describe<T>,
) -> Result<T> {
    let direction = Direction::Decode { record, value };
    let mut decoded = T::default();
    describe(&mut Ndr { layout, direction, position: 0, blob: Blob::at(0, value.len()) }, &mut decoded)?;
    Ok(decoded)
}

/// Encodes a whole value.
pub(super) fn encode<T>(layout: Layout, mut structure: T, describe: Describe<T>) -> Vec<u8> {
    let mut output = Vec::new();
    let mut ndr =
        Ndr { layout, direction: Direction::Encode(&mut output), position: 0, blob: Blob::at(0, 0) };
    describe(&mut ndr, &mut structure).expect("only decoding checks anything");
    output
}

/// Decodes or encodes the value of one record.
pub(super) struct Ndr<'a> {
    pub(super) layout: Layout,
    direction: Direction<'a>,
    position: usize,
    blob: Blob,
}

enum Direction<'a> {
    Decode { record: Database, value: &'a [u8] },
    Encode(&'a mut Vec<u8>),
}

/// A part of a record's value that Samba marshals separately. Alignment is relative to the start of the blob,
/// and the numbering of referent ids starts again in each blob.
struct Blob {
    start: usize,
    /// The offset at which the blob ends. Only decoding uses it.
    end: usize,
    next_referent: u32,
}

impl Blob {
    fn at(start: usize, length: usize) -> Self {
        Self { start, end: start + length, next_referent: FIRST_REFERENT }
    }
}

/// Defines a method for each kind of integer.
macro_rules! integers {
    ($($name:ident: $type:ty, aligned to $alignment:literal;)+) => {$(
        pub(super) fn $name(&mut self, field: Field, value: &mut $type) -> Result {
            self.align(field, $alignment)?;
            *value = <$type>::from_le_bytes(self.array(field, value.to_le_bytes())?);
            Ok(())
        }
    )+};
}

impl<'a> Ndr<'a> {
    integers! {
        u8: u8, aligned to 1;
        u16: u16, aligned to 2;
        u32: u32, aligned to 4;
        udlong: u64, aligned to 4;
        hyper: u64, aligned to 8;
        signed_hyper: i64, aligned to 8;
    }

    /// The offset of the next byte in the record's value.
    pub(super) fn position(&self) -> usize {
        self.position
    }

    /// How many bytes of the blob are left to decode. 0 while encoding.
    pub(super) fn remaining(&self) -> usize {
        match self.direction {
            Direction::Decode { .. } => self.blob.end - self.position,
            Direction::Encode(_) => 0,
        }
    }

    /// While decoding, returns an error with `problem` if `is_valid` is false. The error names `offset` and
    /// `field` as the location. While encoding, does nothing.
    pub(super) fn check(&self, is_valid: bool, offset: usize, field: Field, problem: Problem) -> Result {
        match self.direction {
            Direction::Decode { record, .. } if !is_valid => {
                Err(RecordError { record, field, offset, problem })
            }
            _ => Ok(()),
        }
    }

    /// Checks that the blob has `wanted` more bytes, for the field that begins at `offset`.
    pub(super) fn check_room(&self, offset: usize, field: Field, wanted: usize) -> Result {
        let left = self.remaining();
        self.check(wanted <= left, offset, field, Problem::Truncated { wanted, left })
    }

    /// Checks that the blob ends here.
    pub(super) fn end(&self, field: Field) -> Result {
        let left = self.remaining();
        self.check(left == 0, self.position, field, Problem::Trailing { left })
    }

    /// Reads `length` bytes when decoding, or writes `own` when encoding, without alignment. Returns the
    /// bytes that were read or written.
    fn bytes<'b>(&mut self, field: Field, length: usize, own: &'b [u8]) -> Result<&'b [u8]>
    where
        'a: 'b,
    {
        self.check_room(self.position, field, length)?;
        let bytes = match self.direction {
            Direction::Decode { value, .. } => &value[self.position..self.position + length],
            Direction::Encode(ref mut output) => {
                output.extend_from_slice(own);
                own
            }
        };
        self.position += bytes.len();
        Ok(bytes)
    }

    /// Reads an array when decoding, or writes `own` when encoding, without alignment. Returns the array that
    /// was read or written.
    pub(super) fn array<const N: usize>(&mut self, field: Field, own: [u8; N]) -> Result<[u8; N]> {
        Ok(self.bytes(field, N, &own)?.try_into().expect("it has this length"))
    }

    /// Decodes or encodes all remaining bytes of the blob.
    pub(super) fn rest(&mut self, field: Field, value: &mut Vec<u8>) -> Result {
        *value = self.bytes(field, self.remaining(), value)?.to_vec();
        Ok(())
    }

    /// Decodes or encodes the zero padding up to the next multiple of `alignment`, which is at most 8.
    pub(super) fn align(&mut self, field: Field, alignment: usize) -> Result {
        let position = self.position;
        let offset = self.position - self.blob.start;
        if offset.is_multiple_of(alignment) {
            return Ok(());
        }
        let zeros = &[0_u8; 8][offset % alignment..alignment];
        let padding = self.bytes(field, zeros.len(), zeros)?;
        self.check(padding == zeros, position, field, Problem::Padding)
    }

    /// Decodes or encodes a one-byte boolean (Samba's `boolean8`).
    pub(super) fn bool8(&mut self, field: Field, value: &mut bool) -> Result {
        let [found] = self.array(field, [u8::from(*value)])?;
        *value = found == 1;
        self.check(found <= 1, self.position - 1, field, Problem::unexpected(found, "0 or 1"))
    }

    /// Decodes or encodes a GUID, which is aligned to 4 bytes.
    pub(super) fn guid(&mut self, field: Field, value: &mut [u8; 16]) -> Result {
        self.align(field, 4)?;
        *value = self.array(field, *value)?;
        Ok(())
    }

    /// Decodes or encodes a boolean that is stored as one of two numbers: `no` for false, and `yes` for true.
    pub(super) fn either(
        &mut self,
        field: Field,
        value: &mut bool,
        [no, yes]: [u32; 2],
        meaning: &'static str,
    ) -> Result {
        let mut found = if *value { yes } else { no };
        self.u32(field, &mut found)?;
        *value = found == yes;
        let position = self.position - size_of::<u32>();
        self.check(found == no || found == yes, position, field, Problem::unexpected(found, meaning))
    }

    /// Writes `constant` when encoding, and checks that the field equals `constant` when decoding. `meaning`
    /// describes the expected value in the error message.
    pub(super) fn constant(&mut self, field: Field, constant: u32, meaning: &'static str) -> Result {
        self.either(field, &mut true, [constant; 2], meaning)
    }

    /// Decodes or encodes an NDR reference pointer, which is never null and is stored as a fixed value.
    pub(super) fn reference(&mut self, field: Field) -> Result {
        self.constant(field, REFERENCE, "a reference")
    }

    /// Decodes or encodes a nullable ("unique") NDR pointer. The value that it points to comes later in the
    /// record.
    pub(super) fn pointer(&mut self, field: Field, is_some: &mut bool) -> Result {
        self.either(field, is_some, [0, self.blob.next_referent], "null or the next referent id")?;
        if *is_some {
            self.blob.next_referent += REFERENT_STEP;
        }
        Ok(())
    }

    /// Decodes or encodes an NDR unique pointer that Samba always sets. Decoding fails if the pointer is
    /// null.
    pub(super) fn pointer_to_some(&mut self, field: Field) -> Result {
        let position = self.position;
        let mut is_some = true;
        self.pointer(field, &mut is_some)?;
        self.check(is_some, position, field, Problem::unexpected(0_u32, "a pointer"))
    }

    /// Decodes or encodes a unique pointer to a string. The string itself comes later in the record, and is
    /// handled by [`Self::string_if_some`].
    pub(super) fn string_pointer(&mut self, field: Field, text: &mut Option<String>) -> Result {
        let mut is_some = text.is_some();
        self.pointer(field, &mut is_some)?;
        if is_some {
            text.get_or_insert_default();
        }
        Ok(())
    }

    pub(super) fn string_if_some(&mut self, field: Field, text: &mut Option<String>) -> Result {
        text.as_mut().map_or(Ok(()), |text| self.string(field, text))
    }

    /// Decodes or encodes a NUL-terminated UTF-8 string, which NDR stores as a "conformant varying" array.
    pub(super) fn string(&mut self, field: Field, text: &mut String) -> Result {
        let own = [text.as_bytes(), &[0]].concat();
        let max_count = self.count(field, own.len())?;
        self.constant(field, 0, "a string's offset, 0")?;
        let position = self.position;
        let actual_count = self.count(field, own.len())?;
        let problem = Problem::unexpected(actual_count as u64, "equal to the string's maximum count");
        self.check(actual_count == max_count, position, field, problem)?;

        let position = self.position;
        let terminated = CStr::from_bytes_with_nul(self.bytes(field, actual_count, &own)?);
        self.check(terminated.is_ok(), position, field, Problem::Unterminated)?;
        let found = terminated.unwrap_or_default().to_str();
        *text = found.unwrap_or_default().to_owned();
        self.check(found.is_ok(), position, field, Problem::NotUtf8)
    }

    /// Reads a length field when decoding, or writes `own` when encoding. Returns the length that was read or
    /// written.
    pub(super) fn count(&mut self, field: Field, own: usize) -> Result<usize> {
        let mut count = stored_length(own);
        self.u32(field, &mut count)?;
        Ok(count as usize)
    }

    /// Decodes or encodes a length-prefixed array. Before allocating memory, decoding checks that enough
    /// bytes remain for that many items.
    pub(super) fn counted<T: Default>(
        &mut self,
        field: Field,
        items: &mut Vec<T>,
        item_len: usize,
        describe: Describe<T>,
    ) -> Result {
        let position = self.position;
        let count = self.count(field, items.len())?;
        self.check_room(position, field, count.saturating_mul(item_len))?;
        items.resize_with(count, T::default);
        items.iter_mut().try_for_each(|item| describe(self, item))
    }

    /// Decodes or encodes an array that has no length prefix and fills the rest of the blob. Each item has
    /// `item_len` bytes and is marshalled separately.
    pub(super) fn items<T: Default>(
        &mut self,
        field: Field,
        items: &mut Vec<T>,
        item_len: usize,
        describe: Describe<T>,
    ) -> Result {
        if let Direction::Decode { .. } = self.direction {
            items.resize_with(self.remaining().div_ceil(item_len), T::default);
        }
        items.iter_mut().try_for_each(|item| self.nested(field, item, item_len, describe))
    }

    /// Decodes or encodes an optional structure as a length-prefixed blob. A length of zero stands for
    /// `None`.
    pub(super) fn blob<T: Default>(
        &mut self,
        field: Field,
        content: &mut Option<T>,
        describe: Describe<T>,
    ) -> Result {
        let length = self.count(field, 0)?;
        let start = self.position;
        if length > 0 || content.is_some() {
            self.nested(field, content.get_or_insert_default(), length, describe)?;
        }
        // When encoding, the blob's length is known only now, so go back and fill it in.
        if let Direction::Encode(output) = &mut self.direction {
            let length = stored_length(self.position - start).to_le_bytes();
            output[start - length.len()..start].copy_from_slice(&length);
        }
        Ok(())
    }

    /// Decodes or encodes a structure that is marshalled as a separate [`Blob`].
    fn nested<T>(&mut self, field: Field, content: &mut T, length: usize, describe: Describe<T>) -> Result {
        self.check_room(self.position, field, length)?;
        let outer = std::mem::replace(&mut self.blob, Blob::at(self.position, length));
        describe(self, content)?;
        self.end(field)?;
        self.blob = outer;
        Ok(())
    }

    /// Decodes or encodes the second copy of a value that Samba stores twice. Decoding fails if the copy
    /// differs from `first`.
    pub(super) fn repeated<T: Copy + PartialEq>(
        &mut self,
        field: Field,
        first: T,
        describe: impl FnOnce(&mut Self, &mut T) -> Result,
    ) -> Result {
        let position = self.position;
        let mut second = first;
        describe(self, &mut second)?;
        self.check(second == first, position, field, Problem::SecondPass)
    }
}

fn stored_length(length: usize) -> u32 {
    u32::try_from(length).expect("a tdb record is smaller than 4 GiB")
}
