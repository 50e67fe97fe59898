//! The failover history: the timeline after each death of an SMB service, and after each drain.
//!
//! Every node derives it from the committed log, so all nodes agree. Steps that only a surviving node sees,
//! such as placing orphans, are reported in log entries ([`Observation`]).
//!
//! The history is in memory and affects no decision. A restart loses it, except for the log entries that are
//! replayed.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::{Mutex, MutexGuard, PoisonError};

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use proto::pb::ops::v1::{FailoverCause as Cause, FailoverStep as Step, FailoverStepKind as StepKind};
use statedb::{
    CloseReason, Command, DurableFileId, Loss, Millis, NodeId, Observation, ObservationKind, Owner, Silence,
    Subject, Transition, TransitionKind,
};
use tokio::sync::Notify;
use tracing::{info, warn};

use crate::cluster::raft::AppliedEntry;
use crate::cluster::replica::Replica;
use crate::support::metrics::{Series, counters};

/// How many failovers are retained: enough for some months, if every node is updated weekly.
const FAILOVERS_MAX: usize = 128;

/// How many opens are retained per failover. In total they take a few megabytes.
const OPENS_MAX: usize = 256;

/// Two standstills of cluster time count as one outage if the gap between them is shorter than this, in ms.
/// Gaps occur because a leader without a quorum may go on appending entries.
const OUTAGE_GAP_MAX_MS: u64 = 3000;

/// The shortest standstill of cluster time that counts as an outage, in ms. A leader change takes less.
const OUTAGE_MIN_MS: u64 = 2000;

/// If an SMB service dies within this time after an outage, the outage counts as the cause. In ms.
const DIED_OF_OUTAGE_WITHIN_MS: u64 = 10_000;

/// The opens of a failover, counted by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpensOfDead {
    /// Waiting to be reclaimed.
    pub waiting: u64,
    /// Reclaimed by their clients.
    pub reclaimed: u64,
    /// Not reclaimed in time.
    pub expired: u64,
    /// Closed early: another client wanted the file, no node could place them, or an operator closed them.
    pub purged: u64,
    /// Closed because they were dirty, or because their reclaim was refused ([`CloseReason::is_refusal`]).
    pub refused: u64,
    /// Closed immediately, because they were not durable.
    pub not_durable: u64,
}

impl OpensOfDead {
    /// The counter for this kind of transition.
    fn of(&mut self, kind: &TransitionKind) -> &mut u64 {
        match kind {
            TransitionKind::Orphaned { .. }
            | TransitionKind::Disconnected { .. }
            | TransitionKind::Claimed => &mut self.waiting,
            TransitionKind::Closed { reason: Some(reason), .. } if reason.is_refusal() => &mut self.refused,
            TransitionKind::Reclaimed { .. } => &mut self.reclaimed,
            TransitionKind::Closed { loss: Loss::SmbService(_), .. } => &mut self.not_durable,
            TransitionKind::Closed { reason: Some(CloseReason::Expired), .. } => &mut self.expired,
            TransitionKind::Closed { .. } => &mut self.purged,
        }
    }

    fn all(&self) -> u64 {
        let Self { waiting, reclaimed, expired, purged, refused, not_durable } = self;
        waiting + reclaimed + expired + purged + refused + not_durable
    }
}

/// The outcome for one orphan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormerOrphan {
    /// Its id.
    pub open: DurableFileId,
    /// Its share, path, user and client.
    pub subject: Subject,
    /// When it was reclaimed or closed, as Unix time in ms.
    pub unix_ms: u64,
    /// Whether it was reclaimed or closed.
    pub end: OrphanEnd,
}

/// How an open stops being an orphan: it is closed or reclaimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OrphanEnd {
    /// It was closed.
    Closed(Option<CloseReason>),
    /// Its client has reclaimed it through this node.
    Reclaimed {
        /// The node.
        node: NodeId,
        /// The time that was left until the open's deadline.
        margin: Millis,
    },
}

impl OrphanEnd {
    /// The time that was left until the open's deadline at the reclaim. `None` if the open was closed.
    fn margin(&self) -> Option<Millis> {
        match self {
            Self::Closed(_) => None,
            Self::Reclaimed { margin, .. } => Some(*margin),
        }
    }
}

