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
//! records ([`Request::Records`]) under the same request id, and continues to wait. To save this round trip,
//! a process may send records ahead of its request, under the same id. The sidecar then does not ask for
//! these records.
//!
//! After a lost connection, the process sends Hello again and retries its request. So the sidecar may get a
//! request that it has already handled. A new request id cancels the previous request.
//!
//! # Obligations of the sidecar
//!
//! - It creates its page before it listens, because a process maps the page before it connects.
//! - It serves each `smbd` process independently of all others. A process may hold the chain lock of a record
//!   while it waits for a reply, so the sidecar could deadlock if that reply waited for the lock or for
//!   another process. Likewise, a process may be unable to send the records for a `Reply::Need` until another
//!   process has got its own reply. Only `Look`, `ReclaimRefused`, `LeaseRefused`, `AwaitWrites`,
//!   `Contending`, `Creating` and the requests about tree connects are always sent without a lock, so only
//!   the replies to these may wait for a lock. When the sidecar delays its reply to an `Opening` request for
//!   `ANY_FILE`, that delay has a timeout.
//! - It updates the shared page before it replies `Proceed`. The page must name the `smbd` instance to which
//!   the process belongs ([`crate::LeaseWriter::bind`]). The page's filter must also contain the keys of
//!   everything that the reply grants.
//! - It treats a reset connection like a closed one: a process may exit without reading a reply.

use crate::file::{
    Create, Deleted, Deletion, Examination, FileStamp, FileState, HandleState, NamedFile, Refusal, Rehearsal,
    Rehearsed, RootDetails, StorageSession,
};
use crate::tdb::{Database, TdbError};

/// The version of this protocol, checked in [`Request::Hello`].
pub const PROTOCOL: u16 = 18;

/// A wildcard file key that no real file has. While at least one file is waiting to be deleted, the sidecar
/// also marks this key as due for deletion in the shared page. By looking up this key, `smbd` can tell
/// whether any deletion is pending.
pub const ANY_FILE: [u8; 24] = [0; 24];

/// Bytes before the payload.
pub const HEADER_LEN: usize = 12;

/// The maximum length of a frame. A `locking.tdb` record takes 132 bytes per open, so 8 MiB is enough for
/// 63,000 opens of one file. It is also enough for 58,000 locks of 72 bytes each, even at a disconnect, when
/// each lock is sent twice (as released and as taken). If a change does not fit, the shim sends
/// [`Request::Unreported`] instead.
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

/// What `smbd` is doing when it stores the record of a durable open. The numbers are part of the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Intent {
    /// A CREATE has made its open durable.
    New = 0,
    /// The process begins a reclaim: it asks the cluster to assign it an open that it does not own yet. The
    /// reply is [`Reply::Claimed`], or [`Reply::Proceed`] if Holdfast does not protect the share.
    Claim = 1,
    /// The process completes a reclaim. The cluster has already assigned the open to this process, and Samba
    /// has reopened the file. Samba now returns the handle to the client.
    Grant = 2,
    /// The process changes an open that it already owns.
    Change = 3,
    /// The process marks an open as disconnected, so that it can be reclaimed later. This happens when the
    /// client's connection is lost, or when a reclaim has failed.
    Disconnect = 4,
}

impl Intent {
    /// All variants, in numerical order.
    pub const ALL: [Self; 5] = [Self::New, Self::Claim, Self::Grant, Self::Change, Self::Disconnect];
}

