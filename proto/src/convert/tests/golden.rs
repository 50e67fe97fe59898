//! Tests that the stored formats do not change by accident.

use std::collections::BTreeMap;
use std::path::PathBuf;

use prost::Message;
use statedb::{
    AccessMask, AppInstance, AppInstanceVersion, Arbiter, ByteRangeLock, ChangeSettings, ClientGuid,
    CloseReason, ClusterVersion, Command, CreateAction, CreateGuid, CreateOptions, DatabaseChange,
    DatabaseCluster, DatabaseMember, DeletePending, DeleteState, Directory, Durability, DurableFileId,
    FileChanging, FileKey, FileStamp, FileState, FileSynced, HookReport, ImageDigest, Incarnation, Instance,
    Lease, LeaseEpoch, LeaseKey, LeaseState, LeaseVersion, Limits, LocksChange, LogId, Millis, Node, NodeId,
    NodeState, Observation, ObservationKind, Open, OpenDescription, OpenState, Oplock, OplockState, Origin,
    Outcome, Owner, PlacementChange, PublicAddress, Reclaim, Record, Rejection, Request, SealedRow, Settings,
    SettingsChange, ShareAccess, ShareName, Sid, Silence, StorageChange, StorageClient, StorageState,
    Timestamp, Timing, Transaction, Update,
};

use super::super::decode;
use crate::WireError;
use crate::pb::storage::v1 as pb;

pub(super) const OWNER: Owner = Owner { node: NodeId(1), incarnation: Incarnation(2) };
const OPEN: DurableFileId = DurableFileId(0x1234_5678);
const OTHER_OPEN: DurableFileId = DurableFileId(7);
const FILE: FileKey = FileKey { device: 4, inode: 5, extid: 6 };
const FILE_STATE: FileState = FileState {
    synced: FileStamp { size: 61, write_time_ns: -62, change_time_ns: 63 },
    is_changing: true,
    unchanged_until_ns: 64,
    born_ns: 66,
    is_dirty: true,
    is_stale: true,
    is_relaxed: false,
    root_device: 65,
    examined: None,
    is_in_doubt: false,
};

const EXAMINED: FileState = FileState { examined: Some(FILE_STATE.synced), is_in_doubt: true, ..FILE_STATE };

fn share() -> ShareName {
    ShareName::new("data")
}

const MEMBER: Instance = Instance([9; 16]);

fn transaction() -> Transaction {
    let rows = vec![SealedRow { id: [1; 16], sealed: [2].into(), is_deleted: true }];
    Transaction { database: "passdb.tdb".into(), sequence: 3, id: 4, rows }
}

fn database_cluster() -> DatabaseCluster {
    let members = vec![DatabaseMember { node: NodeId(2), instance: MEMBER, joined_at: 3, is_expelled: true }];
    DatabaseCluster { view: 4, revision: 5, key_id: vec![6], origin: Some(MEMBER), members, staged: None }
}

fn staged() -> Option<statedb::Staged> {
    Some(statedb::Staged {
        writer: Some(MEMBER),
        database: "passdb.tdb".into(),
        id: 4,
        missing: 5,
        growth: 6,
    })
}

fn address_list() -> statedb::AddressList {
    let entries = br#"[{"address":"192.0.2.10"}]"#;
    statedb::AddressList { revision: 3, entries: entries.as_slice().into(), tag: vec![7; 4] }
}

fn public_address() -> PublicAddress {
    PublicAddress::new("192.0.2.10")
}

fn user() -> Sid {
    Sid("S-1-5-21-1-2-3-1000".into())
}

/// An open without its optional fields. Each other field has a different value, so that the test notices
/// swapped fields.
pub(super) fn plain_description() -> OpenDescription {
    OpenDescription {
        durable_file_id: OPEN,
        create_guid: CreateGuid([1; 16]),
        client_guid: ClientGuid([2; 16]),
        app_instance: Some(AppInstance { id: [3; 16], version: None }),
        durable_owner: user(),
        share: share(),
        path: "dir/file.txt".into(),
        file: FILE,
        granted_access: AccessMask(7),
        share_access: ShareAccess(8),
        create_options: CreateOptions(9),
        create_action: CreateAction::Opened,
        oplock: Oplock::Lease(Lease {
            key: LeaseKey([10; 16]),
            state: LeaseState(LeaseState::READ | LeaseState::HANDLE | LeaseState::WRITE),
            epoch: LeaseEpoch(11),
            version: LeaseVersion::V2,
        }),
        oplock_state: OplockState::Held,
        durability: Durability::DurableV2,
        durable_open_timeout: Millis(60_000),
        byte_range_locks: vec![ByteRangeLock { offset: 12, length: 13, exclusive: true }],
        lock_sequence_array: vec![0xFF, 14],
        delete_on_close: true,
        position: 15,
        allocation_size: 0,
        client_address: "".into(),
        reopens_silently: false,
        file_state: None,
        image: vec![16, 17, 18].into(),
        tag: Vec::new(),
    }
}

