//! An open: its description and its states.
//!
//! ```text
//!   grant            disconnect, node-down          expire, close
//! ────────► Connected ────────────────► Disconnected ────────────► (gone)
//!               ▲          claim             │
//!               └────────────────────────────┘
//! ```

use std::fmt;
use std::sync::Arc;

use derive_more::Display;

use crate::state::{
    AppInstance, Arbiter, ByteRangeLock, ClientGuid, CreateGuid, DurableFileId, FileKey, FileState, LeaseId,
    Millis, Oplock, OplockState, Owner, ShareName, Sid, Timestamp, fnv_1a,
};

/// An access mask (MS-SMB2 2.2.13.1): the access that an open was granted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AccessMask(pub u32);

/// The ShareAccess of a CREATE (MS-SMB2 2.2.13): READ 1, WRITE 2, DELETE 4.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShareAccess(pub u32);

/// The CreateOptions of a CREATE (MS-SMB2 2.2.13).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CreateOptions(pub u32);

impl CreateOptions {
    /// FILE_DELETE_ON_CLOSE.
    pub const DELETE_ON_CLOSE: u32 = 0x0000_1000;
}

/// What the CREATE did to the file: `CreateAction` (MS-SMB2 2.2.14).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CreateAction {
    /// FILE_SUPERSEDED.
    Superseded,
    /// FILE_OPENED.
    #[default]
    Opened,
    /// FILE_CREATED.
    Created,
    /// FILE_OVERWRITTEN.
    Overwritten,
}

/// The kind of durability that the client was granted for its open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
#[display(rename_all = "kebab-case")]
pub enum Durability {
    /// Durable handle, version 1 (MS-SMB2 3.3.5.9.6).
    #[display("durable-v1")]
    DurableV1,
    /// Durable handle, version 2 (MS-SMB2 3.3.5.9.10).
    #[display("durable-v2")]
    DurableV2,
    /// Resilient handle (MS-SMB2 3.3.5.15.9).
    Resilient,
    /// Persistent handle (MS-SMB2 3.3.5.9.10, with the persistent flag).
    Persistent,
}

/// Identifies an image of an open: the 64-bit FNV-1a hash of its bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ImageDigest(pub u64);

impl ImageDigest {
    /// The digest of an image.
    #[must_use]
    pub fn of(image: &[u8]) -> Self {
        Self(fnv_1a(image))
    }
}

/// The properties that tell an open from all others. The id is not enough, because servers reuse it.
#[derive(Clone, Debug)]
pub struct OpenIdentity {
    /// The persistent half of its FileId.
    pub durable_file_id: DurableFileId,
    /// The CreateGuid, or zero.
    pub create_guid: CreateGuid,
    /// The user that made the open.
    pub durable_owner: Sid,
    /// The file.
    pub file: FileKey,
}

impl OpenIdentity {
    /// Whether both belong to the same open. A CreateGuid of zero matches any other, because Samba drops the
    /// CreateGuid when a client reclaims a v2 open with DHnC (MS-SMB2 2.2.13.2.4).
    #[must_use]
    pub fn is_same_open(&self, other: &Self) -> bool {
        let guids = [self.create_guid, other.create_guid];
        self.durable_file_id == other.durable_file_id
            && (self.create_guid == other.create_guid || guids.contains(&CreateGuid::default()))
            && self.durable_owner == other.durable_owner
            && self.file == other.file
    }
}

