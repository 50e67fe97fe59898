//! The requests of everyday work. Their order, access and share modes follow public captures of Windows and
//! macOS, and the documented way in which Office saves. Each job has a directory of its own.

use std::{collections::BTreeMap, time::Duration};

use harness::smb_client::{
    AccessMask, ClientSystem, CreateDisposition, CreateOptions, CreateRequest, Durability, Lease, LeaseState,
    LockElement, ShareAccess, Visit,
};

/// The files that each job finds in its directory.
pub(super) const FILES: [&str; 2] = ["document", "database"];

/// The offsets of the ranges that the jobs lock. Each range has one byte.
pub(super) const RANGES: [u64; 3] = [1000, 2000, 3000];

/// What a program does, and on which system.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Job {
    /// Explorer copies a new file, overwrites another, and makes a directory.
    WindowsCopy,
    /// Office opens a document with its owner file, and saves it.
    WindowsSave,
    /// A program locks and unlocks, with lock sequences.
    WindowsLocks,
    /// The Finder copies a file.
    MacCopy,
    /// Office saves a document that it has locked through a second handle.
    MacSave,
    /// A program locks through two handles, without lock sequences.
    MacLocks,
    /// The Finder browses, makes a folder, renames and deletes.
    MacFinder,
}

/// The name by which the steps of a job refer to a handle.
pub(super) type Handle = &'static str;

/// One request, one compound, or several writes in flight.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Open(Handle, CreateRequest),
    Use(Handle, Use),
    Close(Handle),
    Visit(CreateRequest, Visit),
}

/// A request on a handle.
#[derive(Clone, Debug)]
pub(super) enum Use {
    Query,
    Read(u64),
    /// This many writes of 64 KiB.
    Write(usize),
    SetSize(u64),
    SetTime,
    Flush,
    Rename(String),
    Delete,
    Lock(LockElement),
}

/// Builds the requests of one run of a job.
struct Requests<'a> {
    directory: &'a str,
    system: ClientSystem,
}

impl Requests<'_> {
    fn path(&self, name: &str) -> String {
        format!(r"{}\{name}", self.directory).trim_end_matches('\\').to_owned()
    }

    fn plain(&self, name: &str, desired_access: AccessMask) -> CreateRequest {
        let (system, disposition, options) = (self.system, CreateDisposition::Open, CreateOptions::NONE);
        CreateRequest { system, desired_access, disposition, options, ..CreateRequest::new(self.path(name)) }
    }

    fn directory(&self, name: &str, disposition: CreateDisposition) -> CreateRequest {
        CreateRequest {
            disposition,
            options: CreateOptions::DIRECTORY_FILE,
            ..self.plain(name, AccessMask::READ_DATA)
        }
    }

    /// Both systems leave the timeout to the server.
    fn durable(
        &self,
        name: &str,
        disposition: CreateDisposition,
        share_access: ShareAccess,
    ) -> CreateRequest {
        let request = CreateRequest {
            disposition,
            share_access,
            system: self.system,
            ..CreateRequest::new(self.path(name))
        };
        request.with_lease(Lease::request(LeaseState::READ_WRITE_HANDLE)).durable_v2_for(Duration::ZERO)
    }

    /// Opens an existing file through the handles `first` and `second`, with one lease.
    fn twice(&self, name: &str) -> [Step; 2] {
        let request = self.durable(name, CreateDisposition::Open, ShareAccess::ALL);
        [Step::Open("first", request.clone()), Step::Open("second", request.durable_v2_for(Duration::ZERO))]
    }
}

fn lock(handle: Handle, range: usize) -> Step {
    Step::Use(handle, Use::Lock(LockElement::exclusive(RANGES[range], 1)))
}

fn unlock(handle: Handle, range: usize) -> Step {
    Step::Use(handle, Use::Lock(LockElement::unlock(RANGES[range], 1)))
}

impl Job {
    /// All jobs.
    pub const ALL: [Self; 7] = [
        Self::WindowsCopy,
        Self::WindowsSave,
        Self::WindowsLocks,
        Self::MacCopy,
        Self::MacSave,
        Self::MacLocks,
        Self::MacFinder,
    ];

    pub(super) fn is_on_windows(self) -> bool {
        matches!(self, Self::WindowsCopy | Self::WindowsSave | Self::WindowsLocks)
    }

