//! The storage fence. In a failover, it comes after a node is declared down and before its opens are
//! orphaned.
//!
//! When an SMB service ends, its machine may still have writes to the storage in flight. So a dead
//! incarnation keeps its opens and shares until its node has released the storage or another node has fenced
//! it. Unless the storage orders writes by itself, the incarnation also keeps its public addresses and its
//! membership of the cluster databases.
//!
//! ```text
//!   Released ──► Attached ── NodeDown ──► Due ──► Fencing ──► Fenced or Unfenced
//!      ▲            │ drained              │ writes ended              │ mounted again
//!      └────────────┴──────────────────────┴───────────────────────────┘
//! ```
//!
//! Every change is a compare-and-swap, so a late or repeated command has no effect. A node in `Fencing` can
//! release the storage only until the first attempt to fence it begins, because even a failed attempt may
//! have cut the node off.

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

    /// The incarnations that [await a fence](Self::awaiting_fence) and whose delayed writes could overwrite
    /// newer data.
    pub fn late_writers(&self) -> impl Iterator<Item = Owner> {
        self.awaiting_fence().filter(|dead| !self.fence_terms(dead.node).orders_writes)
    }

    /// Returns up to `max` opens of each dead incarnation that awaits its fence, but only where the storage
    /// itself keeps delayed writes from overwriting newer data (`orders_writes`). On such storage, clients
    /// wait for the fence only if they use a file that the dead incarnation had open.
    pub fn opens_awaiting_fence(&self, max: usize) -> impl Iterator<Item = &Open> {
        let ordered = self.awaiting_fence().filter(|dead| self.fence_terms(dead.node).orders_writes);
        ordered.flat_map(move |dead| self.opens.some_held_by(dead).take(max))
    }

    /// The machine and sessions that fencing the node would cut off. `None` until the node has recorded them.
    #[must_use]
    pub fn fence_target(&self, node: NodeId) -> Option<&FenceTarget> {
        self.node(node)?.fence_target.as_deref()
    }

    /// When and how a node is fenced.
    #[must_use]
    pub fn fence_terms(&self, node: NodeId) -> FenceTerms {
        self.fence_target(node).map(|target| target.terms).unwrap_or_default()
    }

    pub(super) fn change_fence_target(&mut self, change: &TargetChange) -> Outcome {
        let only_adds = change.terms.is_none() && change.machine.is_none() && change.removed.is_empty();
        let is_kept = self.storage(change.node).is_some_and(StorageClient::keeps_target);
        if let Some(node) = self.nodes.get_mut(&change.node).filter(|_| only_adds || !is_kept) {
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

    /// Whether any clients are being held up by a fence, a sidecar or the storage. The leader then stops
    /// cluster time so that their opens do not expire, as it does when [no node can
    /// serve](Self::has_service).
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
        // After a failed fence, closing the incarnation's opens may take several log entries. The state must
        // stay `Unfenced` until all are closed.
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
            // If the cluster version supports remediation, only a `Remedy` from the leader may start a fence,
            // so ignore a node's own attempt to start it.
            (Due, Change::RequestFence | Change::BeginFence { .. }) if self.has_remediation() => {
                return Outcome::Updated;
            }
            (Due | Fencing, Change::RequestFence) => to(Fencing, None, ""),
            (Due | Fencing, Change::BeginFence { by }) if !self.is_being_fenced(*by) => {
                to(Fencing, Some(*by), "")
            }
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

    /// Sets a node's storage state to `state`, provided that it is currently `Attached`. Even setting
    /// `Attached` again has an effect: it advances `changed_at`, so any storage change that is still in
    /// flight is ignored as outdated.
    pub(super) fn restate_attached(&mut self, id: NodeId, state: StorageState) {
        if let Some(client) = self.storage(id).filter(|client| client.state == StorageState::Attached) {
            self.set_storage(id, Some(StorageClient { state, ..client.clone() }));
        }
    }

    /// Abandons all unfinished storage fences. Called when the cluster switches to observe mode.
    pub(super) fn abandon_fences(&mut self) {
        for Owner { node, .. } in self.awaiting_fence().collect::<Vec<_>>() {
            let after = self.storage(node).map_or(0, |client| client.changed_at);
            self.change_storage(node, after, &StorageChange::AbandonFence);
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
