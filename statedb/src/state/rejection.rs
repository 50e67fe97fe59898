//! Why requests are refused, and with which status.

use crate::state::{DurableFileId, FileKey, Incarnation, LeaseId, Millis, NodeId, Owner, ShareName};

/// NTSTATUS values (MS-ERREF 2.3.1).
mod ntstatus {
    pub(super) const UNSUCCESSFUL: u32 = 0xC000_0001;
    pub(super) const INVALID_PARAMETER: u32 = 0xC000_000D;
    pub(super) const INVALID_DEVICE_REQUEST: u32 = 0xC000_0010;
    pub(super) const ACCESS_DENIED: u32 = 0xC000_0022;
    pub(super) const OBJECT_NAME_NOT_FOUND: u32 = 0xC000_0034;
    pub(super) const SHARING_VIOLATION: u32 = 0xC000_0043;
    pub(super) const LOCK_NOT_GRANTED: u32 = 0xC000_0055;
    pub(super) const DELETE_PENDING: u32 = 0xC000_0056;
    pub(super) const RANGE_NOT_LOCKED: u32 = 0xC000_007E;
    pub(super) const INSUFFICIENT_RESOURCES: u32 = 0xC000_009A;
    pub(super) const FILE_FORCED_CLOSED: u32 = 0xC000_00B6;
    pub(super) const REQUEST_NOT_ACCEPTED: u32 = 0xC000_00D0;
    pub(super) const INVALID_OPLOCK_PROTOCOL: u32 = 0xC000_00E3;
    /// Only a bug in the SMB server or in the sidecar causes this status. No client can cause it.
    pub(super) const INTERNAL_ERROR: u32 = 0xC000_00E5;
    pub(super) const CANCELLED: u32 = 0xC000_0120;
    pub(super) const FILE_CLOSED: u32 = 0xC000_0128;
    pub(super) const INVALID_DEVICE_STATE: u32 = 0xC000_0184;
    pub(super) const INVALID_LOCK_RANGE: u32 = 0xC000_01A1;
    pub(super) const DUPLICATE_OBJECTID: u32 = 0xC000_022A;
    /// The client should retry, here or at another node, and must not consider its handle lost. The cause is
    /// that its own CREATE is in progress, a persistent open has precedence, or the open is at another node.
    pub(super) const FILE_NOT_AVAILABLE: u32 = 0xC000_0467;
}

