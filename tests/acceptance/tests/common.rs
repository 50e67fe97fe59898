//! Helper functions that many tests share.

use std::{net::SocketAddr, os::unix::fs::PermissionsExt, sync::Arc, time::SystemTime};

use harness::{
    machines::{self, Machine},
    net,
    workload::{GrantedOpen, PlannedOpen},
};
use tokio::net::{TcpListener, TcpStream};

use crate::prelude::*;

/// Two file servers and a voter. Tests use this site unless they are about another one.
pub(crate) fn pair() -> ClusterOptions {
    ClusterOptions::pair(PROGRAM, samba())
}

/// Three separate servers, for tests that need a third file server or a Samba without `clusterd`.
pub(crate) fn separate() -> ClusterOptions {
    ClusterOptions::with_samba(PROGRAM, samba())
}

/// Three nodes with ctdbd.
pub(crate) fn with_ctdb() -> ClusterOptions {
    ClusterOptions::with_ctdb(PROGRAM, samba())
}

/// Three nodes with `clusterd`.
pub(crate) fn all_active() -> ClusterOptions {
    ClusterOptions::all_active(PROGRAM, samba())
}

/// Three sidecars without Samba.
pub(crate) fn without_samba() -> ClusterOptions {
    ClusterOptions::without_samba(PROGRAM)
}

/// Starts the [`pair`].
pub(crate) async fn start_cluster() -> Cluster {
    Cluster::start(pair()).await.unwrap()
}

/// Starts a single `smbd` without a sidecar.
pub(crate) async fn single_smbd(tools: SambaTools, options: SmbdOptions) -> (SambaSite, Smbd) {
    let site = SambaSite::new(tools).unwrap();
    let mut smbd = site.smbd("alone", options).unwrap();
    smbd.start().await.unwrap();
    (site, smbd)
}

/// Opens a file with an RWH lease, and asserts that the open is durable.
pub(crate) async fn open_durable(share: &Tree, path: &str) -> Opened {
    let open = share.create(CreateRequest::durable_v2_with_lease(path)).await.unwrap();
    assert!(open.is_durable(), "{path}");
    open
}

/// Tries to reclaim `open`, and asserts that the server refuses with the same status as for an unknown open.
pub(crate) async fn assert_no_reclaim(share: &Tree, open: &Opened) {
    let refusal = share.create(open.reconnect_request()).await.expect_err(open.path());
    assert_eq!(refusal.status(), Some(NtStatus::OBJECT_NAME_NOT_FOUND), "{}: {refusal}", open.path());
}

/// Connects a new client machine to the usual share of a node.
pub(crate) async fn new_client(cluster: &Cluster, node: usize) -> (Client, Session, Tree) {
    let client = Client::new(cluster.credentials());
    let (session, share) = cluster.connect(&client, node).await.unwrap();
    (client, session, share)
}

/// Connects a client to a node, and reclaims these opens there. The client stays connected until the returned
/// value is dropped.
pub(crate) async fn reclaim_at(
    cluster: &Cluster,
    client: &Client,
    node: usize,
    opens: impl IntoIterator<Item = &Opened>,
) -> Tree {
    let (_session, share) = cluster.connect(client, node).await.unwrap();
    for open in opens {
        reclaim(&share, open).await.unwrap_or_else(|lost| panic!("{}: {lost:?}", open.path()));
    }
    share
}

/// Connects a client to the share with this name at a node.
pub(crate) async fn connect_to_share(
    cluster: &Cluster,
    client: &Client,
    node: usize,
    share: &str,
) -> Result<Tree, SmbError> {
    let session = client.connect(cluster.smb_address(node)).await.unwrap();
    session.tree_connect(&cluster.smbd(node).share_called(share)).await
}

/// Connects a session to a share, as soon as `smbd` knows it.
pub(crate) async fn connect_when_known(
    session: &Session,
    smbd: &Smbd,
    share: &str,
) -> Result<Tree, SmbError> {
    let is_known = |answer: &Result<_, SmbError>| {
        answer.as_ref().err().is_none_or(|err| err.status() != Some(NtStatus::BAD_NETWORK_NAME))
    };
    let path = smbd.share_called(share);
    wait::until!(wait::is(session.tree_connect(&path).await, is_known), "smbd to know {share}")
}

/// Asserts that the server has refused a request with this status.
#[track_caller]
pub(crate) fn assert_refused<T>(result: Result<T, SmbError>, expected: NtStatus) {
    let Err(refusal) = result else { panic!("granted instead of {expected}") };
    assert_eq!(refusal.status(), Some(expected), "{refusal}");
}

