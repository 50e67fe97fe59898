//! The *account*: a record of what clients were promised, and of whether each promise was kept.
//!
//! An open is *acknowledged* once its client has received the response to the CREATE. From then on, each loss
//! of the connection has exactly one of three results: the client reclaims the open, the server refuses the
//! reclaim for a valid reason ([`Excuse`]), or the open counts as lost. The account leaves out requests that
//! were in flight when the connection was lost, because the server may or may not have carried them out.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use clap::ValueEnum;

use super::{
    excuse::{Excuse, InjectedFault},
    schedule::Fault,
    storage::Changes,
};
use crate::predictions::{Fate, Forecast, Score};
use harness::{
    samba::DurabilityMode,
    smb_client::{NtStatus, SmbError},
};

/// The number of events that are kept for each open. This covers the last few rounds.
const HISTORY_MAX: usize = 40;

/// The maximum number of lines in the journal of a run. Later lines are dropped.
const JOURNAL_MAX: usize = 20_000;

/// The maximum number of violations whose details are kept. Further violations are only counted.
const VIOLATIONS_MAX: usize = 200;

/// The events in the life of one open, oldest first.
#[derive(Clone, Debug)]
pub(super) struct History {
    started: Instant,
    events: VecDeque<TimedEvent>,
}

#[derive(Clone, Debug)]
struct TimedEvent {
    /// The time since the start of the run.
    after: Duration,
    event: String,
}

impl History {
    /// Adds an event, and drops the oldest if there are too many.
    pub(super) fn note(&mut self, event: impl Into<String>) {
        if self.events.len() == HISTORY_MAX {
            self.events.pop_front();
        }
        self.events.push_back(TimedEvent { after: self.started.elapsed(), event: event.into() });
    }
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for TimedEvent { after, event } in &self.events {
            writeln!(f, "  {:>9.3} s  {event}", after.as_secs_f64())?;
        }
        Ok(())
    }
}

/// The kind of promise that was broken. The text report and the JSON report list the kinds under these names,
/// and in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum ViolationKind {
    /// An acknowledged open is gone or has changed.
    Lost,
    /// An acknowledged change is not in its file, and the client got no error.
    SilentLoss,
    /// An open had two owners at the same time, or a client reclaimed an open after the server had granted
    /// the file to another client.
    OwnedTwice,
    /// A file or its contents are gone.
    WronglyDeleted,
    /// A file that should have been deleted exists.
    LeftBehind,
    /// A lease was reclaimed although the file had been written meanwhile.
    StaleCache,
    /// An open was reclaimed after its timeout.
    OutlivedItsTime,
    /// The server refused a request or failed to answer it, and had no valid reason for doing so.
    Unavailable,
    /// `holdfast status` said that the cluster could survive one more node failure, but the failover did not
    /// work when a node was killed.
    FalseGreen,
    /// A handle did not meet the fate that `holdfast handles` had predicted for it.
    WrongPrediction,
    /// A node reported itself as unhealthy although nothing was wrong with it.
    FalseAlarm,
}

impl fmt::Display for ViolationKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value().expect("none is hidden");
        f.pad(&value.get_name().replace('-', " "))
    }
}

/// A broken promise.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The round, counted from 1.
    pub round: usize,
    /// The kind of promise that was broken.
    pub breach: ViolationKind,
    /// What happened, in words.
    pub what: String,
    /// The events in the life of the affected open. Empty if the violation does not concern a particular
    /// open.
    pub history: String,
}

/// The results for all opens that were disconnected by one kind of fault.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// Rounds with this fault.
    pub rounds: usize,
    /// Opens that were reclaimed unchanged.
    pub reclaimed: u64,
    /// Opens that were lost or changed without a valid reason.
    pub lost: u64,
    /// For each valid reason, the number of reclaims that the server refused for that reason.
    pub excused: BTreeMap<Excuse, u64>,
    /// For each reclaimed open, the time from the fault until the response to the reclaim.
    pub times: Vec<Duration>,
    /// For each client, the time from the loss of its connection until it had reclaimed all its opens.
    pub waits: Vec<Duration>,
}

/// Records what clients were promised, and whether each promise was kept.
#[derive(Debug)]
pub(super) struct Oracle {
    started: Instant,
    next_id: AtomicU64,
    account: Mutex<Account>,
    /// The results of the reclaims whose predictions have not been judged yet.
    pub(super) fates: Mutex<Vec<Fate>>,
}