/// An open with a different value in each field.
fn description() -> OpenDescription {
    let version = Some(AppInstanceVersion { high: 30, low: 31 });
    OpenDescription {
        app_instance: Some(AppInstance { id: [3; 16], version }),
        create_action: CreateAction::Overwritten,
        oplock: Oplock::Lease(lease()),
        oplock_state: OplockState::Breaking,
        allocation_size: 32,
        ..plain_description()
    }
}

pub(super) fn lease() -> Lease {
    Lease {
        key: LeaseKey([10; 16]),
        state: LeaseState(LeaseState::READ | LeaseState::HANDLE),
        epoch: LeaseEpoch(33),
        version: LeaseVersion::V2,
    }
}

pub(super) fn hook_report() -> HookReport {
    HookReport {
        node: NodeId(2),
        program: "50-drbd".into(),
        event: "takeover data".into(),
        failure: Some("exit status: 1".into()),
        output: "no such resource".into(),
    }
}

/// A list of sample values, each paired with the name of its golden file.
type Named<T> = Vec<(&'static str, T)>;

pub(super) fn requests() -> Named<Request> {
    let grant = |open| Request::Grant(Box::new(open));
    let directories = [Directory::new("/srv/data")].into();
    let changing = FileChanging { file: FILE, opens: vec![OPEN], changes_data: true, is_dirty: true };
    let synced = FileSynced {
        file: FILE,
        opens: vec![OPEN],
        is_changing: true,
        unchanged_until_ns: 67,
        synced: FILE_STATE.synced,
    };
    let relaxed = FileState { is_relaxed: true, ..FILE_STATE };
    let by_digest = Update {
        opens: vec![description()],
        replaces: vec![ImageDigest(0x0102_0304_0506_0708)],
        locks: Vec::new(),
    };
    let locks = LocksChange {
        open: OPEN,
        released: vec![ByteRangeLock { offset: 97, length: 98, exclusive: false }],
        taken: vec![ByteRangeLock { offset: 99, length: 100, exclusive: true }],
        lock_sequence_array: None,
    };
    let sequenced = LocksChange { lock_sequence_array: Some([7; 64]), ..locks.clone() };
    let batch = OpenDescription { oplock: Oplock::Batch, app_instance: None, ..plain_description() };
    vec![
        ("grant", grant(plain_description())),
        ("update", Request::Update(vec![batch, plain_description()].into())),
        ("disconnect", Request::Disconnect(OPEN)),
        ("close", Request::Close(OPEN)),
        ("serve-share", Request::ServeShare(share())),
        ("release-share", Request::ReleaseShare(share())),
        ("claim", Request::Claim(Reclaim { durable_file_id: OPEN, create_guid: CreateGuid([1; 16]) })),
        ("claim-ahead", Request::ClaimAhead { opens: vec![OPEN] }),
        ("grant-claim", Request::GrantClaim { open: OPEN, left: Millis(66) }),
        ("unprotect", Request::Unprotect { open: OPEN, reason: CloseReason::UserBudget }),
        ("refuse-claim", Request::RefuseClaim { open: OPEN, reason: CloseReason::FileRolledBack }),
        ("note-late-reclaim", Request::NoteLateReclaim(OPEN)),
        ("update-lock-sequences", Request::Update(sequenced.into())),
        ("keep-file", Request::KeepFile(FILE)),
        (
            "begin-create",
            Request::BeginCreate(statedb::BeginCreate {
                name: statedb::NameHash(77),
                create_guid: description().create_guid,
                directory: 78,
                file_exists: true,
            }),
        ),
        ("end-create", Request::EndCreate(statedb::NameHash(77))),
        ("grant-app-instance", grant(description())),
        ("file-deleted", Request::FileDeleted(FILE)),
        ("serve-share-at", Request::ServeShareAt { share: share(), directories }),
        ("file-changing", Request::FileChanging(changing)),
        ("file-synced", Request::FileSynced(synced)),
        ("grant-file-state", grant(OpenDescription { file_state: Some(FILE_STATE), ..plain_description() })),
        ("grant-relaxed", grant(OpenDescription { file_state: Some(relaxed), ..plain_description() })),
        ("grant-examined", grant(OpenDescription { file_state: Some(EXAMINED), ..plain_description() })),
        ("update-by-digest", Request::Update(by_digest)),
        ("update-locks", Request::Update(locks.into())),
    ]
}

fn database_changes() -> Named<DatabaseChange> {
    let node = NodeId(2);
    let member = MEMBER;
    vec![
        ("join-databases", DatabaseChange::Join { node, instance: member, view: 3, key_id: vec![4] }),
        ("evict-member", DatabaseChange::Expel { node, by: NodeId(1), view: 3 }),
        ("commit", DatabaseChange::Commit { member, transaction: transaction() }),
        ("stage", DatabaseChange::Stage { member, part: transaction(), missing: 5, is_first: true }),
        ("leave-databases", DatabaseChange::Leave { node }),
        ("change-key", DatabaseChange::ChangeKey { key_id: vec![6], view: 3 }),
        ("initialize-databases", DatabaseChange::Initialize { member }),
    ]
}

pub(super) fn job() -> statedb::Job {
    let order = statedb::JobOrder {
        kind: statedb::JobKind::Move,
        from: Some(OWNER),
        to: Owner { node: NodeId(3), incarnation: Incarnation(4) },
        addresses: [public_address()].into(),
        directories: [Directory::new("/srv/data")].into(),
        pins: true,
        force: true,
        overwrite: true,
    };
    let synced = Some(statedb::Synced { unix_ms: 150, root: 151 });
    statedb::Job { id: 152, order, step: statedb::JobStep::Ended, synced, failure: Some("it failed".into()) }
}

fn placement() -> statedb::Placement {
    let copy = statedb::DelayedCopy { synced_unix_ms: Some(153), is_replaceable: true };
    let copies = [(statedb::Site(4), copy)].into();
    statedb::Placement {
        site: statedb::Site(3),
        pinned: Some(OWNER),
        copies,
        directories: job().order.directories,
        job: Some(job()),
    }
}

fn placement_changes() -> Named<PlacementChange> {
    let statedb::Job { id, order, step, synced, failure } = job();
    vec![
        ("set-remote", PlacementChange::SetRemote { node: NodeId(3) }),
        ("restore-placements", PlacementChange::Restore { placements: [(share(), placement())].into() }),
        ("begin-job", PlacementChange::Begin { share: share(), order }),
        ("end-step", PlacementChange::EndStep { share: share(), job: id, step, synced, failure }),
        ("cancel-job", PlacementChange::Cancel { share: share(), job: id }),
    ]
}

pub(super) fn commands() -> Named<Command> {
    let register = |arbiter| Command::RegisterNode { node: NodeId(1), instance: Instance([19; 16]), arbiter };
    let node_down = |silence| Command::NodeDown { node: NodeId(1), incarnation: Incarnation(2), silence };
    let other_owner = Owner { node: NodeId(2), incarnation: Incarnation(1) };
    let silence = Silence { lasted: Millis(600), leader: NodeId(3), led_for: Millis(90) };
    let observe = |kind| Command::Observe(Observation { failover: 9, node: NodeId(2), kind });
    let set = |limits| SettingsChange::Set { timing: timing(0), limits, remediation: Default::default() };
    let budgets = Limits { state_bytes_max: 134, user_bytes_max: 135, ..limits() };
    let mut commands = vec![
        ("register-node", register(Arbiter::SmbServer)),
        ("register-node-smb-cluster", register(Arbiter::SmbCluster)),
        ("node-down", node_down(None)),
        ("node-down-silent", node_down(Some(silence))),
        ("observe-placed", observe(ObservationKind::Placed { orphans: 3 })),
        ("observe-expendable", observe(ObservationKind::Expendable { opens: 2 })),
        ("observe-never-durable", observe(ObservationKind::NeverDurable { opens: 3 })),
        ("observe-admitted", observe(ObservationKind::Admitted)),
        ("expire-opens", Command::ExpireOpens),
        ("end-reservations", Command::EndReservations { opens: vec![OPEN, OTHER_OPEN] }),
        ("orphan-opens", Command::OrphanOpens { opens: vec![OPEN, OTHER_OPEN] }),
        ("change-settings", change_settings(None, set(limits()))),
        ("change-budgets", change_settings(None, set(budgets))),
        (
            "limit-remediation",
            change_settings(
                Some(96),
                SettingsChange::Set {
                    timing: timing(0),
                    limits: limits(),
                    remediation: statedb::RemediationLimit::Cordon,
                },
            ),
        ),
        ("settle-settings", change_settings(Some(96), SettingsChange::Settle)),
        ("close-open", Command::CloseOpen { open: OPEN }),
        ("compute-digest", Command::ComputeDigest),
        ("barrier", Command::Barrier),
        ("canary", Command::Canary),
        ("drain-node", Command::DrainNode { node: NodeId(2) }),
        ("remediate", Command::Remediate(Box::new(remedy()))),
        (
            "change-fence-target",
            Command::ChangeFenceTarget(statedb::TargetChange {
                node: NodeId(2),
                terms: Some(fence_target().terms),
                machine: None,
                added: Vec::from_iter(fence_target().sessions),
                removed: Vec::from_iter(fence_target().sessions),
            }),
        ),
        ("change-fence-target-with-tags", Command::ChangeFenceTarget(target_change_with_tags())),
        ("change-fence-target-with-watchdog", Command::ChangeFenceTarget(target_change_with_watchdog())),
        ("clients-wait", Command::ClientsWait { owner: OWNER, wait: true }),
        (
            "files-examined",
            Command::FilesExamined {
                node: NodeId(2),
                files: vec![statedb::FileExamined { file: FILE, stamp: FILE_STATE.synced, is_final: true }],
            },
        ),
        (
            "miss-examinations",
            Command::MissExaminations { node: NodeId(2), except: vec![statedb::ShareName::new("data")] },
        ),
        ("doubt-open", Command::DoubtOpen { open: OPEN }),
        ("storage-attach", change_storage(StorageChange::Attach { host: "files2".into() })),
        ("volume-take", change_volume(statedb::VolumeChange::Take { has_replica: true })),
        ("volume-force", change_volume(statedb::VolumeChange::Force { has_replica: false })),
        ("volume-release", change_volume(statedb::VolumeChange::Release)),
        ("volume-replicate", change_volume(statedb::VolumeChange::Replicate { here: true, elsewhere: true })),
        ("volume-catch-up", change_volume(statedb::VolumeChange::CatchUp { since: 7 })),
        ("volume-forget", change_volume(statedb::VolumeChange::Forget)),
        ("storage-release", change_storage(StorageChange::Release)),
        ("storage-request-fence", change_storage(StorageChange::RequestFence)),
        ("storage-begin-fence", change_storage(StorageChange::BeginFence { by: NodeId(3) })),
        ("storage-confirm-fence", change_storage(StorageChange::ConfirmFence { receipt: "receipt".into() })),
        ("storage-abandon-fence", change_storage(StorageChange::AbandonFence)),
        ("storage-forget", change_storage(StorageChange::Forget)),
        ("stop-node", Command::StopNode { node: NodeId(2) }),
        ("start-node", Command::StartNode { node: NodeId(2) }),
        ("undrain-node", Command::UndrainNode { node: NodeId(2) }),
        ("report-hook", Command::ReportHook(hook_report())),
        ("upgrade-cluster", change_settings(Some(96), SettingsChange::Upgrade(ClusterVersion(133)))),
        ("set-address-list", Command::SetAddressList(address_list())),
        (
            "move-address",
            Command::MoveAddress { address: public_address(), from: Some(OWNER), to: Some(other_owner) },
        ),
    ];
    let origin = Origin { owner: OWNER, sequence: 40, first_outstanding: 38 };
    for (name, request) in requests() {
        commands.push((name, Command::FromSmbServer { origin, request }));
    }
    for (name, change) in database_changes() {
        commands.push((name, Command::ChangeDatabases(change)));
    }
    for (name, change) in placement_changes() {
        commands.push((name, Command::ChangePlacement(Box::new(change))));
    }
    commands
}

pub(super) fn outcomes() -> Named<Outcome> {
    vec![
        ("registered", Outcome::Registered { incarnation: Incarnation(2), first_sequence: 4096 }),
        ("node-down", Outcome::NodeDown { disconnected: vec![OPEN], closed: vec![OTHER_OPEN] }),
        ("expired", Outcome::Expired { closed: vec![OPEN] }),
        ("granted", Outcome::Granted),
        ("updated", Outcome::Updated),
        ("disconnected", Outcome::Disconnected { until: Timestamp(70_000) }),
        ("reclaimed", Outcome::Reclaimed),
        ("closed", Outcome::Closed),
        ("share-served", Outcome::ShareServed),
        ("share-released", Outcome::ShareReleased),
        ("rejected-fenced", Outcome::Rejected(fenced())),
        ("settings-changed", Outcome::SettingsChanged),
        ("rejected-settings-outdated", Outcome::Rejected(Rejection::SettingsOutdated)),
        ("rejected-user-over-budget", Outcome::Rejected(Rejection::UserOverBudget { limit: 74 })),
        ("rejected-disk-full", Outcome::Rejected(Rejection::DiskFull)),
        ("rejected-unsafe-timing", Outcome::Rejected(Rejection::UnsafeTiming)),
        ("rejected-too-many-nodes", Outcome::Rejected(Rejection::TooManyNodes { limit: 73 })),
        ("rejected-remedy-outdated", Outcome::Rejected(Rejection::RemedyOutdated)),
        ("rejected-costs-quorum", Outcome::Rejected(Rejection::CostsQuorum(NodeId(2)))),
        ("rejected-node-drained", Outcome::Rejected(Rejection::NodeDrained(NodeId(2)))),
        ("rejected-node-not-found", Outcome::Rejected(Rejection::NodeNotFound(NodeId(2)))),
        ("rejected-share-at-other-site", Outcome::Rejected(Rejection::ShareAtOtherSite(share()))),
        ("rejected-share-moving", Outcome::Rejected(Rejection::ShareMoving(share()))),
        ("rejected-placement", Outcome::Rejected(Rejection::PlacementRefused("why".into()))),
    ]
}

fn fenced() -> Rejection {
    Rejection::Fenced { proposer: OWNER, current: Some(Incarnation(3)) }
}

/// Every rejection except `Fenced`.
fn rejections() -> Vec<Rejection> {
    vec![
        Rejection::ResponseEvicted { sequence: 80 },
        Rejection::TooManyOutstanding { limit: 81 },
        Rejection::OpenNotFound(OPEN),
        Rejection::DurableFileIdInUse(OPEN),
        Rejection::NotOwner { open: OPEN, holder: Some(OWNER) },
        Rejection::OpenConnected { open: OPEN, owner: OWNER },
        Rejection::CreateGuidMismatch(OPEN),
        Rejection::SharingViolation { with: OTHER_OPEN },
        Rejection::DeletePending(FILE),
        Rejection::DeletionNotAssigned(FILE),
        Rejection::TooManyLocks { limit: 82 },
        Rejection::FileClosed(OPEN),
        Rejection::IdentityChanged(OPEN),
        Rejection::ShareServedElsewhere { share: share(), owner: OWNER },
        Rejection::ClusterOverBudget { limit: 85 },
        Rejection::TooManyShares { limit: 86 },
        Rejection::OpenTooLarge { open: OPEN, limit: 87 },
        Rejection::TimeoutTooLong { open: OPEN, limit: Millis(88) },
    ]
}

pub(super) fn records() -> Named<Record> {
    let applied = Some(LogId { term: 3, index: 99 });
    let meta = |next_event| Record::Meta { applied, now: Timestamp(12_345), next_event };
    let node = Node {
        incarnation: Incarnation(2),
        instance: Instance([19; 16]),
        superseded: [(Incarnation(1), Instance([20; 16]))].into(),
        arbiter: Arbiter::SmbServer,
        state: NodeState::Up,
        dead_incarnations: BTreeMap::new(),
        registered_at: 0,
        first_outstanding: 38,
        responses: [(38, Outcome::Granted), (39, Outcome::Rejected(fenced()))].into(),
        drained_at: None,
        drain_cause: statedb::DrainCause::Operator,
        remediation: None,
        fence_target: None,
        volume: statedb::VolumeRole::default(),
        storage: None,
        clients_wait: false,
    };
    let together = Node {
        arbiter: Arbiter::SmbCluster,
        responses: [(38, Outcome::Rejected(Rejection::OpenChanged(OPEN)))].into(),
        ..node.clone()
    };
    let down = Node { state: NodeState::Down { since: Timestamp(10_000) }, ..node.clone() };
    let rejected = (38..).zip(rejections().into_iter().map(Outcome::Rejected)).collect();
    let registered = Node { registered_at: 95, ..node.clone() };
    let drained = Node { drained_at: Some(100), ..node.clone() };
    let storage = StorageClient {
        host: "files2".into(),
        state: StorageState::Fencing,
        incarnation: Incarnation(141),
        fencer: Some(NodeId(3)),
        is_only_ordered: false,
        receipt: "receipt".into(),
        changed_at: 142,
    };
    let waiting = Node { clients_wait: true, ..node.clone() };
    let ordered = Some(StorageClient { is_only_ordered: true, ..storage.clone() });
    let with_storage = |state| {
        let storage = Some(StorageClient { state, ..storage.clone() });
        Record::Node(NodeId(2), Node { storage, ..waiting.clone() })
    };
    let dead_incarnations = [(Incarnation(1), Timestamp(96))].into();
    let after_a_death = Node { dead_incarnations, ..node.clone() };
    let with_rejections = Node { responses: rejected, ..node.clone() };

    let open_since = |description, arbiter, state, opened_at| {
        Record::Open(Box::new(Open { description, arbiter, state, opened_at, is_reserving: false }))
    };
    let open = |description, arbiter, state| open_since(description, arbiter, state, Timestamp(0));
    let with_address = OpenDescription { client_address: "192.0.2.7".into(), ..description() };
    let batch = OpenDescription { oplock: Oplock::Batch, app_instance: None, ..plain_description() };
    let connected = OpenState::Connected { owner: OWNER };
    let waits =
        |keeper| OpenState::Disconnected { keeper, durable_open_scavenger_timeout: Timestamp(70_000) };

    let delete = |pending| Record::Delete(FILE, pending);
    let assigned =
        DeletePending { arbiter: Arbiter::SmbCluster, state: DeleteState::Due(Some(OWNER)), ..pending() };
    let due = DeletePending { image: (*b"image").into(), state: DeleteState::Due(None), ..pending() };
    let with_machine = statedb::FenceTarget { machine: target_change_with_tags().machine, ..fence_target() };
    vec![
        ("meta", meta(0)),
        (
            "creation",
            Record::Creation(
                statedb::NameHash(77),
                statedb::Creation {
                    create_guid: description().create_guid,
                    directory: 78,
                    until: Timestamp(70_000),
                },
            ),
        ),
        (
            "open-tag",
            open(OpenDescription { tag: vec![19; 32], ..description() }, Arbiter::SmbServer, connected),
        ),
        ("delete-tag", delete(DeletePending { tag: vec![19; 32], ..pending() })),
        ("node-up", Record::Node(NodeId(1), node)),
        (
            "node-remediated",
            Record::Node(NodeId(2), Node { remediation: Some(remediation().into()), ..drained.clone() }),
        ),
        (
            "settings-remediation",
            Record::Settings(Settings { remediation: statedb::RemediationLimit::Drain, ..settings() }),
        ),
        (
            "node-fence-target",
            Record::Node(NodeId(2), Node { fence_target: Some(fence_target().into()), ..drained.clone() }),
        ),
        (
            "node-fenced-machine",
            Record::Node(NodeId(2), Node { fence_target: Some(with_machine.into()), ..drained.clone() }),
        ),
        (
            "node-with-volume",
            Record::Node(
                NodeId(2),
                Node {
                    volume: statedb::VolumeRole { held_since: 120, is_current: true, changed_at: 140 },
                    ..drained.clone()
                },
            ),
        ),
        (
            "node-unhealthy",
            Record::Node(NodeId(2), Node { drain_cause: statedb::DrainCause::Unhealthy, ..drained.clone() }),
        ),
        (
            "node-stopped",
            Record::Node(NodeId(2), Node { drain_cause: statedb::DrainCause::Stop, ..drained.clone() }),
        ),
        ("node-down", Record::Node(NodeId(2), down)),
        ("share", Record::Share(share(), OWNER)),
        ("directories", Record::Directories(share(), ["/srv/a", "/srv/b"].map(Directory::new).into())),
        ("remote-node", Record::RemoteNode(NodeId(3))),
        ("placement", Record::Placement(share(), Box::new(placement()))),
        ("open-connected", open(plain_description(), Arbiter::SmbServer, connected)),
        ("open-kept", open(batch.clone(), Arbiter::SmbServer, waits(Some(OWNER)))),
        ("open-orphaned", open(batch, Arbiter::SmbServer, waits(None))),
        ("meta-next-event", meta(93)),
        ("node-rejections", Record::Node(NodeId(1), with_rejections)),
        ("node-smb-cluster", Record::Node(NodeId(1), together)),
        ("delete-assigned", delete(assigned)),
        ("delete-due-smb-server", delete(due)),
        ("delete-file-state", delete(DeletePending { file_state: Some(FILE_STATE), ..pending() })),
        ("delete-owner", delete(DeletePending { durable_owner: user(), ..pending() })),
        ("node-registered-at", Record::Node(NodeId(1), registered)),
        ("node-dead-holders", Record::Node(NodeId(1), after_a_death)),
        ("node-released", with_storage(StorageState::Released)),
        ("node-attached", with_storage(StorageState::Attached)),
        ("node-due", with_storage(StorageState::Due)),
        ("node-fencing", with_storage(StorageState::Fencing)),
        ("node-fence-ordered", Record::Node(NodeId(2), Node { storage: ordered, ..waiting.clone() })),
        ("node-fenced", with_storage(StorageState::Fenced)),
        ("node-unfenced", with_storage(StorageState::Unfenced)),
        ("node-drained", Record::Node(NodeId(1), drained)),
        (
            "database-cluster-staged",
            Record::DatabaseCluster(DatabaseCluster { staged: staged(), ..database_cluster() }),
        ),
        ("database-cluster", Record::DatabaseCluster(database_cluster())),
        ("transaction", Record::Transaction(transaction())),
        ("row", Record::Row(("passdb.tdb".into(), [1; 16]), [2].into())),
        ("address-list", Record::AddressList(address_list())),
        ("address", Record::Address(public_address(), OWNER)),
        ("settings", Record::Settings(settings())),
        ("settings-earlier", Record::Settings(Settings { earlier: Some(timing(10)), ..settings() })),
        ("settings-version", Record::Settings(Settings { version: ClusterVersion(133), ..settings() })),
        (
            "open-reserving",
            Record::Open(Box::new(Open {
                description: OpenDescription { reopens_silently: true, ..plain_description() },
                arbiter: Arbiter::SmbServer,
                state: waits(None),
                opened_at: Timestamp(0),
                is_reserving: true,
            })),
        ),
        ("open-opened-at", open_since(with_address, Arbiter::SmbServer, connected, Timestamp(99))),
    ]
}

fn change_settings(after: Option<u64>, change: SettingsChange) -> Command {
    Command::ChangeSettings(Box::new(ChangeSettings { after, change }))
}

fn target_change_with_tags() -> statedb::TargetChange {
    let machine =
        statedb::FencedMachine { host: "files2".into(), address: "192.0.2.2:7400".into(), tag: vec![1; 32] };
    let with_tag = |session| statedb::StorageSession { tag: vec![2; 32], ..session };
    let added = fence_target().sessions.into_iter().map(with_tag).collect();
    statedb::TargetChange { machine: Some(machine), added, ..statedb::TargetChange::of(NodeId(2)) }
}

fn target_change_with_watchdog() -> statedb::TargetChange {
    let (in_flight_max, watchdog) = (statedb::Millis(10_000), statedb::Millis(20_000));
    let terms = Some(statedb::FenceTerms { in_flight_max, watchdog, ..fence_target().terms });
    statedb::TargetChange { terms, ..statedb::TargetChange::of(NodeId(2)) }
}

fn fence_target() -> statedb::FenceTarget {
    let terms = statedb::FenceTerms {
        grace: statedb::Millis(12_000),
        orders_writes: true,
        is_identified: true,
        is_stopped: true,
        ..statedb::FenceTerms::default()
    };
    let session = statedb::StorageSession {
        id: 4305,
        cluster: "fsid".into(),
        boot: "boot".into(),
        mount_point: "/srv/data".into(),
        is_shared: true,
        process: Some(143),
        tag: Vec::new(),
    };
    statedb::FenceTarget { terms, sessions: [session].into(), machine: None }
}

fn remedy() -> statedb::Remedy {
    statedb::Remedy {
        after: 90,
        owner: statedb::Owner { node: NodeId(2), incarnation: statedb::Incarnation(3) },
        step: statedb::Step::Fence,
        probe: "mount /srv".into(),
        reason: "it does not answer".into(),
        moves_clients: true,
        votes: Some(statedb::Votes { majority: 2, working: [1, 2, 3].map(NodeId).into() }),
    }
}

fn remediation() -> statedb::Remediation {
    let statedb::Remedy { owner, step, probe, reason, .. } = remedy();
    let repeated = |index| Some(statedb::Repeated { index, at: statedb::Timestamp(7000), repetitions: 2 });
    statedb::Remediation {
        changed_at: 93,
        in_force: Some(statedb::InForce { step, incarnation: owner.incarnation, probe, reason }),
        held_back: "it would cost the quorum".into(),
        last_step: repeated(92),
        last_move: repeated(91),
        moved_for: "link".into(),
    }
}

fn settings() -> Settings {
    Settings {
        changed_at: 97,
        timing: timing(0),
        earlier: None,
        leader_lease_min: Millis(98),
        limits: limits(),
        version: ClusterVersion(0),
        remediation: Default::default(),
    }
}

/// Timeouts with a different value in each field, so that the test notices swapped fields.
fn timing(plus: u64) -> Timing {
    Timing {
        heartbeat_interval: Millis(101 + plus),
        leader_lease: Millis(102 + plus),
        disk_sync_max: Millis(103 + plus),
        self_fence_after: Millis(104 + plus),
        clock_skew_max: Millis(105 + plus),
        node_down_after: Millis(106 + plus),
    }
}

/// Limits with a different value in each field, so that the test notices swapped fields.
fn limits() -> Limits {
    Limits {
        open_bytes_max: 122,
        durable_open_timeout_max: Millis(123),
        shares_max: 124,
        outstanding_max: 125,
        locks_max: 127,
        opens_per_entry_max: 132,
        ..Limits::DEFAULT
    }
}

/// Checks that each golden file in `testdata/v1` still decodes to its sample value. `UPDATE=1 cargo test`
/// writes missing files, but never changes an existing one.
#[test]
fn every_golden_file_decodes_to_its_sample() {
    fn check<M, T>(message: &'static str, samples: Named<T>)
    where
        M: Message + Default + for<'a> From<&'a T>,
        T: TryFrom<M, Error = WireError> + PartialEq + std::fmt::Debug,
    {
        for (name, sample) in samples {
            let golden = golden_bytes(message, name, || M::from(&sample).encode_to_vec());
            assert_eq!(decode::<M, T>(message, &golden), Ok(sample), "{message} {name}");
        }
    }
    fn check_message<M: Message + Default + PartialEq + std::fmt::Debug>(
        message: &'static str,
        name: &str,
        sample: &M,
    ) {
        let golden = golden_bytes(message, name, || sample.encode_to_vec());
        assert_eq!(M::decode(golden.as_slice()).as_ref(), Ok(sample), "{message} {name}");
    }
    check::<pb::Command, _>("Command", commands());
    check::<crate::pb::smb::v1::Outcome, _>("Outcome", outcomes());
    check::<pb::Record, _>("Record", records());
    for (name, row) in history_rows() {
        check_message("HistoryRecord", name, &pb::HistoryRecord { key: 7, row: Some(row) });
    }

    let members = [1, 2, 3].map(|node_id| pb::Member {
        node_id,
        address: format!("10.0.0.{node_id}:7400"),
        ..Default::default()
    });
    let membership = pb::Membership {
        configs: vec![pb::VoterSet { node_ids: vec![1, 2, 3] }],
        members: members.into(),
        ..Default::default()
    };
    let mut growing = pb::Membership { cluster_id: 77, last_node_id: 6, ..membership.clone() };
    growing.members.push(pb::Member {
        node_id: 5,
        address: "10.0.0.5:7400".to_owned(),
        name: "files5".to_owned(),
        slot: Some(4),
        standing: pb::Standing::Joining.into(),
    });
    let command = pb::ProposedCommand {
        proposed_at_ms: 12_345,
        command: Some((&Command::ExpireOpens).into()),
        unix_ms: 0,
    };
    let with_time_of_day = pb::ProposedCommand { unix_ms: 1_700_000_000_000, ..command.clone() };
    for (name, payload) in [
        ("blank", pb::log_entry::Payload::Blank(pb::Blank {})),
        ("command", pb::log_entry::Payload::Command(command)),
        ("command-time-of-day", pb::log_entry::Payload::Command(with_time_of_day)),
        ("membership", pb::log_entry::Payload::Membership(membership.clone())),
        ("membership-joining", pb::log_entry::Payload::Membership(growing)),
    ] {
        check_message("LogEntry", name, &pb::LogEntry { payload: Some(payload) });
    }
    let stored =
        pb::StoredMembership { log_id: Some(pb::LogId { term: 0, index: 0 }), membership: Some(membership) };
    let meta = pb::AppliedMeta {
        newest_synced: None,
        applied: Some(pb::LogId { term: 3, index: 99 }),
        now_ms: 12_345,
        membership: Some(stored),
        next_event: 0,
        unix_origin_ms: 0,
    };
    check_message("AppliedMeta", "meta", &meta);
    let newest_synced = meta.applied;
    check_message("AppliedMeta", "meta-newest-synced", &pb::AppliedMeta { newest_synced, ..meta.clone() });
    check_message("AppliedMeta", "meta-next-event", &pb::AppliedMeta { next_event: 95, ..meta.clone() });
    let unix_origin_ms = 1_796_000_000_000;
    check_message("AppliedMeta", "meta-unix-origin", &pb::AppliedMeta { unix_origin_ms, ..meta });
}

fn history_rows() -> [(&'static str, pb::history_record::Row); 11] {
    use crate::pb::{events::v1 as events, ops::v1 as ops, smb::v1 as smb};
    use pb::history_record::Row;
    let position = pb::HistoryPosition {
        clients_wait: false,
        unix_ms: 1,
        now_ms: 2,
        standstill: Some(pb::Period { start_ms: 3, end_ms: 4 }),
        outage: Some(pb::Period { start_ms: 5, end_ms: 6 }),
        registered: vec![7],
        without_service_since: Some(8),
    };
    let [share, path, durable_owner, client_address] =
        ["data", "a.txt", "S-1-5-7", "192.0.2.7"].map(str::to_owned);
    let open = ops::FailoverOpen {
        durable_file_id: 1,
        subject: Some(events::Subject { share, path, durable_owner, client_address }),
        unix_ms: 2,
        node_id: Some(3),
        margin_ms: Some(4),
        reason: events::CloseReason::Dirty.into(),
        is_lost: false,
        failover: None,
    };
    let asked_for = ops::FailoverOpen { is_lost: true, failover: Some(7), ..open.clone() };
    let kind = ops::FailoverStepKind::Placed.into();
    let failover = ops::Failover {
        never_durable: 0,
        held: None,
        id: 7,
        died: Some(smb::Owner { node_id: 1, incarnation: 2 }),
        cause: ops::FailoverCause::Drained.into(),
        steps: vec![ops::FailoverStep { kind, unix_ms: 1, node_id: Some(2), opens: 3 }],
        waiting: 11,
        reclaimed: 12,
        expired: 13,
        purged: 14,
        not_durable: 15,
        refused: 16,
        lost: 0,
        smallest_margin_ms: Some(17),
        opens: vec![open.clone()],
        ..ops::Failover::default()
    };
    let moved = ops::Failover { share: "data".to_owned(), job: Some((&job()).into()), ..failover.clone() };
    let sample = ops::Sample { unix_ms: 1, opens: 2, disconnected: 3, services: 4, requests: 5, lost: 6 };
    [
        (
            "position-clients-wait",
            Row::Position(pb::HistoryPosition { clients_wait: true, ..<_>::default() }),
        ),
        ("position", Row::Position(position)),
        (
            "failover-with-loss",
            Row::Failover(ops::Failover { lost: 18, opens: vec![asked_for], ..failover.clone() }),
        ),
        (
            "failover-never-durable",
            Row::Failover(ops::Failover { never_durable: 3, held: Some(4), ..failover.clone() }),
        ),
        ("failover-expendable", Row::Failover(ops::Failover { expendable: 2, ..failover.clone() })),
        ("failover-of-share", Row::Failover(moved)),
        ("failover", Row::Failover(failover)),
        ("waiting", Row::Waiting(pb::WaitingOpens { failovers: [(1, 7)].into(), claimed: Vec::new() })),
        ("waiting-claimed", Row::Waiting(pb::WaitingOpens { failovers: [(1, 7)].into(), claimed: vec![1] })),
        ("lost", Row::Lost(open)),
        ("sample", Row::Sample(sample)),
    ]
}

/// The content of a golden file. With `UPDATE` set, a missing file is written first.
fn golden_bytes(message: &str, name: &str, encode: impl FnOnce() -> Vec<u8>) -> Vec<u8> {
    let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("testdata/v1").join(message.to_lowercase());
    let file = dir.join(name).with_extension("bin");
    if std::env::var_os("UPDATE").is_some() && !file.exists() {
        std::fs::create_dir_all(&dir).expect("writable");
        std::fs::write(&file, encode()).expect("writable");
    }
    std::fs::read(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()))
}

fn pending() -> DeletePending {
    DeletePending {
        durable_owner: Sid("".into()),
        share: share(),
        path: "dir/file.txt".into(),
        arbiter: Arbiter::SmbServer,
        image: Vec::<u8>::new().into(),
        tag: Vec::new(),
        file_state: None,
        state: DeleteState::Pending,
    }
}

fn change_storage(change: StorageChange) -> Command {
    Command::ChangeStorage { node: NodeId(2), after: 140, change }
}

fn change_volume(change: statedb::VolumeChange) -> Command {
    Command::ChangeVolume { node: NodeId(2), after: 140, change }
}
