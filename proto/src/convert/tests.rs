//! Encoded values are decoded unchanged, and errors name the invalid field.

mod golden;

use std::fmt::Debug;

use prost::Message;
use statedb::{
    CloseReason, Command, DurableFileId, Event, EventKind, Lease, OpenDescription, Oplock, Outcome,
    Rejection, Request, Subject, Timestamp,
};

use super::{decode, final_response};
use crate::WireError;
use crate::pb::{events::v1 as events, handles::v1 as handles, smb::v1 as smb, storage::v1 as storage};

/// Asserts that a value survives a round trip, and that decoding does not panic if any single bit is flipped.
fn assert_comes_back<M, T>(value: T)
where
    M: Message + Default + for<'a> From<&'a T>,
    T: TryFrom<M, Error = WireError> + Debug + PartialEq,
{
    let bytes = M::from(&value).encode_to_vec();
    assert_eq!(decode::<M, T>("sample", &bytes), Ok(value));
    for bit in 0..8 * bytes.len() {
        let mut damaged = bytes.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        let _ = decode::<M, T>("sample", &damaged);
    }
}

/// The samples cover every stored field, as `tests/golden_files.rs` verifies.
#[test]
fn everything_that_is_stored_comes_back() {
    for (_, command) in golden::commands() {
        assert_comes_back::<storage::Command, _>(command);
    }
    for (_, outcome) in golden::outcomes() {
        assert_comes_back::<smb::Outcome, _>(outcome);
    }
    for (_, record) in golden::records() {
        assert_comes_back::<storage::Record, _>(record);
    }
}

#[test]
fn every_oplock_level_comes_back() {
    for oplock in [Oplock::None, Oplock::LevelII, Oplock::Exclusive, Oplock::Batch] {
        let open = OpenDescription { oplock, ..golden::plain_description() };
        assert_comes_back::<smb::OpenDescription, _>(open);
    }
}

#[test]
fn every_request_of_an_smb_server_comes_back() {
    for (name, request) in golden::requests() {
        let sent = handles::HandleRequest { incarnation: 1, request_id: 2, request: Some((&request).into()) };
        let received = decode::<handles::HandleRequest, Request>("HandleRequest", &sent.encode_to_vec());
        assert_eq!(received, Ok(request), "{name}");
    }
}

#[test]
fn every_event_is_decoded_as_it_was_encoded() {
    let description = golden::plain_description();
    let open = description.durable_file_id;
    let with = DurableFileId(7);
    let owner = golden::OWNER;
    let subject = Some(Subject::from(&description));
    for kind in [
        EventKind::Reclaimed { open, owner },
        EventKind::ReclaimRefused { open, owner, rejection: Rejection::FileClosed(open) },
        EventKind::OpenClosed { open, reason: CloseReason::Dirty },
        EventKind::DeleteFile { file: description.file, share: description.share, path: description.path },
        EventKind::NodeUp { owner },
        EventKind::Remediation { owner, step: statedb::Step::Drain, reason: "its link is down".into() },
        EventKind::NodeUnhealthy { owner },
        EventKind::NodeDrained { owner },
        EventKind::NodeUndrained { owner },
        EventKind::NodeDown { owner, disconnected: 1, closed: 2, left: 3 },
        EventKind::HookEnded(golden::hook_report()),
        EventKind::ShareMove { share: statedb::ShareName::new("data"), job: golden::job() },
        EventKind::ConflictRefused { open, with, holder: Some(owner) },
        EventKind::Contradiction { open, with },
    ] {
        let event = Event { sequence: 4, to: Some(owner), kind, at: Timestamp(5), subject: subject.clone() };
        assert_comes_back::<events::Event, _>(event);
    }
}

#[test]
fn an_answer_has_the_status_for_the_client() {
    let decided = final_response(&Outcome::Granted, Timestamp(5));
    assert_eq!((decided.ntstatus, decided.reason.as_str(), decided.now_ms), (0, "", 5));

    let rejection = Rejection::FileClosed(DurableFileId(3));
    let rejected = final_response(&Outcome::Rejected(rejection.clone()), Timestamp(6));
    assert_eq!((rejected.ntstatus, rejected.reason), (rejection.ntstatus(), rejection.to_string()));
}

/// Applies `change` to a copy of a valid message, and returns the resulting conversion error.
fn nonsense<M: Clone, T: TryFrom<M, Error = WireError> + Debug>(message: &M, change: fn(&mut M)) -> String {
    let mut changed = message.clone();
    change(&mut changed);
    T::try_from(changed).expect_err("it is invalid").to_string()
}

#[test]
fn an_error_names_the_message_and_the_field() {
    let description = smb::OpenDescription::from(&golden::plain_description());
    let open = |change| nonsense::<_, OpenDescription>(&description, change);
    assert_eq!(open(|open| open.create_guid.truncate(3)), "OpenDescription.create_guid: 3 bytes, not 16");
    assert_eq!(open(|open| open.file = None), "OpenDescription.file: is missing");
    assert_eq!(open(|open| open.durability = 0), "OpenDescription.durability: is not specified");
    assert_eq!(
        open(|open| open.oplock_state = 77),
        "OpenDescription.oplock_state: unknown enumeration value 77"
    );
    assert_eq!(open(|open| open.oplock = None), "OpenDescription.oplock: is missing");
    assert_eq!(
        open(|open| open.lock_sequence_array = vec![0; 65]),
        "OpenDescription.lock_sequence_array: 65 bytes, more than 64"
    );
    assert_eq!(
        open(|open| {
            open.app_instance_id = None;
            open.app_instance_version = Some(smb::AppInstanceVersion { high: 1, low: 2 });
        }),
        "OpenDescription.app_instance_id: is missing"
    );
    let lease = smb::Lease::from(golden::lease());
    let lease = |change| nonsense::<_, Lease>(&lease, change);
    assert_eq!(lease(|lease| lease.epoch = 65_536), "Lease.epoch: 65536 exceeds 65535");
    assert_eq!(lease(|lease| lease.version = 0), "Lease.version: is not specified");
    let empty = Command::try_from(storage::Command { command: None }).expect_err("it is invalid");
    assert_eq!(empty, WireError::missing("Command", "command"));
}

/// Unknown fields and commands may come from a newer release. Decoding must fail on them, because a replica
/// that skipped them would diverge from the other replicas.
#[test]
fn stored_data_with_an_unknown_field_or_command_is_refused() {
    const UNKNOWN_FIELD: [u8; 3] = [0xf8, 0x7f, 1];
    let sound = storage::RegisterNode {
        node_id: 1,
        instance: vec![7; 16],
        arbiter: crate::pb::smb::v1::Arbiter::SmbServer.into(),
    }
    .encode_to_vec();
    let newer = [&sound[..], &UNKNOWN_FIELD].concat();
    // Wrap the payload in a `Command` by hand. 0x0a is the protobuf tag of field 1, which holds a
    // `RegisterNode`.
    let command =
        |payload: &[u8]| [&[0x0a, u8::try_from(payload.len()).expect("short")][..], payload].concat();
    let decode = |bytes: &[u8]| decode::<storage::Command, Command>("Command", bytes);
    decode(&command(&sound)).expect("this release knows all of it");
    let error = decode(&command(&newer)).expect_err("a field of the registration is unknown");
    assert!(error.what.contains("was it written by a newer one?"), "{error}");
    let error = decode(&UNKNOWN_FIELD).expect_err("the command is unknown");
    assert!(error.what.contains("was it written by a newer one?"), "{error}");
}