/// Defines `Rejection`, and maps each variant to the NTSTATUS that is written after it.
macro_rules! with_ntstatus {
    (
        $(#[$about:meta])+
        pub enum Rejection {
            $($(#[$attribute:meta])+ $name:ident $(($value:ty))? $({ $($fields:tt)+ })? => $status:ident,)+
        }
    ) => {
        $(#[$about])+
        pub enum Rejection {
            $($(#[$attribute])+ $name $(($value))? $({ $($fields)+ })?,)+
        }

        impl Rejection {
            /// The NTSTATUS that an SMB server returns (MS-SMB2 3.3.5.9.7, 3.3.5.9.12).
            #[must_use]
            pub fn ntstatus(&self) -> u32 {
                match self {
                    $(Self::$name { .. } => ntstatus::$status,)+
                }
            }
        }

        /// The name, the status and the value of the status for each rejection.
        #[cfg(test)]
        const STATUSES: &[(&str, &str, u32)] =
            &[$((stringify!($name), stringify!($status), ntstatus::$status),)+];
    };
}
with_ntstatus! {
    /// Why a request is refused.
    #[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
    pub enum Rejection {
        /// The proposer is fenced: it was declared down, superseded, or never registered.
        #[error("{proposer} is fenced: {}", reason_of_fence(*.proposer, *.current))]
        Fenced {
            /// The proposer.
            proposer: Owner,
            /// The node's newest incarnation, if it ever registered.
            current: Option<Incarnation>,
        } => FILE_NOT_AVAILABLE,
        /// The sequence is below the proposer's window. Either the response was acknowledged and evicted from
        /// the cache, or the request comes from an earlier run of the sidecar.
        #[error("the response to request {sequence} is no longer stored")]
        ResponseEvicted {
            /// The sequence of the request.
            sequence: u64,
        } => INTERNAL_ERROR,
        /// The proposer has too many outstanding requests. The request was not processed, and can be retried
        /// after other requests have completed.
        #[error("more than {limit} requests are outstanding")]
        TooManyOutstanding {
            /// The limit.
            limit: u64,
        } => INSUFFICIENT_RESOURCES,
        /// There is no such open.
        #[error("there is no open {0}")]
        OpenNotFound(DurableFileId) => OBJECT_NAME_NOT_FOUND,
        /// Another open has this id, or a waiting CREATE has reserved it.
        #[error("the id of open {0} is in use")]
        DurableFileIdInUse(DurableFileId) => DUPLICATE_OBJECTID,
        /// The open belongs to another SMB server, or is an orphan.
        #[error("open {open} {}", whose(*.holder))]
        NotOwner {
            /// The open.
            open: DurableFileId,
            /// Its owner or keeper, if any.
            holder: Option<Owner>,
        } => FILE_NOT_AVAILABLE,
        /// The open is connected. Only a disconnected one can be reclaimed.
        #[error("open {open} is connected through {owner}")]
        OpenConnected {
            /// The open.
            open: DurableFileId,
            /// Its owner.
            owner: Owner,
        } => OBJECT_NAME_NOT_FOUND,
        /// The open has another CreateGuid.
        #[error("open {0} was made with another CreateGuid")]
        CreateGuidMismatch(DurableFileId) => OBJECT_NAME_NOT_FOUND,
        /// The durability contexts exclude each other.
        #[error("the durability contexts exclude each other")]
        ContextsExcludeEachOther => INVALID_PARAMETER,
        /// An open with a lease can be reclaimed only by the client that made it.
        #[error("the lease of open {0} belongs to another client")]
        ClientGuidMismatch(DurableFileId) => OBJECT_NAME_NOT_FOUND,
        /// The open has a lease but the request has no lease context, or vice versa.
        #[error("only one of open {0} and the request has a lease")]
        LeaseContextMismatch(DurableFileId) => OBJECT_NAME_NOT_FOUND,
        /// The lease context has another key or version than the lease of the open.
        #[error("open {0} has another lease")]
        LeaseKeyMismatch(DurableFileId) => OBJECT_NAME_NOT_FOUND,
        /// The open does not outlive its connection: it is not durable, or has no handle caching.
        #[error("open {0} does not outlive its connection")]
        NotPreserved(DurableFileId) => OBJECT_NAME_NOT_FOUND,
        /// The open is persistent, and the request lacks the persistent flag.
        #[error("open {0} is persistent and the request does not say so")]
        PersistentFlagMissing(DurableFileId) => OBJECT_NAME_NOT_FOUND,
        /// The request has the persistent flag, and the open is not persistent; or a replay of a persistent
        /// open lacks the flag.
        #[error("only one of open {0} and the request is persistent")]
        PersistentFlagMismatch(DurableFileId) => INVALID_PARAMETER,
        /// The open has a lease, and the request names another path.
        #[error("open {0} has another path")]
        PathMismatch(DurableFileId) => INVALID_PARAMETER,
        /// The open belongs to another user.
        #[error("open {0} belongs to another user")]
        UserMismatch(DurableFileId) => ACCESS_DENIED,
        /// The share modes of the request and an open exclude each other.
        #[error("open {with} does not allow this kind of sharing")]
        SharingViolation {
            /// The conflicting open.
            with: DurableFileId,
        } => SHARING_VIOLATION,
        /// The file belongs to a disconnected persistent open, whose client must be able to reclaim it.
        #[error("the file is reserved for the client of persistent open {0}")]
        HeldByPersistentOpen(DurableFileId) => FILE_NOT_AVAILABLE,
        /// The directory cannot be renamed, because a file below it is open.
        #[error("open {0} is below this directory")]
        OpenBelowDirectory(DurableFileId) => ACCESS_DENIED,
        /// The file is to be deleted.
        #[error("file {0} is to be deleted")]
        DeletePending(FileKey) => DELETE_PENDING,
        /// The deletion of this file is assigned to another SMB server, or is already done.
        #[error("this SMB server was not told to delete file {0}")]
        DeletionNotAssigned(FileKey) => INTERNAL_ERROR,
        /// An open with this CreateGuid exists already.
        #[error("open {0} already has this CreateGuid")]
        CreateGuidInUse(DurableFileId) => DUPLICATE_OBJECTID,
        /// The request replays a CREATE that is still waiting for a break.
        #[error("the same CREATE is still waiting")]
        CreatePending => FILE_NOT_AVAILABLE,
        /// The request replays a CREATE for a persistent open, but that open does not exist or has been used.
        #[error("this CREATE has no persistent open that can be replayed")]
        NothingToReplay => FILE_NOT_AVAILABLE,
        /// The replay names another lease key than the original CREATE, or only one of the two requests has a
        /// lease.
        #[error("open {0} was made by another CREATE")]
        ReplayMismatch(DurableFileId) => ACCESS_DENIED,
        /// The open belongs to the same or a later instance of the application.
        #[error("open {0} belongs to the same or a later instance of the application")]
        AppInstanceNotLater(DurableFileId) => FILE_FORCED_CLOSED,
        /// The lease key is in use for another file.
        #[error("lease {} belongs to another file", .0.key)]
        LeaseKeyInUse(LeaseId) => INVALID_PARAMETER,
        /// The range conflicts with an existing lock. The lock may belong to the same open.
        #[error("open {with} has locked the range")]
        LockNotGranted {
            /// The open that has the lock.
            with: DurableFileId,
        } => LOCK_NOT_GRANTED,
        /// The open has no lock with exactly this range.
        #[error("open {0} has not locked exactly this range")]
        RangeNotLocked(DurableFileId) => RANGE_NOT_LOCKED,
        /// The request mixes locking and unlocking, has no ranges, or concerns a directory.
        #[error("the lock request for open {0} is not valid")]
        InvalidLockRequest(DurableFileId) => INVALID_PARAMETER,
        /// The range ends beyond the largest 64-bit offset.
        #[error("the lock range for open {0} ends beyond the largest offset in a file")]
        InvalidLockRange(DurableFileId) => INVALID_LOCK_RANGE,
        /// The open would exceed its limit on byte-range locks.
        #[error("an open can have at most {limit} locks")]
        TooManyLocks {
            /// The limit.
            limit: u64,
        } => INSUFFICIENT_RESOURCES,
        /// The FileId belongs to no connected open of this SMB server.
        #[error("open {0} is closed, or connected through another node")]
        FileClosed(DurableFileId) => FILE_CLOSED,
        /// No break of this oplock is in progress.
        #[error("no break of the oplock of open {0} is in progress")]
        OplockNotBreaking(DurableFileId) => INVALID_DEVICE_STATE,
        /// An oplock break was acknowledged with a level that is not possible after a break.
        #[error("the oplock of open {0} cannot be broken to this level")]
        OplockLevelNotAccepted(DurableFileId) => INVALID_OPLOCK_PROTOCOL,
        /// An oplock break was acknowledged with the level LEASE, which an oplock cannot have.
        #[error("open {0} has an oplock, and its break was acknowledged with a lease")]
        OplockLevelIsLease(DurableFileId) => INVALID_PARAMETER,
        /// There is no such lease.
        #[error("there is no lease {}", .0.key)]
        LeaseNotFound(LeaseId) => OBJECT_NAME_NOT_FOUND,
        /// No break of this lease is in progress.
        #[error("no break of lease {} is in progress", .0.key)]
        LeaseNotBreaking(LeaseId) => UNSUCCESSFUL,
        /// The acknowledgement of a lease break keeps more caching than the break allows.
        #[error("the acknowledgement of lease {} keeps more than its break allows", .0.key)]
        LeaseStateNotAccepted(LeaseId) => REQUEST_NOT_ACCEPTED,
        /// The dialect has no resilient opens.
        #[error("SMB 2.0.2 has no resiliency")]
        ResiliencyNotInDialect => INVALID_DEVICE_REQUEST,
        /// The requested resiliency timeout is longer than allowed.
        #[error("an open is resilient for {limit} at most")]
        ResiliencyTooLong {
            /// The limit.
            limit: Millis,
        } => INVALID_PARAMETER,
        /// The request was cancelled while it waited.
        #[error("the request was cancelled while it waited")]
        Cancelled => CANCELLED,
        /// Too many requests are waiting.
        #[error("{limit} requests wait for breaks, which is the limit")]
        TooManyWaiting {
            /// The limit.
            limit: u64,
        } => INSUFFICIENT_RESOURCES,
        /// The request does not match the arbiter with which the SMB server has registered.
        #[error("the SMB server has registered with another arbiter")]
        WrongArbiter => INTERNAL_ERROR,
        /// An update may not change the CreateGuid, the owner's SID, the share or the file: these identify
        /// the open.
        #[error("an update must not change the CreateGuid, owner, share or file of open {0}")]
        IdentityChanged(DurableFileId) => INTERNAL_ERROR,
        /// Another SMB server with the same records has changed the open first. The proposer has to read the
        /// records again.
        #[error("open {0} has changed in the meantime")]
        OpenChanged(DurableFileId) => INTERNAL_ERROR,
        /// Another node serves the share, or has a connected open in it.
        #[error("share {share} is served by {owner}")]
        ShareServedElsewhere {
            /// The share.
            share: ShareName,
            /// The incarnation on that node.
            owner: Owner,
        } => FILE_NOT_AVAILABLE,
        /// The opens of all users together would exceed the cluster's budget.
        #[error("the opens of the cluster would exceed their budget of {limit} bytes")]
        ClusterOverBudget {
            /// The budget.
            limit: u64,
        } => INSUFFICIENT_RESOURCES,
        /// The opens of this user would exceed the user's budget.
        #[error("the opens of the user would exceed their budget of {limit} bytes")]
        UserOverBudget {
            /// The budget.
            limit: u64,
        } => INSUFFICIENT_RESOURCES,
        /// The proposer's node, or a quorum, has too little disk space for new opens. The proposer's node
        /// refuses the request locally, without a log entry.
        #[error("the disks of the cluster have no space for new opens")]
        DiskFull => INSUFFICIENT_RESOURCES,
        /// The limit on served shares is reached.
        #[error("{limit} shares are served, which is the limit")]
        TooManyShares {
            /// The limit.
            limit: u64,
        } => INSUFFICIENT_RESOURCES,
        /// The description of the open, with its image, is too large.
        #[error("the description of open {open} is larger than {limit} bytes")]
        OpenTooLarge {
            /// The open.
            open: DurableFileId,
            /// The limit, in bytes.
            limit: u64,
        } => INSUFFICIENT_RESOURCES,
        /// The durable timeout of the open exceeds the limit.
        #[error("the timeout of open {open} is longer than {limit}")]
        TimeoutTooLong {
            /// The open.
            open: DurableFileId,
            /// The limit.
            limit: Millis,
        } => INSUFFICIENT_RESOURCES,
        /// The proposer's node is drained.
        #[error("node {0} is drained: it gets no clients until an operator undrains it")]
        NodeDrained(NodeId) => FILE_NOT_AVAILABLE,
        /// The node has never registered an SMB service.
        #[error("node {0} has never had an SMB service, or is not in this cluster")]
        NodeNotFound(NodeId) => INTERNAL_ERROR,
        /// The limit on registered nodes is reached.
        #[error("{limit} nodes have registered, which is the limit")]
        TooManyNodes {
            /// The limit.
            limit: u64,
        } => INSUFFICIENT_RESOURCES,
        /// The settings have changed since the proposer read them.
        #[error("the settings have changed in the meantime")]
        SettingsOutdated => INTERNAL_ERROR,
        /// These timeouts would allow a split brain: two SMB services could have the same open.
        #[error(
            "self_fence_after + clock_skew_max < node_down_after does not hold: \
             two nodes could have the same open"
        )]
        UnsafeTiming => INTERNAL_ERROR,
    }
}

fn whose(holder: Option<Owner>) -> String {
    holder.map_or_else(|| "is an orphan".to_owned(), |holder| format!("belongs to {holder}"))
}

fn reason_of_fence(proposer: Owner, current: Option<Incarnation>) -> String {
    match current {
        None => "its node never registered".to_owned(),
        Some(current) if current == proposer.incarnation => "it was declared down".to_owned(),
        Some(current) => format!("the newest incarnation of its node is {current}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{ClientGuid, LeaseKey};

    /// In `smb.proto`, the comment of each rejection ends with the name of its status. The values are in
    /// `SEMANTICS.md`.
    #[test]
    fn every_rejection_has_its_documented_status() {
        let proto = include_str!("../../../proto/proto/smb.proto");
        let (_, proto) = proto.split_once("message Rejection {").expect("it is there");
        let semantics = include_str!("../../SEMANTICS.md");
        for (name, status, value) in STATUSES {
            let is_field = |line: &str| {
                let field = line.split_once(" = ").and_then(|(field, _)| field.rsplit(' ').next());
                field.is_some_and(|field| field.replace('_', "").starts_with(&name.to_lowercase()))
            };
            let comments = proto.lines().take_while(|line| !is_field(line));
            let documented = comments.filter_map(|line| line.strip_suffix(']')?.rsplit('[').next()).last();
            assert_eq!(documented, Some(*status), "{name}");
            let row = format!("| {status} | {value:#010X} |");
            assert!(semantics.contains(&row), "{row}");
        }
    }

    #[test]
    fn rejections_are_shown_as_sentences() {
        let owner = |incarnation| Owner { node: NodeId(1), incarnation: Incarnation(incarnation) };
        let fenced = |current| Rejection::Fenced { proposer: owner(1), current };
        let open = DurableFileId(7);
        let lease = LeaseId { client_guid: ClientGuid([1; 16]), key: LeaseKey([9; 16]) };
        for (rejection, sentence) in [
            (fenced(None), "1.1 is fenced: its node never registered"),
            (fenced(Some(Incarnation(1))), "1.1 is fenced: it was declared down"),
            (fenced(Some(Incarnation(2))), "1.1 is fenced: the newest incarnation of its node is 2"),
            (Rejection::NotOwner { open, holder: Some(owner(2)) }, "open 7 belongs to 1.2"),
            (Rejection::NotOwner { open, holder: None }, "open 7 is an orphan"),
            (Rejection::LeaseNotFound(lease), "there is no lease 09090909090909090909090909090909"),
        ] {
            assert_eq!(rejection.to_string(), sentence);
        }
    }
}
