//! Conversions of opens, with their oplocks, leases and byte-range locks.

use statedb::{
    AppInstance, AppInstanceVersion, ByteRangeLock, FileKey, FileStamp, FileState, Lease, LeaseId, Open,
    OpenDescription, OpenState, Oplock, OplockLevel, Owner,
};

use super::field::*;
use crate::pb::smb::v1 as pb;
use pb::open::State;
use pb::open_description::Oplock as OplockOfOpen;
use pb::oplock::Oplock as OplockOfCreate;

/// The largest LockSequenceIndex in an open's LockSequenceArray (MS-SMB2 3.3.1.10).
const LOCK_SEQUENCES_MAX: usize = 64;

impl From<&Owner> for pb::Owner {
    fn from(owner: &Owner) -> Self {
        Self { node_id: owner.node.0, incarnation: owner.incarnation.0 }
    }
}

impl From<pb::Owner> for Owner {
    fn from(owner: pb::Owner) -> Self {
        Self { node: NodeId(owner.node_id), incarnation: Incarnation(owner.incarnation) }
    }
}
message_fields!(Owner = pb::Owner);

messages! {
    FileKey = pb::FileKey { device, inode, extid }
    FileStamp = pb::FileStamp { size, write_time_ns, change_time_ns }
    FileState = pb::FileState { synced, changing_until_ns, is_dirty, is_stale, root_device }
    LeaseId = pb::LeaseId { client_guid, key }
    AppInstance = pb::AppInstance { id, version }
    AppInstanceVersion = pb::AppInstanceVersion { high, low }
    ByteRangeLock = pb::ByteRangeLock { offset, length, exclusive }
    Lease = pb::Lease { key, state, epoch, version; parent = parent_key }
    Open = pb::Open { description, state, arbiter; opened_at = opened_at_ms }
    OpenDescription = pb::OpenDescription {
        durable_file_id, create_guid, client_guid, durable_owner, share, path, file, is_directory,
        parent_directory, granted_access, share_access, create_options, create_action, oplock, oplock_state,
        durability, byte_range_locks, delete_on_close, position, allocation_size, is_replay_eligible,
        client_address, file_state, image;
        durable_open_timeout = durable_open_timeout_ms
    } + {
        encode(open) {
            app_instance_id: open.app_instance.map(|instance| instance.id).encode(),
            app_instance_version: open.app_instance.and_then(|instance| instance.version).encode(),
            lock_sequence_array: open.lock_sequence_array.clone()
        }
        decode(open) {
            app_instance: app_instance(open)?,
            lock_sequence_array: lock_sequence_array(open)?
        }
    }
}
oneofs! {
    OpenState = State {
        message:
            Connected = pb::Connected { owner; session = session_id }
            Disconnected = pb::Disconnected { keeper; durable_open_scavenger_timeout = until_ms }
    }
}

fn app_instance(open: &pb::OpenDescription) -> Result<Option<AppInstance>, WireError> {
    const ID: At = ("OpenDescription", "app_instance_id");
    let version = open.app_instance_version.map(TryInto::try_into).transpose()?;
    match Field::decode(open.app_instance_id.clone(), ID)? {
        Some(id) => Ok(Some(AppInstance { id, version })),
        None if version.is_some() => Err(WireError::missing(ID.0, ID.1)),
        None => Ok(None),
    }
}

fn lock_sequence_array(open: &pb::OpenDescription) -> Result<Vec<u8>, WireError> {
    match open.lock_sequence_array.len() {
        0..=LOCK_SEQUENCES_MAX => Ok(open.lock_sequence_array.clone()),
        length => {
            let what = format!("{length} bytes, more than {LOCK_SEQUENCES_MAX}");
            Err(invalid(("OpenDescription", "lock_sequence_array"), what))
        }
    }
}

/// The messages of an open and of a CREATE both have an oplock level or a lease.
macro_rules! oplocks {
    ($($pb:ident::$level:ident in $message:ident.$field:ident;)+) => {$(
        impl From<&Oplock> for $pb {
            fn from(oplock: &Oplock) -> Self {
                match oplock.lease() {
                    Some(lease) => Self::Lease((&lease).into()),
                    None => Self::$level(oplock.level().encode()),
                }
            }
        }

        impl TryFrom<$pb> for Oplock {
            type Error = WireError;

            fn try_from(oplock: $pb) -> Result<Self, WireError> {
                const LEVEL: At = (stringify!($message), stringify!($field));
                match oplock {
                    $pb::Lease(lease) => Ok(Self::Lease(lease.try_into()?)),
                    $pb::$level(level) => without_lease(Field::decode(level, LEVEL)?)
                        .ok_or_else(|| invalid(LEVEL, "must not be LEASE".to_owned())),
                }
            }
        }

        message_fields!(Oplock = $pb);
    )+};
}
oplocks! {
    OplockOfOpen::OplockLevel in OpenDescription.oplock_level;
    OplockOfCreate::Level in Oplock.level;
}
oneof_messages! { Oplock = pb::Oplock { oplock } }

fn without_lease(level: OplockLevel) -> Option<Oplock> {
    match level {
        OplockLevel::None => Some(Oplock::None),
        OplockLevel::LevelII => Some(Oplock::LevelII),
        OplockLevel::Exclusive => Some(Oplock::Exclusive),
        OplockLevel::Batch => Some(Oplock::Batch),
        OplockLevel::Lease => None,
    }
}
