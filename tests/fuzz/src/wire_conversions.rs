//! Fuzzes the protobuf messages of the gRPC services and of the log, and their conversions to validated Rust
//! types. A message type is included only if it is stored or converted. Fuzzing the other types would test
//! only prost.
//!
//! The first byte of an input is an index into `MESSAGES`, and the remaining bytes are the encoded message.

use std::fmt::Debug;
use std::fs;
use std::path::{Path, PathBuf};

use prost::Message;
use proto::WireError;
use proto::convert::final_response;
use proto::pb::events::v1 as events;
use proto::pb::handles::v1 as handles;
use proto::pb::ops::v1 as ops;
use proto::pb::raft::v1 as raft;
use proto::pb::smb::v1 as smb;
use proto::pb::storage::v1 as storage;
use statedb::{
    Command, Event, Instance, Limits, LogId, Open, OpenDescription, Outcome, Record, Rejection, Request,
    State,
};

use crate::{Seed, sample_logs};

/// Checks an encoded message.
type Check = fn(&[u8]);

macro_rules! messages {
    ($($message:ty => $then:expr,)+) => {
        /// The top-level message types, each with its check. Add new types at the end, because each input in
        /// the fuzz corpus selects its type by an index into this list.
        const MESSAGES: &[(&str, Check)] =
            &[$((stringify!($message), |bytes| message::<$message>(bytes, $then)),)+];
    };
}
messages! {
    storage::Command => converts::<_, Command>,
    storage::Record => converts::<_, Record>,
    storage::FromSmbServer => proposed_request_converts,
    storage::LogEntry => entry_converts,
    storage::AppliedMeta => drop,
    smb::Outcome => converts::<_, Outcome>,
    smb::Rejection => converts::<_, Rejection>,
    smb::Open => converts::<_, Open>,
    smb::OpenDescription => converts::<_, OpenDescription>,
    raft::AppendRequest => |request| {
        let payloads = request.entries.iter().map(|entry| storage::LogEntry::decode(&entry.payload[..]));
        payloads.filter_map(Result::ok).for_each(entry_converts);
    },
    raft::SnapshotChunk => |chunk| {
        if let Some(raft::snapshot_chunk::Chunk::Records(records)) = chunk.chunk {
            records.records.into_iter().for_each(converts::<_, Record>);
        }
    },
    raft::ProposeRequest => |request| request.command.into_iter().for_each(converts::<_, Command>),
    raft::ProposeResponse => |response| {
        if let Some(raft::propose_response::Result::Applied(applied)) = response.result {
            applied.outcome.into_iter().for_each(converts::<_, Outcome>);
        }
    },
    ops::HandlesResponse => |response| response.opens.into_iter().for_each(converts::<_, Open>),
    handles::AttachRequest => |request| {
        let _ = Instance::try_from(request);
    },
    handles::HandleRequest => |received| received.request.into_iter().for_each(request_converts),
    handles::HandleResponse => |response| {
        if let Some(handles::handle_response::Result::FinalResponse(answer)) = response.result {
            answer_converts(answer);
        }
    },
    handles::FinalResponse => answer_converts,
    events::WatchResponse => |response| {
        if let Some(events::watch_response::Response::Event(event)) = response.response {
            converts::<_, Event>(event);
        }
    },
    ops::ExplainHandleResponse => |response| {
        response.open.into_iter().for_each(converts::<_, Open>);
        response.events.into_iter().for_each(converts::<_, Event>);
    },
    storage::HistoryRecord => drop,
}

/// Decodes the input as the message type that its first byte selects.
pub fn check(input: &[u8]) {
    let Some((place, message)) = input.split_first() else { return };
    if let Some((_, check)) = MESSAGES.get(usize::from(*place)) {
        check(message);
    }
}

/// Checks that a decoded message is the same after it was encoded and decoded again.
pub(crate) fn message<M: Message + Default + Debug + PartialEq>(bytes: &[u8], then: impl FnOnce(M)) {
    let Ok(message) = M::decode(bytes) else { return };
    assert_eq!(M::decode(message.encode_to_vec().as_slice()).as_ref(), Ok(&message));
    then(message);
}

