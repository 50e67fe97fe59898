//! Checks the results of `smbtorture`'s durable handle tests against what Holdfast promises.

use super::{
    cell::{Cell, Column, TestOutcome},
    nodes::Servers,
    suite::{DELETE_ON_CLOSE_TEST, INTRUDER_TESTS, RECLAIM_TESTS, TAKEOVER_TESTS},
};
use crate::proxy::Mode;
use harness::{cluster::Clustering, smb_client::NtStatus};

/// The status with which a node refuses a tree connect while another node serves the share.
const SERVED_ELSEWHERE: NtStatus = NtStatus::SHARE_UNAVAILABLE;

/// A guarantee of Holdfast, and whether the test results confirm it.
#[derive(Clone, Debug)]
pub struct Promise {
    /// The wording of the promise, as shown in the report.
    pub text: String,
    /// The result in a few words.
    pub seen: String,
    /// The results that contradict the promise. The list is empty if the promise was kept.
    pub broken: Vec<String>,
}

impl Promise {
    /// Whether the promise was kept.
    pub fn held(&self) -> bool {
        self.broken.is_empty()
    }

    /// Builds a promise that counts as kept if every test result in `cells` satisfies `wanted`. Returns
    /// `None` if `cells` is empty.
    fn of_each(
        text: &str,
        cells: &[&Cell],
        wanted: impl Fn(&Cell) -> bool,
        seen: impl FnOnce(usize) -> String,
    ) -> Option<Self> {
        let broken: Vec<String> = cells.iter().filter(|cell| !wanted(cell)).map(|cell| why(cell)).collect();
        let seen = seen(cells.len() - broken.len());
        (!cells.is_empty()).then(|| Self { text: text.to_owned(), seen, broken })
    }
}

/// Checks each of Holdfast's promises against the relevant test results in `cells`.
pub(super) fn check(cells: &[Cell], clustering: Clustering) -> Vec<Promise> {
    let seen = Results { cells, clustering };
    let mut promises = vec![
        seen.everything_ends(),
        seen.reclaims_pass_alone(),
        seen.reclaims_fail_without_holdfast(),
        seen.reclaims_survive(Mode::Kill, "passes at another node after a kill"),
        seen.reclaims_survive(Mode::Partition, "passes at another node when its own is cut off"),
        seen.lost_nodes_self_fence(),
    ];
    promises.extend([Mode::Pin, Mode::Switch, Mode::KillChild].map(|mode| seen.as_alone(mode)));
    match clustering {
        Clustering::Separate => {
            promises.extend(
                [Mode::RoundRobin, Mode::Switch, Mode::KillSplit].map(|mode| seen.one_serving_node(mode)),
            );
        }
        Clustering::Ctdb => {
            promises.push(seen.all_prove(
                Mode::RoundRobin,
                &TAKEOVER_TESTS,
                "a session takes over opens from a session at another living node",
            ));
            promises.push(seen.all_prove(
                Mode::KillSplit,
                &INTRUDER_TESTS,
                "the dead node's opens conflict with new ones on the survivor",
            ));
        }
    }
    promises.into_iter().flatten().collect()
}

/// The results of a run.
struct Results<'a> {
    cells: &'a [Cell],
    clustering: Clustering,
}

impl<'a> Results<'a> {
    fn everything_ends(&self) -> Option<Promise> {
        let all: Vec<&Cell> = self.cells.iter().collect();
        let ends = |cell: &Cell| !matches!(cell.outcome, TestOutcome::Hang | TestOutcome::Broken);
        let seen = |ended| format!("{ended} of {} runs", all.len());
        Promise::of_each("every test ends with a result", &all, ends, seen)
    }