    /// The steps of one run. The handles that they leave open stay open while a colleague looks at the files.
    pub(super) fn steps(self, directory: &str) -> Vec<Step> {
        let system = if self.is_on_windows() { ClientSystem::Windows } else { ClientSystem::MacOs };
        let requests = Requests { directory, system };
        match self {
            Self::WindowsCopy => windows_copy(&requests),
            Self::WindowsSave => windows_save(&requests),
            Self::WindowsLocks => windows_locks(&requests),
            Self::MacCopy => mac_copy(&requests),
            Self::MacSave => mac_save(&requests),
            Self::MacLocks => mac_locks(&requests),
            Self::MacFinder => mac_finder(&requests),
        }
    }

    /// The handles that are open before step `at`, each with its CREATE.
    fn open_before(self, at: usize) -> BTreeMap<Handle, CreateRequest> {
        let mut open = BTreeMap::new();
        for step in self.steps("").into_iter().take(at) {
            match step {
                Step::Open(handle, request) => drop(open.insert(handle, request)),
                Step::Close(handle) => drop(open.remove(handle)),
                Step::Use(..) | Step::Visit(..) => {}
            }
        }
        open
    }

    /// Whether all handles that are open before step `at` can be reclaimed. Old versions of Samba reclaim no
    /// handle of a file that is open twice.
    pub(super) fn can_reclaim_before(self, at: usize, reclaims_two: bool) -> bool {
        self.open_before(at).values().all(|request| request.durability != Durability::None)
            && (reclaims_two || !self.has_file_twice_before(at))
    }

    pub(super) fn has_file_twice_before(self, at: usize) -> bool {
        self.open_before(at).contains_key("second")
    }

    /// Whether the protocol lets a server hide a fault during step `at` from the program. It does not if the
    /// program has a handle that cannot be reclaimed, or if the step fails when it is repeated.
    pub(super) fn can_hide_fault_at(self, at: usize, reclaims_two: bool) -> bool {
        let is_repeatable = match &self.steps("")[at] {
            Step::Open(handle, request) => {
                (request.durability != Durability::None || request.disposition == CreateDisposition::Open)
                    && (reclaims_two || *handle != "second")
            }
            Step::Use(_, Use::Lock(_)) => self.is_on_windows(),
            // The reclaim names the old path, which a server must refuse (MS-SMB2 3.3.5.9.12).
            Step::Use(_, Use::Rename(_)) => false,
            Step::Use(..) | Step::Close(_) => true,
            Step::Visit(request, visit) => {
                request.disposition == CreateDisposition::Open
                    && !matches!(visit, Visit::Rename(_) | Visit::Delete)
            }
        };
        is_repeatable && self.can_reclaim_before(at, reclaims_two)
    }

    /// If a file may be marked for deletion through a handle that is not durable during step `at`, returns
    /// the step that marks it. After a death such a file stays.
    pub(super) fn deletion_around(self, at: usize) -> Option<usize> {
        let steps = self.steps("");
        (at.saturating_sub(1)..=at).find(|at| matches!(steps[*at], Step::Use(_, Use::Delete)))
    }

    /// Whether the steps up to `at` change files only through durable handles. Other changes are not synced.
    pub(super) fn is_synced_through(self, at: usize) -> bool {
        let renames = |at: usize| matches!(self.steps("")[at], Step::Use(_, Use::Rename(_)));
        (0..=at).all(|at| renames(at) || self.can_hide_fault_at(at, true))
    }
}

fn windows_copy(requests: &Requests) -> Vec<Step> {
    vec![
        Step::Open("new", requests.durable("small", CreateDisposition::Create, ShareAccess::NONE)),
        Step::Use("new", Use::Query),
        Step::Use("new", Use::SetSize(65536)),
        Step::Use("new", Use::Write(1)),
        Step::Use("new", Use::SetTime),
        Step::Close("new"),
        Step::Open("old", requests.durable("document", CreateDisposition::OverwriteIf, ShareAccess::NONE)),
        Step::Use("old", Use::Write(4)),
        Step::Close("old"),
        Step::Open("folder", requests.directory("folder", CreateDisposition::Create)),
        Step::Close("folder"),
    ]
}

