//! Runs `clusterd`'s protocol for one volatile record under a model checker, and with random schedules.
//!
//! Members pull the record (fetch it from the other members), change it, and vacuum it (delete it from all
//! members once it is empty). A member can die at any step, and any number of its last messages can be lost.
//! When a member joins or is declared down, each member learns of that after an arbitrary delay. The record
//! has one bit for each member, which represents that member's opens. One further bit, the *mark*, represents
//! a rename.
//!
//! The model also covers a write to a file that a client of another member (the *reader*) has cached. The
//! writing member sends a lease break to the reader's member, and asks that member whether the reader still
//! exists. The writing member acknowledges the write once it has the answer, or once the reader's member has
//! been removed from the cluster.
//!
//! The model has only one record. It also leaves out fencing: a member is always dead before it is declared
//! down.

use std::collections::{BTreeMap, VecDeque};

use crate::protocol::{Input, Machine, MemberId, Message, Record, Role, Step, View};
use stateright::{Checker, HasDiscoveries, Model, Property, UniformChooser};

/// The value of the record. Bit `n` is set if member `n` has an entry.
type Value = u32;
const MARK: Value = 1;

/// The messages in flight from one member to another. Each is paired with the number of the view that the
/// sender was in when it sent the message.
type Channel = VecDeque<(u64, Packet)>;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Packet {
    Record(Message<Value>),
    Break,
    Exists,
    Answer,
}

/// A write by a client of `writer` to a file that a client of `reader` has cached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Write {
    writer: MemberId,
    reader: MemberId,
    has_broken: bool,
    is_acknowledged: bool,
}

/// How often each event may still happen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Budget {
    pulls: u8,
    changes: u8,
    vacuums: u8,
    deaths: u8,
    joins: u8,
}

