//! Conversions of opens, with their oplocks, leases and byte-range locks.

use statedb::{
    AppInstance, AppInstanceVersion, ByteRangeLock, FileKey, FileStamp, FileState, Lease, Open,
    OpenDescription, OpenState, Oplock, Owner,
};

use super::field::*;
use crate::pb::smb::v1 as pb;
use pb::open::State;
use pb::open_description::Oplock as PbOplock;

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
    FileState = pb::FileState {
        synced, is_changing, unchanged_until_ns, born_ns, is_dirty, is_stale, is_relaxed, root_device,
        examined, is_in_doubt
    }
    AppInstanceVersion = pb::AppInstanceVersion { high, low }
    ByteRangeLock = pb::ByteRangeLock { offset, length, exclusive }
    Lease = pb::Lease { key, state, epoch, version }
    Open = pb::Open { description, state, arbiter, is_reserving; opened_at = opened_at_ms }
    OpenDescription = pb::OpenDescription {
        durable_file_id, create_guid, client_guid, durable_owner, share, path, file, granted_access,
        share_access, create_options, create_action, oplock, oplock_state, durability, byte_range_locks,
        delete_on_close, position, allocation_size, client_address, reopens_silently, file_state, image, tag;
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
            Connected = pb::Connected { owner }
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

impl From<&Oplock> for PbOplock {
    fn from(oplock: &Oplock) -> Self {
        Self::OplockLevel(i32::from(match oplock {
            Oplock::None => pb::OplockLevel::None,
            Oplock::LevelII => pb::OplockLevel::Ii,
            Oplock::Exclusive => pb::OplockLevel::Exclusive,
            Oplock::Batch => pb::OplockLevel::Batch,
            Oplock::Lease(lease) => return Self::Lease(lease.into()),
        }))
    }
}

impl TryFrom<PbOplock> for Oplock {
    type Error = WireError;

    fn try_from(oplock: PbOplock) -> Result<Self, WireError> {
        const LEVEL: At = ("OpenDescription", "oplock_level");
        let level = match oplock {
            PbOplock::Lease(lease) => return Ok(Self::Lease(lease.try_into()?)),
            PbOplock::OplockLevel(level) => pb::OplockLevel::try_from(level),
        };
        match level.map_err(|error| invalid(LEVEL, error.to_string()))? {
            pb::OplockLevel::Unspecified => Err(invalid(LEVEL, "is not specified".to_owned())),
            pb::OplockLevel::None => Ok(Self::None),
            pb::OplockLevel::Ii => Ok(Self::LevelII),
            pb::OplockLevel::Exclusive => Ok(Self::Exclusive),
            pb::OplockLevel::Batch => Ok(Self::Batch),
        }
    }
}
message_fields!(Oplock = PbOplock);
