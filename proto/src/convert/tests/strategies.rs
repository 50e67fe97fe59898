//! Strategies for all values of the checked types.

use proptest::array;
use proptest::collection::{btree_map, btree_set, vec};
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;
use statedb::{
    AccessMask, AppInstance, AppInstanceVersion, Arbiter, ByteRangeLock, ChangeSettings, ClientGuid,
    CloseReason, ClusterVersion, Command, CreateAction, CreateGuid, CreateOptions, DeletePending,
    DeleteState, Directory, Durability, DurableFileId, Event, EventKind, FileChanging, FileKey, FileStamp,
    FileState, FileSynced, HookReport, ImageDigest, Incarnation, Instance, Lease, LeaseEpoch, LeaseKey,
    LeaseState, LeaseVersion, Limits, LocksChange, LogId, Millis, Node, NodeId, NodeState, Observation,
    ObservationKind, Open, OpenDescription, OpenState, Oplock, OplockState, Origin, Outcome, Owner,
    PublicAddress, Reclaim, Record, Rejection, Request, ServingNode, Settings, SettingsChange, ShareAccess,
    ShareName, Sid, Silence, Subject, Timestamp, Timing, Update,
};

const ARBITERS: [Arbiter; 2] = [Arbiter::SmbServer, Arbiter::SmbCluster];

const CREATE_ACTIONS: [CreateAction; 4] =
    [CreateAction::Superseded, CreateAction::Opened, CreateAction::Created, CreateAction::Overwritten];

const LEASE_VERSIONS: [LeaseVersion; 2] = [LeaseVersion::V1, LeaseVersion::V2];

const DURABILITIES: [Durability; 4] =
    [Durability::DurableV1, Durability::DurableV2, Durability::Resilient, Durability::Persistent];

const CLOSE_REASONS: [CloseReason; 17] = [
    CloseReason::Expired,
    CloseReason::Purged,
    CloseReason::Operator,
    CloseReason::Dirty,
    CloseReason::FileChanged,
    CloseReason::FileRolledBack,
    CloseReason::FileMissing,
    CloseReason::OtherDevice,
    CloseReason::OtherSharePath,
    CloseReason::SeveralOpens,
    CloseReason::SambaRefused,
    CloseReason::UserBudget,
    CloseReason::ClusterBudget,
    CloseReason::TooLarge,
    CloseReason::DiskFull,
    CloseReason::NotReplicated,
    CloseReason::FenceFailed,
];

fn owner() -> impl Strategy<Value = Owner> {
    any::<(u64, u64)>()
        .prop_map(|(node, incarnation)| Owner { node: NodeId(node), incarnation: Incarnation(incarnation) })
}

fn share_name() -> impl Strategy<Value = ShareName> {
    "\\PC{0,20}".prop_map(|name| ShareName::new(&name))
}

fn directory() -> impl Strategy<Value = Directory> {
    "\\PC{0,20}".prop_map(|path| Directory::new(&path))
}

fn path() -> impl Strategy<Value = std::sync::Arc<str>> {
    "\\PC{0,40}".prop_map(Into::into)
}

fn address() -> impl Strategy<Value = std::sync::Arc<str>> {
    "[0-9a-f.:]{0,40}".prop_map(Into::into)
}

fn user() -> impl Strategy<Value = Sid> {
    "S-1-5-21(-[0-9]{1,10}){4}".prop_map(|sid| Sid(sid.into()))
}

fn id() -> impl Strategy<Value = DurableFileId> + Clone {
    any::<u64>().prop_map(DurableFileId)
}

fn ids() -> impl Strategy<Value = Vec<DurableFileId>> {
    vec(id(), 0..5)
}

fn file() -> impl Strategy<Value = FileKey> {
    any::<(u64, u64, u64)>().prop_map(|(device, inode, extid)| FileKey { device, inode, extid })
}

fn millis() -> impl Strategy<Value = Millis> {
    any::<u64>().prop_map(Millis)
}

fn until() -> impl Strategy<Value = Timestamp> {
    any::<u64>().prop_map(Timestamp)
}

fn image() -> impl Strategy<Value = std::sync::Arc<[u8]>> {
    vec(any::<u8>(), 0..200).prop_map(Into::into)
}

fn create_guid() -> impl Strategy<Value = CreateGuid> {
    any::<[u8; 16]>().prop_map(CreateGuid)
}

fn app_instance() -> impl Strategy<Value = AppInstance> {
    any::<([u8; 16], Option<(u64, u64)>)>().prop_map(|(id, version)| AppInstance {
        id,
        version: version.map(|(high, low)| AppInstanceVersion { high, low }),
    })
}