/// Checks that a converted value survives a round trip through its protobuf message unchanged.
pub(crate) fn converts<M, T>(message: M)
where
    M: Message + Default + for<'a> From<&'a T>,
    T: TryFrom<M, Error = WireError> + Debug + PartialEq,
{
    match T::try_from(message) {
        Ok(checked) => {
            let again = proto::convert::decode::<M, T>("message", &M::from(&checked).encode_to_vec());
            assert_eq!(again.as_ref(), Ok(&checked));
        }
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

fn request_converts<M>(request: M)
where
    M: for<'a> From<&'a Request>,
    Request: TryFrom<M, Error = WireError>,
{
    match Request::try_from(request) {
        Ok(checked) => assert_eq!(Request::try_from(M::from(&checked)).as_ref(), Ok(&checked)),
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

fn proposed_request_converts(from: storage::FromSmbServer) {
    from.request.into_iter().for_each(request_converts);
}

fn answer_converts(answer: handles::FinalResponse) {
    answer.outcome.into_iter().for_each(converts::<_, Outcome>);
}

fn entry_converts(entry: storage::LogEntry) {
    if let Some(storage::log_entry::Payload::Command(proposed)) = entry.payload {
        proposed.command.into_iter().for_each(converts::<_, Command>);
    }
}

/// Returns the initial fuzz inputs: the golden files, the messages that the sample logs produce, and
/// handwritten samples of other message types.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let mut seeds = Seeds::default();
    for GoldenFile { message, name, bytes } in golden_files() {
        // A golden file names its message type without the protobuf package, so ignore the package.
        let place = MESSAGES.iter().position(|(known, _)| {
            let known = known.strip_prefix("storage::").or(known.strip_prefix("smb::"));
            known.is_some_and(|known| known.eq_ignore_ascii_case(&message))
        });
        let place = place.unwrap_or_else(|| panic!("{message} is not among the messages"));
        seeds.add_at(place, &name, &bytes);
    }
    for (name, log) in sample_logs::all() {
        add_sample_log(&mut seeds, name, &log);
    }
    add_others(&mut seeds);
    seeds.0
}

/// Replays a sample log, and adds a seed for each command, outcome and event, and for each record of the
/// final state.
fn add_sample_log(seeds: &mut Seeds, name: &str, log: &sample_logs::Log) {
    let mut state = State::new(Limits::DEFAULT);
    for (index, (at, command)) in (0..).zip(log) {
        let name = format!("{name}-{index}");
        seeds.add(&name, &storage::Command::from(command));
        if let Command::FromSmbServer { origin, request } = command {
            let request = Some(request.into());
            let incarnation = origin.owner.incarnation.0;
            let request_id = origin.sequence;
            seeds.add(&name, &handles::HandleRequest { incarnation, request_id, request });
        }
        let outcome = state.apply(LogId { term: 1, index }, *at, command);
        seeds.add(&name, &final_response(&outcome, *at));
        for event in state.take_events() {
            let response = Some(events::watch_response::Response::Event((&event).into()));
            seeds.add(
                &format!("{name}-{}", event.sequence),
                &events::WatchResponse { now_ms: at.0, response },
            );
        }
    }
    for (index, record) in state.records().enumerate() {
        seeds.add(&format!("{name}-{index}"), &storage::Record::from(&record));
    }
}

/// Adds handwritten seeds for message types that occur neither in the golden files nor in the sample logs.
fn add_others(seeds: &mut Seeds) {
    let vote = Some(raft::Vote { term: 3, voted_for: 1, committed: true });
    let log_id = Some(storage::LogId { term: 3, index: 99 });
    let command = storage::Command::from(&Command::ExpireOpens);
    let proposed = storage::ProposedCommand {
        proposed_at_ms: 1000,
        command: Some(command.clone()),
        unix_ms: 1_700_000_000_000,
    };
    let payload = storage::LogEntry { payload: Some(storage::log_entry::Payload::Command(proposed)) };
    let entries = vec![raft::Entry { log_id, payload: payload.encode_to_vec() }];
    let prev_log_id = log_id;
    let leader_commit = log_id;
    seeds.add(
        "sample",
        &raft::AppendRequest { vote, prev_log_id, entries, leader_commit, padding: Vec::new() },
    );
    let meta = storage::record::Record::Meta(storage::StateMeta { applied: log_id, ..Default::default() });
    let records = raft::SnapshotRecords { records: vec![storage::Record { record: Some(meta) }] };
    seeds.add("sample", &raft::SnapshotChunk { chunk: Some(raft::snapshot_chunk::Chunk::Records(records)) });
    seeds.add("sample", &raft::ProposeRequest { id: 9, command: Some(command), padding: Vec::new() });
    let applied = raft::Applied { log_id, outcome: Some((&Outcome::Granted).into()) };
    let applied = raft::propose_response::Result::Applied(applied);
    seeds.add("sample", &raft::ProposeResponse { id: 9, result: Some(applied) });
    seeds.add("sample", &ops::ExplainHandleResponse { now_ms: 1000, ..Default::default() });
    seeds.add("sample", &handles::AttachRequest { instance: vec![19; 16] });
}

/// Collects seeds, and names each seed after its message type.
#[derive(Default)]
struct Seeds(Vec<Seed>);

impl Seeds {
    fn add<M: Message>(&mut self, name: &str, message: &M) {
        let full = std::any::type_name::<M>();
        let place = MESSAGES.iter().position(|(known, _)| {
            let (package, message) = known.split_once("::").unwrap_or_default();
            full.ends_with(&format!("::{package}::v1::{message}"))
        });
        let place = place.unwrap_or_else(|| panic!("{full} is not among the messages"));
        self.add_at(place, name, &message.encode_to_vec());
    }

    fn add_at(&mut self, place: usize, name: &str, message: &[u8]) {
        let number = u8::try_from(place).expect("there are fewer than 256 messages");
        let known = MESSAGES[place].0.replace("::", "-");
        self.0.push((format!("{known}-{name}"), [&[number], message].concat()));
    }
}

/// A file in `proto/testdata`, which contains one encoded message.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GoldenFile {
    /// The type of the message, in lower case.
    pub(crate) message: String,
    pub(crate) name: String,
    pub(crate) bytes: Vec<u8>,
}

/// Reads all golden files of stored messages, in sorted order.
pub(crate) fn golden_files() -> Vec<GoldenFile> {
    let entries = |directory: &Path| {
        let entries =
            fs::read_dir(directory).unwrap_or_else(|error| panic!("{}: {error}", directory.display()));
        entries.map(|entry| entry.expect("the directory can be read").path()).collect::<Vec<PathBuf>>()
    };
    let mut files = Vec::new();
    for directory in entries(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto/testdata/v1")) {
        for file in entries(&directory) {
            let bytes = fs::read(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
            let [message, name] = [&directory, &file]
                .map(|path| path.file_stem().unwrap_or_default().to_string_lossy().into_owned());
            files.push(GoldenFile { message, name, bytes });
        }
    }
    files.sort();
    files
}
