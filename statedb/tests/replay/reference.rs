//! An independent check that no open has two owners. It uses only the answers, not the code that produced
//! them.
//!
//! `Reference` knows nothing about shares, deadlines, oplocks or locks. It tracks only the owner of each open
//! according to the answers, the incarnations that are fenced, and the previous answers.

use std::collections::{BTreeMap, BTreeSet};

use statedb::{
    Arbiter, Command, DurableFileId, Event, EventKind, Incarnation, Instance, NodeId, Origin, Outcome, Owner,
    Rejection, Request,
};

/// The state of the cluster as far as it can be deduced from the commands, their answers and their events.
#[derive(Default)]
pub(crate) struct Reference {
    pub(crate) owners: BTreeMap<DurableFileId, Owner>,
    live: BTreeMap<NodeId, Incarnation>,
    fenced: Vec<Owner>,
    instances: BTreeMap<(NodeId, Instance), Incarnation>,
    /// The incarnations that belong to a Samba cluster, and may therefore change each other's opens.
    together: BTreeSet<Owner>,
    answers: BTreeMap<(Owner, u64), Outcome>,
    events: u64,
}

impl Reference {
    pub(crate) fn observe(&mut self, command: &Command, outcome: &Outcome, events: &[Event]) {
        match command {
            Command::RegisterNode { node, instance, arbiter } => {
                if let Outcome::Registered { incarnation, .. } = outcome {
                    let owner = Owner { node: *node, incarnation: *incarnation };
                    // Only the first registration of an instance sets its arbiter. A restarted sidecar cannot
                    // change it.
                    if !self.instances.contains_key(&(*node, *instance)) && *arbiter == Arbiter::SmbCluster {
                        self.together.insert(owner);
                    }
                    let known = *self.instances.entry((*node, *instance)).or_insert(*incarnation);
                    assert_eq!(known, *incarnation, "one instance has two incarnations");
                    self.registered(owner);
                }
            }
            Command::NodeDown { node, incarnation, .. } => {
                let owner = Owner { node: *node, incarnation: *incarnation };
                if self.live.get(node) == Some(incarnation) {
                    self.fence(owner);
                }
            }
            Command::ExpireOpens => {
                let Outcome::Expired { closed } = outcome else { panic!("{command}: {outcome}") };
                assert!(closed.iter().all(|open| !self.owners.contains_key(open)), "an owned open expired");
            }
            // `Reference` removed the dead node's opens from `owners` when it saw the node's `NodeDown`. So
            // if `OrphanOpens` disconnects or closes an open that is still in `owners`, it has wrongly taken
            // that open from a live node.
            Command::OrphanOpens { .. } => {
                let Outcome::NodeDown { disconnected, closed } = outcome else {
                    panic!("{command}: {outcome}")
                };
                let mut opens = disconnected.iter().chain(closed);
                assert!(opens.all(|open| !self.owners.contains_key(open)), "an owned open became an orphan");
            }
            Command::CloseOpen { open } => {
                let is_closed = *outcome == Outcome::Closed;
                assert!(!(is_closed && self.owners.contains_key(open)), "an owned open was closed");
            }
            Command::ChangeSettings(_) => assert_eq!(*outcome, Outcome::SettingsChanged),
            Command::DrainNode { node } | Command::StopNode { node } => {
                let is_last =
                    matches!(outcome, Outcome::Rejected(Rejection::NodeDrained(other)) if other != node);
                assert!(is_last || *outcome == Outcome::Updated, "{command}: {outcome}");
            }
            Command::Observe(_)
            | Command::ChangeDatabases(_)
            | Command::ChangePlacement(_)
            | Command::ComputeDigest
            | Command::Barrier
            | Command::Canary
            | Command::UndrainNode { .. }
            | Command::StartNode { .. }
            | Command::ChangeStorage { .. }
            | Command::ChangeVolume { .. }
            | Command::ChangeFenceTarget(_)
            | Command::ClientsWait { .. }
            | Command::FilesExamined { .. }
            | Command::MissExaminations { .. }
            | Command::DoubtOpen { .. }
            | Command::Remediate(_)
            | Command::ReportHook(_)
            | Command::SetAddressList(_)
            | Command::EndReservations { .. }
            | Command::MoveAddress { .. } => assert_eq!(*outcome, Outcome::Updated),
            Command::FromSmbServer { origin, request } => self.answered(origin, request, outcome),
        }
        for event in events {
            self.events += 1;
            assert_eq!(event.sequence, self.events, "the events are not counted from 1 without a gap");
            self.happened(event);
        }
    }