fn oplock() -> impl Strategy<Value = Oplock> {
    let lease = (any::<([u8; 16], u32, u16)>(), select(&LEASE_VERSIONS[..])).prop_map(
        |((key, state, epoch), version)| Lease {
            key: LeaseKey(key),
            state: LeaseState(state),
            epoch: LeaseEpoch(epoch),
            version,
        },
    );
    prop_oneof![
        Just(Oplock::None),
        Just(Oplock::LevelII),
        Just(Oplock::Exclusive),
        Just(Oplock::Batch),
        lease.prop_map(Oplock::Lease),
    ]
}

fn byte_range_lock() -> impl Strategy<Value = ByteRangeLock> {
    any::<(u64, u64, bool)>().prop_map(|(offset, length, exclusive)| ByteRangeLock {
        offset,
        length,
        exclusive,
    })
}

fn locks_change() -> impl Strategy<Value = LocksChange> {
    (id(), vec(byte_range_lock(), 0..3), vec(byte_range_lock(), 0..3))
        .prop_map(|(open, released, taken)| LocksChange { open, released, taken })
}

fn file_stamp() -> impl Strategy<Value = FileStamp> {
    any::<(u64, i64, i64)>().prop_map(|(size, write_time_ns, change_time_ns)| FileStamp {
        size,
        write_time_ns,
        change_time_ns,
    })
}

fn file_state() -> impl Strategy<Value = FileState> {
    (file_stamp(), any::<(i64, bool, bool, u64)>()).prop_map(
        |(synced, (changing_until_ns, is_dirty, is_stale, root_device))| FileState {
            synced,
            changing_until_ns,
            is_dirty,
            is_stale,
            root_device,
        },
    )
}

prop_compose! {
    fn description()(
        guids in any::<([u8; 16], [u8; 16])>(),
        app_instance in option::of(app_instance()),
        (durable_owner, share, path) in (user(), share_name(), path()),
        file in file(),
        (id, access, share_access, options) in any::<(u64, u32, u32, u32)>(),
        create_action in select(&CREATE_ACTIONS[..]),
        (oplock, oplock_state) in (oplock(), select(&[OplockState::Held, OplockState::Breaking][..])),
        (durability, timeout) in (select(&DURABILITIES[..]), millis()),
        byte_range_locks in vec(byte_range_lock(), 0..4),
        lock_sequence_array in vec(any::<u8>(), 0..=64),
        delete_on_close in any::<bool>(),
        (position, allocation_size) in any::<(u64, u64)>(),
        (client_address, file_state, image) in (address(), option::of(file_state()), image()),
    ) -> OpenDescription {
        OpenDescription {
            durable_file_id: DurableFileId(id),
            create_guid: CreateGuid(guids.0),
            client_guid: ClientGuid(guids.1),
            app_instance,
            durable_owner,
            share,
            path,
            file,
            granted_access: AccessMask(access),
            share_access: ShareAccess(share_access),
            create_options: CreateOptions(options),
            create_action,
            oplock,
            oplock_state,
            durability,
            durable_open_timeout: timeout,
            byte_range_locks,
            lock_sequence_array,
            delete_on_close,
            position,
            allocation_size,
            client_address,
            file_state,
            image,
        }
    }
}

fn open() -> impl Strategy<Value = Open> {
    let connected = owner().prop_map(|owner| OpenState::Connected { owner });
    let disconnected = (option::of(owner()), until()).prop_map(|(keeper, until)| OpenState::Disconnected {
        keeper,
        durable_open_scavenger_timeout: until,
    });
    (description(), select(&ARBITERS[..]), prop_oneof![connected, disconnected], until())
        .prop_map(|(description, arbiter, state, opened_at)| Open { description, arbiter, state, opened_at })
}

