//! Encoded values are decoded unchanged, and errors name the invalid field.

mod golden;
mod strategies;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use prost::Message;
use statedb::{
    Command, DurableFileId, Event, Lease, LeaseEpoch, LeaseKey, LeaseState, LeaseVersion, OpenDescription,
    Outcome, Record, Rejection, Request, Timestamp,
};

use super::{decode, final_response};
use crate::WireError;
use crate::pb::{events::v1 as events, handles::v1 as handles, smb::v1 as smb, storage::v1 as storage};
use strategies::{command, event, outcome, record, request};

fn round_trip<M, T>(message: &'static str, value: &T) -> Result<T, WireError>
where
    M: Message + Default + for<'a> From<&'a T>,
    T: TryFrom<M, Error = WireError>,
{
    decode::<M, T>(message, &M::from(value).encode_to_vec())
}

proptest! {
    #[test]
    fn every_command_comes_back(command in command()) {
        prop_assert_eq!(round_trip::<storage::Command, _>("Command", &command), Ok(command));
    }

    #[test]
    fn every_outcome_comes_back(outcome in outcome()) {
        prop_assert_eq!(round_trip::<smb::Outcome, _>("Outcome", &outcome), Ok(outcome));
    }

    #[test]
    fn every_record_comes_back(record in record()) {
        prop_assert_eq!(round_trip::<storage::Record, _>("Record", &record), Ok(record));
    }

    #[test]
    fn every_event_comes_back(event in event()) {
        prop_assert_eq!(round_trip::<events::Event, _>("Event", &event), Ok(event));
    }

    #[test]
    fn every_request_of_an_smb_server_comes_back(
        request in request(), incarnation in any::<u64>(), request_id in any::<u64>(),
    ) {
        let message =
            handles::HandleRequest { incarnation, request_id, request: Some((&request).into()) };
        let asked = decode::<handles::HandleRequest, Request>("HandleRequest", &message.encode_to_vec());
        prop_assert_eq!(asked, Ok(request));
    }

    #[test]
    fn no_bytes_make_a_conversion_panic(bytes in vec(any::<u8>(), 0..200)) {
        let _ = decode::<storage::Command, Command>("Command", &bytes);
        let _ = decode::<smb::Outcome, Outcome>("Outcome", &bytes);
        let _ = decode::<storage::Record, Record>("Record", &bytes);
        let _ = decode::<events::Event, Event>("Event", &bytes);
        let _ = decode::<handles::HandleRequest, Request>("HandleRequest", &bytes);
    }

    #[test]
    fn a_damaged_message_is_an_error_or_another_value(
        record in record(), position in any::<Index>(), damage in 1_u8..,
    ) {
        let mut bytes = storage::Record::from(&record).encode_to_vec();
        if !bytes.is_empty() {
            let position = position.index(bytes.len());
            bytes[position] ^= damage;
        }
        let _ = decode::<storage::Record, Record>("Record", &bytes);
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

/// The error for a message after this change.
fn nonsense<M: Clone, T: TryFrom<M, Error = WireError> + std::fmt::Debug>(
    message: &M,
    change: fn(&mut M),
) -> String {
    let mut changed = message.clone();
    change(&mut changed);
    T::try_from(changed).expect_err("it is invalid").to_string()
}

#[test]
fn an_error_names_the_message_and_the_field() {
    let description = smb::OpenDescription::from(&golden::first_description());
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
    let lease = smb::Lease::from(Lease {
        key: LeaseKey([1; 16]),
        state: LeaseState(1),
        epoch: LeaseEpoch(1),
        version: LeaseVersion::V1,
    });
    let lease = |change| nonsense::<_, Lease>(&lease, change);
    assert_eq!(lease(|lease| lease.epoch = 65_536), "Lease.epoch: 65536 exceeds 65535");
    assert_eq!(lease(|lease| lease.version = 0), "Lease.version: is not specified");
    let empty = Command::try_from(storage::Command { command: None }).expect_err("it is invalid");
    assert_eq!(empty, WireError::missing("Command", "command"));
}

/// A newer release may have added the unknown field or command. A replica that skipped it would diverge.
#[test]
fn stored_data_with_an_unknown_field_or_command_is_refused() {
    const UNKNOWN_FIELD: [u8; 3] = [0xf8, 0x7f, 1];
    let sound = storage::RegisterNode { node_id: 1, instance: vec![7; 16], arbiter: 0 }.encode_to_vec();
    let newer = [&sound[..], &UNKNOWN_FIELD].concat();
    // Field 1 of `Command` is the registration.
    let command =
        |payload: &[u8]| [&[0x0a, u8::try_from(payload.len()).expect("short")][..], payload].concat();
    let decode = |bytes: &[u8]| decode::<storage::Command, Command>("Command", bytes);
    decode(&command(&sound)).expect("this release knows all of it");
    let error = decode(&command(&newer)).expect_err("a field of the registration is unknown");
    assert!(error.what.contains("was it written by a newer one?"), "{error}");
    let error = decode(&UNKNOWN_FIELD).expect_err("the command is unknown");
    assert!(error.what.contains("was it written by a newer one?"), "{error}");
}
