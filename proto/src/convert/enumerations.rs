//! Conversions of enumerations without data, with one table for each.

use statedb::{
    Arbiter, CloseReason, CreateAction, Dialect, Durability, LeaseVersion, LockKind, OpenedHow, OplockLevel,
    OplockState,
};

use super::field::*;
use crate::pb::events::v1 as events;
use crate::pb::smb::v1 as pb;

/// Implements the conversions of enumerations. Every protobuf enumeration has an extra value for "not set".
/// That value is refused, unless the table maps it to a variant with `or`. Variants whose names differ come
/// last, as `variant = variant_of_the_message`.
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
    // Data without an arbiter predate this field. At that time, all SMB servers decided conflicts themselves.
    Arbiter or SmbServer = pb::Arbiter { Cluster, SmbServer, SmbCluster }
    CloseReason = events::CloseReason {
        Expired, Purged, AppInstanceReplaced, Reclaimed, Operator, Dirty, FileChanged, FileRolledBack,
        FileMissing, OtherDevice, OtherSharePath, SeveralOpens, SambaRefused, UserBudget, ClusterBudget,
        TooLarge, DiskFull, NotReplicated
    }
    CreateAction or Opened = pb::CreateAction { Superseded, Opened, Created, Overwritten }
    Dialect = pb::Dialect { Smb202, Smb302, Smb311; Smb210 = Smb21, Smb300 = Smb30 }
    Durability = pb::Durability { NotDurable, Resilient, Persistent; DurableV1 = V1, DurableV2 = V2 }
    LeaseVersion = pb::LeaseVersion { V1, V2 }
    LockKind = pb::LockKind { Shared, Exclusive, Unlock }
    OpenedHow = pb::OpenedHow { Created, Replayed, Reconnected }
    OplockLevel = pb::OplockLevel { None, Exclusive, Batch, Lease; LevelII = Ii }
    OplockState = pb::OplockState { Held, Breaking }
}

/// Decodes the arbiter of a message in which "not set" means `Arbiter::Cluster`.
pub(super) fn arbiter_or_cluster(value: i32, at: At) -> Result<Arbiter, WireError> {
    if value == 0 { Ok(Arbiter::Cluster) } else { Field::decode(value, at) }
}
