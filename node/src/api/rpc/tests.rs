//! Tests of the gRPC services: a minimal SMB server talks to a single-node cluster over a unix socket.

use std::sync::Arc;
use std::time::Duration;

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
use statedb::fixtures::{FILE, RWH, create, description, lease};
use statedb::{
    Arbiter, ByteRangeLock, ClusterVersion, Command, Create, CreateContexts, CreateGuid, DurableRequestV2,
    FileKey, Incarnation, Instance, Limits, Millis, NodeId, Open, OpenDescription, Oplock, Origin, Outcome,
    Owner, Rejection, Request, State,
};
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};

use super::attach::{AttachPoint, AttachStream};
use super::events::EventService;
use super::handles::HandleService;
use super::listen;
use super::listing::Listings;
use crate::cluster::config::TimingConfig;
use crate::cluster::leader_tasks;
use crate::cluster::net::access::Role;
use crate::cluster::net::transport::Transport;
use crate::cluster::raft::{LogLimits, RaftNode, RaftNodeConfig};
use crate::cluster::service_lease::ServiceLease;

/// Timeout for each step. Long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The node is elected at once, and is never declared down on a busy machine.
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
        let lease = Arc::new(ServiceLease::new());
        let raft = RaftNode::start(RaftNodeConfig {
            id: NODE,
            // Not used, because there are no peers.
            nodes: vec![crate::cluster::config::Peer::unnamed(NODE.0, "127.0.0.1:1".to_owned())],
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
            observes: false,
            observers: Vec::new(),
        })
        .await
        .expect("it starts");
        let stop = CancellationToken::new();
        let point = AttachPoint::new(Arc::clone(&raft), Arc::clone(&lease), NODE, true, stop.clone());
        tokio::spawn(leader_tasks::declare_nodes_down(Arc::clone(&raft), stop.clone()));
        tokio::spawn(leader_tasks::run(Arc::clone(&raft), stop.clone()));
        let fenced = point.clone();
        tokio::spawn(async move { lease.run_fencing(|owner| fenced.fence(owner)).await });
        for role in [Role::SmbServer, Role::Operator] {
            let server = listen::server()
                .add_service(HandleService::server(Arc::clone(&raft), point.clone()))
                .add_service(EventService::server(Arc::clone(&raft), point.clone()));
            let socket = listen::at_socket("handle_socket", &dir.path().join(role.to_string()));
            let incoming = listen::incoming(socket.expect("it is free"), role);
            tokio::spawn(server.serve_with_incoming_shutdown(incoming, stop.clone().cancelled_owned()));
        }
        Self { raft, point, _stop: stop.drop_guard(), dir }
    }

    /// A connection of a caller with this role.
    async fn channel(&self, role: Role) -> Channel {
        let socket = self.dir.path().join(role.to_string());
        let endpoint = Endpoint::from_shared(format!("unix:{}", socket.display())).expect("a path");
        endpoint.connect().await.expect("it listens")
    }

    /// Reattaches the server with this incarnation, as after a sidecar restart, before any lease renewal.
    /// Returns once the server is registered.
    async fn attach_again(&self, incarnation: u64) -> (AttachPoint, AttachStream) {
        let (raft, stop) = (Arc::clone(&self.raft), self.point.stop().clone());
        let restarted = AttachPoint::new(raft, Arc::new(ServiceLease::new()), NODE, true, stop);
        let stream = restarted.attach(Instance([1; 16]), Arbiter::Cluster, None).expect("the place is free");
        within(async {
            while restarted.attached(incarnation).is_err() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
        (restarted, stream)
    }

    async fn attach(&self) -> SmbServer {
        let mut client = HandleServiceClient::new(self.channel(Role::SmbServer).await);
        let (incarnation, stream) = attach(&mut client, 1).await.expect("the place is free");
        SmbServer {
            incarnation,
            client,
            watcher: EventServiceClient::new(self.channel(Role::SmbServer).await),
            stream,
        }
    }

    /// Waits until the replicated state fulfils `is_so`.
    async fn until(&self, is_so: impl Fn(&State) -> bool) {
        let mut applied = self.raft.applied();
        within(async {
            while !self.raft.read(&is_so) {
                applied.changed().await.expect("the node runs");
            }
        })
        .await;
    }
}

async fn attach(
    client: &mut HandleServiceClient<Channel>,
    instance: u8,
) -> Result<(u64, Streaming<pb::AttachEvent>), Status> {
    let arbiter = smb::Arbiter::Cluster.into();
    let request = pb::AttachRequest { instance: vec![instance; 16], arbiter };
    let mut stream = client.attach(request).await?.into_inner();
    let event = within(stream.message()).await?.and_then(|event| event.event);
    let Some(Event::Attached(attached)) = event else { panic!("{event:?}") };
    assert_eq!(attached.node_id, NODE.0);
    Ok((attached.incarnation, stream))
}

struct SmbServer {
    incarnation: u64,
    client: HandleServiceClient<Channel>,
    watcher: EventServiceClient<Channel>,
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
        requests.ask(1, wanted).await;
        loop {
            match requests.hear().await {
                (1, Said::Pending(_)) => {}
                (1, Said::FinalResponse(answer)) => return answer,
                other => panic!("{other:?}"),
            }
        }
    }

    async fn create(&mut self, create: &Create) -> pb::FinalResponse {
        self.ask(Wanted::Create(Box::new(create.into()))).await
    }

    /// Begins a CREATE that waits until another client has given up its lease. Its request id is 1.
    async fn waiting_create(&mut self) -> Requests {
        self.create(&create(1, lease(7, RWH))).await;
        let mut requests = self.handle().await;
        requests.ask(1, Wanted::Create(Box::new((&create(2, Oplock::None)).into()))).await;
        assert_eq!(requests.hear_pending().await, 1);
        requests
    }

    async fn close(&mut self, open: u64) -> pb::FinalResponse {
        self.ask(Wanted::Close(open)).await
    }

    async fn watch(&mut self, after_sequence: Option<u64>) -> Watch {
        let incarnation = Some(self.incarnation);
        let request = events::WatchRequest { after_sequence, incarnation };
        Watch(self.watcher.watch(request).await.expect("a stream").into_inner())
    }
}