pub(super) fn request() -> impl Strategy<Value = Request> {
    prop_oneof![
        file().prop_map(Request::FileDeleted),
        description().prop_map(|open| Request::Grant(Box::new(open))),
        (vec(description(), 0..3), vec(any::<u64>().prop_map(ImageDigest), 0..3), vec(locks_change(), 0..3))
            .prop_map(|(opens, replaces, locks)| Request::Update(Update { opens, replaces, locks })),
        id().prop_map(Request::Disconnect),
        id().prop_map(Request::Close),
        (id(), create_guid()).prop_map(|(durable_file_id, create_guid)| {
            Request::Claim(Reclaim { durable_file_id, create_guid })
        }),
        (id(), millis()).prop_map(|(open, left)| Request::GrantClaim { open, left }),
        (id(), select(&CLOSE_REASONS[..])).prop_map(|(open, reason)| Request::RefuseClaim { open, reason }),
        (id(), select(&CLOSE_REASONS[..])).prop_map(|(open, reason)| Request::Unprotect { open, reason }),
        (file(), vec(id(), 0..3), any::<(i64, bool, bool)>()).prop_map(
            |(file, opens, (until_ns, changes_data, is_dirty))| {
                Request::FileChanging(FileChanging { file, opens, until_ns, changes_data, is_dirty })
            }
        ),
        (file(), vec(id(), 0..3), any::<i64>(), file_stamp()).prop_map(|(file, opens, until_ns, synced)| {
            Request::FileSynced(FileSynced { file, opens, until_ns, synced })
        }),
        file().prop_map(Request::KeepFile),
        share_name().prop_map(Request::ServeShare),
        share_name().prop_map(Request::ReleaseShare),
        (share_name(), btree_set(directory(), 0..3))
            .prop_map(|(share, directories)| Request::ServeShareAt { share, directories }),
    ]
}

pub(super) fn command() -> impl Strategy<Value = Command> {
    prop_oneof![
        (any::<(u64, [u8; 16])>(), select(&ARBITERS[..])).prop_map(|((node, instance), arbiter)| {
            Command::RegisterNode { node: NodeId(node), instance: Instance(instance), arbiter }
        }),
        (owner(), option::of((millis(), any::<u64>(), millis()))).prop_map(|(owner, silence)| {
            let silence =
                silence.map(|(lasted, leader, led_for)| Silence { lasted, leader: NodeId(leader), led_for });
            Command::NodeDown { node: owner.node, incarnation: owner.incarnation, silence }
        }),
        (any::<(u64, u64)>(), option::of(any::<u64>())).prop_map(|((failover, node), placed)| {
            let placed = placed.map(|orphans| ObservationKind::Placed { orphans });
            let kind = placed.unwrap_or(ObservationKind::Admitted);
            Command::Observe(Observation { failover, node: NodeId(node), kind })
        }),
        Just(Command::ExpireOpens),
        Just(Command::ComputeDigest),
        Just(Command::Barrier),
        Just(Command::Canary),
        any::<u64>().prop_map(|node| Command::DrainNode { node: NodeId(node) }),
        any::<u64>().prop_map(|node| Command::UndrainNode { node: NodeId(node) }),
        hook_report().prop_map(Command::ReportHook),
        (public_address(), option::of(owner()), option::of(owner()))
            .prop_map(|(address, from, to)| Command::MoveAddress { address, from, to }),
        vec(id(), 0..3).prop_map(|opens| Command::OrphanOpens { opens }),
        id().prop_map(|open| Command::CloseOpen { open }),
        change_settings().prop_map(|change| Command::ChangeSettings(Box::new(change))),
        (owner(), any::<(u64, u64)>(), request()).prop_map(
            |(owner, (sequence, first_outstanding), request)| {
                Command::FromSmbServer { origin: Origin { owner, sequence, first_outstanding }, request }
            }
        ),
    ]
}

fn timing() -> impl Strategy<Value = Timing> {
    [millis(), millis(), millis(), millis(), millis(), millis()].prop_map(
        |[
            heartbeat_interval,
            leader_lease,
            disk_sync_max,
            self_fence_after,
            clock_skew_max,
            node_down_after,
        ]| {
            Timing {
                heartbeat_interval,
                leader_lease,
                disk_sync_max,
                self_fence_after,
                clock_skew_max,
                node_down_after,
            }
        },
    )
}

fn limits() -> impl Strategy<Value = Limits> {
    // No limit is 0.
    array::uniform13(1..=u64::MAX).prop_map(|limits| Limits {
        state_bytes_max: limits[0],
        user_bytes_max: limits[5],
        open_bytes_max: limits[1],
        durable_open_timeout_max: Millis(limits[2]),
        shares_max: limits[3],
        outstanding_max: limits[4],
        locks_max: limits[6],
        retired: [limits[7], limits[8], limits[9], limits[10], limits[12]],
        opens_per_entry_max: limits[11],
    })
}

fn settings() -> impl Strategy<Value = Settings> {
    let mode =
        prop_oneof![Just(statedb::Mode::Protect), Just(statedb::Mode::Observe), Just(statedb::Mode::Arming)];
    (any::<(u64, u32, u64, u32)>(), timing(), option::of(timing()), millis(), limits(), mode).prop_map(
        |((changed_at, version, armed_at, armed_nodes), timing, earlier, leader_lease_min, limits, mode)| {
            Settings {
                changed_at,
                timing,
                earlier,
                leader_lease_min,
                limits,
                version: ClusterVersion(version),
                mode,
                armed_at,
                armed_nodes,
            }
        },
    )
}

