//! The state of a node's access to the storage. The rules that change it are in `storage`.

use std::sync::Arc;

use derive_more::Display;

use crate::state::{Incarnation, NodeId};

/// The state of a node's access to the storage. It is tracked only for storage that needs a fence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StorageClient {
    /// The host name by which the storage and the fence agents know the machine.
    pub host: Arc<str>,
    /// Whether the node may be writing to the storage.
    pub state: StorageState,
    /// The most recent incarnation of the node that was attached to the storage.
    pub incarnation: Incarnation,
    /// The node that is currently trying to fence this node, if any.
    pub fencer: Option<NodeId>,
    /// Whether the leader has ordered this node to be fenced, but no other node has started an attempt yet.
    /// While this is true, this node can still avoid the fence by releasing the storage itself.
    pub is_only_ordered: bool,
    /// Opaque data that the node needs to lift its fence. Empty unless the state is [`StorageState::Fenced`].
    pub receipt: Arc<str>,
    /// The log index of the last change.
    pub changed_at: u64,
}

/// Whether the node may be writing to the storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
#[display(rename_all = "kebab-case")]
pub enum StorageState {
    /// The node has no SMB writes in flight, and admits no SMB clients.
    Released,
    /// The node's SMB service is using the storage.
    Attached,
    /// The node's SMB service is down, so the node has to be fenced. It can still avoid the fence by
    /// reporting that its writes have ended.
    Due,
    /// Other nodes are trying to cut the node off from the storage.
    Fencing,
    /// The node was cut off from the storage, and has to mount it again.
    Fenced,
    /// The fence has failed permanently, so the node's opens are closed. The node has to mount the storage
    /// again.
    Unfenced,
}

/// A change of a [`StorageClient`]. A change that the current state does not allow has no effect.
#[derive(Clone, Debug, PartialEq, Eq, Display)]
#[display(rename_all = "kebab-case")]
pub enum StorageChange {
    /// The node's SMB service is about to admit clients.
    #[display("attach host={host}")]
    Attach {
        /// See [`StorageClient::host`].
        host: Arc<str>,
    },
    /// The node reports that it has no writes in flight.
    Release,
    /// An attempt to fence the node has failed. Any other node may try next.
    RequestFence,
    /// Another node begins an attempt to fence the node.
    #[display("begin-fence by={by}")]
    BeginFence {
        /// The node that makes the attempt.
        by: NodeId,
    },
    /// The attempt has succeeded, or an operator has confirmed the fence.
    #[display("confirm-fence")]
    ConfirmFence {
        /// See [`StorageClient::receipt`].
        receipt: Arc<str>,
    },
    /// Gives up the fence, because no attempt has succeeded in time.
    AbandonFence,
    /// The node's storage needs no fence any more.
    Forget,
}

impl StorageClient {
    /// Whether the node's `FenceTarget` (the machine and the storage sessions to cut off) is read-only,
    /// except that sessions may be added. This lasts from the start of a fence until the node has replaced
    /// the sessions that were cut off.
    #[must_use]
    pub fn keeps_target(&self) -> bool {
        matches!(self.state, StorageState::Fencing | StorageState::Fenced | StorageState::Unfenced)
    }

    /// Whether an attempt to fence the node has begun, so that it may be cut off already.
    #[must_use]
    pub fn has_fence_begun(&self) -> bool {
        self.state == StorageState::Fencing && !self.is_only_ordered
    }

    /// Whether a failover is waiting for this node to release the storage or to be fenced.
    #[must_use]
    pub fn awaits_fence(&self) -> bool {
        matches!(self.state, StorageState::Due | StorageState::Fencing)
    }
}
