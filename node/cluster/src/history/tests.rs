use prost::Message;
use proto::pb::events::v1 as events;
use statedb::{CloseReason, Incarnation, Limits, Millis, Origin, ShareName, Sid, Subject, fixtures};

use super::failover::OPENS_MAX;
use super::*;

const DEAD: Owner = Owner { node: NodeId(1), incarnation: Incarnation(4) };
const SURVIVOR: Owner = Owner { node: NodeId(2), incarnation: Incarnation(1) };
const ORPHANED: TransitionKind = TransitionKind::Orphaned { from: DEAD };
const EXPIRED: TransitionKind =
    TransitionKind::Closed { reason: Some(CloseReason::Expired), loss: Loss::Client };

/// A test wrapper that simulates a restart before each step, by converting the history to its stored rows and
/// loading it again.
#[derive(Default)]
struct Restarting {
    history: ReplicatedHistory,
}

impl Restarting {
    fn at(&mut self, unix_ms: u64) -> &mut ReplicatedHistory {
        let before = std::mem::take(&mut self.history);
        before.records().for_each(|(_, record)| self.history.restore(record));
        assert_eq!(before, self.history);
        self.history.position.unix_ms = unix_ms;
        &mut self.history
    }

    fn note(&mut self, open: u64, unix_ms: u64, kind: TransitionKind) {
        note(self.at(unix_ms), open, kind, Subject::from(&fixtures::description(open)));
    }

    fn failover(&mut self, id: u64) -> Failover {
        self.at(0).failover(id).expect("it is kept")
    }
}

fn note(history: &mut ReplicatedHistory, open: u64, kind: TransitionKind, subject: Subject) {
    let transition = Transition { open: DurableFileId(open), kind, subject };
    let resolved = history.note_in_failover(&transition, None);
    history.note_close(&transition, resolved.map(|(failover, _)| failover));
}

fn reclaimed(left: u64) -> TransitionKind {
    TransitionKind::Reclaimed { by: SURVIVOR, left: Millis(left) }
}

fn steps(failover: &Failover) -> Vec<(u64, StepKind, Option<u64>, u64)> {
    failover.steps.iter().map(|step| (step.unix_ms, step.kind(), step.node_id, step.opens)).collect()
}

#[test]
fn a_failover_after_the_loss_of_the_quorum_lasts_from_that_loss() {
    for (standstills, died_at, has_registered, lasts, what) in [
        (&[(1000, 78_000)][..], 78_500, false, 77_500, "one gap in the log"),
        (&[(1000, 3000), (3000, 76_000), (77_000, 78_000)], 78_500, false, 77_500, "stray entries"),
        (&[(1000, 2000)], 2500, false, 0, "only an election"),
        (&[(1000, 78_000)], 100_000, false, 0, "it has survived the outage"),
        (&[(1000, 78_000)], 78_500, true, 0, "it was started after the outage"),
    ] {
        let mut node = Restarting::default();
        // Simulate the start of a new cluster: cluster time stands still until the first SMB service
        // registers.
        node.at(1).note_time(900, 0);
        node.history.note_registration(DEAD.node);
        standstills.iter().for_each(|(from, to)| node.at(*from).note_time(*to, 0));
        if has_registered {
            node.history.note_registration(DEAD.node);
        }
        node.at(died_at).begin(7, DEAD, Cause::Ended, None);
        assert_eq!(died_at - node.failover(7).steps[0].unix_ms, lasts, "{what}");
    }
}

#[test]
fn the_failover_of_the_last_service_lasts_until_a_service_is_back() {
    let mut node = Restarting::default();
    for (id, died, has_service) in [(7, SURVIVOR, true), (8, DEAD, false)] {
        node.at(1000).begin(id, died, Cause::Ended, None);
        node.history.note_service(Some(id), has_service);
    }
    for (unix_ms, has_service) in [(2000, false), (90_000, true), (91_000, true)] {
        node.at(unix_ms).note_service(None, has_service);
    }
    assert_eq!(steps(&node.failover(7))[1..], []);
    let outage = [(1000, StepKind::NoService, None, 0), (90_000, StepKind::ServiceRestored, None, 0)];
    assert_eq!(steps(&node.failover(8))[1..], outage);
}

