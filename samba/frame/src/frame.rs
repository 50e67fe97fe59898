//! The frames that `smbd` processes and the sidecar exchange.
//!
//! ```text
//! offset  size  field
//!      0     4  length      of the whole frame, header included; HEADER_LEN ..= MAX_FRAME
//!      4     1  kind        which request (0x01 …) or reply (0x81 …)
//!      5     1  flags       zero in this protocol
//!      6     2  reserved    zero
//!      8     4  request_id  chosen by the process, repeated in every frame of the request
//!     12     …  payload     the variant's fields in the order of their declaration
//! ```
//!
//! Integers are little endian. A byte string is a u32 length and the bytes; a list is a u32 count and the
//! items; an optional byte string is a u8 (0 absent, 1 present) and, if present, the string.
//!
//! # Sequence
//!
//! A connection begins with [`Request::Hello`], followed by [`Reply::Welcome`] or a refusal. After that, a
//! process has at most one request in flight. [`Reply::Need`] is not a final reply: the process sends the
//! records ([`Request::Records`]) under the same request id, and continues to wait. It may also send records
//! that it expects the sidecar to need ahead of its request, under the same id; they satisfy any `Need` that
//! they cover.
//!
//! After a lost connection, the process sends Hello again and retries its request. So the sidecar may get a
//! request that it has already handled. A new request id cancels the previous request.
//!
//! # Obligations of the sidecar
//!
//! - It creates its page before it listens, because a process maps the page before it connects.
//! - It serves each process independently of all others. A process asks while it holds the chain lock of a
//!   record. So a reply that waits for another process or for that lock may never come, and the records of
//!   [`Reply::Need`] may take as long as the reply to another process. Only [`Request::Look`] and
//!   [`Request::ReclaimRefused`] are certainly sent without any lock, and their replies may wait for a lock.
//! - It replies `Proceed` only after the page names the instance of the process
//!   ([`crate::LeaseWriter::bind`]) and contains the bits of what was granted.
//! - It treats a reset connection like a closed one: a process may end with an unread reply.

use crate::file::{Deleted, Deletion, FileStamp, FileState, HandleState, Refusal};
use crate::tdb::{Database, TdbError};

/// The version of this protocol, checked in [`Request::Hello`].
pub const PROTOCOL: u16 = 6;

/// Bytes before the payload.
pub const HEADER_LEN: usize = 12;

/// The largest frame. A `locking.tdb` record has 132 bytes for each open of the file, so 8 MiB hold 63,000
/// opens of one file. A lock has 72 bytes. The largest change of locks happens when an open loses its client:
/// all its locks are released and taken again. So 8 MiB hold such a change of 58,000 locks. A store that does
/// not fit is refused.
pub const MAX_FRAME: usize = 8 << 20;

/// A record that the sidecar needs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordKey {
    /// The database of the record.
    pub database: Database,
    /// The key of the record.
    pub key: Vec<u8>,
}

/// A record as it is stored on this node when the sidecar asks for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The database of the record.
    pub database: Database,
    /// The key of the record.
    pub key: Vec<u8>,
    /// The value, or `None` if there is no such record.
    pub value: Option<Vec<u8>>,
}