/// The record of one failover.
#[derive(Clone, Debug)]
pub struct Failover {
    /// Its id: the log index of the verdict or of the drain, which is the same on every node.
    pub id: u64,
    /// The SMB service that died or was drained.
    pub died: Owner,
    /// The cause.
    pub cause: Cause,
    /// The steps, in the order in which they were recorded.
    steps: Vec<Step>,
    /// Its opens, counted by outcome.
    pub opens: OpensOfDead,
    /// The former orphans: first the closed ones, then the reclaimed ones by ascending margin. At most
    /// [`OPENS_MAX`].
    former_orphans: BTreeMap<(Option<Millis>, DurableFileId), FormerOrphan>,
    /// The shortest time that a client had left when it reclaimed its open.
    pub smallest_margin: Option<Millis>,
    /// Whether this node has missed a part of the log, so that steps and opens may be missing.
    pub is_incomplete: bool,
}

impl Failover {
    /// The steps in time order.
    #[must_use]
    pub fn steps(&self) -> Vec<Step> {
        let mut steps = self.steps.clone();
        // Simultaneous steps are sorted by the number of their kind, except that these three kinds come
        // first.
        let is_first =
            |kind| matches!(kind, StepKind::Drained | StepKind::QuorumLost | StepKind::QuorumRestored);
        steps.sort_by_key(|step| (step.unix_ms, !is_first(step.kind()), step.kind));
        steps
    }

    /// The closed orphans, then the reclaimed ones with the smallest margin first. At most a few hundred.
    pub fn former_orphans(&self) -> impl Iterator<Item = &FormerOrphan> {
        self.former_orphans.values()
    }

    fn without_opens(&self) -> Self {
        Self { steps: self.steps.clone(), former_orphans: BTreeMap::new(), ..*self }
    }

    /// The time from the start of the failover to its last step of this kind. `None` if it has no such step.
    #[must_use]
    pub fn reached_after(&self, kind: StepKind) -> Option<Millis> {
        let began = self.steps.iter().map(|step| step.unix_ms).min()?;
        let reached = self.steps.iter().filter(|step| step.kind() == kind).map(|step| step.unix_ms).max()?;
        Some(Millis(reached - began))
    }

    /// Records a step with its running count of opens. Replaces an earlier step of the same kind and node.
    fn note(&mut self, kind: StepKind, unix_ms: u64, node: Option<NodeId>, opens: u64) {
        let step = Step { kind: kind.into(), unix_ms, node_id: node.map(|node| node.0), opens };
        match self.steps.iter_mut().find(|known| (known.kind(), known.node_id) == (kind, step.node_id)) {
            Some(known) => *known = step,
            None => self.steps.push(step),
        }
    }

    fn note_transition(&mut self, transition: &Transition, unix_ms: u64) {
        let kind = &transition.kind;
        *self.opens.of(kind) += 1;
        let end = match *kind {
            TransitionKind::Orphaned { .. }
            | TransitionKind::Disconnected { .. }
            | TransitionKind::Claimed
            | TransitionKind::Closed { loss: Loss::SmbService(_), reason: None } => {
                return self.note(StepKind::Orphaned, unix_ms, None, self.opens.all());
            }
            TransitionKind::Closed { loss: Loss::SmbService(_), reason } => {
                self.note(StepKind::Orphaned, unix_ms, None, self.opens.all());
                OrphanEnd::Closed(reason)
            }
            TransitionKind::Reclaimed { by, left } => {
                if self.opens.reclaimed == 1 {
                    self.note(StepKind::FirstReclaimed, unix_ms, Some(by.node), 1);
                }
                let last = (StepKind::LastReclaimed, Some(by.node.0));
                let before = self.steps.iter().find(|step| (step.kind(), step.node_id) == last);
                let through_node = before.map_or(0, |step| step.opens) + 1;
                self.note(StepKind::LastReclaimed, unix_ms, Some(by.node), through_node);
                self.smallest_margin = Some(self.smallest_margin.map_or(left, |margin| margin.min(left)));
                OrphanEnd::Reclaimed { node: by.node, margin: left }
            }
            TransitionKind::Closed { reason, .. } => {
                if reason == Some(CloseReason::Expired) {
                    self.note(StepKind::Expired, unix_ms, None, self.opens.expired);
                }
                OrphanEnd::Closed(reason)
            }
        };
        if !matches!(kind, TransitionKind::Closed { loss: Loss::SmbService(_), .. }) {
            self.opens.waiting = self.opens.waiting.saturating_sub(1);
        }
        let Transition { open, subject, .. } = transition;
        let former = FormerOrphan { open: *open, subject: subject.clone(), unix_ms, end };
        self.former_orphans.insert((end.margin(), *open), former);
        if self.former_orphans.len() > OPENS_MAX {
            self.former_orphans.pop_last();
        }
    }
}

