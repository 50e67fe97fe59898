//! The header and the numbers of the packets on ctdbd's unix socket, for this client and for `clusterd`.
//!
//! ```text
//! offset  size  field
//!      0     4  length       of the whole packet
//!      4     4  magic        "CTDB"
//!      8     4  version      1
//!     12     4  generation   of the cluster; ctdbd fills it in
//!     16     4  operation    which request or reply
//!     20     4  destination  a node number, or CURRENT_NODE
//!     24     4  source       ctdbd fills it in
//!     28     4  request      chosen by the asker, repeated in the reply
//!     32     …  body         by operation
//! ```
//!
//! Numbers are in native byte order, since both ends run on the same machine. A body consists of the
//! fixed-size fields, followed by the variable-length data. The fields that give the lengths of that data are
//! the last of the fixed-size fields.

use shim_protocol::frame::MAX_FRAME;
use thiserror::Error;

/// The length of a packet's header in bytes, including the length field.
pub const HEADER_LEN: usize = 32;

/// The longest packet that is accepted from ctdbd. A record of an open has at most [`MAX_FRAME`] bytes, and
/// all other replies are much shorter.
pub(super) const PACKET_MAX: usize = MAX_FRAME + (64 << 10);

const MAGIC: u32 = 0x4354_4442;
const VERSION: u32 = 1;

/// The destination with which a packet addresses the sender's own node. Any higher number, except
/// [`NO_NODE`], addresses all nodes.
pub const CURRENT_NODE: u32 = 0xF000_0001;
/// The number that stands for no node.
pub const NO_NODE: u32 = u32::MAX;

/// The operation of a [`Call`].
pub const REQ_CALL: u32 = 0;
/// The operation of the reply to a call.
pub const REPLY_CALL: u32 = 1;
/// The operation of the reply to a call that has failed.
pub const REPLY_ERROR: u32 = 4;
/// The operation of a message between processes. It has no reply.
pub const REQ_MESSAGE: u32 = 5;
/// The operation of a control, which has an [`Opcode`].
pub const REQ_CONTROL: u32 = 7;
/// The operation of the reply to a control.
pub const REPLY_CONTROL: u32 = 8;

/// The flag with which the sender of a control says that it expects no reply.
pub const CONTROL_FLAG_NO_REPLY: u32 = 1;

/// The fields of the header that Holdfast uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Which request or reply this is, such as [`REQ_CALL`].
    pub operation: u32,
    /// A node's number, or [`CURRENT_NODE`].
    pub destination: u32,
    /// The node of the sender.
    pub source: u32,
    /// The id that a reply repeats.
    pub request: u32,
}

impl Header {
    /// The bytes that follow the length field. The generation is 0: ctdbd fills it in, and Samba ignores it.
    pub fn encode(self) -> impl Iterator<Item = u8> {
        let fields = [MAGIC, VERSION, 0, self.operation, self.destination, self.source, self.request];
        fields.into_iter().flat_map(u32::to_ne_bytes)
    }

    /// Splits a packet, without its length field, into the header and the body.
    ///
    /// # Errors
    ///
    /// Fails if the header is truncated, or of another protocol.
    pub fn parse(packet: &[u8]) -> Result<(Self, &[u8]), PacketError> {
        let mut fields = Fields { rest: packet, packet: "packet" };
        for (field, expected) in [("magic", MAGIC), ("version", VERSION)] {
            let value = fields.u32(field)?;
            if value != expected {
                return Err(PacketError::Value { field, value });
            }
        }
        fields.u32("generation")?;
        let header = Self {
            operation: fields.u32("operation")?,
            destination: fields.u32("destination")?,
            source: fields.u32("source")?,
            request: fields.u32("request")?,
        };
        Ok((header, fields.rest))
    }
}

/// Reads the fields of a packet, or of the data of a reply, one after the other.
pub(super) struct Fields<'a> {
    /// The bytes that are not read yet.
    pub(super) rest: &'a [u8],
    /// The name of the packet, for errors.
    pub(super) packet: &'static str,
}