/// Asserts that the cluster has never been told of two incompatible opens.
pub(crate) async fn assert_no_contradiction(cluster: &Cluster, node: usize) {
    let status = cluster.status(node).await.unwrap();
    assert_eq!((status.contradictions, status.conflicts_refused), (0, 0), "{status:?}");
}

/// Whether one of the warnings contains `text`.
pub(crate) fn warns_of(status: &StatusResponse, text: &str) -> bool {
    status.warnings.iter().any(|warning| warning.contains(text))
}

/// Sends a GET to a node, as a program on the same machine does. Returns the status and the body.
pub(crate) async fn http_get(cluster: &Cluster, node: usize, path: &str) -> (u16, String) {
    let address = cluster.http_address(node);
    net::http(address, "GET", path, &address.to_string()).await.unwrap()
}

/// Kills and restarts the sidecar of a node. Does not wait for the new sidecar to be ready.
pub(crate) fn restart_sidecar(cluster: &mut Cluster, node: usize) {
    cluster.kill_sidecar(node).unwrap();
    cluster.start_sidecar(node).unwrap();
}

pub(crate) fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

/// Creates a directory that every user may write, and returns its path.
pub(crate) fn make_dir(dir: &Path) -> PathBuf {
    fs::create_dir_all(dir).unwrap();
    set_mode(dir, 0o777);
    dir.to_owned()
}

/// Creates a file that every user may write.
pub(crate) fn make_file(file: &Path, contents: impl AsRef<[u8]>) {
    fs::write(file, contents).unwrap();
    set_mode(file, 0o666);
}

/// Replaces a text in a file, which must contain it.
#[track_caller]
pub(crate) fn replace_in(file: &Path, from: &str, to: &str) {
    let text = fs::read_to_string(file).unwrap();
    assert!(text.contains(from), "no {from:?} in {text}");
    fs::write(file, text.replace(from, to)).unwrap();
}

/// Writes an executable script that runs a shell command.
pub(crate) fn write_program(path: &Path, command: &str) {
    fs::write(path, format!("#!/bin/sh\n{command}\n")).unwrap();
    set_mode(path, 0o755);
}

/// Gives a node a hook that runs a shell command. Returns the path of the hook.
pub(crate) fn write_hook(cluster: &Cluster, node: usize, name: &str, command: &str) -> PathBuf {
    let hook = cluster.hooks_dir(node).join(name);
    fs::create_dir_all(cluster.hooks_dir(node)).unwrap();
    write_program(&hook, command);
    hook
}

/// Returns the options of the [`pair`], with an additional share that has its own directory.
pub(crate) fn with_share_apart(name: &str) -> ClusterOptions {
    let mut options = pair();
    options.smbd.shares_apart.push(name.to_owned());
    options
}

/// A client that is connected to the share.
pub(crate) struct ConnectedClient {
    pub(crate) client: Client,
    pub(crate) session: Session,
    pub(crate) share: Tree,
}

impl ConnectedClient {
    pub(crate) async fn connect(cluster: &Cluster, node: usize) -> Self {
        let (client, session, share) = new_client(cluster, node).await;
        Self { client, session, share }
    }

    /// Connects to `node` with a new session that replaces the old one. Retries if the connection breaks,
    /// which may happen while CTDB recovers.
    pub(crate) async fn reconnect(&mut self, cluster: &Cluster, node: usize) {
        let connect = async || {
            let session = self.client.reconnect(cluster.smb_address(node), self.session.id()).await?;
            let share = session.tree_connect(&cluster.share(node)).await?;
            Ok::<_, SmbError>((session, share))
        };
        // Retry only after a broken connection. An error status from the server fails the test.
        let is_answer =
            |answer: &Result<_, SmbError>| answer.as_ref().err().is_none_or(|err| err.status().is_some());
        (self.session, self.share) =
            wait::until!(wait::is(connect().await, is_answer), "node {node}").unwrap();
    }

    /// Opens a file with a lease.
    pub(crate) async fn open(&self, path: &str) -> Opened {
        self.share.create(CreateRequest::durable_v2_with_lease(path)).await.unwrap()
    }

