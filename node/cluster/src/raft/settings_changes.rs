//! The changes of the settings that the leader proposes by itself, including upgrades of the cluster version.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use statedb::{ChangeSettings, ClusterVersion, Command, NodeId, Outcome, SettingsChange};
use tracing::debug;

use super::{RaftNode, propose};

/// The poll interval while a change of the settings waits for a delay to pass, or for peers.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// While this node leads, proposes three kinds of changes: the `first` settings of a new cluster, the
/// second step of a timeout change once the old timeouts no longer apply, and a higher cluster version
/// once every node supports it. Never returns.
pub(super) async fn propose_settings(raft: Arc<RaftNode>, first: SettingsChange) {
    // The term in which this node leads, the log index of the newest settings, and when either of them
    // last changed.
    let mut led: Option<((u64, Option<u64>), Instant)> = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let Some(leading) = raft.leading().filter(|leading| leading.caught_up) else {
            led = None;
            raft.until_elected().await;
            continue;
        };
        let changed = raft.timeouts().changed();
        let settings = raft.read(|state| state.settings().copied());
        let after = settings.map(|settings| settings.changed_at);
        let with = (leading.term, after);
        let since = match led {
            Some((led_with, since)) if led_with == with => since,
            _ => led.insert((with, Instant::now())).1,
        };
        let change = match settings {
            None => first,
            Some(settings) => match settings.settles_after() {
                Some(wait) if since.elapsed() >= Duration::from_millis(wait.0) => SettingsChange::Settle,
                None if settings.version >= raft.identity.newest_version => {
                    changed.await;
                    continue;
                }
                // An unreachable node has `None`, which is less than every version.
                _ => match newest_versions(&raft).into_values().min().flatten() {
                    Some(version) if version > settings.version => SettingsChange::Upgrade(version),
                    _ => continue,
                },
            },
        };
        let command = Command::ChangeSettings(Box::new(ChangeSettings { after, change }));
        // The wait was measured by this leader, so no other leader may propose the command.
        match propose::in_term(&raft, leading.term, command).await {
            Ok((_, Outcome::SettingsChanged)) => {}
            Ok((_, outcome)) => debug!(%outcome, "the change of settings was refused"),
            Err(error) => debug!(%error, "the change of settings is not committed yet"),
        }
    }
}

/// The newest cluster version that each node supports. `None` for a node that is not reachable.
fn newest_versions(raft: &RaftNode) -> BTreeMap<NodeId, Option<ClusterVersion>> {
    let own = (NodeId(raft.identity.id), Some(raft.identity.newest_version));
    let peers = raft.liveness.peers().into_iter();
    let peers = peers.map(|peer| (peer.node, peer.is_reachable.then_some(peer.newest_version)));
    peers.chain([own]).collect()
}

/// The nodes that block an upgrade of the cluster, because they are unreachable or run an older release
/// than another node. Empty if no upgrade is in progress.
#[must_use]
pub fn nodes_to_upgrade(raft: &RaftNode) -> Vec<NodeId> {
    let versions = newest_versions(raft);
    let newest = versions.values().copied().flatten().max();
    let version = raft.identity.timeouts.version();
    // A new cluster gets its version only after every node has been reachable.
    if version == ClusterVersion::default() || newest <= Some(version) {
        return Vec::new();
    }
    versions.into_iter().filter(|(_, version)| *version < newest).map(|(node, _)| node).collect()
}
