//! Loads the file servers' key into this node's [`Authenticator`], and reports any problems with the key.
//!
//! A cluster that was upgraded from release 0.2.0 has records without authentication tags, and may have no
//! key. Each file server starts to require tags as soon as it can do so without losing a handle. It remembers
//! that decision in a local marker file. A cluster-wide setting would not be safe for this, because an
//! untrusted node that only votes could change the setting.

use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use cluster::authentication::Authenticator;
use proto::pb::ops::v1::{Cost, Finding};
use statedb::{ClusterVersion, OpenDescription, State};
use support::health_warning::{Topic, finding};
use support::survey::Found;
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::parts::Parts;
use crate::config::Config;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Before this node starts to require authentication tags, all records in the replicated state must have had
/// tags for this long. We wait because an untagged record may have been proposed but not yet committed.
const SETTLE_TIME: Duration = Duration::from_secs(10);

/// The pause between two scans for untagged opens is this value times the number of opens. This limits the
/// cost of scanning in a cluster with very many opens.
const SCAN_PAUSE_PER_OPEN: Duration = Duration::from_micros(100);

const HOW_TO_GET_KEY: &str = "run `holdfast token create file-server` on the machine with the certificate authority, and `holdfast join` on each other file server";

/// Creates this node's authenticator. A missing key does not keep the sidecar from starting and voting.
pub(crate) fn authenticator(config: &Config) -> Arc<Authenticator> {
    let authenticator = Arc::<Authenticator>::default();
    if config.samba.is_some() {
        // An error can be ignored here, because `KeyProbe` loads the key again and reports it.
        let _ = load(config, &authenticator);
    }
    authenticator
}

/// Loads the file servers' key into `authenticator`. If the marker file `key_required_file` exists, this also
/// makes `authenticator` require authentication tags. If the key cannot be read, `authenticator` keeps its
/// previous key.
fn load(config: &Config, authenticator: &Authenticator) -> anyhow::Result<()> {
    let key =
        clusterd::Key::load(&config.key_file()).map(|key| authenticator.set_key(&key.secret_for_tags()));
    if config.key_required_file().exists() {
        authenticator.require();
    }
    key
}

/// Starts the periodic check of the file servers' key. Does nothing on a node without Samba.
pub(crate) fn watch(parts: &Arc<Parts>, stop: &CancellationToken) {
    if parts.config.samba.is_some() {
        let mut probe = KeyProbe { parts: Arc::clone(parts), ready_since: None, last_scan: None };
        let run = move || Found { findings: probe.run(), ..Found::default() };
        parts.smbd.survey.start(Topic::Key, CHECK_INTERVAL, stop, run);
    }
}