    /// Opens one file for each kind of durable handle, and also takes locks and writes data.
    pub(crate) async fn open_all_kinds(&self, prefix: &str) -> Vec<GrantedOpen> {
        let request = |name: &str| CreateRequest::new(format!("{prefix}, {name}"));
        let leased = |name| request(name).with_lease(Lease::request(LeaseState::READ_WRITE_HANDLE));
        let batch = |name| request(name).with_oplock(OplockLevel::Batch);
        let mut opens = Vec::new();
        for (request, lock, write) in [
            (leased("lease v2").durable_v2(), true, Some(b"data".to_vec())),
            (batch("batch v2").durable_v2(), true, None),
            (leased("lease v1").durable_v1(), false, None),
            (batch("batch v1").durable_v1(), true, Some(b"more".to_vec())),
        ] {
            opens.push(PlannedOpen { request, lock, write }.open(&self.share).await.unwrap());
        }
        opens
    }

    pub(crate) async fn reclaim_all(&self, opens: &[GrantedOpen]) -> Vec<Opened> {
        let mut reclaimed = Vec::new();
        for open in opens {
            reclaimed.push(open.reclaim(&self.share).await.unwrap());
        }
        reclaimed
    }

    /// Reclaims an open, and checks that it is unchanged.
    pub(crate) async fn reclaim(&self, open: &Opened) -> Opened {
        reclaim(&self.share, open).await.unwrap()
    }
}

/// Returns a CREATE request that denies other opens all shared access to the file.
pub(crate) fn alone(path: &str) -> CreateRequest {
    CreateRequest { share_access: ShareAccess::NONE, ..CreateRequest::new(path) }
}

/// Returns a request that only reads attributes, and so breaks no lease. As a side effect, the node that
/// serves it gets a copy of the file's share-mode record.
pub(crate) fn stat(path: &str) -> CreateRequest {
    CreateRequest { desired_access: AccessMask::READ_ATTRIBUTES, ..CreateRequest::new(path) }
}

/// The metric that counts the connected opens with a durable-v2 handle.
pub(crate) const CONNECTED_OPENS: &str = "holdfast_opens{durability=\"durable-v2\",state=\"connected\"}";

pub(crate) async fn wait_for_metric(cluster: &Cluster, node: usize, series: &str, value: f64) {
    wait::until!(
        wait::is(cluster.metric(node, series).await, |current| *current == value),
        "{series} {value} at node {node}"
    );
}

/// Issues a certificate for a name such as `operator-x`, and returns its directory.
pub(crate) fn certificate(cluster: &Cluster, name: &str) -> PathBuf {
    let tomorrow = SystemTime::now() + Duration::from_secs(24 * 60 * 60);
    cluster.authority().issue(&name.parse().unwrap(), tomorrow).unwrap()
}

pub(crate) fn data_dir(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.config_file(node).with_file_name("data")
}

/// Starts a cluster whose data directories are on file systems of the given size.
pub(crate) async fn start_on_small_disks(options: ClusterOptions, mebibytes: u32) -> (Cluster, Vec<Storage>) {
    let mut cluster = Cluster::start(options).await.unwrap();
    if !cluster.has_holdfast() {
        return (cluster, Vec::new());
    }
    // An empty node never forms a cluster, so each one is rebuilt from the others in turn.
    let is_rebuilt = |status: &StatusResponse| status.has_quorum && !warns_of(status, "non-voting");
    let mut disks = Vec::new();
    for node in 0..cluster.len() {
        cluster.kill(node).unwrap();
        disks.push(Storage::mount_small(&data_dir(&cluster, node), mebibytes).unwrap());
        cluster.start_all().await.unwrap();
        cluster.wait_until("the rebuild", node, is_rebuilt).await.unwrap();
        cluster.wait_for_members().await.unwrap();
    }
    (cluster, disks)
}

/// Runs a test entirely on the calling thread, so that every task of the test is in that thread's namespaces.
pub(crate) fn on_this_thread(test: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test);
}

/// Runs a test in a network of its own.
pub(crate) fn in_network(test: impl Future<Output = ()>) {
    machines::enter_network().unwrap();
    on_this_thread(test);
}

/// Runs a test on `count` machines.
pub(crate) fn on_machines(count: u8, test: impl AsyncFnOnce(&[Arc<Machine>])) {
    on_this_thread(test(&Machine::connected(count)));
}

/// Starts a proxy that forwards each new connection to the next of `servers`. Returns the proxy's address.
pub(crate) async fn forward(
    at: SocketAddr,
    servers: impl Iterator<Item = SocketAddr> + Send + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind(at).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        for server in servers {
            let (mut client, _) = listener.accept().await.unwrap();
            tokio::spawn(async move {
                let mut server = TcpStream::connect(server).await?;
                client.set_nodelay(true).and(server.set_nodelay(true))?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    address
}
