//! Conversions of `Outcome` and `Rejection`.

use statedb::{Outcome, Rejection};

use super::field::*;
use crate::pb::smb::v1 as pb;
use pb::outcome::Outcome as PbOutcome;
use pb::rejection::Rejection as PbRejection;

/// The largest `first_sequence` that is accepted in `Outcome::Registered`. A node numbers its requests
/// upwards from that value, and this limit keeps the counter from overflowing. Legitimate values are far
/// smaller: a log index multiplied by a few thousand.
const FIRST_SEQUENCE_MAX: u64 = u64::MAX / 2;

oneofs! {
    Outcome = PbOutcome {
        empty: Granted Updated Reclaimed Closed ShareServed ShareReleased SettingsChanged;
        value: Rejected;
        one: Disconnected { until } = DisconnectedUntilMs;
        message:
            Registered = pb::Registered { incarnation, first_sequence }
            NodeDown = pb::NodeDownOutcome { disconnected, closed }
            Expired = pb::Expired { closed }
    }
    Rejection = PbRejection {
        empty: DiskFull SettingsOutdated UnsafeTiming RemedyOutdated;
        value:
            CreateGuidMismatch DurableFileIdInUse FileClosed IdentityChanged OpenChanged OpenNotFound
            DeletePending DeletionNotAssigned NodeDrained NodeNotFound CostsQuorum ShareAtOtherSite
            ShareMoving PlacementRefused;
        one:
            ResponseEvicted { sequence } = ResponseEvicted,
            SharingViolation { with } = SharingViolationWith,
            TooManyLocks { limit } = TooManyLocks,
            TooManyNodes { limit } = TooManyNodes,
            ClusterOverBudget { limit } = ClusterOverBudget,
            UserOverBudget { limit } = UserOverBudget,
            TooManyOutstanding { limit } = TooManyOutstanding,
            TooManyShares { limit } = TooManyShares;
        message:
            OpenTooLarge = pb::OpenTooLarge { open, limit }
            TimeoutTooLong = pb::TimeoutTooLong { open; limit = limit_ms }
            Fenced = pb::Fenced { proposer; current = current_incarnation }
            NotOwner = pb::NotOwner { open, holder }
            OpenConnected = pb::OpenConnected { open, owner }
            ShareServedElsewhere = pb::ShareServedElsewhere { share, owner }
    }
}
oneof_messages! { Rejection = pb::Rejection { rejection } }

impl From<&Outcome> for pb::Outcome {
    fn from(outcome: &Outcome) -> Self {
        Self { outcome: outcome.encode() }
    }
}

impl TryFrom<pb::Outcome> for Outcome {
    type Error = WireError;

    fn try_from(outcome: pb::Outcome) -> Result<Self, WireError> {
        match Field::decode(outcome.outcome, ("Outcome", "outcome"))? {
            Self::Registered { first_sequence, .. } if first_sequence > FIRST_SEQUENCE_MAX => {
                let what = format!("{first_sequence} exceeds {FIRST_SEQUENCE_MAX}");
                Err(invalid(("Registered", "first_sequence"), what))
            }
            outcome => Ok(outcome),
        }
    }
}
message_fields!(Outcome = pb::Outcome);
