//! Defines the valid reasons for which a client may lose an open (`Excuse`). Also defines `InjectedFault`,
//! which says which fault such a loss is attributed to.

use std::time::Instant;

use super::schedule::Fault;

/// A valid reason for refusing the reclaim of an acknowledged open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub enum Excuse {
    /// The open was not durable: its lease had no HANDLE caching.
    #[display("never durable")]
    NeverDurable,
    /// A CLOSE was in flight.
    #[display("close in flight")]
    CloseUnderWay,
    /// The durable timeout of the open had expired.
    #[display("expired")]
    Expired,
    /// Other clients had the file open too, and this version of Samba never lets a client reclaim an open in
    /// that case.
    #[display("others had it open")]
    OthersHadItOpen,
    /// Another client may have been granted a conflicting open while this client was disconnected.
    #[display("conflicting open")]
    Intruder,
    /// The share has relaxed durability, and the client changed the file through this open shortly before its
    /// `smbd` died. No FLUSH followed that change.
    #[display("dirty")]
    Dirty,
    /// The file had an unsynced change from an earlier open, and a power cut may have undone that change.
    #[display("earlier change undone")]
    EarlierChangeUndone,
}

/// The fault that was injected in this round. Losses are attributed to it.
#[derive(Clone, Debug)]
pub(super) struct InjectedFault {
    pub(super) fault: Fault,
    pub(super) at: Instant,
    pub(super) victims: Vec<usize>,
}
