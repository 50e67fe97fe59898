//! Steps that many tests take.

use std::os::unix::fs::PermissionsExt;

use harness::net;

use crate::prelude::*;

/// Three nodes with separate `smbd`s.
pub(crate) fn separate() -> ClusterOptions {
    ClusterOptions::with_samba(PROGRAM, samba())
}

/// Starts [`separate`] nodes.
pub(crate) async fn start_cluster() -> Cluster {
    Cluster::start(separate()).await.unwrap()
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

/// Asserts that the server refuses a reclaim as it does for an unknown open.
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

/// Connects a client to a node, and reclaims these opens there. The connection lasts as long as the result.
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

/// Asserts that no opens that exclude each other were reported to the cluster.
pub(crate) async fn assert_no_contradiction(cluster: &Cluster, node: usize) {
    let status = cluster.status(node).await.unwrap();
    assert_eq!((status.contradictions, status.conflicts_refused), (0, 0), "{status:?}");
}

/// Whether one of the warnings contains this text.
pub(crate) fn warns_of(status: &StatusResponse, text: &str) -> bool {
    status.warnings.iter().any(|warning| warning.contains(text))
}

/// Sends a GET to a node, as a program on the same machine does. Returns the status and the body.
pub(crate) async fn http_get(cluster: &Cluster, node: usize, path: &str) -> (u16, String) {
    let address = cluster.http_address(node);
    net::http(address, "GET", path, &address.to_string()).await.unwrap()
}

/// Kills the sidecar of a node, and starts the next one without waiting for it.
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

/// Writes a program that runs this command of a shell.
pub(crate) fn write_program(path: &Path, command: &str) {
    fs::write(path, format!("#!/bin/sh\n{command}\n")).unwrap();
    set_mode(path, 0o755);
}

/// Gives a node a hook that runs this command of a shell. Returns the path of the hook.
pub(crate) fn write_hook(cluster: &Cluster, node: usize, name: &str, command: &str) -> PathBuf {
    let hook = cluster.hooks_dir(node).join(name);
    fs::create_dir_all(cluster.hooks_dir(node)).unwrap();
    write_program(&hook, command);
    hook
}

/// [`separate`] nodes with a further share, which has a directory of its own.
pub(crate) fn with_share_apart(name: &str) -> ClusterOptions {
    let mut options = separate();
    options.smbd.shares_apart.push(name.to_owned());
    options
}
