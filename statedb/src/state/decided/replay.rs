//! Replays of a CREATE: a client that has lost its connection before the response retries the request with
//! SMB2_FLAGS_REPLAY_OPERATION (MS-SMB2 3.3.5.9 and 3.3.5.9.10).
//!
//! A replay is matched to its open by ClientGuid and CreateGuid. Once the client has used the open, it must
//! have received the response, so a later CREATE with the same CreateGuid counts as a new request.

use super::durability::{response, wants_persistent};
use super::reconnect::check_cluster_decides;
use crate::state::{
    Create, CreateGuid, Durability, DurableRequestV2, Open, OpenDescription, OpenState, Opened, OpenedHow,
    Oplock, Outcome, Owner, Rejection, State,
};

impl State {
    /// The response to a replayed CREATE; `None` if the request has to be decided as a new CREATE.
    pub(crate) fn replay(&mut self, owner: Owner, create: &Create) -> Result<Option<Outcome>, Rejection> {
        let Some(request) = create.contexts.durable_request_v2 else { return Ok(None) };
        // Without a CreateGuid, the request cannot refer to an earlier CREATE.
        if request.create_guid == CreateGuid::default() {
            return Ok(None);
        }
        if self.waiting.has(create.client.client_guid, request.create_guid) {
            return Err(Rejection::CreatePending);
        }
        let is_persistent_replay = create.is_replay && wants_persistent(create);
        let lost = || self.disconnected_persistent_open_of(create, request).filter(|_| is_persistent_replay);
        let Some(open) = self.open_of(create, request).or_else(lost) else {
            // Refuse a persistent replay: the client may still have the earlier open, and a new open would
            // conflict with it.
            return if is_persistent_replay { Err(Rejection::NothingToReplay) } else { Ok(None) };
        };
        check_replay(open, create, request)?;
        let mut opened = replayed_response(&open.description, create);
        opened.is_lease_breaking = self.is_lease_breaking(&open.description);
        if let OpenState::Disconnected { .. } = open.state {
            check_cluster_decides(open)?;
            opened.how = OpenedHow::Reconnected;
            self.complete_reclaim(opened.durable_file_id, owner, create.client.session);
        }
        Ok(Some(Outcome::Opened(opened)))
    }

    /// Finds the open of an earlier CREATE with the same CreateGuid. The open must be unused, and either
    /// connected or still reclaimable.
    fn open_of(&self, create: &Create, request: DurableRequestV2) -> Option<&Open> {
        self.opens.of_create_guid(create.client.client_guid, request.create_guid).find(|open| {
            let is_lost_for_good = open.connected_through().is_none()
                && (open.has_expired(self.now) || !open.description.outlives_its_connection());
            open.description.is_replay_eligible && !is_lost_for_good
        })
    }

    /// Finds the disconnected persistent open of an earlier CREATE with the same CreateGuid, even if the
    /// client has used the open. The replay then counts as a reconnect (MS-SMB2 3.3.5.9).
    fn disconnected_persistent_open_of(&self, create: &Create, request: DurableRequestV2) -> Option<&Open> {
        self.opens.of_create_guid(create.client.client_guid, request.create_guid).find(|open| {
            open.description.durability == Durability::Persistent
                && open.deadline().is_some()
                && !open.has_expired(self.now)
        })
    }
}

/// Checks that the CREATE is a valid replay for this open: same user, share and lease, and an allowed
/// session.
fn check_replay(open: &Open, create: &Create, request: DurableRequestV2) -> Result<(), Rejection> {
    let description = &open.description;
    let id = description.durable_file_id;
    if !create.is_replay {
        // On a scale-out share, the client may have moved to another node before the disconnect was noticed.
        // The client has to retry (smbtorture's replay5).
        let is_lost_persistent =
            open.deadline().is_some() && description.durability == Durability::Persistent;
        return Err(if is_lost_persistent && create.share.scale_out {
            Rejection::HeldByPersistentOpen(id)
        } else {
            Rejection::CreateGuidInUse(id)
        });
    }
    if let OpenState::Connected { session, .. } = open.state
        && session != Some(create.client.session)
    {
        return Err(Rejection::CreateGuidInUse(id));
    }
    if description.durable_owner != create.client.user {
        return Err(Rejection::UserMismatch(id));
    }
    if description.durability == Durability::Persistent && !request.persistent {
        return Err(Rejection::PersistentFlagMismatch(id));
    }
    let key_of = |oplock: Oplock| oplock.lease().map(|lease| lease.key);
    if description.share != create.share.name || key_of(description.oplock) != key_of(create.requested) {
        return Err(Rejection::ReplayMismatch(id));
    }
    // Share access, attributes, disposition and options are not compared. Windows does not compare them
    // either.
    Ok(())
}

