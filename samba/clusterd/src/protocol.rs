//! The state machine that decides which member owns a volatile record. Each member runs one for each record.
//! It does no I/O, and uses neither real time nor timeouts.
//!
//! A member that needs a record but does not own it *pulls* the record: it sends a request to all other
//! members. Each of them gives up any ownership and replies with its copy of the record, but also keeps that
//! copy. The requester stores the newest copy, and becomes the owner. Competing pulls are ordered as in
//! Ricart and Agrawala's mutual exclusion (1981).
//!
//! A member that only needs to read the record makes a *shared* pull. Afterwards, both the previous owner and
//! the requester have a readable copy, until the next ordinary pull. An empty record is never shared in this
//! way. It must keep an owner, because only an owner can *vacuum* it, that is, delete it from all members.
//!
//! The caller must deliver messages in order. Each message is sent in a view (one numbered state of the
//! membership), and the caller must delay the message until this member has reached that view. The caller
//! must also drop messages from members that have been removed.
//!
//! # What must stay true
//!
//! - At most one living member owns the record. While any member has a readable copy from a shared pull, no
//!   member owns the record.
//! - A record consists of entries that belong to Samba processes. Among the copies on living members, the
//!   newest one has exactly the current entries of the processes on all living members. A process changes its
//!   entries only while the member on its node owns the record.

/// Identifies a member by the number of the view in which it joined.
pub(crate) type MemberId = u64;

/// The number of low bits that hold the logical clock in a record sequence number (`rsn`). The remaining high
/// bits hold the number of the view in which the sequence number was assigned.
pub(crate) const CLOCK_BITS: u32 = 40;

/// The set of members between two changes of membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct View {
    pub(crate) number: u64,
    pub(crate) own: MemberId,
    pub(crate) peers: Vec<MemberId>,
}

/// A record in this member's database file. `V` is the type of its value, and `V::default()` is the value of
/// a deleted record.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Record<V> {
    /// The record sequence number. Samba changes the value of an owned record without changing this number.
    pub(crate) rsn: u64,
    pub(crate) role: Role,
    pub(crate) value: V,
}

/// Whether this member owns a record. For an owner, the role also says which copies the other members had
/// when the record was pulled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Role {
    Copy,
    /// This member has an up-to-date, read-only copy, and no member owns the record.
    Reader,
    /// This member owns the record, and no other member has a copy.
    SoleOwner,
    /// This member owns the record, and the other members' copies are all empty.
    Owner,
    /// This member owns the record. Other members may use the record, so changes are mirrored to their
    /// copies.
    SharingOwner,
}

/// A request to all peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Request {
    /// Asks the peer to give up its ownership and return its copy. Competing pulls are ordered by view, then
    /// clock, then member id.
    Pull { view: u64, clock: u64, is_shared: bool },
    /// The first round of vacuuming: the peer empties its copy if the copy's sequence number is lower than
    /// the given number.
    Clear(u64),
    /// The second round of vacuuming: the peer deletes its copy if the copy's sequence number is lower than
    /// the given number.
    Delete(u64),
}

/// A message about the record. `round` pairs a response with its request.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Message<V> {
    Request {
        round: u64,
        request: Request,
    },
    /// The response to a request. If the request was a pull, `copy` holds the sequence number and value of
    /// the responder's copy of the record, if it has one.
    Done {
        round: u64,
        copy: Option<(u64, V)>,
    },
    /// Tells a peer to store `value` in its copy, because the owner has changed the record. `rsn` is the
    /// sequence number of the owner's record.
    Overwrite {
        rsn: u64,
        value: V,
    },
}

#[derive(Clone, Debug)]
pub(crate) enum Input<V> {
    /// A local process needs this member to own the record.
    Want,
    /// A local process only needs to read the record. This input may start a shared pull, which fetches a
    /// read-only copy. A [`Self::Want`] is ignored while that pull is in progress, so the caller must pass
    /// the `Want` again afterwards.
    Read,
    /// Deletes the record from all members, provided that this member owns it and it is empty.
    Vacuum,
    /// Lets the state machine resume pending work. The caller passes this when the view has changed, and when
    /// a local process has finished using a pulled record.
    Poll,
    Receive(MemberId, Message<V>),
}

