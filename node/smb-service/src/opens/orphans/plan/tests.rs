//! Table tests for the planner. Each row gives the state of an open and of its records, and the expected
//! work.

use statedb::{
    CloseReason, Command, Instance, Limits, LogId, Loss, Millis, NodeId, Oplock, Origin, Outcome, Request,
    Timestamp, fixtures,
};

use self::Fate::*;
use self::Mode::*;
use super::*;

const ID: DurableFileId = DurableFileId(1);

const ABSENT: Option<HeldKind> = None;
const PLACED: Option<HeldKind> = Some(HeldKind::Orphan);
const CONNECTED: Option<HeldKind> = Some(HeldKind::Connected);
const KEPT: Option<HeldKind> = Some(HeldKind::Disconnected);
const ANY: &[Option<HeldKind>] = &[ABSENT, PLACED, CONNECTED, KEPT];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mode {
    Separate,
    Ctdb,
}

const BOTH: &[Mode] = &[Separate, Ctdb];

/// The state of the test's open in the cluster. `Here` means the node under test, and `There` another node.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fate {
    Closed,
    ConnectedHere,
    KeptHere,
    CrashedHere,
    ConnectedThere,
    KeptThere,
    /// An orphan whose share no node serves.
    OrphanUnserved,
    /// An orphan that this node has to place, because it serves the share or places all orphans of a Samba
    /// cluster.
    OrphanForHere,
    OrphanForThere,
}

/// A replicated state with several SMB services.
struct Cluster {
    mode: Mode,
    state: State,
    sequences: BTreeMap<Owner, u64>,
}

impl Cluster {
    fn new(mode: Mode) -> Self {
        Self { mode, state: State::new(Limits::DEFAULT), sequences: BTreeMap::new() }
    }

    fn topology(&self) -> Topology {
        match self.mode {
            Separate => Topology::PrivateOpens { lock_directory: "/lock".into() },
            Ctdb => Topology::SharedOpens { socket: "/ctdbd.socket".into() },
        }
    }

    fn apply(&mut self, command: &Command) -> Outcome {
        let index = self.state.applied().map_or(0, |applied| applied.index + 1);
        let outcome = self.state.apply(LogId { term: 1, index }, Timestamp(0), command);
        assert!(!matches!(outcome, Outcome::Rejected(_)), "{command}: {outcome}");
        outcome
    }

    fn register(&mut self, number: u8) -> Owner {
        let node = NodeId(number.into());
        let instance = Instance([number; 16]);
        let outcome =
            self.apply(&Command::RegisterNode { node, instance, arbiter: self.topology().arbiter() });
        let Outcome::Registered { incarnation, first_sequence } = outcome else { panic!("{outcome}") };
        self.sequences.insert(Owner { node, incarnation }, first_sequence);
        Owner { node, incarnation }
    }

    fn request(&mut self, owner: Owner, request: Request) {
        let sequence = self.sequences[&owner];
        self.sequences.insert(owner, sequence + 1);
        let origin = Origin { owner, sequence, first_outstanding: sequence };
        self.apply(&Command::FromSmbServer { origin, request });
    }

    fn serve(&mut self, owner: Owner, share: &ShareName) {
        if self.mode == Separate {
            self.request(owner, Request::ServeShare(share.clone()));
        }
    }

    fn grant(&mut self, owner: Owner, description: OpenDescription) {
        self.serve(owner, &description.share);
        self.request(owner, Request::Grant(Box::new(description)));
    }

    fn kill(&mut self, Owner { node, incarnation }: Owner) {
        self.apply(&Command::NodeDown { node, incarnation, silence: None });
    }
}

/// Builds a replicated state in which the open [`ID`] has the given `fate`. Also builds the `Records` of the
/// node under test, where `held` says which kind of records the node has for that open.
fn scenario(mode: Mode, fate: Fate, held: Option<HeldKind>) -> (State, Records) {
    let mut cluster = Cluster::new(mode);
    // In a Samba cluster, `first` is the node that places all orphans.
    let [first, second, dead] = [1, 2, 3].map(|number| cluster.register(number));
    let (here, there) = if fate == OrphanForThere { (second, first) } else { (first, second) };
    let description = fixtures::description(ID.0);
    let holder = match fate {
        Closed | ConnectedHere | KeptHere | CrashedHere => here,
        ConnectedThere | KeptThere => there,
        OrphanUnserved | OrphanForHere | OrphanForThere => dead,
    };
    cluster.grant(holder, description.clone());
    cluster.kill(dead);
    match fate {
        Closed => cluster.request(holder, Request::Close(ID)),
        KeptHere | CrashedHere | KeptThere => cluster.request(holder, Request::Disconnect(ID)),
        OrphanForHere | OrphanForThere => cluster.serve(first, &description.share),
        ConnectedHere | ConnectedThere | OrphanUnserved => {}
    }
    let mut records = Records::new(Some(here), cluster.topology(), Arc::default());
    records.held.extend(held.map(|kind| (ID, Held { file: description.file, kind })));
    if fate == CrashedHere {
        records.crashed.add(ID);
    }
    (cluster.state, records)
}

