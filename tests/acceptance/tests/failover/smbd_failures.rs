//! Tests the death or restart of a single `smbd` process, of all of `smbd`, and of a sidecar. One test also
//! runs hundreds of processes at once.

use std::collections::BTreeSet;

use cluster::config::TimingConfig;
use futures::{StreamExt, stream};
use harness::{
    process::{is_zombie, open_files},
    workload::{GrantedOpen, PlannedOpen, until_durable},
};
use statedb::Open;

use crate::prelude::*;

/// The `smbd` process that serves a session.
fn process_of(smbd: &Smbd, session: &Session) -> Pid {
    Pid::from_raw(smbd.child_of(session.client_address()).unwrap())
}

/// Whether a process runs this program.
fn runs(process: i32, program: &str) -> bool {
    std::fs::read_to_string(format!("/proc/{process}/comm")).is_ok_and(|name| name.trim() == program)
}

/// The `smbd` process that serves one client dies. The client reconnects to the same node before the death is
/// noticed, and reclaims all its durable opens. At the time of the death, the client also holds a non-durable
/// handle for one of these files.
#[test(Samba, Long)]
async fn the_client_of_a_process_that_dies_alone_has_its_opens_back_at_once() {
    let cluster = start_cluster().await;
    let owner = Client::new(cluster.credentials());
    let bystander = Client::new(cluster.credentials());
    let (other_session, other_share) = cluster.connect(&bystander, 0).await.unwrap();
    let others = other_share.create(CreateRequest::durable_v2_with_lease("others")).await.unwrap();

    let (mut session, mut share) = cluster.connect(&owner, 0).await.unwrap();
    let lease = Lease::request(LeaseState::READ_WRITE_HANDLE);
    let not_durable = CreateRequest::new("leased").with_lease(lease);
    let mut leased = share.create(not_durable.clone().durable_v2()).await.unwrap();
    let mut locked = share.create(CreateRequest::durable_v2_with_batch("locked")).await.unwrap();
    locked.lock(&[LockElement::exclusive(10, 5)]).await.unwrap();
    for _ in 0..5 {
        share.create(not_durable.clone()).await.unwrap();
        let before = process_of(cluster.smbd(0), &session);
        kill(before, Signal::SIGKILL).unwrap();
        session.ended().await;
        // Reconnect as a real client does, with a session that replaces the old one.
        session = owner.reconnect(cluster.smb_address(0), session.id()).await.unwrap();
        share = session.tree_connect(&cluster.share(0)).await.unwrap();
        assert_ne!(process_of(cluster.smbd(0), &session), before);
        leased = reclaim(&share, &leased).await.unwrap();
        locked = reclaim(&share, &locked).await.unwrap();
    }
    locked.lock(&[LockElement::unlock(10, 5)]).await.unwrap();
    leased.write(0, b"still mine").await.unwrap();

    // Other clients are not affected.
    others.write(0, b"mine too").await.unwrap();
    other_session.echo().await.unwrap();
    let status = cluster.status(0).await.unwrap();
    assert!(
        status.nodes[cluster.file_servers()].iter().all(|node| node.up && node.incarnation == 1),
        "{:?}",
        status.nodes
    );
}

/// A client loses its connection, and its `smbd` process marks the client's opens as disconnected, one after
/// another. The process dies part of the way through. The cluster has already committed the most recent of
/// these changes, but the process has not yet written that change to Samba's database.
#[test(Samba, Long)]
async fn a_process_that_dies_while_it_disconnects_opens_loses_none() {
    // Slow disks make each change take long enough for the process to be killed in the middle of one.
    let disks = Disks::slow(Duration::from_millis(30));
    let options = ClusterOptions { disks, ..pair() };
    let cluster = Cluster::start(options).await.unwrap();
    let (client, mut session, share) = new_client(&cluster, 0).await;
    let mut opens = Vec::new();
    for number in 0..8 {
        let request = CreateRequest::durable_v2_with_batch(format!("file{number}"));
        opens.push(share.create(request).await.unwrap());
    }
    for after_ms in (100..500).step_by(50) {
        let process = process_of(cluster.smbd(0), &session);
        session.drop_connection().await;
        wait::let_pass("a part of the slow disconnection", Duration::from_millis(after_ms)).await;
        // The process may have exited already.
        let _ = kill(process, Signal::SIGKILL);
        let share;
        (session, share) = cluster.connect(&client, 0).await.unwrap();
        for open in &mut opens {
            *open = reclaim(&share, open).await.unwrap();
        }
    }
}

