//! The replicated state as the other parts of the sidecar see it.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use statedb::{Arbiter, Command, DurableFileId, Instance, LogId, Open, Outcome, Owner, Request, State};
use support::os;
use tracing::{error, info, warn};

use crate::authentication::Authenticator;
use crate::consensus::{Answer, Consensus};
use crate::proposer::{Proposer, RequestError};
use crate::raft::ProposeError;

/// [`Replica::changed`] reads the state at most this often, so that it adds little load to a busy node.
const READ_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// This node's copy of the state: read it, wait for it, subscribe to it, propose changes. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Replica {
    consensus: Arc<dyn Consensus>,
    authenticator: Arc<Authenticator>,
}

impl Deref for Replica {
    type Target = dyn Consensus;

    fn deref(&self) -> &Self::Target {
        &*self.consensus
    }
}

/// Methods for creating a replica and reading its state.
impl Replica {
    /// The replica of a node.
    #[must_use]
    pub fn of<C: Consensus + 'static>(node: &Arc<C>) -> Self {
        Self { consensus: Arc::<C>::clone(node), authenticator: Arc::default() }
    }

    /// Adds the authenticator with which a file server creates and verifies the tags of records.
    #[must_use]
    pub fn with_authenticator(self, authenticator: Arc<Authenticator>) -> Self {
        Self { authenticator, ..self }
    }

    /// The authenticator, which creates and verifies the authentication tags of replicated records.
    #[must_use]
    pub fn authenticator(&self) -> &Authenticator {
        &self.authenticator
    }

    /// Returns a copy of the open `id`, with its authentication tags [verified](Authenticator::verified).
    /// Always use this method to get an open before using its image (the data from which Samba's records are
    /// rebuilt).
    #[must_use]
    pub fn verified_open(&self, id: DurableFileId) -> Option<Open> {
        self.read(|state| state.open(id).cloned()).map(|open| self.verified(open))
    }

    /// See [`Authenticator::verified`].
    #[must_use]
    pub fn verified(&self, open: Open) -> Open {
        Open { description: self.authenticator.verified(open.description), ..open }
    }

    /// Returns the connected and disconnected opens that the SMB server `owner` holds, ordered by id and with
    /// their authentication tags checked. The work is done on a copy of the opens, so that new entries can be
    /// applied meanwhile.
    pub async fn opens_of(&self, owner: Owner) -> Vec<Open> {
        let Some(opens) =
            self.read(|state| (!state.open_counts(owner).is_empty()).then(|| state.copy_opens()))
        else {
            return Vec::new();
        };
        let replica = self.clone();
        let list = move || {
            let mut opens: Vec<_> = opens
                .iter()
                .filter(|open| open.holder() == Some(owner))
                .map(|open| replica.verified(open.clone()))
                .collect();
            opens.sort_unstable_by_key(|open| open.description.durable_file_id);
            opens
        };
        os::run_blocking(list).await
    }
}

/// Methods that wait for changes to the state.
impl Replica {
    /// Waits until the entry at `index` is applied here.
    pub async fn applied_through(&self, index: u64) {
        let reached = |applied: &Option<LogId>| applied.is_some_and(|applied| applied.index >= index);
        self.applied().wait_for(reached).await.expect("the node has the sender");
    }

    /// Waits until this node has applied every entry that was committed before this call. That includes all
    /// entries that this node acknowledged before a restart.
    ///
    /// This is a read barrier: it commits a new entry, and waits until that entry is applied. Waiting for the
    /// leader's commit index instead would not be enough, because the message that carries the index may have
    /// been sent before this node restarted.
    pub async fn caught_up(&self) {
        match self.propose_until_answered(Command::Barrier).await {
            Some((log_id, _)) => self.applied_through(log_id.index).await,
            None => std::future::pending().await,
        }
    }

    /// Waits until the state fulfils `wanted`, which is called after each batch of entries.
    pub async fn until(&self, wanted: impl Fn(&State) -> bool) {
        let mut applied = self.applied();
        while !self.read(&wanted) {
            applied.changed().await.expect("the node has the sender");
        }
    }

    /// Waits until `read` returns a value other than `known`. This may return some milliseconds late, so it
    /// is meant for background tasks.
    pub async fn changed<T: PartialEq>(&self, known: &T, read: impl Fn(&State) -> T) {
        let mut applied = self.applied();
        while self.read(&read) == *known {
            tokio::time::sleep(READ_INTERVAL_MIN).await;
            applied.changed().await.expect("the node has the sender");
        }
    }
}

/// Methods that propose commands.
impl Replica {
    /// Retries an idempotent command until it has an outcome. Returns `None` if this node is shutting down.
    pub async fn propose_until_answered(&self, command: Command) -> Option<(LogId, Outcome)> {
        let is_definite = |answer: &Answer| matches!(answer, Ok(_) | Err(ProposeError::ShuttingDown));
        self.propose_until(&|| command.clone(), is_definite).await.ok()
    }

    /// Registers `instance`, a run of this node's SMB service, and waits until this node has applied the
    /// registration. Returns the `Proposer` for the incarnation number that the cluster has assigned. Returns
    /// `None` if the cluster refuses the instance, which must then exit.
    ///
    /// If the instance has outlived a sidecar, each request of that sidecar has either been applied here when
    /// the call returns, or will be rejected.
    ///
    /// `arbiter` says who resolves conflicts between opens. It is ignored if the instance is already
    /// registered.
    ///
    /// If this sidecar is shutting down, the call never returns. The instance then registers with the next
    /// sidecar process instead.
    pub async fn register(&self, instance: Instance, arbiter: Arbiter) -> Option<Arc<Proposer>> {
        let node = self.id();
        let registration = Command::RegisterNode { node, instance, arbiter };
        let Some((log_id, outcome)) = self.propose_until_answered(registration).await else {
            return std::future::pending().await;
        };
        let (incarnation, first_sequence) = match outcome {
            Outcome::Registered { incarnation, first_sequence } => (incarnation, first_sequence),
            Outcome::Rejected(rejection) => {
                warn!(%rejection, "an SMB service that was declared down is still running, and must end");
                return None;
            }
            other => {
                error!(outcome = %other, "the SMB service cannot be registered");
                return None;
            }
        };
        self.applied_through(log_id.index).await;
        let proposer = Proposer::new(
            Arc::clone(&self.consensus),
            Arc::clone(&self.authenticator),
            Owner { node, incarnation },
            first_sequence,
        );
        // The cluster accepts the previous sidecar's requests until it sees one of this sidecar, so make an
        // empty one. The registration cannot do that itself, because it may be committed again later.
        if self.read(|state| state.node(node).is_some_and(|known| known.registered_at < log_id.index)) {
            match proposer.propose(Request::ClaimAhead { opens: Vec::new() }).await {
                Ok((log_id, _)) => self.applied_through(log_id.index).await,
                Err(RequestError::ShuttingDown) => return std::future::pending().await,
                Err(error) => {
                    warn!(%error, "the cluster has refused the SMB service that was running before this sidecar restarted; restart the service, and see `holdfast events` for the cause");
                    return None;
                }
            }
        }
        Some(proposer)
    }

    /// Declares that `owner`, an incarnation (run) of this node's SMB service, is down. The caller must
    /// ensure that no process of that incarnation is still serving clients.
    pub async fn declare_down(&self, owner: Owner) {
        let declaration =
            Command::NodeDown { node: owner.node, incarnation: owner.incarnation, silence: None };
        if let Some((_, outcome)) = self.propose_until_answered(declaration).await {
            info!(%outcome, "the SMB service of this node has ended; declared it down");
        }
    }
}
