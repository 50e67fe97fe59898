//! A node's client of the storage. The rules are in `storage`.

use std::sync::Arc;

use derive_more::Display;

use crate::state::{Incarnation, NodeId};

/// A node's client of storage that needs a fence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StorageClient {
    /// The host name by which the storage and the fence agents know the machine.
    pub host: Arc<str>,
    /// Whether it may write.
    pub state: StorageState,
    /// The newest incarnation that was attached.
    pub incarnation: Incarnation,
    /// The node whose attempt at the fence is in progress.
    pub fencer: Option<NodeId>,
    /// Whether a remedy has ordered its fence, and no attempt has begun. The node may then still release it.
    pub is_only_ordered: bool,
    /// What the node needs to lift its fence. Opaque, and empty unless it is [`StorageState::Fenced`].
    pub receipt: Arc<str>,
    /// The log index of the last change.
    pub changed_at: u64,
}

/// Whether a node's client of the storage may write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
#[display(rename_all = "kebab-case")]
pub enum StorageState {
    /// It has no writes of an SMB service in flight. The node admits no client.
    Released,
    /// The node's SMB service uses it.
    Attached,
    /// That service is down. The node may still report that its writes have ended.
    Due,
    /// Other nodes try to cut it off.
    Fencing,
    /// It was cut off. The node has to replace it.
    Fenced,
    /// The fence has failed for good, and the opens are closed. The node has to replace it.
    Unfenced,
}

/// A change of a [`StorageClient`]. One that its state does not allow has no effect.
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
    /// An attempt at the node's fence has failed. Any node may try next.
    RequestFence,
    /// A node begins an attempt at the fence.
    #[display("begin-fence by={by}")]
    BeginFence {
        /// That node.
        by: NodeId,
    },
    /// The attempt has succeeded, or an operator has confirmed the fence.
    #[display("confirm-fence")]
    ConfirmFence {
        /// See [`StorageClient::receipt`].
        receipt: Arc<str>,
    },
    /// No attempt has succeeded in time.
    AbandonFence,
    /// The node's storage needs no fence any more.
    Forget,
}

impl StorageClient {
    /// Whether its node's fence target may only grow, because the node has yet to replace what was hit.
    #[must_use]
    pub fn keeps_target(&self) -> bool {
        matches!(self.state, StorageState::Fencing | StorageState::Fenced | StorageState::Unfenced)
    }

    /// Whether its fence is in progress, and may have cut the node off already.
    #[must_use]
    pub fn has_fence_begun(&self) -> bool {
        self.state == StorageState::Fencing && !self.is_only_ordered
    }

    /// Whether a failover waits for this client's release or fence.
    #[must_use]
    pub fn awaits_fence(&self) -> bool {
        matches!(self.state, StorageState::Due | StorageState::Fencing)
    }
}
