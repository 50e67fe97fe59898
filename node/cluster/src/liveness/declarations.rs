//! The leader's declarations: which nodes are down.

use std::time::Duration;

use parking_lot::Mutex;
use statedb::{NodeId, Owner};

use super::detector::Detector;
use super::{Consensus, Leading};
use crate::service_lease::LeaseInstant;
use crate::settings::Timeouts;

/// The leader's response to the lease request of an SMB service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaseResponse {
    /// The service may continue. `quorum_age` is the time since a quorum last followed the leader.
    LeaseGranted {
        quorum_age: Duration,
        /// The length of the lease, counted from when the quorum last followed the leader.
        lease: Duration,
    },
    /// The incarnation is not up: it was declared down or superseded.
    Fenced,
    /// The leader does not know all committed entries yet, or is declaring the incarnation down.
    RetryLater,
    /// This node does not lead.
    NotLeader,
}

/// What the leader knows about the liveness of the SMB services.
#[derive(Debug, Default)]
pub(super) struct Declarations {
    /// The term in which this node leads, and the detector of that term.
    detector: Mutex<Option<(u64, Detector)>>,
}

impl Declarations {
    /// Responds to the lease request of `owner`. `quorum_age` is the time since a quorum last confirmed this
    /// leader.
    pub(super) fn respond(
        &self,
        raft: &dyn Consensus,
        leading: &Leading,
        owner: Owner,
        quorum_age: Duration,
        timeouts: &Timeouts,
    ) -> LeaseResponse {
        let mut detector = self.detector.lock();
        let detector = of_term(&mut detector, leading, timeouts);
        let may_go_on = detector.heard(owner, LeaseInstant::now(), timeouts.node_down_after());
        // `is_up` is read under the detector's lock, so no declaration can race with this grant. A
        // declaration is only proposed after `overdue` has marked the incarnation.
        match raft.is_up(owner) {
            true if may_go_on => {
                LeaseResponse::LeaseGranted { quorum_age, lease: timeouts.self_fence_after() }
            }
            true => LeaseResponse::RetryLater,
            // Also sent if this leader has declared the service down itself. A service that never had a lease
            // has no expiry to wait for, and needs this response.
            false => LeaseResponse::Fenced,
        }
    }

    /// Which of the incarnations that are `up` must be declared down now. See [`Detector::overdue`].
    pub(super) fn overdue(
        &self,
        leading: &Leading,
        up: Vec<Owner>,
        timeouts: &Timeouts,
        as_of: impl Fn(NodeId) -> LeaseInstant,
    ) -> Vec<Owner> {
        let mut detector = self.detector.lock();
        let detector = of_term(&mut detector, leading, timeouts);
        detector.overdue(up, LeaseInstant::now(), timeouts.node_down_after(), as_of)
    }
}

fn of_term<'a>(
    detector: &'a mut Option<(u64, Detector)>,
    leading: &Leading,
    timeouts: &Timeouts,
) -> &'a mut Detector {
    if detector.as_ref().is_none_or(|(of_term, _)| *of_term != leading.term) {
        let elected_at = LeaseInstant::now() - leading.since.elapsed();
        *detector = Some((leading.term, Detector::new(elected_at + timeouts.node_down_after_election())));
    }
    &mut detector.as_mut().expect("it was just put there").1
}
