//! Records the time of each step of a failover.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use proto::pb::ops::v1::{StatusRequest, ops_client::OpsClient};
use tokio::{task::JoinSet, time};
use tonic::transport::Channel;

use harness::cluster::node_id;

/// How often the surviving node's status is polled. This limits how precisely we can time the election and
/// the moment at which the dead node is declared down.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Polls the surviving node's status in the background, and records the times at which the status changes.
/// Dropping this value stops the polling.
pub(super) struct StatusWatch {
    observed: Arc<Mutex<Observed>>,
    _task: JoinSet<()>,
}

/// For each step of the failover, the time at which it first appeared in the surviving node's status.
#[derive(Clone, Copy, Default)]
struct Observed {
    new_leader: Option<Instant>,
    declared_down: Option<Instant>,
}

impl StatusWatch {
    /// Starts polling. An election is expected only if `victim_leads` is set.
    pub(super) fn start(mut survivor: OpsClient<Channel>, victim: usize, victim_leads: bool) -> Self {
        let observed = Arc::new(Mutex::new(Observed::default()));
        let shared = Arc::clone(&observed);
        let victim = node_id(victim);
        let mut task = JoinSet::new();
        task.spawn(async move {
            loop {
                // Errors are ignored: the next poll may succeed.
                if let Ok(status) = survivor.status(StatusRequest::default()).await {
                    let now = Instant::now();
                    let status = status.into_inner();
                    let mut observed = shared.lock().expect("no thread panics while holding it");
                    if victim_leads && status.leader.is_some_and(|leader| leader != victim) {
                        observed.new_leader.get_or_insert(now);
                    }
                    if status.nodes.iter().any(|node| node.node_id == victim && !node.up) {
                        observed.declared_down.get_or_insert(now);
                    }
                }
                time::sleep(POLL_INTERVAL).await;
            }
        });
        Self { observed, _task: task }
    }

    /// Returns the steps of the failover, each with the time that had passed since `killed`. The steps that
    /// were observed by polling come first. The last two steps were timed by the client, and their times are
    /// passed in as `connected` and `reclaimed`.
    pub(super) fn phases(
        self,
        killed: Instant,
        connected: Instant,
        reclaimed: Instant,
    ) -> Vec<(&'static str, Duration)> {
        let observed = *self.observed.lock().expect("no thread panics while holding it");
        observed.phases(killed, connected, reclaimed)
    }
}

impl Observed {
    /// Returns the steps in order, with their times. Polling notices a step late, sometimes after the client
    /// has already seen the following step. In reality each step happens before the next, so the time of a
    /// polled step is capped at the time of the next step.
    fn phases(
        self,
        killed: Instant,
        connected: Instant,
        reclaimed: Instant,
    ) -> Vec<(&'static str, Duration)> {
        let declared_down = self.declared_down.unwrap_or(connected).min(connected);
        let election = self.new_leader.map(|elected| ("a new leader is elected", elected.min(declared_down)));
        let takeover = [
            ("the dead node is declared down", declared_down),
            ("the survivor has taken over its opens, and admits the client", connected),
            ("the client has checked each handle", reclaimed),
        ];
        election.into_iter().chain(takeover).map(|(phase, at)| (phase, at.duration_since(killed))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_poll_does_not_reorder_the_steps() {
        let killed = Instant::now();
        let at = |milliseconds| killed + Duration::from_millis(milliseconds);
        for (new_leader, declared_down, expected) in [
            (Some(110), Some(590), &[110, 590, 597, 610][..]),
            (Some(110), Some(598), &[110, 597, 597, 610]),
            (Some(599), None, &[597, 597, 597, 610]),
            (None, Some(590), &[590, 597, 610]),
        ] {
            let observed = Observed { new_leader: new_leader.map(at), declared_down: declared_down.map(at) };
            let phases = observed.phases(killed, at(597), at(610));
            assert_eq!(phases.iter().map(|(_, after)| after.as_millis()).collect::<Vec<_>>(), expected);
        }
    }
}