/// A message from an `smbd` process to the sidecar.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// The first frame of every connection.
    Hello {
        /// [`PROTOCOL`] of the shim.
        protocol: u16,
        /// Identifies one start of the SMB service: random bytes chosen by the process that opened the
        /// databases first, and inherited by all processes that it forks. They authenticate a new connection,
        /// whatever user the process runs as then.
        instance: [u8; 16],
        /// The process that chose `instance`.
        main_pid: u32,
        /// The process that opens this connection: its id in its own PID namespace.
        pid: u32,
        /// The version of Samba that this process runs, in Samba's format: `4.17.12-Debian`. Empty if it is
        /// unknown.
        samba_version: Vec<u8>,
        /// The address of the client that this process serves, 4 or 16 bytes. Empty if it serves none.
        client: Vec<u8>,
    },
    /// Asks whether this record, which does not describe an open, may be stored. It is stored only after
    /// [`Reply::Proceed`].
    Store {
        /// The database.
        database: Database,
        /// The key.
        key: Vec<u8>,
        /// The complete new value.
        value: Vec<u8>,
    },
    /// Asks whether the record of this open may be stored. It is stored only after [`Reply::Proceed`]. The
    /// fields after the value only count if the open is new, and are in no record.
    StoreOpen {
        /// The key.
        key: Vec<u8>,
        /// The complete new value.
        value: Vec<u8>,
        /// The TreeId of the request that this process works on, which is the key of its tree connect's
        /// record.
        tree_id: u32,
        /// Whether the last CREATE of this process has made an open that deletes its file when it is closed
        /// (FILE_DELETE_ON_CLOSE).
        deletes_file: bool,
        /// The state of the file of the last open that this process has made durable.
        file_state: FileState,
    },
    /// May a client enter the share of this tree connect? Its record is stored, and `smbd` has found the
    /// directory of the share. The client gets its response after [`Reply::Proceed`], or after
    /// [`Reply::Skip`] if the share is not protected. After [`Reply::Retry`], the process checks the
    /// directory and retries.
    EnterShare {
        /// The TreeId, which is the key of the record.
        tree_id: u32,
        /// Where the share is for this client: an absolute path.
        directory: Vec<u8>,
        /// The device of the directory, as in Samba's file ids; zero if it is unknown.
        device: u64,
    },
    /// Asks whether the byte-range locks of a file may change in this way. They change only after
    /// [`Reply::Proceed`]. This replaces `Store` and `Delete` for `brlock.tdb` if no other node uses that
    /// database.
    Locks {
        /// The key of the file's record.
        key: Vec<u8>,
        /// The locks that are removed from the record, in their stored form.
        released: Vec<u8>,
        /// The locks that are added to the record.
        taken: Vec<u8>,
    },
    /// Asks whether this record may be deleted. It is deleted only after [`Reply::Proceed`].
    Delete {
        /// The database.
        database: Database,
        /// The key.
        key: Vec<u8>,
    },
    /// Asks whether this record may be read now. It is sent before `smbd` takes the chain lock of the record,
    /// in these cases:
    /// - under CTDB, for an open that another node may have had
    ///   ([`crate::PageReader::must_ask_before_read`]);
    /// - without CTDB, for an open that another process may have;
    /// - for a new tree connect under CTDB, because the client may have to wait until the files that a dead
    ///   node should have deleted are gone.
    ///
    /// The reply may take until CTDB has recovered, or until the other process has given up the open. It is
    /// valid only for this moment, so it is asked for each time before the lock is taken.
    Look {
        /// The database.
        database: Database,
        /// The key.
        key: Vec<u8>,
    },
    /// Reports a message that asks another process to break an oplock or a lease of a tracked file. No record
    /// shows that the break is in flight, and its sender does not always wait for the result. `smbd` sends it
    /// whatever the reply is.
    Break {
        /// The receiver: its server id in Samba's format.
        receiver: [u8; 24],
        /// The message.
        message: Vec<u8>,
    },
    /// Reports what a client has set on a durable handle, before it gets its response. `smbd` keeps the new
    /// state whatever the reply is.
    Handle {
        /// The open: the low half of its persistent id.
        open: u32,
        /// The new state.
        state: HandleState,
    },
    /// Announces changes of a tracked file. `smbd` makes them whatever the reply is. Without
    /// [`Reply::Proceed`], it syncs them before it acknowledges them.
    Changing {
        /// The key of the file in `locking.tdb`.
        file: [u8; 24],
        /// The durable opens of the file in this process.
        opens: Vec<u32>,
        /// The process announces again before it makes a change after this time of the file system.
        until_ns: i64,
        /// Whether the data change, and not only the metadata.
        changes_data: bool,
        /// Whether the process acknowledges changes before they are on stable storage.
        is_dirty: bool,
    },
    /// Reports that all changes of a file by this process are on stable storage.
    Synced {
        /// The key of the file in `locking.tdb`.
        file: [u8; 24],
        /// The durable opens of the file in this process.
        opens: Vec<u32>,
        /// The time in its last [`Request::Changing`].
        until_ns: i64,
        /// The file as it is on stable storage.
        synced: FileStamp,
    },
    /// Asks with which state the file of a claimed open has to be compared: [`Reply::Compare`], or
    /// [`Reply::Proceed`] if the open is not protected.
    Reclaiming {
        /// The open.
        open: u32,
    },
    /// Reports that `smbd` has refused a reclaim, and has stored the open as disconnected again.
    ReclaimRefused {
        /// The open.
        open: u32,
        /// The TreeId of the request.
        tree_id: u32,
        /// Why.
        refusal: Refusal,
    },
    /// May a client open a file that may have to be deleted ([`crate::PageReader::may_delete_file`])? After
    /// [`Reply::Refuse`], it gets STATUS_DELETE_PENDING.
    Opening {
        /// The key of the file in `locking.tdb`.
        file: [u8; 24],
        /// The path by which the client opens it.
        path: Vec<u8>,
        /// Whether the client may change its data.
        may_write: bool,
    },
    /// Asks for a file to delete: [`Reply::Delete`], or [`Reply::Proceed`] if there is none. It comes from a
    /// process that `smbd` has forked for this ([`crate::PageWriter::want_deleter`]).
    NextDeletion,
    /// Reports the result of a deletion.
    Deleted {
        /// The key of the file in `locking.tdb`.
        file: [u8; 24],
        /// What has become of the file.
        result: Deleted,
        /// The NTSTATUS with which Samba has refused, or 0.
        status: u32,
    },
    /// The reply to [`Reply::Need`], with the same keys in the same order. Or, ahead of a request, the
    /// records that the sidecar will probably need.
    Records {
        /// The records as they are stored now.
        records: Vec<Record>,
    },
    /// The records of [`Reply::Need`] could not be read. The process has returned this error to `smbd`, and
    /// expects no reply.
    Abandon {
        /// The error that `smbd` got.
        tdb_error: TdbError,
    },
}

/// A message from the sidecar to an `smbd` process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Hello was accepted.
    Welcome,
    /// Make the call: everything that had to be committed is committed.
    Proceed,
    /// Do not make the call. It fails, and `tdb_error()` returns this error.
    Refuse {
        /// The error that `smbd` gets.
        tdb_error: TdbError,
    },
    /// Do not make the call, but let it succeed. `smbd` will find out by itself that it has nothing to change
    /// there, and give its client the usual response.
    Skip,
    /// These records are needed before a reply is possible.
    Need {
        /// The keys of the records.
        keys: Vec<RecordKey>,
    },
    /// The process must end at once, without another store or response. Its instance was superseded, or any
    /// response to its client would be wrong. The client reconnects.
    Fence,
    /// The storage of the share may not be mounted yet. Retry shortly.
    Retry,
    /// The reclaim is refused unless the file is in one of these states.
    Compare {
        /// What the client knows of the file.
        known: FileState,
    },
    /// Delete this file, and report the result.
    Delete(Box<Deletion>),
}

/// Why bytes are not a valid frame, or a message does not fit into one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FrameError {
    /// The length in the header is invalid.
    Length {
        /// The length in the header.
        length: u64,
    },
    /// The frame ends inside a field.
    Truncated {
        /// The field.
        field: &'static str,
        /// The offset of the field.
        offset: usize,
    },
    /// There are bytes after the last field.
    Trailing {
        /// Where the frame should end.
        offset: usize,
        /// The number of additional bytes.
        excess: usize,
    },
    /// A field has an unknown value.
    Value {
        /// The field.
        field: &'static str,
        /// The offset of the field.
        offset: usize,
        /// The value.
        value: u64,
    },
    /// The message would need a frame longer than [`MAX_FRAME`].
    TooLarge {
        /// The length that it would need.
        length: usize,
    },
    /// There is not enough memory for the message.
    NoMemory {
        /// The requested length.
        length: usize,
    },
}