/// Totals over all failovers since this process started.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct FailoverCounts {
    deaths: BTreeMap<Cause, u64>,
    /// Their opens by outcome. Waiting opens are not counted.
    opens: OpensOfDead,
}

/// The newest failovers.
#[derive(Debug, Default)]
pub struct FailoverHistory {
    kept: Mutex<Kept>,
    /// Wakes [`Self::report`] when there are observations of this node.
    has_observed: Notify,
}

#[derive(Debug, Default)]
struct Kept {
    /// By id, which is also the order in which they began.
    failovers: BTreeMap<u64, Failover>,
    /// The orphans of dead SMB services. A reclaimed or closed orphan stays in this map until the next
    /// failover, because its placement may be recorded after its reclaim.
    orphans: HashMap<DurableFileId, Orphan>,
    counts: FailoverCounts,
    /// What this node has done for the orphans of each failover, by the failover's id.
    here: BTreeMap<u64, Here>,
    /// Observations that are not in the log yet.
    unreported: Vec<(u64, ObservationKind)>,
    /// The newest standstill of cluster time, as Unix times in ms. `None` if a service has registered since.
    standstill: Option<Range<u64>>,
    /// The newest outage of the whole cluster.
    outage: Option<Outage>,
}

/// A period in which the cluster served no client. The SMB services that were fenced during the outage are
/// only declared down afterwards.
#[derive(Debug)]
struct Outage {
    /// As Unix times in ms.
    lasted: Range<u64>,
    /// The nodes whose SMB services have registered since it ended.
    registered: BTreeSet<NodeId>,
}

#[derive(Debug)]
struct Orphan {
    failover: u64,
    is_waiting: bool,
}

/// What this node has done for the orphans of one failover.
#[derive(Debug, Default)]
struct Here {
    placed: u64,
    reported: u64,
    has_admitted: bool,
}

impl FailoverHistory {
    /// Records applied entries, in order. `are_new` is false for entries that are replayed after a restart.
    pub fn apply(&self, entries: &[AppliedEntry], are_new: bool) {
        let is_relevant = |entry: &&AppliedEntry| {
            entry.lost_clients.is_some()
                || entry.standstill.is_some()
                || !entry.transitions.is_empty()
                || matches!(entry.command(), Command::Observe(_) | Command::RegisterNode { .. })
        };
        let mut entries = entries.iter().filter(is_relevant).peekable();
        if entries.peek().is_none() {
            return;
        }
        let mut kept = self.kept();
        for entry in entries {
            let unix_ms = entry.unix_ms;
            if let Some(standstill) = &entry.standstill {
                kept.note_standstill(standstill.clone());
            }
            if let Some(died) = entry.lost_clients {
                let (cause, silence) = match entry.command() {
                    Command::NodeDown { silence: Some(silence), .. } => (Cause::Silent, Some(*silence)),
                    Command::NodeDown { silence: None, .. } => (Cause::Ended, None),
                    Command::DrainNode { .. } => (Cause::Drained, None),
                    _ => (Cause::Replaced, None),
                };
                kept.begin(entry.log_id.index, died, unix_ms, cause, silence);
                *kept.counts.deaths.entry(cause).or_default() += u64::from(are_new);
            }
            for transition in &entry.transitions {
                kept.note_transition(transition, unix_ms, are_new);
            }
            match entry.command() {
                Command::Observe(observation) => kept.note_observation(observation, unix_ms),
                Command::RegisterNode { node, .. } => kept.note_registration(*node),
                _ => {}
            }
        }
    }

