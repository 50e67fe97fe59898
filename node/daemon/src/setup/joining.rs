//! Joins this machine to the cluster that issued a join token.
//!
//! A join can be interrupted at any point and then repeated. The machine stores its new private key before it
//! sends anything, so a later attempt sends the same request, and the server recognises it as a repetition.
//! The functions in this module block while they access files.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use cluster::config::Peer;
use pki::join::{self, fingerprints, sha256};
use pki::tls::{CA_FILE, CERTIFICATE_FILE, KEY_FILE, REVOKED_FILE, Tls};
use pki::tokens::ANONYMOUS;
use proto::join::{Applicant, Refusal, Request, Secret, Token};
use proto::pb::join::v1::{Grant, Node, Preview, Site};
use tokio::time::sleep;

use super::founding::{self, is_member};
use crate::config::Config;
use crate::files::{Readers, read, read_if_there, write};
use crate::node_file::{NodeFile, Role};

/// A join request is retried for up to `RETRY_FOR` while the cluster is forming or electing a leader.
/// `RETRY_INTERVAL` is the pause between two attempts.
const RETRY_FOR: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The result of a successful join. The machine's sidecar can now start.
#[derive(Debug)]
pub struct Joined {
    /// The configuration of the new node.
    pub config: Config,
    /// The properties of the cluster that this node's `smb.conf` has to match.
    pub site: Site,
    /// Whether this machine already had a configuration file, which was kept even though it differs from the
    /// file that the cluster sent.
    pub has_other_configuration: bool,
}

/// Whether a [`join`](fn@join) has begun here, and was not [finished](finish).
#[must_use]
pub fn is_unfinished(path: &Path) -> bool {
    pending_key(path).exists()
}

/// Notes that the node has started. After this, the join cannot be repeated.
///
/// # Errors
///
/// Fails if a file cannot be removed.
pub fn finish(path: &Path) -> anyhow::Result<()> {
    let key = pending_key(path);
    fs::remove_file(&key).with_context(|| format!("cannot remove {}", key.display()))
}

fn pending_key(path: &Path) -> PathBuf {
    path.with_file_name("join.key")
}

/// The key for which a token is [reserved](reserve). It becomes the pending key when the join begins.
fn reserved_key(path: &Path) -> PathBuf {
    path.with_file_name("reserved.key")
}

fn attempt(private_key: &str) -> Secret<32> {
    Secret(sha256(private_key.as_bytes()))
}

