//! A CREATE with which a client reclaims its disconnected open (`DHnC` or `DH2C`). The checks are those of
//! MS-SMB2 3.3.5.9.7 and 3.3.5.9.12.
//!
//! If two nodes race to reclaim an open, the first request in the log wins, and the second finds the open
//! connected. A refused reclaim changes nothing, so the rightful client can still get the open.

use super::contexts::Reconnect;
use crate::state::{
    Arbiter, BreakTarget, CloseReason, Create, CreateAction, Durability, DurableFileId, DurableReconnectV2,
    EventKind, Open, OpenDescription, OpenState, Opened, OpenedHow, Outcome, Owner, Rejection, SessionId,
    State,
};

impl State {
    /// Reclaims an open. Its lease keeps the replicated state and epoch; the lease is not rebuilt from the
    /// request.
    pub(crate) fn reconnect(
        &mut self,
        owner: Owner,
        create: &Create,
        reconnect: Reconnect,
    ) -> Result<Outcome, Rejection> {
        let open = self.open_to_reclaim(create, reconnect)?;
        let id = open.description.durable_file_id;
        let is_delete_on_close =
            open.description.delete_on_close || self.deletes.contains_key(&open.description.file);
        check_reconnect(open, create, reconnect, is_delete_on_close)?;
        check_cluster_decides(open)?;
        let opened = Opened {
            durable_file_id: id,
            how: OpenedHow::Reconnected,
            create_action: CreateAction::Opened,
            oplock: open.description.oplock,
            is_lease_breaking: self.is_lease_breaking(&open.description),
            durable: None,
        };
        self.complete_reclaim(id, owner, create.client.session);
        Ok(Outcome::Opened(opened))
    }

    /// The open that the client names, if it can still be reclaimed through this share. A persistent open is
    /// also found by its CreateGuid, because its client may never have received the id.
    fn open_to_reclaim(&self, create: &Create, reconnect: Reconnect) -> Result<&Open, Rejection> {
        let id = match reconnect {
            Reconnect::V1(id) | Reconnect::V2(DurableReconnectV2 { durable_file_id: id, .. }) => id,
        };
        let by_id = self.opens.get(id);
        let by_create_guid = || match reconnect {
            Reconnect::V2(DurableReconnectV2 { create_guid, persistent: true, .. })
                if create.share.continuously_available && create.client.persistent_handles =>
            {
                self.opens
                    .of_create_guid(create.client.client_guid, create_guid)
                    .find(|open| open.description.durability == Durability::Persistent)
            }
            Reconnect::V1(_) | Reconnect::V2(_) => None,
        };
        by_id
            .or_else(by_create_guid)
            .filter(|open| open.description.share == create.share.name && !open.has_expired(self.now))
            .ok_or(Rejection::OpenNotFound(id))
    }

    /// Connects a reclaimed open to a session of `owner`, and notifies the previous holder. No notification
    /// is needed if `owner` itself was keeping the disconnected open.
    pub(crate) fn complete_reclaim(&mut self, id: DurableFileId, owner: Owner, session: SessionId) {
        let Some(open) = self.opens.get(id) else { return };
        let (holder, was_connected) = (open.holder(), open.connected_through().is_some());
        if was_connected {
            self.disconnect_open(id, None);
        }
        if holder.is_some_and(|holder| was_connected || holder != owner) {
            self.emit(holder, EventKind::OpenClosed { open: id, reason: CloseReason::Reclaimed });
        }
        self.connect_reclaimed_open(id, owner, Some(session));
    }

    /// Whether the response contains SMB2_LEASE_FLAG_BREAK_IN_PROGRESS. A deferred break does not set the
    /// flag, because that break is sent after the response.
    pub(crate) fn is_lease_breaking(&self, open: &OpenDescription) -> bool {
        let in_progress = open.lease_id().and_then(|lease| self.breaks.get(BreakTarget::Lease(lease)));
        in_progress.is_some_and(|in_progress| in_progress.ack_until.is_some())
    }
}

/// Refuses to reclaim a reported open, because only SMB servers that decide for themselves can grant that
/// reclaim. Any other open can be reclaimed through any node, even if its keeper is up.
pub(crate) fn check_cluster_decides(open: &Open) -> Result<(), Rejection> {
    if open.arbiter != Arbiter::Cluster {
        return Err(Rejection::NotOwner { open: open.description.durable_file_id, holder: open.holder() });
    }
    Ok(())
}

