//! Invalid bytes and messages on the port for peers and operators: the node refuses them with a reason, and
//! keeps running.

use std::io::ErrorKind::{ConnectionReset, UnexpectedEof};
use std::io::{Read, Write};
use std::net::TcpStream;

use cluster::identity::checksum;
use prost::Message;
use proto::pb::raft::v1 as pb;
use proto::pb::raft::v1::raft_client::RaftClient;
use proto::pb::storage::v1 as storage;
use runner::wait;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::sidecar::{CLUSTER, Sidecar, Site, assert_says};

/// The first bytes of a peer stream. The value is duplicated here on purpose, so that the tests fail if the
/// protocol changes.
const PREFACE: &[u8; 8] = b"HOLDFAST";

/// The only running node of a three-node cluster. The test tells it that the cluster has formed, so that it
/// handles Raft messages.
pub(crate) struct Lonely {
    pub(crate) site: Site,
    sidecar: Sidecar,
}

impl Lonely {
    pub(crate) async fn start() -> Self {
        let site = Site::with_members(3);
        let sidecar = Sidecar::spawn_until(site.run(), "waiting for all nodes of a new cluster");
        let node = Self { site, sidecar };
        let request =
            pb::FormRequest { envelope: Some(envelope()), all_are_new: true, node_ids: vec![1, 2, 3] };
        assert!(node.peer().await.form(request).await.expect("a peer is answered").into_inner().is_new);
        node
    }

    fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect(self.site.address()).expect("it listens");
        stream.set_read_timeout(Some(wait::LIMIT)).expect("a socket");
        stream
    }

    async fn peer(&self) -> RaftClient<Channel> {
        RaftClient::new(self.site.connect().await)
    }

    /// Opens a peer stream as node 2 would.
    fn peer_stream(&self, purpose: pb::PeerStream) -> PeerStream {
        let mut peer_stream = PeerStream(self.connect());
        peer_stream.send(PREFACE);
        peer_stream.say(&pb::Hello { envelope: Some(envelope()), peer_stream: purpose.into() });
        let answer = peer_stream.hear::<pb::HelloResponse>().expect("an answer");
        assert_eq!(answer.refusal_reason, None);
        peer_stream
    }

    #[track_caller]
    pub(crate) fn assert_well(mut self) {
        self.sidecar.assert_lives();
        assert_eq!(self.site.status()["node_id"], 1);
        self.sidecar.stop();
    }
}

/// The envelope of a message from node 2.
fn envelope() -> pb::Envelope {
    pb::Envelope {
        cluster: checksum(CLUSTER).into(),
        from: 2,
        to: 1,
        newest_version: statedb::ClusterVersion::NEWEST.0,
        ..pb::Envelope::default()
    }
}

/// A TCP connection to the node that carries length-prefixed messages.
struct PeerStream(TcpStream);

impl PeerStream {
    fn send(&mut self, bytes: &[u8]) {
        // An error is ignored, because the node may have closed the connection.
        let _ = self.0.write_all(bytes);
    }

    fn say(&mut self, message: &impl Message) {
        let message = message.encode_to_vec();
        let len = u32::try_from(message.len()).expect("it is short");
        self.send(&[&len.to_le_bytes()[..], &message].concat());
    }

    /// The next message. `None` if the connection is closed.
    fn hear<M: Message + Default>(&mut self) -> Option<M> {
        let mut len = [0; 4];
        if let Err(error) = self.0.read_exact(&mut len) {
            assert!(matches!(error.kind(), ConnectionReset | UnexpectedEof), "{error}");
            return None;
        }
        let mut message = vec![0; u32::from_le_bytes(len) as usize];
        self.0.read_exact(&mut message).expect("the rest of it");
        Some(M::decode(&message[..]).expect("a message"))
    }
}

#[track_caller]
pub(crate) fn assert_refused<T: std::fmt::Debug>(answer: Result<T, Status>, code: Code, expected: &[&str]) {
    let status = answer.expect_err("it is refused");
    assert_eq!(status.code(), code, "{status}");
    assert_says(status.message(), expected);
}