/// Everything that is recorded during a chaos run: counters, results for each fault, and violations.
#[derive(Clone, Debug, Default)]
pub(super) struct Account {
    pub(super) round: usize,
    pub(super) injected: Option<InjectedFault>,
    /// If the current fault is [`Fault::SlowStorage`], the time at which the stalled `smbd` ended.
    pub(super) stalled_smbd_ended: Option<Instant>,
    pub(super) acknowledged: u64,
    pub(super) closed: u64,
    /// The number of file changes that the server has acknowledged to the workers.
    pub(super) changes: u64,
    /// One entry for each time that a share lost its page cache, with the durability mode of that share.
    pub(super) power_cuts: Vec<DurabilityMode>,
    /// How many files were saved with a mark for deletion that was cancelled in the end.
    pub(super) saved_files: u64,
    /// When each fault began that may have left no `smbd` running.
    ends_of_every_smbd: Vec<Instant>,
    /// How many opens came back in doubt after such a fault.
    pub(super) in_doubt: u64,
    /// How often SMB clients and local programs have added to a counter.
    pub(super) smb_counts: u64,
    pub(super) local_counts: u64,
    pub(super) claimed_again: u64,
    pub(super) files_checked: u64,
    pub(super) lease_checks: u64,
    pub(super) exclusive_grants: u64,
    pub(super) expiries: u64,
    /// The number of times that a node was killed to test a status report. Each time, the report claimed that
    /// the cluster could survive a node failure in spite of a gray fault (a fault that heartbeats do not
    /// reveal).
    pub(super) verdicts_tested: u64,
    pub(super) predictions: Score,
    /// The results for each kind of fault. The key `None` counts connections that were lost without a fault.
    pub(super) tallies: BTreeMap<Option<Fault>, Tally>,
    pub(super) breaches: BTreeMap<ViolationKind, u64>,
    pub(super) violations: Vec<Violation>,
    /// Events of all clients, in order.
    pub(super) journal: Vec<String>,
}

impl Oracle {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            next_id: AtomicU64::new(1),
            account: Mutex::default(),
            fates: Mutex::default(),
        }
    }

    /// Allocates a number for a new open, and returns it together with an empty history.
    pub(super) fn register(&self) -> (u64, History) {
        let history = History { started: self.started, events: VecDeque::new() };
        (self.next_id.fetch_add(1, Ordering::Relaxed), history)
    }

    /// Locks the run's counters and results, and calls `change` to read or update them.
    pub(super) fn count<T>(&self, change: impl FnOnce(&mut Account) -> T) -> T {
        change(&mut self.account.lock().expect("no thread panics while counting"))
    }

    /// Returns a copy of the counters and results so far.
    pub(super) fn account(&self) -> Account {
        self.count(|account| account.clone())
    }

    /// Adds a line to the journal.
    pub(super) fn note(&self, what: impl fmt::Display) {
        let line = format!("{:9.3} s  {what}", self.started.elapsed().as_secs_f64());
        self.count(|account| {
            if account.journal.len() < JOURNAL_MAX {
                account.journal.push(line);
            }
        });
    }

    /// Records the fault of a round.
    pub(super) fn injected(&self, injected: InjectedFault) {
        self.count(|account| {
            account.tallies.entry(Some(injected.fault)).or_default().rounds += 1;
            account.ends_of_every_smbd.extend(injected.fault.may_end_every_smbd().then_some(injected.at));
            account.injected = Some(injected);
            account.stalled_smbd_ended = None;
        });
    }

    /// Records a broken promise, and prints it at once.
    pub(super) fn violation(
        &self,
        breach: ViolationKind,
        what: impl Into<String>,
        history: Option<&History>,
    ) {
        let what = what.into();
        eprintln!("             broken: {breach}: {what}");
        self.count(|account| {
            *account.breaches.entry(breach).or_default() += 1;
            if account.violations.len() < VIOLATIONS_MAX {
                let history = history.map(History::to_string).unwrap_or_default();
                account.violations.push(Violation { round: account.round, breach, what, history });
            }
        });
    }

    /// Compares the results of the reclaims so far with what was predicted for them.
    pub(super) fn judge_predictions(&self, forecasts: &[Forecast]) {
        let fates = std::mem::take(&mut *self.fates.lock().expect("no holder panics"));
        let wrong = self.count(|Account { predictions, .. }| {
            let known = predictions.wrong.len();
            predictions.add(forecasts, fates);
            predictions.wrong[known..].to_vec()
        });
        wrong.into_iter().for_each(|what| self.violation(ViolationKind::WrongPrediction, what, None));
    }

    /// Counts a successful reclaim under the fault that disconnected the open. To identify that fault, it
    /// needs the `node` whose response last showed that the open existed, and the time of that response,
    /// `held_until`.
    pub(super) fn reclaimed(&self, node: usize, held_until: Instant) {
        let now = Instant::now();
        self.count(|account| {
            let injected = account.fault_at(node, held_until).cloned();
            let tally = account.tallies.entry(injected.as_ref().map(|injected| injected.fault)).or_default();
            tally.reclaimed += 1;
            tally.times.extend(injected.map(|injected| now - injected.at));
        });
    }

    /// Records how long a client that lost its connection at `lost_at` has waited for its opens. The wait is
    /// attributed to the latest fault.
    pub(super) fn is_back(&self, lost_at: Instant) {
        self.count(|account| {
            let fault = account.injected.as_ref().map(|injected| injected.fault);
            account.tallies.entry(fault).or_default().waits.push(lost_at.elapsed());
        });
    }

    /// Counts an open that was refused for a valid reason.
    pub(super) fn excused(&self, node: usize, held_until: Instant, excuse: Excuse) {
        self.count(|account| {
            let fault = account.fault_at(node, held_until).map(|injected| injected.fault);
            *account.tallies.entry(fault).or_default().excused.entry(excuse).or_default() += 1;
        });
    }

    /// Returns a valid reason why the server may refuse to let a client reclaim an open, if there is one.
    /// `changes` holds the unsynced changes of that open. `held` says which node last confirmed the open, and
    /// when. `lost_at` is the time at which the client lost its connection.
    pub(super) fn excuse_for(
        &self,
        changes: &Changes,
        held: (usize, Instant),
        lost_at: Instant,
    ) -> Option<Excuse> {
        let fault = self.count(|account| {
            // A fault that destroys the quorum also affects the opens on the surviving node. That node keeps
            // serving until it self-fences. Without a quorum, it cannot tell the cluster that it has synced a
            // file, so the cluster still regards its opens as dirty.
            let costs_quorum =
                |injected: &&InjectedFault| injected.victims.len() > 1 && injected.at <= lost_at;
            account.fault_at(held.0, held.1).or(account.injected.as_ref().filter(costs_quorum)).cloned()
        });
        changes.excuse(lost_at, fault)
    }

    /// Whether a file that was changed at this time may be in doubt, and so is not deleted for its open.
    pub(super) fn may_be_in_doubt(&self, changed_at: Instant) -> bool {
        /// `smbd` reports a file as at rest about a second after its last change.
        const CHANGING_FOR: Duration = Duration::from_secs(3);
        let is_near = |at: &Instant| *at < changed_at + CHANGING_FOR && changed_at < *at + CHANGING_FOR;
        self.count(|account| account.ends_of_every_smbd.iter().any(is_near))
    }

    /// Whether the last fault may have left no `smbd` running.
    pub(super) fn may_have_ended_every_smbd(&self) -> bool {
        self.count(|account| account.injected.as_ref().is_some_and(|it| it.fault.may_end_every_smbd()))
    }

    /// Counts an open that is gone or has changed, and records the violation.
    pub(super) fn lost(&self, node: usize, held_until: Instant, what: String, history: &History) {
        self.count(|account| {
            let fault = account.fault_at(node, held_until).map(|injected| injected.fault);
            account.tallies.entry(fault).or_default().lost += 1;
        });
        self.violation(ViolationKind::Lost, what, Some(history));
    }
}