    /// Checks the control run on one plain `smbd`. A test that fails there says nothing about a failover.
    fn reclaims_pass_alone(&self) -> Option<Promise> {
        let column = Column { servers: Servers::Alone, mode: Mode::Pin };
        let cells =
            self.cells_of(column, |test| RECLAIM_TESTS.contains(&test) && test != DELETE_ON_CLOSE_TEST);
        let seen = |passed| format!("{passed} of {} pass", cells.len());
        let text = "control: every reclaim test but delete_on_close2 passes on one smbd alone";
        Promise::of_each(text, &cells, |cell| cell.outcome == TestOutcome::Pass, seen)
    }

    /// Checks the control run, which uses a cluster without Holdfast. There, every reclaim test must fail
    /// after a node is killed.
    fn reclaims_fail_without_holdfast(&self) -> Option<Promise> {
        let column = Column { servers: Servers::Unprotected, mode: Mode::Kill };
        let cells = self.cells_of(column, |test| RECLAIM_TESTS.contains(&test));
        let fails = |cell: &Cell| cell.outcome == TestOutcome::Fail && cell.path.shows(Mode::Kill);
        let seen = |failed| format!("{failed} of {} fail", cells.len());
        let text = "control: without Holdfast every reclaim test fails after a kill";
        Promise::of_each(text, &cells, fails, seen)
    }

    fn reclaims_survive(&self, mode: Mode, what: &str) -> Option<Promise> {
        self.all_prove(mode, &RECLAIM_TESTS, &format!("every reclaim test {what}"))
    }

    /// Checks that each of `tests` passed in `mode`, and really went through the failover that `mode` is
    /// meant to cause.
    fn all_prove(&self, mode: Mode, tests: &[&str], what: &str) -> Option<Promise> {
        let cells = self.cells_of(Column { servers: Servers::Protected, mode }, |test| tests.contains(&test));
        let returns: usize = cells.iter().map(|cell| cell.path.returns()).sum();
        let returns =
            if returns == 0 { String::new() } else { format!(", {returns} reconnects after a fault") };
        let seen = |passed| format!("{passed} of {} pass{returns}", cells.len());
        Promise::of_each(&format!("{mode}: {what}"), &cells, Cell::proves, seen)
    }

    /// Checks that every test that passes on a single plain `smbd` also passes with Holdfast in `mode`.
    fn as_alone(&self, mode: Mode) -> Option<Promise> {
        let alone = self.cells_of(Column { servers: Servers::Alone, mode: Mode::Pin }, |_| true);
        let passes_alone =
            |test: &str| alone.iter().any(|cell| cell.test == test && cell.outcome == TestOutcome::Pass);
        let mut cells = self.cells_of(Column { servers: Servers::Protected, mode }, passes_alone);
        let mut text = format!("{mode}: what passes on one smbd alone passes");
        if self.clustering == Clustering::Separate {
            // With `Clustering::Separate`, only one node serves a share, and the share cannot move to another
            // node while a client is still connected to it. A test therefore cannot pass if it uses the share
            // on two nodes at once, so exclude such tests here. For these tests, `one_serving_node` checks
            // that the second node refuses the tree connect.
            let all = cells.len();
            cells.retain(|cell| cell.path.tree_connects_beside().is_empty());
            if cells.len() < all {
                text += ", if no client stays connected to the old node";
            }
        }
        let idle = cells.iter().filter(|cell| !cell.path.shows(mode)).count();
        let idle = if idle == 0 { String::new() } else { format!("; {idle} without a failover") };
        let seen = |passed| format!("{passed} of {} pass{idle}", cells.len());
        Promise::of_each(&text, &cells, |cell| cell.outcome == TestOutcome::Pass, seen)
    }

