//! Conversions of `Record` and the rows of the tables.

use std::collections::BTreeMap;

use statedb::{
    Creation, DeletePending, DeleteState, FenceTarget, FenceTerms, FencedMachine, InForce, NameHash, Node,
    NodeState, Outcome, Owner, PublicAddress, Record, Remediation, Repeated, StorageClient, StorageSession,
    StorageState, TargetChange, VolumeRole,
};

use super::field::*;
use crate::pb::smb::v1::SharePlacement;
use crate::pb::storage::v1 as pb;
use pb::delete_record::State as PbDeleteState;
use pb::node_record::State as PbNodeState;
use pb::record::Record as PbRecord;

impl From<&Record> for PbRecord {
    fn from(record: &Record) -> Self {
        match record {
            Record::Meta { applied, now, next_event } => Self::Meta(pb::StateMeta {
                applied: applied.encode(),
                now_ms: now.encode(),
                next_event: *next_event,
            }),
            Record::Node(id, node) => Self::Node(pb::NodeRecord { node_id: id.encode(), ..node.into() }),
            Record::Share(share, owner) => {
                Self::Share(pb::ShareRecord { share: share.encode(), owner: owner.encode() })
            }
            Record::Directories(share, directories) => Self::Directories(pb::DirectoriesRecord {
                share: share.encode(),
                directories: directories.encode(),
            }),
            Record::RemoteNode(node) => Self::RemoteNode(node.encode()),
            Record::Placement(share, placement) => Self::Placement(SharePlacement {
                share: share.encode(),
                placement: Some((&**placement).into()),
            }),
            Record::Open(open) => Self::Open(open.encode()),
            Record::Delete(file, pending) => {
                Self::Delete(pb::DeleteRecord { file: file.encode(), ..pending.into() })
            }
            Record::Creation(name, Creation { create_guid, directory, until }) => {
                Self::Creation(pb::CreationRecord {
                    directory: directory.encode(),
                    name: name.encode(),
                    create_guid: create_guid.encode(),
                    until_ms: until.encode(),
                })
            }
            Record::Address(address, owner) => {
                Self::Address(pb::AddressRecord { address: address.encode(), owner: owner.encode() })
            }
            Record::AddressList(list) => Self::AddressList(list.encode()),
            Record::Settings(settings) => Self::Settings(settings.encode()),
            Record::DatabaseCluster(cluster) => Self::DatabaseCluster(cluster.encode()),
            Record::Transaction(newest) => Self::Transaction(newest.encode()),
            Record::Row((database, id), sealed) => Self::Row(pb::RowRecord {
                database: database.encode(),
                id: id.encode(),
                sealed: sealed.encode(),
            }),
        }
    }
}

impl TryFrom<PbRecord> for Record {
    type Error = WireError;

    fn try_from(record: PbRecord) -> Result<Self, WireError> {
        Ok(match record {
            PbRecord::Meta(meta) => Self::Meta {
                applied: meta.applied.map(Into::into),
                now: Timestamp(meta.now_ms),
                next_event: meta.next_event,
            },
            PbRecord::Node(record) => Self::Node(NodeId(record.node_id), record.try_into()?),
            PbRecord::Share(record) => Self::Share(
                ShareName::new(&record.share),
                Field::decode(record.owner, ("ShareRecord", "owner"))?,
            ),
            PbRecord::Directories(record) => Self::Directories(
                ShareName::new(&record.share),
                Field::decode(record.directories, ("DirectoriesRecord", "directories"))?,
            ),
            PbRecord::RemoteNode(node) => Self::RemoteNode(NodeId(node)),
            PbRecord::Placement(record) => Self::Placement(
                ShareName::new(&record.share),
                Box::new(Field::decode(record.placement, ("SharePlacement", "placement"))?),
            ),
            PbRecord::Open(open) => Self::Open(Box::new((*open).try_into()?)),
            PbRecord::Delete(record) => {
                Self::Delete(Field::decode(record.file, ("DeleteRecord", "file"))?, record.try_into()?)
            }
            PbRecord::Creation(record) => Self::Creation(
                NameHash(record.name),
                Creation {
                    create_guid: Field::decode(record.create_guid, ("CreationRecord", "create_guid"))?,
                    directory: record.directory,
                    until: Timestamp(record.until_ms),
                },
            ),
            PbRecord::Address(record) => Self::Address(
                PublicAddress::new(&record.address),
                Field::decode(record.owner, ("AddressRecord", "owner"))?,
            ),
            PbRecord::AddressList(list) => Self::AddressList(list.try_into()?),
            PbRecord::Settings(settings) => Self::Settings(settings.try_into()?),
            PbRecord::DatabaseCluster(cluster) => Self::DatabaseCluster(cluster.try_into()?),
            PbRecord::Transaction(newest) => Self::Transaction(newest.try_into()?),
            PbRecord::Row(row) => Self::Row(
                (row.database.into(), Field::decode(row.id, ("RowRecord", "id"))?),
                row.sealed.into(),
            ),
        })
    }
}
message_fields!(Record = PbRecord);
oneof_messages! { Record = pb::Record { record } }

