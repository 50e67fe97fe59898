//! Conversions of `Request` and its parts, both as an SMB server sends it and as the sidecar proposes it.

use statedb::{
    Client, Create, CreateContexts, DurableReconnectV2, DurableRequestV2, FileChanging, FileSynced, Lock,
    LockElement, LockSequence, LocksChange, Note, Operation, Reclaim, Request, Share, Update,
};

use super::field::*;
use crate::pb::handles::v1::handle_request::Request as Received;
use crate::pb::smb::v1 as pb;
use crate::pb::storage::v1::from_smb_server::Request as Proposed;
use pb::operate::Operation as PbOperation;

/// How many ranges a LOCK request may have. The specification has no limit. The Linux client sends at most
/// 170, which fit into one page.
const ELEMENTS_MAX: usize = 256;

/// The largest LockSequenceNumber, which has 4 bits (MS-SMB2 2.2.26).
const SEQUENCE_NUMBER_MAX: u8 = 15;

/// Implements the conversions of `Request` for two messages with the same variants: the stored message, and
/// the message that an SMB server sends.
///
/// A `Cancel` from an SMB server names the request to cancel by its `request_id`. The sidecar replaces that
/// id by the sequence number before it proposes the `Cancel`.
macro_rules! requests {
    ($($pb:ty),+) => {$(
        oneofs! {
            Request = $pb {
                value:
                    Create Lock Note EndSession FileDeleted Grant Update Disconnect Reclaim Close ServeShare
                    ReleaseShare Claim FileChanging FileSynced KeepFile;
                one: Cancel { sequence } = Cancel;
                message:
                    AckOplockBreak = pb::AckOplockBreak { level; open = durable_file_id }
                    AckLeaseBreak = pb::AckLeaseBreak { lease, state }
                    Operate = pb::Operate { operation; open = durable_file_id }
                    RequestResiliency = pb::RequestResiliency {
                        dialect; open = durable_file_id, timeout = timeout_ms
                    }
                    ReplaceSession = pb::ReplaceSession { user; previous = previous_session_id }
                    EndTreeConnect = pb::EndTreeConnect { share; session = session_id }
                    ServeShareAt = pb::ServeShareAt { share, directories }
                    GrantClaim = pb::GrantClaim { ; open = durable_file_id, left = left_ms }
                    RefuseClaim = pb::RefuseClaim { reason; open = durable_file_id }
                    Unprotect = pb::Unprotect { reason; open = durable_file_id }
            }
        }
    )+};
}
requests!(Received, Proposed);

oneofs! {
    Operation = PbOperation {
        empty: Write SetMetadata;
        value: SetDeletePending;
        message: Rename = pb::Rename { path, parent_directory }
    }
}
messages! {
    Create = pb::Create {
        durable_file_id, client, share, path, file, is_directory, parent_directory, granted_access,
        share_access, create_options, create_action, contexts, app_instance, is_replay, allocation_size,
        image; requested = requested_oplock
    }
    Client = pb::Client {
        client_guid, user, dialect, persistent_handles, may_read, address; session = session_id
    }
    Share = pb::Share { name, continuously_available, scale_out; ca_timeout = ca_timeout_ms }
    CreateContexts or default = pb::CreateContexts {
        durable_request, durable_reconnect, durable_request_v2, durable_reconnect_v2
    }
    DurableRequestV2 = pb::DurableRequestV2 { persistent, create_guid; timeout = timeout_ms }
    DurableReconnectV2 = pb::DurableReconnectV2 { durable_file_id, create_guid, persistent }
    Lock = pb::Lock { sequence, dialect, multichannel; open = durable_file_id } + {
        encode(lock) { elements: lock.elements.encode() }
        decode(lock) { elements: elements(lock)? }
    }
    LockElement = pb::LockElement { offset, length, kind }
    LockSequence or default = pb::LockSequence { index } + {
        encode(sequence) { number: sequence.number.into() }
        decode(sequence) { number: sequence_number(sequence)? }
    }
    LocksChange = pb::LocksChange { released, taken; open = durable_file_id }
    Note = pb::Note { position, image, is_used; open = durable_file_id }
    Reclaim = pb::Reclaim { durable_file_id, create_guid }
    FileChanging = pb::FileChanging { file, opens, until_ns, changes_data, is_dirty }
    FileSynced = pb::FileSynced { file, opens, until_ns, synced }
    Update = pb::Update { opens, replaces, locks }
}

fn elements(lock: &pb::Lock) -> Result<Vec<LockElement>, WireError> {
    const ELEMENTS: At = ("Lock", "elements");
    if lock.elements.len() > ELEMENTS_MAX {
        let what = format!("{} elements, more than {ELEMENTS_MAX}", lock.elements.len());
        return Err(invalid(ELEMENTS, what));
    }
    Field::decode(lock.elements.clone(), ELEMENTS)
}

fn sequence_number(sequence: &pb::LockSequence) -> Result<u8, WireError> {
    let number = u8::try_from(sequence.number).ok().filter(|number| *number <= SEQUENCE_NUMBER_MAX);
    number.ok_or_else(|| {
        invalid(("LockSequence", "number"), format!("{} exceeds {SEQUENCE_NUMBER_MAX}", sequence.number))
    })
}