impl std::fmt::Display for FrameError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Length { length } => {
                write!(f, "frame length {length} is outside {HEADER_LEN} ..= {MAX_FRAME}")
            }
            Self::Truncated { field, offset } => {
                write!(f, "frame ends inside field `{field}`, which begins at byte {offset}")
            }
            Self::Trailing { offset, excess } => {
                write!(f, "frame has {excess} bytes too many after byte {offset}")
            }
            Self::Value { field, offset, value } => {
                write!(f, "frame field `{field}` at byte {offset} has the unknown value {value}")
            }
            Self::TooLarge { length } => {
                write!(f, "message needs a frame of {length} bytes, more than {MAX_FRAME}")
            }
            Self::NoMemory { length } => write!(f, "no memory for a frame of {length} bytes"),
        }
    }
}

impl std::error::Error for FrameError {}

/// The message kinds. Numbers are never reused. Replies have the high bit set.
mod kind {
    pub(super) const HELLO: u8 = 0x01;
    pub(super) const STORE: u8 = 0x02;
    pub(super) const DELETE: u8 = 0x03;
    pub(super) const RECORDS: u8 = 0x04;
    pub(super) const ABANDON: u8 = 0x05;
    pub(super) const LOOK: u8 = 0x06;
    pub(super) const BREAK: u8 = 0x08;
    pub(super) const LOCKS: u8 = 0x0B;
    pub(super) const STORE_OPEN: u8 = 0x0C;
    pub(super) const ENTER_SHARE: u8 = 0x0D;
    pub(super) const HANDLE: u8 = 0x0E;
    pub(super) const CHANGING: u8 = 0x0F;
    pub(super) const SYNCED: u8 = 0x10;
    pub(super) const RECLAIMING: u8 = 0x11;
    pub(super) const RECLAIM_REFUSED: u8 = 0x12;
    pub(super) const OPENING: u8 = 0x13;
    pub(super) const NEXT_DELETION: u8 = 0x14;
    pub(super) const DELETED: u8 = 0x15;
    pub(super) const WELCOME: u8 = 0x81;
    pub(super) const PROCEED: u8 = 0x82;
    pub(super) const REFUSE: u8 = 0x83;
    pub(super) const NEED: u8 = 0x84;
    pub(super) const FENCE: u8 = 0x85;
    pub(super) const SKIP: u8 = 0x86;
    pub(super) const RETRY: u8 = 0x87;
    pub(super) const COMPARE: u8 = 0x88;
    pub(super) const DELETE_FILE: u8 = 0x89;
}

// Both functions are long because they are the table of the wire format: one flat arm for each message.
impl Request {
    /// Appends the frame of this request to `out`, which does not change in case of an error.
    ///
    /// # Errors
    ///
    /// [`FrameError::TooLarge`] or [`FrameError::NoMemory`]; nothing else.
    #[allow(clippy::too_many_lines, reason = "one arm for each kind of request")]
    pub fn encode(&self, request_id: u32, out: &mut Vec<u8>) -> Result<(), FrameError> {
        match self {
            Self::Hello { protocol, instance, main_pid, pid, samba_version, client } => {
                let payload = 2 + 16 + 4 + 4 + bytes_len(samba_version) + bytes_len(client);
                let mut frame = Encoder::begin(out, kind::HELLO, request_id, payload)?;
                frame.fixed(&protocol.to_le_bytes());
                frame.fixed(instance);
                frame.fixed(&main_pid.to_le_bytes());
                frame.fixed(&pid.to_le_bytes());
                frame.bytes(samba_version);
                frame.bytes(client);
            }
            Self::Store { database, key, value } => {
                let payload = 1 + bytes_len(key) + bytes_len(value);
                let mut frame = Encoder::begin(out, kind::STORE, request_id, payload)?;
                frame.u8(*database as u8);
                frame.bytes(key);
                frame.bytes(value);
            }
            Self::StoreOpen { key, value, tree_id, deletes_file, file_state } => {
                let payload = bytes_len(key) + bytes_len(value) + 4 + 1 + FILE_STATE_LEN;
                let mut frame = Encoder::begin(out, kind::STORE_OPEN, request_id, payload)?;
                frame.bytes(key);
                frame.bytes(value);
                frame.fixed(&tree_id.to_le_bytes());
                frame.u8(u8::from(*deletes_file));
                frame.file_state(file_state);
            }
            Self::EnterShare { tree_id, directory, device } => {
                let payload = 4 + bytes_len(directory) + 8;
                let mut frame = Encoder::begin(out, kind::ENTER_SHARE, request_id, payload)?;
                frame.fixed(&tree_id.to_le_bytes());
                frame.bytes(directory);
                frame.fixed(&device.to_le_bytes());
            }
            Self::Locks { key, released, taken } => {
                let payload = bytes_len(key) + bytes_len(released) + bytes_len(taken);
                let mut frame = Encoder::begin(out, kind::LOCKS, request_id, payload)?;
                frame.bytes(key);
                frame.bytes(released);
                frame.bytes(taken);
            }
            Self::Delete { database, key } => Encoder::record(out, kind::DELETE, request_id, *database, key)?,
            Self::Look { database, key } => Encoder::record(out, kind::LOOK, request_id, *database, key)?,
            Self::Break { receiver, message } => {
                let payload = receiver.len() + bytes_len(message);
                let mut frame = Encoder::begin(out, kind::BREAK, request_id, payload)?;
                frame.fixed(receiver);
                frame.bytes(message);
            }
            Self::Handle { open, state } => {
                let mut frame = Encoder::begin(out, kind::HANDLE, request_id, 4 + 8 + 8 + 2)?;
                frame.fixed(&open.to_le_bytes());
                frame.fixed(&state.position.to_le_bytes());
                frame.fixed(&state.allocation_size.to_le_bytes());
                frame.fixed(&[state.is_write_time_sticky.into(), state.has_marked_file.into()]);
            }
            Self::Changing { file, opens, until_ns, changes_data, is_dirty } => {
                let mut frame = Encoder::report(out, kind::CHANGING, request_id, file, opens, 8 + 2)?;
                frame.fixed(&until_ns.to_le_bytes());
                frame.fixed(&[(*changes_data).into(), (*is_dirty).into()]);
            }
            Self::Synced { file, opens, until_ns, synced } => {
                let mut frame = Encoder::report(out, kind::SYNCED, request_id, file, opens, 8 + STAMP_LEN)?;
                frame.fixed(&until_ns.to_le_bytes());
                frame.stamp(synced);
            }
            Self::Reclaiming { open } => {
                Encoder::begin(out, kind::RECLAIMING, request_id, 4)?.fixed(&open.to_le_bytes());
            }
            Self::ReclaimRefused { open, tree_id, refusal } => {
                let mut frame = Encoder::begin(out, kind::RECLAIM_REFUSED, request_id, 4 + 4 + 1)?;
                frame.fixed(&open.to_le_bytes());
                frame.fixed(&tree_id.to_le_bytes());
                frame.u8(*refusal as u8);
            }
            Self::Opening { file, path, may_write } => {
                let payload = file.len() + bytes_len(path) + 1;
                let mut frame = Encoder::begin(out, kind::OPENING, request_id, payload)?;
                frame.fixed(file);
                frame.bytes(path);
                frame.u8((*may_write).into());
            }
            Self::NextDeletion => {
                Encoder::begin(out, kind::NEXT_DELETION, request_id, 0)?;
            }
            Self::Deleted { file, result, status } => {
                let mut frame = Encoder::begin(out, kind::DELETED, request_id, file.len() + 1 + 4)?;
                frame.fixed(file);
                frame.u8(*result as u8);
                frame.fixed(&status.to_le_bytes());
            }
            Self::Records { records } => {
                let payload = records.iter().map(Record::encoded_len).sum::<usize>();
                let mut frame = Encoder::begin(out, kind::RECORDS, request_id, 4 + payload)?;
                frame.u32(records.len());
                for record in records {
                    frame.u8(record.database as u8);
                    frame.bytes(&record.key);
                    frame.u8(u8::from(record.value.is_some()));
                    if let Some(value) = &record.value {
                        frame.bytes(value);
                    }
                }
            }
            Self::Abandon { tdb_error } => {
                Encoder::begin(out, kind::ABANDON, request_id, 1)?.u8(*tdb_error as u8);
            }
        }
        Ok(())
    }

