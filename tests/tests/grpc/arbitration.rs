//! SMB servers on different nodes, and the cluster that arbitrates between their clients. The tests use real
//! gRPC and kill real processes. The servers are [`SmbServer`]s, without SMB on the wire.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    time::Duration,
};

use futures::future::{join_all, select_all};
use harness::{
    cluster::{Cluster, ClusterOptions},
    simulated_client::{R, READ_ATTRIBUTES, RH, RWH, SHARE_NONE, SimulatedClient},
    smb_client::NtStatus,
    smb_server::{Granted, Notice, Notices, SmbServer, SmbServerError, missed_break},
};
use statedb::{
    AppInstance, ByteRangeLock, CloseReason, Create, CreateContexts, CreateOptions, Dialect, DurableFileId,
    EventKind, FileKey, Instance, LeaseId, LeaseState, Lock, LockElement, LockKind, LockSequence, Millis,
    Note, Open, Opened, OpenedHow, Oplock, Outcome, Owner, Rejection, Request,
};
use tokio::{task::JoinHandle, time};

use crate::PROGRAM;

/// Time limit for every wait: far longer than anything here takes on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// How long the cluster waits for an acknowledgement: long enough for a client that sends one.
const BREAK_TIMEOUT_MS: u64 = 5_000;

/// FILE_DELETE_ON_CLOSE.
const DELETE_ON_CLOSE: CreateOptions = CreateOptions(0x1000);

/// A cluster, with an SMB server beside each sidecar.
struct Site {
    // Dropped first, so that no server outlives its sidecar.
    servers: [SmbServer; 3],
    cluster: Cluster,
}

impl Site {
    /// Two servers use TCP and one a unix socket, so that the tests cover both.
    async fn start(options: ClusterOptions) -> Self {
        let limits = vec![("break_timeout_ms", BREAK_TIMEOUT_MS)];
        let cluster = Cluster::start(ClusterOptions { limits, ..options }).await.unwrap();
        let servers = [
            attach(&cluster.sidecar(0)).await,
            attach(&cluster.sidecar(1)).await,
            attach(&cluster.sidecar_socket(2)).await,
        ];
        Self { servers, cluster }
    }

    /// A cluster with long service leases. On a busy machine, its servers are not fenced while a sidecar
    /// restarts, or while thousands of requests wait for a new leader.
    async fn with_long_leases() -> Self {
        let mut options = ClusterOptions::without_samba(PROGRAM);
        options.timing = node::cluster::config::TimingConfig::following(22_000);
        Self::start(options).await
    }

    /// A cluster with the usual timeouts of tests.
    async fn of_its_own() -> Self {
        Self::start(ClusterOptions::without_samba(PROGRAM)).await
    }
}

async fn attach(sidecar: &str) -> SmbServer {
    within("a server is attached", SmbServer::attach(sidecar, Instance(rand::random()))).await.unwrap()
}

async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    time::timeout(TIMEOUT, future).await.unwrap_or_else(|_| panic!("{what}: took longer than {TIMEOUT:?}"))
}

/// Sends a CREATE that must not wait for a break.
async fn open(server: &SmbServer, create: &Create) -> Result<Granted, SmbServerError> {
    let waits = || panic!("this CREATE has to wait: {create:?}");
    within("a CREATE is answered", server.create(create.clone(), waits)).await
}

async fn opened(server: &SmbServer, create: &Create) -> DurableFileId {
    open(server, create).await.unwrap().opened.durable_file_id
}

/// Sends a CREATE in a separate task, which returns the answer.
fn opening(server: &SmbServer, create: &Create) -> JoinHandle<Result<Granted, SmbServerError>> {
    let (server, create) = (server.clone(), create.clone());
    tokio::spawn(async move { server.create(create, || {}).await })
}

async fn answer(opening: JoinHandle<Result<Granted, SmbServerError>>) -> Result<Granted, SmbServerError> {
    within("a CREATE that has waited is answered", opening).await.unwrap()
}

#[track_caller]
fn assert_refused<T>(answer: Result<T, SmbServerError>, expected: NtStatus) {
    match answer {
        Err(SmbServerError::Rejected { ntstatus, .. }) if ntstatus == expected.0 => {}
        Err(error) => panic!("{error}, not {expected:?}"),
        Ok(_) => panic!("it succeeds, and should get {expected:?}"),
    }
}

/// Waits for an event for which `wanted` returns a value.
async fn heard<T>(notices: &mut Notices, wanted: impl Fn(&EventKind) -> Option<T>) -> T {
    within("an event", async {
        loop {
            if let Notice::Event(_, kind) = notices.next().await.unwrap()
                && let Some(found) = wanted(&kind)
            {
                return found;
            }
        }
    })
    .await
}

/// Subscribes to the events from now on.
async fn listen(server: &SmbServer) -> Notices {
    let mut notices = server.watch(None).await.unwrap();
    within("the present state", async { while !matches!(notices.next().await.unwrap(), Notice::Synced) {} })
        .await;
    notices
}

