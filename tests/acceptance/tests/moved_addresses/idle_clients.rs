//! Clients that send nothing when they lose their server.
//!
//! These tests have a long version, which takes 21 minutes. In it, the clients are idle for ten minutes, like
//! a user who reads a document. Run it with `HOLDFAST_CLIENT_IDLE=600 cargo test --test acceptance
//! idle_clients -- --ignored`.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use harness::{
    machines::Machine,
    samba::SMB_PORT,
    workload::{ClientWithOpens, idle_time},
};
use statedb::{ClusterVersion, Open};
use tokio::join;

use crate::moved_addresses::{
    FaithfulClient, at_all_addresses, connect, public_addresses::node_with_address, share_at, started_by,
};
use crate::prelude::*;

/// The time limit for the client to notice that its address has moved. Without Holdfast, it notices nothing
/// within this time.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(8);

#[test(Samba, Networks, Ci)]
fn an_idle_client_has_its_handle_back_when_its_address_has_moved() {
    on_machines(4, lose_the_server_of_an_idle_client);
}

async fn lose_the_server_of_an_idle_client(machines: &[Arc<Machine>]) {
    // The fourth machine has no Holdfast.
    let nodes = &machines[..3];
    let stranger = &machines[3];
    let options = separate().on(nodes);
    let options = ClusterOptions { smbd: at_all_addresses(), ..options.with_time_for_sidecars() };
    let log = "info,steering::idle_clients=debug".to_owned();
    let mut cluster = Cluster::start(ClusterOptions { log, ..options }).await.unwrap();
    cluster.install(2, started_by(WITHOUT_RAW_PACKETS, cluster.site().dir())).await.unwrap();

    let address = Machine::free_address();
    nodes[0].add_address(address);
    let client = Client::new(cluster.credentials());
    let (session, share) = connect(&client, address, SHARE).await.unwrap();
    let open = share.create(CreateRequest::durable_v2_with_lease("document")).await.unwrap();
    cluster.wait_for_log(1, "received client list from peer").await.unwrap();
    let warns = |warning: &String| warning.starts_with("node 3") && warning.contains("CAP_NET_RAW");
    cluster.wait_until("a warning", 2, |status| status.warnings.iter().any(warns)).await.unwrap();

    nodes[0].unplug();
    cluster.kill(0).unwrap();
    // The control: a machine without Holdfast takes the address, and the client notices nothing.
    stranger.add_address(address);
    assert!(timeout(NOTICE_TIMEOUT, session.ended()).await.is_err(), "something else has told the client");
    stranger.remove_address(address);
    nodes[1].add_address(address);
    let noticed = timeout(NOTICE_TIMEOUT, session.ended()).await;
    assert!(noticed.is_ok(), "the client has noticed nothing:\n{}", cluster.sidecar_log(1));

    let (_session, share) = connect(&client, address, SHARE).await.unwrap();
    reclaim(&share, &open).await.unwrap();
    assert_eq!(cluster.metric(1, "holdfast_clients_told_to_reconnect_total").await, 1.0);
}

/// As behind a Kubernetes Service: the server's address dies with it, so nothing tells the client.
#[test(Samba, Networks, Ci)]
fn an_idle_client_keeps_its_handle_beyond_the_timeout_if_no_address_moves() {
    on_machines(3, async |machines| {
        let options = ClusterOptions { smbd: at_all_addresses(), ..separate().on(machines) };
        let mut cluster = Cluster::start(options.with_time_for_sidecars()).await.unwrap();
        cluster.wait_for_version(ClusterVersion::NEWEST).await.unwrap();
        let request =
            |name| CreateRequest::durable_v2_with_lease(name).durable_v2_for(Duration::from_secs(2));
        let (client, _session, share) = new_client(&cluster, 0).await;
        let open = share.create(request("document")).await.unwrap();
        machines[0].unplug();
        cluster.kill(0).unwrap();

        // The control has the same timeout, which begins later. Its client knows that it is disconnected.
        let (_, session, share) = new_client(&cluster, 1).await;
        let control = share.create(request("control")).await.unwrap();
        cluster.smbd(1).lose_client(&session).await.unwrap();
        let is_control = |open: &Open| &*open.description.path == "control";
        wait::until!(!cluster.opens(1).await.unwrap().iter().any(is_control), "the expiry of the control");
        assert!(control.is_durable());

        let (_session, share) = cluster.connect(&client, 1).await.unwrap();
        reclaim(&share, &open).await.unwrap();
    });
}