#[test]
fn a_failover_is_known_from_the_last_sign_of_life_to_the_last_handle() {
    let mut node = Restarting::default();
    let silence = Silence { lasted: Millis(600), leader: NodeId(2), led_for: Millis(300) };
    node.at(10_000).begin(7, DEAD, Cause::Silent, Some(silence));
    (1..=3).for_each(|open| node.note(open, 10_005, ORPHANED));
    node.note(4, 10_006, TransitionKind::Closed { reason: None, loss: Loss::SmbService(DEAD) });
    for kind in [ObservationKind::Placed { orphans: 3 }, ObservationKind::Admitted] {
        node.at(10_900).note_observation(&Observation { failover: 7, node: SURVIVOR.node, kind });
    }
    node.note(1, 11_000, reclaimed(59_000));
    node.note(2, 13_000, reclaimed(57_000));
    // The failover must ignore these transitions: open 99 was never part of it, and open 1 is already
    // reclaimed.
    node.note(99, 13_500, reclaimed(1));
    node.note(1, 13_500, TransitionKind::Closed { reason: None, loss: Loss::Nothing });

    let failover = node.failover(7);
    assert_eq!(
        steps(&failover),
        [
            (9_400, StepKind::LastHeartbeat, None, 0),
            (9_700, StepKind::NewLeader, Some(2), 0),
            (10_000, StepKind::DeclaredDown, None, 0),
            (10_006, StepKind::Orphaned, None, 4),
            (10_900, StepKind::Placed, Some(2), 3),
            (10_900, StepKind::Admitted, Some(2), 0),
            (11_000, StepKind::FirstReclaimed, Some(2), 1),
            (13_000, StepKind::LastReclaimed, Some(2), 2),
        ]
    );
    assert_eq!((failover.waiting, failover.reclaimed, failover.not_durable), (1, 2, 1));
    assert_eq!((opens_of(&failover), failover.smallest_margin_ms), (4, Some(57_000)));

    node.note(3, 70_000, EXPIRED);
    let opens = node.failover(7).opens;
    let ends: Vec<_> = opens.iter().map(|open| (open.durable_file_id, open.margin_ms)).collect();
    assert_eq!(ends, [(3, None), (4, None), (2, Some(57_000)), (1, Some(59_000))]);
    let reason = |open| node.history.loss_of(DurableFileId(open)).map(FailoverOpen::reason);
    assert_eq!([2, 3].map(reason), [None, Some(events::CloseReason::Expired)]);
    assert_eq!(node.history.waiting, Rows::default());
}

#[test]
fn a_failover_is_complete_only_after_its_last_batch() {
    let mut server = fixtures::OneServer::new();
    let mut history = ReplicatedHistory::default();
    server.ask(Request::Grant(Box::new(fixtures::description(1))));
    let from = fixtures::OWNER;
    history.begin(7, from, Cause::Ended, None);
    let mut completions = |kinds: &[TransitionKind], state: &State| {
        let subject = Subject::from(&fixtures::description(1));
        let transition = |&kind| Transition { open: fixtures::ID, kind, subject: subject.clone() };
        let transitions: &Vec<_> = &kinds.iter().map(transition).collect();
        let input = Input {
            index: 8,
            unix_ms: 0,
            command: &Command::ExpireOpens,
            lost_clients: None,
            transitions,
            events: &[],
        };
        history
            .apply(&input, state)
            .iter()
            .filter(|step| matches!(step, FailoverProgress::Completed(_)))
            .count()
    };
    assert_eq!(completions(&[TransitionKind::Orphaned { from }, reclaimed(1)], &server.state), 0);
    let not_durable = TransitionKind::Closed { reason: None, loss: Loss::SmbService(from) };
    assert_eq!(completions(&[not_durable; 2], &State::new(Limits::DEFAULT)), 1);
}