/// A message from an `smbd` process to the sidecar.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// The first frame of every connection.
    Hello {
        /// [`PROTOCOL`] of the shim.
        protocol: u16,
        /// Identifies one run of the SMB service. The first process to open the databases chooses these
        /// random bytes, and all processes that it forks inherit them. The bytes also authenticate a new
        /// connection to the sidecar, whichever user the process is running as at the time.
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
        /// The absolute path of the `smb.conf` that the process uses. Empty if it is unknown.
        smb_conf: Vec<u8>,
        /// A human-readable list of the functions that the shim should intercept, but that Samba calls
        /// directly. Usually empty.
        unbound_hooks: Vec<u8>,
        /// A human-readable list of the ways in which Samba's structures differ from what the shim expects
        /// for this Samba version. Usually empty.
        differences: Vec<u8>,
    },
    /// Asks for permission to store a record. Records that describe an SMB open use `StoreOpen` instead.
    /// `smbd` stores the record only after [`Reply::Proceed`].
    Store {
        /// The database.
        database: Database,
        /// The key.
        key: Vec<u8>,
        /// The complete new value.
        value: Vec<u8>,
    },
    /// Asks whether the record of this open may be stored. The fields after `value` carry information that
    /// Samba's records do not contain.
    StoreOpen {
        /// Identifies the open by the low 32 bits of its persistent id.
        open: u32,
        /// Why `smbd` stores the record. This matters only for a durable open.
        intent: Intent,
        /// The complete new value.
        value: Vec<u8>,
        /// The TreeId of the current SMB request. It is also the key of the tree connect's record.
        tree_id: u32,
        /// Whether the last CREATE request that this process handled opened its file with
        /// FILE_DELETE_ON_CLOSE.
        deletes_file: bool,
        /// Whether that CREATE made the file.
        has_created: bool,
        /// Whether the client is Linux, which opens a file again without an error if its reclaim is refused.
        reopens_silently: bool,
        /// The `FileState` of the file whose handle most recently became durable in this process.
        file_state: FileState,
        /// The groups that the open's user got at logon. Only the shim decodes them.
        groups: Option<Vec<u8>>,
    },
    /// Reports that Samba has admitted a client to a file share, but has not accessed the share's storage
    /// yet. If the reply is [`Reply::Proceed`], the tree connect lasts until the process sends
    /// [`Request::LeaveShare`]. If it is [`Reply::UnprotectedShare`], the process goes on with
    /// [`Request::EnterUnprotected`].
    TreeConnect {
        /// The TreeId, which is the key of the tree connect's record.
        tree_id: u32,
        /// The name of the share.
        share: Vec<u8>,
        /// Whether `smbd` has made the share from `[homes]`.
        is_home: bool,
        /// Whether the client speaks SMB1.
        is_smb1: bool,
    },
    /// Asks whether the client of this tree connect may enter the share. It is sent once `smbd` has resolved
    /// the share's directory. If the reply is [`Reply::Proceed`], `smbd` responds to the client. If it is
    /// [`Reply::Retry`], the process checks the directory and asks again. With `wide links`, a client can
    /// follow a symbolic link to a directory outside the share, and this request is also sent for each such
    /// directory.
    EnterShare {
        /// The TreeId.
        tree_id: u32,
        /// The absolute path of the share's root, as resolved for this client.
        directory: Vec<u8>,
        /// The device of the directory, as in Samba's file ids; zero if it is unknown.
        device: u64,
        /// Whether clients can follow symbolic links out of the directory without the shim sending another
        /// `EnterShare`.
        follows_wide_links: bool,
        /// Whether a VFS module reaches the storage without a mount, so that `directory` is no local path.
        bypasses_kernel: bool,
    },
    /// Asks whether a client of a protected share may open a file that has several hard links, and so may
    /// also be in a share that another node serves.
    EnterFile {
        /// The TreeId.
        tree_id: u32,
        /// The key of the file in `locking.tdb`.
        file: [u8; 24],
    },
    /// Like [`Request::EnterShare`] or [`Request::EnterFile`], for an unprotected share. The reply is
    /// [`Reply::UnprotectedShare`] if no protected share has these files. After any other reply, the tree
    /// connect lasts until the process sends [`Request::LeaveShare`].
    EnterUnprotected {
        /// The TreeId.
        tree_id: u32,
        /// The name of the share.
        share: Vec<u8>,
        /// The share's root, or the directory to which a wide link leads.
        directory: Vec<u8>,
        /// Whether a VFS module reaches the storage without a mount.
        bypasses_kernel: bool,
        /// The key of a file that has several hard links, if the request is about one.
        file: Option<[u8; 24]>,
    },
    /// Reports the [mark](crate::mark) on the root of a protected share. The reply is [`Reply::Proceed`],
    /// [`Reply::WriteMark`] or [`Reply::ForeignStorage`].
    CheckMark {
        /// The name of the share.
        share: Vec<u8>,
        /// The inode of the root.
        inode: u64,
        /// The value of the attribute. Empty if there is none.
        found: Vec<u8>,
        /// The share's option `holdfast:replaces`.
        replaced: Vec<u8>,
        /// The `errno` that says why the mark cannot be written, or 0.
        errno: u32,
        /// Whether a rehearsal asks. The root is then that of all clients of the share.
        is_rehearsal: bool,
    },
    /// Reports that the share of a tree connect has the option `holdfast:durability = relaxed`. It is sent
    /// before the first CREATE in that tree connect. The tree connect stays `relaxed` even if `smb.conf`
    /// changes later. If the reply is not [`Reply::Proceed`], the tree connect uses `strict` instead.
    Relaxed {
        /// The TreeId.
        tree_id: u32,
    },
    /// Reports the end of a tree connect, after its files are closed.
    LeaveShare {
        /// The TreeId.
        tree_id: u32,
    },
    /// Asks for permission to release and take the given byte-range locks on a file. `smbd` makes the change
    /// only after [`Reply::Proceed`]. For `brlock.tdb`, this request is sent instead of `Store` and `Delete`,
    /// except under CTDB. It leaves out the locks that [`Request::Locked`] will report.
    Locks {
        /// The key of the file's record.
        key: Vec<u8>,
        /// The locks that are removed from the record, in their stored form.
        released: Vec<u8>,
        /// The locks that are added to the record.
        taken: Vec<u8>,
    },
    /// Reports the result of a LOCK on a durable handle, before the client gets its response. `smbd` has
    /// already stored the locks, and keeps them regardless of the reply.
    Locked {
        /// Identifies the open by the low 32 bits of its persistent id.
        open: u32,
        /// The locks that the open has released, in their stored form.
        released: Vec<u8>,
        /// The locks that the open has taken.
        taken: Vec<u8>,
        /// `Open.LockSequenceArray` after the LOCK (MS-SMB2 3.3.1.10).
        sequences: [u8; 64],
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
    /// - under CTDB, for an open that may have belonged to another node
    ///   ([`crate::PageReader::must_ask_before_read`]);
    /// - for a file's share-mode record, if it may still lack the entries of orphaned opens, which no longer
    ///   belong to any SMB server ([`crate::PageReader::must_ask_before_share_modes`]);
    /// - without CTDB, for an open that may belong to another process.
    ///
    /// The reply may be delayed until CTDB has recovered, or until the other process has released the open.
    /// The reply must not be cached: the process asks again each time before it takes the lock.
    Look {
        /// The database.
        database: Database,
        /// The key.
        key: Vec<u8>,
    },
    /// Reports that this process is about to send another process a message to break an oplock or a lease, on
    /// a file that the sidecar tracks. The sidecar needs this report because Samba's records do not show that
    /// a break is in flight, and the sender does not always wait for the break to complete. `smbd` sends the
    /// break message whatever the sidecar replies.
    Break {
        /// The receiver: its server id in Samba's format.
        receiver: [u8; 24],
        /// The message.
        message: Vec<u8>,
    },
    /// Reports what a client has set on a durable handle, before the client gets its response. `smbd` keeps
    /// the new state regardless of the reply.
    Handle {
        /// Identifies the open by the low 32 bits of its persistent id.
        open: u32,
        /// The new state.
        state: HandleState,
    },
    /// Reports changes that the process has already stored without asking the sidecar. They concern the share
    /// modes, the lease and the locks of the handle `open`. The process sends the changed records in a
    /// `Records` message before this request. The sidecar uses only those parts of the records that describe
    /// `open`.
    CatchUp {
        /// The open.
        open: u32,
        /// The new state of the handle, if the client has set any. It does not mark the file for deletion.
        handle: Option<HandleState>,
    },
    /// Announces that `smbd` is about to change a file that the sidecar tracks. `smbd` makes the changes
    /// regardless of the reply. After any reply other than [`Reply::Proceed`], it syncs each change before
    /// acknowledging it to the client.
    Changing {
        /// The key of the file in `locking.tdb`.
        file: [u8; 24],
        /// The durable opens of the file in this process.
        opens: Vec<u32>,
        /// Whether the process has announced this before. It repeats an announcement before each change of a
        /// file that has other opens, and the sidecar commits it only if one of them is new.
        is_repeated: bool,
        /// Whether the changes affect the file's data, and not only its metadata.
        changes_data: bool,
        /// Whether the process acknowledges changes before they are on stable storage.
        is_dirty: bool,
    },
    /// Reports that all changes that this process has acknowledged for a file are on stable storage.
    Synced {
        /// The key of the file in `locking.tdb`.
        file: [u8; 24],
        /// The durable opens of the file in this process.
        opens: Vec<u32>,
        /// Whether the process goes on changing the file without a new [`Request::Changing`].
        is_changing: bool,
        /// See [`FileState::unchanged_until_ns`].
        unchanged_until_ns: i64,
        /// The file's size and timestamps as they are on stable storage.
        synced: FileStamp,
    },
    /// Reports that `smbd` has refused a reclaim, and has stored the open as disconnected again.
    ReclaimRefused {
        /// The open.
        open: u32,
        /// The TreeId of the request.
        tree_id: u32,
        /// The reason for the refusal.
        refusal: Refusal,
    },
    /// Reports that a client tried to reclaim an open, and that `smbd` refused before the cluster had
    /// assigned the open to this process.
    OpenNotFound {
        /// The open that the client has asked for.
        open: u32,
    },
    /// Reports that a reclaim is waiting for its byte-range locks in the kernel. No open expires meanwhile.
    ReclaimWaits,
    /// Asks whether `smbd` may answer a NEGOTIATE, while a fence is pending. Any reply but
    /// [`Reply::Proceed`] resets the connection.
    Negotiate,
    /// Reports that Linux has entered a share. It now reclaims each handle that it still wants.
    LinuxIsHere {
        /// The client.
        client_guid: [u8; 16],
    },
    /// Reports that `smbd` has refused a CREATE, possibly because the record in `leases.tdb` has an outdated
    /// name for the file. The process holds no chain lock when it sends this request. The reply
    /// [`Reply::Retry`] means that the sidecar has updated the name.
    LeaseRefused {
        /// The key of the lease in `leases.tdb`.
        lease: [u8; 32],
        /// The key of the file in `locking.tdb`.
        file: [u8; 24],
        /// The path by which the client tried to open the file.
        path: Vec<u8>,
    },
    /// Asks whether a client may open a file that is possibly due for deletion
    /// ([`crate::PageReader::may_delete_file`]). After [`Reply::Refuse`], the client gets DELETE_PENDING.
    Opening {
        /// The key of the file in `locking.tdb`. If it is [`ANY_FILE`], the sidecar delays its reply while
        /// deletions are pending in the share.
        file: [u8; 24],
        /// The path by which the client opens the file, or the name of the share if `file` is [`ANY_FILE`].
        path: Vec<u8>,
        /// Whether the client may change the file's data.
        may_write: bool,
    },
    /// Reports a CREATE for a file that may have a disconnected open with delete-on-close, or that an orphan
    /// may reserve. The user has the desired access, and the process holds no chain lock. [`Reply::Retry`]
    /// means that the CREATE has ended an open with delete-on-close, so the file may be gone.
    /// [`Reply::Refuse`] means that the file stays marked for deletion, and [`Reply::Unavailable`] that it is
    /// reserved.
    Contending {
        /// The key of the file in `locking.tdb`.
        file: [u8; 24],
        /// The desired access, without generic rights.
        access: u32,
        /// The client that has sent the CREATE.
        client_guid: [u8; 16],
    },
    /// Reports a CREATE that asks for a durable v2 handle, before Samba carries it out. The process holds no
    /// chain lock. If the CREATE is a replay, the sidecar closes the open of the first attempt. The reply is
    /// [`Reply::Replayed`] or [`Reply::Proceed`].
    Creating(Create),
    /// Reports that no replay may take a file of this name for its own. Either the announced CREATE has ended
    /// without a protected open, or another request is about to use the name.
    NotCreating {
        /// See [`Create::name`].
        name: u64,
    },
    /// Asks for the next work on behalf of a dead process. The reply is [`Reply::Examine`],
    /// [`Reply::Delete`], or [`Reply::Proceed`] if there is none. Only a deleter process sends this request
    /// (see [`crate::PageWriter::want_deleter`]).
    NextDeletion,
    /// Reports the result of a [`Reply::Examine`].
    Examined {
        /// The state of each file, in the order of the request, or `None` for a file that was not found. The
        /// list is empty if the storage of the share is not mounted.
        found: Vec<Option<FileStamp>>,
    },
    /// Reports that a reclaim cannot tell whether another program has changed the file. The process breaks
    /// the lease after its response.
    InDoubt {
        /// Identifies the open by the low 32 bits of its persistent id.
        open: u32,
    },
    /// Asks whether the deletion still holds, now that the deleter keeps all writers out of the file. The
    /// reply is [`Reply::Proceed`], or [`Reply::Skip`] if a client has saved the file meanwhile.
    Deleting {
        /// The key of the file in `locking.tdb`.
        file: [u8; 24],
    },
    /// Reports the result of a deletion.
    Deleted {
        /// The key of the file in `locking.tdb`.
        file: [u8; 24],
        /// Whether the file was deleted, or why not.
        result: Deleted,
        /// The NTSTATUS with which Samba has refused, or 0.
        status: u32,
    },
    /// Reports the result of a rehearsal (a dry run of a takeover), or asks for the next rehearsal. The reply
    /// is [`Reply::Rehearse`] or [`Reply::Retry`], or [`Reply::Proceed`] if there is nothing to rehearse.
    Rehearse {
        /// The TCP source port of the client that this process serves. See
        /// [`crate::PageWriter::set_rehearsal_port`].
        port: u16,
        /// The result of the last rehearsal, or `None` to ask for the next rehearsal.
        result: Option<Rehearsed>,
    },
    /// Reports that Samba has not granted a durable handle for a newly created file, although the client
    /// asked for one.
    NotGranted {
        /// The TreeId.
        tree_id: u32,
    },
    /// Reports how a client's request in a share has ended, or that it waits for storage that has failed. It
    /// is sent only while [`crate::PageReader::must_report_requests`], and at most every two seconds.
    Answered {
        /// The TreeId.
        tree_id: u32,
        /// Whether the request has failed or waits.
        has_failed: bool,
    },
    /// Reports that a client tries to log on. It is sent as seldom as [`Self::Answered`].
    LoggingOn,
    /// Reports the storage session through which the process is about to access a share. The sidecar replies
    /// once the cluster has recorded the session. This request is sent only if
    /// [`crate::StorageTraits::has_sessions`] is set.
    UsesStorage {
        /// The name of the share.
        share: Vec<u8>,
        /// Whether `smbd` has made the share from `[homes]`.
        is_home: bool,
        /// The session.
        session: StorageSession,
    },
    /// Asks the sidecar to reply only once no outstanding write from a killed process can still reach `file`.
    /// `smbd` waits for the reply before it opens the file. The process holds no chain lock when it sends
    /// this request, and sends it only if [`crate::StorageTraits::has_late_writes`] is set.
    AwaitWrites {
        /// The key of the file in `locking.tdb`.
        file: [u8; 24],
    },
    /// Reports that a change to this record cannot be sent to the sidecar, because the change is too large
    /// for a frame or for the available memory. Before the sidecar replies, it stops protecting the handles
    /// that the record describes. `smbd` then makes the change.
    Unreported {
        /// The database.
        database: Database,
        /// The key.
        key: Vec<u8>,
    },
    /// Asks the sidecar to update the other nodes' copies of a record before it is stored here, so that the
    /// change survives the death of this node. See [`crate::CtdbFlags::IS_SHARED`].
    Mirror {
        /// The database.
        database: Database,
        /// The key.
        key: Vec<u8>,
        /// The new value, with CTDB's header.
        stored: Vec<u8>,
    },
    /// Answers [`Reply::Need`], with the same keys in the same order. A process may also send this message
    /// ahead of a request, with the records that the sidecar will probably need.
    Records {
        /// The records as they are stored now.
        records: Vec<Record>,
    },
    /// The records of [`Reply::Need`] could not be read. The process has cancelled its request, and
    /// expects no reply.
    Abandon {
        /// The error that occurred.
        tdb_error: TdbError,
    },
    /// Reports that a child process of `smbd` has been killed by its self-fence timer, which fires when the
    /// service lease expires. The main `smbd` process sends this message between its requests, and expects no
    /// reply.
    TimerKill {
        /// The killed process.
        pid: u32,
    },
    /// Like [`Request::TimerKill`], for a child process that has crashed.
    Crash {
        /// The crashed process.
        pid: u32,
    },
}

