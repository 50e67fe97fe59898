//! Detects log entries that *revoke* caching. After such an entry, a reclaim returns less caching than
//! before, or fails.
//!
//! After a revocation, other clients may change the file. If a power failure undid the entry, the first
//! client would reclaim its open with a stale cache. So the node needs to know which entries must be synced.
//! No rule of the state depends on this.

use crate::state::{LeaseState, OpenDescription, State};

impl OpenDescription {
    /// The caching that the client would get back if it lost its connection now and reclaimed the open.
    pub(super) fn caching_after_reclaim(&self) -> LeaseState {
        if self.outlives_its_connection() { self.oplock.caching() } else { LeaseState::NONE }
    }
}

impl State {
    /// Whether any entry since the last call has revoked caching that a client could have reclaimed.
    pub fn take_revocation(&mut self) -> bool {
        std::mem::take(&mut self.has_revoked)
    }

    /// Notes a change of [`OpenDescription::caching_after_reclaim`].
    pub(super) fn note_caching(&mut self, before: LeaseState, after: LeaseState) {
        self.has_revoked |= !before.is_within(after);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{OWNER, RWH, create, create_with, description, dh2q, lease};
    use crate::state::{
        Arbiter, Command, Create, DurableFileId, Instance, Limits, LogId, Operation, Oplock, OplockState,
        Origin, Outcome, Request, Timestamp, Update,
    };

    const RH: u32 = LeaseState::READ | LeaseState::HANDLE;

    /// Applies the requests of one SMB server. Returns whether each of them revokes caching.
    fn revoke<const N: usize>(arbiter: Arbiter, requests: [Request; N]) -> [bool; N] {
        let mut state = State::new(Limits::DEFAULT);
        let register = Command::RegisterNode { node: OWNER.node, instance: Instance([1; 16]), arbiter };
        state.apply(LogId { term: 1, index: 0 }, Timestamp(0), &register);
        let mut index = 0;
        requests.map(|request| {
            index += 1;
            let sequence = index * Limits::DEFAULT.outstanding_max;
            let origin = Origin { owner: OWNER, sequence, first_outstanding: sequence };
            let command = Command::FromSmbServer { origin, request };
            let outcome = state.apply(LogId { term: 1, index }, Timestamp(0), &command);
            assert!(!matches!(outcome, Outcome::Rejected(_)), "{command}: {outcome}");
            state.take_revocation()
        })
    }

    /// Whether each of the requests revokes caching, after a server like Samba has granted an open.
    fn revoke_granted(open: &OpenDescription, requests: [Request; 2]) -> [bool; 2] {
        let (serve, grant) =
            (Request::ServeShare(open.share.clone()), Request::Grant(Box::new(open.clone())));
        let [first, second] = requests;
        let [false, false, first, second] = revoke(Arbiter::SmbServer, [serve, grant, first, second]) else {
            panic!("a new open revokes nothing");
        };
        [first, second]
    }

    #[test]
    fn a_reported_break_and_a_purge_revoke_and_the_close_by_a_client_does_not() {
        let open = OpenDescription { oplock: lease(1, RWH), ..description(1) };
        let changed = |change: fn(&mut OpenDescription)| {
            let mut open = open.clone();
            change(&mut open);
            Request::Update(Update::from(vec![open]))
        };
        let (close, disconnect) =
            (|| Request::Close(DurableFileId(1)), Request::Disconnect(DurableFileId(1)));
        let lowered = changed(|open| open.oplock = lease(1, RH));
        let breaking = changed(|open| open.oplock_state = OplockState::Breaking);
        for (requests, revoked) in [
            ([changed(|open| open.position = 7), close()], [false, false]),
            ([changed(|open| open.oplock = Oplock::None), close()], [false, false]),
            ([lowered.clone(), changed(|_| {})], [true, false]),
            ([breaking, lowered], [true, false]),
            ([disconnect, close()], [false, true]),
        ] {
            assert_eq!(revoke_granted(&open, requests.clone()), revoked, "{requests:?}");
        }
    }

    #[test]
    fn the_break_by_a_write_revokes_only_what_could_be_reclaimed() {
        let durable = create_with(lease(1, RH), dh2q(60_000, false));
        for (reader, revokes) in [(durable, true), (create(1, lease(1, RH)), false)] {
            let writer = DurableFileId(2);
            let open = |id, create| Request::Create(Box::new(Create { durable_file_id: Some(id), ..create }));
            let requests = [
                open(DurableFileId(1), reader),
                open(writer, create(2, Oplock::None)),
                Request::Operate { open: writer, operation: Operation::Write },
            ];
            assert_eq!(revoke(Arbiter::Cluster, requests), [false, false, revokes]);
        }
    }
}