/// Non-durable opens can have locks too. If their process dies while the node stays up, the leftover locks
/// must not keep the next client from getting an oplock.
#[test(Samba, Long)]
async fn the_locks_of_a_process_that_dies_alone_go_with_it() {
    let cluster = start_cluster().await;
    let [owner, other] = [(); 2].map(|()| Client::new(cluster.credentials()));
    let (_others, others_share) = cluster.connect(&other, 0).await.unwrap();
    // Repeat the test, because the kernel does not always release a dying process's resources in the same
    // order.
    for round in 0..5 {
        let path = format!("file {round}");
        let (session, share) = cluster.connect(&owner, 0).await.unwrap();
        let locked = share.create(CreateRequest::new(&*path)).await.unwrap();
        locked.lock(&[LockElement::exclusive(10, 5)]).await.unwrap();

        kill(process_of(cluster.smbd(0), &session), Signal::SIGKILL).unwrap();

        let open = until_durable(&others_share, &path).await.unwrap();
        open.lock(&[LockElement::exclusive(10, 5)]).await.unwrap();
    }
}

/// The control: without Holdfast, Samba keeps a durable open only if its process ends normally.
#[test(Samba, Long)]
async fn without_holdfast_the_opens_of_a_process_that_dies_alone_are_lost() {
    let (site, smbd) = single_smbd(samba(), SmbdOptions::default()).await;
    let client = Client::new(site.credentials());
    let (session, share) = smbd.connect(&client).await.unwrap();
    let open = open_durable(&share, "file").await;

    kill(process_of(&smbd, &session), Signal::SIGKILL).unwrap();
    session.ended().await;

    let session = client.reconnect(smbd.address(), session.id()).await.unwrap();
    let share = session.tree_connect(&smbd.share()).await.unwrap();
    assert_no_reclaim(&share, &open).await;
}

/// An administrator restarts `smbd`, which clears its databases. Its clients can still reclaim their opens,
/// there and at another node.
#[test(Samba, Long)]
async fn the_clients_of_an_smbd_that_is_restarted_have_their_opens_back() {
    let mut cluster = start_cluster().await;
    let (client, session, share) = new_client(&cluster, 0).await;
    let open = share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
    open.lock(&[LockElement::exclusive(10, 5)]).await.unwrap();

    cluster.restart_smbd(0).await.unwrap();
    session.ended().await;

    let (session, share) = cluster.connect(&client, 0).await.unwrap();
    let open = reclaim(&share, &open).await.unwrap();
    let status = cluster.status(0).await.unwrap();
    let restarted = status.nodes.iter().find(|node| node.node_id == node_id(0)).unwrap();
    assert!(restarted.up && restarted.incarnation == 2, "{status:?}");

    cluster.restart_smbd(0).await.unwrap();
    session.ended().await;

    let (_session, share) = cluster.connect(&client, 1).await.unwrap();
    let open = reclaim(&share, &open).await.unwrap();
    open.lock(&[LockElement::unlock(10, 5)]).await.unwrap();
}

/// The main process dies alone while one of its children hangs, here in an administrator's script. Clients
/// cannot connect to this node any more, so it must not keep the share from the others.
#[test(Samba, Long)]
async fn a_child_that_hangs_does_not_keep_up_a_service_whose_main_process_has_died() {
    let mut options = pair();
    let script = tempfile::NamedTempFile::new().unwrap();
    let preexec = format!("/bin/sh {}", script.path().display());
    options.smbd.share_options = vec![("root preexec".to_owned(), preexec)];
    let mut cluster = Cluster::start(options).await.unwrap();
    let (client, session, share) = new_client(&cluster, 0).await;
    let open = share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
    let stuck = Client::new(cluster.credentials()).connect(cluster.smb_address(0)).await.unwrap();
    let hanging = process_of(cluster.smbd(0), &stuck);
    std::fs::write(script.path(), "sleep 300").unwrap();
    let share_0 = cluster.share(0);
    let entering = tokio::spawn(async move { stuck.tree_connect(&share_0).await.map(drop) });
    wait::until!(cluster.smbd(0).processes().iter().any(|&process| runs(process, "sleep")), "the script");

    kill(Pid::from_raw(cluster.smbd(0).pid().unwrap()), Signal::SIGKILL).unwrap();
    session.ended().await;
    // The control: the child that hangs in the script has outlived the main process.
    kill(hanging, None).unwrap();
    assert!(!entering.is_finished());
    std::fs::write(script.path(), "").unwrap();

    let (_session, share) = wait::until!(cluster.connect(&client, 1).await, "the share");
    reclaim(&share, &open).await.unwrap();
    assert!(entering.await.unwrap().is_err());
    cluster.start_smbd(0).await.unwrap();
}