/// A message from the sidecar to an `smbd` process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// Hello was accepted.
    Welcome,
    /// The `smbd` that sent Hello is not the one that this sidecar is responsible for. From now on, that
    /// `smbd` runs as if the shim were not loaded.
    Stranger,
    /// Perform the operation. The cluster has committed everything that the operation requires.
    Proceed,
    /// The shim must fail the operation without calling libtdb, and make `tdb_error()` return the given
    /// error. If Samba may already have changed something for the current SMB request, the process exits
    /// instead, as after [`Reply::Exit`].
    Refuse {
        /// The error that `smbd` gets.
        tdb_error: TdbError,
    },
    /// Do not call libtdb, but return success. `smbd` will then detect by itself that it must not change the
    /// record, and will send its client the usual response.
    ///
    /// In reply to [`Request::Deleting`], it means that the file must stay.
    Skip,
    /// The reply to a [`Request::TreeConnect`] for a share that Holdfast does not protect. The client passes
    /// the gate only where it reaches the files of a protected share.
    UnprotectedShare,
    /// A [`Request::Relaxed`] or [`Request::Changing`] was not recorded, so the process must sync each change
    /// before acknowledging it.
    SyncEachChange,
    /// The sidecar needs these records before it can reply.
    Need {
        /// The keys of the records.
        keys: Vec<RecordKey>,
    },
    /// The process must exit at once, without storing another record or responding to its client. The client
    /// will then reconnect. The sidecar sends this reply in two cases: the process belongs to an `smbd`
    /// instance that a newer instance has replaced, or no correct response to the client is possible.
    Exit,
    /// The process should repeat its request, which may succeed now. For example, the storage of a share may
    /// have been mounted in the meantime.
    Retry,
    /// This node cannot serve the share of a tree connect now. The process refuses the tree connect, or
    /// resets the connection.
    Unavailable {
        /// Whether another living node serves the share.
        is_served_elsewhere: bool,
    },
    /// Another site has the current copy of the share. The process refuses the tree connect.
    AtOtherSite,
    /// The process should write this mark, and then repeat its [`Request::CheckMark`].
    WriteMark {
        /// The value of the attribute.
        mark: Vec<u8>,
    },
    /// The storage belongs to another cluster, or to a later generation. The process must not use it.
    ForeignStorage {
        /// What has been found and what to do, for operators.
        why: Vec<u8>,
    },
    /// The cluster has assigned the reclaimed open to the process. The process now stores the open's record,
    /// and compares the file with `known` to detect unexpected changes.
    Claimed {
        /// Describes the versions of the file that the client may have seen. It is `None` for a persistent
        /// handle, because other clients may have changed the file of such a handle.
        known: Option<FileState>,
        /// Whether the open was made with FILE_DELETE_ON_CLOSE.
        deletes_file: bool,
        /// See [`HandleState::has_marked_file`].
        has_marked_file: bool,
    },
    /// An earlier attempt of this CREATE has made the file that now has its name, or may have made it.
    Replayed {
        /// If the cluster had committed the earlier attempt's open of this very file: what it knew of the
        /// file.
        committed: Option<FileStamp>,
    },
    /// Like [`Reply::Proceed`]. It is sent when the value to be stored drops disconnected opens from a file's
    /// share-mode record. After storing the value, the process also removes the records of those opens'
    /// leases.
    Purged {
        /// The keys of the leases in `leases.tdb`, 32 bytes each.
        leases: Vec<u8>,
    },
    /// The reply to a [`Request::Break`] whose target is a disconnected open. The process must send the break
    /// to another open instead, which has the same lease. The fields identify that other open.
    Redirect {
        /// The process that has the other open, as a server id in Samba's format.
        receiver: [u8; 24],
        /// The number of the other open within its process.
        share_file_id: u64,
    },
    /// Delete this file, and report the result.
    Delete(Box<Deletion>),
    /// Examine these files, and report the result.
    Examine(Box<Examination>),
    /// Run this rehearsal, and report the result.
    Rehearse(Box<Rehearsal>),
    /// The cluster does not protect the open that this record describes. If the open is new, `smbd` grants it
    /// as a non-durable handle. If it already exists, `smbd` stores the record as usual.
    NotDurable,
}