    /// Records that a snapshot replaced the state, which leaves a gap in the history.
    pub fn replaced(&self) {
        let mut kept = self.kept();
        kept.orphans.clear();
        for failover in kept.failovers.values_mut() {
            let knows_opens = failover.steps.iter().any(|step| step.kind() == StepKind::Orphaned);
            if failover.opens.waiting > 0 || !knows_opens {
                failover.opens.waiting = 0;
                failover.is_incomplete = true;
            }
        }
    }

    /// Records that this node has placed orphans.
    pub fn placed(&self, orphans: impl IntoIterator<Item = DurableFileId>) {
        let mut kept = self.kept();
        for orphan in orphans {
            // Orphans whose share has moved belong to no failover.
            if let Some(failover) = kept.orphans.get(&orphan).map(|orphan| orphan.failover) {
                kept.here.entry(failover).or_default().placed += 1;
            }
        }
    }

    /// Reports the placed orphans to the other nodes. Call it when no orphan is left to place.
    pub fn all_placed(&self) {
        let mut kept = self.kept();
        let Kept { here, unreported, .. } = &mut *kept;
        for (failover, here) in here.iter_mut().filter(|(_, here)| here.placed > here.reported) {
            here.reported = here.placed;
            unreported.push((*failover, ObservationKind::Placed { orphans: here.placed }));
            self.has_observed.notify_one();
        }
    }

    /// Records that this node has admitted a client.
    pub fn admitted(&self) {
        let mut kept = self.kept();
        let Kept { here, unreported, .. } = &mut *kept;
        for (failover, here) in here.iter_mut().filter(|(_, here)| !here.has_admitted) {
            here.has_admitted = true;
            unreported.push((*failover, ObservationKind::Admitted));
            self.has_observed.notify_one();
        }
    }

    /// Up to `limit` failovers, newest first. Omits their former orphans: copying thousands would block the
    /// state machine.
    #[must_use]
    pub fn list(&self, limit: usize) -> Vec<Failover> {
        self.kept().failovers.values().rev().take(limit).map(Failover::without_opens).collect()
    }

    /// The failover with this id, if it is retained.
    #[must_use]
    pub fn get(&self, id: u64) -> Option<Failover> {
        self.kept().failovers.get(&id).cloned()
    }

    /// Proposes this node's observations. Never returns.
    pub async fn report(&self, replica: &Replica) {
        loop {
            self.has_observed.notified().await;
            for (failover, kind) in self.take_unreported() {
                let observation = Observation { failover, node: replica.id(), kind };
                // The result is ignored: it is `None` only while this node shuts down.
                replica.propose_until_answered(Command::Observe(observation)).await;
            }
        }
    }

    pub(super) fn register_metrics(&self, registry: &mut Registry) {
        let FailoverCounts { deaths, opens } = self.kept().counts.clone();
        let causes = [
            ("silent", Cause::Silent),
            ("ended", Cause::Ended),
            ("replaced", Cause::Replaced),
            ("drained", Cause::Drained),
        ];
        registry.register(
            "failovers",
            "Failovers by cause: the node was unreachable, its SMB service ended or was replaced, or it was drained",
            counters("cause", causes.map(|(name, cause)| (name, deaths.get(&cause).copied().unwrap_or(0)))),
        );
        let results = [
            ("reclaimed", opens.reclaimed),
            ("expired", opens.expired),
            ("purged", opens.purged),
            ("refused", opens.refused),
            ("not_durable", opens.not_durable),
        ];
        registry.register(
            "failover_opens",
            "Opens in failovers by result. Refused ones were dirty, or their reclaim was refused",
            counters("result", results),
        );
        let phases = Series::<Gauge<f64, AtomicU64>>::default();
        let newest = self.list(1).pop();
        for (name, kind) in [
            ("declared-down", StepKind::DeclaredDown),
            ("orphaned", StepKind::Orphaned),
            ("placed", StepKind::Placed),
            ("admitted", StepKind::Admitted),
            ("first-reclaimed", StepKind::FirstReclaimed),
            ("last-reclaimed", StepKind::LastReclaimed),
        ] {
            if let Some(Millis(after)) = newest.as_ref().and_then(|newest| newest.reached_after(kind)) {
                phases.get_or_create(&[("phase", name.to_owned())]).set(after as f64 / 1000.0);
            }
        }
        let help = "The newest failover: the time from the last heartbeat, the loss of the quorum or the drain until each phase was complete";
        registry.register("last_failover_seconds", help, phases);
    }

