//! Renews this node's certificate before it expires.
//!
//! The CA is *online* if some node stores the CA's directory, including the CA's key, next to its own
//! certificates. That node signs the renewed certificates of the other nodes. No private key is ever sent. A
//! node can request only its own certificate, because the signing node takes the name for the certificate
//! from the authenticated connection.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use statedb::NodeId;
use tokio::time::sleep;
use tracing::info;

use crate::net::access::{CertificateName, Role};
use crate::net::audit;
use crate::net::pki::Authority;
use crate::net::tls::Tls;
use crate::net::transport::Transport;
use crate::os;
use crate::raft::PeerClient;

/// The pause between two checks is a tenth of the certificate's remaining lifetime, within these bounds.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Renews the certificate whenever that is due. Never returns.
pub async fn run(transport: Transport, here: NodeId, peers: PeerClient) {
    let Transport::Tls(tls) = &transport else { return std::future::pending().await };
    loop {
        sleep((tls.valid_for() / 10).clamp(PAUSE_MIN, PAUSE_MAX)).await;
        let failure = match tls.serial_to_renew() {
            Some(serial) => renew(&transport, tls, here, &peers, serial).await.err(),
            None => None,
        };
        tls.renewal_failure.set(failure.map(|error| format!("automatic renewal fails: {error:#}")));
    }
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
