//! What to do about the store of a durable open's record. No I/O.

use frame::Intent;

/// Who has the open before the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// The cluster does not know the open: it is new, unprotected or closed.
    Unknown,
    /// The process that stores it.
    Own,
    /// Another process of this node. For a claim, also another handle of the same process.
    OtherProcess,
    /// Another process of this node that is dead, or has lost its client.
    Leaving,
    /// It is disconnected, and this node keeps it.
    Kept,
    /// Another node, or none.
    Elsewhere,
}

/// The step that a store needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Commit a new open, or withhold its durability.
    Protect,
    /// Withhold durability: another open has the same id.
    NotDurable,
    /// Ask the cluster for the open.
    Claim,
    /// Fail the reclaim.
    Refuse,
    /// End the connection, so that the client retries. After a refusal it would give its handle up.
    Reset,
    /// Report the end of a reclaim.
    Grant,
    /// Commit the changed record.
    Update,
    /// Commit the changed record, and that the open is disconnected.
    Disconnect,
    /// Store the record: it does not concern the cluster.
    Proceed,
    /// Do not store the record, but return success: it would overwrite that of the open's holder.
    Skip,
}

/// `is_protected` says whether the share of the current CREATE is. `is_connected` says whether the new record
/// names a process.
pub(super) fn decide(intent: Intent, standing: Standing, is_protected: bool, is_connected: bool) -> Action {
    use Standing::*;
    match (intent, standing) {
        // After a failed claim, Samba stores the open as disconnected. A refusal would crash it (4.17:
        // smbXsrv_open_close uses the record after it is freed).
        (Intent::Claim, Unknown) if !is_connected => Action::Proceed,
        (Intent::Claim, _) if !is_connected => Action::Skip,
        (Intent::New, Unknown) if is_protected => Action::Protect,
        // The cluster has closed the open, but its record is still there.
        (Intent::Claim, Unknown) if is_protected => Action::Refuse,
        // The cluster has closed the open since its claim. Samba cannot take a grant back, so the retry is
        // refused.
        (Intent::Grant, Unknown) if is_protected => Action::Reset,
        (_, Unknown) => Action::Proceed,

        // A process repeats its request after a restart of the sidecar. So each row also has the standing
        // that its action leads to.
        (Intent::New | Intent::Change, Own) => Action::Update,
        (Intent::Claim, Kept | Elsewhere | Own) => Action::Claim,
        (Intent::Grant, Own) => Action::Grant,
        (Intent::Disconnect, Own | Kept) => Action::Disconnect,

        // The lookup has not waited for that process, because its last request was not committed yet.
        (Intent::Claim, Leaving) => Action::Reset,
        (Intent::New, _) => Action::NotDurable,
        (Intent::Claim | Intent::Grant, _) => Action::Refuse,
        (Intent::Change | Intent::Disconnect, _) => Action::Skip,
    }
}