/// A client sends requests continuously. `smbd` must stop answering them when its service lease expires, and
/// no other node may grant the open before then.
#[test(Samba, Long)]
async fn after_the_sidecar_ends_smbd_serves_only_until_its_lease_expires() {
    // The service lease expires at most this long after the sidecar has died.
    let self_fence_after = Duration::from_millis(TimingConfig::default().self_fence_after_ms);
    let mut cluster = start_cluster().await;
    let (client, _session, share) = new_client(&cluster, 0).await;
    let open = share.create(CreateRequest::durable_v2_with_lease("file")).await.unwrap();
    let begun = Instant::now();
    let writer = open.clone();
    let (served, last_asked_at) = tokio::sync::watch::channel(begun);
    let writer = tokio::spawn(async move {
        let mut asked_at = Instant::now();
        while writer.write(0, b"mine").await.is_ok() && writer.read(0, 4).await.is_ok() {
            served.send_replace(std::mem::replace(&mut asked_at, Instant::now()));
        }
    });
    // The control: while the sidecar runs, the client is served for longer than one lease.
    wait::until!(*last_asked_at.borrow() > begun + self_fence_after, "service after the first lease");
    assert!(!writer.is_finished(), "not served for {:?}", begun.elapsed());

    cluster.kill_sidecar(0).unwrap();
    let dead_at = Instant::now();
    // The client gives up while `smbd` waits.
    timeout(wait::LIMIT, writer).await.expect("smbd serves without its sidecar").unwrap();

    let last_asked_at = *last_asked_at.borrow();
    let outlived = last_asked_at.saturating_duration_since(dead_at);
    assert!(outlived <= self_fence_after, "served for {outlived:?} without a lease");
    let (_session, share) = cluster.connect(&client, 1).await.unwrap();
    let status = cluster.status(1).await.unwrap();
    assert!(status.nodes.iter().any(|node| node.node_id == node_id(0) && !node.up), "{:?}", status.nodes);
    reclaim(&share, &open).await.unwrap();
}

/// Log rotation renames the log file, and SIGHUP makes `smbd` open a new one and reload its configuration.
/// Opens are not affected.
#[test(Samba, Long)]
async fn the_logs_of_smbd_may_be_rotated_and_its_configuration_be_read_again() {
    let mut cluster = start_cluster().await;
    let (client, session, share) = new_client(&cluster, 0).await;
    let before = share.create(CreateRequest::durable_v2_with_lease("before")).await.unwrap();
    let log = cluster.smbd(0).config_file().with_file_name("log");

    for process in [Pid::from_raw(cluster.smbd(0).pid().unwrap()), process_of(cluster.smbd(0), &session)] {
        std::fs::rename(&log, log.with_extension("old")).unwrap();
        kill(process, Signal::SIGHUP).unwrap();
        wait::until!(log.exists(), "a new log of process {process}");
    }

    before.write(0, b"still mine").await.unwrap();
    let after = open_durable(&share, "after").await;
    cluster.kill(0).unwrap();
    reclaim_at(&cluster, &client, 1, [&before, &after]).await;
}