/// A command prefix that removes the right to send raw packets.
const WITHOUT_RAW_PACKETS: &str = "setpriv --bounding-set=-net_raw";

/// How long the clients stay idle unless `HOLDFAST_CLIENT_IDLE` sets another time. The clients also request
/// this duration as the timeout of their handles, so it has to be much longer than a reclaim takes.
const SHORT: Duration = Duration::from_secs(30);

/// The longest time for which Samba keeps a handle without a connection.
const KEPT_MAX: Duration = Duration::from_secs(300);

/// How many clients are idle.
const IDLE_CLIENTS: usize = 5;

/// The busy client has at least this many opens when it loses its server.
const OPENS_MIN: usize = 50;

/// The size of one WRITE, in bytes.
const BLOCK: u32 = 64 * 1024;
/// The number of WRITEs that fill the file. After that many, the client starts again at offset 0.
const BLOCKS: u64 = 16;

/// Three machines, one of which has the address of the service.
struct Site {
    cluster: Cluster,
    address: IpAddr,
    idle_for: Duration,
}

impl Site {
    async fn start(machines: &[Arc<Machine>], release: Release) -> Self {
        let address = Machine::free_address();
        let options = separate().on(machines);
        let public_addresses = format!("{{ address = \"{address}\" }}");
        let options = ClusterOptions { smbd: at_all_addresses(), public_addresses, release, ..options };
        let mut cluster = Cluster::start(options).await.unwrap();
        cluster.wait_for_version(ClusterVersion::NEWEST).await.unwrap();
        Self { cluster, address, idle_for: idle_time(SHORT) }
    }

    fn client(&self) -> Client {
        Client::new(self.cluster.credentials())
    }

    /// The node that has the address.
    async fn serving_node(&mut self) -> usize {
        // Query the last node, which these tests never drain or kill, because the address always moves to the
        // lowest-numbered remaining node.
        let last = self.cluster.len() - 1;
        node_with_address(&mut self.cluster, last, self.address, |node| node != last).await
    }

    /// Clients with an open document each, which have sent nothing for a while.
    async fn idle_clients(&mut self) -> Vec<FaithfulClient> {
        self.serving_node().await;
        let mut clients = Vec::new();
        for number in 0..IDLE_CLIENTS {
            let request = CreateRequest::durable_v2_with_lease(format!("document{number}"));
            let request = request.durable_v2_for(self.idle_for.min(KEPT_MAX));
            clients.push(FaithfulClient::new(self.client(), self.address, SHARE, request).await);
        }
        wait::let_pass("the idle time", self.idle_for).await;
        clients
    }

    /// Takes the server away while one client opens files and another one writes. Returns when both have all
    /// their handles back.
    async fn lose_server(&mut self, lose: impl AsyncFnOnce(&mut Cluster, usize)) {
        let node = self.serving_node().await;
        let server = SocketAddr::new(self.address, SMB_PORT);
        let share = share_at(self.address, SHARE);
        let request = CreateRequest::durable_v2_with_lease("log");
        let mut writer = FaithfulClient::new(self.client(), self.address, SHARE, request).await;
        let granted = AtomicUsize::new(0);
        let name = format!("node{node}");
        let working =
            ClientWithOpens::open_until_disconnected(self.client(), server, &share, &name, &granted);
        let losing = async {
            wait::until!(granted.load(Ordering::Relaxed) >= OPENS_MIN, "files are open");
            lose(&mut self.cluster, node).await;
        };
        let (worker, interrupted, ()) = join!(working, write_until_disconnected(&writer.open), losing);

        let worker = worker.unwrap();
        let reclaimed = worker.reclaim_all(server, &share).await.unwrap();
        assert!(reclaimed.failed.is_empty(), "of {}: {:#?}", worker.opens.len(), reclaimed.failed);
        writer.follow(&self.cluster).await;
        write(&writer.open, interrupted).await.unwrap();
        for number in interrupted.saturating_sub(BLOCKS - 1)..=interrupted {
            let read = writer.open.read(offset(number), BLOCK).await.unwrap();
            assert!(read == block(number), "write {number} of {interrupted} is lost");
        }
        writer.open.close().await.unwrap();
        eprintln!("the client that worked has {} handles back", reclaimed.reclaimed.len());
    }