    fn registered(&mut self, owner: Owner) {
        assert!(!self.fenced.contains(&owner), "{owner} was fenced and is registered again");
        match self.live.get(&owner.node) {
            Some(incarnation) if *incarnation == owner.incarnation => return,
            Some(incarnation) => self.fence(Owner { node: owner.node, incarnation: *incarnation }),
            None => {}
        }
        self.live.insert(owner.node, owner.incarnation);
    }

    fn fence(&mut self, owner: Owner) {
        self.live.remove(&owner.node);
        self.owners.retain(|_, other| *other != owner);
        self.fenced.push(owner);
    }

    fn answered(&mut self, origin: &Origin, request: &Request, outcome: &Outcome) {
        let owner = origin.owner;
        if self.live.get(&owner.node) != Some(&owner.incarnation) {
            let is_fenced = matches!(outcome, Outcome::Rejected(Rejection::Fenced { .. }));
            assert!(is_fenced, "{owner} is not up and was answered {outcome}");
            return;
        }
        let is_no_answer = matches!(
            outcome,
            Outcome::Rejected(Rejection::ResponseEvicted { .. } | Rejection::TooManyOutstanding { .. })
        );
        if is_no_answer {
            return;
        }
        let key = (owner, origin.sequence);
        if let Some(first) = self.answers.get(&key) {
            assert_eq!(first, outcome, "{origin} got two answers");
            return;
        }
        self.answers.insert(key, outcome.clone());
        self.decided(owner, request, outcome);
    }

    fn happened(&mut self, event: &Event) {
        if let Some(to) = event.to {
            assert_eq!(self.live.get(&to.node), Some(&to.incarnation), "{to} is not up and gets {event}");
        }
        if let (EventKind::OpenClosed { open, .. }, Some(owner)) = (&event.kind, event.to) {
            let other = self.owners.remove(open).filter(|other| *other != owner);
            assert_eq!(other, None, "{owner} gets the end of another owner's open");
        }
    }

    fn decided(&mut self, owner: Owner, request: &Request, outcome: &Outcome) {
        match (request, outcome) {
            (Request::Grant(open), Outcome::Granted) => self.take(open.durable_file_id, owner),
            (Request::Claim(claim), Outcome::Reclaimed) => self.take(claim.durable_file_id, owner),
            (Request::ClaimAhead { opens }, Outcome::Reclaimed) => {
                opens.iter().for_each(|open| self.take(*open, owner))
            }
            (Request::GrantClaim { open, .. }, Outcome::Updated) => {
                assert_eq!(
                    self.owners.get(open),
                    Some(&owner),
                    "{owner} granted the reclaim of another's open"
                );
            }
            (Request::Update(update), Outcome::Updated) => {
                let locks = update.locks.iter().map(|change| change.open);
                for open in update.opens.iter().map(|open| open.durable_file_id).chain(locks) {
                    let other = self.owners.get(&open);
                    let other = other.filter(|other| !self.may_speak_for(owner, **other));
                    assert_eq!(other, None, "{owner} changed an open of another");
                }
            }
            (
                Request::Close(open) | Request::RefuseClaim { open, .. } | Request::Unprotect { open, .. },
                Outcome::Closed,
            ) => {
                let other = self.owners.remove(open).filter(|other| !self.may_speak_for(owner, *other));
                assert_eq!(other, None, "{owner} closed an open of another");
            }
            (Request::Disconnect(open), Outcome::Disconnected { .. } | Outcome::Closed) => {
                let other = self.owners.remove(open).filter(|other| *other != owner);
                assert_eq!(other, None, "{owner} took an open from its owner");
            }
            (_, Outcome::Rejected(_))
            | (Request::FileChanging(_) | Request::FileSynced(_), Outcome::Updated)
            | (Request::FileDeleted(_) | Request::KeepFile(_) | Request::EndCreate(_), Outcome::Updated)
            | (Request::BeginCreate(_), Outcome::Updated | Outcome::Reclaimed)
            | (Request::ServeShare(_) | Request::ServeShareAt { .. }, Outcome::ShareServed)
            | (Request::ReleaseShare(_), Outcome::ShareServed | Outcome::ShareReleased) => {}
            _ => panic!("{outcome} is no answer to {request}"),
        }
    }

    fn may_speak_for(&self, owner: Owner, other: Owner) -> bool {
        owner == other || (self.together.contains(&owner) && self.together.contains(&other))
    }

    fn take(&mut self, open: DurableFileId, owner: Owner) {
        let before = self.owners.insert(open, owner);
        assert_eq!(before, None, "open {open} was granted to {owner} while it had an owner");
    }
}