#[test]
fn an_open_of_a_drained_node_that_dies_belongs_to_the_death() {
    let mut node = Restarting::default();
    node.at(10_000).begin(7, DEAD, Cause::Drained, None);
    (1..=3).for_each(|open| node.note(open, 10_005, TransitionKind::Disconnected { from: DEAD }));
    node.note(1, 10_100, reclaimed(59_900));
    assert_eq!(node.failover(7).waiting, 2);
    node.at(10_200).begin(9, DEAD, Cause::Ended, None);
    node.note(2, 10_200, ORPHANED);
    node.note(
        3,
        10_200,
        TransitionKind::Closed { reason: Some(CloseReason::Dirty), loss: Loss::SmbService(DEAD) },
    );
    let counts = [7, 9]
        .map(|id| node.failover(id))
        .map(|failover| (failover.waiting, failover.reclaimed, failover.refused));
    assert_eq!(counts, [(0, 1, 0), (1, 0, 1)]);
}

#[test]
fn an_open_that_is_dirty_at_its_disconnect_counts_as_refused_only_during_a_drain() {
    let mut server = fixtures::OneServer::new();
    let mut history = ReplicatedHistory::default();
    let origin = Origin { owner: fixtures::OWNER, sequence: 0, first_outstanding: 0 };
    history.begin(7, origin.owner, Cause::Drained, None);
    let command = &Command::FromSmbServer { origin, request: Request::Disconnect(fixtures::ID) };
    let kind = TransitionKind::Closed { reason: Some(CloseReason::Dirty), loss: Loss::Nothing };
    let subject = Subject::from(&fixtures::description(1));
    let transitions = &[Transition { open: fixtures::ID, kind, subject }];
    let mut refused = |state: &State| {
        history.apply(
            &Input { index: 8, unix_ms: 0, command, lost_clients: None, transitions, events: &[] },
            state,
        );
        history.failover(7).expect("it is kept").refused
    };
    assert_eq!(refused(&server.state), 0);
    let index = server.state.applied().expect("the server is registered").index + 1;
    let drain = Command::DrainNode { node: origin.owner.node };
    server.state.apply(statedb::LogId { term: 1, index }, statedb::Timestamp(0), &drain);
    assert_eq!(refused(&server.state), 1);
}

#[test]
fn the_oldest_failovers_are_forgotten_but_not_because_of_a_restart_loop() {
    let max = FAILOVERS_MAX as u64;
    let all = FAILOVERS_MAX as u64 + 3;
    let mut node = Restarting::default();
    for id in 0..all {
        node.history.begin(id, DEAD, Cause::Ended, None);
        node.note(id, 1, ORPHANED);
    }
    assert!(node.at(1).failovers().map(|failover| failover.id).eq((3..all).rev()));
    (all..1000).for_each(|id| node.history.begin(id, DEAD, Cause::Ended, None));
    assert!(node.at(1).failovers.keys().eq((all - max / 2..all).chain(1000 - max / 2..1000)));
}

#[test]
fn long_names_do_not_make_the_history_exceed_its_size() {
    let long = "€".repeat(20_000) + "x";
    let subject = Subject {
        share: ShareName::new(&long),
        path: long.as_str().into(),
        durable_owner: Sid(long.as_str().into()),
        client_address: long.as_str().into(),
    };
    let mut history = ReplicatedHistory::default();
    history.begin(7, DEAD, Cause::Ended, None);
    for kind in [ORPHANED, EXPIRED] {
        (0..2 * LOST_MAX as u64).for_each(|open| note(&mut history, open, kind, subject.clone()));
    }
    let bytes: usize = history.records().map(|(key, record)| key.len() + record.encoded_len()).sum();
    assert!(bytes < (LOST_MAX + OPENS_MAX) * 1024, "{bytes}");
    let is_known = |open| history.loss_of(DurableFileId(open as u64)).is_some();
    assert_eq!([OPENS_MAX - 1, OPENS_MAX, LOST_MAX - 1, LOST_MAX].map(is_known), [true, false, false, true]);
}

#[test]
fn samples_cover_the_last_hour_and_leave_a_gap_where_nothing_was_committed() {
    let mut node = Restarting::default();
    let state = State::new(Limits::DEFAULT);
    for number in (1..250).chain(260..300) {
        node.at(number * SAMPLE_MS + 5).note_sample(&Command::Canary, &state);
    }
    let numbers = node.history.samples().into_iter().map(|sample| sample.unix_ms / SAMPLE_MS);
    assert!(numbers.eq((180..250).chain(260..300)));
    assert_eq!(node.history.samples.keys().len() as u64, SAMPLES);
}
