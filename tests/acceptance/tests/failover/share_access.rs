//! Tests two rules for access to the files of a share. A node admits clients to a share only after it has
//! placed the share's orphans in its Samba databases. Two nodes never serve the same share at once.

use crate::prelude::*;

/// Another share.
const SECOND_SHARE: &str = "second";

/// A test set-up with two clients. `owner` is connected to node 0, and has read caching on two files. The
/// other client is going to change one of these files.
struct Cached {
    cluster: Cluster,
    owner: Client,
    session: Session,
    changed: Opened,
    unchanged: Opened,
    /// The other client's open of the file that is going to change.
    others: Opened,
}

impl Cached {
    async fn start() -> Self {
        let cluster = start_cluster().await;
        let (owner, session, share) = new_client(&cluster, 0).await;
        let (_, others) = cluster.connect(&Client::new(cluster.credentials()), 0).await.unwrap();
        let read = || Lease::request(LeaseState::READ_HANDLE);
        let cached = |path: &str| CreateRequest::new(path).with_lease(read()).durable_v2();
        let changed = share.create(cached("changed")).await.unwrap();
        let unchanged = share.create(cached("unchanged")).await.unwrap();
        others.create(CreateRequest::new("unchanged")).await.unwrap().close().await.unwrap();
        let others = others.create(CreateRequest::new("changed")).await.unwrap();
        Self { cluster, owner, session, changed, unchanged, others }
    }

    /// Stops the process that serves the client, so that it handles no messages.
    fn stop_process(&self) -> Pid {
        let process = self.cluster.smbd(0).child_of(self.session.client_address()).unwrap();
        let process = Pid::from_raw(process);
        kill(process, Signal::SIGSTOP).unwrap();
        process
    }

    /// Writes to the file as the second client. The write does not wait for the caching client to acknowledge
    /// its lease break.
    async fn change(&self) {
        self.others.write(0, b"news").await.unwrap();
        self.others.close().await.unwrap();
    }

    /// The client reconnects to a node. It can reclaim only the open of the unchanged file.
    async fn assert_only_unchanged_is_reclaimed(&self, node: usize) {
        let address = self.cluster.smb_address(node);
        let session = self.owner.reconnect(address, self.session.id()).await.unwrap();
        let share = session.tree_connect(&self.cluster.share(node)).await.unwrap();
        assert_no_reclaim(&share, &self.changed).await;
        reclaim(&share, &self.unchanged).await.unwrap();
    }
}

/// When a client writes, smbd sends a lease break to the processes of the caching clients, and does not wait.
/// If such a process dies before it forwards the break, its client's cache is stale.
#[test(Samba, Long)]
async fn an_open_whose_break_was_lost_with_the_process_cannot_be_reclaimed() {
    let cached = Cached::start().await;
    let process = cached.stop_process();
    cached.change().await;
    kill(process, Signal::SIGKILL).unwrap();
    cached.session.ended().await;
    cached.assert_only_unchanged_is_reclaimed(0).await;
}

/// Like the previous test, but the whole node dies before the break is forwarded.
#[test(Samba, Ci)]
async fn an_open_whose_break_was_lost_with_the_node_cannot_be_reclaimed() {
    let mut cached = Cached::start().await;
    cached.stop_process();
    cached.change().await;
    cached.cluster.kill(0).unwrap();
    cached.assert_only_unchanged_is_reclaimed(1).await;
}

/// Connects to a share, as soon as no other node serves it.
async fn enter_when_free(session: &Session, share: &str) -> Tree {
    wait::until!(session.tree_connect(share).await, "the move of {share}")
}

/// Starts a cluster with two shares. Its timeouts are long enough for a sidecar to be restarted, even on a
/// busy machine.
async fn cluster_with_two_shares(have_one_directory: bool) -> Cluster {
    let mut options = pair().with_time_for_sidecars();
    let smbd = &mut options.smbd;
    let shares = if have_one_directory { &mut smbd.more_shares } else { &mut smbd.shares_apart };
    shares.push(SECOND_SHARE.to_owned());
    Cluster::start(options).await.unwrap()
}

