//! The cluster as a single server, as the specification describes it, with simple lists.
//!
//! [`Cluster::follow`] gets a command and the result of the real state. If the specification allows only one
//! result, the real one has to be that. If it allows several, the model takes over the real one if it is
//! among them. Examples are how much of a request is granted, in how many steps a break happens, and which of
//! two reasons for a refusal is returned.

mod breaks;
mod comparison;
mod conflicts;
mod create;
mod disconnect;
mod expect;
mod operations;

use std::collections::BTreeSet;
use std::sync::Arc;

use statedb::{
    AccessMask, BreakTarget, ClientGuid, Command, Create, CreateGuid, Durability, DurableFileId, FileKey,
    Incarnation, LeaseId, Limits, Millis, NodeId, Oplock, Origin, Outcome, Owner, Request, SessionId,
    ShareAccess, State, Timestamp, WaitingAction,
};

use super::letters::{Letters, letters};
use super::locks::{Locks, Sequences};
use expect::{Check, ensure, expect, expect_refused, expect_status, same_opens, status};

/// The real result of a command.
pub(crate) struct RealResult<'a> {
    /// The answer to the command.
    pub(crate) outcome: &'a Outcome,
    /// The waiting requests that it decided, in this order.
    pub(crate) finished: Vec<(Owner, u64, Outcome)>,
    /// The state afterwards.
    pub(crate) state: &'a State,
}

/// An open.
#[derive(Clone, Debug)]
pub(crate) struct Open {
    pub(crate) id: DurableFileId,
    pub(crate) client: ClientGuid,
    pub(crate) create_guid: CreateGuid,
    pub(crate) file: FileKey,
    /// The directory of the file.
    directory: Option<FileKey>,
    /// What its caching belongs to: its lease, or the open itself.
    pub(crate) holder: BreakTarget,
    pub(crate) oplock: Oplock,
    /// The path that its client uses.
    pub(crate) path: Arc<str>,
    pub(crate) access: AccessMask,
    pub(crate) share_access: ShareAccess,
    pub(crate) durability: Durability,
    pub(crate) timeout: Millis,
    /// The owner and session of its client; `None` if it is disconnected.
    pub(crate) connected: Option<(Owner, SessionId)>,
    /// The deadline of a disconnected open.
    pub(crate) until: Option<Timestamp>,
    sequences: Sequences,
}

/// What may be cached of a file under one oplock, or under one lease with all its opens.
#[derive(Clone, Debug)]
pub(crate) struct Caching {
    pub(crate) holder: BreakTarget,
    pub(crate) file: FileKey,
    pub(crate) letters: Letters,
    pub(crate) breaking: Option<Breaking>,
}

/// A break without an acknowledgement.
#[derive(Clone, Debug)]
pub(crate) struct Breaking {
    /// The state that the client was asked for.
    pub(crate) to: Letters,
    /// The state that will be needed in the end.
    required: Letters,
    /// The deadline of the acknowledgement. `None` while the client is disconnected.
    pub(crate) until: Option<Timestamp>,
}

/// A waiting request.
#[derive(Clone, Debug)]
pub(crate) struct Waiting {
    pub(crate) owner: Owner,
    pub(crate) sequence: u64,
    what: WaitingAction,
}

/// Whether the holder of a caching can be asked to give it up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Presence {
    /// At least one client is connected.
    Connected,
    /// All are disconnected, with this durability.
    Disconnected(Durability),
}

/// The model.
#[derive(Debug)]
pub(crate) struct Cluster {
    limits: Limits,
    now: Timestamp,
    up: Vec<Owner>,
    pub(crate) opens: Vec<Open>,
    pub(crate) cachings: Vec<Caching>,
    locks: Vec<(FileKey, Locks)>,
    pub(crate) waiting: Vec<Waiting>,
    answers: Vec<(Owner, u64, Outcome)>,
    /// The breaks that this step may request.
    possible_breaks: Vec<(BreakTarget, Letters)>,
    /// What holders must no longer cache after this step.
    broken: Vec<(BreakTarget, Letters)>,
    /// The holders whose breaks cannot be acknowledged any more.
    unacknowledged: Vec<BreakTarget>,
    /// The requests that were cancelled.
    cancelled: Vec<(Owner, u64)>,
}