    /// The promise that an isolated node self-fences before another node may serve in its place.
    fn lost_nodes_self_fence(&self) -> Option<Promise> {
        let column = Column { servers: Servers::Protected, mode: Mode::Partition };
        let mut longest = None;
        let mut broken = Vec::new();
        for cell in self.cells_of(column, |_| true) {
            let Some(self_fence) = cell.self_fence else { continue };
            longest = longest.max(Some(self_fence.served_for));
            if self_fence.served_for > self_fence.allowed {
                let served = self_fence.served_for;
                let allowed = self_fence.allowed;
                broken.push(format!("{}: served for {served:?}, {allowed:?} are allowed", cell.test));
            }
        }
        let text = "partition: a node that is cut off is fenced in time".to_owned();
        longest.map(|longest| Promise { text, seen: format!("for {longest:?} at most"), broken })
    }

    /// Checks the promise that only one node at a time serves a share, and that the other nodes refuse tree
    /// connects to it. This promise applies to `Clustering::Separate`, where the `smbd`s do not form a Samba
    /// cluster.
    fn one_serving_node(&self, mode: Mode) -> Option<Promise> {
        let cells = self.cells_of(Column { servers: Servers::Protected, mode }, |_| true);
        let mut refused = 0;
        let mut unanswered = 0;
        let mut broken = Vec::new();
        for cell in &cells {
            for beside in cell.path.tree_connects_beside() {
                match beside.status {
                    Some(SERVED_ELSEWHERE) => refused += 1,
                    // If the client has named a previous session in its session setup, the node refuses by
                    // resetting the connection.
                    None if beside.is_closed_by_node => refused += 1,
                    // This proves nothing, because the client may not have sent a tree connect at all.
                    None => unanswered += 1,
                    Some(status) => broken.push(format!(
                        "{}: node {} answered the tree connect of c{} with {}",
                        cell.test, beside.backend, beside.connection, status,
                    )),
                }
            }
        }
        let text = format!(
            "{mode}: while one node serves the share, a tree connect at another is answered {SERVED_ELSEWHERE}, or reset"
        );
        let unanswered =
            if unanswered == 0 { String::new() } else { format!("; {unanswered} without a response") };
        let seen = format!("{refused} refused{unanswered}");
        (refused + broken.len() > 0).then_some(Promise { text, seen, broken })
    }

    fn cells_of(&self, column: Column, concerns: impl Fn(&str) -> bool) -> Vec<&'a Cell> {
        self.cells.iter().filter(|cell| cell.column == column && concerns(&cell.test)).collect()
    }
}

/// Describes in one line a test result that violates a promise.
fn why(cell: &Cell) -> String {
    let Cell { test, column, outcome, path, .. } = cell;
    let reason = cell.reason.lines().next().unwrap_or("no reason given");
    format!("{test} ({column}, {path}): {outcome}: {reason}")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{conformance::path::Path, proxy::Event};

    /// In each case, node 0 serves the share, and a second connection goes to node 1. The expected value says
    /// whether the promise held, and is `None` if the run has not tested the promise.
    #[test]
    fn only_a_response_or_a_reset_counts_as_a_refused_tree_connect() {
        for (last_event, expected) in [
            (Event::TreeConnect { connection: 2, status: SERVED_ELSEWHERE }, Some(true)),
            (Event::ClosedByNode { connection: 2 }, Some(true)),
            (Event::TreeConnect { connection: 2, status: NtStatus::SUCCESS }, Some(false)),
            (Event::ClosedByClient { connection: 2 }, None),
        ] {
            let cells = [Cell {
                test: "test".to_owned(),
                column: Column { servers: Servers::Protected, mode: Mode::RoundRobin },
                outcome: TestOutcome::Fail,
                reason: String::new(),
                took: Duration::ZERO,
                path: Path(vec![
                    Event::Routed { connection: 1, backend: 0 },
                    Event::TreeConnect { connection: 1, status: NtStatus::SUCCESS },
                    Event::Routed { connection: 2, backend: 1 },
                    last_event.clone(),
                ]),
                self_fence: None,
            }];
            let results = Results { cells: &cells, clustering: Clustering::Separate };
            let held = results.one_serving_node(Mode::RoundRobin).map(|promise| promise.held());
            assert_eq!(held, expected, "{last_event}");
        }
    }
}
