//! This node's part in the failover history: its metrics, its log lines, and its own steps.
//!
//! The failover history ([`ReplicatedHistory`]) is derived from the Raft log. Some steps, such as placing
//! orphans, are known only to the surviving node that performs them. That node therefore reports each such
//! step in a log entry (an [`Observation`]).

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

use cluster::history::{FailoverProgress, OpenResult, ReplicatedHistory};
use cluster::raft::AppliedEntry;
use cluster::replica::Replica;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use proto::pb::ops::v1::{Failover, FailoverCause as Cause, FailoverStepKind as StepKind};
use statedb::{CloseReason, Command, Observation, ObservationKind, Subject, Transition, TransitionKind};
use support::metrics::{Series, counters};
use tokio::sync::Notify;
use tracing::{info, warn};

/// The number of failovers for which this node remembers its own steps.
const FAILOVERS_MAX: usize = 128;

/// Keeps the failover metrics, and reports this node's steps in each failover to the cluster.
#[derive(Debug, Default)]
pub struct FailoverReports {
    kept: Mutex<Kept>,
    /// Wakes [`Self::report`] when this node has new steps to report.
    has_observed: Notify,
}

#[derive(Debug, Default)]
struct Kept {
    /// The number of failovers since this process started, by cause.
    deaths: BTreeMap<Cause, u64>,
    /// The number of opens in all counted failovers, by result.
    opens: BTreeMap<OpenResult, u64>,
    /// The number of opens that a client tried to reclaim after a failover, but was refused.
    lost: Counter,
    /// This node's progress with the orphans of each failover, keyed by the failover's id.
    here: BTreeMap<u64, Here>,
    /// The failover steps that this node has taken, but has not yet proposed to the Raft log.
    unreported: Vec<Step>,
}

/// A step that this node has taken in a failover.
#[derive(Debug, PartialEq)]
struct Step {
    failover: u64,
    kind: ObservationKind,
}

/// This node's progress with the orphans of one failover.
#[derive(Debug, Default)]
struct Here {
    placed: u64,
    reported: u64,
    has_admitted: bool,
}

impl FailoverReports {
    /// Counts and logs the effects that a new log entry has on failovers.
    pub(super) fn add(&self, entry: &AppliedEntry) {
        for progress in &entry.failovers {
            match progress {
                FailoverProgress::Began(cause) => *self.kept.lock().deaths.entry(*cause).or_default() += 1,
                FailoverProgress::Resolved(index, result) => {
                    *self.kept.lock().opens.entry(*result).or_default() += 1;
                    let Transition { open, kind, subject: Subject { share, path, .. } } =
                        &entry.transitions[*index];
                    if let TransitionKind::Closed { reason: Some(CloseReason::Dirty), .. } = kind {
                        warn!(durable_file_id = %open, %share, %path, reason = %"dirty", "handle lost with unsynced changes");
                    }
                }
                FailoverProgress::Lost => _ = self.kept.lock().lost.inc(),
                FailoverProgress::Completed(failover) => {
                    let Failover {
                        id, died, reclaimed, expired, purged, refused, smallest_margin_ms, ..
                    } = **failover;
                    let node_id = died.unwrap_or_default().node_id;
                    info!(
                        failover = id,
                        node_id,
                        reclaimed,
                        expired,
                        purged,
                        refused,
                        smallest_margin_ms,
                        "failover complete; all opens are reclaimed or closed"
                    );
                }
            }
        }
    }

    /// Counts the opens that this node has just restored in Samba's databases after a failover. For each
    /// restored open, `failovers` yields the id of its failover.
    pub fn placed(&self, failovers: impl IntoIterator<Item = u64>) {
        let here = &mut self.kept.lock().here;
        failovers.into_iter().for_each(|failover| here.entry(failover).or_default().placed += 1);
        while here.len() > FAILOVERS_MAX {
            here.pop_first();
        }
    }

    /// Queues a report of how many opens this node has restored for each failover. Call this once no more
    /// opens are waiting to be written to Samba's databases.
    pub fn all_placed(&self) {
        let mut kept = self.kept.lock();
        let Kept { here, unreported, .. } = &mut *kept;
        for (failover, here) in here.iter_mut().filter(|(_, here)| here.placed > here.reported) {
            here.reported = here.placed;
            unreported
                .push(Step { failover: *failover, kind: ObservationKind::Placed { orphans: here.placed } });
            self.has_observed.notify_one();
        }
    }

