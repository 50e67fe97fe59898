//! The errors that keep a node from starting.

use statedb::store::StoreError;

/// Why a node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A store has failed, or its bytes are damaged.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The stored state cannot be used: it is from a newer release or another cluster, it is incomplete, or
    /// there is a gap between its last entry and the first entry of the log.
    #[error(transparent)]
    State(anyhow::Error),
    /// The membership does not have this node.
    #[error(
        "node {0} was removed from the cluster, or the data directory is another node's: if `holdfast nodes` on another node lists this id, empty the data directory; otherwise correct the id in node.toml, or disable this service"
    )]
    NoMember(u64),
    /// Any other failure. The next start may succeed.
    #[error(transparent)]
    Other(#[from] anyhow::Error),
}

impl StartError {
    /// Whether the next start will fail too, unless an operator acts.
    #[must_use]
    pub fn is_lasting(&self) -> bool {
        match self {
            Self::Store(error) => matches!(error, StoreError::Damaged { .. }),
            Self::State(_) | Self::NoMember(_) => true,
            Self::Other(_) => false,
        }
    }
}