    fn take_unreported(&self) -> Vec<(u64, ObservationKind)> {
        std::mem::take(&mut self.kept().unreported)
    }

    fn kept(&self) -> MutexGuard<'_, Kept> {
        // Poisoning is harmless: the history is only informational.
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Kept {
    fn note_standstill(&mut self, standstill: Range<u64>) {
        let is_continued =
            |before: &Range<u64>| standstill.start.saturating_sub(before.end) < OUTAGE_GAP_MAX_MS;
        let start =
            self.standstill.take().filter(is_continued).map_or(standstill.start, |before| before.start);
        self.standstill = Some(start..standstill.end);
        if standstill.end.saturating_sub(start) >= OUTAGE_MIN_MS {
            self.outage = Some(Outage { lasted: start..standstill.end, registered: BTreeSet::new() });
        }
    }

    /// Notes that the SMB service of a node serves from now on.
    fn note_registration(&mut self, node: NodeId) {
        self.standstill = None;
        if let Some(outage) = &mut self.outage {
            outage.registered.insert(node);
        }
    }

    /// The outage that caused the death of a node's SMB service, if any. The service was last alive at
    /// `alive_at`.
    fn outage_before(&self, node: NodeId, alive_at: u64) -> Option<Range<u64>> {
        let Outage { lasted, registered } = self.outage.as_ref()?;
        let is_cause =
            alive_at.saturating_sub(lasted.end) < DIED_OF_OUTAGE_WITHIN_MS && !registered.contains(&node);
        is_cause.then(|| lasted.clone())
    }

    fn begin(&mut self, id: u64, died: Owner, unix_ms: u64, cause: Cause, silence: Option<Silence>) {
        self.orphans.retain(|_, orphan| orphan.is_waiting);
        let opens = OpensOfDead::default();
        let mut failover = Failover {
            id,
            died,
            cause,
            steps: Vec::new(),
            opens,
            former_orphans: BTreeMap::new(),
            smallest_margin: None,
            is_incomplete: false,
        };
        if let Some(Silence { lasted, leader, led_for }) = silence {
            failover.note(StepKind::LastHeartbeat, unix_ms.saturating_sub(lasted.0), None, 0);
            if led_for < lasted {
                failover.note(StepKind::NewLeader, unix_ms.saturating_sub(led_for.0), Some(leader), 0);
            }
        }
        let alive_at = unix_ms.saturating_sub(silence.map_or(0, |silence| silence.lasted.0));
        if let Some(outage) = self.outage_before(died.node, alive_at).filter(|_| cause != Cause::Drained) {
            failover.note(StepKind::QuorumLost, outage.start, None, 0);
            failover.note(StepKind::QuorumRestored, outage.end, None, 0);
        }
        let beginning = if cause == Cause::Drained { StepKind::Drained } else { StepKind::DeclaredDown };
        failover.note(beginning, unix_ms, None, 0);
        self.failovers.insert(id, failover);
        if self.failovers.len() > FAILOVERS_MAX
            && let Some((dropped, _)) = self.failovers.pop_first()
        {
            self.here.remove(&dropped);
        }
    }

    fn note_transition(&mut self, transition: &Transition, unix_ms: u64, is_new: bool) {
        let Transition { open, kind, .. } = transition;
        let (id, was_waiting) = match kind {
            TransitionKind::Orphaned { from }
            | TransitionKind::Disconnected { from }
            | TransitionKind::Closed { loss: Loss::SmbService(from), .. } => {
                let mut newest_first = self.failovers.values().rev();
                (newest_first.find(|failover| failover.died == *from).map(|failover| failover.id), false)
            }
            // The open waits until its reclaim is granted.
            TransitionKind::Claimed => return,
            TransitionKind::Reclaimed { .. } | TransitionKind::Closed { .. } => {
                let orphan = self.orphans.get_mut(open).filter(|orphan| orphan.is_waiting);
                let id = orphan.map(|orphan| {
                    orphan.is_waiting = false;
                    orphan.failover
                });
                (id, true)
            }
        };
        let Some(failover) = id.and_then(|id| self.failovers.get_mut(&id)) else { return };
        failover.note_transition(transition, unix_ms);
        if let TransitionKind::Orphaned { .. } | TransitionKind::Disconnected { .. } = kind {
            let orphan = Orphan { failover: failover.id, is_waiting: true };
            // A drained node can die before its open has moved. The open then counts for the death, not the
            // drain.
            if let Some(before) = self.orphans.insert(*open, orphan).filter(|before| before.is_waiting)
                && let Some(failover) = self.failovers.get_mut(&before.failover)
            {
                failover.opens.waiting = failover.opens.waiting.saturating_sub(1);
            }
            return;
        }
        if is_new {
            *self.counts.opens.of(kind) += 1;
            if let TransitionKind::Closed { reason: Some(CloseReason::Dirty), .. } = kind {
                let Subject { share, path, .. } = &transition.subject;
                warn!(durable_file_id = %open, %share, %path, reason = %"dirty", "handle lost with unsynced changes");
            }
        }
        if is_new && was_waiting && failover.opens.waiting == 0 {
            info!(
                failover = failover.id, node_id = %failover.died.node, opens = ?failover.opens,
                smallest_margin = ?failover.smallest_margin,
                "failover complete; all opens are reclaimed or closed"
            );
        }
    }

    fn note_observation(&mut self, Observation { failover, node, kind }: &Observation, unix_ms: u64) {
        let Some(failover) = self.failovers.get_mut(failover) else { return };
        match kind {
            ObservationKind::Placed { orphans } => {
                failover.note(StepKind::Placed, unix_ms, Some(*node), *orphans)
            }
            ObservationKind::Admitted => failover.note(StepKind::Admitted, unix_ms, Some(*node), 0),
        }
    }
}

#[cfg(test)]
mod tests {
    use statedb::{Incarnation, fixtures};