    /// Decodes a whole frame into its request id and the request.
    ///
    /// # Errors
    ///
    /// If the frame is malformed. The connection should then be closed.
    #[allow(clippy::too_many_lines, reason = "one arm for each kind of request")]
    pub fn decode(frame: &[u8]) -> Result<(u32, Self), FrameError> {
        let (mut decoder, kind, request_id) = Decoder::begin(frame)?;
        let request = match kind {
            kind::HELLO => Self::Hello {
                protocol: u16::from_le_bytes(decoder.fixed("protocol")?),
                instance: decoder.fixed("instance")?,
                main_pid: decoder.u32("main_pid")?,
                pid: decoder.u32("pid")?,
                samba_version: decoder.bytes("samba_version")?,
                client: decoder.bytes("client")?,
            },
            kind::STORE => Self::Store {
                database: decoder.database()?,
                key: decoder.bytes("key")?,
                value: decoder.bytes("value")?,
            },
            kind::LOCKS => Self::Locks {
                key: decoder.bytes("key")?,
                released: decoder.bytes("released")?,
                taken: decoder.bytes("taken")?,
            },
            kind::STORE_OPEN => Self::StoreOpen {
                key: decoder.bytes("key")?,
                value: decoder.bytes("value")?,
                tree_id: decoder.u32("tree_id")?,
                deletes_file: decoder.flag("deletes_file")?,
                file_state: decoder.file_state()?,
            },
            kind::ENTER_SHARE => Self::EnterShare {
                tree_id: decoder.u32("tree_id")?,
                directory: decoder.bytes("directory")?,
                device: decoder.u64("device")?,
            },
            kind::DELETE => Self::Delete { database: decoder.database()?, key: decoder.bytes("key")? },
            kind::LOOK => Self::Look { database: decoder.database()?, key: decoder.bytes("key")? },
            kind::BREAK => {
                Self::Break { receiver: decoder.fixed("receiver")?, message: decoder.bytes("message")? }
            }
            kind::HANDLE => Self::Handle {
                open: decoder.u32("open")?,
                state: HandleState {
                    position: decoder.u64("position")?,
                    allocation_size: decoder.u64("allocation_size")?,
                    is_write_time_sticky: decoder.flag("is_write_time_sticky")?,
                    has_marked_file: decoder.flag("has_marked_file")?,
                },
            },
            kind::CHANGING => Self::Changing {
                file: decoder.fixed("file")?,
                opens: decoder.list("opens", |decoder| decoder.u32("opens"))?,
                until_ns: decoder.i64("until_ns")?,
                changes_data: decoder.flag("changes_data")?,
                is_dirty: decoder.flag("is_dirty")?,
            },
            kind::SYNCED => Self::Synced {
                file: decoder.fixed("file")?,
                opens: decoder.list("opens", |decoder| decoder.u32("opens"))?,
                until_ns: decoder.i64("until_ns")?,
                synced: decoder.stamp()?,
            },
            kind::RECLAIMING => Self::Reclaiming { open: decoder.u32("open")? },
            kind::RECLAIM_REFUSED => Self::ReclaimRefused {
                open: decoder.u32("open")?,
                tree_id: decoder.u32("tree_id")?,
                refusal: decoder.one_of("refusal", &Refusal::ALL)?,
            },
            kind::OPENING => Self::Opening {
                file: decoder.fixed("file")?,
                path: decoder.bytes("path")?,
                may_write: decoder.flag("may_write")?,
            },
            kind::NEXT_DELETION => Self::NextDeletion,
            kind::DELETED => Self::Deleted {
                file: decoder.fixed("file")?,
                result: decoder.one_of("result", &Deleted::ALL)?,
                status: decoder.u32("status")?,
            },
            kind::RECORDS => Self::Records {
                records: decoder.list("records", |decoder| {
                    Ok(Record {
                        database: decoder.database()?,
                        key: decoder.bytes("key")?,
                        value: decoder.optional_bytes("value")?,
                    })
                })?,
            },
            kind::ABANDON => Self::Abandon { tdb_error: decoder.tdb_error()? },
            _ => return Err(unknown_kind(kind)),
        };
        decoder.end()?;
        Ok((request_id, request))
    }
}

