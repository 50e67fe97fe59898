//! Repeats the checks that may block, because they run programs or access other file systems.

use std::sync::Arc;
use std::time::{Duration, Instant};

use proto::pb::ops::v1::Obligation;
use support::{os, tasks};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::observation::{Found, row_of};
use crate::observations::Observations;
use crate::probe::{HURRIED_INTERVAL, Probe};
use crate::registry::Check;
use crate::topic::Effect;

/// To limit the load from a slow check, the pause after each run is at least this many times as long as the
/// run took, up to [`PAUSE_MAX`].
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(30);

impl Observations {
    /// Runs `attempt` on a thread of its own, now and after each interval of `check`, until `stop` is
    /// cancelled.
    pub fn repeat(
        self: &Arc<Self>,
        check: Check,
        stop: &CancellationToken,
        mut attempt: impl FnMut() -> Found + Send + 'static,
    ) {
        self.expect(check, Instant::now());
        let observations = Arc::clone(self);
        let repeat = async move {
            loop {
                let observations = Arc::clone(&observations);
                let began_at = Instant::now();
                observations.begin(check, began_at);
                let is_urgent;
                (attempt, is_urgent) = os::run_detached(move || {
                    let found = attempt();
                    // Do not back off after a slow run while this node is unable to serve clients. We must
                    // notice its recovery before a cluster manager moves the clients away.
                    let mut effects = found.findings.iter().map(Effect::of);
                    let is_urgent =
                        effects.any(|effect| effect.refutes(&[Obligation::Service, Obligation::Logon]));
                    observations.record(check, began_at, found);
                    (attempt, is_urgent)
                })
                .await;
                let backoff = (began_at.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX);
                sleep(if is_urgent { check.interval() } else { check.interval().max(backoff) }).await;
            }
        };
        tasks::spawn_until(stop, check.name(), repeat);
    }

    /// Waits until the next attempt of a probe is due. The wait is cut short if the probe has just begun to
    /// fail on any node.
    pub async fn pause(&self, probe: &Probe) {
        let (check, _) = row_of(probe);
        sleep(HURRIED_INTERVAL).await;
        let mut suspects = self.suspects.subscribe();
        let is_new = suspects.wait_for(|suspects| suspects.new.contains(probe));
        let _ = timeout(check.interval().saturating_sub(HURRIED_INTERVAL), is_new).await;
    }
}
