//! The storage fence, which cuts a dead node off from the storage. In a failover, this step comes after the
//! node is declared down and before its opens become orphans.
//!
//! When an SMB service ends, its machine may still have writes to the storage in flight. So other nodes take
//! over its opens and shares only after its node has released the storage, or has been fenced. Moving its
//! public addresses and removing it from the cluster databases must wait too, unless the storage itself
//! prevents a delayed write from overwriting newer data (`orders_writes`).
//!
//! ```text
//!   Released ──► Attached ── NodeDown ──► Due ──► Fencing ──► Fenced or Unfenced
//!      ▲            │ drained              │ writes ended              │ mounted again
//!      └────────────┴──────────────────────┴───────────────────────────┘
//! ```
//!
//! Every change of the storage state is a compare-and-swap, so a late or repeated command has no effect. A
//! node in `Fencing` may still release the storage itself, but only before the first attempt to fence it
//! begins. After that it may already be cut off from the storage, even if the attempt failed.

use std::sync::Arc;

use crate::state::{
    FenceTarget, FenceTerms, Node, NodeId, NodeState, Open, Outcome, Owner, State, StorageChange,
    StorageClient, StorageState, TargetChange,
};

impl Node {
    /// Whether the node's SMB service is up and can use the storage.
    #[must_use]
    pub fn can_serve(&self) -> bool {
        self.state == NodeState::Up
            && self.storage.as_ref().is_none_or(|client| client.state == StorageState::Attached)
    }
}

impl State {
    /// The state of the node's access to the storage. `None` if the storage needs no fence.
    #[must_use]
    pub fn storage(&self, node: NodeId) -> Option<&StorageClient> {
        self.node(node)?.storage.as_ref()
    }

    /// The dead incarnations whose writes may still reach the storage.
    pub fn awaiting_fence(&self) -> impl Iterator<Item = Owner> {
        self.nodes().filter_map(|(node, known)| {
            let client = known.storage.as_ref().filter(|client| client.awaits_fence())?;
            Some(Owner { node, incarnation: client.incarnation })
        })
    }

    /// Returns the dead incarnations that [await a fence](Self::awaiting_fence), but only those whose
    /// delayed write could overwrite newer data in the storage of `node`.
    pub fn late_writers(&self, node: NodeId) -> impl Iterator<Item = Owner> {
        let dead = self.awaiting_fence().filter(move |dead| self.are_at_one_site(dead.node, node));
        dead.filter(|dead| !self.fence_terms(dead.node).orders_writes)
    }

    /// One of the [`Self::late_writers`] that has an open of the client with this address.
    #[must_use]
    pub fn late_writer_with_client(&self, node: NodeId, client: &str) -> Option<Owner> {
        let has_client = |dead: &Owner| {
            self.opens.some_held_by(*dead).any(|open| *open.description.client_address == *client)
        };
        self.late_writers(node).find(has_client)
    }

    /// Returns the opens whose files are blocked by a pending fence, up to `max` for each dead incarnation.
    /// This covers only storage that itself prevents delayed writes from overwriting newer data
    /// (`orders_writes`). On such storage, clients can use all other files without waiting for the fence.
    pub fn opens_awaiting_fence(&self, max: usize) -> impl Iterator<Item = &Open> {
        let ordered = self.awaiting_fence().filter(|dead| self.fence_terms(dead.node).orders_writes);
        ordered.flat_map(move |dead| self.opens.some_held_by(dead).take(max))
    }

    /// Returns the machine and the storage sessions that would be cut off from the storage if `node` were
    /// fenced. `None` until the node has recorded them.
    #[must_use]
    pub fn fence_target(&self, node: NodeId) -> Option<&FenceTarget> {
        self.node(node)?.fence_target.as_deref()
    }

    /// Returns the rules that say when and how `node` is fenced.
    #[must_use]
    pub fn fence_terms(&self, node: NodeId) -> FenceTerms {
        self.fence_target(node).map(|target| target.terms).unwrap_or_default()
    }

    pub(super) fn change_fence_target(&mut self, change: &TargetChange) -> Outcome {
        let only_adds = change.terms.is_none() && change.machine.is_none() && change.removed.is_empty();
        let is_kept = self.storage(change.node).is_some_and(StorageClient::keeps_target);
        if let Some(node) = self.nodes.get_mut(&change.node)
            && (only_adds || !is_kept)
        {
            node.fence_target.get_or_insert_default().apply(change);
        }
        Outcome::Updated
    }

    /// Whether an incarnation's writes may still reach the storage: it is either up, or down and [awaiting
    /// its fence](Self::awaiting_fence).
    #[must_use]
    pub fn may_write(&self, owner: Owner) -> bool {
        self.is_up(owner) || self.awaiting_fence().any(|dead| dead == owner)
    }

