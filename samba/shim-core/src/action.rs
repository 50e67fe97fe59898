//! What a [`Process`](crate::Process) wants done.

use std::time::Duration;

use shim_protocol::{FileState, Record, Reply, Request};

use crate::event::Timer;
use crate::ids::{FileId, HandleId, Path, ReportId, RequestId, ResponseId};
use crate::machine::Errno;

/// An output of [`Process::step`](crate::Process::step). The actions are carried out in their order.
#[derive(Debug)]
#[expect(missing_docs, reason = "the variants explain their fields")]
pub enum Action {
    /// It is the last action of its step. The process goes on when it gets the [`Answer`](crate::Answer).
    Call(Call),
    /// The result for the code that has caused the event.
    Return(Verdict),
    /// Queue a report for the sidecar. If possible, first read the share modes among `records` anew,
    /// because another process may have set the write time. Its reply is an event.
    Send { report: ReportId, request: Request, records: Vec<Record> },
    /// Block until all queued reports are committed.
    FinishReports,
    /// Hold all further output.
    HoldOutput(ResponseId),
    /// Undo that [`Self::HoldOutput`].
    ReleaseOutput(ResponseId),
    /// Complete a request that [waits](Verdict::Waits), once Samba is back in its event loop.
    Complete { request: RequestId, error: Option<Errno> },
    /// Never complete a request that waits, and reset the client's connections.
    Abandon(RequestId),
    /// Discard the held output and all later output, and reset the client's connections. Samba then
    /// disconnects the durable opens, and the client replays the requests that got no response.
    Reset,
    /// Close what [`Call::Reserve`] has kept for a file.
    Forget(FileId),
    /// Switch to the user of a handle, as Samba's own callbacks do.
    Impersonate(HandleId),
    /// Start a timer.
    SetTimer(Timer, Duration),
}

/// An action with a result. Other events may happen before the answer, if the call causes them.
#[derive(Debug)]
#[expect(missing_docs, reason = "the variants explain their fields")]
pub enum Call {
    /// Start a sync, which includes what is reserved for the file. If possible, use the modules of the handle
    /// `through`, for whose request it runs. The answer is `Done`, or `Synced` if the process had to block.
    Sync { plan: Plan, through: Option<HandleId>, is_awaited: bool },
    /// Keep what the next sync of the file needs from a handle that is about to be closed. The answer is
    /// `Done`, or `Synced` if the plan had to be carried out at once.
    Reserve(Plan),
    /// Sync within a second, in a batch with other closed files. The answer is `Done` or `Failed`.
    SyncLater { plan: Plan, handle: HandleId },
    /// Block until a sync of this file, or of any file, has ended. The answer is `Synced`, or `Done` if the
    /// process cannot block for any.
    AwaitSync(Option<FileId>),
    /// Ask the sidecar, after all queued reports. The answer is `Reply` or `Failed`.
    Ask { request: Request, records: Vec<Record> },
    /// Read the state of a file. `confirms` asks for its `unchanged_until_ns`. The answer is `Seen` or
    /// `Failed`.
    Examine { handle: HandleId, confirms: bool },
    /// Only carry out the earlier actions. The answer is `Done`.
    Continue,
    /// Look up a path. The answer is `Found` or `Failed`.
    Find(Path),
}

/// The result of an event.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The request stays incomplete until [`Action::Complete`].
    Waits,
    /// The request is completed now, but with this error.
    Fails(Errno),
    /// The report of the change comes later.
    Postponed,
    /// What the cluster records with a new open.
    FileState(FileState),
    /// The sidecar's reply, or the one that it is expected to give.
    Reply(Reply),
}

/// What one sync has to cover.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The file.
    pub file: FileId,
    /// The way to the file. Through it, the sync also covers the file's present name.
    pub route: Option<Route>,
    /// The named streams that have changed.
    pub streams: Vec<HandleId>,
    /// Further directories in which a name of the file has changed.
    pub directories: Vec<Path>,
}

/// How a sync reaches its file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Route {
    /// Through a handle of it.
    Handle(HandleId),
    /// Through the base of a handle of one of its streams.
    BaseOf(HandleId),
    /// By the path at which a lookup has found it.
    Path(Path),
}