fn change_settings() -> impl Strategy<Value = ChangeSettings> {
    let change = prop_oneof![
        (timing(), limits(), any::<bool>()).prop_map(|(timing, limits, observes)| SettingsChange::Set {
            timing,
            limits,
            observes
        }),
        any::<(u32, u32)>().prop_map(|(rank, nodes)| SettingsChange::Armed { rank, nodes }),
        Just(SettingsChange::Settle),
        any::<u32>().prop_map(|version| SettingsChange::Upgrade(ClusterVersion(version))),
    ];
    (any::<Option<u64>>(), change).prop_map(|(after, change)| ChangeSettings { after, change })
}

fn rejection() -> impl Strategy<Value = Rejection> {
    let limit = any::<u64>();
    let of_nothing = select(vec![Rejection::SettingsOutdated, Rejection::UnsafeTiming]);
    let of_open = select(vec![
        Rejection::OpenNotFound,
        Rejection::DurableFileIdInUse,
        Rejection::CreateGuidMismatch,
        Rejection::IdentityChanged,
        Rejection::OpenChanged,
        Rejection::FileClosed,
    ] as Vec<fn(DurableFileId) -> Rejection>);
    prop_oneof![
        of_nothing,
        (of_open, id()).prop_map(|(rejection, open)| rejection(open)),
        file().prop_map(Rejection::DeletePending),
        file().prop_map(Rejection::DeletionNotAssigned),
        id().prop_map(|with| Rejection::SharingViolation { with }),
        (owner(), any::<Option<u64>>()).prop_map(|(proposer, current)| Rejection::Fenced {
            proposer,
            current: current.map(Incarnation)
        }),
        limit.prop_map(|sequence| Rejection::ResponseEvicted { sequence }),
        limit.prop_map(|limit| Rejection::TooManyOutstanding { limit }),
        limit.prop_map(|limit| Rejection::ClusterOverBudget { limit }),
        limit.prop_map(|limit| Rejection::UserOverBudget { limit }),
        Just(Rejection::DiskFull),
        limit.prop_map(|limit| Rejection::TooManyShares { limit }),
        limit.prop_map(|limit| Rejection::TooManyLocks { limit }),
        limit.prop_map(|limit| Rejection::TooManyNodes { limit }),
        limit.prop_map(|node| Rejection::NodeDrained(NodeId(node))),
        limit.prop_map(|node| Rejection::NodeNotFound(NodeId(node))),
        (id(), option::of(owner())).prop_map(|(open, holder)| Rejection::NotOwner { open, holder }),
        (id(), owner()).prop_map(|(open, owner)| Rejection::OpenConnected { open, owner }),
        (share_name(), owner()).prop_map(|(share, owner)| Rejection::ShareServedElsewhere { share, owner }),
        (id(), limit).prop_map(|(open, limit)| Rejection::OpenTooLarge { open, limit }),
        (id(), millis()).prop_map(|(open, limit)| Rejection::TimeoutTooLong { open, limit }),
    ]
}

pub(super) fn outcome() -> impl Strategy<Value = Outcome> {
    let of_nothing = select(vec![
        Outcome::Granted,
        Outcome::Updated,
        Outcome::Reclaimed,
        Outcome::Closed,
        Outcome::ShareServed,
        Outcome::ShareReleased,
        Outcome::SettingsChanged,
    ]);
    prop_oneof![
        of_nothing,
        (any::<u64>(), 0..=u64::MAX / 2).prop_map(|(incarnation, first_sequence)| Outcome::Registered {
            incarnation: Incarnation(incarnation),
            first_sequence
        }),
        (ids(), ids()).prop_map(|(disconnected, closed)| Outcome::NodeDown { disconnected, closed }),
        ids().prop_map(|closed| Outcome::Expired { closed }),
        until().prop_map(|until| Outcome::Disconnected { until }),
        rejection().prop_map(Outcome::Rejected),
    ]
}