    use super::*;

    const DEAD: Owner = Owner { node: NodeId(1), incarnation: Incarnation(4) };
    const SURVIVOR: Owner = Owner { node: NodeId(2), incarnation: Incarnation(1) };

    /// Records a transition at a given time.
    fn note(history: &FailoverHistory, open: u64, unix_ms: u64, kind: TransitionKind) {
        let subject = Subject::from(&fixtures::description(open));
        let transition = Transition { open: DurableFileId(open), kind, subject };
        history.kept().note_transition(&transition, unix_ms, true);
    }

    fn reclaimed(left: u64) -> TransitionKind {
        TransitionKind::Reclaimed { by: SURVIVOR, left: Millis(left) }
    }

    fn closed(reason: Option<CloseReason>, loss: Loss) -> TransitionKind {
        TransitionKind::Closed { reason, loss }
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
            let mut kept = Kept::default();
            // A new cluster has no service until the first one registers.
            kept.note_standstill(0..900);
            kept.note_registration(DEAD.node);
            standstills.iter().for_each(|(from, to)| kept.note_standstill(*from..*to));
            if has_registered {
                kept.note_registration(DEAD.node);
            }
            kept.begin(7, DEAD, died_at, Cause::Ended, None);
            assert_eq!(
                kept.failovers[&7].reached_after(StepKind::DeclaredDown),
                Some(Millis(lasts)),
                "{what}"
            );
        }
    }