impl Record {
    fn encoded_len(&self) -> usize {
        1 + bytes_len(&self.key) + 1 + self.value.as_deref().map_or(0, bytes_len)
    }
}

impl Reply {
    /// Appends the frame of this reply to `out`, which does not change in case of an error.
    ///
    /// # Errors
    ///
    /// [`FrameError::TooLarge`] or [`FrameError::NoMemory`]; nothing else.
    pub fn encode(&self, request_id: u32, out: &mut Vec<u8>) -> Result<(), FrameError> {
        match self {
            Self::Welcome => {
                Encoder::begin(out, kind::WELCOME, request_id, 0)?;
            }
            Self::Proceed => {
                Encoder::begin(out, kind::PROCEED, request_id, 0)?;
            }
            Self::Refuse { tdb_error } => {
                Encoder::begin(out, kind::REFUSE, request_id, 1)?.u8(*tdb_error as u8);
            }
            Self::Skip => {
                Encoder::begin(out, kind::SKIP, request_id, 0)?;
            }
            Self::Need { keys } => {
                let payload = keys.iter().map(|wanted| 1 + bytes_len(&wanted.key)).sum::<usize>();
                let mut frame = Encoder::begin(out, kind::NEED, request_id, 4 + payload)?;
                frame.u32(keys.len());
                for wanted in keys {
                    frame.u8(wanted.database as u8);
                    frame.bytes(&wanted.key);
                }
            }
            Self::Fence => {
                Encoder::begin(out, kind::FENCE, request_id, 0)?;
            }
            Self::Retry => {
                Encoder::begin(out, kind::RETRY, request_id, 0)?;
            }
            Self::Compare { known } => {
                Encoder::begin(out, kind::COMPARE, request_id, FILE_STATE_LEN)?.file_state(known);
            }
            Self::Delete(deletion) => {
                let Deletion { share, directory, path, file, state, owner, uid } = &**deletion;
                let names = [share, directory, path, owner].map(|name| bytes_len(name)).iter().sum::<usize>();
                let payload = names + file.len() + FILE_STATE_LEN + 4;
                let mut frame = Encoder::begin(out, kind::DELETE_FILE, request_id, payload)?;
                [share, directory, path].into_iter().for_each(|name| frame.bytes(name));
                frame.fixed(file);
                frame.file_state(state);
                frame.bytes(owner);
                frame.fixed(&uid.to_le_bytes());
            }
        }
        Ok(())
    }

    /// Decodes a whole frame into its request id and the reply.
    ///
    /// # Errors
    ///
    /// If the frame is malformed. The connection should then be closed.
    pub fn decode(frame: &[u8]) -> Result<(u32, Self), FrameError> {
        let (mut decoder, kind, request_id) = Decoder::begin(frame)?;
        let reply = match kind {
            kind::WELCOME => Self::Welcome,
            kind::PROCEED => Self::Proceed,
            kind::REFUSE => Self::Refuse { tdb_error: decoder.tdb_error()? },
            kind::SKIP => Self::Skip,
            kind::NEED => Self::Need {
                keys: decoder.list("keys", |decoder| {
                    Ok(RecordKey { database: decoder.database()?, key: decoder.bytes("key")? })
                })?,
            },
            kind::FENCE => Self::Fence,
            kind::RETRY => Self::Retry,
            kind::COMPARE => Self::Compare { known: decoder.file_state()? },
            kind::DELETE_FILE => Self::Delete(Box::new(Deletion {
                share: decoder.bytes("share")?,
                directory: decoder.bytes("directory")?,
                path: decoder.bytes("path")?,
                file: decoder.fixed("file")?,
                state: decoder.file_state()?,
                owner: decoder.bytes("owner")?,
                uid: decoder.u32("uid")?,
            })),
            _ => return Err(unknown_kind(kind)),
        };
        decoder.end()?;
        Ok((request_id, reply))
    }
}

/// Splits the byte stream of a connection into frames.
///
/// An invalid length is refused as soon as the header is there, so the buffer never holds more than
/// [`MAX_FRAME`] bytes and the data of one `push`.
#[derive(Debug, Default)]
pub struct FrameBuffer {
    bytes: Vec<u8>,
}

impl FrameBuffer {
    /// An empty buffer, for a new connection.
    pub const fn new() -> Self {
        Self { bytes: Vec::new() }
    }

    /// Appends data from the connection.
    ///
    /// # Errors
    ///
    /// [`FrameError::NoMemory`]. The buffer is then unchanged.
    pub fn push(&mut self, received: &[u8]) -> Result<(), FrameError> {
        let no_memory = |_| FrameError::NoMemory { length: received.len() };
        self.bytes.try_reserve(received.len()).map_err(no_memory)?;
        self.bytes.extend_from_slice(received);
        Ok(())
    }

    /// Removes and returns the first frame if it is complete. Call it until it returns `None`.
    ///
    /// # Errors
    ///
    /// [`FrameError::Length`]. The rest of the stream cannot be decoded.
    pub fn take_frame(&mut self) -> Result<Option<Vec<u8>>, FrameError> {
        let Some(header) = self.bytes.first_chunk::<4>() else { return Ok(None) };
        let length = checked_length(u32::from_le_bytes(*header))?;
        if self.bytes.len() < length {
            return Ok(None);
        }
        let rest = self.bytes.split_off(length);
        Ok(Some(std::mem::replace(&mut self.bytes, rest)))
    }

