//! Sample Raft logs, from which the initial fuzz inputs are made. The logs contain most kinds of commands.

use std::collections::BTreeMap;

use statedb::fixtures::{self, CREATE_GUID};
use statedb::{
    Arbiter, ByteRangeLock, Command, Directory, DurableFileId, FileChanging, FileKey, FileStamp, FileSynced,
    Incarnation, Instance, LocksChange, Millis, NodeId, OpenDescription, Oplock, Origin, Owner, Reclaim,
    Request, ShareName, Timestamp,
};

/// Commands, and the cluster time of each.
pub(crate) type Log = Vec<(Timestamp, Command)>;

/// The time between two commands.
const STEP: Millis = Millis(1000);

/// A pause that is long enough for every disconnected open to expire.
const LONG: Millis = Millis(600_000);

/// The file that all sample opens refer to.
const REPORT: FileKey = FileKey { device: 1, inode: 2, extid: 0 };

/// Builds the log of a new cluster, one command at a time.
#[derive(Default)]
struct LogBuilder {
    entries: Log,
    sequences: BTreeMap<u64, u64>,
}

impl LogBuilder {
    fn propose(&mut self, command: Command) {
        self.propose_after(STEP, command);
    }

    fn propose_after(&mut self, pause: Millis, command: Command) {
        let at = self.entries.last().map_or(Timestamp::default(), |(at, _)| at.after(pause));
        self.entries.push((at, command));
    }

    fn register(&mut self, node: u64, arbiter: Arbiter) {
        let instance = Instance([u8::try_from(node).expect("there are few nodes"); 16]);
        self.propose(Command::RegisterNode { node: NodeId(node), instance, arbiter });
    }

    /// Appends a request from the SMB server of `node`, which is assumed to be in its first incarnation.
    fn ask(&mut self, node: u64, request: Request) {
        let sequence = self.sequences.entry(node).or_default();
        *sequence += 1;
        let owner = Owner { node: NodeId(node), incarnation: Incarnation(1) };
        let origin = Origin { owner, sequence: *sequence, first_outstanding: 0 };
        self.propose(Command::FromSmbServer { origin, request });
    }
}

/// Every sample log, with its name.
pub(crate) fn all() -> [(&'static str, Log); 2] {
    [("changes", changes()), ("reports", reports())]
}

/// A log in which a file is locked, changed and marked for deletion. The serving node then dies, and another
/// node deletes the file.
fn changes() -> Log {
    let mut log = LogBuilder::default();
    log.register(1, Arbiter::SmbServer);
    log.register(2, Arbiter::SmbServer);
    let open = DurableFileId(7);
    let granted = description(open, fixtures::lease(1, fixtures::RWH));
    log.ask(1, Request::Grant(Box::new(granted.clone())));
    let lock = ByteRangeLock { offset: 10, length: 20, exclusive: true };
    log.ask(1, Request::Update(LocksChange::between(open, [], [lock]).into()));
    let file = REPORT;
    let changing = FileChanging { file, opens: vec![open], changes_data: true, is_dirty: true };
    log.ask(1, Request::FileChanging(changing));
    log.ask(
        1,
        Request::FileSynced(FileSynced {
            file,
            opens: vec![open],
            is_changing: false,
            unchanged_until_ns: 0,
            synced: FileStamp::default(),
        }),
    );
    log.ask(
        1,
        Request::Update(
            vec![OpenDescription { delete_on_close: true, oplock: Oplock::None, ..granted }].into(),
        ),
    );
    log.propose(Command::NodeDown { node: NodeId(1), incarnation: Incarnation(1), silence: None });
    log.ask(2, Request::ServeShare(share_name()));
    log.ask(2, Request::KeepFile(file));
    log.ask(2, Request::FileDeleted(file));
    log.entries
}

/// A log in which an open fails over from a standalone SMB server to a node of a Samba cluster. That node
/// then reports a second open of the same file. The two opens are incompatible.
fn reports() -> Log {
    let mut log = LogBuilder::default();
    log.register(1, Arbiter::SmbServer);
    log.register(2, Arbiter::SmbCluster);
    let open = DurableFileId(7);
    let granted = description(open, Oplock::Batch);
    log.ask(1, Request::ServeShare(share_name()));
    log.ask(
        1,
        Request::ServeShareAt { share: share_name(), directories: [Directory::new("/srv/data")].into() },
    );
    log.ask(1, Request::Grant(Box::new(granted.clone())));
    log.ask(1, Request::Update(vec![OpenDescription { position: 512, ..granted.clone() }].into()));
    log.ask(1, Request::Disconnect(open));
    log.ask(1, Request::Claim(Reclaim { durable_file_id: open, create_guid: CREATE_GUID }));
    log.ask(1, Request::GrantClaim { open, left: STEP });
    log.ask(1, Request::ReleaseShare(share_name()));
    log.propose(Command::NodeDown { node: NodeId(1), incarnation: Incarnation(1), silence: None });
    log.ask(2, Request::ServeShare(share_name()));
    log.ask(2, Request::Claim(Reclaim { durable_file_id: open, create_guid: CREATE_GUID }));
    let contradiction = description(DurableFileId(8), Oplock::Exclusive);
    log.ask(2, Request::Grant(Box::new(contradiction)));
    log.ask(2, Request::Close(open));
    log.propose_after(LONG, Command::ExpireOpens);
    log.entries
}

fn description(id: DurableFileId, oplock: Oplock) -> OpenDescription {
    OpenDescription { file: REPORT, oplock, ..fixtures::description(id.0) }
}

fn share_name() -> ShareName {
    ShareName::new("data")
}
