//! Tests of the gRPC services: a minimal SMB server talks to a single-node cluster over a unix socket.

use std::sync::Arc;
use std::time::Duration;

use cluster::attach::AttachPoint;
use cluster::config::TimingConfig;
use cluster::leader_tasks;
use cluster::net::access::Role;
use cluster::net::listen;
use cluster::net::transport::Transport;
use cluster::raft::{LogLimits, RaftNode, RaftNodeConfig};
use cluster::replica::Replica;
use cluster::service_lease::ServiceLease;
use prost::Message;
use proto::pb::events::v1 as events;
use proto::pb::events::v1::event::Kind;
use proto::pb::events::v1::event_service_client::EventServiceClient;
use proto::pb::events::v1::watch_response::Response as Told;
use proto::pb::handles::v1 as pb;
use proto::pb::handles::v1::attach_event::Event;
use proto::pb::handles::v1::handle_request::Request as Wanted;
use proto::pb::handles::v1::handle_response::Result as Said;
use proto::pb::handles::v1::handle_service_client::HandleServiceClient;
use proto::pb::smb::v1 as smb;
use runner::wait;
use statedb::fixtures::description;
use statedb::{
    Arbiter, ByteRangeLock, ClusterVersion, Command, Incarnation, Instance, Limits, NodeId, Open,
    OpenDescription, Origin, Outcome, Owner, Request, State,
};
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};

use super::events::EventService;
use super::handles::HandleService;
use super::listing::Listings;

/// With this timing, the node is elected at once, and is not declared down even on a busy machine.
const TIMING: TimingConfig = TimingConfig {
    heartbeat_interval_ms: 20,
    leader_lease_ms: 120,
    disk_sync_max_ms: 100,
    self_fence_after_ms: 10_000,
    clock_skew_max_ms: 50,
    node_down_after_ms: 20_000,
};

const NODE: NodeId = NodeId(1);

struct Sidecar {
    raft: Arc<RaftNode>,
    point: AttachPoint,
    _stop: DropGuard,
    dir: TempDir,
}

impl Sidecar {
    async fn start(limits: Limits) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let lease = Arc::new(ServiceLease::default());
        let raft = RaftNode::start(RaftNodeConfig {
            id: NODE,
            // The address is never used, because there are no peers.
            nodes: vec![cluster::config::Peer::unnamed(NODE.0, "127.0.0.1:1".to_owned())],
            transport: Transport::PlainText,
            data_dir: dir.path().join("data"),
            memory_dir: None,
            log_limits: LogLimits::DEFAULT,
            timing: TIMING,
            lease: Arc::clone(&lease),
            cluster_name: "test".to_owned(),
            cluster_id: None,
            limits,
            newest_version: ClusterVersion::NEWEST,
            observers: Vec::new(),
        })
        .await
        .expect("it starts");
        let stop = CancellationToken::new();
        let point = AttachPoint::new(Arc::clone(&raft), Arc::clone(&lease), true, stop.clone());
        tokio::spawn(leader_tasks::DownDeclarations::new(&raft).run());
        tokio::spawn(leader_tasks::DueWork::new(&raft).run());
        let fenced = point.clone();
        tokio::spawn(async move { lease.run_self_fence(|owner| fenced.self_fence(owner)).await });
        for role in [Role::SmbServer, Role::Operator] {
            let server = listen::server()
                .add_service(HandleService::server(Arc::clone(&raft), point.clone()))
                .add_service(EventService::server(Arc::clone(&raft), point.stop().clone()));
            let socket = listen::at_socket("handle_socket", &dir.path().join(role.to_string()));
            let incoming = listen::incoming(socket.expect("it is free"), role);
            tokio::spawn(server.serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned()));
        }
        Self { raft, point, _stop: stop.drop_guard(), dir }
    }

    /// Connects to the sidecar as a caller with the given role.
    async fn channel(&self, role: Role) -> Channel {
        let socket = self.dir.path().join(role.to_string());
        let endpoint = Endpoint::from_shared(format!("unix:{}", socket.display())).expect("a path");
        endpoint.connect().await.expect("it listens")
    }

    async fn attach(&self) -> SmbServer {
        let mut client = HandleServiceClient::new(self.channel(Role::SmbServer).await);
        let (incarnation, stream) = attach(&mut client, 1).await.expect("the place is free");
        let owner = self.point.attached(incarnation).expect("it is attached").owner;
        SmbServer { incarnation, owner, client, stream }
    }

    /// Subscribes to the events that follow `after_sequence`.
    async fn watch(&self, role: Role, after_sequence: u64) -> Watch {
        let mut caller = EventServiceClient::new(self.channel(role).await);
        let request = events::WatchRequest { after_sequence: Some(after_sequence) };
        Watch(caller.watch(request).await.expect("a stream").into_inner())
    }

    /// Registers the SMB service of another node, which produces exactly one event.
    async fn register(&self, node: u8) {
        let instance = Instance([node; 16]);
        let arbiter = Arbiter::SmbServer;
        let register = Command::RegisterNode { node: NodeId(node.into()), instance, arbiter };
        self.raft.propose_until_answered(register).await.expect("it runs");
    }

    /// Waits until the replicated state fulfils `is_so`.
    async fn until(&self, is_so: impl Fn(&State) -> bool) {
        within(Replica::of(&self.raft).until(is_so)).await;
    }
}