#[derive(Clone, Copy, Debug)]
struct Cluster {
    members: u64,
    /// Before the search begins, each listed member in turn adds or removes its entry in the record.
    history: &'static [MemberId],
    budget: Budget,
    mirrors: bool,
    /// Whether a writer waits for its lease break to arrive before it acknowledges the write. `None` if
    /// nobody writes.
    waits_for_break: Option<bool>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Member {
    view: u64,
    clock: u64,
    machine: Machine<Value>,
    record: Option<Record<Value>>,
    wants: bool,
    must_poll: bool,
    /// The new value that a process is in the middle of storing, if any. The process holds the record's tdb
    /// chain lock until this value has been mirrored to the copies on other members.
    storing: Option<Value>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct World {
    /// The members of each view as a bit mask, indexed by view number.
    views: Vec<Value>,
    living: BTreeMap<MemberId, Member>,
    /// The messages in flight, by sender and receiver.
    channels: BTreeMap<(MemberId, MemberId), Channel>,
    /// The bits that a correct record must contain. There is one bit for each living member that has an
    /// entry. `MARK` is also set if the file was renamed and a living member relies on that rename.
    truth: Value,
    write: Option<Write>,
    left: Budget,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Action {
    Deliver(MemberId, MemberId),
    /// A member learns of a newer view, and may skip the views in between.
    Learn(MemberId, u64),
    Poll(MemberId),
    FinishStore(MemberId),
    Declaration(MemberId),
    Want(MemberId),
    Read(MemberId),
    /// A member flips the given bits of the record.
    Change(MemberId, Value),
    Vacuum(MemberId),
    Write(Write),
    Die(MemberId),
    Join,
}

fn ids(bits: Value) -> impl Iterator<Item = MemberId> {
    (1..32).filter(move |id| bits & 1 << id != 0)
}

impl World {
    fn alive(&self) -> Value {
        self.living.keys().map(|id| 1 << id).sum()
    }

    fn newest_view(&self) -> (u64, Value) {
        (self.views.len() as u64 - 1, self.views[self.views.len() - 1])
    }

    fn member(&mut self, id: MemberId) -> &mut Member {
        self.living.get_mut(&id).unwrap()
    }

    fn view_of(&self, own: MemberId) -> View {
        let number = self.living[&own].view;
        View { number, own, peers: ids(self.views[number as usize] & !(1 << own)).collect() }
    }

    fn readable(&self) -> impl Iterator<Item = &Record<Value>> {
        self.living
            .values()
            .filter_map(|member| member.record.as_ref())
            .filter(|record| record.role != Role::Copy)
    }

    /// The actions that are bound to happen eventually, such as the delivery of a message.
    fn progress(&self) -> Vec<Action> {
        let (newest, members) = self.newest_view();
        let mut actions: Vec<_> = ids(members & !self.alive()).map(Action::Declaration).collect();
        for (&id, member) in &self.living {
            if member.storing.is_some() {
                let sent = self.channels.range((id, 0)..(id + 1, 0)).flat_map(|(_, messages)| messages);
                let is_waiting = sent
                    .into_iter()
                    .any(|(_, packet)| matches!(packet, Packet::Record(Message::Overwrite { .. })));
                actions.extend((!is_waiting).then_some(Action::FinishStore(id)));
            } else if member.must_poll {
                actions.push(Action::Poll(id));
            } else {
                actions.extend((member.view + 1..=newest).map(|view| Action::Learn(id, view)));
                let ready = self
                    .channels
                    .iter()
                    .filter(|((_, to), channel)| *to == id && channel[0].0 <= member.view);
                actions.extend(ready.map(|((from, _), _)| Action::Deliver(*from, id)));
            }
        }
        actions
    }

    fn send(&mut self, view: &View, messages: Vec<(MemberId, Message<Value>)>) {
        messages.into_iter().for_each(|(to, message)| self.post(view.own, to, Packet::Record(message)));
    }

    fn post(&mut self, from: MemberId, to: MemberId, packet: Packet) {
        self.channels.entry((from, to)).or_default().push_back((self.living[&from].view, packet));
    }

    fn step(&mut self, id: MemberId, input: Input<Value>) {
        let view = self.view_of(id);
        let mut outgoing = Vec::new();
        let Member { clock, machine, record, wants, must_poll, .. } = self.member(id);
        let is_pulled =
            machine.step(input, &mut Step { view: &view, clock, record, outgoing: &mut outgoing }).is_some();
        *wants = *wants && !is_pulled;
        *must_poll = is_pulled && !machine.is_idle();
        self.send(&view, outgoing);
    }

    fn change(&mut self, id: MemberId, bits: Value, mirrors: bool) {
        let view = self.view_of(id);
        let Record { rsn, role, value } = self.living[&id].record.clone().unwrap();
        // Imitate Samba, which drops the entries of dead processes when it changes a record, and deletes the
        // record when no entry is left.
        let removed = self.views[..=view.number as usize].iter().fold(0, |all, members| all | members)
            & !self.views[view.number as usize];
        let value = Some((value ^ bits) & !removed).filter(|value| *value != MARK).unwrap_or(0);
        self.member(id).storing = Some(value);
        if mirrors && role == Role::SharingOwner {
            self.send(
                &view,
                view.peers.iter().map(|peer| (*peer, Message::Overwrite { rsn, value })).collect(),
            );
        } else {
            self.finish_store(id);
        }
    }

    fn finish_store(&mut self, id: MemberId) {
        let Member { storing, record, .. } = self.member(id);
        let value = storing.take().unwrap();
        let record = record.as_mut().unwrap();
        let changed = std::mem::replace(&mut record.value, value) ^ value;
        self.truth = self.truth ^ (changed & 1 << id) | (changed & value & MARK);
    }

    fn apply(&mut self, action: Action, mirrors: bool) {
        let (newest, members) = self.newest_view();
        match action {
            Action::Deliver(from, to) => {
                match self.channels.get_mut(&(from, to)).unwrap().pop_front().unwrap().1 {
                    _ if !self.view_of(to).peers.contains(&from) => {}
                    Packet::Record(message) => self.step(to, Input::Receive(from, message)),
                    Packet::Break => self.write.as_mut().unwrap().has_broken = true,
                    Packet::Exists => self.post(to, from, Packet::Answer),
                    Packet::Answer => self.write.as_mut().unwrap().is_acknowledged = true,
                }
            }
            Action::Write(write) => {
                self.write = Some(write);
                self.post(write.writer, write.reader, Packet::Break);
                self.post(write.writer, write.reader, Packet::Exists);
            }
            Action::Learn(id, view) => {
                self.member(id).view = view;
                self.step(id, Input::Poll);
                if let Some(write) = self.write.as_mut().filter(|write| write.writer == id) {
                    write.is_acknowledged |= self.views[view as usize] & 1 << write.reader == 0;
                }
            }
            Action::Poll(id) => self.step(id, Input::Poll),
            Action::FinishStore(id) => self.finish_store(id),
            Action::Declaration(id) => self.views.push(members & !(1 << id)),
            Action::Want(id) | Action::Read(id) => {
                self.member(id).wants = true;
                self.step(id, if action == Action::Want(id) { Input::Want } else { Input::Read });
            }
            Action::Change(id, bits) => self.change(id, bits, mirrors),
            Action::Vacuum(id) => self.step(id, Input::Vacuum),
            Action::Die(id) => {
                self.living.remove(&id);
                self.truth &= !(1 << id);
            }
            Action::Join => {
                self.views.push(members | 1 << (newest + 1));
                self.living.insert(newest + 1, Member { view: newest + 1, ..Member::default() });
            }
        }
        self.truth = if self.truth == MARK { 0 } else { self.truth };
        self.channels.retain(|(_, to), messages| !messages.is_empty() && self.living.contains_key(to));
    }
}

impl Model for Cluster {
    type State = World;
    type Action = Action;

    fn init_states(&self) -> Vec<World> {
        let mut world = World {
            views: vec![0],
            living: BTreeMap::new(),
            channels: BTreeMap::new(),
            truth: 0,
            write: None,
            left: self.budget,
        };
        let history = self.history.iter().flat_map(|id| [Action::Want(*id), Action::Change(*id, 1 << id)]);
        for action in (0..self.members).map(|_| Action::Join).chain(history) {
            world.apply(action, self.mirrors);
            while let Some(next) = world.progress().pop() {
                world.apply(next, self.mirrors);
            }
        }
        world.living.values_mut().for_each(|member| member.wants = false);
        vec![world]
    }

    fn actions(&self, world: &World, actions: &mut Vec<Action>) {
        actions.extend(world.progress());
        let Budget { pulls, changes, vacuums, deaths, joins } = world.left;
        let mut allow = |is_possible: bool, action| actions.extend(is_possible.then_some(action));
        // Spread joins and deaths over the run, by allowing each only after enough pulls have been used up.
        // Otherwise a random schedule would have them all at its very beginning.
        allow(joins > 0 && pulls <= 4 * joins, Action::Join);
        for (&id, member) in &world.living {
            allow(deaths > 0 && pulls <= 4 * deaths && world.living.len() > 1, Action::Die(id));
            match member.record.as_ref().filter(|record| record.is_owned()).map(|record| record.value) {
                _ if member.storing.is_some() => {}
                None => {
                    allow(pulls > 0 && !member.wants, Action::Want(id));
                    let is_stale = member.record.as_ref().is_none_or(|record| record.role == Role::Copy);
                    // A record is not mirrored while it is shared for reading, so a search with `mirrors`
                    // leaves out reads. The exception is a search that also checks lease breaks
                    // (`waits_for_break` is set).
                    allow(
                        pulls > 0
                            && !member.wants
                            && is_stale
                            && (!self.mirrors || self.waits_for_break.is_some()),
                        Action::Read(id),
                    );
                }
                Some(value) => {
                    for reader in ids(value & world.views[member.view as usize] & !(1 << id)) {
                        let is_acknowledged = self.waits_for_break == Some(false);
                        let write = Write { writer: id, reader, has_broken: false, is_acknowledged };
                        allow(self.waits_for_break.is_some() && world.write.is_none(), Action::Write(write));
                    }
                    allow(changes > 0, Action::Change(id, 1 << id));
                    allow(
                        changes > 0 && self.mirrors && value != 0 && value & MARK == 0,
                        Action::Change(id, MARK),
                    );
                    allow(vacuums > 0 && value == 0 && member.machine.is_idle(), Action::Vacuum(id));
                }
            }
        }
    }

    fn next_state(&self, world: &World, action: Action) -> Option<World> {
        let mut world = world.clone();
        match action {
            Action::Want(_) | Action::Read(_) => world.left.pulls -= 1,
            Action::Change(..) => world.left.changes -= 1,
            Action::Vacuum(_) => world.left.vacuums -= 1,
            Action::Die(_) => world.left.deaths -= 1,
            Action::Join => world.left.joins -= 1,
            _ => {}
        }
        world.apply(action, self.mirrors);
        Some(world)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("one owner, or only readers", |_, world: &World| {
                world.readable().count() <= 1 || !world.readable().any(Record::is_owned)
            }),
            Property::always("no entry or mark is lost", |_, world: &World| {
                world.readable().all(|record| world.truth & !record.value == 0)
            }),
            Property::always("no removed entry comes back", |_, world: &World| {
                world.readable().all(|record| record.value & world.alive() & !world.truth == 0)
            }),
            Property::always("no stale cache", |_, world: &World| {
                world.write.is_none_or(|write| {
                    !write.is_acknowledged || write.has_broken || !world.living.contains_key(&write.reader)
                })
            }),
            Property::always("every write ends", |_, world: &World| {
                world
                    .write
                    .is_none_or(|write| write.is_acknowledged || !world.living.contains_key(&write.writer))
                    || !world.progress().is_empty()
            }),
            Property::always("every request ends", |_, world: &World| {
                world.living.values().all(|member| member.machine.is_idle() && !member.wants)
                    || !world.progress().is_empty()
            }),
        ]
    }
}

/// Tries every schedule within the bounds. The last argument limits how often each kind of event may happen.
fn check_all(members: u64, history: &'static [MemberId], [pulls, changes, vacuums, deaths, joins]: [u8; 5]) {
    for mirrors in [false, true] {
        let cluster = Cluster {
            members,
            history,
            budget: Budget { pulls, changes, vacuums, deaths, joins },
            mirrors,
            waits_for_break: None,
        };
        let checker = cluster.checker().finish_when(HasDiscoveries::AnyFailures).spawn_dfs().join();
        eprintln!("{} states: {cluster:?}", checker.unique_state_count());
        checker.assert_properties();
    }
}

/// Tries random schedules with larger bounds. `HOLDFAST_SEED` selects different schedules.
fn simulate(steps: usize) {
    let seed = std::env::var("HOLDFAST_SEED").map_or(0, |seed| seed.parse().expect("a number"));
    for (members, mirrors) in [(2, false), (3, false), (3, true), (4, false), (5, true)] {
        let budget = Budget { pulls: 20, changes: 60, vacuums: 20, deaths: 4, joins: 3 };
        let checker =
            Cluster { members, history: &[], budget, mirrors, waits_for_break: Some(true) }.checker();
        let checker = checker.finish_when(HasDiscoveries::AnyFailures).target_state_count(steps);
        checker.spawn_simulation(seed, UniformChooser).join().assert_properties();
    }
}

#[test]
fn the_record_stays_correct_when_pulls_compete_while_a_member_dies() {
    check_all(3, &[1], [3, 1, 0, 1, 0]);
}

#[test]
fn the_record_stays_correct_when_pulls_compete_while_a_member_joins() {
    check_all(2, &[1, 2], [2, 1, 0, 1, 1]);
}

#[test]
fn a_death_during_vacuuming_uncovers_no_older_copy() {
    check_all(3, &[1, 2, 2, 1, 3, 3], [2, 1, 1, 1, 0]);
}

#[test]
fn a_cache_is_stale_unless_the_writer_waits_for_its_break() {
    let budget = Budget { pulls: 1, changes: 0, vacuums: 0, deaths: 1, joins: 1 };
    for (waits, expected) in [(true, None), (false, Some("no stale cache"))] {
        let cluster =
            Cluster { members: 2, history: &[1, 2], budget, mirrors: true, waits_for_break: Some(waits) };
        assert!(cluster.checker().spawn_dfs().join().discoveries().into_keys().eq(expected));
    }
}

#[test]
fn the_record_stays_correct_in_random_schedules() {
    simulate(200_000);
}

#[test]
#[ignore = "takes minutes"]
fn the_record_stays_correct_within_larger_bounds() {
    check_all(3, &[1, 2, 2, 1, 3, 3], [3, 2, 1, 1, 0]);
    // Deaths and joins are checked separately, because two deaths plus a join give too many states. The
    // random schedules combine them.
    check_all(3, &[1, 2, 2, 1, 3, 3], [1, 1, 1, 2, 0]);
    check_all(3, &[1, 2, 2, 1, 3, 3], [1, 1, 1, 0, 1]);
    check_all(4, &[1, 2], [2, 1, 0, 1, 0]);
    simulate(5_000_000);
}