/// An error in decoding or encoding a frame: either the bytes are not a valid frame, or the message does not
/// fit into one.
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
        /// The length of that frame.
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

/// Implements `encode` and `decode` from a table of each message's kind and fields.
macro_rules! messages {
    ($type:ident { $($kind:literal => $variant:ident $({ $($field:ident),* })? $(($inner:ident))?,)* }) => {
        impl $type {
            /// The name of the variant, for error messages.
            #[must_use]
            pub fn name(&self) -> &'static str {
                match self {
                    $(Self::$variant { .. } => stringify!($variant),)*
                }
            }

            /// Appends the frame of this message to `out`. On an error, `out` is unchanged.
            ///
            /// # Errors
            ///
            /// [`FrameError::TooLarge`] or [`FrameError::NoMemory`]; nothing else.
            pub fn encode(&self, request_id: u32, out: &mut Vec<u8>) -> Result<(), FrameError> {
                match self {
                    $(Self::$variant $({ $($field),* })? $(($inner))? => {
                        encode($kind, request_id, &[$($($field),*)? $($inner)?], out)
                    })*
                }
            }

            /// Decodes a whole frame into its request id and the message.
            ///
            /// # Errors
            ///
            /// Fails if the frame is malformed. The connection should then be closed.
            pub fn decode(frame: &[u8]) -> Result<(u32, Self), FrameError> {
                let (mut decoder, kind, request_id) = Decoder::begin(frame)?;
                let message = match kind {
                    $($kind => Self::$variant
                        $({ $($field: Field::decode(&mut decoder, stringify!($field))?),* })?
                        $((Field::decode(&mut decoder, stringify!($inner))?))?,)*
                    _ => return Err(FrameError::Value { field: "kind", offset: 4, value: kind.into() }),
                };
                decoder.end()?;
                Ok((request_id, message))
            }
        }
    };
}