fn kind(records: &Records) -> Option<HeldKind> {
    records.held.get(&ID).map(|held| held.kind)
}

fn place() -> Option<Work> {
    Some(Work::Place(fixtures::description(ID.0).share))
}

/// Describes the plan for [`ID`] as text.
fn planned(state: &State, records: &Records, awaited: &[ShareName]) -> String {
    let Plan { remove, place, close_on_failure } = records.plan(state, &[ID], awaited);
    let steps = [("remove", remove.len()), ("place", place.len()), ("or close", close_on_failure.len())];
    steps.iter().flat_map(|(step, times)| vec![*step; *times]).collect::<Vec<_>>().join(" ")
}

/// Builds a scenario for every combination of `modes`, `fates` and `held`, and calls `check` on it.
fn for_all(
    modes: &[Mode],
    fates: &[Fate],
    held: &[Option<HeldKind>],
    check: impl Fn(&State, Records, String),
) {
    for mode in modes {
        for fate in fates {
            for held in held {
                let (state, records) = scenario(*mode, *fate, *held);
                check(&state, records, format!("{mode:?}, {fate:?}, held as {held:?}"));
            }
        }
    }
}

#[test]
fn a_comparison_finds_the_work_and_notes_what_is_held() {
    let elsewhere = &[ConnectedThere, KeptThere, OrphanForThere][..];
    let orphans = &[CrashedHere, OrphanUnserved, OrphanForHere][..];
    let table: &[(&[Mode], &[Fate], &[_], _, _)] = &[
        (BOTH, &[ConnectedHere], ANY, None, CONNECTED),
        (BOTH, &[KeptHere], ANY, None, KEPT),
        (BOTH, &[Closed], &[ABSENT, CONNECTED], None, ABSENT),
        (BOTH, &[Closed], &[PLACED, KEPT], Some(Work::Remove), KEPT),
        (BOTH, orphans, &[PLACED], None, PLACED),
        (BOTH, orphans, &[ABSENT], place(), ABSENT),
        (BOTH, orphans, &[CONNECTED], place(), CONNECTED),
        (BOTH, orphans, &[KEPT], place(), KEPT),
        (&[Separate], elsewhere, &[ABSENT], None, ABSENT),
        (&[Separate], elsewhere, &[PLACED, CONNECTED, KEPT], Some(Work::Remove), KEPT),
        (&[Ctdb], elsewhere, ANY, None, ABSENT),
    ];
    for (modes, fates, held, work, held_after) in table {
        for_all(modes, fates, held, |state, mut records, case| {
            assert_eq!((&records.compare(state, ID), &kind(&records)), (work, held_after), "{case}");
        });
    }
}

#[test]
fn a_plan_follows_the_state_at_the_time_of_the_batch() {
    let elsewhere = &[ConnectedThere, KeptThere, OrphanForThere][..];
    let orphans = &[OrphanUnserved, OrphanForHere][..];
    // The last two columns are the expected plans: first if no client is waiting for the share, then if a
    // client is waiting.
    let table: &[(&[Mode], &[Fate], &[_], _, _)] = &[
        (BOTH, &[ConnectedHere, KeptHere], ANY, "", ""),
        (BOTH, &[Closed], &[ABSENT, CONNECTED], "", ""),
        (BOTH, &[Closed], &[PLACED, KEPT], "remove", "remove"),
        (BOTH, &[CrashedHere, OrphanUnserved, OrphanForHere], &[PLACED], "", ""),
        (BOTH, &[CrashedHere], &[ABSENT, CONNECTED, KEPT], "place or close", "place or close"),
        (&[Ctdb], orphans, &[ABSENT, CONNECTED, KEPT], "place or close", "place or close"),
        (&[Separate], orphans, &[ABSENT], "place", "place or close"),
        (&[Separate], orphans, &[CONNECTED, KEPT], "remove place", "remove place or close"),
        (BOTH, elsewhere, &[ABSENT], "", ""),
        (&[Separate], elsewhere, &[PLACED, CONNECTED, KEPT], "remove", "remove"),
    ];
    let share = [fixtures::description(ID.0).share];
    for (modes, fates, held, idle, awaited) in table {
        for_all(modes, fates, held, |state, records, case| {
            assert_eq!(
                [planned(state, &records, &[]), planned(state, &records, &share)],
                [*idle, *awaited],
                "{case}"
            );
        });
    }
}