// `Node` and `DeletePending` do not contain their own keys. The key fields are encoded as placeholders here,
// and filled in by the conversion of `Record`.
messages! {
    Node = pb::NodeRecord {
        incarnation, instance, state, first_outstanding, superseded, responses, arbiter, registered_at,
        dead_incarnations, drained_at, drain_cause, storage, clients_wait, remediation, fence_target,
        volume
    } + { encode(_) { node_id: 0 } }
    Remediation = pb::Remediation { changed_at, in_force, held_back, last_step, last_move, moved_for }
    FenceTarget = pb::FenceTarget { terms, sessions, machine }
    FencedMachine = pb::FencedMachine { host, address, tag }
    FenceTerms = pb::FenceTerms { orders_writes, is_identified, is_stopped; grace = grace_ms, in_flight_max = in_flight_max_ms, watchdog = watchdog_ms }
    StorageSession = pb::StorageSession { id, cluster, boot, mount_point, is_shared, process, tag }
    TargetChange = pb::TargetChange { terms, machine, added, removed; node = node_id }
    InForce = pb::InForce { step, incarnation, probe, reason }
    Repeated = pb::Repeated { index, repetitions; at = at_ms }
    StorageClient = pb::StorageClient {
        host, state, incarnation, fencer, is_only_ordered, receipt, changed_at
    }
    DeletePending = pb::DeleteRecord {
        durable_owner, share, path, arbiter, image, tag, file_state, state
    } + { encode(_) { file: None } }
}
oneofs! {
    NodeState = PbNodeState { empty: Up; message: Down = pb::Down { ; since = since_ms } }
    StorageState = pb::storage_client::State { empty: Released Attached Due Fencing Fenced Unfenced; }
    DeleteState = PbDeleteState { empty: Pending; value: Due; }
}

/// The default is left out, so that a node's record has the same digest as on a node of cluster version 6.
impl Field<Option<pb::VolumeRole>> for VolumeRole {
    fn encode(&self) -> Option<pb::VolumeRole> {
        let Self { held_since, is_current, changed_at } = *self;
        (*self != Self::default()).then_some(pb::VolumeRole { held_since, is_current, changed_at })
    }

    fn decode(role: Option<pb::VolumeRole>, _: At) -> Result<Self, WireError> {
        let pb::VolumeRole { held_since, is_current, changed_at } = role.unwrap_or_default();
        Ok(Self { held_since, is_current, changed_at })
    }
}

impl Field<pb::DeleteDue> for Option<Owner> {
    fn encode(&self) -> pb::DeleteDue {
        pb::DeleteDue { to: self.encode() }
    }

    fn decode(due: pb::DeleteDue, at: At) -> Result<Self, WireError> {
        Field::decode(due.to, at)
    }
}

maps! {
    Incarnation => Instance = pb::SupersededInstance { incarnation, instance }
    Incarnation => Timestamp = pb::DeadIncarnation { incarnation, since_ms }
    u64 => Outcome = pb::CachedResponse { sequence, outcome }
}