// The number before each variant is the `kind` byte in the frame's header. A number is never reused. The
// numbers of replies have the high bit set.
messages!(Request {
    0x01 => Hello {
        protocol, instance, main_pid, pid, samba_version, client, smb_conf, unbound_hooks, differences
    },
    0x02 => Store { database, key, value },
    0x03 => Delete { database, key },
    0x04 => Records { records },
    0x05 => Abandon { tdb_error },
    0x06 => Look { database, key },
    0x08 => Break { receiver, message },
    0x0B => Locks { key, released, taken },
    0x0C => StoreOpen { open, intent, value, tree_id, deletes_file, has_created, reopens_silently, file_state, groups },
    0x0E => Handle { open, state },
    0x0F => Changing { file, opens, is_repeated, changes_data, is_dirty },
    0x10 => Synced { file, opens, is_changing, unchanged_until_ns, synced },
    0x12 => ReclaimRefused { open, tree_id, refusal },
    0x13 => Opening { file, path, may_write },
    0x14 => NextDeletion,
    0x15 => Deleted { file, result, status },
    0x16 => Rehearse { port, result },
    0x17 => NotGranted { tree_id },
    0x18 => CatchUp { open, handle },
    0x19 => UsesStorage { share, is_home, session },
    0x1A => AwaitWrites { file },
    0x1B => OpenNotFound { open },
    0x1C => LeaseRefused { lease, file, path },
    0x1D => TimerKill { pid },
    0x20 => Unreported { database, key },
    0x21 => Mirror { database, key, stored },
    0x22 => Locked { open, released, taken, sequences },
    0x23 => Contending { file, access, client_guid },
    0x24 => Creating(create),
    0x25 => NotCreating { name },
    0x26 => Crash { pid },
    0x27 => Answered { tree_id, has_failed },
    0x28 => LoggingOn,
    0x29 => Deleting { file },
    0x30 => TreeConnect { tree_id, share, is_home, is_smb1 },
    0x31 => EnterShare { tree_id, directory, device, follows_wide_links, bypasses_kernel },
    0x32 => LeaveShare { tree_id },
    0x33 => Relaxed { tree_id },
    0x69 => EnterFile { tree_id, file },
    0x6A => EnterUnprotected { tree_id, share, directory, bypasses_kernel, file },
    0x6B => CheckMark { share, inode, found, replaced, errno, is_rehearsal },
    0x6E => ReclaimWaits,
    0x7A => Negotiate,
    0x34 => LinuxIsHere { client_guid },
    0x73 => Examined { found },
    0x74 => InDoubt { open },
});