    /// Records that this node has admitted a client.
    pub fn admitted(&self) {
        let mut kept = self.kept.lock();
        let Kept { here, unreported, .. } = &mut *kept;
        for (failover, here) in here.iter_mut().filter(|(_, here)| !here.has_admitted) {
            here.has_admitted = true;
            unreported.push(Step { failover: *failover, kind: ObservationKind::Admitted });
            self.has_observed.notify_one();
        }
    }

    /// Commits this node's failover steps to the log as they happen. Never returns.
    pub async fn report(&self, replica: &Replica) {
        loop {
            self.has_observed.notified().await;
            for Step { failover, kind } in self.take_unreported() {
                let observation = Observation { failover, node: replica.id(), kind };
                // The result is ignored: it is `None` only while this node shuts down.
                replica.propose_until_answered(Command::Observe(observation)).await;
            }
        }
    }

    pub(super) fn register_metrics(&self, registry: &mut Registry, history: &ReplicatedHistory) {
        let deaths = self.kept.lock().deaths.clone();
        let opens = self.kept.lock().opens.clone();
        let causes = [
            ("silent", Cause::Silent),
            ("ended", Cause::Ended),
            ("replaced", Cause::Replaced),
            ("drained", Cause::Drained),
            ("unhealthy", Cause::Unhealthy),
        ];
        registry.register(
            "failovers",
            "Failovers by cause: an unreachable, drained or unhealthy node, or an ended or replaced server",
            counters("cause", causes.map(|(name, cause)| (name, deaths.get(&cause).copied().unwrap_or(0)))),
        );
        let results = [
            ("reclaimed", OpenResult::Reclaimed),
            ("expired", OpenResult::Expired),
            ("purged", OpenResult::Purged),
            ("refused", OpenResult::Refused),
            ("not_durable", OpenResult::NotDurable),
        ];
        registry.register(
            "failover_opens",
            "Opens affected by failovers, by result. An open can count as refused even if no client asked",
            counters(
                "result",
                results.map(|(name, result)| (name, opens.get(&result).copied().unwrap_or(0))),
            ),
        );
        let help = "Opens that a client tried to reclaim after a failover, but did not get back";
        registry.register("lost_opens", help, self.kept.lock().lost.clone());
        register_last_failover(registry, history);
    }

    fn take_unreported(&self) -> Vec<Step> {
        std::mem::take(&mut self.kept.lock().unreported)
    }
}

/// Adds the metric that shows how long each phase of the most recent failover took.
fn register_last_failover(registry: &mut Registry, history: &ReplicatedHistory) {
    let phases = Series::<Gauge<f64, AtomicU64>>::default();
    let steps = history.failovers().next().unwrap_or_default().steps;
    for (name, kind) in [
        ("declared-down", StepKind::DeclaredDown),
        ("storage-released", StepKind::StorageReleased),
        ("storage-fenced", StepKind::StorageFenced),
        ("fence-failed", StepKind::FenceFailed),
        ("orphaned", StepKind::Orphaned),
        ("service-restored", StepKind::ServiceRestored),
        ("placed", StepKind::Placed),
        ("admitted", StepKind::Admitted),
        ("first-reclaimed", StepKind::FirstReclaimed),
        ("last-reclaimed", StepKind::LastReclaimed),
    ] {
        if let Some(step) = steps.iter().rfind(|step| step.kind() == kind) {
            let after = step.unix_ms - steps[0].unix_ms;
            phases.get_or_create(&[("phase", name.to_owned())]).set(after as f64 / 1000.0);
        }
    }
    let help =
        "Time from the start of the last failover (last heartbeat, quorum loss or drain) to each phase's end";
    registry.register("last_failover_seconds", help, phases);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_of_this_node_is_reported_once() {
        let reports = FailoverReports::default();
        reports.placed([7, 7, 7]);
        for _ in 0..2 {
            reports.all_placed();
            reports.admitted();
        }
        let expected = [
            Step { failover: 7, kind: ObservationKind::Placed { orphans: 3 } },
            Step { failover: 7, kind: ObservationKind::Admitted },
        ];
        assert_eq!(reports.take_unreported(), expected);
    }
}
