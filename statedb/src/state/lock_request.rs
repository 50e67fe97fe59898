//! A LOCK request, as its SMB server has decoded it. `decided::lock` has the rules.

use crate::state::{Dialect, DurableFileId};

/// A LOCK request (MS-SMB2 2.2.26). It contains either only locks or only unlocks. Locking is atomic.
/// Unlocking stops at the first element that fails; the elements before it stay unlocked
/// (MS-SMB2 3.3.5.14.1).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lock {
    /// The open.
    pub open: DurableFileId,
    /// What is locked or unlocked, in this order.
    pub elements: Vec<LockElement>,
    /// LockSequenceNumber and LockSequenceIndex of the request.
    pub sequence: LockSequence,
    /// The dialect of the connection.
    pub dialect: Dialect,
    /// Whether server and client announced SMB2_GLOBAL_CAP_MULTI_CHANNEL.
    pub multichannel: bool,
}

/// The lock sequence of a LOCK request (MS-SMB2 2.2.26): on the wire `index << 4 | number`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LockSequence {
    /// An entry of `Open.LockSequenceArray`, 1 to 64. With any other value, replays are not detected.
    pub index: u32,
    /// A four-bit number. The client changes it with every request that uses this entry.
    pub number: u8,
}

/// One range of a LOCK request (MS-SMB2 2.2.26.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LockElement {
    /// Its first byte.
    pub offset: u64,
    /// Its length in bytes; may be 0.
    pub length: u64,
    /// What to do with it.
    pub kind: LockKind,
}

/// What to do with a range. No lock blocks here: without SMB2_LOCKFLAG_FAIL_IMMEDIATELY, the SMB server
/// retries the request while its client waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockKind {
    /// SMB2_LOCKFLAG_SHARED_LOCK.
    Shared,
    /// SMB2_LOCKFLAG_EXCLUSIVE_LOCK.
    Exclusive,
    /// SMB2_LOCKFLAG_UNLOCK.
    Unlock,
}
