//! Sample opens and other values for tests. Each test overrides the fields that matter to it.

use crate::{
    AccessMask, Arbiter, ClientGuid, Command, CreateAction, CreateGuid, CreateOptions, Durability,
    DurableFileId, FileKey, Incarnation, Instance, Lease, LeaseEpoch, LeaseKey, LeaseState, LeaseVersion,
    Limits, LogId, Millis, NodeId, Open, OpenDescription, OpenState, Oplock, OplockState, Origin, Outcome,
    Owner, Request, ShareAccess, ShareName, Sid, State, Timestamp, Timing,
};

/// The file of the sample open that [`disconnected`] returns.
pub const FILE: FileKey = FileKey { device: 1, inode: 2, extid: 0 };
/// The `CreateGuid` of the sample opens that are durable v2 or persistent handles.
pub const CREATE_GUID: CreateGuid = CreateGuid([7; 16]);
/// The id of the sample open that [`disconnected`] returns.
pub const ID: DurableFileId = DurableFileId(7);
/// The time at which the sample open from [`disconnected`] expires.
pub const DEADLINE: Timestamp = Timestamp(60_000);
/// The owner of the sample open that [`connected`] returns.
pub const OWNER: Owner = Owner { node: NodeId(1), incarnation: Incarnation(1) };

/// A lease state with read, write and handle caching.
pub const RWH: u32 = LeaseState::READ | LeaseState::WRITE | LeaseState::HANDLE;

/// A safe set of timeouts for tests.
pub const TIMING: Timing = Timing {
    heartbeat_interval: Millis(40),
    leader_lease: Millis(120),
    disk_sync_max: Millis(100),
    self_fence_after: Millis(530),
    clock_skew_max: Millis(50),
    node_down_after: Millis(600),
};

/// A lease of version 2 in this state.
#[must_use]
pub fn lease(key: u8, state: u32) -> Oplock {
    Oplock::Lease(Lease {
        key: LeaseKey([key; 16]),
        state: LeaseState(state),
        epoch: LeaseEpoch(0),
        version: LeaseVersion::V2,
    })
}

/// Describes a sample durable v2 open with a batch oplock and a timeout of one minute. All such opens belong
/// to the same client, but each `id` gets a different file.
#[must_use]
pub fn description(id: u64) -> OpenDescription {
    OpenDescription {
        durable_file_id: DurableFileId(id),
        create_guid: CREATE_GUID,
        client_guid: ClientGuid([1; 16]),
        app_instance: None,
        durable_owner: Sid("S-1-5-21-1-2-3-1000".into()),
        share: ShareName::new("data"),
        path: "report.txt".into(),
        file: FileKey { device: 1, inode: 100 + id, extid: 0 },
        granted_access: AccessMask(0x0012_019F),
        share_access: ShareAccess(7),
        create_options: CreateOptions(0),
        create_action: CreateAction::Opened,
        oplock: Oplock::Batch,
        oplock_state: OplockState::Held,
        durability: Durability::DurableV2,
        durable_open_timeout: Millis(DEADLINE.0),
        byte_range_locks: Vec::new(),
        lock_sequence_array: Vec::new(),
        delete_on_close: false,
        position: 0,
        allocation_size: 0,
        client_address: "192.0.2.7".into(),
        reopens_silently: false,
        file_state: None,
        image: (*b"image").into(),
        tag: Vec::new(),
    }
}

/// An open of [`FILE`] whose client is disconnected.
#[must_use]
pub fn disconnected(oplock: Oplock, durability: Durability) -> Open {
    let is_v2 = matches!(durability, Durability::DurableV2 | Durability::Persistent);
    let description = OpenDescription {
        create_guid: if is_v2 { CREATE_GUID } else { CreateGuid::default() },
        file: FILE,
        oplock,
        durability,
        ..description(ID.0)
    };
    let state = OpenState::Disconnected { keeper: None, durable_open_scavenger_timeout: DEADLINE };
    Open { description, arbiter: Arbiter::SmbServer, state, opened_at: Timestamp(0), is_reserving: false }
}

/// Like `disconnected`, but the open's client is connected.
#[must_use]
pub fn connected(oplock: Oplock, durability: Durability) -> Open {
    let state = OpenState::Connected { owner: OWNER };
    Open { state, ..disconnected(oplock, durability) }
}

impl State {
    /// The log id of the next entry.
    #[must_use]
    pub fn next_log_id(&self, term: u64) -> LogId {
        LogId { term, index: self.applied().map_or(0, |applied| applied.index + 1) }
    }

    /// A state restored from a snapshot of this one.
    #[must_use]
    pub fn restored(&self) -> Self {
        Self::from_records(self.limits(), self.records()).expect("all records of a state are a state")
    }
}

/// A test cluster in which one SMB server at a time sends requests. Initially that server is [`OWNER`].
#[derive(Debug)]
pub struct OneServer {
    /// The state after the last command.
    pub state: State,
    /// The timestamp with which the following commands are applied.
    pub now: Timestamp,
    /// The server that sends the next requests.
    pub owner: Owner,
    next_sequence: u64,
}

impl OneServer {
    /// A new cluster, in which the server has registered.
    #[must_use]
    #[expect(clippy::new_without_default, reason = "it registers a server")]
    pub fn new() -> Self {
        let state = State::new(Limits::DEFAULT);
        let mut server = Self { state, now: Timestamp(0), owner: OWNER, next_sequence: 0 };
        let instance = Instance([1; 16]);
        server.apply(&Command::RegisterNode { node: OWNER.node, instance, arbiter: Arbiter::SmbServer });
        server
    }

    /// A new cluster with the rules of `version`.
    #[cfg(test)]
    pub(crate) fn with_version(version: crate::ClusterVersion) -> Self {
        let mut server = Self::new();
        let (short, long) = (Millis(1), Millis(9));
        let timing = crate::Timing {
            heartbeat_interval: short,
            leader_lease: short,
            disk_sync_max: short,
            self_fence_after: short,
            clock_skew_max: short,
            node_down_after: long,
        };
        let (limits, remediation) = (server.state.limits(), <_>::default());
        let settings = crate::Settings {
            changed_at: 0,
            timing,
            earlier: None,
            leader_lease_min: short,
            limits,
            version,
            remediation,
        };
        server.state.set_settings(settings);
        server
    }

    /// Applies a command, and checks the invariants.
    pub fn apply(&mut self, command: &Command) -> Outcome {
        let outcome = self.state.apply(self.state.next_log_id(1), self.now, command);
        self.state.check_invariants();
        outcome
    }

    /// Applies a request of the server.
    pub fn ask(&mut self, request: Request) -> Outcome {
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        let origin = Origin { owner: self.owner, sequence, first_outstanding: sequence };
        self.apply(&Command::FromSmbServer { origin, request })
    }
}

/// Applies the only rule of an imaginary next cluster version: `locks_max` is rounded up to a power of two.
/// The test of rolling upgrades watches when this rule takes effect.
pub(crate) fn with_rule_of_next_version(mut settings: crate::Settings) -> crate::Settings {
    if settings.version > crate::ClusterVersion::NEWEST {
        settings.limits.locks_max = settings.limits.locks_max.checked_next_power_of_two().unwrap_or(u64::MAX);
    }
    settings
}
