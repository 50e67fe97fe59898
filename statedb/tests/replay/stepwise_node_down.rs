//! Requests get the same answers whether a dead node's opens are disconnected in one log entry or in many.
//!
//! Goal: while the opens of a dead node become orphans one after the other, every request gets the same
//! answer as if all of them were orphans already.
//!
//! Method: two states apply random logs. The first state handles all opens of a dead node in the `NodeDown`
//! entry, and the second leaves them all for later. The answers are compared. When the second state has
//! handled all opens too, the states are compared.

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

/// Applies a log to both states and compares them. Returns how many entries left the stepwise state with
/// opens that still belonged to a dead node.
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
        // which open is processed first. Let the stepwise state process its pending opens now, so that both
        // states use the same order.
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
            // When the last open of an unserved share is closed, the state forgets the share's directories.
            // If only `at_once` has done so yet, let `stepwise` catch up before a new open is granted.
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
            // Rebuild the state from a snapshot, to check that a new leader that has installed one can
            // continue orphaning the opens.
            states.stepwise = states.stepwise.restored();
        }
        proposers.learn(&command, &outcome);
        entries_in_between += u64::from(states.stepwise.dead_incarnations().next().is_some());
    }
    states.orphan_all()?;
    states.compare()?;
    Ok(entries_in_between)
}