/// The checks of MS-SMB2 3.3.5.9.7 (`DHnC`) or 3.3.5.9.12 (`DH2C`) on the open that was found. The checks
/// that fail with OBJECT_NAME_NOT_FOUND come first, then the file name, then the user. A client can observe
/// only this much of the order. For `DHnC` the specification compares the name earlier, but clients rely on
/// the order used here.
fn check_reconnect(
    open: &Open,
    create: &Create,
    reconnect: Reconnect,
    is_delete_on_close: bool,
) -> Result<(), Rejection> {
    let description = &open.description;
    check_client_guid(description, create)?;
    if let Reconnect::V2(reconnect) = reconnect {
        check_persistent_flag(description, reconnect)?;
        // A v1 open has a CreateGuid of zero, so a DH2C with a zero CreateGuid matches it.
        if description.create_guid != reconnect.create_guid {
            return Err(Rejection::CreateGuidMismatch(description.durable_file_id));
        }
    }
    // The remaining checks are the same for DHnC and DH2C. Each can reclaim both v1 and v2 opens.
    if description.durability == Durability::NotDurable {
        return Err(Rejection::NotPreserved(description.durable_file_id));
    }
    check_session(open, create, reconnect)?;
    check_lease_context(description, create)?;
    if !description.outlives_its_connection() {
        return Err(Rejection::NotPreserved(description.durable_file_id));
    }
    check_lease(description, create)?;
    if description.oplock.lease().is_some() && !is_delete_on_close && description.path != create.path {
        return Err(Rejection::PathMismatch(description.durable_file_id));
    }
    if description.durable_owner != create.client.user {
        return Err(Rejection::UserMismatch(description.durable_file_id));
    }
    Ok(())
}

/// Checks the ClientGuid if the open has a lease. A lease belongs to a client, but an oplock only to its
/// open.
fn check_client_guid(open: &OpenDescription, create: &Create) -> Result<(), Rejection> {
    if open.oplock.lease().is_some() && open.client_guid != create.client.client_guid {
        return Err(Rejection::ClientGuidMismatch(open.durable_file_id));
    }
    Ok(())
}

fn check_persistent_flag(open: &OpenDescription, reconnect: DurableReconnectV2) -> Result<(), Rejection> {
    let is_persistent = open.durability == Durability::Persistent;
    match (is_persistent, reconnect.persistent) {
        (true, false) => Err(Rejection::PersistentFlagMissing(open.durable_file_id)),
        (false, true) => Err(Rejection::PersistentFlagMismatch(open.durable_file_id)),
        (true, true) | (false, false) => Ok(()),
    }
}

/// Refuses to reclaim a connected open. The exception is a persistent open that is reclaimed in another
/// session: its client may notice the loss of a connection or node before the cluster does.
fn check_session(open: &Open, create: &Create, reconnect: Reconnect) -> Result<(), Rejection> {
    let OpenState::Connected { owner, session } = open.state else { return Ok(()) };
    let is_persistent = open.description.durability == Durability::Persistent;
    let is_v2 = matches!(reconnect, Reconnect::V2(_));
    if is_persistent && is_v2 && session != Some(create.client.session) {
        return Ok(());
    }
    Err(Rejection::OpenConnected { open: open.description.durable_file_id, owner })
}

fn check_lease_context(open: &OpenDescription, create: &Create) -> Result<(), Rejection> {
    if open.oplock.lease().is_some() != create.requested.lease().is_some() {
        return Err(Rejection::LeaseContextMismatch(open.durable_file_id));
    }
    Ok(())
}