#[test]
fn there_is_no_work_without_an_incarnation() {
    let (state, records) = scenario(Separate, OrphanUnserved, ABSENT);
    assert_eq!(Records { incarnation: None, ..records }.compare(&state, ID), None);
}

#[test]
fn an_orphan_that_was_claimed_meanwhile_is_placed_anew() {
    let owner = fixtures::OWNER;
    let table = [
        (TransitionKind::Claimed, place()),
        (TransitionKind::ClaimedAhead, place()),
        (TransitionKind::Reclaimed { by: owner, left: Millis(1) }, place()),
        (TransitionKind::Orphaned { from: owner }, None),
        (TransitionKind::Disconnected { from: owner }, None),
    ];
    for (transition, work) in table {
        let (state, mut records) = scenario(Separate, OrphanUnserved, PLACED);
        records.note_transition(ID, transition);
        assert_eq!(records.compare(&state, ID), work, "{transition:?}");
    }
}

#[test]
fn the_records_of_a_refused_reclaim_are_removed() {
    for (reason, work) in [(Some(CloseReason::FileChanged), Some(Work::Remove)), (None, None)] {
        let (state, mut records) = scenario(Separate, Closed, CONNECTED);
        records.note_transition(ID, TransitionKind::Closed { reason, loss: Loss::Nothing });
        assert_eq!(records.compare(&state, ID), work, "{reason:?}");
    }
}

#[test]
fn only_an_orphan_of_a_served_share_stays_placed_after_missed_changes() {
    // The last two columns are the expected `HeldKind` of the open: first after missed transitions, then
    // after a restart of the sidecar.
    let table = [
        (Separate, OrphanForHere, PLACED, PLACED),
        (Separate, OrphanUnserved, KEPT, KEPT),
        (Separate, OrphanForThere, KEPT, KEPT),
        (Separate, CrashedHere, KEPT, KEPT),
        (Separate, Closed, KEPT, KEPT),
        (Ctdb, OrphanForHere, KEPT, ABSENT),
    ];
    for (mode, fate, after_lag, after_restart) in table {
        let (state, mut lagging) = scenario(mode, fate, PLACED);
        lagging.note_missed_transitions(&state);
        let (_, mut restarted) = scenario(mode, fate, ABSENT);
        restarted.note_leftover(&state, ID, fixtures::description(ID.0).file);
        assert_eq!((kind(&lagging), kind(&restarted)), (after_lag, after_restart), "{mode:?}, {fate:?}");
    }
}

#[test]
fn after_lost_records_orphans_are_placed_again() {
    for (before, after) in [(PLACED, KEPT), (CONNECTED, CONNECTED), (ABSENT, ABSENT)] {
        let (_, mut records) = scenario(Ctdb, OrphanForHere, before);
        records.note_lost_records();
        assert_eq!(kind(&records), after);
    }
}

/// Builds a state and a queue with these orphans. Each tuple is (open id, share, file number), and orphans
/// with the same file number have the same file open.
fn queued(orphans: impl IntoIterator<Item = (u64, &'static str, u64)>) -> (State, Queue) {
    let mut cluster = Cluster::new(Ctdb);
    let mut queue = Queue::default();
    let dead = cluster.register(1);
    for (id, share, file) in orphans {
        let share = ShareName::new(share);
        let file = fixtures::description(file).file;
        queue.push(DurableFileId(id), Work::Place(share.clone()));
        cluster
            .grant(dead, OpenDescription { share, file, oplock: Oplock::None, ..fixtures::description(id) });
    }
    (cluster.state, queue)
}

#[test]
fn awaited_orphans_go_first_then_awaited_shares_and_removals_last() {
    let (state, mut queue) =
        queued([(1, "a", 1), (2, "a", 2), (3, "b", 3), (4, "c", 4), (5, "c", 5), (6, "a", 6)]);
    queue.push(DurableFileId(0), Work::Remove);
    queue.push(DurableFileId(9), Work::Remove);
    queue.cancel(DurableFileId(9), None);
    queue.cancel(DurableFileId(6), Some(&ShareName::new("a")));
    let batch = queue.next_batch(&state, &[5, 6, 7].map(DurableFileId), &[ShareName::new("b")]);
    assert_eq!(batch, [5, 3, 1, 2, 4, 0].map(DurableFileId));
    assert!(queue.is_empty());
}

#[test]
fn a_batch_is_bounded_but_has_all_orphans_of_a_file() {
    let last = BATCH_MAX as u64;
    let own_files = (1..=last + 1).map(|id| (id, "a", id));
    let (state, mut queue) = queued(own_files.chain([(last + 2, "b", last)]));
    let first: Vec<_> = (1..=last).chain([last + 2]).map(DurableFileId).collect();
    assert_eq!(queue.next_batch(&state, &[], &[]), first);
    assert_eq!(queue.next_batch(&state, &[], &[]), [DurableFileId(last + 1)]);
}
