//! Conversions of enumerations without data, with one table for each.

use statedb::{
    Arbiter, CloseReason, CreateAction, Dialect, Durability, LeaseVersion, LockKind, OpenedHow, OplockLevel,
    OplockState,
};

use super::field::*;
use crate::pb::events::v1 as events;
use crate::pb::smb::v1 as pb;

/// Every message type has a further value for "not set". It is refused, unless it stands for a variant.
macro_rules! enumerations {
    ($($checked:ident $(or $not_set:ident)? = $pb:path {
        $($variant:ident = $pb_variant:ident),+ $(,)?
    })+) => {$(
        impl From<$checked> for $pb {
            fn from(value: $checked) -> Self {
                match value {
                    $($checked::$variant => Self::$pb_variant),+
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
                    $(<$pb>::$pb_variant => Ok(Self::$variant),)+
                    #[allow(unreachable_patterns, reason = "some have a variant for \"not set\"")]
                    <$pb>::Unspecified => Err(invalid(at, "is not specified".to_owned())),
                }
            }
        }
    )+};
}

enumerations! {
    // Data without an arbiter is from before this field existed. Then all SMB servers decided themselves.
    Arbiter or SmbServer = pb::Arbiter { Cluster = Cluster, SmbServer = SmbServer, SmbCluster = SmbCluster }
    CloseReason = events::CloseReason {
        Expired = Expired,
        Purged = Purged,
        AppInstanceReplaced = AppInstanceReplaced,
        Reclaimed = Reclaimed,
        Operator = Operator,
        Dirty = Dirty,
        FileChanged = FileChanged,
        FileRolledBack = FileRolledBack,
        FileMissing = FileMissing,
        OtherDevice = OtherDevice,
        OtherSharePath = OtherSharePath,
        SeveralOpens = SeveralOpens,
        SambaRefused = SambaRefused,
    }
    CreateAction or Opened = pb::CreateAction {
        Superseded = Superseded,
        Opened = Opened,
        Created = Created,
        Overwritten = Overwritten,
    }
    Dialect = pb::Dialect { Smb202 = Smb202, Smb210 = Smb21, Smb300 = Smb30, Smb302 = Smb302, Smb311 = Smb311 }
    Durability = pb::Durability {
        NotDurable = NotDurable,
        DurableV1 = V1,
        DurableV2 = V2,
        Resilient = Resilient,
        Persistent = Persistent,
    }
    LeaseVersion = pb::LeaseVersion { V1 = V1, V2 = V2 }
    LockKind = pb::LockKind { Shared = Shared, Exclusive = Exclusive, Unlock = Unlock }
    OpenedHow = pb::OpenedHow { Created = Created, Replayed = Replayed, Reconnected = Reconnected }
    OplockLevel = pb::OplockLevel {
        None = None,
        LevelII = Ii,
        Exclusive = Exclusive,
        Batch = Batch,
        Lease = Lease,
    }
    OplockState = pb::OplockState { Held = Held, Breaking = Breaking }
}

/// The arbiter in messages in which a missing one stands for the cluster.
pub(super) fn arbiter_or_cluster(value: i32, at: At) -> Result<Arbiter, WireError> {
    if value == 0 { Ok(Arbiter::Cluster) } else { Field::decode(value, at) }
}
