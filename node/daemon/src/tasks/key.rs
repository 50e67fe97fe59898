//! Loads the file servers' key into this node's [`Authenticator`], and reports any problems with the key.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::authentication::Authenticator;
use health::{Check, Topic};
use proto::pb::ops::v1::Finding;
use statedb::{OpenDescription, State};
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::parts::Parts;

/// The pause between two scans for untagged opens is this value times the number of opens. This limits the
/// cost of scanning in a cluster with very many opens.
const SCAN_PAUSE_PER_OPEN: Duration = Duration::from_micros(100);

const HOW_TO_GET_KEY: &str = "run `holdfast token create file-server` on a file server that has the key, and `holdfast join` on each other one";

/// Creates this node's authenticator. A missing key does not keep the sidecar from starting and voting.
pub(crate) fn authenticator(config: &Config) -> Arc<Authenticator> {
    if config.samba.is_none() {
        return Arc::default();
    }
    let authenticator = Authenticator::of_file_server();
    // An error can be ignored here, because `KeyProbe` loads the key again and reports it.
    let _ = load(config, &authenticator);
    Arc::new(authenticator)
}

/// Loads the file servers' key into `authenticator`, which keeps its previous key if this fails.
fn load(config: &Config, authenticator: &Authenticator) -> anyhow::Result<()> {
    clusterd::Key::load(&config.key_file()).map(|key| authenticator.set_key(&key.secret_for_tags()))
}

/// Starts the periodic check of the file servers' key.
pub(super) fn watch(parts: &Arc<Parts>, stop: &CancellationToken) {
    let mut probe = KeyProbe { parts: Arc::clone(parts), last_scan: None };
    parts.smbd.observations.repeat(Check::Key, stop, move || probe.run().into());
}

struct KeyProbe {
    parts: Arc<Parts>,
    last_scan: Option<Scan>,
}

/// The result of a search for untagged opens.
struct Scan {
    expires_at: Instant,
    finding: Option<Finding>,
}

impl KeyProbe {
    fn authenticator(&self) -> &Authenticator {
        self.parts.smbd.replica.authenticator()
    }

    fn run(&mut self) -> Vec<Finding> {
        let loaded = load(&self.parts.config, self.authenticator());
        let mut findings = Vec::new();
        if let Err(error) = loaded {
            findings.push(Topic::Key.finding(format!("{error:#}")));
        } else if let Some(node) = self.file_server_without_this_key() {
            let text = format!(
                "it cannot take over the handles of node {node}, whose key is missing or differs: remove a wrong {}, then {HOW_TO_GET_KEY}",
                self.parts.config.key_file().display()
            );
            findings.push(Topic::Key.finding(text));
        } else {
            findings.extend(self.scan_opens());
        }
        findings.extend(self.authenticator().skipped().into_iter().map(|what| {
            let text = format!(
                "it has skipped {what} that is not authenticated: if all file servers have had the same key, another node has forged it; see docs/operating/security.md"
            );
            Topic::Forged.finding(text)
        }));
        findings
    }

    fn scan_opens(&mut self) -> Option<Finding> {
        if self.last_scan.as_ref().is_none_or(|scan| scan.expires_at <= Instant::now()) {
            let opens = self.parts.raft.read(State::copy_opens);
            let count = u32::try_from(self.parts.raft.read(State::opens_len)).unwrap_or(u32::MAX);
            self.last_scan = Some(Scan {
                finding: about_untagged(opens.iter().map(|open| &open.description)),
                expires_at: Instant::now() + SCAN_PAUSE_PER_OPEN * count,
            });
        }
        self.last_scan.as_ref()?.finding.clone()
    }

    fn file_server_without_this_key(&self) -> Option<u64> {
        let own = self.authenticator().key_id();
        let mut reports = self.parts.reports.current().of_nodes;
        reports.remove(&self.parts.raft.id());
        reports.retain(|_, received| received.report.has_samba && received.report.key_id != own);
        reports.keys().next().map(|node| node.0)
    }
}

/// Returns a finding if any open lacks its authentication tag, because this node would refuse to take that
/// open over. Such opens exist if a file server has served clients while its key was missing.
fn about_untagged<'a>(mut opens: impl Iterator<Item = &'a OpenDescription>) -> Option<Finding> {
    let text = "it cannot take over the handles that were opened while a file server lacked its key, because it accepts only authenticated records: let the clients close those files and open them again; see docs/operating/security.md";
    opens.any(lacks_tag).then(|| Topic::Key.finding(text))
}

/// Whether an open should have an authentication tag but has none. Only Samba's opens need a tag: an SMB
/// server that uses gRPC has no key, and Samba never takes over its opens.
fn lacks_tag(open: &OpenDescription) -> bool {
    open.tag.is_empty() && samba::OpenImage::has_known_format(&open.image)
}

#[cfg(test)]
mod tests {
    use statedb::fixtures::description;

    use super::*;

    #[test]
    fn an_open_that_is_refused_for_its_missing_tag_costs_protection() {
        let authenticator = Authenticator::of_file_server();
        authenticator.set_key(b"key");
        let untagged = OpenDescription { image: vec![4, 0].into(), tag: Vec::new(), ..description(1) };
        let tagged = OpenDescription { tag: vec![7; 32], ..untagged.clone() };
        let without_image = OpenDescription { image: Arc::default(), ..untagged.clone() };
        assert!(authenticator.verified(untagged.clone()).image.is_empty(), "no reclaim could succeed");

        let found = about_untagged([&tagged, &untagged].into_iter());
        assert!(found.is_some_and(|found| Topic::Key.is_of(&found)));
        let of_other_server = OpenDescription { image: b"{}".as_slice().into(), ..untagged.clone() };
        assert_eq!(about_untagged([&tagged, &without_image, &of_other_server].into_iter()), None);
    }
}