    #[test]
    fn a_failover_is_known_from_the_last_sign_of_life_to_the_last_handle() {
        let history = FailoverHistory::default();
        let silence = Silence { lasted: Millis(600), leader: NodeId(2), led_for: Millis(300) };
        history.kept().begin(7, DEAD, 10_000, Cause::Silent, Some(silence));
        (1..=3).for_each(|open| note(&history, open, 10_005, TransitionKind::Orphaned { from: DEAD }));
        note(&history, 4, 10_006, closed(None, Loss::SmbService(DEAD)));

        // The first client reclaims before this node has recorded the placement of its orphan.
        note(&history, 1, 11_000, reclaimed(59_000));
        history.placed([1, 2, 3, 99].map(DurableFileId));
        history.all_placed();
        history.all_placed();
        history.admitted();
        history.admitted();
        let unreported = history.take_unreported();
        assert_eq!(unreported, [(7, ObservationKind::Placed { orphans: 3 }), (7, ObservationKind::Admitted)]);
        for (failover, kind) in unreported {
            let observation = Observation { failover, node: SURVIVOR.node, kind };
            history.kept().note_observation(&observation, 10_900);
        }
        note(&history, 2, 13_000, reclaimed(57_000));
        // These were never orphans of this failover, or not any more.
        note(&history, 99, 13_500, reclaimed(1));
        note(&history, 1, 13_500, closed(None, Loss::Nothing));

        let failover = history.get(7).expect("it is kept");
        let steps: Vec<_> = failover
            .steps()
            .iter()
            .map(|step| (step.unix_ms, step.kind(), step.node_id, step.opens))
            .collect();
        assert_eq!(
            steps,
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
        let opens = OpensOfDead { waiting: 1, reclaimed: 2, not_durable: 1, ..OpensOfDead::default() };
        assert_eq!((failover.opens, failover.smallest_margin), (opens, Some(Millis(57_000))));
        assert_eq!(failover.reached_after(StepKind::LastReclaimed), Some(Millis(3_600)));
        assert_eq!(failover.reached_after(StepKind::Expired), None);

        note(&history, 3, 70_000, closed(Some(CloseReason::Expired), Loss::Client));
        let failover = history.get(7).expect("it is kept");
        let ends: Vec<_> = failover.former_orphans().map(|former| (former.open.0, former.end)).collect();
        let back = |margin| OrphanEnd::Reclaimed { node: SURVIVOR.node, margin: Millis(margin) };
        let lost = OrphanEnd::Closed(Some(CloseReason::Expired));
        assert_eq!(ends, [(3, lost), (2, back(57_000)), (1, back(59_000))]);
    }

    #[test]
    fn an_open_of_a_drained_node_that_dies_belongs_to_the_death() {
        let history = FailoverHistory::default();
        let waiting = |id| history.get(id).map(|failover| failover.opens.waiting);
        history.kept().begin(7, DEAD, 10_000, Cause::Drained, None);
        (1..=2).for_each(|open| note(&history, open, 10_005, TransitionKind::Disconnected { from: DEAD }));
        note(&history, 1, 10_100, reclaimed(59_900));
        assert_eq!(waiting(7), Some(1));
        history.kept().begin(9, DEAD, 10_200, Cause::Ended, None);
        note(&history, 2, 10_200, TransitionKind::Orphaned { from: DEAD });
        assert_eq!((waiting(7), waiting(9)), (Some(0), Some(1)));
        let drain = history.get(7).expect("it is kept");
        assert_eq!(drain.reached_after(StepKind::Drained), Some(Millis(0)));
        assert_eq!((drain.opens.reclaimed, drain.opens.expired), (1, 0));
    }

    #[test]
    fn a_snapshot_leaves_a_gap() {
        let history = FailoverHistory::default();
        history.kept().begin(7, DEAD, 10_000, Cause::Ended, None);
        note(&history, 1, 10_005, TransitionKind::Orphaned { from: DEAD });
        history.replaced();
        let failover = history.get(7).expect("it is kept");
        assert!(failover.is_incomplete && failover.opens.waiting == 0);
    }

    #[test]
    fn the_oldest_failovers_are_forgotten() {
        let history = FailoverHistory::default();
        let all = FAILOVERS_MAX as u64 + 3;
        (0..all).for_each(|id| history.kept().begin(id, DEAD, id, Cause::Ended, None));
        let ids: Vec<_> = history.list(usize::MAX).iter().map(|failover| failover.id).collect();
        assert!(ids.into_iter().eq((3..all).rev()), "the newest come first");
    }
}
