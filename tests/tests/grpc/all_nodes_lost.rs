//! All nodes are lost at the same moment, sidecars and SMB servers, and start again with their disks.

use std::time::Duration;

use harness::{
    cluster::{Cluster, ClusterOptions},
    simulated_client::{RH, RWH, SimulatedClient},
    smb_client::NtStatus,
    smb_server::{Granted, SmbServer, SmbServerError},
};
use statedb::{
    ByteRangeLock, Create, Dialect, DurableFileId, Lock, LockElement, LockKind, LockSequence, Millis,
    OpenedHow, Oplock, Outcome,
};
use tokio::time;

use crate::PROGRAM;

/// Time limit for every wait: far longer than anything here takes on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The range that the client locks.
const RANGE: ByteRangeLock = ByteRangeLock { offset: 0, length: 10, exclusive: true };
const SEQUENCE: LockSequence = LockSequence { index: 1, number: 5 };

struct Site {
    // Dropped first, so that no server outlives its sidecar.
    servers: Vec<SmbServer>,
    cluster: Cluster,
}

impl Site {
    async fn start() -> Self {
        let options = ClusterOptions::without_samba(PROGRAM);
        let cluster = Cluster::start(options).await.unwrap();
        let servers = attach_all(&cluster).await;
        Self { servers, cluster }
    }

    /// Kills all nodes, and starts them again after `outage`.
    async fn lose_all_nodes(&mut self, outage: Duration) {
        self.cluster.kill_all().unwrap();
        self.servers.clear();
        time::sleep(outage).await;
        self.cluster.start_all().await.unwrap();
        self.servers = attach_all(&self.cluster).await;
    }
}

/// Attaches new servers, which the cluster does not know yet.
async fn attach_all(cluster: &Cluster) -> Vec<SmbServer> {
    time::timeout(WAIT_TIMEOUT, cluster.attach_servers()).await.expect("they are attached in time").unwrap()
}

async fn open(server: &SmbServer, create: &Create) -> Result<Granted, SmbServerError> {
    let waits = || panic!("this CREATE has to wait: {create:?}");
    time::timeout(WAIT_TIMEOUT, server.create(create.clone(), waits))
        .await
        .expect("a CREATE is answered in time")
}

fn lock(open: DurableFileId) -> Lock {
    let elements =
        vec![LockElement { offset: RANGE.offset, length: RANGE.length, kind: LockKind::Exclusive }];
    Lock { open, elements, sequence: SEQUENCE, dialect: Dialect::Smb311, multichannel: false }
}

/// A client's open, with the CREATE that reclaims it.
struct Held {
    create: Create,
    granted: Granted,
}

impl Held {
    async fn open(server: &SmbServer, create: Create) -> Self {
        let granted = open(server, &create).await.unwrap();
        assert!(granted.opened.durable.is_some(), "{granted:?}");
        Self { create, granted }
    }

    fn id(&self) -> DurableFileId {
        self.granted.opened.durable_file_id
    }

    /// Reclaims it in a new session, and checks that it is unchanged.
    async fn reclaim(&self, server: &SmbServer, machine: &SimulatedClient) -> Granted {
        let again = open(server, &machine.reconnect(&self.create, self.id())).await.unwrap();
        assert_eq!((again.opened.durable_file_id, again.opened.how), (self.id(), OpenedHow::Reconnected));
        assert_eq!(again.opened.oplock, self.granted.opened.oplock);
        again
    }
}

