//! Requests get the same answers whether a dead node's opens are disconnected in one log entry or in many.
//!
//! Goal: while the opens of a dead node become orphans one after the other, every request gets the same
//! answer as if all of them were orphans already.
//!
//! Method: two states apply the same random log. The first state handles all opens of a dead node in the
//! `NodeDown` entry, and the second state leaves them all for later. The test compares the answers of the two
//! states. Once the second state has handled all opens too, the test also compares the states themselves.

use proptest::test_runner::TestCaseError;
use statedb::{Command, DeletePending, DeleteState, Limits, Open, Outcome, Request, State, Timestamp};

use super::steps::{Action, Proposers, Step};

/// Two states that apply the same log.
struct Comparison {
    /// Handles all opens of a dead node at once.
    at_once: State,
    /// Handles a dead node's opens only when a request touches them, or a command names them.
    stepwise: State,
    now: Timestamp,
    log: Vec<String>,
}

impl Comparison {
    fn new() -> Self {
        let stepwise = Limits { opens_per_entry_max: 0, ..Limits::DEFAULT };
        Self {
            at_once: State::new(Limits::DEFAULT),
            stepwise: State::new(stepwise),
            now: Timestamp(10_000),
            log: Vec::new(),
        }
    }

    /// Applies a command to both states, and checks that they give the same answer.
    fn apply(&mut self, command: &Command) -> Result<Outcome, TestCaseError> {
        let log_id = self.at_once.next_log_id(1);
        let at_once = self.at_once.apply(log_id, self.now, command);
        let stepwise = self.stepwise.apply(log_id, self.now, command);
        self.stepwise.check_invariants();
        self.log.push(format!("{} {command:?}\n    {at_once}\n    {stepwise}", self.now));
        let is_about_dead_node = matches!(command, Command::NodeDown { .. } | Command::OrphanOpens { .. });
        if !is_about_dead_node && at_once != stepwise {
            return Err(self.failure("the answers differ"));
        }
        Ok(at_once)
    }

    /// Applies `OrphanOpens` commands, as the leader would, until no dead node holds an open any more.
    fn orphan_all(&mut self) -> Result<(), TestCaseError> {
        while let Some(open) = self.stepwise.opens_to_orphan(1).pop() {
            self.apply(&Command::OrphanOpens { opens: vec![open] })?;
        }
        Ok(())
    }

    fn is_deleted_by_two_nodes(&self) -> bool {
        self.stepwise.deleting_opens().any(|one| {
            let mut others = self.stepwise.opens_of_file(one.description.file);
            others.any(|other| other.description.deletes_its_file() && other.holder() != one.holder())
        })
    }

    fn failure(&self, what: &str) -> TestCaseError {
        TestCaseError::fail(format!("{what}\n\nafter:\n{}", self.log.join("\n")))
    }

    fn compare(&self) -> Result<(), TestCaseError> {
        let opens = |state: &State| state.opens().cloned().collect::<Vec<Open>>();
        if opens(&self.at_once) != opens(&self.stepwise) {
            return Err(self.failure("the opens differ"));
        }
        if !self.at_once.shares().eq(self.stepwise.shares()) {
            return Err(self.failure("shares are served by different nodes"));
        }
        // Ignore which node has to delete a file. A deletion can become due at different times in the two
        // states, and so be assigned to different nodes.
        let deletes = |state: &State| {
            let pending = state.deletes_pending().map(|(file, pending)| {
                let is_due = pending.state != DeleteState::Pending;
                (file, is_due, DeletePending { state: DeleteState::Pending, ..pending.clone() })
            });
            pending.collect::<Vec<_>>()
        };
        if deletes(&self.at_once) != deletes(&self.stepwise) {
            return Err(self.failure("different files are to be deleted"));
        }
        Ok(())
    }
}

/// Applies a log to both states and compares them. Returns the number of entries after which a dead node
/// still held opens in the `stepwise` state.
pub(crate) fn check(steps: Vec<Step>) -> Result<u64, TestCaseError> {
    let mut states = Comparison::new();
    let mut proposers = Proposers::default();
    let mut entries_in_between = 0;
    for Step { elapsed, action, restore } in steps {
        states.now = states.now.max(Timestamp(states.now.0.saturating_add_signed(elapsed)));
        // Skip expiry, because its result depends on `opens_per_entry_max`, which differs between the two
        // states.
        if matches!(action, Action::Expire) {
            continue;
        }
        // If two dead nodes have delete-on-close opens of the same file, the recorded deletion depends on
        // which of the opens is orphaned first. Make `stepwise` orphan its remaining opens now, so that it
        // uses the same order as `at_once`.
        if states.is_deleted_by_two_nodes() {
            states.orphan_all()?;
        }
        let command = proposers.command(action, &states.stepwise);
        match &command {
            Command::ExpireOpens => continue,
            // Skip this request, because the two states may have assigned the deletion to different nodes.
            Command::FromSmbServer { request: Request::FileDeleted(_), .. } => continue,
            // A node cannot take over a share while dead nodes still hold opens in it, so let the stepwise
            // state turn those opens into orphans first.
            Command::FromSmbServer {
                request: Request::ServeShare(_) | Request::ServeShareAt { .. }, ..
            } => {
                states.orphan_all()?;
            }
            // A state forgets a share's directories when no node serves the share and its last open is
            // closed. If `at_once` has already forgotten them but `stepwise` has not, make `stepwise` orphan
            // its remaining opens before the new open is granted.
            Command::FromSmbServer { request: Request::Grant(open), .. }
                if states.at_once.directories_of(&open.share).is_none()
                    && states.stepwise.directories_of(&open.share).is_some() =>
            {
                states.orphan_all()?;
            }
            _ => {}
        }
        let outcome = states.apply(&command)?;
        if restore {
            // Rebuild `stepwise` from a snapshot. This checks that a new leader can continue to orphan the
            // opens after it has installed a snapshot.
            states.stepwise = states.stepwise.restored();
        }
        proposers.learn(&command, &outcome);
        entries_in_between += u64::from(states.stepwise.dead_incarnations().next().is_some());
    }
    states.orphan_all()?;
    states.compare()?;
    Ok(entries_in_between)
}