/// The UNC path of a node's second share.
fn second_share(cluster: &Cluster, node: usize) -> String {
    cluster.share(node).replace(SHARE, SECOND_SHARE)
}

/// Two shares have the same path, and each has one client. After a restart, the sidecar must still know which
/// client is connected to which share.
#[test(Samba, Long)]
async fn a_restarted_sidecar_knows_through_which_of_two_shares_a_file_is_opened() {
    let mut cluster = cluster_with_two_shares(true).await;
    let ways = [Cluster::share, second_share];
    let clients = ways.map(|_| Client::new(cluster.credentials()));
    let enter = async |cluster: &Cluster, way: usize, node: usize| {
        let session = clients[way].connect(cluster.smb_address(node)).await.unwrap();
        session.tree_connect(&ways[way](cluster, node)).await.unwrap()
    };
    let shares = [enter(&cluster, 0, 0).await, enter(&cluster, 1, 0).await];
    for share in &shares {
        // Use each tree connect before the restart. When a tree connect is first used, `smbd` stores its
        // record again. If that happened after the restart, the new sidecar would learn of the tree connect
        // from that write, and the test would prove nothing.
        share.create(CreateRequest::new("before")).await.unwrap().close().await.unwrap();
    }
    restart_sidecar(&mut cluster, 0);
    let mut opens = Vec::new();
    for (share, path) in shares.iter().zip(["one", "another"]) {
        opens.push(share.create(CreateRequest::durable_v2_with_lease(path)).await.unwrap());
    }

    let known = cluster.opens(0).await.unwrap();
    let mut known: Vec<_> = known.iter().map(|open| open.description.share.as_str()).collect();
    known.sort_unstable();
    assert_eq!(known, [SECOND_SHARE, SHARE]);

    cluster.kill(0).unwrap();
    let shares = [enter(&cluster, 0, 1).await, enter(&cluster, 1, 1).await];
    for (share, open) in shares.iter().zip(&opens) {
        let reclaimed = share.create(open.reconnect_request()).await.unwrap();
        assert_eq!(reclaimed.file_id().persistent, open.file_id().persistent);
    }
}

/// An idle client sends nothing to a restarted sidecar, but its share must still stay on this node. In
/// contrast, a share whose client disconnected while the sidecar was down must be free to move.
#[test(Samba, Long)]
async fn a_restarted_sidecar_knows_the_clients_of_a_share() {
    let mut cluster = cluster_with_two_shares(false).await;
    let (_, silent, _stays) = new_client(&cluster, 0).await;
    let leaving = Client::new(cluster.credentials()).connect(cluster.smb_address(0)).await.unwrap();
    leaving.tree_connect(&second_share(&cluster, 0)).await.unwrap();

    cluster.kill_sidecar(0).unwrap();
    cluster.smbd(0).kill_child(leaving.client_address()).await.unwrap();
    cluster.start_sidecar(0).unwrap();
    // A third client connects and disconnects. The share must not be released, although this is the only
    // client that the new sidecar has heard from.
    let passing = Client::new(cluster.credentials()).connect(cluster.smb_address(0)).await.unwrap();
    passing.tree_connect(&cluster.share(0)).await.unwrap().disconnect().await.unwrap();

    let elsewhere = Client::new(cluster.credentials()).connect(cluster.smb_address(1)).await.unwrap();
    assert_refused(elsewhere.tree_connect(&cluster.share(1)).await, NtStatus::SHARE_UNAVAILABLE);
    enter_when_free(&elsewhere, &second_share(&cluster, 1)).await;

    silent.drop_connection().await;
    enter_when_free(&elsewhere, &cluster.share(1)).await;
}
