//! Valid reasons for the loss of an open, and the injected fault that may be one.

use std::{fmt, time::Instant};

use super::schedule::Fault;

/// Why an acknowledged open may be refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Excuse {
    /// The open was not durable: its lease had no HANDLE caching.
    NeverDurable,
    /// A CLOSE was in flight.
    CloseUnderWay,
    /// Its timeout had passed.
    Expired,
    /// Its file was to be deleted at the close. Samba closes such an open when the connection is lost.
    DeletedOnClose,
    /// Other clients had the file open too, and this version of Samba never reclaims such an open.
    OthersHadItOpen,
    /// A conflicting open was or may have been granted while its client was disconnected.
    Intruder,
    /// Its share is relaxed, and it had changed its file without a FLUSH shortly before its `smbd` died.
    Dirty,
    /// A power cut may have undone an unsynced change that an earlier open of its file had made.
    EarlierChangeUndone,
}

impl fmt::Display for Excuse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::NeverDurable => "never durable",
            Self::CloseUnderWay => "close in flight",
            Self::Expired => "expired",
            Self::DeletedOnClose => "deleted on close",
            Self::OthersHadItOpen => "others had it open",
            Self::Intruder => "conflicting open",
            Self::Dirty => "dirty",
            Self::EarlierChangeUndone => "earlier change undone",
        })
    }
}

/// The fault of this round, to attribute losses to it.
#[derive(Clone, Debug)]
pub(super) struct InjectedFault {
    pub(super) fault: Fault,
    pub(super) at: Instant,
    pub(super) victims: Vec<usize>,
}
