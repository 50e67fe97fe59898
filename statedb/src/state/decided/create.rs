//! How a CREATE is decided, in the order of MS-SMB2 3.3.5.9.

use std::sync::Arc;

use super::breaks::BreakRequest;
use super::caching::{self, BreakCause, OtherOpen};
use super::durability::{self, GrantedDurability};
use crate::state::share_mode;
use crate::state::{
    Arbiter, BreakTarget, Create, CreateAction, DeleteState, Durability, DurableFileId, EventKind, FileKey,
    Lease, LeaseId, Open, OpenDescription, OpenState, Opened, OpenedHow, Oplock, OplockState, Outcome, Owner,
    Rejection, State, WaitingAction,
};

impl State {
    /// Decides a CREATE (MS-SMB2 3.3.5.9): first the contexts, in the order of the specification, then
    /// conflicts with other opens of the file.
    pub(crate) fn create(
        &mut self,
        owner: Owner,
        sequence: u64,
        create: &Create,
    ) -> Result<Outcome, Rejection> {
        self.check_serving_node(owner, &create.share.name)?;
        if let Some(reconnect) = create.contexts.reconnect()? {
            return self.reconnect(owner, create, reconnect);
        }
        let id = match create.durable_file_id {
            Some(id) if id.0 & CHOSEN_BY_CLUSTER != 0 => return Err(Rejection::DurableFileIdInUse(id)),
            Some(id) => id,
            None => self.unused_id(),
        };
        let limit = self.limits.open_bytes_max;
        if create.variable_bytes() > limit {
            return Err(Rejection::OpenTooLarge { open: id, limit });
        }
        let was_in_use = self.opens.get(id).is_some();
        self.close_earlier_app_instances(create)?;
        // Do not reuse the id of an open that was just closed: its SMB server could mistake the close event
        // for an event about the new open.
        if was_in_use && self.opens.get(id).is_none() {
            return Err(Rejection::DurableFileIdInUse(id));
        }
        if let Some(replayed) = self.replay(owner, create)? {
            return Ok(replayed);
        }
        self.check_id_is_free(id)?;
        match self.open_or_break(owner, id, create)? {
            Outcome::BreakPending => {
                let action = WaitingAction::Create { durable_file_id: id, create: Box::new(create.clone()) };
                self.wait(owner, sequence, create.file, action)
            }
            decided => Ok(decided),
        }
    }

    /// Refuses an id that belongs to an open, or is reserved by a waiting CREATE.
    pub(crate) fn check_id_is_free(&self, id: DurableFileId) -> Result<(), Rejection> {
        if self.opens.get(id).is_some() || self.waiting.has_id(id) {
            return Err(Rejection::DurableFileIdInUse(id));
        }
        Ok(())
    }

    /// Returns an id that no open ever had. It is unique because each log entry chooses at most one id, and
    /// ids from SMB servers do not have the top bit set.
    fn unused_id(&self) -> DurableFileId {
        let index = self.applied().expect("a request is an applied entry").index;
        DurableFileId(CHOSEN_BY_CLUSTER | index)
    }

    /// Breaks conflicting oplocks and leases, and opens the file. Returns `BreakPending` instead if the
    /// CREATE must wait for an acknowledgement.
    pub(crate) fn open_or_break(
        &mut self,
        owner: Owner,
        id: DurableFileId,
        create: &Create,
    ) -> Result<Outcome, Rejection> {
        // While the CREATE waited, another node may have begun to serve the share.
        self.check_serving_node(owner, &create.share.name)?;
        if self.deletes.contains_key(&create.file) {
            return Err(Rejection::DeletePending(create.file));
        }
        self.check_new_open(&create.client.user, OpenDescription::FIXED_BYTES + create.variable_bytes())?;
        let lease = create.lease_id();
        self.check_lease_key(lease, create.file)?;
        if self.opens.of_file(create.file).next().is_none() {
            return Ok(self.make_open(owner, id, create));
        }
        self.refuse_conflict_with_reported(id, create)?;
        self.check_persistent_opens(create, lease)?;
        self.check_share_modes(create, lease)?;
        let request = BreakRequest { file: create.file, lease, open: None, owner };
        if self.break_for(request, |open| create.cause(open))? {
            return Ok(Outcome::BreakPending);
        }
        match self.deletes.get(&create.file).map(|pending| pending.state) {
            None => {}
            Some(DeleteState::Due(Some(deleter))) if deleter == owner => {
                return Ok(Outcome::DeleteFirst { file: create.file });
            }
            Some(_) => return Err(Rejection::DeletePending(create.file)),
        }
        // Opens that cached nothing were not affected by the breaks, so their share modes still count.
        if let Some(with) = self.excluding(create).next() {
            return Err(Rejection::SharingViolation { with: with.description.durable_file_id });
        }
        Ok(self.make_open(owner, id, create))
    }

