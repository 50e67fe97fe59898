//! Drained nodes: an operator keeps clients away from them, for example before maintenance.
//!
//! The SMB service of a drained node disconnects its clients, and cannot become the serving node of any
//! further share. The clients reclaim their opens through other nodes, as they would after a lost connection.
//! In the topology where all nodes are active, the drained SMB service then stops.

use crate::state::{EventKind, NodeId, Outcome, Owner, Rejection, Site, State, StorageState};

/// Why a node is drained. The cause determines who may end the drain besides an operator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DrainCause {
    /// An operator has asked for it. Only such a drain is maintenance.
    #[default]
    Operator,
    /// Remediation has found the node unhealthy, and ends the drain when the node has recovered.
    Unhealthy,
    /// The node was stopped, and ends the drain when it starts again.
    Stop,
}

impl State {
    /// Whether a node is drained.
    #[must_use]
    pub fn is_drained(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|node| node.drained_at.is_some())
    }

    /// Whether clients can reclaim their opens anywhere, that is, whether some node is able to serve and is
    /// not drained. While there is no such node, the leader stops cluster time so that no open expires. A
    /// remote node does not count while opens wait for the main site.
    #[must_use]
    pub fn has_service(&self) -> bool {
        let serving = || self.nodes().filter(|(_, node)| node.can_serve() && node.drained_at.is_none());
        let has_opens_at_main_site = || {
            let remote = self.placements.iter().filter(|(_, placement)| placement.site != Site::MAIN);
            remote.map(|(share, _)| self.opens_in_share(share)).sum::<usize>() < self.opens_len()
        };
        serving().any(|(id, _)| !self.is_remote(id) || !has_opens_at_main_site())
    }

    /// Drains the node `id`. If it is drained already, only the cause changes. Refused if all other nodes of
    /// its site are drained, because no node would be left for the clients.
    pub(super) fn drain_node(&mut self, id: NodeId, cause: DrainCause) -> Result<Outcome, Rejection> {
        let drained_at = self.applied().map(|log_id| log_id.index);
        if !self.is_drained(id) {
            let others = || self.others_at_site_of(id);
            if others().all(|(_, node)| node.drained_at.is_some())
                && let Some((other, _)) = others().next()
            {
                return Err(Rejection::NodeDrained(other));
            }
            let owner = self.set_drained(id, drained_at)?;
            self.emit(Some(owner).filter(|owner| self.is_up(*owner)), EventKind::NodeDrained { owner });
        }
        self.set_drain_cause(id, cause)?;
        self.end_step_in_force(id);
        Ok(Outcome::Updated)
    }

    /// Lets clients use a drained or cordoned node again.
    pub(super) fn undrain_node(&mut self, id: NodeId) -> Result<Outcome, Rejection> {
        if self.is_drained(id) {
            let owner = self.set_drained(id, None)?;
            self.emit(Some(owner).filter(|owner| self.is_up(*owner)), EventKind::NodeUndrained { owner });
        }
        self.end_step_in_force(id);
        Ok(Outcome::Updated)
    }

    /// Whether some node other than `id` is able to serve its clients and is not drained.
    pub(super) fn has_other_server(&self, id: NodeId) -> bool {
        self.others_at_site_of(id).any(|(_, node)| node.can_serve() && node.drained_at.is_none())
    }

    /// Drains a node because it is unhealthy. The caller has checked that the node is not drained yet.
    pub(super) fn drain_unhealthy(&mut self, id: NodeId) -> Result<(), Rejection> {
        self.drain_node(id, DrainCause::Unhealthy)?;
        let owner = self.set_drain_cause(id, DrainCause::Unhealthy)?;
        self.emit(None, EventKind::NodeUnhealthy { owner });
        Ok(())
    }

    /// Ends a drain if it has this cause.
    pub(super) fn end_drain(&mut self, id: NodeId, cause: DrainCause) -> Result<Outcome, Rejection> {
        match self.node(id).is_some_and(|node| node.is_drained_for(cause)) {
            true => self.undrain_node(id),
            false => Ok(Outcome::Updated),
        }
    }

    /// Returns the node's newest incarnation.
    fn set_drain_cause(&mut self, id: NodeId, cause: DrainCause) -> Result<Owner, Rejection> {
        let node = self.nodes.get_mut(&id).ok_or(Rejection::NodeNotFound(id))?;
        node.drain_cause = cause;
        Ok(Owner { node: id, incarnation: node.incarnation })
    }

    /// Sets or clears the drain of a node. Returns the node's newest incarnation.
    fn set_drained(&mut self, id: NodeId, drained_at: Option<u64>) -> Result<Owner, Rejection> {
        // Invalidate any `Release` of the storage that is still in flight from an earlier drain, because the
        // node may have served clients since. Writing `Attached` again advances `changed_at`, so the
        // compare-and-swap of that `Release` fails.
        self.restate_attached(id, StorageState::Attached);
        self.nodes.get_mut(&id).ok_or(Rejection::NodeNotFound(id))?.drained_at = drained_at;
        self.set_drain_cause(id, DrainCause::default())
    }

    /// Returns an error if the node is drained.
    pub(super) fn check_not_drained(&self, node: NodeId) -> Result<(), Rejection> {
        if self.is_drained(node) { Err(Rejection::NodeDrained(node)) } else { Ok(()) }
    }
}