#[test]
async fn connections_with_another_protocol_are_closed() {
    let node = Lonely::start().await;
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    let huge_frame = [preface.as_slice(), &[0xff, 0xff, 0xff, 0, 0, 0, 0, 0, 1]].concat();
    let garbage: Vec<u8> = (0..=255).cycle().skip(1).take(64 * 1024).collect();
    for (what, bytes) in [
        ("HTTP/1.1", b"GET /status HTTP/1.1\r\nHost: holdfast\r\n\r\n".to_vec()),
        ("TLS", b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03".to_vec()),
        ("garbage", garbage),
        ("a huge HTTP/2 frame", huge_frame),
    ] {
        let mut stream = node.connect();
        // Ignore a write error, because the node may close the connection before everything is sent.
        let _ = stream.write_all(&bytes);
        // Close the sending side. Otherwise the node would wait for more data if the bytes look like the
        // beginning of a known protocol.
        let _ = stream.shutdown(std::net::Shutdown::Write);
        if let Err(error) = stream.read_to_end(&mut Vec::new()) {
            assert_eq!(error.kind(), ConnectionReset, "{what}: {error}");
        }
    }
    node.assert_well();
}

#[test]
async fn messages_from_strangers_are_refused_with_the_reason() {
    let node = Lonely::start().await;
    let mut peer = node.peer().await;
    let sound = envelope();
    let settled = |envelope| pb::SettledRequest { envelope, durable_file_id: 1, ..<_>::default() };

    // A node of release 0.3.0 is refused before its later generation can make this node discard its state.
    let generation = Some(pb::Generation { forced_at_ms: 1, forced_node: 2 });
    let old = pb::Envelope { cluster_version: 5, newest_version: 5, generation, ..sound };
    assert_refused(
        peer.settled(settled(Some(old))).await,
        Code::FailedPrecondition,
        &["the release of Holdfast on node 2 is too old", "install the release of the other nodes"],
    );

    let stranger = pb::Envelope { cluster: sound.cluster ^ 1, ..sound };
    assert_refused(
        peer.settled(settled(Some(stranger))).await,
        Code::FailedPrecondition,
        &["belongs to another cluster", "compare their [cluster] sections"],
    );
    for misled in [pb::Envelope { to: 3, ..sound }, pb::Envelope { from: 1, ..sound }] {
        let expected = format!("from node {} to node {} has reached node 1", misled.from, misled.to);
        assert_refused(
            peer.settled(settled(Some(misled))).await,
            Code::FailedPrecondition,
            &[&expected, "is an id used twice?"],
        );
        let vote = pb::VoteRequest { envelope: Some(misled), vote: None, last_log_id: None };
        assert_refused(peer.vote(vote).await, Code::FailedPrecondition, &[&expected]);
    }
    assert_refused(peer.settled(settled(None)).await, Code::InvalidArgument, &["envelope"]);
    peer.settled(settled(Some(sound))).await.expect("a peer is answered");
    node.assert_well();
}

#[test]
async fn errors_for_invalid_messages_name_the_field() {
    let node = Lonely::start().await;
    let mut peer = node.peer().await;
    let envelope = Some(envelope());
    let mut proposals = node.peer_stream(pb::PeerStream::Proposals);
    let short =
        storage::RegisterNode { node_id: 2, instance: vec![1, 2, 3], ..storage::RegisterNode::default() };
    let short = storage::Command { command: Some(storage::command::Command::RegisterNode(short)) };
    let empty = storage::Command::default();
    for (id, command, expected) in [
        (1, None, &["command"][..]),
        (u64::MAX, Some(empty), &["Command"]),
        (1, Some(short), &["instance", "3"]),
    ] {
        proposals.say(&pb::ProposeRequest { command, id, padding: Vec::new() });
        let answer = proposals.hear::<pb::ProposeResponse>().expect("an answer");
        assert_eq!(answer.id, id);
        let Some(pb::propose_response::Result::Refused(refused)) = answer.result else {
            panic!("{answer:?}")
        };
        assert_says(&refused.reason, expected);
    }

    let vote = pb::VoteRequest { envelope, vote: None, last_log_id: None };
    assert_refused(peer.vote(vote).await, Code::InvalidArgument, &["vote"]);

    let records =
        pb::SnapshotChunk { chunk: Some(pb::snapshot_chunk::Chunk::End(pb::SnapshotEnd { records: 0 })) };
    let headless = peer.install_snapshot(tokio_stream::iter([records])).await;
    assert_refused(headless, Code::InvalidArgument, &["head"]);

    // Send an `AppendRequest` without the required `vote` field. Only a faulty peer would do that, so the
    // node must close the stream without an answer.
    let mut entries = node.peer_stream(pb::PeerStream::Entries);
    entries.say(&pb::AppendRequest::default());
    assert_eq!(entries.hear::<pb::AppendResponse>(), None);
    node.assert_well();
}

/// Raft terms only grow, and each node stores the highest that it has seen. If a node accepted the term
/// `u64::MAX`, no leader could ever be elected again.
#[test]
async fn a_term_that_no_cluster_can_have_reached_is_refused() {
    let node = Lonely::start().await;
    let term = || node.site.status()["term"].as_u64().expect("a number");
    let mut peer = node.peer().await;
    let vote = |committed| Some(pb::Vote { term: u64::MAX, voted_for: 2, committed });
    let request = pb::VoteRequest { envelope: Some(envelope()), vote: vote(false), last_log_id: None };
    let expected = ["VoteRequest.vote", "term 18446744073709551615"];
    assert_refused(peer.vote(request).await, Code::InvalidArgument, &expected);
    let mut peer_stream = node.peer_stream(pb::PeerStream::Entries);
    peer_stream.say(&pb::AppendRequest { vote: vote(true), ..pb::AppendRequest::default() });
    assert_eq!(peer_stream.hear::<pb::AppendResponse>(), None);
    node.sidecar.wait_for_log("AppendRequest.vote: term 18446744073709551615 is too large");
    assert!(term() < 1000, "it has come to term {}", term());

    // The same message is accepted if its term is plausible.
    let sound = pb::Vote { term: 1_000_000, voted_for: 2, committed: true };
    let mut peer_stream = node.peer_stream(pb::PeerStream::Entries);
    peer_stream.say(&pb::AppendRequest { vote: Some(sound), ..pb::AppendRequest::default() });
    wait::blocking_until!(term() == 1_000_000, "the term, which is {}", term());
    node.assert_well();
}

/// Requests that only a faulty peer sends: a log that contradicts itself, or numbers at the end of their
/// range.
#[test]
async fn invalid_sequences_of_entries_are_refused() {
    let log_id = |index| storage::LogId { term: 1, index };
    let blank = || storage::LogEntry { payload: Some(storage::log_entry::Payload::Blank(storage::Blank {})) };
    let entry = |term, index| pb::Entry {
        log_id: Some(storage::LogId { term, index }),
        payload: blank().encode_to_vec(),
    };
    let vote = |committed| Some(pb::Vote { term: 1, voted_for: 2, committed });
    let append = |previous: Option<u64>, entries| pb::AppendRequest {
        vote: vote(true),
        prev_log_id: previous.map(log_id),
        entries,
        ..pb::AppendRequest::default()
    };
    let expire = storage::command::Command::ExpireOpens(storage::ExpireOpens {});
    let proposed = storage::ProposedCommand {
        proposed_at_ms: u64::MAX,
        command: Some(storage::Command { command: Some(expire) }),
        unix_ms: 0,
    };
    let proposed = storage::LogEntry { payload: Some(storage::log_entry::Payload::Command(proposed)) };
    let far_in_the_future = pb::Entry { log_id: Some(log_id(0)), payload: proposed.encode_to_vec() };
    let sound = || append(None, Vec::new());
    let broken = [
        ("a hole", append(None, vec![entry(1, 0), entry(1, 2)])),
        ("no beginning", append(None, vec![entry(1, 5)])),
        ("a gap after what is before", append(Some(3), vec![entry(1, 9)])),
        ("an earlier term", append(None, vec![entry(1, 0), entry(0, 1)])),
        ("a term after the leader's", append(None, vec![entry(2, 0)])),
        ("the last index", append(Some(u64::MAX - 1), vec![entry(1, u64::MAX)])),
        ("the last index before", append(Some(u64::MAX), Vec::new())),
        ("the last commit", pb::AppendRequest { leader_commit: Some(log_id(u64::MAX)), ..sound() }),
        ("a time that no cluster can have reached", append(None, vec![far_in_the_future])),
        ("a vote that is not granted", pb::AppendRequest { vote: vote(false), ..sound() }),
    ];
    let mut node = Lonely::start().await;
    for (what, request) in broken {
        let mut peer_stream = node.peer_stream(pb::PeerStream::Entries);
        peer_stream.say(&request);
        assert_eq!(peer_stream.hear::<pb::AppendResponse>(), None, "{what} is acknowledged");
        node.sidecar.assert_lives();
    }
    node.assert_well();
}

#[test]
async fn invalid_snapshots_are_refused() {
    use pb::snapshot_chunk::Chunk;
    let mut node = Lonely::start().await;
    let mut peer = node.peer().await;
    let voters = storage::VoterSet { node_ids: vec![1, 2, 3] };
    let member =
        |node_id| storage::Member { node_id, address: "127.0.0.1:1".to_owned(), ..Default::default() };
    let members = [1, 2, 3].map(member).to_vec();
    let membership = storage::Membership { configs: vec![voters], members, ..Default::default() };
    let head = |index| {
        Chunk::Head(pb::SnapshotHead {
            envelope: Some(envelope()),
            vote: Some(pb::Vote { term: 1, voted_for: 2, committed: true }),
            last_log_id: Some(storage::LogId { term: 1, index }),
            membership: Some(storage::StoredMembership {
                log_id: None,
                membership: Some(membership.clone()),
            }),
        })
    };
    let records = |records| Chunk::Records(pb::SnapshotRecords { records });
    let end = |records| Chunk::End(pb::SnapshotEnd { records });
    let record = |record| storage::Record { record: Some(record) };
    let meta = |index| {
        let applied = Some(storage::LogId { term: 1, index });
        record(storage::record::Record::Meta(storage::StateMeta { applied, ..storage::StateMeta::default() }))
    };
    let Chunk::Head(mut later_term) = head(5) else { unreachable!("it is a head") };
    later_term.last_log_id = Some(storage::LogId { term: 2, index: 5 });
    let later_term = Chunk::Head(later_term);
    let applied = Some(storage::LogId { term: 1, index: 5 });
    let far_in_the_future = storage::StateMeta { applied, now_ms: u64::MAX, next_event: 1 };
    let far_in_the_future = record(storage::record::Record::Meta(far_in_the_future));
    let last_incarnation = record(storage::record::Record::Node(storage::NodeRecord {
        node_id: 2,
        incarnation: u64::MAX,
        instance: vec![1; 16],
        state: Some(storage::node_record::State::Up(storage::Up {})),
        ..storage::NodeRecord::default()
    }));
    for (what, chunks) in [
        ("no records", vec![head(5), end(0)]),
        ("other records than announced", vec![head(5), records(vec![meta(5)]), end(2)]),
        ("no end", vec![head(5), records(vec![meta(5)])]),
        ("two heads", vec![head(5), head(5), end(0)]),
        ("an undecodable record", vec![head(5), records(vec![storage::Record::default()]), end(1)]),
        ("another state than announced", vec![head(5), records(vec![meta(4)]), end(1)]),
        ("two beginnings", vec![head(5), records(vec![meta(5), meta(5)]), end(2)]),
        ("the last index", vec![head(u64::MAX), records(vec![meta(u64::MAX)]), end(1)]),
        ("an entry of a later term than the leader's", vec![later_term, records(vec![meta(5)]), end(1)]),
        ("a time that no cluster can have reached", vec![head(5), records(vec![far_in_the_future]), end(1)]),
        ("the last incarnation", vec![head(5), records(vec![meta(5), last_incarnation]), end(2)]),
    ] {
        let chunks = chunks.into_iter().map(|chunk| pb::SnapshotChunk { chunk: Some(chunk) });
        let answer = peer.install_snapshot(tokio_stream::iter(chunks.collect::<Vec<_>>())).await;
        let status = answer.expect_err(what);
        assert_eq!(status.code(), Code::InvalidArgument, "{what}: {status}");
        node.sidecar.assert_lives();
    }
    node.assert_well();
}

#[test]
async fn peer_streams_of_strangers_are_refused_with_the_reason() {
    let node = Lonely::start().await;
    let sound = envelope();
    let entries = pb::PeerStream::Entries.into();
    for (envelope, peer_stream, expected) in [
        (None, entries, &["envelope"][..]),
        (
            Some(pb::Envelope { cluster: sound.cluster ^ 1, ..sound }),
            entries,
            &["belongs to another cluster"],
        ),
        (Some(pb::Envelope { to: 3, ..sound }), entries, &["from node 2 to node 3 has reached node 1"]),
        (Some(pb::Envelope { from: 9, ..sound }), entries, &["node 9 is not a member", "holdfast join"]),
        (Some(sound), 0, &["peer_stream", "is unknown"]),
        (Some(sound), 77, &["peer_stream", "is unknown"]),
    ] {
        let mut stranger = PeerStream(node.connect());
        stranger.send(PREFACE);
        stranger.say(&pb::Hello { envelope, peer_stream });
        let answer = stranger.hear::<pb::HelloResponse>().expect("an answer");
        assert_says(&answer.refusal_reason.expect("it is refused"), expected);
        assert_eq!(stranger.hear::<pb::HelloResponse>(), None, "the peer stream is closed");
    }
    node.assert_well();
}

#[test]
async fn an_invalid_frame_only_ends_its_peer_stream() {
    let node = Lonely::start().await;
    let length = |length: u32| length.to_le_bytes().to_vec();
    for (what, bytes) in [
        ("the largest length", length(u32::MAX)),
        ("a length beyond every message", length(64 * 1024 * 1024)),
        ("what is no message", [length(3), vec![0xff; 3]].concat()),
        ("a field longer than its frame", [length(2), vec![0x12, 0x7f]].concat()),
    ] {
        // Send the invalid bytes in two positions: first in place of the `Hello` message, and then after a
        // valid `Hello`.
        let mut hello = PeerStream(node.connect());
        hello.send(PREFACE);
        hello.send(&bytes);
        assert_eq!(hello.hear::<pb::HelloResponse>(), None, "{what}");
        for purpose in [pb::PeerStream::Entries, pb::PeerStream::Proposals] {
            let mut peer_stream = node.peer_stream(purpose);
            peer_stream.send(&bytes);
            assert_eq!(peer_stream.hear::<pb::ProposeResponse>(), None, "{what} on {purpose:?}");
        }
    }
    // Finally, send a wrong preface, and close streams right after the hello and in the middle of a frame.
    let mut other = PeerStream(node.connect());
    other.send(b"HTTP/1.1");
    assert_eq!(other.hear::<pb::HelloResponse>(), None);
    drop(node.peer_stream(pb::PeerStream::Entries));
    let mut cut_off = node.peer_stream(pb::PeerStream::Proposals);
    cut_off.send(&length(1000));
    drop(cut_off);
    node.assert_well();
}

#[test]
fn a_node_survives_and_reports_a_lack_of_file_descriptors() {
    let site = Site::alone();
    let mut sidecar = Sidecar::spawn_until(site.run_after("ulimit -n 128"), "a new cluster is formed");
    // Wait for the election before using up the node's file descriptors, because the election needs some.
    wait::blocking_until!(site.status()["role"] == "leader", "its election");
    // Use up the node's file descriptors with idle connections. Open them all at once, because the node
    // closes an idle connection after a few seconds. Those that it cannot accept wait in the listen backlog.
    let silent = [(); 128].map(|()| TcpStream::connect(site.address()).expect("it listens"));
    sidecar.wait_for_log("cannot accept a connection from a peer or an operator error=Too many open files");
    sidecar.assert_lives();
    drop(silent);
    assert_eq!(site.status()["role"], "leader");
    sidecar.stop();
}
