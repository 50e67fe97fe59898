//! Transitions in the life of an open: it is disconnected, reclaimed or closed.
//!
//! Transitions exist only to inform operators, and do not affect the state machine. The statistics are built
//! from them, as are the histories of failovers and of individual opens. Unlike events, transitions are not
//! numbered and are not sent to SMB servers. Closing an open usually produces a transition but no event,
//! because a busy cluster closes thousands of opens per second.

use crate::state::{CloseReason, DurableFileId, Millis, Open, OpenState, Owner, State, Subject};

/// One transition of an open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transition {
    /// The open.
    pub open: DurableFileId,
    /// What happened to the open.
    pub kind: TransitionKind,
    /// Its share, path, user and client.
    pub subject: Subject,
}

/// What can happen to an open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransitionKind {
    /// The open has become an orphan, because its SMB service was declared down.
    Orphaned {
        /// The SMB service that was declared down.
        from: Owner,
    },
    /// The open's client was disconnected, because its node is being drained, or its share is moving.
    Disconnected {
        /// The SMB service of the drained node.
        from: Owner,
    },
    /// An SMB server has claimed the open, and is checking whether the client may reclaim it.
    Claimed,
    /// An SMB server has claimed the open, although its client has not asked for it yet.
    ClaimedAhead,
    /// The client has reclaimed the open.
    Reclaimed {
        /// The new owner.
        by: Owner,
        /// How much time remained before the open would have expired.
        left: Millis,
    },
    /// It was closed.
    Closed {
        /// Why the open was closed. `None` if its client closed it, or if the protocol does not preserve it
        /// after a disconnect.
        reason: Option<CloseReason>,
        /// Whether the open had already lost its client or its SMB service.
        loss: Loss,
    },
}

/// Whether an open has lost its client or its SMB service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The open has lost nothing: its client is connected.
    Nothing,
    /// The open has lost the connection to its client.
    Client,
    /// The open's SMB service was declared down, and the open is not an orphan yet.
    SmbService(Owner),
    /// The open's node is drained or its share is moving, and the open would not outlive its connection.
    Drain(Owner),
}

impl Transition {
    pub(super) fn of(open: &Open, kind: TransitionKind) -> Self {
        let subject = Subject::from(&open.description);
        Self { open: open.description.durable_file_id, kind, subject }
    }
}

impl State {
    /// The transitions since the last call.
    pub fn take_transitions(&mut self) -> Vec<Transition> {
        std::mem::take(&mut self.transitions)
    }

    /// Whether `owner` disconnects the open's client on purpose.
    pub(super) fn is_sent_away(&self, open: &Open, owner: Owner) -> bool {
        self.is_drained(owner.node) || self.is_moving(&open.description.share)
    }

    pub(super) fn loss_of(&self, open: &Open) -> Loss {
        let is_kept =
            open.description.outlives_its_connection() && !open.description.locks_without_write_caching();
        match (open.state, open.holder()) {
            (_, Some(holder)) if self.declared_down_at(open).is_some() => Loss::SmbService(holder),
            (OpenState::Connected { owner }, _) if self.is_sent_away(open, owner) && !is_kept => {
                Loss::Drain(owner)
            }
            (OpenState::Connected { .. }, _) => Loss::Nothing,
            (OpenState::Disconnected { .. }, _) => Loss::Client,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{DEADLINE, OWNER, OneServer, description};
    use crate::state::{
        Arbiter, Command, Incarnation, Instance, NodeId, OpenDescription, Oplock, Reclaim, Request, Timestamp,
    };

    /// Returns the transitions since the last call, sorted by the id of the open.
    fn transitions(server: &mut OneServer) -> Vec<(u64, TransitionKind)> {
        let mut transitions = server.state.take_transitions();
        transitions.sort_by_key(|transition| transition.open);
        transitions.into_iter().map(|transition| (transition.open.0, transition.kind)).collect()
    }

    fn ask(server: &mut OneServer, request: Request) -> Vec<(u64, TransitionKind)> {
        server.ask(request);
        transitions(server)
    }

    #[test]
    fn after_a_death_each_open_has_one_transition_to_its_end_or_to_its_next_owner() {
        const OTHER: Owner = Owner { node: NodeId(2), incarnation: Incarnation(1) };
        let mut server = OneServer::new();
        let instance = Instance([2; 16]);
        server.apply(&Command::RegisterNode { node: OTHER.node, instance, arbiter: Arbiter::SmbServer });
        let serve = || Request::ServeShare(description(1).share);
        server.ask(serve());
        let plain = OpenDescription { oplock: Oplock::None, ..description(4) };
        for open in [description(1), description(2), description(3), plain] {
            assert_eq!(ask(&mut server, Request::Grant(Box::new(open))), []);
        }
        let closed = |reason, loss| TransitionKind::Closed { reason, loss };
        let by_its_client = ask(&mut server, Request::Close(DurableFileId(3)));
        assert_eq!(by_its_client, [(3, closed(None, Loss::Nothing))]);

        server.apply(&Command::NodeDown { node: NodeId(1), incarnation: Incarnation(1), silence: None });
        let orphaned = TransitionKind::Orphaned { from: OWNER };
        let not_durable = closed(None, Loss::SmbService(OWNER));
        assert_eq!(transitions(&mut server), [(1, orphaned), (2, orphaned), (4, not_durable)]);

        server.owner = OTHER;
        server.now = Timestamp(1_000);
        server.ask(serve());
        let create_guid = description(1).create_guid;
        let claim = Request::Claim(Reclaim { durable_file_id: DurableFileId(1), create_guid });
        assert_eq!(ask(&mut server, claim), [(1, TransitionKind::Claimed)]);
        let left = Millis(DEADLINE.0 - 1_000);
        let grant = Request::GrantClaim { open: DurableFileId(1), left };
        assert_eq!(ask(&mut server, grant), [(1, TransitionKind::Reclaimed { by: OTHER, left })]);
        let expired = closed(Some(CloseReason::Expired), Loss::Client);
        server.now = DEADLINE;
        server.apply(&Command::ExpireOpens);
        assert_eq!(transitions(&mut server), [(2, expired)]);
    }

    #[test]
    fn an_open_that_is_not_durable_is_lost_to_a_drain_only_on_a_drained_node() {
        let mut server = OneServer::new();
        let instance = Instance([2; 16]);
        server.apply(&Command::RegisterNode { node: NodeId(2), instance, arbiter: Arbiter::SmbServer });
        server.ask(Request::ServeShare(description(1).share));
        for id in [1, 2] {
            server.ask(Request::Grant(Box::new(OpenDescription { oplock: Oplock::None, ..description(id) })));
        }
        let closed = |loss| TransitionKind::Closed { reason: None, loss };
        assert_eq!(ask(&mut server, Request::Close(DurableFileId(1))), [(1, closed(Loss::Nothing))]);

        server.apply(&Command::DrainNode { node: OWNER.node });
        assert_eq!(ask(&mut server, Request::Close(DurableFileId(2))), [(2, closed(Loss::Drain(OWNER)))]);
    }
}
