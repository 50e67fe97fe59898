//! Proposes the settings changes that the leader makes without an operator, including upgrades of the cluster
//! version.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use statedb::{ChangeSettings, ClusterVersion, Command, NodeId, Outcome, SettingsChange};
use tracing::debug;

use super::base::Base;
use super::leadership::Leadership;
use super::propose::Proposals;
use super::state_machine::AppliedState;
use crate::identity::Identity;
use crate::liveness::Liveness;

/// The poll interval while a settings change cannot be proposed yet, because the leader is waiting for a
/// delay to pass or for its peers.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Proposes the changes of the settings that need no operator.
pub struct SettingsChanges {
    identity: Identity,
    applied: Arc<AppliedState>,
    liveness: Arc<Liveness>,
    leadership: Arc<Leadership>,
    proposals: Arc<Proposals>,
}

impl SettingsChanges {
    pub(super) fn new(base: &Base, proposals: &Arc<Proposals>) -> Self {
        Self {
            identity: base.identity.clone(),
            applied: Arc::clone(&base.applied),
            liveness: Arc::clone(&base.liveness),
            leadership: Arc::clone(&base.leadership),
            proposals: Arc::clone(proposals),
        }
    }

    /// Never returns. While this node is the leader, proposes:
    ///
    /// - the initial settings, `first`, in a new cluster;
    /// - `SettingsChange::Settle`, which completes a change of the timeouts once all service leases granted
    ///   under the old timeouts have expired;
    /// - a higher cluster version, once every node supports it.
    pub(super) async fn propose_settings(self: Arc<Self>, first: SettingsChange) {
        let mut unchanged: Option<Unchanged> = None;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let Some(leading) = self.leadership.leading().filter(|leading| leading.caught_up) else {
                unchanged = None;
                self.leadership.until_elected().await;
                continue;
            };
            let changed = self.identity.timeouts.changed();
            let settings = self.applied.read(|state| state.settings().copied());
            let after = settings.map(|settings| settings.changed_at);
            unchanged.take_if(|known| known.term != leading.term || known.settings_index != after);
            let begin = || Unchanged { term: leading.term, settings_index: after, since: Instant::now() };
            let since = unchanged.get_or_insert_with(begin).since;
            let change = match settings {
                None => first,
                Some(settings) => match settings.settles_after() {
                    Some(wait) if since.elapsed() >= Duration::from_millis(wait.0) => SettingsChange::Settle,
                    None if settings.version >= self.identity.newest_version => {
                        changed.await;
                        continue;
                    }
                    // Upgrade to the highest version that all nodes support. An unreachable node blocks the
                    // upgrade, because its version is `None`, which sorts below every other version.
                    _ => match self.newest_versions().into_values().min().flatten() {
                        Some(version) if version > settings.version => SettingsChange::Upgrade(version),
                        _ => continue,
                    },
                },
            };
            let command = Command::ChangeSettings(Box::new(ChangeSettings { after, change }));
            // Propose only if this node still leads in the same term, because the delay before `Settle` was
            // measured within that term.
            match self.proposals.in_term(leading.term, command).await {
                Ok((_, Outcome::SettingsChanged)) => {}
                Ok((_, outcome)) => debug!(%outcome, "the change of settings was refused"),
                Err(error) => debug!(%error, "the change of settings is not committed yet"),
            }
        }
    }

    /// For each node, the newest cluster version that it supports. The value is `None` for a node that is not
    /// reachable.
    fn newest_versions(&self) -> BTreeMap<NodeId, Option<ClusterVersion>> {
        let own = (NodeId(self.identity.id), Some(self.identity.newest_version));
        let peers = self.liveness.peers().into_iter();
        let peers = peers.map(|peer| (peer.node, peer.is_reachable.then_some(peer.newest_version)));
        peers.chain([own]).collect()
    }

    /// The nodes that block an upgrade of the cluster, because they are unreachable or run an older release
    /// than another node. The result is empty if no upgrade is in progress.
    #[must_use]
    pub fn nodes_to_upgrade(&self) -> Vec<NodeId> {
        let versions = self.newest_versions();
        let newest = versions.values().copied().flatten().max();
        let version = self.identity.timeouts.version();
        // Report no upgrade until this node knows the version of the cluster.
        if version == ClusterVersion::default() || newest <= Some(version) {
            return Vec::new();
        }
        versions.into_iter().filter(|(_, version)| *version < newest).map(|(node, _)| node).collect()
    }
}

/// A period in which this node has led in one term, and the settings have not changed.
struct Unchanged {
    term: u64,
    settings_index: Option<u64>,
    since: Instant,
}
