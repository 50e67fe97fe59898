//! Counts the outcomes of disconnected opens.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use statedb::{CloseReason, Command, Loss, Millis, NodeId, Outcome, Request, Transition, TransitionKind};
use support::metrics::counters;

/// The histogram buckets, in seconds, for how much of an open's timeout is left when it is reclaimed. Most
/// opens have a timeout of one minute.
const MARGINS: [f64; 13] = [0.5, 1.0, 2.0, 5.0, 10.0, 20.0, 30.0, 45.0, 55.0, 60.0, 120.0, 300.0, 900.0];

/// The outcomes of disconnected opens, cluster-wide.
#[derive(Debug)]
pub struct Reclaims {
    /// The number of opens that were reclaimed through each node.
    reclaimed: Mutex<BTreeMap<NodeId, u64>>,
    /// The opens that were closed because their clients did not reclaim them in time.
    expired: Counter,
    /// The opens that were closed because another client wanted the file.
    purged: Counter,
    /// Reclaim attempts that the cluster has refused.
    refused: Counter,
    /// The time that the clients had left when they reclaimed their opens.
    margin: Histogram,
}

impl Default for Reclaims {
    fn default() -> Self {
        Self {
            reclaimed: Mutex::default(),
            expired: Counter::default(),
            purged: Counter::default(),
            refused: Counter::default(),
            margin: Histogram::new(MARGINS),
        }
    }
}

impl Reclaims {
    pub(super) fn register_metrics(&self, registry: &mut Registry) {
        let reclaimed = self.reclaimed.lock().values().sum();
        let results = [
            ("reclaimed", reclaimed),
            ("expired", self.expired.get()),
            ("purged", self.purged.get()),
            ("refused", self.refused.get()),
        ];
        registry.register(
            "reclaims",
            "Disconnected opens that were reclaimed, refused, expired, or purged for another client",
            counters("result", results),
        );
        let help = "Time that an open had left before expiry when its client reclaimed it";
        registry.register("reclaim_margin_seconds", help, self.margin.clone());
    }

    /// How many opens were reclaimed through one node.
    #[must_use]
    pub fn reclaimed_through(&self, node: NodeId) -> u64 {
        self.reclaimed.lock().get(&node).copied().unwrap_or(0)
    }

    /// Updates the counters if `transition` says that an open was reclaimed, has expired or was purged.
    pub(super) fn add(&self, transition: &Transition) {
        match transition.kind {
            TransitionKind::Reclaimed { by, left: Millis(left) } => {
                *self.reclaimed.lock().entry(by.node).or_default() += 1;
                self.margin.observe(Duration::from_millis(left).as_secs_f64());
            }
            TransitionKind::Closed { reason: Some(reason), loss: Loss::Client } => match reason {
                CloseReason::Expired => _ = self.expired.inc(),
                CloseReason::Purged => _ = self.purged.inc(),
                // Opens that were closed for other reasons are counted as refused in the failover metrics,
                // not here.
                _ => {}
            },
            TransitionKind::Closed { .. }
            | TransitionKind::ClaimedAhead
            | TransitionKind::Claimed
            | TransitionKind::Orphaned { .. }
            | TransitionKind::Disconnected { .. } => {}
        }
    }

    /// Counts a refused attempt to reclaim an open. Does nothing for any other command or outcome.
    pub(super) fn add_refused(&self, command: &Command, outcome: &Outcome) {
        let Command::FromSmbServer { request, .. } = command else { return };
        if let (Request::Claim(_), Outcome::Rejected(_)) | (Request::NoteLateReclaim(_), _) =
            (request, outcome)
        {
            self.refused.inc();
        }
    }
}

#[cfg(test)]
mod tests {
    use statedb::{
        DurableFileId, Incarnation, Origin, Owner, Reclaim, Rejection, Request, Subject, fixtures,
    };

    use super::*;

    #[test]
    fn reclaims_are_counted_by_their_result() {
        let reclaims = Reclaims::default();
        let by = Owner { node: NodeId(2), incarnation: Incarnation(1) };
        for kind in [
            TransitionKind::Orphaned { from: by },
            TransitionKind::Reclaimed { by, left: Millis(59_000) },
            TransitionKind::Closed { reason: Some(CloseReason::Expired), loss: Loss::Client },
            TransitionKind::Closed { reason: Some(CloseReason::Purged), loss: Loss::Client },
            TransitionKind::Closed { reason: Some(CloseReason::Purged), loss: Loss::Nothing },
            TransitionKind::Closed { reason: None, loss: Loss::Client },
        ] {
            let subject = Subject::from(&fixtures::description(1));
            reclaims.add(&Transition { open: DurableFileId(1), kind, subject });
        }
        let counts = [&reclaims.expired, &reclaims.purged, &reclaims.refused];
        assert_eq!(counts.map(|count| count.get()), [1, 1, 0]);
        assert_eq!(reclaims.reclaimed_through(by.node), 1);
        let mut registry = Registry::default();
        let mut text = String::new();
        reclaims.register_metrics(&mut registry);
        prometheus_client::encoding::prometheus_text::encode(&mut text, &registry).unwrap();
        for bucket in [r#"{le="55"} 0"#, r#"{le="60"} 1"#] {
            assert!(text.contains(bucket), "{text}");
        }
    }

    #[test]
    fn refused_claims_are_counted_and_no_other_refusal() {
        let reclaim = Reclaim { durable_file_id: fixtures::ID, create_guid: fixtures::CREATE_GUID };
        let refusal = Outcome::Rejected(Rejection::OpenNotFound(fixtures::ID));
        for (request, outcome, count) in [
            (Request::Claim(reclaim), &refusal, 1),
            (Request::Claim(reclaim), &Outcome::Updated, 0),
            (Request::NoteLateReclaim(fixtures::ID), &Outcome::Updated, 1),
            (Request::Close(fixtures::ID), &refusal, 0),
        ] {
            let origin = Origin { owner: fixtures::OWNER, sequence: 0, first_outstanding: 0 };
            let reclaims = Reclaims::default();
            let command = Command::FromSmbServer { origin, request };
            reclaims.add_refused(&command, outcome);
            assert_eq!(reclaims.refused.get(), count, "{command}: {outcome}");
        }
    }
}