    /// Refuses a CREATE that conflicts with an open of an SMB server that decides for itself, because that
    /// server cannot handle a break. Such a conflict means that the files are reachable by a second path.
    fn refuse_conflict_with_reported(&mut self, id: DurableFileId, create: &Create) -> Result<(), Rejection> {
        let reported = self.opens.of_file(create.file).filter(|open| open.arbiter != Arbiter::Cluster);
        let conflicting =
            reported.filter(|open| open.holder().is_some()).find(|open| create.conflicts_with_open(open));
        let Some((with, holder)) = conflicting.map(|open| (open.description.durable_file_id, open.holder()))
        else {
            return Ok(());
        };
        self.emit(None, EventKind::ConflictRefused { open: id, with, holder });
        Err(Rejection::SharingViolation { with })
    }

    /// Creates the open, with as much of the requested oplock or lease as the other opens allow.
    fn make_open(&mut self, owner: Owner, id: DurableFileId, create: &Create) -> Outcome {
        let lease = create.lease_id();
        let oplock = self.grantable_oplock(create, lease);
        if let (Some(lease), Some(granted)) = (lease, oplock.lease()) {
            for sibling in self.ids_of(BreakTarget::Lease(lease)) {
                self.edit_open(sibling, |open| open.oplock = oplock_of_sibling(open.oplock, granted));
            }
        }
        let is_lease_breaking =
            lease.is_some_and(|lease| self.breaks.get(BreakTarget::Lease(lease)).is_some());
        let GrantedDurability { durability, timeout, response, is_replay_eligible } =
            durability::grant(create, oplock, &self.limits);
        let durable_request = create.contexts.durable_request_v2;
        let description = OpenDescription {
            durable_file_id: id,
            create_guid: durable_request.map(|request| request.create_guid).unwrap_or_default(),
            client_guid: create.client.client_guid,
            app_instance: create.app_instance,
            durable_owner: create.client.user.clone(),
            share: create.share.name.clone(),
            path: Arc::clone(&create.path),
            file: create.file,
            is_directory: create.is_directory,
            parent_directory: create.parent_directory,
            granted_access: create.granted_access,
            share_access: create.share_access,
            create_options: create.create_options,
            create_action: create.create_action,
            oplock,
            oplock_state: if is_lease_breaking { OplockState::Breaking } else { OplockState::Held },
            durability,
            durable_open_timeout: timeout,
            byte_range_locks: Vec::new(),
            lock_sequence_array: Vec::new(),
            delete_on_close: create.create_options.deletes_on_close(),
            position: 0,
            allocation_size: create.allocation_size,
            is_replay_eligible,
            client_address: Arc::clone(&create.client.address),
            file_state: None,
            image: Arc::clone(&create.image),
        };
        let state = OpenState::Connected { owner, session: Some(create.client.session) };
        self.put_open(Open { description, arbiter: Arbiter::Cluster, state, opened_at: self.now });
        // The lease may have a deferred break from a disconnected persistent open. Send that break now,
        // because the client of the new open can acknowledge it.
        self.start_saved_break(id);
        if create.create_action != CreateAction::Opened {
            self.break_parent(id, owner);
        }
        Outcome::Opened(Opened {
            durable_file_id: id,
            how: OpenedHow::Created,
            create_action: create.create_action,
            oplock,
            is_lease_breaking,
            durable: response,
        })
    }