    /// Empties the buffer, for a new connection.
    pub fn clear(&mut self) {
        self.bytes.clear();
    }
}

fn checked_length(length: u32) -> Result<usize, FrameError> {
    match usize::try_from(length) {
        Ok(length) if (HEADER_LEN..=MAX_FRAME).contains(&length) => Ok(length),
        _ => Err(FrameError::Length { length: u64::from(length) }),
    }
}

fn unknown_kind(kind: u8) -> FrameError {
    FrameError::Value { field: "kind", offset: 4, value: u64::from(kind) }
}

/// The encoded length of a [`FileStamp`].
const STAMP_LEN: usize = 3 * 8;

/// The encoded length of a [`FileState`].
const FILE_STATE_LEN: usize = STAMP_LEN + 8 + 1 + 8;

/// The encoded length of a byte string.
fn bytes_len(bytes: &[u8]) -> usize {
    4 + bytes.len()
}

/// Encodes one frame into reserved memory, so that it cannot fail halfway.
struct Encoder<'a> {
    out: &'a mut Vec<u8>,
}

impl<'a> Encoder<'a> {
    fn begin(out: &'a mut Vec<u8>, kind: u8, request_id: u32, payload: usize) -> Result<Self, FrameError> {
        let length = HEADER_LEN + payload;
        let length_on_wire = match u32::try_from(length) {
            Ok(on_wire) if length <= MAX_FRAME => on_wire,
            _ => return Err(FrameError::TooLarge { length }),
        };
        out.try_reserve(length).map_err(|_| FrameError::NoMemory { length })?;
        let mut encoder = Self { out };
        encoder.fixed(&length_on_wire.to_le_bytes());
        encoder.fixed(&[kind, 0, 0, 0]);
        encoder.fixed(&request_id.to_le_bytes());
        Ok(encoder)
    }

    /// Encodes a message that consists of a record's database and key.
    fn record(
        out: &'a mut Vec<u8>,
        kind: u8,
        request_id: u32,
        database: Database,
        key: &[u8],
    ) -> Result<(), FrameError> {
        let mut frame = Self::begin(out, kind, request_id, 1 + bytes_len(key))?;
        frame.u8(database as u8);
        frame.bytes(key);
        Ok(())
    }

    /// Begins a message about a file and its opens, after which `more` bytes follow.
    fn report(
        out: &'a mut Vec<u8>,
        kind: u8,
        request_id: u32,
        file: &[u8; 24],
        opens: &[u32],
        more: usize,
    ) -> Result<Self, FrameError> {
        let mut frame = Self::begin(out, kind, request_id, file.len() + 4 + size_of_val(opens) + more)?;
        frame.fixed(file);
        frame.u32(opens.len());
        opens.iter().for_each(|open| frame.fixed(&open.to_le_bytes()));
        Ok(frame)
    }

    fn stamp(&mut self, stamp: &FileStamp) {
        self.fixed(&stamp.size.to_le_bytes());
        self.fixed(&stamp.write_time_ns.to_le_bytes());
        self.fixed(&stamp.change_time_ns.to_le_bytes());
    }

    fn file_state(&mut self, state: &FileState) {
        self.stamp(&state.synced);
        self.fixed(&state.changing_until_ns.to_le_bytes());
        self.u8(state.is_dirty.into());
        self.fixed(&state.root_device.to_le_bytes());
    }

    fn fixed(&mut self, bytes: &[u8]) {
        self.out.extend_from_slice(bytes);
    }

    fn u8(&mut self, value: u8) {
        self.out.push(value);
    }

    /// Encodes a length or count. It fits into 32 bits because the whole frame does.
    fn u32(&mut self, value: usize) {
        self.fixed(&u32::try_from(value).unwrap_or(u32::MAX).to_le_bytes());
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.u32(bytes.len());
        self.fixed(bytes);
    }
}

/// Decodes the fields of one frame in order.
struct Decoder<'a> {
    frame: &'a [u8],
    offset: usize,
}

impl<'a> Decoder<'a> {
    fn begin(frame: &'a [u8]) -> Result<(Self, u8, u32), FrameError> {
        let mut decoder = Self { frame, offset: 0 };
        let length = checked_length(decoder.u32("length")?)?;
        if frame.len() < length {
            return Err(FrameError::Truncated { field: "payload", offset: HEADER_LEN });
        }
        if frame.len() > length {
            return Err(FrameError::Trailing { offset: length, excess: frame.len() - length });
        }
        let kind = decoder.u8("kind")?;
        let flags = decoder.u8("flags")?;
        if flags != 0 {
            return Err(FrameError::Value { field: "flags", offset: 5, value: u64::from(flags) });
        }
        let reserved = u16::from_le_bytes(decoder.fixed("reserved")?);
        if reserved != 0 {
            return Err(FrameError::Value { field: "reserved", offset: 6, value: u64::from(reserved) });
        }
        let request_id = decoder.u32("request_id")?;
        Ok((decoder, kind, request_id))
    }

    fn fixed<const N: usize>(&mut self, field: &'static str) -> Result<[u8; N], FrameError> {
        let rest = self.frame.get(self.offset..).unwrap_or_default();
        let bytes = rest.first_chunk::<N>().ok_or(FrameError::Truncated { field, offset: self.offset })?;
        self.offset += N;
        Ok(*bytes)
    }

    fn u8(&mut self, field: &'static str) -> Result<u8, FrameError> {
        self.fixed::<1>(field).map(|[byte]| byte)
    }

    fn u32(&mut self, field: &'static str) -> Result<u32, FrameError> {
        self.fixed(field).map(u32::from_le_bytes)
    }

    fn u64(&mut self, field: &'static str) -> Result<u64, FrameError> {
        self.fixed(field).map(u64::from_le_bytes)
    }

    fn i64(&mut self, field: &'static str) -> Result<i64, FrameError> {
        self.fixed(field).map(i64::from_le_bytes)
    }