#[test(Long)]
async fn persistent_opens_survive_the_loss_of_all_nodes_twice_with_lease_locks_and_create_guid() {
    let mut site = Site::start().await;
    let mut machine = SimulatedClient::continuously_available();
    let on_several_nodes = [RWH, RH, RWH].into_iter().enumerate();
    let mut opens = Vec::new();
    for (node, state) in on_several_nodes {
        let create = machine.persistent_create(&format!("file-{node}"), state);
        opens.push(Held::open(&site.servers[node], create).await);
    }
    // One persistent open without any caching, and one whose CREATE was not answered.
    let bare = Create { requested: Oplock::None, ..machine.persistent_create("bare", RWH) };
    opens.push(Held::open(&site.servers[0], bare).await);
    let unanswered = Held::open(&site.servers[1], machine.persistent_create("unanswered", RWH)).await;
    assert!(!site.servers[0].lock(lock(opens[0].id())).await.unwrap());

    for round in 1..=2 {
        site.lose_all_nodes(Duration::ZERO).await;

        // The client reconnects to another node each time.
        machine = machine.in_new_session();
        let server = &site.servers[round];
        for held in &opens {
            let again = held.reclaim(server, &machine).await;
            let known = again.open.expect("this server did not know the open");
            let locks = if held.id() == opens[0].id() { vec![RANGE] } else { Vec::new() };
            assert_eq!(known.byte_range_locks, locks, "{}", known.path);
        }
        assert!(server.lock(lock(opens[0].id())).await.unwrap(), "the lock was not recognised");
        let replayed = open(server, &machine.replay(&unanswered.create)).await.unwrap().opened;
        assert_eq!(replayed.durable_file_id, unanswered.id());
    }
}

/// More than a durable open promises: the log contains these opens, so they survive.
#[test(Long)]
async fn durable_opens_that_were_answered_survive_the_loss_of_all_nodes_and_others_do_not() {
    let mut site = Site::start().await;
    let machine = SimulatedClient::new();
    let server = &site.servers[0];
    let leased = Held::open(server, machine.durable_create("leased", RWH)).await;
    let batch = Create { requested: Oplock::Batch, ..machine.durable_create("batch", RWH) };
    let batch = Held::open(server, batch).await;
    server.lock(lock(batch.id())).await.unwrap();
    let plain = machine.create("plain");
    let not_durable = open(server, &plain).await.unwrap().opened.durable_file_id;

    site.lose_all_nodes(Duration::ZERO).await;

    let (machine, server) = (machine.in_new_session(), &site.servers[1]);
    leased.reclaim(server, &machine).await;
    let known = batch.reclaim(server, &machine).await.open.expect("this server did not know the open");
    assert_eq!(known.byte_range_locks, [RANGE]);
    match open(server, &machine.reconnect(&plain, not_durable)).await {
        Err(SmbServerError::Rejected { ntstatus, .. }) => {
            assert_eq!(NtStatus(ntstatus), NtStatus::OBJECT_NAME_NOT_FOUND);
        }
        other => panic!("{other:?}"),
    }
}

/// The timeout of an open does not run while there is no cluster.
#[test(Long)]
async fn an_outage_of_the_whole_cluster_does_not_count_against_the_timeout_of_an_open() {
    const TIMEOUT: Millis = Millis(5_000);
    const OUTAGE: Duration = Duration::from_millis(7_000);
    let mut site = Site::start().await;
    let machine = SimulatedClient::continuously_available();
    let with_short_timeout = |mut create: Create| {
        create.contexts.durable_request_v2.as_mut().expect("DH2Q").timeout = TIMEOUT;
        create
    };
    let server = &site.servers[0];
    let persistent =
        Held::open(server, with_short_timeout(machine.persistent_create("persistent", RWH))).await;
    let durable = Held::open(server, with_short_timeout(machine.durable_create("durable", RWH))).await;
    let ended = server.end_session(machine.session()).await.unwrap();
    let disconnected = vec![persistent.id(), durable.id()];
    assert_eq!(ended, Outcome::SessionEnded { disconnected, closed: Vec::new() });

    site.lose_all_nodes(OUTAGE).await;

    let (machine, server) = (machine.in_new_session(), &site.servers[2]);
    persistent.reclaim(server, &machine).await;
    durable.reclaim(server, &machine).await;
}