/// Returns the local IP address from which this machine would reach the cluster that issued the token. No
/// packet is sent.
///
/// # Errors
///
/// Fails if there is no route.
pub fn own_address(token: &Token) -> anyhow::Result<IpAddr> {
    let source = |server: SocketAddr| {
        let any =
            if server.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(server).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    let server = &token.address;
    let mut resolved = server.to_socket_addrs().with_context(|| format!("cannot resolve {server}"))?;
    resolved.find_map(source).with_context(|| format!("this machine has no route to {server}"))
}

/// Makes the token useless on other machines, as far as it admits only one. This machine can still join with
/// it, at any later attempt.
///
/// # Errors
///
/// Fails if the server does not match the token or refuses it.
pub async fn reserve(path: &Path, token: &Token) -> anyhow::Result<()> {
    if !is_unfinished(path) && !reserved_key(path).exists() {
        write(&reserved_key(path), pki::new_private_key()?, Readers::Owner)?;
    }
    preview(path, token, None).await.map(drop)
}

/// Asks the cluster what a new node has to match. The cluster tries to connect to `address`, if that is
/// given. Nothing is changed, and the token stays usable.
///
/// # Errors
///
/// Fails if the server does not match the token or refuses it.
pub async fn preview(path: &Path, token: &Token, address: Option<&str>) -> anyhow::Result<Preview> {
    let applicant =
        |address: &str| Applicant { name: "preview".into(), address: address.into(), public_key: [0; 65] };
    let key = read_if_there(&if is_unfinished(path) { pending_key(path) } else { reserved_key(path) })?;
    let request = Request {
        secret: token.secret,
        is_file_server: token.is_file_server,
        attempt: key.as_deref().map_or(ANONYMOUS, attempt),
        applicant: address.map(applicant),
        is_preview: true,
    };
    Ok(*send(token, &request).await?.preview.context("the response has no preview")?)
}

/// Returns the configuration that this machine would have after a join, except for its node's id and peers.
///
/// # Errors
///
/// Fails if a configuration cannot be parsed, or if this machine has files with which the node would not
/// work.
pub fn future_config(path: &Path, token: &Token, preview: &Preview) -> anyhow::Result<Config> {
    let offered = if preview.configuration.is_empty() { founding::SAMPLE } else { &preview.configuration };
    let mut config = Config::without_node(path, read_if_there(path)?.as_deref().unwrap_or(offered))?;
    if !token.is_file_server {
        config.samba = None;
    }
    if !is_member(path)? {
        founding::require_no_data(&config)?;
    }
    if !preview.configuration.is_empty() {
        require_name(&config, &preview.configuration)?;
    }
    if let Ok(key) = fs::read(config.key_file()) {
        ensure!(
            token.is_file_server && (preview.key_hash.is_empty() || key_hash(&key) == preview.key_hash),
            "{} is not for this node of this cluster: move it away, and repeat the command",
            config.key_file().display()
        );
    }
    Ok(config)
}

/// Identifies a key file by its first version, to which later versions are appended.
pub(super) fn key_hash(key: &[u8]) -> Vec<u8> {
    sha256(&key[..key.len().min(clusterd::Key::LEN)]).to_vec()
}

/// Checks that `config` names the same cluster as the configuration that the cluster has `offered`.
fn require_name(config: &Config, offered: &str) -> anyhow::Result<()> {
    let name = toml::from_str::<Config>(offered)?.cluster.name;
    ensure!(config.cluster.name == name, "set [cluster] name = {name:?} in {}", config.path.display());
    Ok(())
}

/// Joins the cluster with this name and address (`host:port`), and writes all of the node's files. A
/// `remote` node has storage of its own. An existing configuration at `path` is kept. The call can be
/// repeated safely until [`finish`] is called.
///
/// # Errors
///
/// Fails if the server does not match the token, if it refuses the join, or if the resulting files are
/// unusable.
pub async fn join(
    path: &Path,
    token: &Token,
    name: String,
    address: String,
    remote: bool,
) -> anyhow::Result<Joined> {
    if is_member(path)? {
        ensure!(is_unfinished(path), "this machine is a node already");
        require_own_cluster(&Config::load(path)?, token)?;
    } else if !is_unfinished(path) && reserved_key(path).exists() {
        fs::rename(reserved_key(path), pending_key(path))
            .with_context(|| format!("cannot create {}", pending_key(path).display()))?;
    } else if !is_unfinished(path) {
        write(&pending_key(path), pki::new_private_key()?, Readers::Owner)?;
    }
    let private_key = read(&pending_key(path))?;
    let public_key = pki::public_key(&private_key)
        .with_context(|| format!("{} is damaged: delete it", pending_key(path).display()))?;
    let mut grant = ask(token, &private_key, Some(Applicant { name, address, public_key })).await?;
    let welcome = grant.welcome.take().context("the response has no certificate")?;
    let node_file = NodeFile {
        id: welcome.node_id,
        role: Role::of(token.is_file_server),
        remote,
        cluster_id: Some(format!("{:016x}", welcome.cluster_id)),
        nodes: welcome
            .nodes
            .into_iter()
            .map(|Node { id, name, address }| Peer { id, name, address })
            .collect(),
        initial: None,
    };
    if !path.exists() {
        write(path, &welcome.configuration, Readers::All)?;
    }
    let text = read(path)?;
    let config = Config::parse(path, &text, Some(node_file.clone()))?;
    require_name(&config, &welcome.configuration)?;

    if token.is_file_server {
        store_key(&config, &grant)?;
    } else if config.key_file().exists() {
        bail!("a voter must not have {}: delete it, and repeat the command", config.key_file().display());
    }
    let tls = &config.node.tls;
    write(&tls.join(KEY_FILE), private_key, Readers::Owner)?;
    write(&tls.join(CERTIFICATE_FILE), welcome.certificate, Readers::All)?;
    write(&tls.join(CA_FILE), welcome.authority, Readers::All)?;
    write(&tls.join(REVOKED_FILE), welcome.revoked, Readers::All)?;
    Tls::load(tls).context("the new certificate is refused; check the clock of this machine")?;
    // Write `node.toml` last. The sidecar does not start without this file, so it never sees an incomplete
    // setup.
    node_file.save(path)?;
    let has_other_configuration = text != welcome.configuration;
    Ok(Joined { config, site: welcome.site.unwrap_or_default(), has_other_configuration })
}

/// Fetches the file servers' key for an existing member that lacks it. Returns whether a key was fetched.
///
/// # Errors
///
/// Fails if the token is for another cluster or another role, or if the cluster refuses it.
pub async fn fetch_missing_key(config: &Config, token: &Token) -> anyhow::Result<bool> {
    require_own_cluster(config, token)?;
    let role = config.role();
    let offered = Role::of(token.is_file_server);
    ensure!(role == offered, "this machine is a {role} of the cluster, and the token is for a {offered}");
    if role == Role::Voter || config.key_file().exists() {
        return Ok(false);
    }
    let grant = ask(token, &read(&config.node.tls.join(KEY_FILE))?, None).await?;
    store_key(config, &grant).map(|()| true)
}

fn require_own_cluster(config: &Config, token: &Token) -> anyhow::Result<()> {
    ensure!(
        fingerprints(&config.node.tls)?.contains(&token.fingerprint),
        "this machine is a node of another cluster than that of the token: first follow \"Remove a node\" in docs/operating/nodes.md"
    );
    Ok(())
}

async fn ask(token: &Token, private_key: &str, applicant: Option<Applicant>) -> anyhow::Result<Grant> {
    let request = Request {
        secret: token.secret,
        is_file_server: token.is_file_server,
        attempt: attempt(private_key),
        applicant,
        is_preview: false,
    };
    send(token, &request).await
}

async fn send(token: &Token, request: &Request) -> anyhow::Result<Grant> {
    let began_at = Instant::now();
    loop {
        match join::ask(token, &request.into()).await?.0 {
            Ok(grant) => return Ok(grant),
            Err(Refusal::Temporary(_)) if began_at.elapsed() < RETRY_FOR => sleep(RETRY_INTERVAL).await,
            // Strip control characters, because the text may come from an untrusted leader and is printed to
            // a terminal.
            Err(why) => {
                bail!("{} refuses: {}", token.address, why.to_string().replace(char::is_control, " "))
            }
        }
    }
}

fn store_key(config: &Config, grant: &Grant) -> anyhow::Result<()> {
    let path = config.key_file();
    // Never overwrite a different key, because old databases may still depend on it.
    ensure!(
        !path.exists() || grant.key.starts_with(&fs::read(&path)?),
        "{} is not the key of this cluster: move it away, and repeat the command",
        path.display()
    );
    write(&path, &grant.key, Readers::Owner)?;
    clusterd::Key::load(&path).map(drop)
}