messages!(Reply {
    0x81 => Welcome,
    0xC0 => Stranger,
    0x82 => Proceed,
    0x83 => Refuse { tdb_error },
    0x84 => Need { keys },
    0x85 => Exit,
    0x86 => Skip,
    0x87 => Retry,
    0xB0 => Unavailable { is_served_elsewhere },
    0xB1 => AtOtherSite,
    0xE9 => WriteMark { mark },
    0xEA => ForeignStorage { why },
    0x88 => Claimed { known, deletes_file, has_marked_file },
    0x89 => Delete(deletion),
    0x8A => Rehearse(rehearsal),
    0x8B => Purged { leases },
    0x8C => Redirect { receiver, share_file_id },
    0x8D => UnprotectedShare,
    0x8E => SyncEachChange,
    0x8F => Replayed { committed },
    0xA0 => NotDurable,
    0xF3 => Examine(examination),
});

/// Splits the byte stream of a connection into frames.
///
/// An invalid length is rejected as soon as the header has arrived. So the buffer never holds more than
/// [`MAX_FRAME`] bytes plus the data of one `push`.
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

/// Appends one frame. The memory is reserved first, so that encoding cannot fail halfway.
fn encode(kind: u8, request_id: u32, fields: &[&dyn Field], out: &mut Vec<u8>) -> Result<(), FrameError> {
    let mut length = HEADER_LEN;
    fields.iter().for_each(|field| field.encode(&mut |bytes| length += bytes.len()));
    let length_on_wire = match u32::try_from(length) {
        Ok(on_wire) if length <= MAX_FRAME => on_wire,
        _ => return Err(FrameError::TooLarge { length }),
    };
    out.try_reserve(length).map_err(|_| FrameError::NoMemory { length })?;
    let header: [&dyn Field; 3] = [&length_on_wire, &[kind, 0, 0, 0], &request_id];
    header.iter().chain(fields).for_each(|field| field.encode(&mut |bytes| out.extend_from_slice(bytes)));
    Ok(())
}