/// The properties of an open. An SMB server reports them when it grants the open, and again whenever the open
/// changes. The structure is flat, like `Open` in MS-SMB2 3.3.1.10.
///
/// The state machine never interprets `app_instance`, `create_action`, `lock_sequence_array`, `position` or
/// `allocation_size`. It only stores them for the server that rebuilds the open. They still affect the digest
/// of the state, because they are filled in for Samba's opens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpenDescription {
    /// The persistent half of its FileId.
    pub durable_file_id: DurableFileId,
    /// The CreateGuid, which is zero for a durable v1 open. An update may change it only to or from
    /// zero.
    pub create_guid: CreateGuid,
    /// The client. If the open has a lease, only this client can reclaim it.
    pub client_guid: ClientGuid,
    /// The application instance that opened the file, if the client named one.
    pub app_instance: Option<AppInstance>,
    /// The user of the session that made the open. Only this user can reclaim it (`Open.DurableOwner`).
    pub durable_owner: Sid,
    /// The share through which the file was opened.
    pub share: ShareName,
    /// Its path below the share's root, with `/` between components.
    pub path: Arc<str>,
    /// The file.
    pub file: FileKey,
    /// The granted access.
    pub granted_access: AccessMask,
    /// The kinds of access that other opens of the file may have while this open exists.
    pub share_access: ShareAccess,
    /// The options of the CREATE.
    pub create_options: CreateOptions,
    /// What the CREATE did to the file. If the client replays the CREATE, it gets the same value again.
    pub create_action: CreateAction,
    /// The open's oplock or lease, which determines what the client may cache.
    pub oplock: Oplock,
    /// Whether a break of the oplock or lease is in progress.
    pub oplock_state: OplockState,
    /// The kind of durability that the client was granted.
    pub durability: Durability,
    /// How long the open is kept after its connection is lost. The open must not expire sooner. The client of
    /// a durable v2 open was told this timeout, and the client of a durable v1 open relies on the server's
    /// fixed timeout.
    pub durable_open_timeout: Millis,
    /// Its byte-range locks.
    pub byte_range_locks: Vec<ByteRangeLock>,
    /// `Open.LockSequenceArray` (MS-SMB2 3.3.1.10): the last sequence number for each index from 1 to 64. An
    /// entry is 0 to 15, or 0xFF if it is invalid. Empty if no lock had a sequence.
    pub lock_sequence_array: Vec<u8>,
    /// Whether the file is deleted when the open is closed.
    pub delete_on_close: bool,
    /// FilePositionInformation.
    pub position: u64,
    /// The allocation size in the CREATE, in bytes. It is reported to the client while the file is smaller.
    pub allocation_size: u64,
    /// The address of the client's machine when it opened the file. Empty if unknown. For operators only.
    pub client_address: Arc<str>,
    /// Whether the client, if its reclaim is refused, opens the file again without telling its program. Its
    /// orphan then [reserves](super::State::reservations) the file.
    pub reopens_silently: bool,
    /// The last synced state of the file, and the changes to the file that SMB servers have announced since.
    /// `None` if the SMB server does not report this information.
    pub file_state: Option<FileState>,
    /// The data that the SMB server needs to rebuild its own records of the open. The state machine does not
    /// interpret it.
    pub image: Arc<[u8]>,
    /// An authentication tag of up to 64 bytes, which proves that a file server made this description. The
    /// state does not interpret it.
    pub tag: Vec<u8>,
}

impl OpenDescription {
    /// The number of bytes that every open is charged against the memory budgets. It covers the open's
    /// fixed-size fields and its index entries.
    pub const FIXED_BYTES: u64 = 1024;

    /// The number of bytes that each byte-range lock is charged against the memory budgets. It is an upper
    /// bound on the size of a lock, both in memory and in a log entry.
    pub const LOCK_BYTES: u64 = 32;

    /// The bytes that the open counts against the memory budgets of its user and of the cluster. This is an
    /// upper bound on its encoded size.
    #[must_use]
    pub fn held_bytes(&self) -> u64 {
        Self::FIXED_BYTES + self.variable_bytes() + self.byte_range_locks.len() as u64 * Self::LOCK_BYTES
    }

    /// Whether closing the open deletes its file. This is true if the file was opened with
    /// FILE_DELETE_ON_CLOSE, or was marked for deletion later.
    #[must_use]
    pub fn deletes_its_file(&self) -> bool {
        self.delete_on_close || self.create_options.0 & CreateOptions::DELETE_ON_CLOSE != 0
    }

    /// Whether the client has received acknowledgements for changes that are not on stable storage. A dirty
    /// open is closed when it loses its connection.
    #[must_use]
    pub fn is_dirty(&self) -> bool {
        self.file_state.is_some_and(|known| known.is_dirty)
    }

    /// Whether the cluster merely lists this open for operators, because the SMB server preserves the open by
    /// itself. Samba does that for a persistent handle. The cluster then has neither the server's records of
    /// the open (`image`) nor its access mask.
    #[must_use]
    pub fn is_only_listed(&self) -> bool {
        self.durability == Durability::Persistent && self.image.is_empty() && self.granted_access.0 == 0
    }

