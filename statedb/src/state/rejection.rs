//! Why requests are refused, and with which status.

use std::sync::Arc;

use crate::state::{DurableFileId, FileKey, Incarnation, Millis, NodeId, Owner, ShareName};

/// NTSTATUS values (MS-ERREF 2.3.1).
mod ntstatus {
    pub(super) const OBJECT_NAME_NOT_FOUND: u32 = 0xC000_0034;
    pub(super) const SHARING_VIOLATION: u32 = 0xC000_0043;
    pub(super) const DELETE_PENDING: u32 = 0xC000_0056;
    pub(super) const INSUFFICIENT_RESOURCES: u32 = 0xC000_009A;
    /// Only a bug in the SMB server or in the sidecar causes this status. No client can cause it.
    pub(super) const INTERNAL_ERROR: u32 = 0xC000_00E5;
    pub(super) const FILE_CLOSED: u32 = 0xC000_0128;
    pub(super) const DUPLICATE_OBJECTID: u32 = 0xC000_022A;
    /// This status tells the client to retry, at this node or another, and not to consider its handle lost.
    /// It is returned if this node has been declared down or is drained, or if another node has the open or
    /// its share.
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

        /// The name and the status of each rejection.
        #[cfg(test)]
        const STATUSES: &[(&str, &str)] = &[$((stringify!($name), stringify!($status)),)+];
    };
}
with_ntstatus! {
    /// Why a request is refused.
    #[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
    pub enum Rejection {
        /// The proposer may not act: it was declared down, was superseded, or never registered.
        #[error("{proposer} is fenced: {}", reason_of_fence(*.proposer, *.current))]
        Fenced {
            /// The proposer.
            proposer: Owner,
            /// The node's newest incarnation, if it ever registered.
            current: Option<Incarnation>,
        } => FILE_NOT_AVAILABLE,
        /// The request's sequence number is too old. Either the proposer has already acknowledged the
        /// response, which was then evicted from the cache, or the request comes from an earlier run of the
        /// sidecar.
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
        /// Another open has this id.
        #[error("the id of open {0} is in use")]
        DurableFileIdInUse(DurableFileId) => DUPLICATE_OBJECTID,
        /// The open belongs to another SMB server, or is an orphan.
        #[error("open {open} {}", whose(*.holder))]
        NotOwner {
            /// The open.
            open: DurableFileId,
            /// The incarnation that holds the open. `None` for an orphan.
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
        /// The CreateGuid in the reclaim does not match the open's CreateGuid.
        #[error("open {0} was made with another CreateGuid")]
        CreateGuidMismatch(DurableFileId) => OBJECT_NAME_NOT_FOUND,
        /// The reported open conflicts with an open of another SMB server.
        #[error("open {with} does not allow this kind of sharing")]
        SharingViolation {
            /// The conflicting open.
            with: DurableFileId,
        } => SHARING_VIOLATION,
        /// The file is to be deleted.
        #[error("file {0} is to be deleted")]
        DeletePending(FileKey) => DELETE_PENDING,
        /// The deletion of this file is assigned to another SMB server, or is already done.
        #[error("this SMB server was not told to delete file {0}")]
        DeletionNotAssigned(FileKey) => INTERNAL_ERROR,
        /// The open would exceed its limit on byte-range locks.
        #[error("an open can have at most {limit} locks")]
        TooManyLocks {
            /// The limit.
            limit: u64,
        } => INSUFFICIENT_RESOURCES,
        /// This SMB server has no connected open with that FileId.
        #[error("open {0} is closed, or connected through another node")]
        FileClosed(DurableFileId) => FILE_CLOSED,
        /// An update may not change the CreateGuid, the owner's SID, the share or the file: these identify
        /// the open.
        #[error("an update must not change the CreateGuid, owner, share or file of open {0}")]
        IdentityChanged(DurableFileId) => INTERNAL_ERROR,
        /// The update is out of date, because another server in the Samba cluster changed the open first. The
        /// proposer has to read Samba's records again.
        #[error("open {0} has changed in the meantime")]
        OpenChanged(DurableFileId) => INTERNAL_ERROR,
        /// Another node serves the share, or has a connected open in it.
        #[error("share {share} is served by {owner}")]
        ShareServedElsewhere {
            /// The share.
            share: ShareName,
            /// The SMB service that is using the share.
            owner: Owner,
        } => FILE_NOT_AVAILABLE,
        /// The proposer's storage has only a delayed copy of the share.
        #[error("another site has the current copy of share {0}")]
        ShareAtOtherSite(ShareName) => FILE_NOT_AVAILABLE,
        /// No node serves a share while it moves.
        #[error("share {0} is moving")]
        ShareMoving(ShareName) => FILE_NOT_AVAILABLE,
        /// A job cannot begin, or a node cannot become remote. The text says why.
        #[error("{0}")]
        PlacementRefused(Arc<str>) => INTERNAL_ERROR,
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
        /// There is too little disk space for new opens, either on the proposer's node or on nodes that are
        /// needed for a quorum. This rejection never goes through the log: the proposer's own node refuses
        /// the request.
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
        /// The state has changed since the leader decided on a remedy.
        #[error("the remedy does not fit the state of the cluster any more")]
        RemedyOutdated => INTERNAL_ERROR,
        /// The remedy could power off a machine that the cluster needs for its quorum.
        #[error("without node {0}, the cluster would have no quorum")]
        CostsQuorum(NodeId) => INTERNAL_ERROR,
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

    /// Checks each rejection's NTSTATUS against `smb.proto`, which names the status in brackets at the end of
    /// the rejection's comment.
    #[test]
    fn every_rejection_has_its_documented_status() {
        let proto = include_str!("../../../proto/proto/smb.proto");
        let (_, proto) = proto.split_once("message Rejection {").expect("it is there");
        for (name, status) in STATUSES {
            let is_field = |line: &str| {
                let field = line.split_once(" = ").and_then(|(field, _)| field.rsplit(' ').next());
                field.is_some_and(|field| field.replace('_', "").starts_with(&name.to_lowercase()))
            };
            let comments = proto.lines().take_while(|line| !is_field(line));
            let documented = comments.filter_map(|line| line.strip_suffix(']')?.rsplit('[').next()).last();
            assert_eq!(documented, Some(*status), "{name}");
        }
    }
}