    /// Waits until the cluster has no handles of the idle clients any more.
    async fn until_expired(&self) {
        let is_idle = |open: &Open| open.description.path.to_string().contains("document");
        let last = self.cluster.len() - 1;
        wait::until!(
            !self.cluster.opens(last).await.unwrap().iter().any(is_idle),
            "the expiry of the handles"
        );
    }
}

fn block(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(BLOCK as usize / size_of::<u64>())
}

fn offset(number: u64) -> u64 {
    number % BLOCKS * u64::from(BLOCK)
}

async fn write(open: &Opened, number: u64) -> Result<u32, SmbError> {
    open.write(offset(number), &block(number)).await
}

/// Writes without a pause. Returns the number of the write that was not answered.
async fn write_until_disconnected(open: &Opened) -> u64 {
    let mut number = 0;
    loop {
        match write(open, number).await {
            Ok(_) => number += 1,
            Err(SmbError::Disconnected { .. }) => return number,
            Err(error) => panic!("write {number}: {error}"),
        }
    }
}

/// Waits until the machine has answered all requests in flight, and then kills it. If a request were still
/// unanswered, its busy client could be left waiting for the response, with nothing to retransmit. That
/// client would then notice the death no sooner than an idle client.
fn kill(machines: &[Arc<Machine>], cluster: &mut Cluster, node: usize) {
    // The clients run on this thread, so they send no further request meanwhile.
    wait::blocking_let_pass("the idle time after which smbd reports its files", Duration::from_secs(2));
    machines[node].unplug();
    cluster.kill(node).unwrap();
}

#[test(Samba, Networks)]
fn idle_and_busy_clients_keep_their_handles_when_their_node_is_drained_and_when_it_dies() {
    on_machines(3, async |machines| {
        let mut site = Site::start(machines, Release::Current).await;
        let mut clients = site.idle_clients().await;
        site.lose_server(async |cluster, node| cluster.drain(node).await.unwrap()).await;
        for client in &mut clients {
            client.follow(&site.cluster).await;
        }
        wait::let_pass("the idle time", site.idle_for).await;
        site.lose_server(async |cluster, node| kill(machines, cluster, node)).await;
        for client in &mut clients {
            client.follow(&site.cluster).await;
        }
    });
}

/// This test is the control. Without tickle ACKs, only the busy clients notice that their server has died.
#[test(Samba, Networks, Manual)]
fn idle_clients_lose_their_handles_if_they_are_not_told_to_reconnect() {
    on_machines(3, async |machines| {
        let dir = tempfile::tempdir().unwrap();
        let release = started_by(WITHOUT_RAW_PACKETS, dir.path());
        let mut site = Site::start(machines, release).await;
        let clients = site.idle_clients().await;
        let address = site.address;
        site.lose_server(async |cluster, node| {
            kill(machines, cluster, node);
            // Without the right to send raw packets, the sidecars cannot announce the moved address either.
            // Make the clients' machine look up the new MAC address instead.
            Machine::look_anew_for(address);
        })
        .await;
        wait::let_pass("the timeout of the handles", site.idle_for).await;
        site.until_expired().await;

        for FaithfulClient { client, open, .. } in clients {
            let lost = open.read(0, 1).await.unwrap_err();
            assert!(matches!(lost, SmbError::Disconnected { .. }), "something else has told it: {lost}");
            let (_session, share) = connect(&client, address, SHARE).await.unwrap();
            assert_no_reclaim(&share, &open).await;
        }
    });
}