async fn attach(
    client: &mut HandleServiceClient<Channel>,
    instance: u8,
) -> Result<(u64, Streaming<pb::AttachEvent>), Status> {
    let request = pb::AttachRequest { instance: vec![instance; 16] };
    let mut stream = client.attach(request).await?.into_inner();
    let event = within(stream.message()).await?.and_then(|event| event.event);
    let Some(Event::Attached(attached)) = event else { panic!("{event:?}") };
    assert_eq!(attached.node_id, NODE.0);
    Ok((attached.incarnation, stream))
}

struct SmbServer {
    incarnation: u64,
    owner: Owner,
    client: HandleServiceClient<Channel>,
    stream: Streaming<pb::AttachEvent>,
}

impl SmbServer {
    async fn handle(&mut self) -> Requests {
        let (sender, receiver) = mpsc::channel(1);
        let stream = self.client.handle(ReceiverStream::new(receiver)).await.expect("a stream");
        Requests { incarnation: self.incarnation, sender, responses: stream.into_inner() }
    }

    /// Makes one request on a stream of its own, and waits until it is decided.
    async fn ask(&mut self, wanted: Wanted) -> pb::FinalResponse {
        let mut requests = self.handle().await;
        requests.ask(wanted).await;
        let response = within(requests.responses.message()).await.expect("the stream lives");
        match response.expect("the stream goes on").result {
            Some(Said::FinalResponse(answer)) => answer,
            other => panic!("{other:?}"),
        }
    }

    async fn grant(&mut self, id: u64) {
        let answer = self.ask(Wanted::Grant(Box::new((&description(id)).into()))).await;
        assert_eq!(answer.ntstatus, 0, "{}", answer.reason);
    }

    async fn list(&mut self, share: &str) -> Result<Streaming<pb::ListShareResponse>, Status> {
        let request = pb::ListShareRequest { incarnation: self.incarnation, share: share.to_owned() };
        Ok(self.client.list_share(request).await?.into_inner())
    }
}

/// A `Handle` stream.
struct Requests {
    incarnation: u64,
    sender: mpsc::Sender<pb::HandleRequest>,
    responses: Streaming<pb::HandleResponse>,
}

impl Requests {
    async fn ask(&self, wanted: Wanted) {
        let request =
            pb::HandleRequest { incarnation: self.incarnation, request_id: 1, request: Some(wanted) };
        within(self.sender.send(request)).await.expect("the stream lives");
    }
}

struct Watch(Streaming<events::WatchResponse>);

impl Watch {
    async fn hear(&mut self) -> Told {
        let response = within(self.0.message()).await.expect("the stream lives");
        response.expect("the stream goes on").response.expect("it says something")
    }

    async fn hear_event(&mut self) -> (u64, Kind) {
        match self.hear().await {
            Told::Event(event) => (event.sequence, event.kind.expect("something happened")),
            other => panic!("{other:?}"),
        }
    }
}