/// Checks the key and version of the lease. The requested lease state is ignored.
fn check_lease(open: &OpenDescription, create: &Create) -> Result<(), Rejection> {
    match (open.oplock.lease(), create.requested.lease()) {
        (Some(held), Some(named)) if (held.key, held.version) != (named.key, named.version) => {
            Err(Rejection::LeaseKeyMismatch(open.durable_file_id))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{
        CREATE_GUID, ID, OWNER, SESSION, connected, create, disconnected, every_oplock, lease,
    };
    use crate::state::{
        AccessMask, ClientGuid, CreateGuid, CreateOptions, Lease, LeaseKey, LeaseState, LeaseVersion, Oplock,
        OplockState, ShareAccess, Sid,
    };

    const V1: Reconnect = Reconnect::V1(ID);
    const V2: Reconnect = v2(CREATE_GUID, false);
    const V2_PERSISTENT: Reconnect = v2(CREATE_GUID, true);
    const RH: u32 = LeaseState::READ | LeaseState::HANDLE;

    /// A request of the client that made the open.
    fn returning(requested: Oplock) -> Create {
        create(1, requested)
    }

    fn check(open: &Open, create: &Create, reconnect: Reconnect) -> Result<(), Rejection> {
        check_reconnect(open, create, reconnect, open.description.delete_on_close)
    }

    fn lease_with(edit: impl FnOnce(&mut Lease)) -> Oplock {
        let mut lease = lease(7, RH).lease().expect("a lease");
        edit(&mut lease);
        Oplock::Lease(lease)
    }

    const fn v2(create_guid: CreateGuid, persistent: bool) -> Reconnect {
        Reconnect::V2(DurableReconnectV2 { durable_file_id: ID, create_guid, persistent })
    }

    /// Both versions: a matching request, and requests that differ in one thing.
    ///
    /// row 4.2.4: DHnC, another ClientGuid.
    /// row 4.2.5: DHnC, another name.
    /// row 4.2.6: DHnC, a lease on one side only.
    /// row 4.2.10: DHnC, another lease key or version.
    /// row 4.2.11: DHnC, another user.
    /// row 4.3.3: DH2C, another ClientGuid.
    /// row 4.3.9: DH2C, a lease on one side only.
    /// row 4.3.11: DH2C, another lease key or version.
    /// row 4.3.12: DH2C, another name.
    /// row 4.3.13: DH2C, another user.
    /// row 4.1.oplock: with an oplock the name is ignored.
    #[test]
    fn every_wrong_field_has_its_own_rejection() {
        let with_lease = returning(lease(7, RH));
        let with_oplock = returning(Oplock::Batch);
        let other_user = |mut create: Create| {
            create.client.user = Sid("S-1-5-21-1-2-3-1001".into());
            create
        };
        let other_client = |mut create: Create| {
            create.client.client_guid = ClientGuid([2; 16]);
            create
        };
        let other_name = |mut create: Create| {
            create.path = "".into();
            create
        };
        let other_key = returning(lease_with(|lease| lease.key = LeaseKey([8; 16])));
        let other_version = returning(lease_with(|lease| lease.version = LeaseVersion::V1));
        for (oplock, request, expected) in [
            (lease(7, RH), with_lease.clone(), Ok(())),
            (lease(7, RH), other_client(with_lease.clone()), Err(Rejection::ClientGuidMismatch(ID))),
            (lease(7, RH), with_oplock.clone(), Err(Rejection::LeaseContextMismatch(ID))),
            (lease(7, RH), other_key, Err(Rejection::LeaseKeyMismatch(ID))),
            (lease(7, RH), other_version, Err(Rejection::LeaseKeyMismatch(ID))),
            (lease(7, RH), other_name(with_lease.clone()), Err(Rejection::PathMismatch(ID))),
            (lease(7, RH), other_user(with_lease.clone()), Err(Rejection::UserMismatch(ID))),
            (Oplock::Batch, with_oplock.clone(), Ok(())),
            (Oplock::Batch, other_client(with_oplock.clone()), Ok(())),
            (Oplock::Batch, with_lease, Err(Rejection::LeaseContextMismatch(ID))),
            (Oplock::Batch, other_name(with_oplock.clone()), Ok(())),
            (Oplock::Batch, other_user(with_oplock), Err(Rejection::UserMismatch(ID))),
        ] {
            for reconnect in [V1, V2] {
                let open = disconnected(oplock, Durability::DurableV2);
                assert_eq!(check(&open, &request, reconnect), expected, "{oplock} {reconnect:?}");
            }
            let open = disconnected(oplock, Durability::Persistent);
            assert_eq!(check(&open, &request, V2_PERSISTENT), expected, "{oplock}, persistent");
        }
    }

    /// Everything is wrong at first. After each refusal one thing is corrected, until the request is
    /// accepted.
    ///
    /// row 4.2.5: DHnC, the name is checked after everything about the lease.
    /// row 4.3.12: DH2C, likewise.
    /// row 4.2.11: DHnC, the user is checked last.
    /// row 4.3.13: DH2C, likewise.
    #[test]
    fn checks_come_in_their_order() {
        let mut open = connected(lease(7, RH), Durability::DurableV2, SESSION);
        open.description.oplock = lease(7, LeaseState::READ);
        let mut request = returning(Oplock::Batch);
        request.client.client_guid = ClientGuid([2; 16]);
        request.client.user = Sid("S-1-5-21-1-2-3-1001".into());
        request.path = "other.txt".into();
        let create_guid = CreateGuid::default();
        let mut reconnect = DurableReconnectV2 { durable_file_id: ID, create_guid, persistent: true };

        let mut refused_for = Vec::new();
        for _ in 0..16 {
            let Err(rejection) = check(&open, &request, Reconnect::V2(reconnect)) else { break };
            match rejection {
                Rejection::ClientGuidMismatch(_) => request.client.client_guid = open.description.client_guid,
                Rejection::PersistentFlagMismatch(_) => reconnect.persistent = false,
                Rejection::CreateGuidMismatch(_) => reconnect.create_guid = CREATE_GUID,
                Rejection::OpenConnected { .. } => {
                    open.state = disconnected(lease(7, RH), Durability::DurableV2).state
                }
                Rejection::LeaseContextMismatch(_) => {
                    request.requested = lease_with(|lease| lease.key = LeaseKey([8; 16]));
                }
                Rejection::NotPreserved(_) => open.description.oplock = lease(7, RH),
                Rejection::LeaseKeyMismatch(_) => request.requested = lease(7, RH),
                Rejection::PathMismatch(_) => request.path = open.description.path.clone(),
                Rejection::UserMismatch(_) => request.client.user = open.description.durable_owner.clone(),
                ref other => panic!("not a refusal of a reconnect: {other}"),
            }
            refused_for.push(rejection);
        }
        let expected = [
            Rejection::ClientGuidMismatch(ID),
            Rejection::PersistentFlagMismatch(ID),
            Rejection::CreateGuidMismatch(ID),
            Rejection::OpenConnected { open: ID, owner: OWNER },
            Rejection::LeaseContextMismatch(ID),
            Rejection::NotPreserved(ID),
            Rejection::LeaseKeyMismatch(ID),
            Rejection::PathMismatch(ID),
            Rejection::UserMismatch(ID),
        ];
        assert_eq!(refused_for, expected);
        // All others have the NTSTATUS of an open that does not exist.
        let told_apart = refused_for.iter().map(Rejection::ntstatus).filter(|status| *status != 0xC000_0034);
        assert_eq!(told_apart.collect::<Vec<_>>(), [0xC000_000D, 0xC000_000D, 0xC000_0022]);
    }

    /// Every durability with every oplock and lease, held and breaking.
    ///
    /// row 4.2.7: DHnC, durable without lease needs BATCH.
    /// row 4.2.8: DHnC, durable with a lease needs H.
    /// row 4.2.9: DHnC, it has to be durable or resilient.
    /// row 4.3.7: DH2C, it has to be durable or resilient.
    /// row 4.3.10: DH2C, BATCH or H.
    #[test]
    fn an_open_can_be_reclaimed_if_it_outlives_its_connection() {
        for oplock in every_oplock() {
            for oplock_state in [OplockState::Held, OplockState::Breaking] {
                for (durability, reconnects) in [
                    (Durability::NotDurable, [V1, v2(CreateGuid::default(), false)]),
                    (Durability::DurableV1, [V1, v2(CreateGuid::default(), false)]),
                    (Durability::DurableV2, [V1, V2]),
                    (Durability::Resilient, [V1, v2(CreateGuid::default(), false)]),
                    (Durability::Persistent, [V1, V2_PERSISTENT]),
                ] {
                    let mut open = disconnected(oplock, durability);
                    open.description.oplock_state = oplock_state;
                    let has_h = ["batch", "H", "RH", "WH", "RWH"].contains(&oplock.to_string().as_str());
                    let expected = match durability {
                        Durability::NotDurable => Err(Rejection::NotPreserved(ID)),
                        Durability::Resilient | Durability::Persistent => Ok(()),
                        _ if has_h && oplock_state == OplockState::Held => Ok(()),
                        _ => Err(Rejection::NotPreserved(ID)),
                    };
                    for reconnect in reconnects {
                        assert_eq!(
                            check(&open, &returning(oplock), reconnect),
                            expected,
                            "{durability} {oplock} {oplock_state} {reconnect:?}"
                        );
                    }
                }
            }
        }
    }

    /// row 4.3.4: a persistent open needs the flag.
    /// row 4.3.5: the flag needs a persistent open.
    /// row 4.3.6: another CreateGuid.
    /// row 4.3.v2-by-v1: DHnC contains no CreateGuid.
    /// row 4.3.v1-by-guid: an open of version 1 has a CreateGuid of zero.
    /// row 4.3.v1-by-zero: so DH2C can name it by that.
    /// row 4.3.v2-by-zero: but not an open of version 2.
    #[test]
    fn flag_and_create_guid_are_those_of_the_open() {
        let (guid, other, zero) = (CREATE_GUID, CreateGuid([8; 16]), CreateGuid::default());
        let missing = Err(Rejection::PersistentFlagMissing(ID));
        let mismatch = Err(Rejection::PersistentFlagMismatch(ID));
        let other_guid = Err(Rejection::CreateGuidMismatch(ID));
        for (durability, reconnect, expected) in [
            (Durability::DurableV1, V1, &Ok(())),
            (Durability::DurableV1, v2(zero, false), &Ok(())),
            (Durability::DurableV1, v2(guid, false), &other_guid),
            (Durability::DurableV1, v2(zero, true), &mismatch),
            (Durability::DurableV2, V1, &Ok(())),
            (Durability::DurableV2, v2(guid, false), &Ok(())),
            (Durability::DurableV2, v2(other, false), &other_guid),
            (Durability::DurableV2, v2(zero, false), &other_guid),
            (Durability::DurableV2, v2(guid, true), &mismatch),
            (Durability::DurableV2, v2(other, true), &mismatch),
            (Durability::Persistent, V1, &Ok(())),
            (Durability::Persistent, v2(guid, true), &Ok(())),
            (Durability::Persistent, v2(guid, false), &missing),
            (Durability::Persistent, v2(other, true), &other_guid),
            (Durability::Persistent, v2(other, false), &missing),
        ] {
            let open = disconnected(Oplock::Batch, durability);
            let checked = check(&open, &returning(Oplock::Batch), reconnect);
            assert_eq!(checked, *expected, "{durability} {reconnect:?}");
        }
    }

    /// row 4.2.9: DHnC, it must not be connected.
    /// row 4.3.8: DH2C, likewise.
    /// row 4.3.8.persistent: except for a persistent one, in another session.
    #[test]
    fn only_a_persistent_open_is_reclaimed_while_connected() {
        let connected_there = Err(Rejection::OpenConnected { open: ID, owner: OWNER });
        for (durability, reconnect, session, expected) in [
            (Durability::DurableV1, V1, SESSION, &connected_there),
            (Durability::DurableV1, V1, SessionId(2), &connected_there),
            (Durability::DurableV2, V2, SESSION, &connected_there),
            (Durability::DurableV2, V2, SessionId(2), &connected_there),
            (Durability::Resilient, V1, SessionId(2), &connected_there),
            (Durability::Persistent, V1, SessionId(2), &connected_there),
            (Durability::Persistent, V2_PERSISTENT, SESSION, &connected_there),
            (Durability::Persistent, V2_PERSISTENT, SessionId(2), &Ok(())),
        ] {
            let open = connected(Oplock::Batch, durability, session);
            let checked = check(&open, &returning(Oplock::Batch), reconnect);
            assert_eq!(checked, *expected, "{durability} {reconnect:?} {session}");
        }
    }

    /// row 5.3.name: the name of a file that is to be deleted may be gone already.
    #[test]
    fn the_name_of_a_file_that_is_to_be_deleted_is_not_compared() {
        let open = disconnected(lease(7, RH), Durability::DurableV2);
        let request = Create { path: "other.txt".into(), ..returning(lease(7, RH)) };
        for reconnect in [V1, V2] {
            assert_eq!(check_reconnect(&open, &request, reconnect, false), Err(Rejection::PathMismatch(ID)));
            assert_eq!(check_reconnect(&open, &request, reconnect, true), Ok(()));
        }
    }

    /// row 4.1.oplock: everything else in the request is ignored.
    /// row 4.1.lease: likewise, including the requested lease state.
    #[test]
    fn everything_else_in_a_reconnect_is_ignored() {
        let different = |requested| Create {
            durable_file_id: Some(DurableFileId(1)),
            granted_access: AccessMask::default(),
            share_access: ShareAccess(0),
            create_options: CreateOptions(0x1000),
            create_action: CreateAction::Superseded,
            is_directory: true,
            is_replay: true,
            allocation_size: 1,
            ..returning(requested)
        };
        for reconnect in [V1, V2] {
            let open = disconnected(Oplock::Batch, Durability::DurableV2);
            for requested in [Oplock::None, Oplock::LevelII, Oplock::Exclusive, Oplock::Batch] {
                assert_eq!(check(&open, &different(requested), reconnect), Ok(()), "{requested}");
            }
            let open = disconnected(lease(7, RH), Durability::DurableV2);
            for requested in (0..8).map(|state| lease(7, state)) {
                assert_eq!(check(&open, &different(requested), reconnect), Ok(()), "{requested}");
            }
        }
    }

    #[test]
    fn only_opens_with_the_cluster_as_arbiter_can_be_reclaimed() {
        for (arbiter, can_be_reclaimed) in
            [(Arbiter::Cluster, true), (Arbiter::SmbServer, false), (Arbiter::SmbCluster, false)]
        {
            let open = Open { arbiter, ..disconnected(Oplock::Batch, Durability::DurableV2) };
            assert_eq!(check_cluster_decides(&open).is_ok(), can_be_reclaimed, "{arbiter}");
        }
    }
}