    /// Whether the protocol preserves the open when its connection is lost (MS-SMB2 3.3.7.1). A durable open
    /// is not preserved during an oplock or lease break, because its client can no longer acknowledge the
    /// break. Even if this returns true, `State::disconnect_open` may close the open because it is dirty or
    /// stale.
    #[must_use]
    pub fn outlives_its_connection(&self) -> bool {
        match self.durability {
            Durability::Resilient | Durability::Persistent => true,
            Durability::DurableV1 | Durability::DurableV2 => {
                self.oplock.has_handle_caching() && self.oplock_state == OplockState::Held
            }
        }
    }

    /// Whether the open has byte-range locks although its client may not cache writes. Windows and Samba
    /// since 4.20 close such a durable open when its connection is lost.
    #[must_use]
    pub fn locks_without_write_caching(&self) -> bool {
        matches!(self.durability, Durability::DurableV1 | Durability::DurableV2)
            && !self.byte_range_locks.is_empty()
            && !self.oplock.caching().has_write_caching()
    }

    /// The lease of the open, if it has one.
    #[must_use]
    pub fn lease_id(&self) -> Option<LeaseId> {
        self.oplock.lease().map(|lease| LeaseId { client_guid: self.client_guid, key: lease.key })
    }

    /// Whether `other` describes the same open, at any time.
    #[must_use]
    pub fn is_same_open(&self, other: &Self) -> bool {
        self.share == other.share && self.identity().is_same_open(&other.identity())
    }

    fn identity(&self) -> OpenIdentity {
        let Self { durable_file_id, create_guid, file, .. } = *self;
        OpenIdentity { durable_file_id, create_guid, durable_owner: self.durable_owner.clone(), file }
    }

    /// The size of the parts of variable length, in bytes.
    pub(super) fn variable_bytes(&self) -> u64 {
        let names = self.durable_owner.0.len() + self.share.as_str().len() + self.path.len();
        let names = names + self.client_address.len();
        (names + self.lock_sequence_array.len() + self.image.len()) as u64
    }
}

/// Whether an open is connected, and which SMB server has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenState {
    /// Its client is connected.
    Connected {
        /// The incarnation through which the client is connected.
        owner: Owner,
    },
    /// Its client is disconnected, and may reclaim it.
    Disconnected {
        /// The incarnation whose SMB server still has the open in its databases. `None` if the open is an
        /// orphan, because that server has died or the share has moved to another node.
        keeper: Option<Owner>,
        /// The deadline for reclaiming the open (`Open.DurableOpenScavengerTimeout`).
        durable_open_scavenger_timeout: Timestamp,
    },
}

/// The replicated part of an open (`Open` in MS-SMB2 3.3.1.10), which has to survive the loss of its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Open {
    /// The open's properties, as last reported by its SMB server.
    pub description: OpenDescription,
    /// Who has checked this open for conflicts with the file's other opens: a single SMB server, or a Samba
    /// cluster. Each server names its arbiter when it registers. This is the arbiter of the last server that
    /// held the open.
    pub arbiter: Arbiter,
    /// Whether it is connected, and which SMB server has it.
    pub state: OpenState,
    /// When it was granted. A reclaim does not change it. For operators only.
    pub opened_at: Timestamp,
    /// Whether its node has died, and it keeps other clients out of its file until its own client is back.
    pub is_reserving: bool,
}

impl Open {
    /// Whether the deadline of a disconnected open has passed, even if no log entry has closed the open yet.
    pub(super) fn has_expired(&self, now: Timestamp) -> bool {
        self.deadline().is_some_and(|deadline| deadline <= now)
    }

    /// Returns the incarnation whose SMB server has the open: the `owner` of a connected open, or the
    /// `keeper` of a disconnected one. `None` for an orphan.
    #[must_use]
    pub fn holder(&self) -> Option<Owner> {
        match self.state {
            OpenState::Connected { owner, .. } => Some(owner),
            OpenState::Disconnected { keeper, .. } => keeper,
        }
    }

    /// The deadline of a disconnected open.
    #[must_use]
    pub fn deadline(&self) -> Option<Timestamp> {
        match self.state {
            OpenState::Connected { .. } => None,
            OpenState::Disconnected { durable_open_scavenger_timeout, .. } => {
                Some(durable_open_scavenger_timeout)
            }
        }
    }