/// The context that the state machine reads and modifies while it handles one input.
pub(crate) struct Step<'a, V> {
    pub(crate) view: &'a View,
    /// The member's logical clock, which all its records share.
    pub(crate) clock: &'a mut u64,
    pub(crate) record: &'a mut Option<Record<V>>,
    pub(crate) outgoing: &'a mut Vec<(MemberId, Message<V>)>,
}

/// The protocol state of one record: the requests that are in progress for it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Machine<V> {
    round: Option<Round<V>>,
    /// The peers' pull requests that have to wait, because this member's own pull has higher priority. They
    /// are answered once this member's pull has completed.
    deferred: Vec<DeferredPull>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct DeferredPull {
    peer: MemberId,
    round: u64,
    is_shared: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Round<V> {
    id: u64,
    view: u64,
    request: Request,
    waiting: Vec<MemberId>,
    newest: (u64, V),
    role: Role,
}

impl<V> Record<V> {
    pub(crate) fn is_owned(&self) -> bool {
        self.role > Role::Reader
    }
}

impl<V: Clone + Default + PartialEq> Machine<V> {
    /// Whether this state can be dropped.
    pub(crate) fn is_idle(&self) -> bool {
        self.round.is_none() && self.deferred.is_empty()
    }

    /// Handles one input. If that completes a pull, returns the sequence number of the newest copy found, or
    /// 0 if there was no copy. The caller must then let the requesting process use the record, and afterwards
    /// pass [`Input::Poll`].
    pub(crate) fn step(&mut self, input: Input<V>, step: &mut Step<'_, V>) -> Option<u64> {
        // If the view has changed during a request, send the request to all peers again, because their
        // earlier responses may be out of date. After responding, a peer may have taken the record from a
        // member that has since died.
        if let Some(round) = self.round.take_if(|round| round.view != step.view.number) {
            self.ask(round.request, step);
        }
        if self.pull().is_none() {
            for pull in self.deferred.drain(..) {
                step.give_up(pull.peer, pull.round, pull.is_shared);
            }
        }
        match input {
            Input::Read if step.record.as_ref().is_some_and(|record| record.role == Role::Reader) => {}
            Input::Want | Input::Read
                if self.pull().is_none() && !step.record.as_ref().is_some_and(Record::is_owned) =>
            {
                let is_shared = matches!(input, Input::Read);
                self.ask(Request::Pull { view: step.view.number, clock: *step.clock + 1, is_shared }, step);
            }
            Input::Vacuum if self.round.is_none() => match step.owned_and_empty() {
                Some((_, Role::SoleOwner)) => *step.record = None,
                // Empty all copies before deleting any. Otherwise, if the owner died halfway through the
                // deletions, an old copy with data could become the newest.
                Some((rsn, _)) => self.ask(Request::Clear(rsn), step),
                None => {}
            },
            Input::Receive(peer, message) => self.receive(peer, message, step),
            Input::Want | Input::Read | Input::Vacuum | Input::Poll => {}
        }
        self.finish(step)
    }

    /// If this member is pulling the record, returns the view number and logical clock that determine the
    /// priority of its pull.
    fn pull(&self) -> Option<(u64, u64)> {
        match self.round.as_ref()?.request {
            Request::Pull { view, clock, .. } => Some((view, clock)),
            Request::Clear(_) | Request::Delete(_) => None,
        }
    }

    fn ask(&mut self, request: Request, step: &mut Step<'_, V>) {
        *step.clock += 1;
        let id = *step.clock;
        let view = step.view.number;
        let waiting = step.view.peers.clone();
        step.outgoing.extend(waiting.iter().map(|peer| (*peer, Message::Request { round: id, request })));
        self.round =
            Some(Round { id, view, request, waiting, newest: (0, V::default()), role: Role::SoleOwner });
    }

    fn receive(&mut self, peer: MemberId, message: Message<V>, step: &mut Step<'_, V>) {
        match message {
            Message::Request { round, request: Request::Pull { view, clock, is_shared } } => {
                *step.clock = clock.max(*step.clock);
                match self.pull() {
                    Some(own) if (own, step.view.own) < ((view, clock), peer) => {
                        self.deferred.push(DeferredPull { peer, round, is_shared })
                    }
                    _ => step.give_up(peer, round, is_shared),
                }
            }
            Message::Request { round, request: request @ (Request::Clear(rsn) | Request::Delete(rsn)) } => {
                step.replace_older(rsn, (request == Request::Clear(rsn)).then(V::default));
                step.outgoing.push((peer, Message::Done { round, copy: None }));
            }
            Message::Overwrite { rsn, value } => step.replace_older(rsn, Some(value)),
            Message::Done { round, copy } => {
                let Some(round) = self.round.as_mut().filter(|current| current.id == round) else { return };
                round.waiting.retain(|other| *other != peer);
                let Some((rsn, value)) = copy else { return };
                round.role =
                    round.role.max(if value == V::default() { Role::Owner } else { Role::SharingOwner });
                if rsn > round.newest.0 {
                    round.newest = (rsn, value);
                }
            }
        }
    }

    fn finish(&mut self, step: &mut Step<'_, V>) -> Option<u64> {
        loop {
            let Round { request, newest, role, .. } = self.round.take_if(|round| round.waiting.is_empty())?;
            let still_empty = step.owned_and_empty().map(|(rsn, _)| rsn);
            match request {
                Request::Pull { is_shared, .. } => {
                    let own = step.record.take().filter(|own| own.rsn > newest.0);
                    let (newest, value) = own.map_or(newest, |own| (own.rsn, own.value));
                    // Choose the record's new `rsn`. The view number goes into the high bits, so the result
                    // exceeds every `rsn` that a removed member has assigned. Adding 2 rather than 1 reserves
                    // `rsn - 1`, which `replace_older` gives to the other members' copies.
                    *step.clock = newest.max(*step.clock).max(step.view.number << CLOCK_BITS) + 2;
                    let may_have_readers = is_shared && role == Role::SharingOwner && value != V::default();
                    let role = if may_have_readers { Role::Reader } else { role };
                    *step.record = Some(Record { rsn: *step.clock, role, value });
                    return Some(newest);
                }
                Request::Clear(rsn) if still_empty == Some(rsn) => self.ask(Request::Delete(rsn), step),
                Request::Delete(rsn) if still_empty == Some(rsn) => *step.record = None,
                Request::Clear(_) | Request::Delete(_) => {}
            }
        }
    }
}

impl<V: Clone + Default + PartialEq> Step<'_, V> {
    fn owned_and_empty(&self) -> Option<(u64, Role)> {
        let record = self.record.as_ref().filter(|record| record.is_owned() && record.value == V::default());
        record.map(|record| (record.rsn, record.role))
    }

    /// Responds to a pull. This member keeps its copy, so that the value is not lost if the requester dies.
    fn give_up(&mut self, peer: MemberId, round: u64, is_shared: bool) {
        let copy = self.record.as_ref().map(|record| (record.rsn, record.value.clone()));
        if let Some(record) = self.record {
            let kept = if is_shared && record.value != V::default() { Role::Reader } else { Role::Copy };
            record.role = record.role.min(kept);
        }
        self.outgoing.push((peer, Message::Done { round, copy }));
    }

    /// Replaces this member's copy with `value`, or deletes the copy if `value` is `None`. The copy is left
    /// unchanged unless its sequence number is lower than `rsn`, which is the number of the owner's record.
    /// The new copy gets the number `rsn - 1`, so that the owner's record still counts as newer. This matters
    /// because Samba may change the owner's record again without raising its number.
    fn replace_older(&mut self, rsn: u64, value: Option<V>) {
        *self.clock = rsn.max(*self.clock);
        if self.record.as_ref().is_some_and(|record| !record.is_owned() && record.rsn < rsn) {
            *self.record = value.map(|value| Record { rsn: rsn - 1, role: Role::Copy, value });
        }
    }
}
