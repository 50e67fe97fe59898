//! The end of sessions and tree connects, and what happens to their opens.
//!
//! The state has no table of sessions, because sessions end with their node. Each open contains the id of its
//! session. The id is enough to find the opens when a client replaces its session through another node.

use std::collections::BTreeSet;

use crate::state::{
    DurableFileId, EventKind, Open, Outcome, Owner, Rejection, SessionId, ShareName, Sid, State,
    WaitingAction,
};

impl State {
    /// Ends a session of `owner`. Its opens are treated the same after the loss of the last connection
    /// (MS-SMB2 3.3.7.1) and after a LOGOFF (3.3.5.6).
    pub(crate) fn end_session(&mut self, owner: Owner, session: SessionId) -> Outcome {
        self.cancel_waiting_of_session(owner, session);
        self.disconnect_opens(
            owner,
            self.ids_of_session(session, |open| open.connected_through() == Some(owner)),
        )
    }

    /// Ends the session `previous`, on any node, because its client has set up a new session with `owner`
    /// (MS-SMB2 3.3.5.5.3). The session of another user is not affected.
    pub(crate) fn replace_session(&mut self, owner: Owner, previous: SessionId, user: &Sid) -> Outcome {
        let hosts = self.owners_of_session(previous, user);
        for host in &hosts {
            self.cancel_waiting_of_session(*host, previous);
        }
        // Skip the opens on a dead node: they count as disconnected since the node died.
        let is_lost_now =
            |open: &Open| open.description.durable_owner == *user && self.declared_down_at(open).is_none();
        let outcome = self.disconnect_opens(owner, self.ids_of_session(previous, is_lost_now));
        for host in hosts.into_iter().filter(|host| *host != owner) {
            self.emit(Some(host), EventKind::SessionReplaced { session: previous });
        }
        outcome
    }

    /// Closes the opens of a session in a share, because its client has disconnected from the share (MS-SMB2
    /// 3.3.5.8). This ends even durable and persistent opens.
    pub(crate) fn end_tree_connect(
        &mut self,
        owner: Owner,
        session: SessionId,
        share: &ShareName,
    ) -> Outcome {
        let closed = self.ids_of_session(session, |open| {
            open.connected_through() == Some(owner) && open.description.share == *share
        });
        self.cancel_waiting_of_tree_connect(owner, session, share);
        for id in &closed {
            self.close_open(*id, None);
        }
        Outcome::SessionEnded { disconnected: Vec::new(), closed }
    }

    /// Cancels the CREATEs that wait in a tree connect that has ended.
    fn cancel_waiting_of_tree_connect(&mut self, owner: Owner, session: SessionId, share: &ShareName) {
        for index in self.waiting.of_owner(owner) {
            if let Some(WaitingAction::Create { create, .. }) =
                self.waiting.get(index).map(|waiting| &waiting.action)
                && create.client.session == session
                && create.share.name == *share
            {
                self.cancel_waiting(index, Rejection::Cancelled);
            }
        }
    }

    /// Disconnects or closes the opens of an ended session, as the protocol says. `owner` becomes the keeper
    /// of its own opens. Opens of other servers become orphans, so that they can be reclaimed through any
    /// node.
    fn disconnect_opens(&mut self, owner: Owner, ids: Vec<DurableFileId>) -> Outcome {
        let (mut disconnected, mut closed) = (Vec::new(), Vec::new());
        for id in ids {
            let holder = self.opens.get(id).and_then(Open::holder);
            match self.disconnect_open(id, holder.filter(|holder| *holder == owner)) {
                Some(_) => disconnected.push(id),
                None => closed.push(id),
            }
        }
        Outcome::SessionEnded { disconnected, closed }
    }

    fn ids_of_session(&self, session: SessionId, is_affected: impl Fn(&Open) -> bool) -> Vec<DurableFileId> {
        let opens = self.opens.of_session(session).filter(|open| is_affected(open));
        opens.map(|open| open.description.durable_file_id).collect()
    }

    /// The SMB servers at which a session of this user has opens or waiting CREATEs.
    fn owners_of_session(&self, session: SessionId, user: &Sid) -> BTreeSet<Owner> {
        let opens = self
            .opens
            .of_session(session)
            .filter(|open| open.description.durable_owner == *user && self.declared_down_at(open).is_none());
        let waiting = self.waiting.iter().filter(|waiting| match &waiting.action {
            WaitingAction::Create { create, .. } => {
                create.client.session == session && create.client.user == *user
            }
            // Skip waiting operations: each has an open, so its SMB server is already in `opens`.
            WaitingAction::Operation { .. } => false,
        });
        opens.filter_map(Open::holder).chain(waiting.map(|waiting| waiting.owner)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{FILE, OneServer, create};
    use crate::state::{Create, FileKey, Oplock, Request};

    const SESSION: SessionId = SessionId(2);
    const OTHER_SESSION: SessionId = SessionId(3);

    /// Client 1 has a batch oplock on one file in each of two shares. Two sessions of client 2 wait for both.
    fn two_sessions_that_wait_for_two_shares() -> OneServer {
        let mut server = OneServer::new();
        for (inode, share) in [(1, "data"), (2, "scratch")] {
            for (client, session) in [(1, SessionId(1)), (2, SESSION), (2, OTHER_SESSION)] {
                let mut create = Create { file: FileKey { inode, ..FILE }, ..create(client, Oplock::Batch) };
                create.share.name = ShareName::new(share);
                create.client.session = session;
                server.ask(Request::Create(Box::new(create)));
            }
        }
        assert_eq!(waiting(&server).len(), 4);
        server
    }

    /// The session and share of each waiting CREATE.
    fn waiting(server: &OneServer) -> Vec<(SessionId, &str)> {
        let creates = server.state.waiting.iter().filter_map(|waiting| match &waiting.action {
            WaitingAction::Create { create, .. } => Some((create.client.session, create.share.name.as_str())),
            WaitingAction::Operation { .. } => None,
        });
        creates.collect()
    }

    #[test]
    fn the_end_of_a_session_cancels_its_waiting_requests() {
        let mut server = two_sessions_that_wait_for_two_shares();
        server.ask(Request::EndSession(SESSION));
        assert_eq!(waiting(&server), [(OTHER_SESSION, "data"), (OTHER_SESSION, "scratch")]);
    }

    #[test]
    fn the_end_of_a_tree_connect_cancels_the_waiting_requests_for_its_share() {
        let mut server = two_sessions_that_wait_for_two_shares();
        server.ask(Request::EndTreeConnect { session: SESSION, share: ShareName::new("data") });
        assert_eq!(
            waiting(&server),
            [(OTHER_SESSION, "data"), (SESSION, "scratch"), (OTHER_SESSION, "scratch")]
        );
    }

    /// row 3.1.takeover.other-user: the session of another user stays, with its waiting requests.
    #[test]
    fn replacing_a_session_cancels_its_waiting_requests_unless_it_is_another_users() {
        let mut server = two_sessions_that_wait_for_two_shares();
        let waiting_before = waiting(&server).len();
        let user = create(2, Oplock::None).client.user;
        let replace = |user| Request::ReplaceSession { previous: SESSION, user };
        server.ask(replace(Sid("S-1-1-0".into())));
        assert_eq!(waiting(&server).len(), waiting_before);
        server.ask(replace(user));
        assert_eq!(waiting(&server), [(OTHER_SESSION, "data"), (OTHER_SESSION, "scratch")]);
    }
}
