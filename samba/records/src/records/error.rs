//! Errors in a stored value.

use shim_protocol::Database;
use thiserror::Error;

/// A record's value does not match its layout.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{record}: {field} at offset {offset}: {problem}")]
pub struct RecordError {
    /// The database whose record it is.
    pub record: Database,
    /// The field, with its name in Samba's interface definition.
    pub field: &'static str,
    /// The offset within the record's value at which the field begins, or at which the padding before the
    /// field begins.
    pub offset: usize,
    /// The error.
    pub problem: Problem,
}

/// An error in a field.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Problem {
    /// The value ends too soon.
    #[error("truncated: expected {wanted} bytes, found {left}")]
    Truncated {
        /// The length of the field, in bytes.
        wanted: usize,
        /// The number of bytes left.
        left: usize,
    },
    /// Bytes follow the end of the value.
    #[error("{left} unexpected bytes after the end of the record")]
    Trailing {
        /// The number of bytes.
        left: usize,
    },
    /// A padding byte is not zero, although Samba always pads with zeros.
    #[error("the padding is not zero")]
    Padding,
    /// The field has an impossible value.
    #[error("{found:#x} is not {expected}")]
    Unexpected {
        /// The value.
        found: u64,
        /// The expected value.
        expected: &'static str,
    },
    /// The two copies of a field differ. Samba marshals some fields twice: time stamps and, in some versions,
    /// the epoch and flags of the share-mode data.
    #[error("the two copies of this field differ")]
    SecondPass,
    /// A string lacks its terminating zero, or contains a zero before its end.
    #[error("the string's NUL terminator is missing or misplaced")]
    Unterminated,
    /// A string is not valid UTF-8, although Samba stores these strings in UTF-8.
    #[error("the string is not UTF-8")]
    NotUtf8,
    /// The cookie of a durable handle is from an unknown VFS module.
    #[error("the durable cookie was not made by Samba's default VFS")]
    ForeignCookie,
}

impl Problem {
    pub(crate) fn unexpected(found: impl Into<u64>, expected: &'static str) -> Self {
        Self::Unexpected { found: found.into(), expected }
    }
}
