//! Sample logs for seeds, with most kinds of commands and their outcomes.

use std::collections::BTreeMap;
use std::sync::Arc;

use statedb::fixtures::{self, CREATE_GUID, DHNQ, dh2c, dh2q};
use statedb::{
    AccessMask, AppInstance, AppInstanceVersion, Arbiter, ClientGuid, Command, Create, CreateOptions,
    Dialect, Directory, DurableFileId, FileKey, Incarnation, Instance, Lease, LeaseEpoch, LeaseId, LeaseKey,
    LeaseState, LeaseVersion, Lock, LockElement, LockKind, LockSequence, Millis, NodeId, Note,
    OpenDescription, Operation, Oplock, OplockLevel, Origin, Owner, Reclaim, Request, SessionId, Share,
    ShareName, Sid, Timestamp,
};

/// Commands, and the cluster time of each.
pub(crate) type Log = Vec<(Timestamp, Command)>;

/// The time between two commands.
const STEP: Millis = Millis(1000);

/// Longer than every deadline.
const LONG: Millis = Millis(600_000);

/// Two files.
const REPORT: FileKey = FileKey { device: 1, inode: 2, extid: 0 };
const NOTES: FileKey = FileKey { device: 1, inode: 3, extid: 0 };

/// The directory of both files.
const DIRECTORY: FileKey = FileKey { device: 1, inode: 1, extid: 0 };

/// Two clients that open the same files, each through a different node.
const ALICE: ClientGuid = ClientGuid([0xA1; 16]);
const BOB: ClientGuid = ClientGuid([0xB0; 16]);

/// The log of a new cluster.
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

    /// Adds a request of a node's first incarnation.
    fn ask(&mut self, node: u64, request: Request) {
        let sequence = self.sequences.entry(node).or_default();
        *sequence += 1;
        let owner = Owner { node: NodeId(node), incarnation: Incarnation(1) };
        let origin = Origin { owner, sequence: *sequence, first_outstanding: 0 };
        self.propose(Command::FromSmbServer { origin, request });
    }
}

