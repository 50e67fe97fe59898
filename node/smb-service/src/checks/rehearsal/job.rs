//! One share or handle that is rehearsed, and its last result.

use std::time::Instant;

use shim_protocol::{Rehearsal, Rehearsed};

/// How an attempt has ended.
pub(super) enum Attempt {
    Answered(Rehearsed),
    Died,
    /// The `smbd` process has not answered. `is_excused` means that the cause may lie elsewhere, so the hang
    /// does not count as a fault of this node.
    Hangs {
        is_excused: bool,
    },
}

impl Attempt {
    /// Returns a message that tells the operator what failed and what to check, or `None` after a success.
    pub(super) fn failure(&self) -> Option<String> {
        match self {
            Self::Answered(result) if result.failure.is_empty() => None,
            Self::Answered(result) => Some(String::from_utf8_lossy(&result.failure).into_owned()),
            Self::Died => Some("the process of smbd has died: see its log".to_owned()),
            Self::Hangs { .. } => Some("the storage does not answer: check it, and its network".to_owned()),
        }
    }
}

/// The urgency of a job, which determines how soon the job runs. The limit on the CPU time of rehearsals
/// applies only to `Routine` jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Urgency {
    /// The job has failed once. The cause may be a race with a client, so only a second failure is reported.
    FailedOnce,
    /// The job is new, or a change has invalidated its last result.
    Untried,
    /// The job waits for its turn.
    Routine,
}

pub(super) struct Job {
    pub(super) rehearsal: Rehearsal,
    pub(super) urgency: Urgency,
    /// The outcome of the last attempt. A new failure other than a hang is stored only after a second attempt
    /// has confirmed it. The value is kept while a retry is pending, so that a known failure stays visible.
    pub(super) last: Option<Attempt>,
    /// The start time of the last attempt or, if that attempt hangs, the last time that the hang was
    /// observed. Before the first attempt, this is the time at which the job was created.
    pub(super) tried_at: Instant,
}

impl Job {
    pub(super) fn new(rehearsal: Rehearsal, urgency: Urgency) -> Self {
        Self { rehearsal, urgency, last: None, tried_at: Instant::now() }
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.last.as_ref()?.failure()
    }

    pub(super) fn answer(&self) -> Option<&Rehearsed> {
        match &self.last {
            Some(Attempt::Answered(result)) => Some(result),
            _ => None,
        }
    }

    pub(super) fn hangs(&self) -> bool {
        matches!(self.last, Some(Attempt::Hangs { .. }))
    }

    pub(super) fn is_urgent(&self) -> bool {
        self.urgency != Urgency::Routine
    }

    pub(super) fn try_again(&mut self) {
        self.urgency = self.urgency.min(Urgency::Untried);
    }

    pub(super) fn note(&mut self, tried_at: Instant, attempt: Attempt) {
        let has_failed_before = self.urgency == Urgency::FailedOnce || self.failure().is_some();
        if attempt.failure().is_some() && !has_failed_before && !matches!(attempt, Attempt::Hangs { .. }) {
            self.urgency = Urgency::FailedOnce;
            return;
        }
        self.urgency = Urgency::Routine;
        self.tried_at = tried_at;
        self.last = Some(attempt);
    }

    /// Records that the attempt is still hanging. If `may_wait` is true, the hang is excused, which means
    /// that it does not count as a fault of this node. However, a hang is never excused if the job already
    /// has a failure that counts as a fault.
    pub(super) fn note_hang(&mut self, may_wait: bool) {
        let has_counted =
            self.failure().is_some() && !matches!(self.last, Some(Attempt::Hangs { is_excused: true }));
        self.note(Instant::now(), Attempt::Hangs { is_excused: may_wait && !has_counted });
    }
}
