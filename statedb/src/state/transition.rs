//! Transitions in the life of an open: it is disconnected, reclaimed or closed.
//!
//! Transitions are output for operators: they feed the history of failovers and of single opens, and
//! statistics. No rule depends on them. Unlike events, transitions have no numbers, and are not sent to SMB
//! servers. Most closes emit no event, because a busy cluster closes thousands of opens in a second.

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
    /// It is an orphan now, because its SMB service was declared down.
    Orphaned {
        /// The SMB service that was declared down.
        from: Owner,
    },
    /// Its client was disconnected because its node is drained.
    Disconnected {
        /// The SMB service of the drained node.
        from: Owner,
    },
    /// An SMB server has claimed the open, and is checking whether the client may reclaim it.
    Claimed,
    /// Its client has reclaimed it.
    Reclaimed {
        /// The new owner.
        by: Owner,
        /// The time that was left until the deadline.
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

/// What an open has lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// The open has lost nothing: its client is connected.
    Nothing,
    /// The open has lost the connection to its client.
    Client,
    /// The open's SMB service was declared down, and the open is not an orphan yet.
    SmbService(Owner),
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

    pub(super) fn loss_of(&self, open: &Open) -> Loss {
        match (open.state, open.holder()) {
            (_, Some(holder)) if self.declared_down_at(open).is_some() => Loss::SmbService(holder),
            (OpenState::Connected { .. }, _) => Loss::Nothing,
            (OpenState::Disconnected { .. }, _) => Loss::Client,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{DEADLINE, OWNER, description};
    use crate::state::{
        Arbiter, Command, Incarnation, Instance, Limits, LogId, NodeId, OpenDescription, Oplock, Origin,
        Reclaim, Request, Timestamp,
    };

    /// A state, and the index of its next entry.
    struct Log(State, u64);

    impl Log {
        /// Applies a command at `at` and returns its transitions.
        fn apply(&mut self, at: u64, command: Command) -> Vec<(u64, TransitionKind)> {
            let log_id = LogId { term: 1, index: self.1 };
            self.1 += 1;
            self.0.apply(log_id, Timestamp(at), &command);
            let transitions = self.0.take_transitions().into_iter();
            transitions.map(|transition| (transition.open.0, transition.kind)).collect()
        }

        fn register(&mut self, node: u64) {
            let instance = Instance([node.try_into().expect("a small number"); 16]);
            let arbiter = Arbiter::SmbServer;
            self.apply(0, Command::RegisterNode { node: NodeId(node), instance, arbiter });
        }

        /// A request, whose sequence is the log index at which its sender may begin to count.
        fn ask(&mut self, at: u64, owner: Owner, request: Request) -> Vec<(u64, TransitionKind)> {
            let sequence = self.1 * self.0.limits().outstanding_max;
            let origin = Origin { owner, sequence, first_outstanding: sequence };
            self.apply(at, Command::FromSmbServer { origin, request })
        }
    }

    #[test]
    fn after_a_death_each_open_has_one_transition_to_its_end_or_to_its_next_owner() {
        const OTHER: Owner = Owner { node: NodeId(2), incarnation: Incarnation(1) };
        let mut log = Log(State::new(Limits::DEFAULT), 0);
        log.register(1);
        log.register(2);
        let serve = || Request::ServeShare(description(1).share);
        log.ask(0, OWNER, serve());
        let plain = OpenDescription { oplock: Oplock::None, ..description(4) };
        for open in [description(1), description(2), description(3), plain] {
            assert_eq!(log.ask(0, OWNER, Request::Grant(Box::new(open))), []);
        }
        let closed = |reason, loss| TransitionKind::Closed { reason, loss };
        let by_its_client = log.ask(0, OWNER, Request::Close(DurableFileId(3)));
        assert_eq!(by_its_client, [(3, closed(None, Loss::Nothing))]);

        let declaration = Command::NodeDown { node: NodeId(1), incarnation: Incarnation(1), silence: None };
        let mut after_death = log.apply(0, declaration);
        after_death.sort_by_key(|(open, _)| *open);
        let orphaned = TransitionKind::Orphaned { from: OWNER };
        let not_durable = closed(None, Loss::SmbService(OWNER));
        assert_eq!(after_death, [(1, orphaned), (2, orphaned), (4, not_durable)]);

        log.ask(0, OTHER, serve());
        let create_guid = description(1).create_guid;
        let claim = Request::Claim(Reclaim { durable_file_id: DurableFileId(1), create_guid });
        assert_eq!(log.ask(1_000, OTHER, claim), [(1, TransitionKind::Claimed)]);
        let left = Millis(DEADLINE.0 - 1_000);
        let grant = Request::GrantClaim { open: DurableFileId(1), left };
        assert_eq!(log.ask(1_000, OTHER, grant), [(1, TransitionKind::Reclaimed { by: OTHER, left })]);
        let expired = closed(Some(CloseReason::Expired), Loss::Client);
        assert_eq!(log.apply(DEADLINE.0, Command::ExpireOpens), [(2, expired)]);
    }
}