/// Rebuilds the response that the client has missed. For a lease, the response has the current state. For an
/// oplock, it has the lower of the requested level and the open's level. The open itself does not change.
fn replayed_response(open: &OpenDescription, create: &Create) -> Opened {
    let oplock = match open.oplock {
        held @ Oplock::Lease(_) => held,
        held if create.requested.caching().is_within(held.caching()) => create.requested,
        held => held,
    };
    Opened {
        durable_file_id: open.durable_file_id,
        how: OpenedHow::Replayed,
        create_action: open.create_action,
        oplock,
        is_lease_breaking: false,
        durable: response(open.durability, open.durable_open_timeout, oplock),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{
        CREATE_GUID, ID, SESSION, connected, create_with, dh2q, disconnected, every_oplock, lease,
    };
    use crate::state::{
        CreateAction, CreateOptions, DurableResponse, Lease, LeaseKey, LeaseState, Millis, SessionId,
        ShareAccess, ShareName, Sid,
    };

    const REQUEST: DurableRequestV2 =
        DurableRequestV2 { timeout: Millis(0), persistent: false, create_guid: CREATE_GUID };

    fn replayed(requested: Oplock) -> Create {
        Create { is_replay: true, ..create_with(requested, dh2q(0, false)) }
    }

    fn check(open: &Open, create: &Create) -> Result<(), Rejection> {
        check_replay(open, create, REQUEST)
    }

    /// row 7.same-session.plain: without the flag.
    /// row 7.same-session.flag: with it.
    /// row 7.other-session.plain: without the flag, in another session.
    /// row 7.other-session.flag: with it, in another session.
    /// row 7.lost.plain: without the flag, disconnected.
    /// row 7.lost.flag: with it, disconnected.
    #[test]
    fn a_replay_must_come_from_the_session_of_a_connected_open() {
        let in_use = Err(Rejection::CreateGuidInUse(ID));
        for durability in [Durability::DurableV2, Durability::Persistent] {
            let request = DurableRequestV2 { persistent: durability == Durability::Persistent, ..REQUEST };
            for (open, is_replay, expected) in [
                (connected(Oplock::Batch, durability, SESSION), false, &in_use),
                (connected(Oplock::Batch, durability, SESSION), true, &Ok(())),
                (connected(Oplock::Batch, durability, SessionId(2)), false, &in_use),
                (connected(Oplock::Batch, durability, SessionId(2)), true, &in_use),
                (disconnected(Oplock::Batch, durability), false, &in_use),
                (disconnected(Oplock::Batch, durability), true, &Ok(())),
            ] {
                let create = Create { is_replay, ..create_with(Oplock::Batch, dh2q(0, false)) };
                assert_eq!(check_replay(&open, &create, request), *expected, "{} {is_replay}", open.state);
            }
        }
    }

    /// row 7.check.user: another user is refused.
    #[test]
    fn another_user_gets_no_answer() {
        for open in [
            disconnected(Oplock::Batch, Durability::DurableV2),
            connected(Oplock::Batch, Durability::DurableV2, SESSION),
        ] {
            let mut create = replayed(Oplock::Batch);
            create.client.user = Sid("S-1-5-21-1-2-3-1001".into());
            assert_eq!(check(&open, &create), Err(Rejection::UserMismatch(ID)), "{}", open.state);
        }
    }

    /// row 7.check.lease: on one side only, or another key. The state does not matter.
    #[test]
    fn a_replay_names_the_lease_of_the_open_or_none() {
        let mut other_key = lease(7, LeaseState::READ);
        if let Oplock::Lease(Lease { key, .. }) = &mut other_key {
            *key = LeaseKey([8; 16]);
        }
        for held in every_oplock() {
            for requested in every_oplock().into_iter().chain([other_key]) {
                let is_same = match (held.lease(), requested.lease()) {
                    (None, None) => true,
                    (Some(held), Some(requested)) => held.key == requested.key,
                    _ => false,
                };
                let expected = if is_same { Ok(()) } else { Err(Rejection::ReplayMismatch(ID)) };
                let open = connected(held, Durability::DurableV2, SESSION);
                assert_eq!(check(&open, &replayed(requested)), expected, "{held}, replayed with {requested}");
            }
        }
    }

    /// row 7.persistent-bit: the replay of a persistent open must ask for persistence. Asking for it in vain
    /// is valid: that is what the client did the first time.
    #[test]
    fn the_replay_of_a_persistent_open_says_so() {
        for (durability, persistent, expected) in [
            (Durability::DurableV2, false, Ok(())),
            (Durability::DurableV2, true, Ok(())),
            (Durability::Persistent, false, Err(Rejection::PersistentFlagMismatch(ID))),
            (Durability::Persistent, true, Ok(())),
        ] {
            let open = connected(Oplock::Batch, durability, SESSION);
            let request = DurableRequestV2 { persistent, ..REQUEST };
            let checked = check_replay(&open, &replayed(Oplock::Batch), request);
            assert_eq!(checked, expected, "{durability} persistent={persistent}");
        }
    }

    /// row 7.check.parameters: they are not compared.
    #[test]
    fn a_replay_may_differ_in_what_the_open_does_not_take_from_it() {
        let open = connected(Oplock::Batch, Durability::DurableV2, SESSION);
        let replay = replayed(Oplock::Batch);
        for replay in [
            Create { share_access: ShareAccess(7), ..replay.clone() },
            Create { create_options: CreateOptions(0x40), ..replay.clone() },
            Create { create_action: CreateAction::Created, ..replay.clone() },
            Create { is_directory: true, ..replay.clone() },
            Create { path: "other.txt".into(), ..replay.clone() },
        ] {
            assert_eq!(check(&open, &replay), Ok(()));
            assert_eq!(replayed_response(&open.description, &replay).create_action, CreateAction::Opened);
        }
    }

    #[test]
    fn a_replay_comes_through_the_share_of_the_open() {
        let open = disconnected(Oplock::Batch, Durability::DurableV2);
        let mut replay = replayed(Oplock::Batch);
        replay.share.name = ShareName::new("scratch");
        assert_eq!(check(&open, &replay), Err(Rejection::ReplayMismatch(ID)));
    }

    /// Every requested oplock with every one that the open can have.
    ///
    /// row 7.check.level: the requested level is answered, with DH2Q if that level allows durability.
    #[test]
    fn an_oplock_is_answered_as_requested_but_not_above_the_held_one() {
        use Oplock::{Batch, Exclusive, LevelII, None};
        for (held, answers) in [
            (None, [None, None, None, None]),
            (LevelII, [None, LevelII, LevelII, LevelII]),
            (Exclusive, [None, LevelII, Exclusive, Exclusive]),
            (Batch, [None, LevelII, Exclusive, Batch]),
        ] {
            for (requested, expected) in [None, LevelII, Exclusive, Batch].into_iter().zip(answers) {
                let open = connected(held, Durability::DurableV2, SESSION).description;
                let answer = replayed_response(&open, &replayed(requested));
                let durable = (expected == Batch)
                    .then_some(DurableResponse::V2 { timeout: open.durable_open_timeout, persistent: false });
                assert_eq!((answer.oplock, answer.durable), (expected, durable), "{held}, asked {requested}");
            }
        }
    }

    /// row 7.answer.lease: the current state of the lease is answered, whatever is requested.
    #[test]
    fn a_lease_is_answered_as_it_is() {
        for held in (0..8).map(|state| lease(7, state)) {
            for requested in (0..8).map(|state| lease(7, state)) {
                let open = connected(held, Durability::DurableV2, SESSION).description;
                assert_eq!(replayed_response(&open, &replayed(requested)).oplock, held, "asked {requested}");
            }
        }
    }
}