    fn stamp(&mut self) -> Result<FileStamp, FrameError> {
        Ok(FileStamp {
            size: self.u64("size")?,
            write_time_ns: self.i64("write_time_ns")?,
            change_time_ns: self.i64("change_time_ns")?,
        })
    }

    fn file_state(&mut self) -> Result<FileState, FrameError> {
        Ok(FileState {
            synced: self.stamp()?,
            changing_until_ns: self.i64("changing_until_ns")?,
            is_dirty: self.flag("is_dirty")?,
            root_device: self.u64("root_device")?,
        })
    }

    /// One of these values, by its position.
    fn one_of<T: Copy>(&mut self, field: &'static str, values: &[T]) -> Result<T, FrameError> {
        let offset = self.offset;
        let number = self.u8(field)?;
        values.get(usize::from(number)).copied().ok_or(FrameError::Value {
            field,
            offset,
            value: number.into(),
        })
    }

    fn bytes(&mut self, field: &'static str) -> Result<Vec<u8>, FrameError> {
        let offset = self.offset;
        let length = self.u32(field)?;
        let rest = self.frame.get(self.offset..).unwrap_or_default();
        let truncated = FrameError::Truncated { field, offset };
        let length = usize::try_from(length).map_err(|_| truncated.clone())?;
        // The slice is taken first, so that an invalid length is refused before any memory is allocated.
        let bytes = rest.get(..length).ok_or(truncated)?;
        self.offset += length;
        Ok(bytes.to_vec())
    }

    fn flag(&mut self, field: &'static str) -> Result<bool, FrameError> {
        self.one_of(field, &[false, true])
    }

    fn optional_bytes(&mut self, field: &'static str) -> Result<Option<Vec<u8>>, FrameError> {
        self.flag(field)?.then(|| self.bytes(field)).transpose()
    }

    /// The list grows while its items are decoded, so that an invalid count does not allocate memory.
    fn list<T>(
        &mut self,
        field: &'static str,
        mut item: impl FnMut(&mut Self) -> Result<T, FrameError>,
    ) -> Result<Vec<T>, FrameError> {
        let count = self.u32(field)?;
        let mut items = Vec::new();
        for _ in 0..count {
            items.push(item(self)?);
        }
        Ok(items)
    }

    fn database(&mut self) -> Result<Database, FrameError> {
        self.one_of("database", &Database::ALL)
    }

    fn tdb_error(&mut self) -> Result<TdbError, FrameError> {
        let offset = self.offset;
        let number = self.u8("tdb_error")?;
        let unknown = FrameError::Value { field: "tdb_error", offset, value: u64::from(number) };
        TdbError::from_wire(number).ok_or(unknown)
    }

