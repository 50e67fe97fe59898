//! What happens to a [`Process`](crate::Process).

use std::ffi::CStr;

use shim_protocol::{Database, FileStamp, FileState, Record, Reply, Request};

use crate::ids::{ChangeId, FileId, Handle, HandleId, Path, ReportId, RequestId, ResponseId, TreeId};
use crate::machine::{Mode, SyncResult};
use crate::request::SmbRequest;

/// An input of [`Process::step`](crate::Process::step).
#[derive(Debug)]
#[expect(missing_docs, reason = "the variants explain their fields")]
pub enum Event<'a> {
    /// The result of the last [`Action::Call`](crate::Action::Call) that has none yet.
    Answer(Answer),

    /// A CREATE has returned a handle, in a share with this `mode`.
    Opened { handle: Handle, mode: Mode, how: Opening, request: Option<SmbRequest> },
    /// A handle becomes durable. The verdict is the file state that the cluster records with the open.
    Protects { handle: Handle, open: u32, mode: Mode, origin: Origin, never_rests: bool },
    /// The handle that has just become durable does not stay so.
    Unprotects(HandleId),
    /// Samba begins or has ended to store a durable handle as disconnected.
    Disconnects { handle: HandleId, has_ended: bool },
    /// Samba is about to close the descriptor of a handle. `is_deleted` matters only for a durable one.
    Closes { handle: HandleId, is_protected: bool, is_deleted: bool },
    /// Samba frees a handle.
    Freed(HandleId),
    /// Samba is about to end a tree connect. The process may then exit, and the storage be unmounted.
    TreeDisconnects(TreeId),

    /// A handle with this sticky write time, or with none, is about to write. Only since Samba 4.23.
    WritesOver { file: FileId, sticky_time_ns: Option<i64> },
    /// A change is about to begin. `request` is `None` unless Samba certainly works on that request.
    ChangeBegins {
        id: ChangeId,
        file: FileId,
        handle: Option<Handle>,
        mode: Mode,
        operation: Operation,
        request: Option<SmbRequest>,
    },
    /// A change has ended, perhaps with an error, and its caller goes on after this event.
    ChangeEnds(ChangeId),
    /// An asynchronous write has ended. The verdict is about its `request` of the VFS.
    WriteEnds { id: ChangeId, request: RequestId },
    /// Samba has cancelled an asynchronous write, which may still reach the file.
    WriteCancelled(ChangeId),
    /// The names in this directory may be about to change.
    NamesChange(FileId),
    /// A change that has not ended yet has added or removed a name of its file. A rename has a `to`.
    EntryChanged { id: ChangeId, directory: Path, to: Option<Path> },
    /// A rename is about to begin. It names the file if no other client can be affected.
    Renames(Option<FileId>),
    /// A directory is about to be renamed to this path.
    DirectoryMovesTo(&'a CStr),
    /// The process has blocked for the sync of the directories in which a module keeps the file's streams.
    StreamNamesSynced { file: Option<FileId>, result: SyncResult, is_complete: bool },
    /// This process breaks the leases of a file. The sidecar may announce a change on its behalf.
    Breaks(FileId),
    /// A file at rest may have been changed by another program. `confirms` if it is to be reported anyway.
    Touched { handle: HandleId, confirms: bool },

    /// Samba has read the metadata of a client's handle, as at the start of a SET_INFO or QUERY_INFO.
    Examined(HandleId),
    /// Samba has read the metadata of a file in a `strict` share.
    LookedAt { file: FileId, tree: TreeId, name: &'a CStr },
    /// Samba has not found a name in a directory, which is given if its share is `strict`.
    Missed(Option<Path>),
    /// A client has opened this path in a `strict` share.
    Reached(Path),

    /// Samba completes an SMB2 request. The verdict says whether it may. `sticky_times` has an entry for each
    /// of [`Process::sticky_handles`](crate::Process::sticky_handles).
    Completes { id: RequestId, request: SmbRequest, has_succeeded: bool, sticky_times: Vec<StickyTime> },
    /// A client flushes a handle. The verdict is about this `request` of the VFS.
    Flushes { request: RequestId, handle: HandleId, has_write_caching: bool },
    /// Bytes are about to be written to the client.
    Sends,
    /// No more output can be held: at all for this response, or else until some of it is released.
    CannotHold(Option<ResponseId>),

    /// A LOCK has released or taken a `lock` of an open. The verdict says whether its report is postponed.
    /// `version` is the prefix of the record in `brlock.tdb`.
    Locks { file: FileId, open: u32, version: &'a [u8], lock: &'a [u8], is_taken: bool },
    /// A LOCK has succeeded or failed. With `posix locking`, it is known whether the handle has kernel locks.
    LockEnds { handle: HandleId, has_kernel_locks: Option<bool> },
    /// A reclaim has taken the kernel locks of a handle.
    Relocked(Handle),

    /// Samba stores the record of a new durable open. The verdict is the sidecar's reply.
    StoresNewOpen { open: u32, request: Request, records: Vec<Record> },
    /// Samba stores a record that [may wait](crate::Process::may_postpone). The verdict says whether it does.
    Stores(Record),
    /// Samba is about to change a record, and the sidecar may have to be asked.
    ChangesRecord { database: Database, key: &'a [u8] },
    /// Another part of the shim is about to ask the sidecar.
    Asks(&'a Request),
    /// The sidecar has replied to a report.
    Committed { report: ReportId, reply: Option<Reply> },

    /// A sync has ended that [`Call::Sync`](crate::Call::Sync) had started.
    SyncEnded { file: FileId, result: SyncResult },
    /// A sync has ended that the process has not asked for.
    OtherSyncEnded { file: FileId, result: SyncResult },
    /// A timer has expired.
    Timer(Timer),
    /// This process is a new copy, and the reports are those of its parent.
    Forked,
}

/// The result of a [`Call`](crate::Call).
#[derive(Debug)]
pub enum Answer {
    /// The call has succeeded, and has no value.
    Done,
    /// The call has failed.
    Failed,
    /// A sync has ended.
    Synced(FileId, SyncResult),
    /// The sidecar's reply.
    Reply(Reply),
    /// The state of a file.
    Seen(Seen),
    /// The file that has a path.
    Found(FileId),
}

/// The state of a file at one moment.
#[derive(Clone, Copy, Debug, Default)]
pub struct Seen {
    /// Its size and times.
    pub stamp: FileStamp,
    /// See [`FileState::unchanged_until_ns`].
    pub unchanged_until_ns: i64,
}

/// What a CREATE has done to its file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opening {
    /// Nothing.
    Existing,
    /// It has emptied or replaced the file.
    Overwritten,
    /// It has made the file.
    Created,
}

/// Where a durable open comes from.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "the fields are those of `FileState`")]
pub enum Origin {
    /// The cluster does not know it yet.
    New { seen: Seen, born_ns: i64, root_device: u64, has_created: bool, has_write_caching: bool },
    /// The cluster has recorded the state `known`, and the reclaim has `accepted` this one.
    Reclaimed { known: FileState, accepted: FileStamp },
}

/// An operation that changes a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// A write or a server-side copy.
    Write,
    /// A truncation or an allocation.
    Resize,
    /// A change of times, attributes, permissions or the names of streams.
    SetMetadata,
    /// A change of only the write time, which Samba also makes by itself.
    SetWriteTime,
    /// A rename or a new hard link.
    Link,
    /// The removal of a name.
    Unlink,
}

/// The write time of a handle through which a client has set it.
#[derive(Clone, Copy, Debug)]
pub struct StickyTime {
    /// The handle.
    pub handle: HandleId,
    /// The file's write time. `None` before Samba 4.23, which keeps the time in its records.
    pub time_ns: Option<i64>,
    /// Whether it looks like the time of a write.
    pub is_of_write: bool,
    /// Whether the file may be on CephFS, which can lose the time.
    pub may_be_lost: bool,
}

/// The timers of a process. Each runs at most once at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Timer {
    /// Counts the time since the last change of each file.
    Tick,
    /// Ends the delay of a new open's report.
    Deferred,
}
