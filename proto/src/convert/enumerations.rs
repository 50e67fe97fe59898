//! Conversions of enumerations without data, with one table for each.

use statedb::{
    Arbiter, CloseReason, CreateAction, DrainCause, Durability, JobKind, JobStep, LeaseVersion, OplockState,
    RemediationLimit, Step,
};

use super::field::*;
use crate::pb::events::v1 as events;
use crate::pb::smb::v1 as pb;
use crate::pb::storage::v1 as storage;

/// Implements the conversions between Rust enumerations and protobuf enumerations. Every protobuf enumeration
/// has an extra value for "not set". Decoding that value fails, unless the table has `or Variant` after the
/// name of the Rust type, in which case it decodes to that variant. Variants that have another name in
/// protobuf are listed last, as `RustName = ProtobufName`.
macro_rules! enumerations {
    ($($checked:ident $(or $not_set:ident)? = $pb:path {
        $($same:ident),+ $(; $($variant:ident = $pb_variant:ident),+)?
    })+) => {$(
        impl From<$checked> for $pb {
            fn from(value: $checked) -> Self {
                match value {
                    $($checked::$same => Self::$same,)+
                    $($($checked::$variant => Self::$pb_variant,)+)?
                }
            }
        }

        impl Field<i32> for $checked {
            fn encode(&self) -> i32 {
                <$pb>::from(*self).into()
            }

            fn decode(value: i32, at: At) -> Result<Self, WireError> {
                match <$pb>::try_from(value).map_err(|error| invalid(at, error.to_string()))? {
                    $(<$pb>::Unspecified => Ok(Self::$not_set),)?
                    $(<$pb>::$same => Ok(Self::$same),)+
                    $($(<$pb>::$pb_variant => Ok(Self::$variant),)+)?
                    #[allow(unreachable_patterns, reason = "some have a variant for \"not set\"")]
                    <$pb>::Unspecified => Err(invalid(at, "is not specified".to_owned())),
                }
            }
        }
    )+};
}

enumerations! {
    Arbiter = pb::Arbiter { SmbServer, SmbCluster }
    CloseReason = events::CloseReason {
        Expired, Purged, Operator, Dirty, FileChanged, FileRolledBack,
        FileMissing, OtherDevice, OtherSharePath, SeveralOpens, SambaRefused, UserBudget, ClusterBudget,
        TooLarge, DiskFull, NotReplicated, FenceFailed, OtherSite
    }
    CreateAction or Opened = pb::CreateAction { Superseded, Opened, Created, Overwritten }
    DrainCause = storage::DrainCause { Unhealthy, Stop; Operator = Unspecified }
    Durability = pb::Durability { Resilient, Persistent; DurableV1 = V1, DurableV2 = V2 }
    JobKind = pb::JobKind { Sync, Move, Disaster }
    JobStep = pb::JobStep { Prepare, Disconnect, Sync, Release, TakeOver, Ended }
    LeaseVersion = pb::LeaseVersion { V1, V2 }
    OplockState = pb::OplockState { Held, Breaking }
    RemediationLimit = storage::RemediationLimit { Report, Cordon, Drain, EndSmbd; Fence = Unspecified }
    Step = pb::RemediationStep { Report, Restore, Cordon, Yield, Drain, EndSmbd, Remount, Fence }
}

/// Converts a close reason from the wire format. `None` if the client itself closed the handle.
#[must_use]
pub fn close_reason(reason: events::CloseReason) -> Option<CloseReason> {
    <CloseReason as Field<i32>>::decode(reason.into(), ("ClosedHandle", "reason")).ok()
}

/// Converts a step of remediation from the wire format. `None` if there is none.
#[must_use]
pub fn remediation_step(step: pb::RemediationStep) -> Option<Step> {
    <Step as Field<i32>>::decode(step.into(), ("NodeStatus", "remedy")).ok()
}