/// Matches a break of this lease, and returns the new state.
fn break_of(lease: LeaseId) -> impl Fn(&EventKind) -> Option<LeaseState> {
    move |kind| match kind {
        EventKind::LeaseBreak { lease: broken, to, .. } if *broken == lease => Some(*to),
        _ => None,
    }
}

fn lease_of(create: &Create) -> LeaseId {
    let key = create.requested.lease().expect("it asks for a lease").key;
    LeaseId { client_guid: create.client.client_guid, key }
}

/// Waits until the cluster has declared a server down, according to another node.
async fn death_of(dead: Owner, operator: &mut Notices) {
    let is_dead =
        |kind: &EventKind| matches!(kind, EventKind::NodeDown { owner, .. } if *owner == dead).then_some(());
    heard(operator, is_dead).await;
}

/// All opens, according to the leader, which has applied everything that was answered. The node `ask` may
/// still name the previous leader, which is dead.
async fn opens(cluster: &Cluster, ask: usize) -> Vec<Open> {
    let found = async {
        loop {
            if let Some(leader) = cluster.status(ask).await.unwrap().leader
                && let Ok(opens) = cluster.opens(usize::try_from(leader).unwrap() - 1).await
            {
                return opens;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    within("the opens as the leader knows them", found).await
}

async fn opens_of(cluster: &Cluster, file: FileKey) -> Vec<Open> {
    opens(cluster, 0).await.into_iter().filter(|open| open.description.file == file).collect()
}

fn exclusive(offset: u64, length: u64) -> LockElement {
    LockElement { offset, length, kind: LockKind::Exclusive }
}

fn lock(open: DurableFileId, element: LockElement, sequence: LockSequence) -> Lock {
    Lock { open, elements: vec![element], sequence, dialect: Dialect::Smb311, multichannel: false }
}

// ------------------------------------------------------------------------------------ share modes and breaks

#[test]
async fn a_share_mode_refuses_an_open_on_another_node_and_no_longer_than_it_lasts() {
    let site = &Site::of_its_own().await;
    let [alpha, beta, gamma] = &site.servers;
    let mine = SimulatedClient::new().create("share-mode");
    let held = opened(alpha, &Create { share_access: SHARE_NONE, ..mine }).await;

    let theirs = SimulatedClient::new().create("share-mode");
    assert_refused(open(beta, &theirs).await, NtStatus::SHARING_VIOLATION);
    assert_refused(open(gamma, &theirs).await, NtStatus::SHARING_VIOLATION);

    alpha.close(held).await.unwrap();
    open(beta, &theirs).await.unwrap();
}

#[test]
async fn opens_that_get_along_succeed_on_all_nodes() {
    let site = &Site::of_its_own().await;
    for server in &site.servers {
        open(server, &SimulatedClient::new().create("get-along")).await.unwrap();
    }
}

#[test]
async fn a_break_goes_to_the_node_of_the_holder_and_its_acknowledgement_lets_the_other_node_go_on() {
    let site = &Site::of_its_own().await;
    let [alpha, beta, _] = &site.servers;
    let mut alphas_notices = listen(alpha).await;
    let mine = SimulatedClient::new().durable_create("break", RWH);
    opened(alpha, &mine).await;

    let theirs = SimulatedClient::new().durable_create("break", RWH);
    let waiting = opening(beta, &theirs);
    let to = heard(&mut alphas_notices, break_of(lease_of(&mine))).await;
    assert_eq!(to, RH);
    assert!(!waiting.is_finished(), "it did not wait for the acknowledgement");
    alpha.ack_lease_break(lease_of(&mine), to).await.unwrap();

    let granted = answer(waiting).await.unwrap().opened;
    assert_eq!(granted.oplock.caching(), RH, "both clients may cache reads and handles");
}

#[test]
async fn a_break_of_an_oplock_goes_the_same_way() {
    let site = &Site::of_its_own().await;
    let [alpha, _, gamma] = &site.servers;
    let mut gammas_notices = listen(gamma).await;
    let mine = Create { requested: Oplock::Batch, ..SimulatedClient::new().create("oplock") };
    let held = opened(gamma, &mine).await;

    let waiting = opening(alpha, &SimulatedClient::new().create("oplock"));
    let level = heard(&mut gammas_notices, |kind| match kind {
        EventKind::OplockBreak { open, to, .. } if *open == held => Some(*to),
        _ => None,
    })
    .await;
    gamma.ack_oplock_break(held, level).await.unwrap();
    answer(waiting).await.unwrap();
}

#[test]
async fn a_write_waits_until_caches_at_other_nodes_are_broken() {
    let site = &Site::of_its_own().await;
    let [alpha, beta, _] = &site.servers;
    let mut alphas_notices = listen(alpha).await;
    let mine = SimulatedClient::new().durable_create("write", RH);
    opened(alpha, &mine).await;
    let theirs = opened(beta, &SimulatedClient::new().create("write")).await;

    let write = async { heard(&mut alphas_notices, break_of(lease_of(&mine))).await };
    let writing = beta.write(theirs, || {}, write);
    assert_eq!(within("the write is done", writing).await.unwrap(), LeaseState(0));
}

#[test]
async fn a_client_that_reads_just_before_a_write_does_not_keep_the_old_data() {
    let site = &Site::of_its_own().await;
    let [alpha, beta, _] = &site.servers;
    let mut alphas_notices = listen(alpha).await;
    let mine = SimulatedClient::new().durable_create("read-before-write", R);
    let theirs = opened(beta, &SimulatedClient::new().create("read-before-write")).await;

    let write = async { open(alpha, &mine).await.unwrap().opened.oplock.caching() };
    let writing = beta.write(theirs, || {}, write);
    assert_eq!(within("the write is done", writing).await.unwrap(), R);
    assert_eq!(heard(&mut alphas_notices, break_of(lease_of(&mine))).await, LeaseState(0));
}

#[test]
async fn a_server_that_has_missed_a_break_without_acknowledgement_finds_it_in_the_present_state() {
    let site = &Site::of_its_own().await;
    let [alpha, beta, _] = &site.servers;
    let mine = SimulatedClient::new().durable_create("missed", R);
    let told = open(alpha, &mine).await.unwrap().opened;
    let theirs = opened(beta, &SimulatedClient::new().create("missed")).await;
    let missed_since = async |told: &Opened| {
        let mut notices = alpha.watch(None).await.unwrap();
        within("the open in the present state", async {
            loop {
                if let Notice::OpenNow(now) = notices.next().await.unwrap()
                    && now.description.durable_file_id == told.durable_file_id
                {
                    return missed_break(told.oplock, &now);
                }
            }
        })
        .await
    };
    assert_eq!(missed_since(&told).await, None);

    beta.write(theirs, || {}, async {}).await.unwrap();
    let missed = missed_since(&told).await.expect("the client still caches the old data");
    assert_eq!(break_of(lease_of(&mine))(&missed), Some(LeaseState(0)));
}

#[test(Long)]
async fn an_open_goes_on_when_the_acknowledgement_it_waits_for_never_comes() {
    let site = &Site::of_its_own().await;
    let [alpha, beta, _] = &site.servers;
    let mine = SimulatedClient::new().durable_create("no-ack", RWH);
    opened(alpha, &mine).await;

    answer(opening(beta, &SimulatedClient::new().create("no-ack"))).await.unwrap();
    let late = alpha.ack_lease_break(lease_of(&mine), RH).await;
    assert_refused(late, NtStatus::UNSUCCESSFUL);
    let held = opens_of(&site.cluster, mine.file).await;
    let mine = held.iter().find(|open| open.description.lease_id() == Some(lease_of(&mine))).unwrap();
    assert_eq!(
        mine.description.oplock.caching(),
        LeaseState(0),
        "without an acknowledgement, nothing may be cached"
    );
}

#[test]
async fn a_create_is_cancelled_when_its_future_is_dropped() {
    let site = &Site::of_its_own().await;
    let [alpha, beta, _] = &site.servers;
    let mut alphas_notices = listen(alpha).await;
    let mine = SimulatedClient::new().durable_create("given-up", RWH);
    opened(alpha, &mine).await;

    let mut operator = Notices::of_all(&site.cluster.sidecar(2), None).await.unwrap();
    let waiting = opening(beta, &SimulatedClient::new().create("given-up"));
    let to = heard(&mut alphas_notices, break_of(lease_of(&mine))).await;
    waiting.abort();
    heard(&mut operator, |kind| {
        let EventKind::RequestFinished { outcome, .. } = kind else { return None };
        (*outcome == Outcome::Rejected(Rejection::Cancelled)).then_some(())
    })
    .await;
    alpha.ack_lease_break(lease_of(&mine), to).await.unwrap();
    assert_eq!(opens_of(&site.cluster, mine.file).await.len(), 1);
}

#[test(Long)]
async fn an_open_goes_on_when_the_node_that_it_waits_for_is_killed_in_the_middle_of_a_break() {
    let Site { servers: [alpha, beta, gamma], mut cluster } = Site::of_its_own().await;
    let mut alphas_notices = listen(&alpha).await;
    let machine = SimulatedClient::new();
    let mine = machine.durable_create("break", RWH);
    let held = opened(&alpha, &mine).await;
    let theirs = SimulatedClient::new().durable_create("break", RWH);
    let waiting = opening(&beta, &theirs);
    heard(&mut alphas_notices, break_of(lease_of(&mine))).await;
    assert!(!waiting.is_finished(), "it did not wait for the acknowledgement");

    kill(&mut cluster, 0, alpha);

    let granted = answer(waiting).await.unwrap().opened;
    assert!(granted.durable.is_some());
    // The break cannot be acknowledged any more, so the open was closed with its node.
    let machine = machine.in_new_session();
    let reclaimed = open(&gamma, &machine.reconnect(&mine, held)).await;
    assert_refused(reclaimed, NtStatus::OBJECT_NAME_NOT_FOUND);
}

/// Kills a node: its sidecar with SIGKILL, and its server without notice to the cluster.
fn kill(cluster: &mut Cluster, node: usize, server: SmbServer) {
    // The sidecar first: it would report the end of its server.
    cluster.kill(node).unwrap();
    drop(server);
}

// -------------------------------------------------------------------------------------- disconnected holders

#[test]
async fn a_new_open_purges_a_disconnected_one_with_write_caching() {
    let site = &Site::of_its_own().await;
    let [alpha, beta, gamma] = &site.servers;
    let machine = SimulatedClient::new();
    let mine = machine.durable_create("purged", RWH);
    let held = opened(alpha, &mine).await;
    lose_connection(alpha, &machine, held).await;

    let granted = open(beta, &SimulatedClient::new().durable_create("purged", RWH)).await.unwrap().opened;
    assert_eq!(granted.oplock.caching(), RWH);

    let machine = machine.in_new_session();
    for server in [alpha, gamma, alpha] {
        let reclaimed = open(server, &machine.reconnect(&mine, held)).await;
        assert_refused(reclaimed, NtStatus::OBJECT_NAME_NOT_FOUND);
    }
}

#[test]
async fn a_stat_open_does_not_purge_a_disconnected_open() {
    let site = &Site::of_its_own().await;
    let [alpha, beta, gamma] = &site.servers;
    let machine = SimulatedClient::new();
    let mine = machine.durable_create("stat", RWH);
    let before = open(alpha, &mine).await.unwrap().opened;
    lose_connection(alpha, &machine, before.durable_file_id).await;

    let stat = SimulatedClient::new().create("stat");
    open(beta, &Create { granted_access: READ_ATTRIBUTES, ..stat }).await.unwrap();

    let machine = machine.in_new_session();
    let after = open(gamma, &machine.reconnect(&mine, before.durable_file_id)).await.unwrap().opened;
    assert_eq!((after.how, after.oplock), (OpenedHow::Reconnected, before.oplock));
}

/// The client loses its last connection. Its open is disconnected.
async fn lose_connection(server: &SmbServer, machine: &SimulatedClient, open: DurableFileId) {
    let ended = server.end_session(machine.session()).await.unwrap();
    assert_eq!(ended, Outcome::SessionEnded { disconnected: vec![open], closed: Vec::new() });
}

// ------------------------------------------------------------------------------------- replays and takeovers

#[test]
async fn a_create_whose_answer_was_lost_is_replayed_on_the_same_node_and_makes_no_second_open() {
    let site = &Site::of_its_own().await;
    let [alpha, ..] = &site.servers;
    let machine = SimulatedClient::new();
    let create = machine.durable_create("replay-here", RWH);
    let first = open(alpha, &create).await.unwrap().opened;

    // First on another channel of the same session, then after the session was lost too.
    let second = open(alpha, &machine.replay(&create)).await.unwrap().opened;
    assert_eq!((second.how, second.durable_file_id), (OpenedHow::Replayed, first.durable_file_id));
    lose_connection(alpha, &machine, first.durable_file_id).await;
    let third = open(alpha, &machine.in_new_session().replay(&create)).await.unwrap();

    assert_eq!(third.opened.durable_file_id, first.durable_file_id);
    assert_eq!((third.opened.oplock, third.opened.create_action), (first.oplock, first.create_action));
    assert_eq!(third.open.unwrap().path, create.path, "the server may not know this open");
    assert_eq!(opens_of(&site.cluster, create.file).await.len(), 1);
}

#[test]
async fn a_create_whose_answer_was_lost_is_replayed_through_another_node_and_makes_no_second_open() {
    let site = &Site::of_its_own().await;
    let [alpha, beta, _] = &site.servers;
    let machine = SimulatedClient::new();
    let create = machine.durable_create("replay-elsewhere", RWH);
    let first = open(alpha, &create).await.unwrap().opened;

    // The connection is lost, but node alpha has not noticed it yet.
    let later = machine.in_new_session();
    beta.replace_session(machine.session(), machine.client.user.clone()).await.unwrap();
    let second = open(beta, &later.replay(&create)).await.unwrap().opened;

    assert_eq!(second.durable_file_id, first.durable_file_id);
    assert_eq!((second.oplock, second.durable), (first.oplock, first.durable));
    let opens = opens_of(&site.cluster, create.file).await;
    assert_eq!(opens.len(), 1);
    assert_eq!(opens[0].connected_through(), Some(beta.owner()));
}

#[test]
async fn a_session_takes_the_place_of_one_on_another_node() {
    let site = &Site::of_its_own().await;
    let [alpha, beta, _] = &site.servers;
    let mut alphas_notices = listen(alpha).await;
    let machine = SimulatedClient::new();
    let durable = machine.durable_create("previous-session", RWH);
    let before = open(alpha, &durable).await.unwrap().opened;
    let not_durable = opened(alpha, &machine.create("previous-session-plain")).await;

    let later = machine.in_new_session();
    let replaced = beta.replace_session(machine.session(), machine.client.user.clone()).await.unwrap();
    let expected =
        Outcome::SessionEnded { disconnected: vec![before.durable_file_id], closed: vec![not_durable] };
    assert_eq!(replaced, expected);
    let after = open(beta, &later.reconnect(&durable, before.durable_file_id)).await.unwrap().opened;
    assert_eq!((after.how, after.oplock), (OpenedHow::Reconnected, before.oplock));

    // The node that had the session gets an event, and cannot use the open any more.
    heard(&mut alphas_notices, |kind| {
        matches!(kind, EventKind::SessionReplaced { session } if *session == machine.session()).then_some(())
    })
    .await;
    let stale = lock(before.durable_file_id, exclusive(0, 1), LockSequence::default());
    assert_refused(alpha.lock(stale).await, NtStatus::FILE_CLOSED);
}

#[test]
async fn another_instance_of_an_application_takes_its_file_from_another_node() {
    let site = &Site::of_its_own().await;
    let [alpha, beta, _] = &site.servers;
    let mut alphas_notices = listen(alpha).await;
    let app_instance = Some(AppInstance { id: rand::random(), version: None });
    let wanted = |machine: &SimulatedClient| Create {
        share_access: SHARE_NONE,
        app_instance,
        ..machine.durable_create("app-instance", RWH)
    };
    let held = opened(alpha, &wanted(&SimulatedClient::new())).await;

    open(beta, &wanted(&SimulatedClient::new())).await.unwrap();

    let reason = heard(&mut alphas_notices, |kind| match kind {
        EventKind::OpenClosed { open, reason } if *open == held => Some(*reason),
        _ => None,
    })
    .await;
    assert_eq!(reason, CloseReason::AppInstanceReplaced);
}

// -------------------------------------------------------------------------------------- after a node's death

#[test(Long)]
async fn a_client_that_comes_back_before_its_node_is_found_dead_is_held_until_it_is() {
    let Site { servers: [alpha, beta, gamma], mut cluster } = Site::of_its_own().await;
    let mut operator = Notices::of_all(&cluster.sidecar(1), None).await.unwrap();
    let (machine, other) = (SimulatedClient::new(), SimulatedClient::new());
    let (mine, theirs) = (machine.durable_create("held", RWH), other.durable_create("held-replay", RWH));
    let (held, unanswered) = (opened(&alpha, &mine).await, opened(&alpha, &theirs).await);

    let dead = alpha.owner();
    kill(&mut cluster, 0, alpha);
    // One client reclaims without naming its old session. The other one never got an answer, and replays its
    // CREATE.
    let reclaiming = opening(&beta, &machine.in_new_session().reconnect(&mine, held));
    let replaying = opening(&gamma, &other.in_new_session().replay(&theirs));
    death_of(dead, &mut operator).await;

    assert_eq!(answer(reclaiming).await.unwrap().opened.durable_file_id, held);
    assert_eq!(answer(replaying).await.unwrap().opened.durable_file_id, unanswered);
}

/// A paused node does not know that it has lost its client, and would continue to act for it later.
#[test(Long)]
async fn a_session_takes_nothing_from_a_node_that_is_paused_before_that_is_found_dead() {
    let Site { servers: [alpha, beta, _gamma], mut cluster } = Site::of_its_own().await;
    let mut operator = Notices::of_all(&cluster.sidecar(1), None).await.unwrap();
    // The others may not have heard of its last entry yet.
    cluster.lead(0).await.unwrap();
    let machine = SimulatedClient::new();
    let create = machine.durable_create("paused", RWH);
    let held = opened(&alpha, &create).await;

    cluster.pause(0);
    let user = machine.client.user.clone();
    let replacing = tokio::spawn({
        let (beta, previous) = (beta.clone(), machine.session());
        async move { beta.replace_session(previous, user).await }
    });
    let replaced = async {
        replacing.await.unwrap().unwrap();
        time::Instant::now()
    };
    let (stopped, replaced) = within("both", futures::future::join(alpha.stopped(), replaced)).await;

    assert!(
        stopped < replaced,
        "the paused node may still serve an open that the client has reclaimed at another node"
    );
    death_of(alpha.owner(), &mut operator).await;
    open(&beta, &machine.in_new_session().reconnect(&create, held)).await.unwrap();
    cluster.resume(0);
}

/// Runs `before` with a client on a node, kills that node, and waits until it is declared down. Then runs
/// `after` with the result, for the same client in a new session on another node.
async fn fail_over<T>(
    machine: SimulatedClient,
    before: impl AsyncFnOnce(&SmbServer, &SimulatedClient) -> T,
    after: impl AsyncFnOnce(&SmbServer, &SimulatedClient, T),
) {
    let Site { servers: [alpha, beta, _gamma], mut cluster } = Site::of_its_own().await;
    let mut operator = Notices::of_all(&cluster.sidecar(1), None).await.unwrap();
    let had = before(&alpha, &machine).await;
    let owner = alpha.owner();
    kill(&mut cluster, 0, alpha);
    death_of(owner, &mut operator).await;
    after(&beta, &machine.in_new_session(), had).await;
}

#[test]
async fn a_durable_open_is_reclaimed_on_another_node_with_locks_position_and_epoch() {
    const RANGE: ByteRangeLock = ByteRangeLock { offset: 100, length: 50, exclusive: true };
    fail_over(
        SimulatedClient::new(),
        async |alpha, machine| {
            let create = machine.durable_create("reclaimed", RWH);
            let granted = open(alpha, &create).await.unwrap().opened;
            let id = granted.durable_file_id;
            let range = exclusive(RANGE.offset, RANGE.length);
            assert!(!alpha.lock(lock(id, range, LockSequence::default())).await.unwrap());
            let note = Note { open: id, position: Some(4711), image: Some([1, 2, 3].into()), is_used: true };
            alpha.decide(Request::Note(note)).await.unwrap();
            (create, granted)
        },
        async |beta, machine, (create, before)| {
            let id = before.durable_file_id;
            let Granted { opened: after, open: known } =
                open(beta, &machine.reconnect(&create, id)).await.unwrap();
            assert_eq!((after.durable_file_id, after.how), (id, OpenedHow::Reconnected));
            assert_eq!(after.oplock, before.oplock, "the lease with its epoch");
            let known = known.expect("this server did not know the open");
            assert_eq!((known.byte_range_locks, known.position), (vec![RANGE], 4711));
            assert_eq!(*known.image, [1, 2, 3]);

            // No other client gets the range, and its holder can unlock it.
            let other = opening(beta, &SimulatedClient::new().create("reclaimed"));
            let mut notices = beta.watch(None).await.unwrap();
            let to = heard(&mut notices, break_of(lease_of(&create))).await;
            beta.ack_lease_break(lease_of(&create), to).await.unwrap();
            let other = answer(other).await.unwrap().opened.durable_file_id;
            let wanted = lock(other, exclusive(120, 1), LockSequence::default());
            assert_refused(beta.lock(wanted.clone()).await, NtStatus::LOCK_NOT_GRANTED);
            let unlock = LockElement { kind: LockKind::Unlock, ..exclusive(RANGE.offset, RANGE.length) };
            beta.lock(lock(id, unlock, LockSequence::default())).await.unwrap();
            beta.lock(wanted).await.unwrap();
        },
    )
    .await;
}

#[test(Long)]
async fn a_lock_whose_answer_died_with_its_node_is_recognised_on_another() {
    const SEQUENCE: LockSequence = LockSequence { index: 7, number: 3 };
    const NEXT: LockSequence = LockSequence { index: 7, number: 4 };
    fail_over(
        SimulatedClient::new(),
        async |alpha, machine| {
            let create = machine.durable_create("lock-replay", RWH);
            let id = opened(alpha, &create).await;
            assert!(!alpha.lock(lock(id, exclusive(0, 10), SEQUENCE)).await.unwrap());
            (create, id)
        },
        async |beta, machine, (create, id)| {
            open(beta, &machine.reconnect(&create, id)).await.unwrap();
            assert!(beta.lock(lock(id, exclusive(0, 10), SEQUENCE)).await.unwrap(), "it was not recognised");
            // Another request for the same range conflicts with the client's own lock.
            let again = beta.lock(lock(id, exclusive(0, 10), NEXT)).await;
            assert_refused(again, NtStatus::LOCK_NOT_GRANTED);
        },
    )
    .await;
}

#[test(Long)]
async fn a_resilient_open_survives_its_node_without_oplock_or_lease() {
    fail_over(
        SimulatedClient::new(),
        async |alpha, machine| {
            let create = machine.create("resilient");
            let id = opened(alpha, &create).await;
            let not_durable = opened(alpha, &machine.create("resilient-not")).await;
            let (timeout, dialect) = (Millis(60_000), Dialect::Smb311);
            let resilient =
                alpha.decide(Request::RequestResiliency { open: id, timeout, dialect }).await.unwrap();
            assert_eq!(resilient, Outcome::Resilient { timeout });
            (create, id, not_durable)
        },
        async |beta, machine, (create, id, not_durable)| {
            // With DHnC, because a resilient open has no CreateGuid.
            let reconnect = |open| Create {
                client: machine.client.clone(),
                contexts: CreateContexts { durable_reconnect: Some(open), ..CreateContexts::default() },
                ..create.clone()
            };
            let after = open(beta, &reconnect(id)).await.unwrap().opened;
            assert_eq!((after.durable_file_id, after.how), (id, OpenedHow::Reconnected));
            assert_refused(open(beta, &reconnect(not_durable)).await, NtStatus::OBJECT_NAME_NOT_FOUND);
        },
    )
    .await;
}

#[test(Long)]
async fn a_create_whose_answer_died_with_its_node_is_replayed_on_another() {
    fail_over(
        SimulatedClient::new(),
        async |alpha, machine| {
            let create = machine.durable_create("replay-after-death", RWH);
            (opened(alpha, &create).await, create)
        },
        async |beta, machine, (id, create)| {
            let replayed = open(beta, &machine.replay(&create)).await.unwrap().opened;
            assert_eq!(replayed.durable_file_id, id);
        },
    )
    .await;
}

#[test(Long)]
async fn a_file_to_be_deleted_is_deleted_by_another_node_when_the_one_that_should_dies() {
    let Site { servers: [alpha, beta, gamma], mut cluster } = Site::of_its_own().await;
    let [mut alphas_notices, mut betas_notices, mut gammas_notices] =
        [listen(&alpha).await, listen(&beta).await, listen(&gamma).await];
    let create = Create { create_options: DELETE_ON_CLOSE, ..SimulatedClient::new().create("delete") };
    let held = opened(&alpha, &create).await;
    let to_delete = |kind: &EventKind| match kind {
        EventKind::DeleteFile { file, path, .. } if *file == create.file => Some(path.clone()),
        _ => None,
    };
    alpha.close(held).await.unwrap();
    assert_eq!(heard(&mut alphas_notices, to_delete).await, create.path);

    kill(&mut cluster, 0, alpha);

    let survivors = [(&beta, &mut betas_notices), (&gamma, &mut gammas_notices)];
    let told = survivors.map(|(server, notices)| {
        Box::pin(async move {
            heard(notices, to_delete).await;
            server
        })
    });
    let (deleter, ..) = select_all(told).await;
    let next = SimulatedClient::new().create("delete");
    assert_refused(open(&beta, &next).await, NtStatus::DELETE_PENDING);
    deleter.decide(Request::FileDeleted(create.file)).await.unwrap();
    open(&beta, &next).await.unwrap();
}

/// The leader dies while requests from all nodes are in flight. All requests of the survivors are answered.
/// Every open that was granted exists exactly once.
#[test(Long)]
async fn creates_that_lose_their_leader_on_the_way_are_made_exactly_once() {
    const EACH: usize = 300;
    let Site { servers, mut cluster } = Site::with_long_leases().await;
    let leader = cluster.leader().await.unwrap();
    let machine = SimulatedClient::new();
    let mut survivors = Vec::new();
    let mut victims = Vec::new();
    for (node, server) in servers.iter().enumerate() {
        let creates = (0..EACH).map(|number| machine.durable_create(&format!("{node}-{number}"), RWH));
        let creates: Vec<_> = creates.map(|create| (opening(server, &create), create)).collect();
        if node == leader { victims = creates } else { survivors.extend(creates) }
    }
    let (first, _) = &mut survivors[0];
    let first = within("the first answer", first).await.unwrap().unwrap();

    cluster.kill(leader).unwrap();

    let mut answered = BTreeMap::from([(survivors[0].1.path.clone(), first.opened.durable_file_id)]);
    for (opening, create) in survivors.into_iter().skip(1) {
        answered.insert(create.path, answer(opening).await.unwrap().opened.durable_file_id);
    }
    for (opening, create) in victims {
        // Some of these have no answer.
        if let Ok(granted) = answer(opening).await {
            answered.insert(create.path, granted.opened.durable_file_id);
        }
    }
    cluster.leader().await.unwrap();
    let mut paths = BTreeSet::new();
    for open in opens(&cluster, (leader + 1) % cluster.len()).await {
        let open = open.description;
        assert!(paths.insert(open.path.clone()), "{} is open twice", open.path);
        if let Some(answered) = answered.remove(&open.path) {
            assert_eq!(answered, open.durable_file_id, "{}", open.path);
        }
    }
    assert!(answered.is_empty(), "granted but missing: {answered:?}");
}

// -------------------------------------------------------------------------------------- streams and restarts

/// Breaks `count` leases that need no acknowledgement, each with an event to their holder. Returns the
/// leases.
async fn break_leases(holder: &SmbServer, path: &str, count: usize) -> Vec<LeaseId> {
    let mut leases = Vec::new();
    for number in 0..count {
        let create = SimulatedClient::new().durable_create(&format!("{path}-{number}"), R);
        opened(holder, &create).await;
        let other = opened(holder, &SimulatedClient::new().create(&create.path)).await;
        holder.write(other, || {}, async {}).await.unwrap();
        leases.push(lease_of(&create));
    }
    leases
}

/// The next breaks of these leases, one for each, with their event numbers.
async fn next_breaks(notices: &mut Notices, of: &[LeaseId]) -> Vec<(u64, LeaseId)> {
    let mut found = Vec::new();
    within("all breaks", async {
        while found.len() < of.len() {
            if let Notice::Event(Some(sequence), EventKind::LeaseBreak { lease, .. }) =
                notices.next().await.unwrap()
                && of.contains(&lease)
            {
                found.push((sequence, lease));
            }
        }
    })
    .await;
    found
}

#[test]
async fn a_new_subscription_continues_after_the_last_event_and_gets_each_event_once() {
    let site = &Site::of_its_own().await;
    let [alpha, ..] = &site.servers;
    let mut notices = listen(alpha).await;
    let first = break_leases(alpha, "stream-before", 3).await;
    next_breaks(&mut notices, &first).await;
    let after = notices.after();
    drop(notices);

    let missed = break_leases(alpha, "stream-meanwhile", 5).await;

    let mut notices = alpha.watch(after).await.unwrap();
    let later = break_leases(alpha, "stream-after", 2).await;
    let all = [first, missed.clone(), later.clone()].concat();
    let found = next_breaks(&mut notices, &[missed.clone(), later.clone()].concat()).await;
    let order: Vec<_> = found.iter().map(|(_, lease)| *lease).collect();
    assert_eq!(order, [missed, later].concat(), "lost, twice, or out of order");
    assert!(found.is_sorted(), "{found:?}");

    // Another node sends the same events after the same number.
    let mut elsewhere = Notices::of_all(&site.cluster.sidecar(1), after).await.unwrap();
    let same = next_breaks(&mut elsewhere, &all[3..]).await;
    assert_eq!(same, found, "another node numbers the events differently");
}

#[test(Long)]
async fn two_thousand_creates_are_on_their_way_at_once() {
    const COUNT: usize = 2_000;
    let Site { servers: [_alpha, beta, _gamma], cluster: _cluster } = Site::with_long_leases().await;
    let machine = SimulatedClient::new();
    let creates = (0..COUNT).map(|number| machine.durable_create(&format!("flood-{number}"), RWH));
    let beta = &beta;
    let answers = creates.map(|create| async move { open(beta, &create).await.unwrap() });
    let answers = within("all are answered", join_all(answers)).await;
    let ids: BTreeSet<_> = answers.iter().map(|granted| granted.opened.durable_file_id).collect();
    assert_eq!(ids.len(), COUNT);
}

#[test(Long)]
async fn a_server_whose_sidecar_was_restarted_is_told_of_its_opens_and_breaks() {
    let Site { servers: [alpha, beta, _gamma], mut cluster } = Site::with_long_leases().await;
    let mut notices = listen(&alpha).await;
    let machine = SimulatedClient::new();
    let (quiet, wanted) = (machine.durable_create("quiet", RWH), machine.durable_create("wanted", RWH));
    let quiet = opened(&alpha, &quiet).await;
    let held = opened(&alpha, &wanted).await;

    cluster.kill_sidecar(0).unwrap();
    let waiting = opening(&beta, &SimulatedClient::new().create("wanted"));
    cluster.start_sidecar(0).unwrap();

    // The server gets the break as an event or as part of the present state.
    let to = heard(&mut notices, break_of(lease_of(&wanted))).await;
    alpha.ack_lease_break(lease_of(&wanted), to).await.unwrap();
    answer(waiting).await.unwrap();

    // A new subscription starts with the present state, which also contains the opens.
    let mut notices = alpha.watch(None).await.unwrap();
    let mut opens = BTreeSet::new();
    within("the present state", async {
        assert!(matches!(notices.next().await.unwrap(), Notice::Resync));
        loop {
            match notices.next().await.unwrap() {
                Notice::OpenNow(open) => assert!(opens.insert(open.description.durable_file_id)),
                Notice::Synced => return,
                other => panic!("{other:?}"),
            }
        }
    })
    .await;
    assert_eq!(opens, BTreeSet::from([quiet, held]));
    assert_eq!(alpha.owner().incarnation.0, 1, "it has registered as a new incarnation");
    alpha.close(quiet).await.unwrap();
}

#[test(Long)]
async fn a_server_whose_sidecar_stays_away_stops_and_its_opens_go_to_another_node() {
    let Site { servers: [alpha, beta, _gamma], mut cluster } = Site::of_its_own().await;
    let mut operator = Notices::of_all(&cluster.sidecar(1), None).await.unwrap();
    let machine = SimulatedClient::new();
    let create = machine.durable_create("abandoned", RWH);
    let held = opened(&alpha, &create).await;

    cluster.kill_sidecar(0).unwrap();
    let dead = alpha.owner();
    let stopped = async {
        alpha.stopped().await;
        time::Instant::now()
    };
    let found_dead = async {
        death_of(dead, &mut operator).await;
        time::Instant::now()
    };
    let (stopped, found_dead) = within("both", futures::future::join(stopped, found_dead)).await;

    assert!(stopped < found_dead, "it could still serve opens that others may reclaim");
    assert!(matches!(alpha.close(held).await, Err(SmbServerError::Stopped)));
    open(&beta, &machine.in_new_session().reconnect(&create, held)).await.unwrap();
}
