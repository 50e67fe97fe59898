//! Decides what to do when `smbd` stores the record of a durable open. This module performs no I/O.

use shim_protocol::Intent;

/// Says who holds the open at the moment when `smbd` stores the open's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// The cluster does not know the open: it is new, unprotected or closed.
    Unknown,
    /// The process that is storing the record holds the open.
    Own,
    /// Another process on this node holds the open. This variant is also used if a process claims an open
    /// that it already holds through another handle.
    OtherProcess,
    /// Another process on this node holds the open, but has died or lost its client.
    Leaving,
    /// The open is disconnected, and this node is keeping it for its client.
    Kept,
    /// Another node holds the open, or the open is an orphan.
    Elsewhere,
}

/// What the sidecar does in response to a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Commit a new open. If that fails, the client gets a handle that is not durable.
    Protect,
    /// Give the client a handle that is not durable, because another open already has the same id.
    NotDurable,
    /// Ask the cluster to assign the open to this node.
    Claim,
    /// Fail the reclaim.
    Refuse,
    /// Reset the connection, so that the client retries. A refusal would make the client give up its handle.
    Reset,
    /// Report to the cluster that Samba has granted the reclaim.
    Grant,
    /// Commit the changed record.
    Update,
    /// Commit the changed record, and mark the open as disconnected.
    Disconnect,
    /// Let `smbd` store the record. The cluster does not need to know about this store.
    Proceed,
    /// Report success without storing the record, because the store would overwrite the current holder's
    /// record.
    Skip,
}

/// Chooses the action for a store. `is_protected` says whether the current CREATE is in a protected share.
/// `is_connected` says whether the new record names a process.
pub(super) fn decide(intent: Intent, standing: Standing, is_protected: bool, is_connected: bool) -> Action {
    use Standing::*;
    match (intent, standing) {
        // After a failed claim, Samba stores the open as disconnected. This store must not be refused, or
        // Samba would crash (4.17: smbXsrv_open_close uses the record after it is freed).
        (Intent::Claim, Unknown) if !is_connected => Action::Proceed,
        (Intent::Claim, _) if !is_connected => Action::Skip,
        (Intent::New, Unknown) if is_protected => Action::Protect,
        // The client is reclaiming an open that the cluster has closed, although Samba still has its record.
        (Intent::Claim, Unknown) if is_protected => Action::Refuse,
        // The cluster has closed the open between the claim and the grant. Samba cannot undo a grant, so
        // reset the client's connection. The client's next attempt to reclaim the open is then refused.
        (Intent::Grant, Unknown) if is_protected => Action::Reset,
        (_, Unknown) => Action::Proceed,

        // A process repeats its request after the sidecar has restarted, so these arms must also accept a
        // request that has already been carried out. For example, if a claim is repeated, the process already
        // holds the open (`Own`).
        (Intent::New | Intent::Change, Own) => Action::Update,
        (Intent::Claim, Kept | Elsewhere | Own) => Action::Claim,
        (Intent::Grant, Own) => Action::Grant,
        (Intent::Disconnect, Own | Kept) => Action::Disconnect,

        // The client's previous process is about to give up the open, so make the client retry. Normally, the
        // reclaim has already waited in `wait_for_previous_process`. It gets here only if the previous
        // process's last request was still uncommitted during that wait.
        (Intent::Claim, Leaving) => Action::Reset,
        (Intent::New, _) => Action::NotDurable,
        (Intent::Claim | Intent::Grant, _) => Action::Refuse,
        (Intent::Change | Intent::Disconnect, _) => Action::Skip,
    }
}