fn windows_save(requests: &Requests) -> Vec<Step> {
    let owner = requests.durable("~$document", CreateDisposition::OverwriteIf, ShareAccess::READ);
    let options = owner.options | CreateOptions::DELETE_ON_CLOSE;
    vec![
        Step::Open("document", requests.durable("document", CreateDisposition::Open, ShareAccess::READ)),
        Step::Open("owner", CreateRequest { options, ..owner }),
        Step::Use("owner", Use::Write(1)),
        Step::Use("document", Use::Read(0)),
        Step::Open("new", requests.durable("new.tmp", CreateDisposition::Create, ShareAccess::READ)),
        Step::Use("new", Use::Write(2)),
        Step::Use("new", Use::Flush),
        Step::Use("document", Use::Rename(requests.path("old.tmp"))),
        Step::Use("new", Use::Rename(requests.path("document"))),
        Step::Close("document"),
        Step::Open("old", requests.plain("old.tmp", AccessMask::DELETE)),
        Step::Use("old", Use::Delete),
        Step::Close("old"),
        Step::Close("owner"),
    ]
}

fn windows_locks(requests: &Requests) -> Vec<Step> {
    vec![
        Step::Open("file", requests.durable("database", CreateDisposition::Open, ShareAccess::ALL)),
        lock("file", 0),
        Step::Use("file", Use::Write(1)),
        Step::Use("file", Use::Lock(LockElement::shared(RANGES[1], 1))),
        unlock("file", 0),
        lock("file", 2),
        unlock("file", 1),
        lock("file", 0),
    ]
}

fn mac_copy(requests: &Requests) -> Vec<Step> {
    vec![
        Step::Visit(requests.plain("copy", AccessMask::READ_ATTRIBUTES), Visit::Query),
        Step::Open("new", requests.durable("copy", CreateDisposition::Create, ShareAccess::ALL)),
        Step::Use("new", Use::Write(3)),
        Step::Use("new", Use::SetTime),
        Step::Close("new"),
        Step::Visit(requests.plain("copy", AccessMask::READ_DATA), Visit::Read(4096)),
    ]
}

fn mac_save(requests: &Requests) -> Vec<Step> {
    let rename =
        |from, to| Step::Visit(requests.plain(from, AccessMask::DELETE), Visit::Rename(requests.path(to)));
    let rest = [
        lock("second", 0),
        Step::Use("first", Use::Read(0)),
        Step::Open("new", requests.durable(".new", CreateDisposition::Create, ShareAccess::ALL)),
        Step::Use("new", Use::Write(2)),
        Step::Close("new"),
        Step::Close("second"),
        Step::Close("first"),
        rename("document", ".old"),
        rename(".new", "document"),
        Step::Visit(requests.plain(".old", AccessMask::DELETE), Visit::Delete),
    ];
    requests.twice("document").into_iter().chain(rest).collect()
}

fn mac_locks(requests: &Requests) -> Vec<Step> {
    let rest = [
        lock("second", 0),
        lock("first", 1),
        Step::Use("first", Use::Read(0)),
        // These two conflict with the other handle's lock.
        lock("first", 0),
        Step::Use("second", Use::Read(RANGES[1])),
        unlock("second", 0),
        lock("second", 2),
    ];
    requests.twice("database").into_iter().chain(rest).collect()
}

fn mac_finder(requests: &Requests) -> Vec<Step> {
    let list = || Step::Visit(requests.directory("", CreateDisposition::Open), Visit::List);
    vec![
        list(),
        Step::Visit(requests.plain("document", AccessMask::READ_DATA), Visit::Read(4096)),
        Step::Open("window", requests.directory("", CreateDisposition::Open)),
        Step::Use("window", Use::Query),
        Step::Close("window"),
        Step::Visit(requests.directory("folder", CreateDisposition::Create), Visit::Nothing),
        Step::Open("view", requests.durable(".DS_Store", CreateDisposition::OpenIf, ShareAccess::ALL)),
        Step::Use("view", Use::Write(1)),
        Step::Close("view"),
        Step::Visit(requests.plain("document", AccessMask::DELETE), Visit::Rename(requests.path("renamed"))),
        Step::Visit(requests.plain("database", AccessMask::DELETE), Visit::Delete),
        list(),
    ]
}
