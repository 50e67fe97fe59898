//! Gives the file servers' key to this node's [`Authenticator`], and reports what is wrong with it.
//!
//! A cluster from release 0.2.0 has records without tags, and perhaps no key. Each of its file servers
//! requires tags as soon as that costs no handle, and notes it in a file. This is no setting of the cluster,
//! because a voter could change such a setting.

use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use cluster::authentication::Authenticator;
use proto::pb::ops::v1::{Cost, Finding};
use statedb::{ClusterVersion, State};
use support::health_warning::{Topic, finding};
use support::survey::Found;
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::parts::Parts;
use crate::config::Config;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The wait between the last untagged record and requiring tags. Another one may not be committed yet.
const SETTLE_TIME: Duration = Duration::from_secs(10);

const HOW_TO_GET_KEY: &str = "run `holdfast token create file-server` on the machine with the certificate authority, and `holdfast join` on each other file server";

/// The authenticator of this node. Without its key, the sidecar still starts and votes.
pub(crate) fn authenticator(config: &Config) -> Arc<Authenticator> {
    let authenticator = Arc::<Authenticator>::default();
    if config.samba.is_some() {
        // The probe reports the error.
        let _ = load(config, &authenticator);
    }
    authenticator
}

/// After an error, the authenticator keeps the key that it has.
fn load(config: &Config, authenticator: &Authenticator) -> anyhow::Result<()> {
    let key =
        clusterd::Key::load(&config.key_file()).map(|key| authenticator.set_key(&key.secret_for_tags()));
    if config.key_required_file().exists() {
        authenticator.require();
    }
    key
}

/// On a file server, starts the probe of the key.
pub(crate) fn watch(parts: &Arc<Parts>, stop: &CancellationToken) {
    if parts.config.samba.is_some() {
        let mut probe = KeyProbe { parts: Arc::clone(parts), ready_since: None };
        let run = move || Found { findings: probe.run(), ..Found::default() };
        parts.smbd.survey.start(Topic::Key, CHECK_INTERVAL, stop, run);
    }
}

struct KeyProbe {
    parts: Arc<Parts>,
    /// Since when nothing has kept this node from requiring tags.
    ready_since: Option<Instant>,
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
        }
        findings.extend(self.authenticator().skipped().into_iter().map(|what| {
            let text = format!(
                "it has skipped {what} that is not authenticated: if all file servers have had the same key, another node has forged it; see docs/operating/security.md"
            );
            finding(Cost::Attention, text)
        }));
        findings
    }

    /// Requires tags if that is possible now. Otherwise returns the finding that says why it is not.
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
        // This is a warning even if all nodes report a Samba, because a voter could lie.
        Some(finding(
            Cost::Attention,
            format!("it still accepts records that a voter could have forged: {obstacle}"),
        ))
    }

    /// Why requiring tags could cost handles.
    fn obstacle(&self) -> Option<String> {
        let Parts { raft, reports, .. } = &*self.parts;
        if raft.timeouts().version() < ClusterVersion::REMEDIATION {
            return Some("upgrade all nodes".to_owned());
        }
        if self.authenticator().key_id().is_none() || self.file_server_without_this_key().is_some() {
            return Some(format!("the file servers need a common key; {HOW_TO_GET_KEY}"));
        }
        if reports.current().0.len() < raft.members().regular().len() || !raft.liveness().has_quorum() {
            return Some("that ends when all nodes are reachable".to_owned());
        }
        let has_old_records = raft.read(has_untagged_records)
            || raft
                .read(State::copy_opens)
                .iter()
                .any(|open| open.description.tag.is_empty() && !open.description.is_only_listed());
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
        let (mut reports, _) = self.parts.reports.current();
        reports.remove(&self.parts.raft.id());
        reports.retain(|_, received| received.report.has_samba && received.report.key_id != own);
        reports.keys().next().map(|node| node.0)
    }
}

/// Looks at all records that need a tag, except the opens, which may be too many for the lock of the state.
fn has_untagged_records(state: &State) -> bool {
    // The records of a removed node stay for ever. One that returns renews its own before it serves.
    let may_write = |client: &statedb::StorageClient| {
        client.state == statedb::StorageState::Attached || client.awaits_fence()
    };
    let would_fence_fail = |target: &statedb::FenceTarget| {
        // A session that is recorded again with a tag also keeps its old record.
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