/// Whether the server refused a reclaim because the open does not exist.
pub(super) fn is_gone(refusal: &SmbError) -> bool {
    refusal.status() == Some(NtStatus::OBJECT_NAME_NOT_FOUND)
}

impl Account {
    /// Returns the current round's fault, provided that this fault can have disconnected a given open. `node`
    /// is the node that last confirmed the open, and `held_until` is the time of that confirmation.
    pub(super) fn fault_at(&self, node: usize, held_until: Instant) -> Option<&InjectedFault> {
        self.injected.as_ref().filter(|injected| {
            // Normally, if the node confirmed an open after the fault, then the fault did not disconnect that
            // open. The following faults are exceptions, because the node keeps answering requests for a
            // while after they begin.
            let held_by_stalled_smbd = injected.fault == Fault::SlowStorage
                && self.stalled_smbd_ended.is_none_or(|ended| held_until <= ended);
            let lives = injected.fault.is_a_drain()
                || injected.fault.is_gray()
                || injected.fault == Fault::Move
                || held_by_stalled_smbd;
            injected.victims.contains(&node) && (lives || held_until <= injected.at)
        })
    }

    /// How often this promise was broken.
    pub(super) fn breached(&self, breach: ViolationKind) -> u64 {
        self.breaches.get(&breach).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::chaos::storage::{Storage, Unsynced};

    #[test]
    fn slow_storage_excuses_only_the_opens_of_the_stalled_smbd() {
        let began = Instant::now();
        let after = |seconds: u64| began + Duration::from_secs(seconds);
        let storage = Arc::new(Storage::new(DurabilityMode::Relaxed, false));
        let changes = Changes::new(&storage, true, Unsynced::default());
        let oracle = Oracle::new();
        let excuse = |confirmed: u64| oracle.excuse_for(&changes, (0, after(confirmed)), after(600));
        let stall = InjectedFault { fault: Fault::SlowStorage, at: began, victims: vec![0] };

        oracle.injected(stall.clone());
        assert_eq!(excuse(1), Some(Excuse::Dirty));

        oracle.count(|account| account.stalled_smbd_ended = Some(after(20)));
        assert_eq!(excuse(1), Some(Excuse::Dirty));
        assert_eq!(excuse(21), None);

        // The end of an earlier `smbd` does not limit the next stall.
        oracle.injected(stall);
        assert_eq!(excuse(21), Some(Excuse::Dirty));
    }
}
