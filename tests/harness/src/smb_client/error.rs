//! The errors of requests.

use std::{fmt, io, net::SocketAddr, time::Duration};

use super::types::Command;

/// Why a request failed.
///
/// Most tests need only [`SmbError::status`], which distinguishes a refusal by the server from all other
/// errors.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SmbError {
    /// The TCP connection failed.
    #[error("cannot connect to {server}")]
    Connect {
        /// The address of the server.
        server: SocketAddr,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The connection ended before the response arrived. The server may have carried out the request.
    #[error("the connection to {server} was lost before {command} was answered: {reason}")]
    Disconnected {
        /// The address of the server.
        server: SocketAddr,
        /// The command.
        command: Command,
        /// Why the connection ended.
        reason: String,
    },
    /// The server refused the request.
    #[error("{command} was refused with {status}")]
    Refused {
        /// The command.
        command: Command,
        /// The status of the response.
        status: NtStatus,
    },
    /// There was no final response in time. The server may have carried out the request.
    #[error("{command} was not answered within {timeout:?}")]
    TimedOut {
        /// The command.
        command: Command,
        /// The time limit.
        timeout: Duration,
    },
    /// A response is malformed, or asks for something that this client cannot do.
    #[error("{0}")]
    Protocol(String),
}

impl SmbError {
    /// Returns the NT status if the server refused the request, and `None` for all other errors.
    pub fn status(&self) -> Option<NtStatus> {
        match self {
            Self::Refused { status, .. } => Some(*status),
            _ => None,
        }
    }
}

/// An NTSTATUS (MS-ERREF 2.3).
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct NtStatus(pub u32);

/// Defines named constants for the NT statuses that tests use. A status without a constant is printed as a
/// number.
macro_rules! statuses {
    ($($(#[$doc:meta])* $name:ident = $value:literal;)*) => {
        impl NtStatus {
            $($(#[$doc])* pub const $name: Self = Self($value);)*

            /// Returns the name of this status in MS-ERREF without the prefix `STATUS_`, or `None` if this
            /// type has no constant for it.
            pub fn name(self) -> Option<&'static str> {
                match self.0 {
                    $($value => Some(stringify!($name)),)*
                    _ => None,
                }
            }
        }
    };
}

statuses! {
    /// The request succeeded.
    SUCCESS = 0x0000_0000;
    /// An interim response; the final one follows (MS-SMB2 3.3.4.2).
    PENDING = 0x0000_0103;
    /// The data is longer than the buffer.
    BUFFER_OVERFLOW = 0x8000_0005;
    /// The operation failed.
    UNSUCCESSFUL = 0xC000_0001;
    /// A parameter, or a combination of them, is not allowed.
    INVALID_PARAMETER = 0xC000_000D;
    /// The read starts at or after the end of the file.
    END_OF_FILE = 0xC000_0011;
    /// The server expects another SESSION_SETUP request with the next authentication token.
    MORE_PROCESSING_REQUIRED = 0xC000_0016;
    /// Access is denied.
    ACCESS_DENIED = 0xC000_0022;
    /// The file does not exist. In response to a reconnect, it means that the open does not exist.
    OBJECT_NAME_NOT_FOUND = 0xC000_0034;
    /// The name already exists.
    OBJECT_NAME_COLLISION = 0xC000_0035;
    /// The requested access or share mode conflicts with another open of the file.
    SHARING_VIOLATION = 0xC000_0043;
    /// A byte-range lock conflicts with a read or write.
    FILE_LOCK_CONFLICT = 0xC000_0054;
    /// A byte-range lock conflicts with another one.
    LOCK_NOT_GRANTED = 0xC000_0055;
    /// The file is marked for deletion, and will be deleted when its last handle is closed.
    DELETE_PENDING = 0xC000_0056;
    /// Wrong user or password.
    LOGON_FAILURE = 0xC000_006D;
    /// The client tried to unlock a range that it has not locked through this open.
    RANGE_NOT_LOCKED = 0xC000_007E;
    /// The storage is full.
    DISK_FULL = 0xC000_007F;
    /// The server has too few resources.
    INSUFFICIENT_RESOURCES = 0xC000_009A;
    /// Unexpected I/O error on the server.
    UNEXPECTED_IO_ERROR = 0xC000_00E9;
    /// No such share.
    BAD_NETWORK_NAME = 0xC000_00CC;
    /// The server has closed the open, its session or its tree connect.
    FILE_CLOSED = 0xC000_0128;
    /// The object was not found.
    NOT_FOUND = 0xC000_0225;
    /// The session does not exist (any more).
    USER_SESSION_DELETED = 0xC000_0203;
    /// The file is temporarily unavailable, for example because a client may still reclaim a persistent
    /// handle to it.
    FILE_NOT_AVAILABLE = 0xC000_0467;
    /// The share is temporarily unavailable. A node refuses a tree connect with this status if another node
    /// serves the share.
    SHARE_UNAVAILABLE = 0xC000_0480;
}

impl fmt::Display for NtStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.name() {
            Some(name) => f.write_str(name),
            None => write!(f, "NTSTATUS {:#010x}", self.0),
        }
    }
}

impl fmt::Debug for NtStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
