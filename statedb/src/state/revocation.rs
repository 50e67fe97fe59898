//! Detects log entries that *revoke* a client's right to cache a file. After such an entry, the client's
//! reclaim either fails or returns fewer caching rights than it would have before.
//!
//! After a revocation, other clients may change the file. If the revoking entry were then lost in a power
//! failure, the original client could reclaim its open with a stale cache. So revoking entries must be synced
//! to disk. This module only tells the node which entries those are, and has no effect on the replicated
//! state.

use std::collections::BTreeSet;

use crate::state::{FileKey, LeaseState, OpenDescription, Request, State};

impl OpenDescription {
    /// Returns the caching rights that the client would regain if it lost its connection now and then
    /// reclaimed the open.
    pub(super) fn caching_after_reclaim(&self) -> LeaseState {
        if self.outlives_its_connection() { self.oplock.caching() } else { LeaseState::NONE }
    }
}

impl State {
    /// Returns the files that have had a revocation since the last call. A revocation means that a client has
    /// lost caching rights that it would otherwise have regained in a reclaim.
    pub fn take_revocations(&mut self) -> BTreeSet<FileKey> {
        std::mem::take(&mut self.revoked)
    }

    /// Returns the file that a request is about, so that the caller can ignore revocations of caching on
    /// other files. `None` if the request cannot be tied to a single file, as with a tree connect.
    #[must_use]
    pub fn only_file_of(&self, request: &Request) -> Option<FileKey> {
        let of_open = |id| self.open(id).map(|open| open.description.file);
        match request {
            Request::Grant(open) => Some(open.file),
            Request::FileChanging(report) => Some(report.file),
            Request::FileSynced(report) => Some(report.file),
            Request::Claim(claim) => of_open(claim.durable_file_id),
            Request::GrantClaim { open, .. }
            | Request::NoteLateReclaim(open)
            | Request::Disconnect(open)
            | Request::Close(open) => of_open(*open),
            Request::Update(update) => {
                let locked = update.locks.iter().map(|change| of_open(change.open));
                let files = update.opens.iter().map(|open| Some(open.file)).chain(locked);
                files.reduce(|one, other| one.filter(|_| one == other))?
            }
            _ => None,
        }
    }

    /// Records a revocation on `file` if an open has lost any caching right. `before` and `after` are the old
    /// and new values of [`OpenDescription::caching_after_reclaim`].
    pub(super) fn note_caching(&mut self, file: FileKey, before: LeaseState, after: LeaseState) {
        if !before.is_within(after) {
            self.revoked.insert(file);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{OneServer, RWH, description, lease};
    use crate::state::{DurableFileId, Limits, Oplock, OplockState, Outcome, Update};

    const RH: u32 = LeaseState::READ | LeaseState::HANDLE;

    /// Grants `open`, applies the two requests in order, and returns for each request whether it revoked
    /// caching.
    fn revoke_granted(open: &OpenDescription, requests: [Request; 2]) -> [bool; 2] {
        let mut server = OneServer::new();
        let mut revokes = |request: Request| {
            let outcome = server.ask(request.clone());
            assert!(!matches!(outcome, Outcome::Rejected(_)), "{request}: {outcome}");
            !server.state.take_revocations().is_empty()
        };
        assert!(!revokes(Request::ServeShare(open.share.clone())));
        assert!(!revokes(Request::Grant(Box::new(open.clone()))), "a new open revokes nothing");
        requests.map(revokes)
    }

    #[test]
    fn a_request_has_only_one_file_if_all_its_opens_are_known_to_have_it() {
        let state = State::new(Limits::DEFAULT);
        let one = description(1);
        let other =
            OpenDescription { file: FileKey { inode: one.file.inode + 1, ..one.file }, ..description(2) };
        for (request, file) in [
            (Request::Grant(Box::new(other.clone())), Some(other.file)),
            (Request::Update(vec![one.clone(), one.clone()].into()), Some(one.file)),
            (Request::Update(vec![one.clone(), other, one.clone()].into()), None),
            (Request::Close(one.durable_file_id), None),
            (Request::ServeShare(one.share), None),
        ] {
            assert_eq!(state.only_file_of(&request), file, "{request:?}");
        }
    }

    #[test]
    fn a_reported_break_and_a_purge_revoke_and_the_close_by_a_client_does_not() {
        let open = OpenDescription { oplock: lease(1, RWH), ..description(1) };
        let changed = |change: fn(&mut OpenDescription)| {
            let mut open = open.clone();
            change(&mut open);
            Request::Update(Update::from(vec![open]))
        };
        let close = || Request::Close(DurableFileId(1));
        let disconnect = Request::Disconnect(DurableFileId(1));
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
}
