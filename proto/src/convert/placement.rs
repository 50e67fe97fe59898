//! Conversions of placements and their jobs.

use std::collections::BTreeMap;

use statedb::{DelayedCopy, Job, JobOrder, Placement, PlacementChange, Site, Synced};

use super::field::*;
use crate::pb::smb::v1 as pb;
use crate::pb::storage::v1 as storage;

messages! {
    Placement = pb::Placement { site, pinned, copies, directories, job }
    DelayedCopy = pb::DelayedCopy { synced_unix_ms, is_replaceable }
    Job = pb::Job { id, order, step, synced, failure }
    JobOrder = pb::JobOrder { kind, from, to, addresses, directories, pins, force, overwrite }
    Synced = pb::Synced { unix_ms, root }
}
maps! {
    Site => DelayedCopy = pb::SiteCopy { site, copy }
    ShareName => Placement = pb::SharePlacement { share, placement }
}
oneofs! {
    PlacementChange = storage::placement_change::Change {
        one: SetRemote { node } = SetRemote;
        message:
            Restore = storage::Placements { placements }
            Begin = storage::BeginJob { share, order }
            EndStep = storage::EndJobStep { share, job, step, synced, failure }
            Cancel = storage::CancelJob { share, job }
    }
}
oneof_messages! { PlacementChange = storage::PlacementChange { change } }