/// Every sample log, with its name.
pub(crate) fn all() -> [(&'static str, Log); 3] {
    [("leases", leases()), ("oplocks", oplocks()), ("reports", reports())]
}

/// The cluster decides: a lease is broken, a durable open is disconnected and reclaimed, a file is deleted.
fn leases() -> Log {
    let mut log = LogBuilder::default();
    log.register(1, Arbiter::Cluster);
    log.register(2, Arbiter::Cluster);
    let open = DurableFileId(7);
    let first = Create { contexts: dh2q(60_000, false), ..create(ALICE, REPORT, Some(open), lease(ALICE)) };
    log.ask(1, Request::Create(Box::new(first.clone())));
    log.ask(1, Request::Create(Box::new(Create { is_replay: true, ..first })));
    log.ask(1, lock(open, LockKind::Exclusive));
    log.ask(1, lock(open, LockKind::Unlock));
    let image = Some(Arc::from(&b"image"[..]));
    log.ask(1, Request::Note(Note { open, position: Some(512), image, is_used: false }));

    let other = DurableFileId(8);
    log.ask(2, Request::Create(Box::new(create(BOB, REPORT, Some(other), lease(BOB)))));
    let broken = LeaseId { client_guid: ALICE, key: lease_key(ALICE) };
    let state = LeaseState(LeaseState::READ | LeaseState::HANDLE);
    log.ask(1, Request::AckLeaseBreak { lease: broken, state });
    log.ask(1, Request::EndSession(session(ALICE)));
    let again = Create { contexts: dh2c(open, false), ..create(ALICE, REPORT, None, lease(ALICE)) };
    log.ask(1, Request::Create(Box::new(again)));

    log.ask(2, Request::Operate { open: other, operation: Operation::Write });
    log.ask(2, Request::Operate { open: other, operation: Operation::SetMetadata });
    let rename = Operation::Rename { path: "dir/final.txt".into(), parent_directory: Some(DIRECTORY) };
    log.ask(2, Request::Operate { open: other, operation: rename });
    log.ask(1, Request::AckLeaseBreak { lease: broken, state: LeaseState::NONE });
    log.ask(2, Request::Operate { open: other, operation: Operation::SetDeletePending(true) });
    log.ask(1, Request::Close(open));
    log.ask(2, Request::Close(other));
    log.ask(2, Request::FileDeleted(REPORT));
    log.entries
}

/// The cluster decides: oplocks, resiliency, a cancelled request, sessions that end, a node that is declared
/// down.
fn oplocks() -> Log {
    let mut log = LogBuilder::default();
    log.register(1, Arbiter::Cluster);
    log.register(2, Arbiter::Cluster);
    let open = DurableFileId(7);
    let version = Some(AppInstanceVersion { high: 1, low: 2 });
    let app_instance = Some(AppInstance { id: [0xAA; 16], version });
    let first = Create { contexts: DHNQ, app_instance, ..create(ALICE, NOTES, Some(open), Oplock::Batch) };
    log.ask(1, Request::Create(Box::new(first)));
    log.ask(2, Request::Create(Box::new(create(BOB, NOTES, Some(DurableFileId(8)), Oplock::Exclusive))));
    log.ask(2, Request::Cancel { sequence: 1 });
    log.ask(2, Request::Create(Box::new(create(BOB, NOTES, Some(DurableFileId(9)), Oplock::LevelII))));
    log.ask(1, Request::AckOplockBreak { open, level: OplockLevel::LevelII });
    log.ask(1, Request::RequestResiliency { open, timeout: Millis(120_000), dialect: Dialect::Smb311 });
    log.ask(1, Request::Disconnect(open));
    let version = Some(AppInstanceVersion { high: 2, low: 0 });
    let app_instance = Some(AppInstance { id: [0xAA; 16], version });
    let later = Create { app_instance, ..create(BOB, NOTES, Some(DurableFileId(10)), Oplock::None) };
    log.ask(2, Request::Create(Box::new(later)));
    log.ask(2, Request::EndTreeConnect { session: session(BOB), share: share_name() });

    let last = Create {
        contexts: dh2q(0, true),
        create_options: CreateOptions(CreateOptions::DELETE_ON_CLOSE),
        ..create(ALICE, NOTES, Some(DurableFileId(11)), lease(ALICE))
    };
    log.ask(1, Request::Create(Box::new(last)));
    log.ask(2, Request::ReplaceSession { previous: session(ALICE), user: user() });
    log.propose(Command::NodeDown { node: NodeId(1), incarnation: Incarnation(1), silence: None });
    log.ask(2, Request::Create(Box::new(create(BOB, NOTES, Some(DurableFileId(12)), Oplock::None))));
    log.propose_after(LONG, Command::Barrier);
    log.propose_after(LONG, Command::ExpireOpens);
    log.entries
}

/// SMB servers decide themselves, as Samba does.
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
    log.ask(1, Request::Reclaim(Reclaim { durable_file_id: open, create_guid: CREATE_GUID }));
    log.ask(1, Request::ReleaseShare(share_name()));
    log.propose(Command::NodeDown { node: NodeId(1), incarnation: Incarnation(1), silence: None });
    log.ask(2, Request::ServeShare(share_name()));
    log.ask(2, Request::Reclaim(Reclaim { durable_file_id: open, create_guid: CREATE_GUID }));
    let contradiction = description(DurableFileId(8), Oplock::Exclusive);
    log.ask(2, Request::Grant(Box::new(contradiction)));
    log.ask(2, Request::Close(open));
    log.propose_after(LONG, Command::ExpireOpens);
    log.entries
}

fn create(client: ClientGuid, file: FileKey, id: Option<DurableFileId>, requested: Oplock) -> Create {
    let sample = fixtures::create(client.0[0], requested);
    Create {
        durable_file_id: id,
        share: Share { ca_timeout: Some(Millis(30_000)), ..sample.share },
        file,
        parent_directory: Some(DIRECTORY),
        granted_access: AccessMask(AccessMask::READ_DATA | AccessMask::WRITE_DATA | AccessMask::DELETE),
        allocation_size: 4096,
        ..sample
    }
}

fn lock(open: DurableFileId, kind: LockKind) -> Request {
    Request::Lock(Lock {
        open,
        elements: vec![LockElement { offset: 10, length: 20, kind }],
        sequence: LockSequence { index: 1, number: 3 + kind as u8 },
        dialect: Dialect::Smb311,
        multichannel: true,
    })
}

fn description(id: DurableFileId, oplock: Oplock) -> OpenDescription {
    OpenDescription { client_guid: ALICE, file: REPORT, oplock, ..fixtures::description(id.0) }
}

fn lease(client: ClientGuid) -> Oplock {
    Oplock::Lease(Lease {
        key: lease_key(client),
        state: LeaseState(LeaseState::READ | LeaseState::WRITE | LeaseState::HANDLE),
        epoch: LeaseEpoch(1),
        version: LeaseVersion::V2,
        parent: Some(LeaseKey([0xDD; 16])),
    })
}

fn lease_key(client: ClientGuid) -> LeaseKey {
    LeaseKey(client.0)
}

fn session(client: ClientGuid) -> SessionId {
    SessionId(u64::from(client.0[0]))
}

fn user() -> Sid {
    Sid("S-1-5-21-1-2-3-1000".into())
}

fn share_name() -> ShareName {
    ShareName::new("data")
}