impl Cluster {
    pub(crate) fn new(limits: Limits) -> Self {
        Self {
            limits,
            now: Timestamp(0),
            up: Vec::new(),
            opens: Vec::new(),
            cachings: Vec::new(),
            locks: Vec::new(),
            waiting: Vec::new(),
            answers: Vec::new(),
            possible_breaks: Vec::new(),
            broken: Vec::new(),
            unacknowledged: Vec::new(),
            cancelled: Vec::new(),
        }
    }

    /// Applies a command to the model.
    ///
    /// # Errors
    ///
    /// If the specification does not allow the result of the real state.
    pub(crate) fn follow(&mut self, proposed_at: Timestamp, command: &Command, real: &RealResult) -> Check {
        self.now = self.now.max(proposed_at);
        self.possible_breaks.clear();
        self.broken.clear();
        self.unacknowledged.clear();
        self.cancelled.clear();
        match command {
            Command::RegisterNode { node, .. } => self.register(*node, real.outcome)?,
            Command::NodeDown { node, incarnation, .. } => {
                self.node_down(*node, *incarnation, real.outcome)?
            }
            Command::ExpireOpens => self.expire(real.outcome)?,
            Command::OrphanOpens { .. } => return Err("the parts of a death have to be combined".to_owned()),
            Command::CloseOpen { .. } => return Err("no schedule has an operator".to_owned()),
            Command::Observe(_) => {}
            Command::ChangeSettings(_) => return Err("no schedule changes the settings".to_owned()),
            Command::ChangeDatabases(_) => return Err("no schedule changes databases".to_owned()),
            Command::MoveAddress { .. } => return Err("no schedule moves addresses".to_owned()),
            Command::Barrier | Command::Canary => {
                return Err("no schedule has a barrier or a canary".to_owned());
            }
            Command::ComputeDigest => return Err("no schedule compares the states".to_owned()),
            Command::DrainNode { .. } | Command::UndrainNode { .. } | Command::ReportHook(_) => {
                return Err("no schedule has an operator".to_owned());
            }
            Command::FromSmbServer { origin, request } => self.answer(origin, request, real)?,
        }
        self.add_breaks_of_waiting_requests();
        for (owner, sequence, outcome) in &real.finished {
            self.finish(*owner, *sequence, outcome)?;
            self.add_breaks_of_waiting_requests();
        }
        self.compare(real.state)?;
        self.check_broken_caches()?;
        self.check_waiting_requests()
    }

    fn register(&mut self, node: NodeId, outcome: &Outcome) -> Check {
        let Outcome::Registered { incarnation, .. } = outcome else {
            return Err(format!("a new SMB service was answered {outcome}"));
        };
        let before: Vec<_> = self.up.iter().copied().filter(|owner| owner.node == node).collect();
        for owner in before.into_iter().filter(|owner| owner.incarnation != *incarnation) {
            self.incarnation_down(owner);
        }
        let owner = Owner { node, incarnation: *incarnation };
        if !self.up.contains(&owner) {
            self.up.push(owner);
        }
        Ok(())
    }

    fn node_down(&mut self, node: NodeId, incarnation: Incarnation, outcome: &Outcome) -> Check {
        let away: Vec<_> =
            self.opens.iter().filter(|open| open.until.is_some()).map(|open| open.id).collect();
        let (kept, gone) = self.incarnation_down(Owner { node, incarnation });
        let Outcome::NodeDown { disconnected, closed } = outcome else {
            return Err(format!("a verdict was answered {outcome}"));
        };
        // The result includes those that the SMB server had kept.
        let disconnected: Vec<_> = disconnected.iter().copied().filter(|id| !away.contains(id)).collect();
        same_opens("kept", &kept, &disconnected)?;
        self.check_closed(&gone, closed)
    }

    fn incarnation_down(&mut self, owner: Owner) -> (Vec<DurableFileId>, Vec<DurableFileId>) {
        self.up.retain(|other| *other != owner);
        self.waiting.retain(|waiting| waiting.owner != owner);
        self.answers.retain(|(other, _, _)| *other != owner);
        self.disconnect_opens(|open| open.connected.is_some_and(|(through, _)| through == owner))
    }

