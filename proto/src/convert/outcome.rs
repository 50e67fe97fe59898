//! Conversions of `Outcome` and `Rejection`.

use statedb::{DurableResponse, Opened, Outcome, Rejection};

use super::field::*;
use crate::pb::smb::v1 as pb;
use pb::durable_response::Context;
use pb::outcome::Outcome as PbOutcome;
use pb::rejection::Rejection as PbRejection;

/// The largest accepted `first_sequence`. It leaves the receiver half of the range, so its counter cannot
/// overflow. Real values are a log index times a few thousand.
const FIRST_SEQUENCE_MAX: u64 = u64::MAX / 2;

oneofs! {
    Outcome = PbOutcome {
        empty:
            BreakPending Cancelled BreakAcknowledged Proceed Granted Updated Reclaimed Closed ShareServed
            ShareReleased SettingsChanged;
        value: Opened Rejected;
        one: DeleteFirst { file } = DeleteFirst, Disconnected { until } = DisconnectedUntilMs;
        message:
            Registered = pb::Registered { incarnation, first_sequence }
            NodeDown = pb::NodeDownOutcome { disconnected, closed }
            Expired = pb::Expired { closed, breaks_ended }
            Locked = pb::Locked { is_replay }
            Resilient = pb::Resilient { ; timeout = timeout_ms }
            SessionEnded = pb::SessionEnded { disconnected, closed }
    }
    DurableResponse = Context {
        empty: V1;
        message: V2 = pb::DurableResponseV2 { persistent; timeout = timeout_ms }
    }
    Rejection = PbRejection {
        empty:
            Cancelled ContextsExcludeEachOther CreatePending NothingToReplay ResiliencyNotInDialect
            DiskFull SettingsOutdated UnsafeTiming WrongArbiter;
        value:
            // An open.
            AppInstanceNotLater ClientGuidMismatch CreateGuidInUse CreateGuidMismatch
            DurableFileIdInUse FileClosed HeldByPersistentOpen IdentityChanged InvalidLockRange
            InvalidLockRequest LeaseContextMismatch LeaseKeyMismatch NotPreserved OpenBelowDirectory OpenChanged
            OpenNotFound OplockLevelIsLease OplockLevelNotAccepted OplockNotBreaking PathMismatch
            PersistentFlagMismatch PersistentFlagMissing RangeNotLocked ReplayMismatch UserMismatch
            // A file.
            DeletePending DeletionNotAssigned
            // A lease.
            LeaseKeyInUse LeaseNotBreaking LeaseNotFound LeaseStateNotAccepted
            // A node.
            NodeDrained NodeNotFound;
        one:
            ResponseEvicted { sequence } = ResponseEvicted,
            SharingViolation { with } = SharingViolationWith,
            LockNotGranted { with } = LockNotGrantedWith,
            ResiliencyTooLong { limit } = ResiliencyTooLongLimitMs,
            TooManyLocks { limit } = TooManyLocks,
            TooManyNodes { limit } = TooManyNodes,
            ClusterOverBudget { limit } = ClusterOverBudget,
            UserOverBudget { limit } = UserOverBudget,
            TooManyOutstanding { limit } = TooManyOutstanding,
            TooManyShares { limit } = TooManyShares,
            TooManyWaiting { limit } = TooManyWaiting;
        message:
            OpenTooLarge = pb::OpenTooLarge { open, limit }
            TimeoutTooLong = pb::TimeoutTooLong { open; limit = limit_ms }
            Fenced = pb::Fenced { proposer; current = current_incarnation }
            NotOwner = pb::NotOwner { open, holder }
            OpenConnected = pb::OpenConnected { open, owner }
            ShareServedElsewhere = pb::ShareServedElsewhere { share, owner }
    }
}
oneof_messages! {
    DurableResponse = pb::DurableResponse { context }
    Rejection = pb::Rejection { rejection }
}
messages! {
    Opened = pb::Opened { durable_file_id, how, create_action, oplock, is_lease_breaking, durable }
}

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