    /// Whether another node is trying to fence this node. A node in that position must not fence others, or
    /// two nodes could switch each other off.
    #[must_use]
    pub fn is_being_fenced(&self, node: NodeId) -> bool {
        self.storage(node).is_some_and(|client| client.fencer.is_some())
    }

    /// Whether any clients are waiting for a storage fence, for a sidecar or for the storage. While they
    /// wait, the leader stops cluster time, so that their opens do not expire. The leader does the same when
    /// [no node can serve](Self::has_service).
    #[must_use]
    pub fn clients_wait(&self) -> bool {
        self.awaiting_fence().next().is_some() || self.nodes.values().any(|node| node.clients_wait)
    }

    pub(super) fn set_clients_wait(&mut self, owner: Owner, wait: bool) -> Outcome {
        if let Ok(node) = self.live_node(owner) {
            node.clients_wait = wait;
        }
        Outcome::Updated
    }

    pub(super) fn change_storage(&mut self, id: NodeId, after: u64, change: &StorageChange) -> Outcome {
        use {StorageChange as Change, StorageState::*};

        let Some(node) = self.node(id) else { return Outcome::Updated };
        let client = node.storage.as_ref();
        let is_drained = node.drained_at.is_some();
        // If a fence has failed, the opens of the dead incarnation are closed, which may take several log
        // entries. The storage state must stay `Unfenced` until all of those opens are closed.
        let is_closing = |client: &StorageClient| {
            client.state == Unfenced && node.dead_incarnations.contains_key(&client.incarnation)
        };
        if client.map_or(0, |client| client.changed_at) != after || client.is_some_and(is_closing) {
            return Outcome::Updated;
        }
        let to = |state, fencer, receipt: &str| {
            client.map(|client| StorageClient {
                state,
                fencer,
                is_only_ordered: false,
                receipt: receipt.into(),
                ..client.clone()
            })
        };
        let changed = match (client.map_or(Released, |client| client.state), change) {
            (Released, Change::Attach { host }) if node.state == NodeState::Up => Some(StorageClient {
                host: Arc::clone(host),
                state: Attached,
                incarnation: node.incarnation,
                fencer: None,
                is_only_ordered: false,
                receipt: Arc::default(),
                changed_at: 0,
            }),
            (Attached, Change::Release) if is_drained => to(Released, None, ""),
            (Due | Fenced | Unfenced, Change::Release) => to(Released, None, ""),
            (Fencing, Change::Release) if client.is_some_and(|client| client.is_only_ordered) => {
                to(Released, None, "")
            }
            // Only a `Remedy` from the leader leads from `Due` to `Fencing`.
            (Fencing, Change::RequestFence) => to(Fencing, None, ""),
            (Fencing, Change::BeginFence { by }) if !self.is_being_fenced(*by) => to(Fencing, Some(*by), ""),
            (Due | Fencing | Unfenced, Change::ConfirmFence { receipt }) => to(Fenced, None, receipt),
            (Due | Fencing, Change::AbandonFence) => to(Unfenced, None, ""),
            (Released | Attached | Due | Fenced | Unfenced, Change::Forget) => None,
            _ => return Outcome::Updated,
        };
        let dead = self.awaiting_fence().find(|dead| dead.node == id);
        self.set_storage(id, changed);
        self.assign_unassigned_deletes();
        // If this change has ended the wait for a dead incarnation's fence, continue the failover by handing
        // over its opens and shares.
        let Some(dead) = dead.filter(|dead| !self.may_write(*dead)) else { return Outcome::Updated };
        let (disconnected, closed) = self.hand_over(dead);
        self.remove_expelled();
        Outcome::NodeDown { disconnected, closed }
    }

    /// Sets the storage state of node `id` to `state`, but only if it is currently `Attached`. The call has
    /// an effect even if `state` is `Attached` too, because it advances `changed_at`. Any `StorageChange`
    /// that is still in flight then refers to an old `changed_at`, and is ignored.
    pub(super) fn restate_attached(&mut self, id: NodeId, state: StorageState) {
        if let Some(client) = self.storage(id).filter(|client| client.state == StorageState::Attached) {
            self.set_storage(id, Some(StorageClient { state, ..client.clone() }));
        }
    }

    /// Whether the open is held by a dead incarnation that could not be fenced from the storage.
    pub(super) fn is_unfenced(&self, open: &Open) -> bool {
        open.holder().is_some_and(|Owner { node, incarnation }| {
            self.storage(node).is_some_and(|client| {
                (client.state, client.incarnation) == (StorageState::Unfenced, incarnation)
            })
        })
    }

    pub(super) fn set_storage(&mut self, id: NodeId, client: Option<StorageClient>) {
        let changed_at = self.applied.map_or(0, |applied| applied.index);
        if let Some(node) = self.nodes.get_mut(&id) {
            node.storage = client.map(|client| StorageClient { changed_at, ..client });
        }
    }
}