    fn grantable_oplock(&self, create: &Create, lease: Option<LeaseId>) -> Oplock {
        let requested = durability::allowed_by_share(create);
        let is_other = |open: &&Open| lease.is_none() || open.description.lease_id() != lease;
        let others = self.opens.of_file(create.file).filter(is_other).map(|open| OtherOpen {
            caching: open.description.oplock.caching(),
            is_lease: open.description.oplock.lease().is_some(),
            is_stat_only: open.description.granted_access.is_stat_only(),
        });
        let mut locks = self.opens.of_file(create.file).map(|open| &open.description.byte_range_locks);
        let file_has_locks = !create.overwrites() && locks.any(|locks| !locks.is_empty());
        let is_directory = create.is_directory;
        if let (Some(lease), Oplock::Lease(requested)) = (lease, requested)
            && let Some(current) = self.lease(lease)
        {
            let is_breaking = self.breaks.get(BreakTarget::Lease(lease)).is_some();
            let lease = caching::upgraded(
                current,
                requested.state,
                is_breaking,
                is_directory,
                others,
                file_has_locks,
            );
            return Oplock::Lease(Lease { parent: requested.parent, ..lease });
        }
        let is_stat_only =
            create.granted_access.is_stat_only() && create.create_action == CreateAction::Opened;
        caching::grant(requested, is_directory, is_stat_only, others, file_has_locks)
    }

    /// The opens whose share modes conflict with that of the CREATE.
    fn excluding(&self, create: &Create) -> impl Iterator<Item = &Open> {
        self.opens.of_file(create.file).filter(|open| create.excludes(open))
    }

    /// Refuses a CREATE that conflicts with a disconnected persistent open, unless the break can be deferred
    /// until the reclaim. The share mode of the persistent open does not matter, as smbtorture expects.
    fn check_persistent_opens(&self, create: &Create, lease: Option<LeaseId>) -> Result<(), Rejection> {
        let is_barrier = |open: &&Open| {
            let description = &open.description;
            description.durability == Durability::Persistent
                && open.deadline().is_some()
                && !description.can_break_after_reclaim()
                && (lease.is_none() || description.lease_id() != lease)
                && create.cause(open).is_some()
        };
        match self.opens.of_file(create.file).find(is_barrier) {
            Some(open) => Err(Rejection::HeldByPersistentOpen(open.description.durable_file_id)),
            None => Ok(()),
        }
    }

    /// Refuses a CREATE at once if its share mode conflicts with an open without handle caching. No break
    /// could resolve that conflict.
    fn check_share_modes(&self, create: &Create, lease: Option<LeaseId>) -> Result<(), Rejection> {
        for open in self.excluding(create) {
            let with = open.description.durable_file_id;
            let is_own_lease = lease.is_some() && open.description.lease_id() == lease;
            if open.description.oplock.has_handle_caching() && !is_own_lease {
                continue;
            }
            let is_disconnected = open.deadline().is_some();
            return Err(match open.description.durability {
                Durability::Persistent if is_disconnected => Rejection::HeldByPersistentOpen(with),
                _ => Rejection::SharingViolation { with },
            });
        }
        Ok(())
    }

    fn check_lease_key(&self, lease: Option<LeaseId>, file: FileKey) -> Result<(), Rejection> {
        let Some(lease) = lease else { return Ok(()) };
        match self.opens.of_lease(lease).next() {
            Some(open) if open.description.file != file => Err(Rejection::LeaseKeyInUse(lease)),
            _ => Ok(()),
        }
    }
}

/// This bit is set in the ids that the cluster chooses.
const CHOSEN_BY_CLUSTER: u64 = 1 << 63;

/// Applies a granted lease to another open of the same lease. That open keeps its own parent key.
fn oplock_of_sibling(current: Oplock, granted: Lease) -> Oplock {
    match current {
        Oplock::Lease(lease) => Oplock::Lease(Lease { parent: lease.parent, ..granted }),
        oplock => oplock,
    }
}

impl Create {
    fn excludes(&self, open: &Open) -> bool {
        let other = &open.description;
        share_mode::excludes(
            (self.granted_access, self.share_access),
            (other.granted_access, other.share_access),
        )
    }

    fn overwrites(&self) -> bool {
        matches!(self.create_action, CreateAction::Superseded | CreateAction::Overwritten)
    }

    /// Whether another open of the file would have to give up caching, or be closed.
    fn conflicts_with_open(&self, open: &Open) -> bool {
        let held = open.description.oplock.caching();
        let required_break = self.cause(open).and_then(|cause| caching::required_break(cause, held));
        self.excludes(open) || required_break.is_some()
    }

    /// Why another open of the file has to give up caching, if it has to.
    fn cause(&self, open: &Open) -> Option<BreakCause> {
        let breaks = self.overwrites() || self.granted_access.breaks(open.description.oplock);
        breaks.then(|| BreakCause::Open { overwrites: self.overwrites(), excludes: self.excludes(open) })
    }
}