    /// The owner of a connected open.
    #[must_use]
    pub fn connected_through(&self) -> Option<Owner> {
        match self.state {
            OpenState::Connected { owner, .. } => Some(owner),
            OpenState::Disconnected { .. } => None,
        }
    }
}

impl fmt::Display for OpenState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Connected { owner } => write!(f, "connected {owner}"),
            Self::Disconnected { keeper: Some(keeper), durable_open_scavenger_timeout: until } => {
                write!(f, "disconnected until={until} keeper={keeper}")
            }
            Self::Disconnected { keeper: None, durable_open_scavenger_timeout: until } => {
                write!(f, "disconnected until={until}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{description, lease};
    use crate::state::LeaseState;

    /// Checks the rules of MS-SMB2 3.3.7.1. The table says for each oplock whether a durable open survives a
    /// disconnect, provided that no break is in progress.
    #[test]
    fn outlives_its_connection_as_the_protocol_says() {
        let r = LeaseState::READ;
        let h = LeaseState::HANDLE;
        let w = LeaseState::WRITE;
        let kept_while_held = [
            (Oplock::None, false),
            (Oplock::LevelII, false),
            (Oplock::Exclusive, false),
            (Oplock::Batch, true),
            (lease(1, 0), false),
            (lease(1, r), false),
            (lease(1, w), false),
            (lease(1, r | w), false),
            (lease(1, h), true),
            (lease(1, r | h), true),
            (lease(1, w | h), true),
            (lease(1, r | w | h), true),
        ];
        for (oplock, kept_while_held) in kept_while_held {
            for oplock_state in [OplockState::Held, OplockState::Breaking] {
                for (durability, expected) in [
                    (Durability::DurableV1, kept_while_held && oplock_state == OplockState::Held),
                    (Durability::DurableV2, kept_while_held && oplock_state == OplockState::Held),
                    (Durability::Resilient, true),
                    (Durability::Persistent, true),
                ] {
                    let open = OpenDescription { oplock, oplock_state, durability, ..description(1) };
                    assert_eq!(
                        open.outlives_its_connection(),
                        expected,
                        "{durability} {oplock} {oplock_state}"
                    );
                }
            }
        }
    }

    #[test]
    fn is_the_same_open_whatever_may_change() {
        let open = description(1);
        let changed = OpenDescription {
            create_guid: CreateGuid::default(),
            client_guid: ClientGuid([1; 16]),
            path: "renamed.txt".into(),
            oplock: Oplock::None,
            durability: Durability::Resilient,
            position: 512,
            delete_on_close: true,
            ..open.clone()
        };
        assert!(open.is_same_open(&changed) && changed.is_same_open(&open));
        for other in [
            OpenDescription { durable_file_id: DurableFileId(2), ..open.clone() },
            OpenDescription { create_guid: CreateGuid([1; 16]), ..open.clone() },
            OpenDescription { durable_owner: Sid("S-1-1-0".into()), ..open.clone() },
            OpenDescription { share: ShareName::new("scratch"), ..open.clone() },
            OpenDescription { file: FileKey { extid: 1, ..open.file }, ..open.clone() },
        ] {
            assert!(!open.is_same_open(&other), "{other:?}");
        }
    }

    #[test]
    fn every_part_of_variable_length_counts_against_the_bound() {
        let open = description(1);
        let lock = ByteRangeLock { offset: 0, length: 1, exclusive: true };
        for larger in [
            OpenDescription { durable_owner: Sid("S-1-5-21-1-2-3-10000".into()), ..open.clone() },
            OpenDescription { share: ShareName::new("data2"), ..open.clone() },
            OpenDescription { path: "report2.txt".into(), ..open.clone() },
            OpenDescription { lock_sequence_array: vec![0xFF; 64], ..open.clone() },
            OpenDescription { image: Arc::from([0; 64]), ..open.clone() },
        ] {
            assert!(larger.variable_bytes() > open.variable_bytes(), "{larger:?}");
        }
        let locked = OpenDescription { byte_range_locks: vec![lock], ..open.clone() };
        assert_eq!(locked.variable_bytes(), open.variable_bytes(), "locks have a limit of their own");
    }
}
