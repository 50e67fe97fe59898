//! Keeps a copy of the certificate authority on each file server, so that any of them can admit a node and
//! renew certificates. Both ends of a transfer prove that they are file servers, so a voter can neither get
//! the authority nor add to its records.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use health::{Check, Topic};
use pki::Authority;
use proto::pb::raft::v1::CopyAuthorityResponse;
use statedb::NodeId;
use support::os;
use tokio::time::sleep;

use crate::api::privacy::Route;
use crate::parts::Parts;

/// Merges the copies of the other file servers into this one's. Never returns.
pub(crate) async fn run(parts: Arc<Parts>) {
    if parts.config.samba.is_none() || parts.config.node.plain_text {
        return std::future::pending().await;
    }
    parts.smbd.observations.expect(Check::Authority, Instant::now());
    loop {
        let mut copies = Vec::new();
        for peer in parts.raft.peer_client().reachable() {
            copies.extend(parts.authority_of(peer).await);
        }
        let is_alone = !copies.is_empty() && copies.iter().all(BTreeMap::is_empty);
        let authority = Authority::beside(&parts.config.node.tls);
        let found = os::run_blocking(move || {
            let dir = authority.dir().display();
            // One copy that cannot be merged must not keep the others out.
            let results = Vec::from_iter(copies.iter().map(|files| authority.merge(files)));
            match results.into_iter().collect::<anyhow::Result<()>>() {
                Err(error) => Some(Topic::Certificate.finding(format!(
                    "its copy of the certificate authority in {dir} is not kept current: {error:#}"
                ))),
                Ok(()) => (is_alone && authority.has_key()).then(|| {
                    let text =
                        format!("no other file server has the certificate authority in {dir}: keep a backup");
                    Topic::Advice.finding(text)
                }),
            }
        });
        parts.smbd.observations.set(Check::Authority, found.await);
        sleep(Check::Authority.interval()).await;
    }
}

impl Parts {
    /// The files of a peer's authority. Returns `None` unless it responds, and is a file server.
    async fn authority_of(&self, peer: NodeId) -> Option<BTreeMap<String, String>> {
        let (authenticator, here) = (self.smbd.replica.authenticator(), self.raft.id());
        let proof = Route { from: here, to: peer }.proof(authenticator);
        let CopyAuthorityResponse { files, key_proof } =
            self.raft.peer_client().copy_authority(peer, proof).await?;
        let is_trusted = Route { from: peer, to: here }.is_from_file_server(authenticator, &key_proof);
        is_trusted.then(|| files.into_iter().collect())
    }

    /// Responds to a `CopyAuthority` request of `peer`.
    pub(crate) async fn authority_for(&self, peer: NodeId, proof: &[u8]) -> CopyAuthorityResponse {
        let (authenticator, here) = (self.smbd.replica.authenticator(), self.raft.id());
        // Without TLS, nobody has verified who the peer is.
        if self.config.node.plain_text
            || !(Route { from: peer, to: here }).is_from_file_server(authenticator, proof)
        {
            return CopyAuthorityResponse::default();
        }
        let authority = Authority::beside(&self.config.node.tls);
        let files = os::run_blocking(move || authority.shared_files()).await.unwrap_or_default();
        let key_proof = Route { from: here, to: peer }.proof(authenticator);
        CopyAuthorityResponse { files: files.into_iter().collect(), key_proof }
    }
}