/// One process serves a protected share and an unprotected one. Operations in the unprotected share do not
/// involve the sidecar, its opens are not replicated, and any node may serve it.
#[test(Samba, Long)]
async fn an_unprotected_share_is_left_alone_beside_a_protected_one() {
    const SCRATCH: &str = "scratch";
    /// A CREATE that takes this long is assumed to be waiting for the paused sidecar.
    const NOT_ANSWERED_WITHIN: Duration = Duration::from_millis(500);
    let mut options = pair();
    options.unprotected_shares = vec![SCRATCH.to_owned()];
    // The sidecar is paused for some seconds below, which must not make any node self-fence.
    options.timing = TimingConfig::following(22_000);
    let mut cluster = Cluster::start(options).await.unwrap();
    let (client, session, share) = new_client(&cluster, 0).await;
    let scratch = session.tree_connect(&cluster.smbd(0).share_called(SCRATCH)).await.unwrap();

    // Create the file with a non-durable handle first. If the durable handle created the file, `smbd` would
    // report the file's state to the sidecar a second later. The sidecar is paused by then, so `smbd` would
    // block.
    share.create(CreateRequest::new("kept")).await.unwrap().close().await.unwrap();
    let kept = share.create(CreateRequest::durable_v2_with_lease("kept")).await.unwrap();
    let left_alone = scratch.create(CreateRequest::durable_v2_with_lease("left alone")).await.unwrap();
    assert!(left_alone.is_durable(), "Samba itself keeps it");
    let known: Vec<u64> =
        cluster.opens(0).await.unwrap().iter().map(|open| open.description.durable_file_id.0).collect();
    assert_eq!(known, [kept.file_id().persistent]);

    // Pause the sidecar, so that the operations below would block if they sent it any request.
    cluster.pause_sidecar(0);
    for number in 0..50 {
        let lease = Lease::request(LeaseState::READ_WRITE_HANDLE);
        let request = CreateRequest::new(format!("file {number}")).with_lease(lease);
        let open = scratch.create(request).await.unwrap();
        open.write(0, b"nobody else's business").await.unwrap();
        open.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
        open.rename(&format!("renamed {number}"), false).await.unwrap();
        open.close().await.unwrap();
    }
    // The control: in the protected share, a client has to wait.
    let protected = share.clone();
    let mut waiting =
        tokio::spawn(async move { protected.create(CreateRequest::durable_v2_with_lease("kept too")).await });
    let answer = tokio::time::timeout(NOT_ANSWERED_WITHIN, &mut waiting).await;
    assert!(answer.is_err(), "granted without the sidecar: {answer:?}");
    cluster.resume_sidecar(0);
    let kept_too = waiting.await.unwrap().unwrap();

    let elsewhere = Client::new(cluster.credentials()).connect(cluster.smb_address(1)).await.unwrap();
    let scratch = elsewhere.tree_connect(&cluster.smbd(1).share_called(SCRATCH)).await;
    scratch.expect("every node serves it");

    cluster.kill_smbd(0).unwrap();
    let (session, share) = cluster.connect(&client, 1).await.unwrap();
    for open in [&kept, &kept_too] {
        reclaim(&share, open).await.unwrap();
    }
    let scratch = session.tree_connect(&cluster.smbd(1).share_called(SCRATCH)).await.unwrap();
    assert_no_reclaim(&scratch, &left_alone).await;
}

/// A client machine with a durable open.
struct ClientWithOpen {
    client: Client,
    session: Session,
    granted: GrantedOpen,
}

impl ClientWithOpen {
    async fn connect(cluster: &Cluster, user: Credentials, number: usize) -> Self {
        let client = Client::new(user);
        let (session, share) = cluster.connect(&client, 0).await.unwrap();
        let path = format!("file {number}");
        let write = Some(path.clone().into_bytes());
        let planned = PlannedOpen { request: CreateRequest::durable_v2_with_lease(path), lock: true, write };
        let granted = planned.open(&share).await.unwrap();
        assert!(granted.locked && granted.written.is_some());
        Self { client, session, granted }
    }

    fn id(&self) -> u64 {
        self.granted.open.file_id().persistent
    }
}

/// The resources that a node uses.
#[derive(Clone, Copy, Debug)]
struct Footprint {
    /// Processes of its `smbd` and its sidecar, including zombies.
    processes: usize,
    zombies: usize,
    /// Open file descriptors of the sidecar.
    sidecar_files: usize,
    /// Open file descriptors of the parent `smbd`, which all others inherit.
    smbd_files: usize,
}

impl Footprint {
    fn of(cluster: &Cluster, node: usize) -> Self {
        let smbd = cluster.smbd(node);
        let sidecar = cluster.sidecar_processes(node);
        let processes = [smbd.processes(), sidecar.clone()].concat();
        Self {
            processes: processes.len(),
            zombies: processes.into_iter().filter(|&pid| is_zombie(pid)).count(),
            sidecar_files: open_files(sidecar[0]),
            smbd_files: open_files(smbd.pid().unwrap()),
        }
    }

    /// Waits until the node uses no more resources than before, except for a few files and processes: the log
    /// gets new files, and `smbd` starts helpers when it first needs them.
    async fn until_as_before(self, cluster: &Cluster, node: usize) {
        const MORE: usize = 10;
        let is_as_before = |now: &Self| {
            now.zombies == 0
                && now.processes <= self.processes + MORE
                && now.sidecar_files <= self.sidecar_files + MORE
                && now.smbd_files <= self.smbd_files + MORE
        };
        wait::until!(wait::is(Self::of(cluster, node), is_as_before), "about {self:?}");
    }
}

