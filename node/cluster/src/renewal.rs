//! Renews this node's certificate before it expires.
//!
//! The CA is *online* if some node stores the CA's directory, including the CA's key, next to its own
//! certificates. Usually each file server does. Such a node signs the renewed certificates of the other
//! nodes, for the keys that they already have. A node can request only its own certificate, because the
//! signing node takes the name for the certificate from the authenticated connection.
//!
//! A node whose certificate has expired, as at a site that was switched off, can make no such connection. It
//! asks on the port for [joining machines](pki::join) instead.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use pki::tls::{self, Tls};
use pki::{Authority, join};
use proto::pb::join::v1::Expired;
use statedb::NodeId;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::net::access::{CertificateName, Role};
use crate::net::audit;
use crate::net::transport::Transport;
use crate::os;
use crate::raft::{PeerClient, RaftNode};

/// The pause between two checks is a tenth of the certificate's remaining lifetime, within these bounds.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Renews the certificate whenever that is due. Never returns.
pub async fn run(transport: Transport, raft: Arc<RaftNode>) {
    let Transport::Tls(tls) = &transport else { return std::future::pending().await };
    loop {
        sleep((tls.valid_for() / 10).clamp(PAUSE_MIN, PAUSE_MAX)).await;
        let mut failure = match tls.serial_to_renew() {
            Some(serial) => renew(&transport, tls, raft.id(), raft.peer_client(), serial).await.err(),
            None => None,
        };
        if tls::expired(tls.dir()).is_some() {
            let members = raft.members();
            let peers = members.entries().filter(|node| node.id != raft.id().0).map(|node| node.address);
            let peers = Vec::from_iter(peers);
            let is_renewed = renew_if_expired(tls.dir(), &peers).await.is_ok();
            failure.take_if(|_| is_renewed);
        }
        let failure = failure.map(|error| format!("automatic renewal fails: {error:#}"));
        let before = std::mem::replace(&mut *tls.renewal_failure.lock(), failure.clone());
        if let Some(failure) = failure.filter(|failure| before.as_ref() != Some(failure)) {
            warn!("{failure}");
        }
    }
}

/// Replaces the node's certificate in `dir` if it has expired. Asks the CA on this machine, and then the
/// nodes at the addresses `peers`.
///
/// # Errors
///
/// Fails if the certificate has expired, and none of them renews it.
pub async fn renew_if_expired(dir: &Path, peers: &[String]) -> anyhow::Result<()> {
    let Some((name, serial)) = tls::expired(dir) else { return Ok(()) };
    let Some(node_id) = name.node() else { return Ok(()) };
    let authority = Authority::beside(dir);
    let own = authority.has_key().then(|| authority.extend_if_due(&name, &serial));
    let fingerprints = join::fingerprints(dir)?;
    let asked = FuturesUnordered::new();
    for peer in peers {
        for of_ca in &fingerprints {
            asked.push(join::renew(peer, *of_ca, Expired { node_id, serial: serial.clone() }));
        }
    }
    let mut results = futures::stream::iter(own).chain(asked);
    let mut failures = String::new();
    while let Some(result) = results.next().await {
        match result.and_then(|certificate| tls::replace(dir, &certificate)) {
            Ok(()) => {
                info!("renewed the expired certificate of this node");
                return Ok(());
            }
            Err(error) => failures += &format!("{error:#}; "),
        }
    }
    bail!(
        "the certificate in {} has expired, and is not renewed: {failures}start a file server, or run `holdfast pki renew`",
        dir.display()
    )
}

/// Asks for a renewed certificate: first this node itself, then each reachable peer. Installs the first
/// usable certificate that one of them signs.
async fn renew(
    transport: &Transport,
    tls: &Arc<Tls>,
    here: NodeId,
    peers: &PeerClient,
    serial: Vec<u8>,
) -> anyhow::Result<()> {
    let mut failures = Vec::new();
    for signer in [here].into_iter().chain(peers.reachable()) {
        let signed = if signer == here {
            sign(transport, here, serial.clone()).await
        } else {
            let signed = peers.renew_certificate(signer, serial.clone()).await;
            signed.map_err(|status| anyhow!("{}", status.message()))
        };
        match signed {
            Ok(Some(certificate)) => {
                let tls = Arc::clone(tls);
                let Err(error) = os::run_blocking(move || tls.install(&certificate)).await else {
                    info!(%signer, "renewed the certificate of this node");
                    return Ok(());
                };
                failures.push(format!("{error:#}"));
            }
            Ok(None) => {}
            Err(error) => failures.push(format!("node {signer} does not sign: {error:#}")),
        }
    }
    if failures.is_empty() {
        let authority = Authority::beside(tls.dir());
        bail!("no reachable node has the key of the certificate authority in {}", authority.dir().display());
    }
    bail!(failures.join("; "))
}

/// Extends the certificate of the authenticated node `owner`. Returns `None` if this node lacks the CA's key.
///
/// # Errors
///
/// Fails if the certificate is unknown or revoked, or the CA cannot be read.
pub async fn sign(transport: &Transport, owner: NodeId, serial: Vec<u8>) -> anyhow::Result<Option<String>> {
    const WHAT: &str = "the renewal of its certificate";

    let Transport::Tls(tls) = transport else { return Ok(None) };
    let authority = Authority::beside(tls.dir());
    let name = CertificateName { role: Role::Node, which: owner.0.to_string() };
    os::run_blocking(move || {
        let signed = authority.has_key().then(|| authority.extend(&name, &serial));
        match &signed {
            Some(Ok(_)) => audit::changing(&name, WHAT, "signed"),
            Some(Err(error)) => audit::refused(&name, WHAT, error),
            None => {}
        }
        signed.transpose()
    })
    .await
}