    /// MS-SMB2 3.3.6.1, 3.3.6.2, 3.3.6.5.
    fn expire(&mut self, outcome: &Outcome) -> Check {
        let is_due = |open: &&Open| open.until.is_some_and(|until| until <= self.now);
        let due: Vec<_> = self.opens.iter().filter(is_due).map(|open| open.id).collect();
        for id in &due {
            self.close(*id);
        }
        let mut overdue = Vec::new();
        for caching in &mut self.cachings {
            let until = caching.breaking.as_ref().and_then(|breaking| breaking.until);
            if until.is_some_and(|until| until <= self.now) {
                caching.letters = letters("");
                caching.breaking = None;
                overdue.push(caching.holder);
            }
        }
        for holder in overdue {
            self.close_without_handle_caching(holder);
        }
        let Outcome::Expired { closed, .. } = outcome else {
            return Err(format!("the scavenger was answered {outcome}"));
        };
        // If its lease ended with the break, the open is closed.
        let closed: Vec<_> = closed.iter().copied().filter(|id| due.contains(id)).collect();
        same_opens("expired", &due, &closed)
    }

    fn answer(&mut self, origin: &Origin, request: &Request, real: &RealResult) -> Check {
        let (owner, sequence, outcome) = (origin.owner, origin.sequence, real.outcome);
        if !self.up.contains(&owner) {
            return expect_status(outcome, &[status::FILE_NOT_AVAILABLE]);
        }
        let first = self.answers.iter().find(|(to, of, _)| (*to, *of) == (owner, sequence));
        if let Some((_, _, first)) = first {
            ensure!(first == outcome, "asked again: first {first}, then {outcome}");
            return Ok(());
        }
        self.answers.push((owner, sequence, outcome.clone()));
        let action = match request {
            Request::Create(create) => {
                let id = real.new_open();
                self.create(owner, id, create, outcome)?;
                Some(WaitingAction::Create { durable_file_id: id, create: create.clone() })
            }
            Request::Operate { open, operation } => {
                self.operate(owner, *open, operation, outcome)?;
                Some(WaitingAction::Operation { open: *open, operation: operation.clone() })
            }
            _ => {
                self.decide(owner, request, real)?;
                None
            }
        };
        if *outcome == Outcome::BreakPending {
            let what = action.ok_or_else(|| format!("{request} waits"))?;
            self.waiting.push(Waiting { owner, sequence, what });
        }
        Ok(())
    }

    fn decide(&mut self, owner: Owner, request: &Request, real: &RealResult) -> Check {
        let outcome = real.outcome;
        match request {
            Request::Cancel { sequence } => {
                self.cancelled.push((owner, *sequence));
                expect(outcome, &Outcome::Cancelled)
            }
            Request::AckOplockBreak { open, level } => self.ack_oplock(owner, *open, *level, outcome),
            Request::AckLeaseBreak { lease, state } => self.ack_lease(*lease, *state, outcome),
            Request::Lock(lock) => self.lock(owner, lock, real),
            Request::RequestResiliency { open, timeout, .. } => {
                let Some(open) = self.connected(owner, *open) else {
                    return expect_status(outcome, &[status::FILE_CLOSED]);
                };
                open.durability = Durability::Resilient;
                open.timeout = *timeout;
                expect(outcome, &Outcome::Resilient { timeout: *timeout })
            }
            Request::EndSession(session) => self.end_session(owner, *session, outcome),
            Request::Disconnect(id) => {
                let until = self.now;
                let Some(open) = self.connected(owner, *id) else {
                    return expect_refused(outcome);
                };
                let until = until.after(open.timeout);
                let (kept, _) = self.disconnect_opens(|open| open.id == *id);
                expect(
                    outcome,
                    &if kept.is_empty() { Outcome::Closed } else { Outcome::Disconnected { until } },
                )
            }
            Request::Close(id) => {
                if self.connected(owner, *id).is_none() {
                    return expect_refused(outcome);
                }
                self.close(*id);
                expect(outcome, &Outcome::Closed)
            }
            _ => Err(format!("the schedules do not ask for {request}")),
        }
    }

