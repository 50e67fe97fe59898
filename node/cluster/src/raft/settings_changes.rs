//! The changes of the settings that the leader proposes by itself.

use std::sync::Arc;
use std::time::{Duration, Instant};

use statedb::{ChangeSettings, Command, Outcome, SettingsChange};
use tracing::debug;

use super::RaftNode;

/// The poll interval while a change of the settings waits for a delay to pass, or for peers.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl RaftNode {
    /// While this node leads, proposes three kinds of changes: the `first` settings of a new cluster, the
    /// second step of a timeout change once the old timeouts no longer apply, and a higher cluster version
    /// once every node supports it. Never returns.
    pub(super) async fn propose_settings(self: Arc<Self>, first: SettingsChange) {
        // The term in which this node leads, the log index of the newest settings, and when either of them
        // last changed.
        let mut led: Option<((u64, Option<u64>), Instant)> = None;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let Some(leading) = self.leading().filter(|leading| leading.caught_up) else {
                led = None;
                self.until_elected().await;
                continue;
            };
            let changed = self.timeouts().changed();
            let settings = self.read(|state| state.settings().copied());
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
                    None if settings.version >= self.identity.newest_version => {
                        changed.await;
                        continue;
                    }
                    _ => match self.version_of_all() {
                        Some(version) if version > settings.version => SettingsChange::Upgrade(version),
                        _ => continue,
                    },
                },
            };
            let command = Command::ChangeSettings(Box::new(ChangeSettings { after, change }));
            // The wait was measured by this leader, so no other leader may propose the command.
            match self.propose_in_term(leading.term, command).await {
                Ok((_, Outcome::SettingsChanged)) => {}
                Ok((_, outcome)) => debug!(%outcome, "the change of settings was refused"),
                Err(error) => debug!(%error, "the change of settings is not committed yet"),
            }
        }
    }
}