async fn within<T>(wait: impl Future<Output = T>) -> T {
    timeout(wait::LIMIT, wait).await.expect("it takes far less")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_is_only_read_while_there_is_room_for_requests() {
    let limits = Limits { outstanding_max: 256, ..Limits::DEFAULT };
    let sidecar = Sidecar::start(limits).await;
    let mut server = sidecar.attach().await;
    let attached = sidecar.point.attached(server.incarnation).expect("it is");
    let mut taken = Vec::new();
    for _ in 0..limits.outstanding_max {
        taken.push(attached.room(0).await);
    }
    let Requests { incarnation, sender, mut responses } = server.handle().await;
    // Send more than the connection can buffer: first many small requests, then a few large ones.
    let large = OpenDescription { image: vec![0; 64 * 1024].into(), ..description(1) };
    let small = 6_000;
    let asked = 6_032;
    let asking = tokio::spawn(async move {
        for request_id in 0..asked {
            let request = Some(if request_id < small {
                Wanted::Close(request_id)
            } else {
                Wanted::Grant(Box::new((&large).into()))
            });
            sender.send(pb::HandleRequest { incarnation, request_id, request }).await.expect("it lives");
        }
    });
    let heard = timeout(Duration::from_millis(500), responses.message()).await;
    assert!(heard.is_err(), "without any room: {heard:?}");
    assert!(!asking.is_finished(), "it was read without any room");
    taken.clear();
    let mut answered = Vec::new();
    while let Some(response) = within(responses.message()).await.expect("the stream lives") {
        answered.push(response.request_id);
    }
    answered.sort_unstable();
    assert!(answered.into_iter().eq(0..asked), "each is answered once");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_continues_after_the_last_seen_event() {
    let sidecar = Sidecar::start(Limits::DEFAULT).await;
    sidecar.register(10).await;
    let (seen, _) = sidecar.watch(Role::Operator, 0).await.hear_event().await;
    // These events happen while nobody is watching.
    sidecar.register(11).await;
    sidecar.register(12).await;

    let mut watch = sidecar.watch(Role::Operator, seen).await;
    sidecar.register(13).await;
    for (node, expected) in (11..=13).zip(seen + 1..) {
        let (sequence, Kind::NodeUp(up)) = watch.hear_event().await else { panic!("another event") };
        assert_eq!((sequence, up.node_id), (expected, node), "each once, and in order");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_watch_is_told_where_the_events_begin() {
    let sidecar = Sidecar::start(Limits::DEFAULT).await;
    sidecar.register(10).await;
    sidecar.until(|state| state.next_event() > 1).await;
    // Forget the earlier events, as happens when a snapshot from another node is installed.
    let next_event = sidecar.raft.read(State::next_event);
    sidecar.raft.applied.events().restart(next_event);

    let mut watch = sidecar.watch(Role::Operator, 0).await;
    assert!(matches!(watch.hear().await, Told::Resync(resync) if resync.next_sequence == next_event));
    sidecar.register(11).await;
    assert_eq!(watch.hear_event().await.0, next_event);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_smb_server_sees_only_the_events_for_its_node() {
    let sidecar = Sidecar::start(Limits::DEFAULT).await;
    let _server = sidecar.attach().await;
    sidecar.register(10).await;
    sidecar.register(11).await;
    let own = sidecar.raft.id();
    for node in [NodeId(10), own] {
        sidecar.raft.propose_until_answered(Command::DrainNode { node }).await.expect("it is committed");
    }

    let (_, first) = sidecar.watch(Role::SmbServer, 0).await.hear_event().await;
    let Kind::NodeDrained(drained) = first else { panic!("{first:?}") };
    assert_eq!(drained.node_id, own.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_can_list_only_a_share_that_it_serves() {
    let sidecar = Sidecar::start(Limits::DEFAULT).await;
    let mut server = sidecar.attach().await;
    server.grant(1).await;
    let refused = server.list("data").await.expect_err("nobody serves it");
    assert_eq!(refused.code(), Code::PermissionDenied, "{refused}");

    server
        .ask(Wanted::ServeShareAt(smb::ServeShareAt { share: "data".to_owned(), directories: Vec::new() }))
        .await;
    let mut items = server.list("DATA").await.expect("it serves it");
    let item = within(items.message()).await.expect("a message").and_then(|message| message.item);
    let Some(pb::list_share_response::Item::Open(open)) = item else { panic!("{item:?}") };
    assert_eq!(open.description, Some((&description(1)).into()));
    assert_eq!(within(items.message()).await.expect("it ends well"), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_attaches_again_and_keeps_its_incarnation() {
    let sidecar = Sidecar::start(Limits::DEFAULT).await;
    let mut server = sidecar.attach().await;
    server.grant(1).await;
    let SmbServer { incarnation, ref mut client, .. } = server;

    // Attach again while the old stream is still open. This simulates a disconnect that the SMB server has
    // noticed, but the sidecar has not.
    let (again, stream) = attach(client, 1).await.expect("it is the same");
    assert_eq!(again, incarnation);
    while let Ok(Some(event)) = within(server.stream.message()).await {
        assert!(matches!(event.event, Some(Event::LeaseExtended(_))), "{event:?}");
    }
    // This time, close the stream before attaching again, so that the sidecar notices the disconnect first.
    drop(stream);
    let (again, stream) = attach(client, 1).await.expect("it is the same");
    assert_eq!(again, incarnation);
    let status = attach(client, 2).await.expect_err("the place is taken");
    assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
    assert_eq!(server.ask(Wanted::Close(1)).await.ntstatus, 0, "it still has its open");
    drop(stream);
}

/// If a sidecar has just restarted and then loses the connection to its SMB server, it must wait before it
/// declares that server down. The server may still be serving clients, under a lease that the sidecar
/// extended just before its restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_is_lost_right_after_a_restart_is_not_declared_down_at_once() {
    let sidecar = Sidecar::start(Limits::DEFAULT).await;
    let server = sidecar.attach().await;
    // Simulate a restart of the sidecar by creating a new `AttachPoint`. The SMB server attaches to it before
    // its lease has been renewed.
    let raft = Arc::clone(&sidecar.raft);
    let stop = sidecar.point.stop().clone();
    let restarted = AttachPoint::new(raft, Arc::new(ServiceLease::default()), true, stop);
    let stream = restarted.attach(Instance([1; 16]), None).expect("the place is free");
    wait::until!(restarted.attached(server.incarnation).is_ok(), "the attach");
    drop(stream);
    // Wait long enough that a premature `NodeDown` would have been committed, but not so long that the
    // service lease expires.
    wait::let_pass("the time of a declaration", Duration::from_millis(20 * TIMING.heartbeat_interval_ms))
        .await;
    assert!(sidecar.raft.read(|state| state.is_up(server.owner)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_server_gets_an_error_on_all_its_streams() {
    let sidecar = Sidecar::start(Limits::DEFAULT).await;
    let mut server = sidecar.attach().await;
    let mut requests = server.handle().await;
    Replica::of(&sidecar.raft).declare_down(server.owner).await;
    let fenced = async {
        while let Some(event) = server.stream.message().await.expect("it ends well") {
            if let Some(Event::Fenced(_)) = event.event {
                return;
            }
        }
        panic!("no Fenced event");
    };
    within(fenced).await;
    let status = server.list("data").await.expect_err("it is fenced");
    assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
    requests.ask(Wanted::Close(1)).await;
    let status = within(requests.responses.message()).await.expect_err("it is fenced");
    assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_opens_of_a_dead_server_become_disconnected_by_several_entries() {
    const OPENS: u64 = 7;
    let sidecar = Sidecar::start(Limits { opens_per_entry_max: 2, ..Limits::DEFAULT }).await;
    let mut server = sidecar.attach().await;
    // The rule for the deadlines depends on the version, which a new cluster raises.
    sidecar.until(|state| state.settings().is_some_and(|it| it.version == ClusterVersion::NEWEST)).await;
    for id in 1..=OPENS {
        server.grant(id).await;
    }
    Replica::of(&sidecar.raft).declare_down(server.owner).await;
    sidecar.until(|state| state.disconnected_len() as u64 == OPENS).await;
    sidecar.raft.read(|state| {
        let mut deadlines: Vec<_> = state.opens().map(Open::deadline).collect();
        deadlines.dedup();
        assert_eq!(deadlines.len(), 1, "all count from the declaration: {deadlines:?}");
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listing_reads_opens_when_the_caller_needs_them() {
    const OPENS: u64 = 800;
    let sidecar = Sidecar::start(Limits::DEFAULT).await;
    let mut server = sidecar.attach().await;
    let mut expected: Vec<_> = (1..=OPENS).collect();
    for id in &expected {
        server.grant(*id).await;
    }

    let listings = Listings::new(Arc::clone(&sidecar.raft), wait::LIMIT);
    let all = proto::pb::ops::v1::HandlesRequest::default;
    let mut messages = listings.begin(false, all(), Default::default()).expect("it is the only one");
    let mut listed = Vec::new();
    let first = within(messages.recv()).await.expect("there are opens").expect("a message");
    assert!((first.opens.len() as u64) < OPENS / 3);
    listed.extend(first.opens);
    // Close an open that belongs in the last message. That message has not been built yet, so the listing
    // must omit the open.
    let closed = expected.pop().expect("there are opens");
    assert_eq!(server.ask(Wanted::Close(closed)).await.ntstatus, 0);
    while let Some(message) = within(messages.recv()).await {
        listed.extend(message.expect("a message").opens);
    }
    let ids = listed.into_iter().map(|open| open.description.expect("each has one").durable_file_id);
    assert_eq!(ids.collect::<Vec<_>>(), expected);

    let some = proto::pb::ops::v1::HandlesRequest { after: Some(expected[9]), limit: 5, ..all() };
    let mut messages = listings.begin(false, some, Default::default()).expect("it is the only one");
    let message = within(messages.recv()).await.expect("there are opens").expect("a message");
    let ids = message.opens.into_iter().map(|open| open.description.expect("each has one").durable_file_id);
    assert_eq!(ids.collect::<Vec<_>>(), expected[10..15]);
    assert!(within(messages.recv()).await.is_none());

    // Let viewers start as many listings as they can, and check that an operator can still start one.
    let of_viewers: Vec<_> = std::iter::repeat_with(|| listings.begin(true, all(), Default::default()))
        .map_while(Result::ok)
        .collect();
    assert!(!of_viewers.is_empty());
    listings.begin(false, all(), Default::default()).expect("there is room");

    let read_within = Duration::from_millis(50);
    let listings = Listings::new(Arc::clone(&sidecar.raft), read_within);
    let mut messages = listings.begin(false, all(), Default::default()).expect("it is the only one");
    wait::let_pass("the time limit of a reader", 10 * read_within).await;
    let mut last = None;
    while let Some(message) = within(messages.recv()).await {
        last = Some(message);
    }
    let error = last.expect("there are opens").expect_err("the listing is incomplete");
    assert_eq!(error.code(), tonic::Code::Aborted);
}

/// Lists opens that each hold the maximum number of byte-range locks. This is realistic, because a database
/// application can hold thousands of locks in each of its files.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn opens_with_many_locks_are_listed_in_messages_that_clients_accept() {
    const OPENS: u64 = 12;
    /// The default message size limit of gRPC clients.
    const ACCEPTED_LEN_MAX: usize = 4 * 1024 * 1024;
    let sidecar = Sidecar::start(Limits::DEFAULT).await;
    let propose = async |command| sidecar.raft.propose_until_answered(command).await.expect("it runs").1;
    let owner = Owner { node: NodeId(2), incarnation: Incarnation(1) };
    sidecar.register(2).await;
    let lock = |number| ByteRangeLock { offset: (1 << 62) + number, length: 1, exclusive: true };
    let byte_range_locks: Vec<_> = (0..Limits::DEFAULT.locks_max).map(lock).collect();
    for id in 1..=OPENS {
        let open = OpenDescription { byte_range_locks: byte_range_locks.clone(), ..description(id) };
        let origin = Origin { owner, sequence: id, first_outstanding: id };
        let request = Request::Grant(Box::new(open));
        assert_eq!(propose(Command::FromSmbServer { origin, request }).await, Outcome::Granted);
    }
    sidecar.until(|state| state.opens_len() as u64 == OPENS).await;

    let listings = Listings::new(Arc::clone(&sidecar.raft), wait::LIMIT);
    let mut messages =
        listings.begin(false, Default::default(), Default::default()).expect("it is the only one");
    let mut listed = 0;
    while let Some(message) = within(messages.recv()).await {
        let message = message.expect("a message");
        assert!(message.encoded_len() < ACCEPTED_LEN_MAX, "{}", message.encoded_len());
        listed += message.opens.len() as u64;
    }
    assert_eq!(listed, OPENS);
}
