//! Conversions of `Request` and its parts. A request has two protobuf forms: the message that an SMB server
//! sends, and the message that the sidecar proposes to the cluster.

use statedb::{BeginCreate, FileChanging, FileSynced, LocksChange, Reclaim, Request, Update};

use super::field::*;
use crate::pb::handles::v1::handle_request::Request as Received;
use crate::pb::smb::v1 as pb;
use crate::pb::storage::v1::from_smb_server::Request as Proposed;

/// Implements the conversions of `Request` for two messages with the same variants: the stored message, and
/// the message that an SMB server sends.
macro_rules! requests {
    ($($pb:ty),+) => {$(
        oneofs! {
            Request = $pb {
                value:
                    FileDeleted Grant Update Disconnect Close ServeShare ReleaseShare Claim FileChanging
                    FileSynced KeepFile NoteLateReclaim BeginCreate EndCreate;
                message:
                    ServeShareAt = pb::ServeShareAt { share, directories }
                    ClaimAhead = pb::ClaimAhead { opens }
                    GrantClaim = pb::GrantClaim { ; open = durable_file_id, left = left_ms }
                    RefuseClaim = pb::RefuseClaim { reason; open = durable_file_id }
                    Unprotect = pb::Unprotect { reason; open = durable_file_id }
            }
        }
    )+};
}
requests!(Received, Proposed);

messages! {
    BeginCreate = pb::BeginCreate { name, create_guid, directory, file_exists }
    LocksChange = pb::LocksChange { released, taken, lock_sequence_array; open = durable_file_id }
    Reclaim = pb::Reclaim { durable_file_id, create_guid }
    FileChanging = pb::FileChanging { file, opens, changes_data, is_dirty }
    FileSynced = pb::FileSynced { file, opens, is_changing, unchanged_until_ns, synced }
    Update = pb::Update { opens, replaces, locks }
}