impl<'a> Fields<'a> {
    pub(super) fn u32(&mut self, field: &'static str) -> Result<u32, PacketError> {
        Ok(u32::from_ne_bytes(self.take(field)?))
    }

    pub(super) fn take<const N: usize>(&mut self, field: &'static str) -> Result<[u8; N], PacketError> {
        let (head, rest) = self.rest.split_first_chunk().ok_or(self.truncated(field))?;
        self.rest = rest;
        Ok(*head)
    }

    pub(super) fn bytes(&mut self, field: &'static str, length: u32) -> Result<&'a [u8], PacketError> {
        let (head, rest) = self.rest.split_at_checked(length as usize).ok_or(self.truncated(field))?;
        self.rest = rest;
        Ok(head)
    }

    fn truncated(&self, field: &'static str) -> PacketError {
        PacketError::Truncated { packet: self.packet, field }
    }
}

/// A packet is malformed, or is not the kind of reply that the request expects.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum PacketError {
    /// The length is impossible.
    #[error("invalid packet length {length}: expected {HEADER_LEN} to {PACKET_MAX} bytes")]
    Length {
        /// The length.
        length: u64,
    },
    /// The packet ends too early.
    #[error("{packet} is truncated in field `{field}`")]
    Truncated {
        /// The packet.
        packet: &'static str,
        /// The incomplete field.
        field: &'static str,
    },
    /// A field has an impossible value.
    #[error("field `{field}` of a packet has the unknown value {value:#x}")]
    Value {
        /// The field.
        field: &'static str,
        /// Its value.
        value: u32,
    },
}

/// Defines an enum of numbers, and its conversion from a number.
macro_rules! numbered {
    ($(#[$doc:meta])* $type:ident { $($(#[$variant_doc:meta])* $variant:ident = $number:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u32)]
        pub enum $type {
            $($(#[$variant_doc])* $variant = $number,)*
        }

        impl $type {
            /// The variant with this number, or `None` if Holdfast does not know it.
            #[must_use]
            pub fn of(number: u32) -> Option<Self> {
                match number {
                    $($number => Some(Self::$variant),)*
                    _ => None,
                }
            }
        }
    };
}

numbered! {
    /// What a call does with its record. Each number is the id of one of ctdbd's built-in functions.
    Call {
        /// Moves the record to this node.
        Migrate = 0xFF00_0001,
        /// Returns the record's value.
        Fetch = 0xFF00_0002,
        /// Returns the record's header and value.
        FetchWithHeader = 0xFF00_0003,
    }
}

numbered! {
    /// Selects the operation of a control, which is CTDB's term for a management request to ctdbd.
    #[allow(missing_docs, reason = "the numbers are those of CTDB's `enum ctdb_controls`")]
    Opcode {
        ProcessExists = 0,
        Ping = 3,
        GetDatabasePath = 4,
        GetVnnMap = 5,
        GetDatabaseMap = 9,
        GetRecoveryMode = 15,
        AttachDatabase = 18,
        StartTraverse = 20,
        RegisterServiceId = 23,
        DeregisterServiceId = 24,
        GetDatabaseName = 25,
        EnableSequenceNumbers = 26,
        GetPid = 30,
        GetPnn = 35,
        TcpClient = 44,
        GetTunable = 49,
        AttachPersistent = 61,
        Uptime = 69,
        GetPublicAddresses = 90,
        GetNodeMap = 91,
        GetClusterLock = 99,
        SetBanState = 109,
        Commit = 119,
        GetDatabaseHealth = 122,
        GetPublicAddress = 123,
        GetInterfaces = 124,
        /// Tells ctdbd that a record is empty and can be removed. It is sent without asking for a reply.
        ScheduleForDeletion = 128,
        SetDatabaseReadOnly = 129,
        StartExtendedTraverse = 131,
        GetRunState = 138,
        GetOpenFlags = 149,
        CheckPidAndServiceId = 151,
        TcpClientDisconnected = 159,
        TcpClientPassed = 160,
        PushRecord = 162,
        /// Only `clusterd` supports this control.
        ChangeKey = 0x4846_0001,
    }
}