    /// A waiting request is decided.
    fn finish(&mut self, owner: Owner, sequence: u64, outcome: &Outcome) -> Check {
        let is_it = |waiting: &Waiting| (waiting.owner, waiting.sequence) == (owner, sequence);
        let place = self.waiting.iter().position(is_it);
        let place = place.ok_or_else(|| format!("{owner}#{sequence} did not wait, but gets {outcome}"))?;
        let Waiting { what, .. } = self.waiting.remove(place);
        ensure!(*outcome != Outcome::BreakPending, "{owner}#{sequence} still has to wait");
        for answer in self.answers.iter_mut().filter(|(to, of, _)| (*to, *of) == (owner, sequence)) {
            answer.2 = outcome.clone();
        }
        if self.cancelled.contains(&(owner, sequence)) {
            return expect_status(outcome, &[status::CANCELLED]);
        }
        match &what {
            WaitingAction::Create { durable_file_id, create } => {
                self.create(owner, *durable_file_id, create, outcome)
            }
            WaitingAction::Operation { open, operation } => self.operate(owner, *open, operation, outcome),
        }
    }

    /// The open, if a client is connected to it through this owner.
    fn connected(&mut self, owner: Owner, id: DurableFileId) -> Option<&mut Open> {
        let is_it =
            |open: &&mut Open| open.id == id && open.connected.is_some_and(|(through, _)| through == owner);
        self.opens.iter_mut().find(is_it)
    }

    fn opens_of_file(&self, file: FileKey) -> impl Iterator<Item = &Open> {
        self.opens.iter().filter(move |open| open.file == file)
    }

    fn opens_of(&self, holder: BreakTarget) -> impl Iterator<Item = &Open> {
        self.opens.iter().filter(move |open| open.holder == holder)
    }

    pub(crate) fn caching(&self, holder: BreakTarget) -> Option<&Caching> {
        self.cachings.iter().find(|caching| caching.holder == holder)
    }

    fn caching_mut(&mut self, holder: BreakTarget) -> Option<&mut Caching> {
        self.cachings.iter_mut().find(|caching| caching.holder == holder)
    }

    fn presence(&self, holder: BreakTarget) -> Presence {
        let mut promised = BTreeSet::new();
        for open in self.opens_of(holder) {
            if open.connected.is_some() {
                return Presence::Connected;
            }
            promised.insert(match open.durability {
                Durability::Persistent => 2,
                Durability::Resilient => 1,
                _ => 0,
            });
        }
        Presence::Disconnected(match promised.last() {
            Some(2) => Durability::Persistent,
            Some(1) => Durability::Resilient,
            _ => Durability::DurableV2,
        })
    }

    fn locks_of(&self, open: &Open) -> Locks {
        let locks = self.locks.iter().find(|(file, _)| *file == open.file);
        locks.map(|(_, locks)| locks.clone()).unwrap_or_default()
    }

    fn locks_of_file(&mut self, file: FileKey) -> &mut Locks {
        let place = self.locks.iter().position(|(other, _)| *other == file).unwrap_or_else(|| {
            self.locks.push((file, Locks::default()));
            self.locks.len() - 1
        });
        &mut self.locks[place].1
    }
}

impl RealResult<'_> {
    /// The id of an open made by this command, now or later. The state chooses it.
    fn new_open(&self) -> DurableFileId {
        const CHOSEN_BY_THE_CLUSTER: u64 = 1 << 63;
        let index = self.state.applied().map_or(0, |applied| applied.index);
        DurableFileId(CHOSEN_BY_THE_CLUSTER | index)
    }
}

fn lease_of(create: &Create) -> Option<BreakTarget> {
    let lease = create.requested.lease()?;
    Some(BreakTarget::Lease(LeaseId { client_guid: create.client.client_guid, key: lease.key }))
}

fn caching_key(open: &statedb::Open) -> BreakTarget {
    let id = open.description.durable_file_id;
    open.description.lease_id().map_or(BreakTarget::Oplock(id), BreakTarget::Lease)
}