/// Each client has its own process, which runs as the client's user. When the clients are gone, nothing but
/// their disconnected durable opens may remain.
#[test(Samba, Long)]
async fn hundreds_of_processes_of_several_users_leave_nothing_behind_but_their_opens() {
    const CLIENTS: usize = 240;
    const RETURNING: usize = 36;
    const AT_A_TIME: usize = 6;
    let options = ClusterOptions { users: 3, ..pair() };
    let mut cluster = Cluster::start(options).await.unwrap();
    let users: Vec<Credentials> = cluster.site().users().collect();
    let alone = Footprint::of(&cluster, 0);

    let connect =
        |number: usize| ClientWithOpen::connect(&cluster, users[number % users.len()].clone(), number);
    let clients: Vec<ClientWithOpen> =
        stream::iter(0..CLIENTS).map(connect).buffered(AT_A_TIME).collect().await;
    // The total would not do, because `alone` may have counted the process of a rehearsal.
    let server = |client: &ClientWithOpen| process_of(cluster.smbd(0), &client.session);
    assert_eq!(BTreeSet::from_iter(clients.iter().map(server)).len(), CLIENTS, "a process each");
    let opens = cluster.opens(0).await.unwrap();
    let owners: BTreeSet<_> = opens.iter().map(|open| &open.description.durable_owner).collect();
    assert_eq!((opens.len(), owners.len()), (CLIENTS, users.len()));

    // Half of the clients close their opens. The others lose their connections.
    let (closing, away) = clients.split_at(CLIENTS / 2);
    stream::iter(closing)
        .for_each_concurrent(AT_A_TIME, async |client| {
            client.granted.open.close().await.unwrap();
            client.session.drop_connection().await;
        })
        .await;
    stream::iter(away).for_each_concurrent(AT_A_TIME, |client| client.session.drop_connection()).await;
    alone.until_as_before(&cluster, 0).await;
    let left: BTreeSet<(u64, bool)> = away.iter().map(|client| (client.id(), true)).collect();
    let of = |open: &Open| (open.description.durable_file_id.0, open.deadline().is_some());
    let known = async || cluster.opens(0).await.unwrap().iter().map(of).collect::<BTreeSet<_>>();
    wait::until!(wait::is(known().await, |known| *known == left), "only the disconnected opens");

    cluster.kill(0).unwrap();
    let alone = Footprint::of(&cluster, 1);
    let returned: Vec<Session> = stream::iter(&away[..RETURNING])
        .map(async |client| {
            let (session, share) = cluster.connect(&client.client, 1).await.unwrap();
            client.granted.reclaim(&share).await.unwrap();
            session
        })
        .buffered(AT_A_TIME)
        .collect()
        .await;
    stream::iter(&returned).for_each_concurrent(AT_A_TIME, Session::drop_connection).await;
    alone.until_as_before(&cluster, 1).await;
    assert_eq!(cluster.opens(1).await.unwrap().len(), away.len());
}

/// If a client disconnects while its open has byte-range locks but no write caching, newer Samba versions
/// close that open, as Windows does. On every Samba version, a crash of the process or of the node must have
/// the same effect on such an open as a clean disconnect.
#[test(EverySamba, Long)]
async fn locks_without_write_caching_fare_after_a_death_as_after_a_clean_loss() {
    #[derive(Clone, Copy, Debug)]
    enum Loss {
        Clean,
        OfProcess,
        OfNode,
    }

    let tools = samba();
    let version = tools.version().expect("smbd says its version");
    let is_kept = tools.release() < (20, 6);
    let mut cluster = Cluster::start(ClusterOptions::pair(PROGRAM, tools)).await.unwrap();
    let client = Client::new(cluster.credentials());
    for loss in [Loss::Clean, Loss::OfProcess, Loss::OfNode] {
        let (session, share) = cluster.connect(&client, 0).await.unwrap();
        let lease = Lease::request(LeaseState::READ_HANDLE);
        let request = CreateRequest::new(format!("{loss:?}")).with_lease(lease).durable_v2();
        let open = share.create(request).await.unwrap();
        assert!(open.is_durable(), "Samba {version}");
        open.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();

        let node = match loss {
            Loss::Clean => {
                session.drop_connection().await;
                0
            }
            Loss::OfProcess => {
                kill(process_of(cluster.smbd(0), &session), Signal::SIGKILL).unwrap();
                0
            }
            Loss::OfNode => {
                cluster.kill(0).unwrap();
                1
            }
        };
        session.ended().await;

        let (_session, share) = cluster.connect(&client, node).await.unwrap();
        let refused = share.create(open.reconnect_request()).await.err().and_then(|error| error.status());
        let expected = (!is_kept).then_some(NtStatus::OBJECT_NAME_NOT_FOUND);
        assert_eq!(refused, expected, "Samba {version}, {loss:?}");
        // The closed open must not conflict with new ones.
        if !is_kept {
            let open = until_durable(&share, &format!("{loss:?}")).await.unwrap();
            open.lock(&[LockElement::exclusive(0, 1)]).await.unwrap();
        }
    }
}