/// A type with a wire encoding.
trait Field {
    /// Passes the bytes to `put`, piece by piece.
    fn encode(&self, put: &mut dyn FnMut(&[u8]));

    /// Decodes the next field. `field` is its name in error messages.
    fn decode(decoder: &mut Decoder<'_>, field: &'static str) -> Result<Self, FrameError>
    where
        Self: Sized;
}

/// Implements [`Field`] for integers, for one-byte enumerations, or for structures.
macro_rules! fields {
    (integers: $($type:ty),*) => {$(
        impl Field for $type {
            fn encode(&self, put: &mut dyn FnMut(&[u8])) {
                put(&self.to_le_bytes());
            }

            fn decode(decoder: &mut Decoder<'_>, field: &'static str) -> Result<Self, FrameError> {
                decoder.fixed(field).map(Self::from_le_bytes)
            }
        }
    )*};
    (one_of: $($type:ty = $values:expr),*) => {$(
        #[allow(clippy::cast_lossless, reason = "only `bool` has a `From`")]
        impl Field for $type {
            fn encode(&self, put: &mut dyn FnMut(&[u8])) {
                put(&[*self as u8]);
            }

            fn decode(decoder: &mut Decoder<'_>, field: &'static str) -> Result<Self, FrameError> {
                let offset = decoder.offset;
                let [number] = decoder.fixed(field)?;
                let unknown = FrameError::Value { field, offset, value: number.into() };
                $values.into_iter().find(|value| *value as u8 == number).ok_or(unknown)
            }
        }
    )*};
    (structures: $($type:ident { $($field:ident),* })*) => {$(
        impl Field for $type {
            fn encode(&self, put: &mut dyn FnMut(&[u8])) {
                $(self.$field.encode(put);)*
            }

            fn decode(decoder: &mut Decoder<'_>, _: &'static str) -> Result<Self, FrameError> {
                Ok(Self { $($field: Field::decode(decoder, stringify!($field))?),* })
            }
        }
    )*};
}

fields!(integers: u16, u32, u64, i64);
fields!(one_of: bool = [false, true], Database = Database::ALL, TdbError = TdbError::ALL);
fields!(one_of: Refusal = Refusal::ALL, Deleted = Deleted::ALL, Intent = Intent::ALL);
fields!(structures:
    RecordKey { database, key }
    Record { database, key, value }
    FileStamp { size, write_time_ns, change_time_ns }
    FileState {
        synced, is_changing, unchanged_until_ns, born_ns, is_dirty, root_device, examined, is_in_doubt
    }
    Examination { share, directory, root_device, owner, uid, groups, files }
    NamedFile { file, path }
    HandleState { position, allocation_size, is_write_time_sticky, has_marked_file }
    Create { name, client_guid, create_guid, directory, uid, file, lease, announces }
    Deletion { share, directory, path, file, state, owner, uid, groups }
    Rehearsal { share, has_fixed_path, owner, client, directory, path, file, state, access, groups, is_user_only }
    Rehearsed { failure, root, is_empty, is_restricted, cpu_ns, details }
    StorageSession { cluster, client, mount_point, ends_with_process }
    RootDetails { errno, resolved, has_other_path }
);

/// Encodes a length or count as a `u32`. A larger count is clamped to `u32::MAX`, but is never sent, because
/// its frame is rejected as too long.
fn encode_count(count: usize, put: &mut dyn FnMut(&[u8])) {
    u32::try_from(count).unwrap_or(u32::MAX).encode(put);
}

impl<const N: usize> Field for [u8; N] {
    fn encode(&self, put: &mut dyn FnMut(&[u8])) {
        put(self);
    }