prop_compose! {
    fn node()(
        (incarnation, instance, first_outstanding) in any::<(u64, [u8; 16], u64)>(),
        (registered_at, clients_wait) in any::<(u64, bool)>(),
        superseded in
            btree_map(any::<u64>().prop_map(Incarnation), any::<[u8; 16]>().prop_map(Instance), 0..3),
        arbiter in select(&ARBITERS[..]),
        down_since in option::of(until()),
        dead_incarnations in btree_map(any::<u64>().prop_map(Incarnation), until(), 0..3),
        responses in btree_map(any::<u64>(), outcome(), 0..4),
        drained_at in option::of(any::<u64>()),
    ) -> Node {
        Node {
            incarnation: Incarnation(incarnation),
            instance: Instance(instance),
            superseded,
            arbiter,
            state: down_since.map_or(NodeState::Up, |since| NodeState::Down { since }),
            dead_incarnations,
            registered_at,
            first_outstanding,
            responses,
            drained_at,
            is_sick: drained_at.is_some_and(|at| at % 2 == 0),
            storage: None,
            clients_wait,
        }
    }
}

fn public_address() -> impl Strategy<Value = PublicAddress> {
    any::<String>().prop_map(|address| PublicAddress::new(&address))
}

pub(super) fn record() -> impl Strategy<Value = Record> {
    let log_id = any::<(u64, u64)>().prop_map(|(term, index)| LogId { term, index });
    let delete_state =
        prop_oneof![Just(DeleteState::Pending), option::of(owner()).prop_map(DeleteState::Due),];
    let of_open = (image(), option::of(file_state()), user());
    let pending = (share_name(), path(), select(&ARBITERS[..]), of_open, delete_state).prop_map(
        |(share, path, arbiter, (image, file_state, durable_owner), state)| DeletePending {
            durable_owner,
            file_state,
            share,
            path,
            arbiter,
            image,
            state,
        },
    );
    prop_oneof![
        (option::of(log_id), until(), any::<u64>()).prop_map(|(applied, now, next_event)| Record::Meta {
            applied,
            now,
            next_event
        }),
        (any::<u64>(), node()).prop_map(|(id, node)| Record::Node(NodeId(id), node)),
        (share_name(), owner()).prop_map(|(share, owner)| Record::Share(share, ServingNode { owner })),
        (share_name(), btree_set(directory(), 0..3))
            .prop_map(|(share, directories)| Record::Directories(share, directories)),
        open().prop_map(|open| Record::Open(Box::new(open))),
        (file(), pending).prop_map(|(file, pending)| Record::Delete(file, pending)),
        (public_address(), owner()).prop_map(|(address, owner)| Record::Address(address, owner)),
        settings().prop_map(Record::Settings),
    ]
}

fn hook_report() -> impl Strategy<Value = HookReport> {
    (any::<u64>(), path(), path(), option::of(path()), path()).prop_map(
        |(node, program, event, failure, output)| HookReport {
            node: NodeId(node),
            program,
            event,
            failure,
            output,
        },
    )
}

fn event_kind() -> impl Strategy<Value = EventKind> {
    prop_oneof![
        (id(), owner()).prop_map(|(open, owner)| EventKind::Reclaimed { open, owner }),
        (id(), owner(), rejection()).prop_map(|(open, owner, rejection)| EventKind::ReclaimRefused {
            open,
            owner,
            rejection
        }),
        (id(), select(&CLOSE_REASONS[..])).prop_map(|(open, reason)| EventKind::OpenClosed { open, reason }),
        (file(), share_name(), path()).prop_map(|(file, share, path)| EventKind::DeleteFile {
            file,
            share,
            path
        }),
        owner().prop_map(|owner| EventKind::NodeUp { owner }),
        owner().prop_map(|owner| EventKind::NodeSick { owner }),
        owner().prop_map(|owner| EventKind::NodeDrained { owner }),
        owner().prop_map(|owner| EventKind::NodeUndrained { owner }),
        hook_report().prop_map(EventKind::HookEnded),
        (owner(), any::<(u64, u64, u64)>()).prop_map(|(owner, (disconnected, closed, left))| {
            EventKind::NodeDown { owner, disconnected, closed, left }
        }),
        (id(), id(), option::of(owner())).prop_map(|(open, with, holder)| EventKind::ConflictRefused {
            open,
            with,
            holder
        }),
        (id(), id()).prop_map(|(open, with)| EventKind::Contradiction { open, with }),
    ]
}

pub(super) fn event() -> impl Strategy<Value = Event> {
    let subject =
        (share_name(), path(), user(), address()).prop_map(|(share, path, durable_owner, client_address)| {
            Subject { share, path, durable_owner, client_address }
        });
    (any::<u64>(), option::of(owner()), event_kind(), until(), option::of(subject))
        .prop_map(|(sequence, to, kind, at, subject)| Event { sequence, to, kind, at, subject })
}