/// A `Handle` stream.
struct Requests {
    incarnation: u64,
    sender: mpsc::Sender<pb::HandleRequest>,
    responses: Streaming<pb::HandleResponse>,
}

impl Requests {
    async fn ask(&self, request_id: u64, wanted: Wanted) {
        let request = pb::HandleRequest { incarnation: self.incarnation, request_id, request: Some(wanted) };
        within(self.sender.send(request)).await.expect("the stream lives");
    }

    async fn hear(&mut self) -> (u64, Said) {
        let response = within(self.responses.message()).await.expect("the stream lives");
        let response = response.expect("the stream goes on");
        (response.request_id, response.result.expect("it says something"))
    }

    async fn hear_answer(&mut self) -> (u64, pb::FinalResponse) {
        match self.hear().await {
            (request_id, Said::FinalResponse(answer)) => (request_id, answer),
            other => panic!("{other:?}"),
        }
    }

    async fn hear_pending(&mut self) -> u64 {
        match self.hear().await {
            (request_id, Said::Pending(_)) => request_id,
            other => panic!("{other:?}"),
        }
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
    timeout(TIMEOUT, wait).await.expect("it takes far less")
}

fn opened(answer: &pb::FinalResponse) -> u64 {
    match answer.outcome.as_ref().and_then(|outcome| outcome.outcome.as_ref()) {
        Some(smb::outcome::Outcome::Opened(opened)) => opened.durable_file_id,
        other => panic!("{other:?}"),
    }
}

/// The client's acknowledgement of a lease break.
fn ack(notice: &events::LeaseBreak) -> smb::AckLeaseBreak {
    smb::AckLeaseBreak { lease: notice.lease.clone(), state: notice.to }
}

fn cancelled() -> u32 {
    Rejection::Cancelled.ntstatus()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_waiting_create_gets_pending_and_then_its_answer() {
    let sidecar = Sidecar::start(Limits::DEFAULT).await;
    let mut server = sidecar.attach().await;
    let mut watch = server.watch(None).await;
    assert!(matches!(watch.hear().await, Told::Resync(_)));
    assert!(matches!(watch.hear().await, Told::Synced(_)), "it has nothing yet");
    let held = opened(&server.create(&create(1, lease(7, RWH))).await);

    let mut requests = server.handle().await;
    requests.ask(5, Wanted::Create(Box::new((&create(2, Oplock::None)).into()))).await;
    assert_eq!(requests.hear_pending().await, 5);
    let (_, Kind::LeaseBreak(notice)) = watch.hear_event().await else { panic!("no lease break") };
    assert!(notice.ack_until_ms.is_some());
    requests.ask(6, Wanted::AckLeaseBreak(ack(&notice))).await;
    let mut answers = [requests.hear_answer().await, requests.hear_answer().await];
    answers.sort_by_key(|(request_id, _)| *request_id);
    let [(5, created), (6, acknowledged)] = answers else { panic!("{answers:?}") };
    assert_eq!(acknowledged.ntstatus, 0);
    assert_ne!(opened(&created), held);
    assert_eq!(created.open, None, "its server knows it");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_is_cancelled_by_its_request_id() {
    let sidecar = Sidecar::start(Limits::DEFAULT).await;
    let mut server = sidecar.attach().await;
    server.create(&create(1, lease(7, RWH))).await;
    let mut requests = server.handle().await;
    // Sent back to back, so that the cancel arrives before the CREATE is known to wait.
    requests.ask(1, Wanted::Create(Box::new((&create(2, Oplock::None)).into()))).await;
    requests.ask(2, Wanted::Cancel(1)).await;
    assert_eq!(requests.hear_pending().await, 1);
    let mut answers = [requests.hear_answer().await, requests.hear_answer().await];
    answers.sort_by_key(|(request_id, _)| *request_id);
    assert_eq!((answers[0].0, answers[0].1.ntstatus), (1, cancelled()));
    assert_eq!((answers[1].0, answers[1].1.ntstatus), (2, 0));
    assert_eq!(sidecar.raft.read(|state| state.waiting_requests().count()), 0);
    // The request id can be used again.
    requests.ask(1, Wanted::Close(99)).await;
    assert_eq!(requests.hear_answer().await.0, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_requests_are_cancelled_when_their_stream_ends() {
    let sidecar = Sidecar::start(Limits::DEFAULT).await;
    let mut server = sidecar.attach().await;
    let requests = server.waiting_create().await;
    drop(requests);
    sidecar.until(|state| state.waiting_requests().count() == 0).await;
    assert_eq!(sidecar.raft.read(State::opens_len), 1, "no other client has the file open");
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
    let requests = server.handle().await;
    let Requests { incarnation, sender, mut responses } = requests;
    // Overfill the connection's buffers, first by count and then by size.
    let image = vec![0; 64 * 1024];
    let (small, asked) = (6_000, 6_032);
    let asking = tokio::spawn(async move {
        for request_id in 0..asked {
            let request = Some(if request_id < small {
                Wanted::Close(request_id)
            } else {
                Wanted::Note(smb::Note { image: Some(image.clone()), ..smb::Note::default() })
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
async fn waiting_requests_leave_room_for_the_acknowledgement() {
    let limits = Limits { outstanding_max: 2, ..Limits::DEFAULT };
    let sidecar = Sidecar::start(limits).await;
    let mut server = sidecar.attach().await;
    let mut watch = server.watch(None).await;
    server.create(&create(1, lease(7, RWH))).await;
    let mut requests = server.handle().await;
    let waiting = 8;
    for client in 0..waiting {
        let other = create(2 + client, Oplock::None);
        requests.ask(client.into(), Wanted::Create(Box::new((&other).into()))).await;
        assert_eq!(requests.hear_pending().await, u64::from(client));
    }
    let notice = loop {
        if let Told::Event(events::Event { kind: Some(Kind::LeaseBreak(notice)), .. }) = watch.hear().await {
            break notice;
        }
    };
    requests.ask(100, Wanted::AckLeaseBreak(ack(&notice))).await;
    for _ in 0..=waiting {
        assert_eq!(requests.hear_answer().await.1.ntstatus, 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_break_without_an_acknowledgement_ends_with_a_single_entry() {
    let limits = Limits { break_timeout: Millis(100), ..Limits::DEFAULT };
    let sidecar = Sidecar::start(limits).await;
    let mut server = sidecar.attach().await;
    server.create(&create(1, lease(7, RWH))).await;
    let answer = server.create(&create(2, Oplock::None)).await;
    assert_eq!(answer.ntstatus, 0, "it has waited for the break");
    let last_log_index = || sidecar.raft.status().last_log_index;
    let index = last_log_index();
    // Long enough for many checks by the leader.
    tokio::time::sleep(Duration::from_millis(20 * TIMING.heartbeat_interval_ms)).await;
    assert_eq!(last_log_index(), index);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_continues_after_the_last_seen_event() {
    let sidecar = Sidecar::start(Limits::DEFAULT).await;
    let mut server = sidecar.attach().await;
    let mut watch = server.watch(None).await;
    assert!(matches!(watch.hear().await, Told::Resync(_)));
    assert!(matches!(watch.hear().await, Told::Synced(_)), "it has nothing yet");
    let mut requests = server.handle().await;
    let mut fight_for = async |inode: u8| {
        let file = FileKey { inode: inode.into(), ..FILE };
        let holder = Create { file, ..create(1, lease(inode, RWH)) };
        requests.ask(inode.into(), Wanted::Create(Box::new((&holder).into()))).await;
        opened(&requests.hear_answer().await.1);
        let other = Create { file, ..create(2, Oplock::None) };
        requests.ask(inode.into(), Wanted::Create(Box::new((&other).into()))).await;
        requests.hear_pending().await;
    };
    fight_for(10).await;
    let (seen, _) = watch.hear_event().await;
    drop(watch);
    // Events without a listener.
    fight_for(11).await;
    fight_for(12).await;

    let mut watch = server.watch(Some(seen)).await;
    fight_for(13).await;
    let mut last = seen;
    for inode in 11..=13 {
        let (sequence, Kind::LeaseBreak(notice)) = watch.hear_event().await else { panic!("no lease break") };
        assert!(sequence > last, "in order");
        last = sequence;
        assert_eq!(notice.lease.map(|lease| lease.key), Some(vec![inode; 16]), "each once");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_watch_gets_the_current_state() {
    let sidecar = Sidecar::start(Limits::DEFAULT).await;
    let mut server = sidecar.attach().await;
    let held = opened(&server.create(&create(1, lease(7, RWH))).await);
    let mut requests = server.handle().await;
    requests.ask(1, Wanted::Create(Box::new((&create(2, Oplock::None)).into()))).await;
    requests.hear_pending().await;
    // As after a snapshot from another node: the events before it are unknown here.
    let next_event = sidecar.raft.read(State::next_event);
    assert!(next_event > 1);
    sidecar.raft.events().restart(next_event);

    let mut watch = server.watch(Some(0)).await;
    let Told::Resync(resync) = watch.hear().await else { panic!("no resync") };
    assert_eq!(resync.next_sequence, next_event);
    let Told::OpenNow(open) = watch.hear().await else { panic!("no open") };
    assert_eq!(open.description.map(|open| open.durable_file_id), Some(held));
    let Told::BreakNow(events::BreakNow { notice: Some(events::break_now::Notice::LeaseBreak(notice)) }) =
        watch.hear().await
    else {
        panic!("no break")
    };
    assert!(notice.ack_until_ms.is_some());
    assert!(matches!(watch.hear().await, Told::Synced(_)));
    requests.ask(2, Wanted::AckLeaseBreak(ack(&notice))).await;
    let mut answers = [requests.hear_answer().await.0, requests.hear_answer().await.0];
    answers.sort_unstable();
    assert_eq!(answers, [1, 2]);

    // An operator gets only the first event number. An SMB server must not see other servers' events.
    let request = events::WatchRequest { after_sequence: Some(0), incarnation: None };
    let refused = server.watcher.watch(request).await.expect_err("no incarnation");
    assert_eq!(refused.code(), Code::PermissionDenied);
    let mut operator = EventServiceClient::new(sidecar.channel(Role::Operator).await);
    let mut watch = Watch(operator.watch(request).await.expect("a stream").into_inner());
    assert!(matches!(watch.hear().await, Told::Resync(resync) if resync.next_sequence == next_event));
    assert!(matches!(watch.hear().await, Told::Synced(_)));
    assert_eq!(watch.hear_event().await.0, next_event);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_attaches_again_and_keeps_its_incarnation() {
    let sidecar = Sidecar::start(Limits::DEFAULT).await;
    let mut server = sidecar.attach().await;
    let held = opened(&server.create(&create(1, lease(7, RWH))).await);
    let SmbServer { incarnation, ref mut client, .. } = server;

    // The old stream is still open, as if only the server had noticed the disconnect.
    let (again, stream) = attach(client, 1).await.expect("it is the same");
    assert_eq!(again, incarnation);
    while let Ok(Some(event)) = within(server.stream.message()).await {
        assert!(matches!(event.event, Some(Event::LeaseExtended(_))), "{event:?}");
    }
    // The stream is closed, and the sidecar notices that first.
    drop(stream);
    let (again, stream) = attach(client, 1).await.expect("it is the same");
    assert_eq!(again, incarnation);
    let status = attach(client, 2).await.expect_err("the place is taken");
    assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
    assert_eq!(server.close(held).await.ntstatus, 0, "it still has its open");
    drop(stream);
}

/// The previous run of the sidecar may have extended the lease, so the server may still serve.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_is_lost_right_after_a_restart_is_not_declared_down_at_once() {
    let sidecar = Sidecar::start(Limits::DEFAULT).await;
    let server = sidecar.attach().await;
    let owner = sidecar.point.attached(server.incarnation).expect("it is").owner;
    let (_restarted, stream) = sidecar.attach_again(server.incarnation).await;
    drop(stream);
    // Far longer than a verdict takes, and far shorter than a lease.
    tokio::time::sleep(Duration::from_millis(20 * TIMING.heartbeat_interval_ms)).await;
    assert!(sidecar.raft.read(|state| state.is_up(owner)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_waited_before_a_restart_are_cancelled() {
    let sidecar = Sidecar::start(Limits::DEFAULT).await;
    let mut server = sidecar.attach().await;
    let _requests = server.waiting_create().await;
    let _restarted = sidecar.attach_again(server.incarnation).await;
    assert_eq!(sidecar.raft.read(|state| state.waiting_requests().count()), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_server_gets_an_error_on_all_its_streams() {
    let sidecar = Sidecar::start(Limits::DEFAULT).await;
    let mut server = sidecar.attach().await;
    let mut watch = server.watch(None).await;
    let mut requests = server.handle().await;
    let owner = sidecar.point.attached(server.incarnation).expect("it is").owner;
    crate::cluster::registration::declare_down(&sidecar.raft, owner).await;
    let fenced = async {
        while let Some(event) = server.stream.message().await.expect("it ends well") {
            if let Some(Event::Fenced(_)) = event.event {
                return;
            }
        }
        panic!("no Fenced event");
    };
    within(fenced).await;
    let status = loop {
        match within(watch.0.message()).await {
            Ok(Some(_)) => {}
            Ok(None) => panic!("the watch ends well"),
            Err(status) => break status,
        }
    };
    assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
    requests.ask(1, Wanted::Close(1)).await;
    let status = within(requests.responses.message()).await.expect_err("it is fenced");
    assert_eq!(status.code(), Code::FailedPrecondition, "{status}");
}

/// Client 1 opens a separate file with a durable handle.
fn durable(inode: u64) -> Create {
    let create_guid = CreateGuid(u128::from(inode).to_be_bytes());
    let request = DurableRequestV2 { timeout: Millis(60_000), persistent: false, create_guid };
    let contexts = CreateContexts { durable_request_v2: Some(request), ..CreateContexts::default() };
    Create { file: FileKey { inode, ..FILE }, contexts, ..create(1, Oplock::Batch) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_opens_of_a_dead_server_become_disconnected_by_several_entries() {
    const OPENS: u64 = 7;
    let sidecar = Sidecar::start(Limits { opens_per_entry_max: 2, ..Limits::DEFAULT }).await;
    let mut server = sidecar.attach().await;
    for inode in 1..=OPENS {
        opened(&server.create(&durable(inode)).await);
    }
    let owner = sidecar.point.attached(server.incarnation).expect("it is").owner;
    crate::cluster::registration::declare_down(&sidecar.raft, owner).await;
    sidecar.until(|state| state.disconnected_len() as u64 == OPENS).await;
    sidecar.raft.read(|state| {
        let mut deadlines: Vec<_> = state.opens().map(Open::deadline).collect();
        deadlines.dedup();
        assert_eq!(deadlines.len(), 1, "all count from the verdict: {deadlines:?}");
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_listing_reads_opens_when_the_caller_needs_them() {
    const OPENS: u64 = 800;
    let sidecar = Sidecar::start(Limits::DEFAULT).await;
    let mut server = sidecar.attach().await;
    let mut requests = server.handle().await;
    let mut expected = Vec::new();
    for inode in 1..=OPENS {
        requests.ask(inode, Wanted::Create(Box::new((&durable(inode)).into()))).await;
        expected.push(opened(&requests.hear_answer().await.1));
    }
    expected.sort_unstable();

    let listings = Listings::new(Arc::clone(&sidecar.raft), TIMEOUT);
    let all = proto::pb::ops::v1::HandlesRequest::default;
    let mut messages = listings.begin(false, all()).expect("it is the only one");
    let mut listed = Vec::new();
    let first = within(messages.recv()).await.expect("there are opens").expect("a message");
    assert!((first.opens.len() as u64) < OPENS / 3);
    listed.extend(first.opens);
    // This open would be in the last message, which does not exist yet.
    let closed = expected.pop().expect("there are opens");
    assert_eq!(server.close(closed).await.ntstatus, 0);
    while let Some(message) = within(messages.recv()).await {
        listed.extend(message.expect("a message").opens);
    }
    let ids = listed.into_iter().map(|open| open.description.expect("each has one").durable_file_id);
    assert_eq!(ids.collect::<Vec<_>>(), expected);

    let some = proto::pb::ops::v1::HandlesRequest { after: Some(expected[9]), limit: 5, ..all() };
    let mut messages = listings.begin(false, some).expect("it is the only one");
    let message = within(messages.recv()).await.expect("there are opens").expect("a message");
    let ids = message.opens.into_iter().map(|open| open.description.expect("each has one").durable_file_id);
    assert_eq!(ids.collect::<Vec<_>>(), expected[10..15]);
    assert!(within(messages.recv()).await.is_none());

    // Viewers cannot keep an operator from listing the opens.
    let of_viewers: Vec<_> =
        std::iter::repeat_with(|| listings.begin(true, all())).map_while(Result::ok).collect();
    assert!(!of_viewers.is_empty());
    listings.begin(false, all()).expect("there is room");

    let read_within = Duration::from_millis(50);
    let listings = Listings::new(Arc::clone(&sidecar.raft), read_within);
    let mut messages = listings.begin(false, all()).expect("it is the only one");
    tokio::time::sleep(10 * read_within).await;
    let mut last = None;
    while let Some(message) = within(messages.recv()).await {
        last = Some(message);
    }
    let error = last.expect("there are opens").expect_err("the listing is incomplete");
    assert_eq!(error.code(), tonic::Code::Aborted);
}

/// A database has thousands of byte-range locks in each of its files.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn opens_with_many_locks_are_listed_in_messages_that_clients_accept() {
    const OPENS: u64 = 12;
    /// The default of gRPC clients.
    const ACCEPTED_LEN_MAX: usize = 4 * 1024 * 1024;
    let sidecar = Sidecar::start(Limits::DEFAULT).await;
    let propose = async |command| sidecar.raft.propose_until_answered(command).await.expect("it runs").1;
    let owner = Owner { node: NodeId(2), incarnation: Incarnation(1) };
    let (instance, arbiter) = (Instance([2; 16]), Arbiter::SmbServer);
    propose(Command::RegisterNode { node: owner.node, instance, arbiter }).await;
    let lock = |number| ByteRangeLock { offset: (1 << 62) + number, length: 1, exclusive: true };
    let byte_range_locks: Vec<_> = (0..Limits::DEFAULT.locks_max).map(lock).collect();
    for id in 1..=OPENS {
        let open = OpenDescription { byte_range_locks: byte_range_locks.clone(), ..description(id) };
        let origin = Origin { owner, sequence: id, first_outstanding: id };
        let request = Request::Grant(Box::new(open));
        assert_eq!(propose(Command::FromSmbServer { origin, request }).await, Outcome::Granted);
    }
    sidecar.until(|state| state.opens_len() as u64 == OPENS).await;

    let listings = Listings::new(Arc::clone(&sidecar.raft), TIMEOUT);
    let mut messages = listings.begin(false, Default::default()).expect("it is the only one");
    let mut listed = 0;
    while let Some(message) = within(messages.recv()).await {
        let message = message.expect("a message");
        assert!(message.encoded_len() < ACCEPTED_LEN_MAX, "{}", message.encoded_len());
        listed += message.opens.len() as u64;
    }
    assert_eq!(listed, OPENS);
}