    fn decode(decoder: &mut Decoder<'_>, field: &'static str) -> Result<Self, FrameError> {
        decoder.fixed(field)
    }
}

impl Field for Vec<u8> {
    fn encode(&self, put: &mut dyn FnMut(&[u8])) {
        encode_count(self.len(), put);
        put(self);
    }

    fn decode(decoder: &mut Decoder<'_>, field: &'static str) -> Result<Self, FrameError> {
        let truncated = FrameError::Truncated { field, offset: decoder.offset };
        let length = usize::try_from(u32::decode(decoder, field)?).unwrap_or(usize::MAX);
        // The slice is taken first, so that an invalid length is refused before any memory is allocated.
        let bytes = decoder.rest().get(..length).ok_or(truncated)?;
        decoder.offset += length;
        Ok(bytes.to_vec())
    }
}

impl<T: Field> Field for Vec<T> {
    fn encode(&self, put: &mut dyn FnMut(&[u8])) {
        encode_count(self.len(), put);
        self.iter().for_each(|item| item.encode(put));
    }

    fn decode(decoder: &mut Decoder<'_>, field: &'static str) -> Result<Self, FrameError> {
        // Do not reserve space for the items in advance: an invalid count could force a huge allocation.
        let mut items = Vec::new();
        for _ in 0..u32::decode(decoder, field)? {
            items.push(T::decode(decoder, field)?);
        }
        Ok(items)
    }
}

impl<T: Field> Field for Option<T> {
    fn encode(&self, put: &mut dyn FnMut(&[u8])) {
        self.is_some().encode(put);
        self.iter().for_each(|value| value.encode(put));
    }

    fn decode(decoder: &mut Decoder<'_>, field: &'static str) -> Result<Self, FrameError> {
        bool::decode(decoder, field)?.then(|| T::decode(decoder, field)).transpose()
    }
}

impl<T: Field> Field for Box<T> {
    fn encode(&self, put: &mut dyn FnMut(&[u8])) {
        T::encode(self, put);
    }

    fn decode(decoder: &mut Decoder<'_>, field: &'static str) -> Result<Self, FrameError> {
        T::decode(decoder, field).map(Self::new)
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
        let length = checked_length(u32::decode(&mut decoder, "length")?)?;
        if frame.len() < length {
            return Err(FrameError::Truncated { field: "payload", offset: HEADER_LEN });
        }
        if frame.len() > length {
            return Err(FrameError::Trailing { offset: length, excess: frame.len() - length });
        }
        let [kind] = decoder.fixed("kind")?;
        let [flags] = decoder.fixed("flags")?;
        if flags != 0 {
            return Err(FrameError::Value { field: "flags", offset: 5, value: u64::from(flags) });
        }
        let reserved = u16::decode(&mut decoder, "reserved")?;
        if reserved != 0 {
            return Err(FrameError::Value { field: "reserved", offset: 6, value: u64::from(reserved) });
        }
        let request_id = u32::decode(&mut decoder, "request_id")?;
        Ok((decoder, kind, request_id))
    }

    fn rest(&self) -> &'a [u8] {
        self.frame.get(self.offset..).unwrap_or_default()
    }

    fn fixed<const N: usize>(&mut self, field: &'static str) -> Result<[u8; N], FrameError> {
        let bytes = self.rest().first_chunk().ok_or(FrameError::Truncated { field, offset: self.offset })?;
        self.offset += N;
        Ok(*bytes)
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
    use crate::fixtures::{replies, requests};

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
        for (request_id, reply) in (u32::MAX - 99..).zip(replies()) {
            assert_eq!(Reply::decode(&encoded_reply(&reply, request_id)), Ok((request_id, reply)));
        }
    }

    #[test]
    fn a_frame_has_the_documented_bytes() {
        let request = Request::Delete { database: Database::Brlock, key: vec![0xAA, 0xBB] };
        let expected = [19, 0, 0, 0, 3, 0, 0, 0, 0x2A, 0, 0, 0, 3, 2, 0, 0, 0, 0xAA, 0xBB];
        assert_eq!(encoded_request(&request, 0x2A), expected);
    }

    /// The sidecar compares the versions only after it has decoded the Hello, so these bytes must never
    /// change.
    #[test]
    fn the_hello_of_release_0_4_0_is_understood_and_so_is_its_refusal() {
        let header = [58, 0, 0, 0, 1, 0, 0, 0, 7, 0, 0, 0];
        let pids = [1, 0, 0, 0, 2, 0, 0, 0];
        let five_empty_strings = [0; 20];
        let hello = [&header[..], &[16, 0], &[0xAA; 16], &pids, &five_empty_strings].concat();
        std::assert_matches!(
            Request::decode(&hello),
            Ok((7, Request::Hello { protocol: 16, main_pid: 1, pid: 2, .. }))
        );
        let refusal = encoded_reply(&Reply::Refuse { tdb_error: TdbError::Io }, 7);
        assert_eq!(refusal, [13, 0, 0, 0, 0x83, 0, 0, 0, 7, 0, 0, 0, 2]);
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