    fn end(self) -> Result<(), FrameError> {
        match self.frame.len() - self.offset {
            0 => Ok(()),
            excess => Err(FrameError::Trailing { offset: self.offset, excess }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE_STATE: FileState = FileState {
        synced: FileStamp { size: 1, write_time_ns: -2, change_time_ns: 3 },
        changing_until_ns: 4,
        is_dirty: true,
        root_device: 5,
    };

    fn requests() -> Vec<Request> {
        let record = |value| Record { database: Database::Leases, key: vec![7; 32], value };
        vec![
            Request::Hello {
                protocol: PROTOCOL,
                instance: *b"sixteen bytes!!!",
                main_pid: 17,
                pid: 4711,
                samba_version: b"4.17.12".to_vec(),
                client: vec![192, 0, 2, 7],
            },
            Request::Store { database: Database::OpenGlobal, key: vec![0, 0, 0, 9], value: vec![3; 648] },
            Request::Store { database: Database::Locking, key: Vec::new(), value: Vec::new() },
            Request::Locks { key: vec![1; 24], released: vec![2; 72], taken: Vec::new() },
            Request::StoreOpen {
                key: vec![0, 0, 0, 9],
                value: vec![3; 648],
                tree_id: 7,
                deletes_file: true,
                file_state: FILE_STATE,
            },
            Request::EnterShare { tree_id: 9, directory: b"/srv/data".to_vec(), device: 0xFD01 },
            Request::Delete { database: Database::TconGlobal, key: vec![1, 2, 3, 4] },
            Request::Look { database: Database::OpenGlobal, key: vec![9, 8, 7, 6] },
            Request::Break { receiver: [6; 24], message: vec![5; 33] },
            Request::Handle {
                open: 9,
                state: HandleState {
                    position: 1,
                    allocation_size: 2,
                    is_write_time_sticky: true,
                    has_marked_file: false,
                },
            },
            Request::Changing {
                file: [7; 24],
                opens: vec![9, 10],
                until_ns: -1,
                changes_data: true,
                is_dirty: false,
            },
            Request::Synced { file: [7; 24], opens: Vec::new(), until_ns: 8, synced: FILE_STATE.synced },
            Request::Reclaiming { open: 9 },
            Request::ReclaimRefused { open: 9, tree_id: 7, refusal: Refusal::NotTriedReadOnly },
            Request::Opening { file: [7; 24], path: b"a/b".to_vec(), may_write: true },
            Request::NextDeletion,
            Request::Deleted { file: [7; 24], result: Deleted::Failed, status: 0xC000_0022 },
            Request::Records { records: Vec::new() },
            Request::Records { records: vec![record(None), record(Some(Vec::new())), record(Some(vec![1]))] },
            Request::Abandon { tdb_error: TdbError::Oom },
        ]
    }

    fn replies() -> Vec<Reply> {
        let wanted = |database| RecordKey { database, key: vec![5; 24] };
        vec![
            Reply::Welcome,
            Reply::Proceed,
            Reply::Refuse { tdb_error: TdbError::Lock },
            Reply::Skip,
            Reply::Need { keys: vec![wanted(Database::Locking), wanted(Database::Brlock)] },
            Reply::Fence,
            Reply::Retry,
            Reply::Compare { known: FILE_STATE },
            Reply::Delete(Box::new(Deletion {
                share: b"data".to_vec(),
                directory: b"/srv/data".to_vec(),
                path: b"a/b".to_vec(),
                file: [7; 24],
                state: FILE_STATE,
                owner: b"S-1-22-1-1000".to_vec(),
                uid: 1000,
            })),
        ]
    }

    fn encoded_request(request: &Request, request_id: u32) -> Vec<u8> {
        let mut frame = Vec::new();
        request.encode(request_id, &mut frame).expect("small enough");
        frame
    }

    fn encoded_reply(reply: &Reply, request_id: u32) -> Vec<u8> {
        let mut frame = Vec::new();
        reply.encode(request_id, &mut frame).expect("small enough");
        frame
    }

    #[test]
    fn every_message_survives_the_round_trip() {
        for (request_id, request) in (1..).zip(requests()) {
            assert_eq!(Request::decode(&encoded_request(&request, request_id)), Ok((request_id, request)));
        }
        for (request_id, reply) in (u32::MAX - 19..).zip(replies()) {
            assert_eq!(Reply::decode(&encoded_reply(&reply, request_id)), Ok((request_id, reply)));
        }
    }

    #[test]
    fn a_frame_has_the_documented_bytes() {
        let request = Request::Delete { database: Database::Brlock, key: vec![0xAA, 0xBB] };
        let expected = [19, 0, 0, 0, 3, 0, 0, 0, 0x2A, 0, 0, 0, 3, 2, 0, 0, 0, 0xAA, 0xBB];
        assert_eq!(encoded_request(&request, 0x2A), expected);
    }

    #[test]
    fn a_frame_cut_anywhere_is_refused() {
        for request in requests() {
            let frame = encoded_request(&request, 1);
            for end in 0..frame.len() {
                assert!(Request::decode(&frame[..end]).is_err(), "{request:?} cut at {end}");
            }
        }
    }

    #[test]
    fn a_payload_cut_anywhere_names_the_field() {
        for request in requests() {
            let frame = encoded_request(&request, 1);
            for end in HEADER_LEN..frame.len() {
                let mut shorter = frame[..end].to_vec();
                shorter[..4].copy_from_slice(&(end as u32).to_le_bytes());
                let error = Request::decode(&shorter).expect_err("a field is missing");
                assert!(matches!(error, FrameError::Truncated { .. }), "{request:?} cut at {end}: {error}");
            }
        }
    }

    #[test]
    fn any_damaged_byte_is_decoded_or_refused_without_panic() {
        let frames = requests().into_iter().map(|request| encoded_request(&request, 1));
        for frame in frames.chain(replies().into_iter().map(|reply| encoded_reply(&reply, 1))) {
            for offset in 0..frame.len() {
                for bit in 0..8 {
                    let mut damaged = frame.clone();
                    damaged[offset] ^= 1 << bit;
                    let _ = Request::decode(&damaged);
                    let _ = Reply::decode(&damaged);
                }
            }
        }
    }

    #[test]
    fn bytes_after_the_last_field_are_refused() {
        let mut frame = encoded_reply(&Reply::Proceed, 1);
        frame.push(0);
        frame[0] += 1;
        assert_eq!(Reply::decode(&frame), Err(FrameError::Trailing { offset: HEADER_LEN, excess: 1 }));
    }

    #[test]
    fn unknown_values_are_named_with_their_place() {
        let cases: [(usize, u8, &str); 4] =
            [(4, 0x7F, "kind"), (5, 1, "flags"), (7, 1, "reserved"), (12, 5, "database")];
        for (offset, value, name) in cases {
            let mut frame =
                encoded_request(&Request::Delete { database: Database::Locking, key: vec![1] }, 1);
            frame[offset] = value;
            match Request::decode(&frame) {
                Err(FrameError::Value { field, .. }) => assert_eq!(field, name),
                other => panic!("{name} went unnoticed: {other:?}"),
            }
        }
    }

    #[test]
    fn success_is_not_a_refusal() {
        let mut frame = encoded_reply(&Reply::Refuse { tdb_error: TdbError::Io }, 1);
        frame[HEADER_LEN] = 0;
        assert_eq!(
            Reply::decode(&frame),
            Err(FrameError::Value { field: "tdb_error", offset: 12, value: 0 })
        );
    }

    #[test]
    fn a_hostile_count_is_refused_before_memory_is_asked_for() {
        let mut frame = encoded_request(&Request::Records { records: Vec::new() }, 1);
        frame[HEADER_LEN..].copy_from_slice(&u32::MAX.to_le_bytes());
        assert!(matches!(Request::decode(&frame), Err(FrameError::Truncated { field: "database", .. })));
    }

    #[test]
    fn a_message_that_fits_no_frame_is_refused_and_leaves_no_trace() {
        let request =
            Request::Store { database: Database::Brlock, key: vec![0; 24], value: vec![0; MAX_FRAME] };
        let mut out = vec![1, 2, 3];
        assert!(matches!(request.encode(1, &mut out), Err(FrameError::TooLarge { .. })));
        assert_eq!(out, [1, 2, 3]);
    }

    #[test]
    fn the_buffer_cuts_a_stream_that_arrives_in_any_pieces() {
        let stream: Vec<u8> = requests().iter().flat_map(|request| encoded_request(request, 3)).collect();
        for piece_len in [1, 2, 3, 11, 12, 13, 100, stream.len()] {
            let mut buffer = FrameBuffer::new();
            let mut seen = Vec::new();
            for piece in stream.chunks(piece_len) {
                buffer.push(piece).expect("memory");
                while let Some(frame) = buffer.take_frame().expect("sound") {
                    seen.push(Request::decode(&frame).expect("sound").1);
                }
            }
            assert_eq!(seen, requests());
        }
    }

    #[test]
    fn the_buffer_refuses_an_impossible_length_at_once() {
        for length in [0, 11, MAX_FRAME as u32 + 1, u32::MAX] {
            let mut buffer = FrameBuffer::new();
            buffer.push(&length.to_le_bytes()).expect("memory");
            assert_eq!(buffer.take_frame(), Err(FrameError::Length { length: u64::from(length) }));
        }
    }
}
