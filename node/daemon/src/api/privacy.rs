//! Keeps information about user accounts away from nodes that only vote.
//!
//! File servers that keep their own user accounts (the "separate servers" topology) compare those accounts by
//! exchanging reports. In such an exchange, both sides prove that they have the file servers' key. A node
//! without the key is told only that the accounts differ. We also ignore any accounts in the report of such a
//! node. Otherwise it could report a guessed account, and learn whether the guess was right from whether a
//! difference is reported.

use cluster::authentication::Authenticator;
use health::Topic;
use health::facts::Difference;
use proto::pb::ops::v1::{Facts, Finding, NodeReport};
use proto::pb::raft::v1::ReportRequest;
use smb_service::checks::probes::is_about_accounts;
use statedb::NodeId;

use crate::parts::Parts;

const PURPOSE: &str = "the proof of a file server";

const ACCOUNTS_DIFFER: &str =
    "the users or passwords of the file servers differ: `holdfast status` on a file server names them";

/// The sender and the receiver of a message. A file server proves that it has the shared key by computing an
/// authentication tag over these two ids. Since TLS verifies who the sender is, no other node can replay that
/// proof.
#[derive(Clone, Copy)]
pub(crate) struct Route {
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
}

impl Route {
    fn bytes(self) -> Vec<u8> {
        [self.from.0, self.to.0].map(u64::to_le_bytes).concat()
    }

    pub(crate) fn proof(self, authenticator: &Authenticator) -> Vec<u8> {
        authenticator.tag(PURPOSE, &self.bytes())
    }

    pub(crate) fn is_from_file_server(self, authenticator: &Authenticator, proof: &[u8]) -> bool {
        authenticator.is_authentic(PURPOSE, &self.bytes(), proof)
    }
}

impl Parts {
    /// Returns this node's report, without the parts that the requesting node may not see. The caller must
    /// already have verified `request.envelope`, which names the requesting node.
    pub(crate) fn report_for(&self, request: &ReportRequest) -> NodeReport {
        let authenticator = self.smbd.replica.authenticator();
        let here = self.raft.id();
        let peer = NodeId(request.envelope.unwrap_or_default().from);
        let inbound = Route { from: peer, to: here };
        if inbound.is_from_file_server(authenticator, &request.key_proof) {
            let key_proof = Route { from: here, to: peer }.proof(authenticator);
            return NodeReport { key_proof, ..self.report(request.facts_version) };
        }
        // The peer lacks the file servers' key, so omit the user accounts from `facts`. The peer caches facts
        // by version, and must fetch the full facts once it has the key. So give the reduced facts their own
        // version, by inverting the bits of `facts_version`.
        let mut report = self.report(request.facts_version.map(|known| !known));
        report.facts_version = !report.facts_version;
        drop_accounts(&mut report.facts);
        let differences = self.reports.current().differences;
        let concerns_this_node = |Difference { finding, .. }: &Difference| {
            Topic::Users.is_of(finding) && finding.node_ids.contains(&here.0)
        };
        if differences.iter().any(concerns_this_node) {
            report.findings.push(Topic::Users.finding(ACCOUNTS_DIFFER));
        }
        report
    }

    /// Asks a peer for its report. Returns `None` if it does not respond in time.
    pub(crate) async fn report_of(&self, peer: NodeId) -> Option<NodeReport> {
        let authenticator = self.smbd.replica.authenticator();
        let here = self.raft.id();
        let proof = Route { from: here, to: peer }.proof(authenticator);
        let mut report =
            self.raft.peer_client().report_of(peer, self.reports.facts_version(peer), proof).await?;
        let inbound = Route { from: peer, to: here };
        if !inbound.is_from_file_server(authenticator, &std::mem::take(&mut report.key_proof)) {
            drop_accounts(&mut report.facts);
        }
        Some(report)
    }
}

fn drop_accounts(facts: &mut Vec<Facts>) {
    facts.retain(|kind| !is_about_accounts(&kind.what));
}

/// Copies a reported difference between nodes, replacing any details about user accounts with a generic
/// message. The copy is safe to show to a node that lacks the file servers' key.
pub(crate) fn without_accounts(difference: &Difference) -> Difference {
    let mut difference = difference.clone();
    if is_about_accounts(&difference.kind) {
        difference.finding = Finding { text: ACCOUNTS_DIFFER.to_owned(), ..difference.finding };
    }
    difference
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voter_cannot_use_the_proof_that_a_file_server_has_sent_to_it() {
        let authenticator = Authenticator::default();
        let [one, other, voter] = [1, 2, 3].map(NodeId);
        let sent = Route { from: one, to: voter };
        assert!(!sent.is_from_file_server(&authenticator, &sent.proof(&authenticator)), "without a key");
        authenticator.set_key(b"key");
        let proof = sent.proof(&authenticator);
        assert!(sent.is_from_file_server(&authenticator, &proof));
        for to in [one, other] {
            assert!(!Route { from: voter, to }.is_from_file_server(&authenticator, &proof));
        }
    }
}