struct KeyProbe {
    parts: Arc<Parts>,
    /// The time since which it has been safe to require authentication tags, or `None` if it is not safe yet.
    ready_since: Option<Instant>,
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
        if !self.authenticator().is_required() {
            return Vec::from_iter(self.continue_upgrade());
        }
        let mut findings = Vec::new();
        if let Err(error) = loaded {
            findings.push(finding(Cost::Protection, format!("{error:#}")));
        } else if let Some(node) = self.file_server_without_this_key() {
            let text = format!(
                "it cannot take over the handles of node {node}, whose key is missing or differs: remove a wrong {}, then {HOW_TO_GET_KEY}",
                self.parts.config.key_file().display()
            );
            findings.push(finding(Cost::Protection, text));
        } else {
            findings.extend(self.scan_opens());
        }
        findings.extend(self.authenticator().skipped().into_iter().map(|what| {
            let text = format!(
                "it has skipped {what} that is not authenticated: if all file servers have had the same key, another node has forged it; see docs/operating/security.md"
            );
            finding(Cost::Attention, text)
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

    /// Starts to require authentication tags if that is now safe. Otherwise returns a finding that names the
    /// obstacle.
    fn continue_upgrade(&mut self) -> Option<Finding> {
        let obstacle = match self.obstacle() {
            Some(obstacle) => {
                self.ready_since = None;
                obstacle
            }
            None if self.ready_since.get_or_insert_with(Instant::now).elapsed() < SETTLE_TIME => {
                "that ends in a few seconds".to_owned()
            }
            None => format!("{:#}", self.require().err()?),
        };
        // The risk is that a node that only votes forges records. Warn even if the cluster appears to have no
        // such node, because a malicious one could pretend to be a file server.
        Some(finding(
            Cost::Attention,
            format!("it still accepts records that a voter could have forged: {obstacle}"),
        ))
    }

    /// Returns the reason why requiring authentication tags now could lose handles, or `None` if it is safe.
    fn obstacle(&self) -> Option<String> {
        let Parts { raft, reports, .. } = &*self.parts;
        if raft.timeouts().version() < ClusterVersion::REMEDIATION {
            return Some("upgrade all nodes".to_owned());
        }
        if self.authenticator().key_id().is_none() || self.file_server_without_this_key().is_some() {
            return Some(format!("the file servers need a common key; {HOW_TO_GET_KEY}"));
        }
        if reports.current().of_nodes.len() < raft.members().regular().len() || !raft.liveness().has_quorum()
        {
            return Some("that ends when all nodes are reachable".to_owned());
        }
        let has_old_records = raft.read(has_untagged_records)
            || raft.read(State::copy_opens).iter().any(|open| lacks_tag(&open.description));
        has_old_records.then(|| {
            "that ends when the handles that are older than the key are closed or reclaimed; to hurry, drain each file server once".to_owned()
        })
    }

    fn require(&self) -> anyhow::Result<()> {
        let path = self.parts.config.key_required_file();
        File::create(&path).and_then(|file| file.sync_all()).with_context(|| {
            format!("create the empty file {}, because the sidecar cannot", path.display())
        })?;
        self.authenticator().require();
        info!("from now on, this node acts only on records that a file server has authenticated");
        Ok(())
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
/// open over. Such opens exist if an administrator has created the marker file by hand, which makes this node
/// require tags before all opens have one.
fn about_untagged<'a>(mut opens: impl Iterator<Item = &'a OpenDescription>) -> Option<Finding> {
    let text = "it cannot take over the handles that are older than the file servers' key, because it accepts only authenticated records: let the clients close those files and open them again; see docs/operating/security.md";
    opens.any(lacks_tag).then(|| finding(Cost::Protection, text))
}

/// Whether an open should have an authentication tag but has none. Only Samba's opens need a tag: an SMB
/// server that uses gRPC has no key, and Samba never takes over its opens.
fn lacks_tag(open: &OpenDescription) -> bool {
    open.tag.is_empty() && samba::OpenImage::has_known_format(&open.image)
}

/// Whether any record in `state`, apart from the opens, lacks its authentication tag. The opens are checked
/// separately, because there may be too many to scan while the state is locked.
fn has_untagged_records(state: &State) -> bool {
    // Check the tags of a node's `FenceTarget` only if that node may still write to the storage. The untagged
    // records of a removed node stay in the state forever, and must not block the upgrade. Skipping a node
    // that returns later is safe, because it replaces its records before it serves clients.
    let may_write = |client: &statedb::StorageClient| {
        client.state == statedb::StorageState::Attached || client.awaits_fence()
    };
    let would_fence_fail = |target: &statedb::FenceTarget| {
        // A CephFS session can have both an old untagged record and a new tagged one. It can be fenced as
        // long as one of its records is tagged, so group the records by session id.
        let sessions = Vec::from_iter(&target.sessions);
        let mut by_id = sessions.chunk_by(|one, next| one.id == next.id);
        target.machine.as_ref().is_none_or(|machine| machine.tag.is_empty())
            || by_id.any(|records| records.iter().all(|session| session.tag.is_empty()))
    };
    state.nodes().any(|(id, node)| {
        node.storage.as_ref().is_some_and(may_write) && state.fence_target(id).is_none_or(would_fence_fail)
    }) || state.deletes_pending().any(|(_, pending)| pending.tag.is_empty())
        || state.address_list().is_some_and(|list| list.tag.is_empty())
}

#[cfg(test)]
mod tests {
    use statedb::fixtures::description;

    use super::*;

    #[test]
    fn an_open_that_is_refused_for_its_missing_tag_costs_protection() {
        let authenticator = Authenticator::default();
        authenticator.set_key(b"key");
        authenticator.require();
        let untagged = OpenDescription { image: vec![3, 0].into(), tag: Vec::new(), ..description(1) };
        let tagged = OpenDescription { tag: vec![7; 32], ..untagged.clone() };
        let without_image = OpenDescription { image: Arc::default(), ..untagged.clone() };
        assert!(authenticator.verified(untagged.clone()).image.is_empty(), "no reclaim could succeed");

        let found = about_untagged([&tagged, &untagged].into_iter());
        assert_eq!(found.map(|found| found.cost()), Some(Cost::Protection));
        let of_other_server = OpenDescription { image: b"{}".as_slice().into(), ..untagged.clone() };
        assert_eq!(about_untagged([&tagged, &without_image, &of_other_server].into_iter()), None);
    }
}
