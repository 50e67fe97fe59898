//! The replicated history: failovers, lost opens, and the activity of the last hour.
//!
//! Like the replicated state, the history is a pure function of the log. It is written to disk in the same
//! batch as the state, and is part of every snapshot. So it survives restarts, and is the same on all nodes.
//! Unlike the state, the history affects no decision, so a difference between the histories of two nodes must
//! never stop a node. For that reason the state digest does not cover the history.
//!
//! The size of the history is bounded. Names are truncated, so that the record of one open takes less than 1
//! KiB. The history keeps at most 128 failovers with 256 opens each, plus 4096 lost opens, so these records
//! take less than 36 MiB. In addition, it stores two numbers for each open that is waiting to be reclaimed by
//! its client.

mod failover;
mod rows;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use health::drill::opens_of;
use proto::pb::ops::v1::{
    Failover, FailoverCause as Cause, FailoverOpen, FailoverStepKind as StepKind, Sample,
};
use proto::pb::storage::v1::history_record::Row;
use proto::pb::storage::v1::{HistoryPosition, HistoryRecord, Period, WaitingOpens};
use statedb::{
    Command, DurableFileId, Event, EventKind, Job, JobStep, Loss, NodeId, NodeState, Observation,
    ObservationKind, Owner, Request, ShareName, Silence, State, StorageState, Transition, TransitionKind,
};

pub use self::failover::{OpenResult, unclaimed_in};
use self::failover::{described, is_complete, is_disconnecting, note_step, note_transition, summary};
use self::rows::Rows;

/// How many failovers are retained: enough for some months, if every node is updated weekly.
const FAILOVERS_MAX: usize = 128;

/// The maximum length of the list of lost opens. Each failover also keeps its own list of opens, which does
/// not count towards this limit.
const LOST_MAX: usize = 4096;

/// The number of rows in `waiting`, a hash table of the opens that wait to be reclaimed. An open's row is its
/// id modulo this number. The number is large because rows are copied on write: even with a million opens, a
/// row takes only a few KiB. It is prime, so that evenly spaced ids are spread over all rows.
const WAITING_ROWS: u64 = 4093;

/// The period that one activity sample covers.
pub const SAMPLE_MS: u64 = 30_000;

/// How many samples are retained. Together they cover one hour.
const SAMPLES: u64 = 120;

/// The shortest standstill of cluster time that is recorded, in milliseconds. Standstills reveal outages,
/// because cluster time stops when nothing commits. A standstill is measured between two log entries, as the
/// elapsed wall-clock time minus the elapsed cluster time. A smaller difference may just be clock skew
/// between two leaders.
const STANDSTILL_MIN_MS: u64 = 500;

/// Two standstills of cluster time count as one outage if they are less than this many milliseconds apart.
/// One outage can appear as several standstills, because a leader without a quorum may go on appending
/// entries.
const OUTAGE_GAP_MAX_MS: u64 = 3000;

/// The shortest standstill of cluster time that counts as an outage, in ms. A leader change takes less.
const OUTAGE_MIN_MS: u64 = 2000;

/// If an SMB service dies within this many milliseconds after an outage, its death is attributed to the
/// outage.
const DIED_OF_OUTAGE_WITHIN_MS: u64 = 10_000;

/// The history as of one log entry. A clone is cheap: it shares all rows until they change.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReplicatedHistory {
    position: HistoryPosition,
    /// The failovers by id. Ids ascend in the order in which the failovers began.
    failovers: Rows<Failover>,
    waiting: Rows<WaitingOpens>,
    lost: Rows<FailoverOpen>,
    samples: Rows<Sample>,
}

/// A command that the state has just applied.
pub(crate) struct Input<'a> {
    pub(crate) index: u64,
    /// The leader's time of day when it proposed the command.
    pub(crate) unix_ms: u64,
    pub(crate) command: &'a Command,
    /// The SMB service that the command has declared down or drained.
    pub(crate) lost_clients: Option<Owner>,
    pub(crate) events: &'a [Event],
    pub(crate) transitions: &'a [Transition],
}

/// The effect of a command on the failovers. Each node reports it in its metrics and log messages.
#[derive(Clone, Debug)]
pub enum FailoverProgress {
    /// A failover has begun.
    Began(Cause),
    /// An open was reclaimed or closed. The `usize` is the index of the corresponding transition in
    /// `Input::transitions`.
    Resolved(usize, OpenResult),
    /// A client has tried to reclaim an open that was closed during a failover.
    Lost,
    /// All opens of this failover are reclaimed or closed.
    Completed(Box<Failover>),
}

/// If `command` reports a client's attempt to reclaim an open, returns the id of that open.
fn asked_for(command: &Command) -> Option<DurableFileId> {
    match command {
        Command::FromSmbServer { request: Request::Claim(reclaim), .. } => Some(reclaim.durable_file_id),
        Command::FromSmbServer {
            request: Request::RefuseClaim { open, .. } | Request::NoteLateReclaim(open),
            ..
        } => Some(*open),
        _ => None,
    }
}

/// Queries.
impl ReplicatedHistory {
    /// The failovers without their opens, newest first.
    pub fn failovers(&self) -> impl Iterator<Item = Failover> {
        self.failovers.values().rev().map(summary)
    }

    /// The failover with this id and its opens, if it is retained.
    #[must_use]
    pub fn failover(&self, id: u64) -> Option<Failover> {
        self.failovers.get(id).map(|failover| Failover { opens: failover.opens.clone(), ..summary(failover) })
    }

    /// If an open is waiting for its client, returns the id of the failover that disconnected it.
    #[must_use]
    pub fn failover_of(&self, open: DurableFileId) -> Option<u64> {
        self.waiting.get(open.0 % WAITING_ROWS)?.failovers.get(&open.0).copied()
    }

    /// Returns the most recent history record which says that the cluster closed `open`, or `None` if no such
    /// record is retained.
    #[must_use]
    pub fn loss_of(&self, open: DurableFileId) -> Option<&FailoverOpen> {
        let in_failovers = self.failovers.values().rev().flat_map(|failover| &failover.opens);
        let mut all = self.lost.values().rev().chain(in_failovers);
        all.find(|known| known.durable_file_id == open.0 && known.node_id.is_none())
    }

    /// Whether the cluster has closed `open`, and no client has tried to reclaim it since.
    #[must_use]
    pub fn is_unclaimed(&self, open: DurableFileId) -> bool {
        self.row_of_unclaimed(open).is_some()
    }

    /// Whether a failover has disconnected `open`, and no client has tried to reclaim it yet.
    #[must_use]
    pub fn awaits_claim(&self, open: DurableFileId) -> bool {
        self.failover_of(open).is_some() && !self.was_claimed(open)
    }

    fn row_of_unclaimed(&self, open: DurableFileId) -> Option<u64> {
        let mut rows = self.lost.keys().rev().zip(self.lost.values().rev());
        let (row, closed) = rows.find(|(_, closed)| closed.durable_file_id == open.0)?;
        (!closed.is_lost).then_some(row)
    }

    /// Returns the activity samples for the hour leading up to the last applied command, oldest first.
    #[must_use]
    pub fn samples(&self) -> Vec<Sample> {
        let hour = self.position.unix_ms.saturating_sub(SAMPLES * SAMPLE_MS)..=self.position.unix_ms;
        let mut samples: Vec<_> =
            self.samples.values().filter(|sample| hour.contains(&sample.unix_ms)).copied().collect();
        samples.sort_by_key(|sample| sample.unix_ms);
        samples
    }
}

/// Conversion to and from stored rows.
impl ReplicatedHistory {
    /// All rows, with their keys on disk.
    pub(crate) fn records(&self) -> impl Iterator<Item = (Vec<u8>, HistoryRecord)> + use<> {
        // The order of the tables is part of the disk format.
        let tables = [
            vec![(0, Row::Position(self.position.clone()))],
            self.failovers.copied(Row::Failover),
            self.waiting.copied(Row::Waiting),
            self.lost.copied(Row::Lost),
            self.samples.copied(Row::Sample),
        ];
        (0_u8..).zip(tables).flat_map(|(table, rows)| {
            rows.into_iter().map(move |(key, row)| {
                ([&[table][..], &key.to_be_bytes()].concat(), HistoryRecord { key, row: Some(row) })
            })
        })
    }

    /// Adds a row from the disk or from a snapshot.
    pub(crate) fn restore(&mut self, HistoryRecord { key, row }: HistoryRecord) {
        match row {
            Some(Row::Position(position)) => self.position = position,
            Some(Row::Failover(failover)) => *self.failovers.entry(key) = Failover { id: key, ..failover },
            Some(Row::Waiting(waiting)) => *self.waiting.entry(key) = waiting,
            Some(Row::Lost(lost)) => *self.lost.entry(key) = lost,
            Some(Row::Sample(sample)) => *self.samples.entry(key) = sample,
            // Skip a row of an unknown kind, which a newer release must have written.
            None => {}
        }
    }
}

/// Updates for each applied command.
impl ReplicatedHistory {
    /// Records a command. `state` is the state after it.
    pub(crate) fn apply(&mut self, input: &Input<'_>, state: &State) -> Vec<FailoverProgress> {
        let mut progress = Vec::new();
        self.note_time(input.unix_ms, state.now().0);
        self.position.clients_wait = state.clients_wait();
        // Do not record this `NodeDown` as another failover if it is the planned result of a drain. When a
        // drained node leaves Samba's clustered databases, its `smbd` is expected to exit, and that exit
        // causes a `NodeDown`.
        let is_planned = matches!(input.command, Command::NodeDown { node, silence: None, .. } if state.is_drained_from_databases(*node));
        let lost_clients = input.lost_clients.filter(|_| !is_planned);
        if let Some(died) = lost_clients {
            let (cause, silence) = match input.command {
                Command::NodeDown { silence: Some(silence), .. } => (Cause::Silent, Some(*silence)),
                Command::NodeDown { silence: None, .. } => (Cause::Ended, None),
                Command::DrainNode { .. } | Command::StopNode { .. } => (Cause::Drained, None),
                Command::Remediate(_) => (Cause::Unhealthy, None),
                _ => (Cause::Replaced, None),
            };
            self.begin(input.index, died, cause, silence);
            progress.push(FailoverProgress::Began(cause));
        }
        self.note_service(lost_clients.map(|_| input.index), state.has_service());
        self.note_sample(input.command, state);
        for event in input.events {
            if let EventKind::ShareMove { share, job } = &event.kind {
                progress.extend(self.note_move(share, job));
            }
        }
        progress.extend(self.note_opens(input, state));
        match input.command {
            Command::Observe(observation) => self.note_observation(observation),
            Command::ChangeStorage { node, .. } => self.note_storage(*node, input.index, state),
            Command::RegisterNode { node, .. } => self.note_registration(*node),
            _ => {}
        }
        progress
    }

    /// Records that the move of a share has begun a step.
    fn note_move(&mut self, share: &ShareName, job: &Job) -> Option<FailoverProgress> {
        let is_new = self.failovers.get(job.id).is_none();
        if is_new {
            self.add(Failover { id: job.id, cause: Cause::Moved.into(), ..<_>::default() });
        }
        let failover = self.failovers.get_mut(job.id)?;
        (failover.share, failover.job) = (share.to_string(), Some(job.into()));
        failover.died = job.order.from.map(Into::into);
        let kind = match job.step {
            JobStep::Prepare => StepKind::Prepare,
            JobStep::Disconnect => StepKind::Disconnect,
            JobStep::Sync => StepKind::Sync,
            JobStep::Release => StepKind::Release,
            JobStep::TakeOver => StepKind::TakeOver,
            JobStep::Ended => StepKind::MoveEnded,
        };
        note_step(failover, kind, self.position.unix_ms, job.actor().map(|actor| actor.node), 0);
        is_new.then_some(FailoverProgress::Began(Cause::Moved))
    }

    /// Records what a command has done to opens, and reports the failovers that are now complete.
    fn note_opens(&mut self, input: &Input<'_>, state: &State) -> Vec<FailoverProgress> {
        let mut progress = Vec::new();
        let drained = match input.command {
            Command::FromSmbServer { origin, request: Request::Disconnect(_) } => {
                Some(origin.owner).filter(|owner| state.is_drained(owner.node))
            }
            _ => None,
        };
        let mut advanced = BTreeSet::new();
        for (index, transition) in input.transitions.iter().enumerate() {
            let was_claimed = self.was_claimed(transition.open);
            let resolved = self.note_in_failover(transition, drained);
            self.note_close(transition, resolved.map(|(id, _)| id));
            // A refused reclaim can leave the open in place for the client to retry, so the refusal alone
            // does not count as a loss. Count the loss here, if the cluster closes an open that a client has
            // tried to reclaim.
            if was_claimed && matches!(transition.kind, TransitionKind::Closed { reason: Some(_), .. }) {
                progress.extend(self.note_loss(transition.open));
            }
            if let Some((id, result)) = resolved {
                progress.push(FailoverProgress::Resolved(index, result));
                advanced.insert(id);
            }
        }
        match asked_for(input.command) {
            Some(open) if state.open(open).is_none() => progress.extend(self.note_loss(open)),
            Some(open) => self.note_claim(open),
            None => {}
        }
        let advanced = advanced.into_iter().filter_map(|id| self.failovers.get(id));
        let completed = advanced.filter(|failover| is_complete(failover, state));
        progress.extend(completed.map(|failover| FailoverProgress::Completed(Box::new(summary(failover)))));
        progress
    }

    fn note_time(&mut self, unix_ms: u64, now_ms: u64) {
        let position = &mut self.position;
        let before_ms = position.unix_ms;
        let counted = now_ms.saturating_sub(position.now_ms);
        position.unix_ms = unix_ms;
        position.now_ms = now_ms;
        // While clients wait, for example for a storage fence, the leader stops cluster time on purpose. Even
        // the normal gap between two periodic test entries (canaries) then looks like a standstill. Raise the
        // threshold, so that these gaps are not mistaken for an outage.
        let shortest = if position.clients_wait { OUTAGE_MIN_MS } else { STANDSTILL_MIN_MS };
        if before_ms == 0 || unix_ms.saturating_sub(before_ms).saturating_sub(counted) < shortest {
            return;
        }
        let is_continued = |earlier: &Period| before_ms.saturating_sub(earlier.end_ms) < OUTAGE_GAP_MAX_MS;
        let start_ms = position.standstill.filter(is_continued).map_or(before_ms, |earlier| earlier.start_ms);
        position.standstill = Some(Period { start_ms, end_ms: unix_ms });
        if unix_ms.saturating_sub(start_ms) >= OUTAGE_MIN_MS {
            position.outage = position.standstill;
            position.registered.clear();
        }
    }

    fn note_registration(&mut self, node: NodeId) {
        let position = &mut self.position;
        position.standstill = None;
        if position.outage.is_some() && !position.registered.contains(&node.0) {
            position.registered.push(node.0);
        }
    }

    /// Adds a step to a failover when the cluster loses its last SMB service, and another step when it has a
    /// service again. If the current command has started a failover, `began` is the id of that failover.
    fn note_service(&mut self, began: Option<u64>, has_service: bool) {
        let since = &mut self.position.without_service_since;
        let (id, kind) = match (has_service, *since, began) {
            (true, Some(id), _) => (id, StepKind::ServiceRestored),
            (false, None, Some(id)) => (id, StepKind::NoService),
            _ => return,
        };
        *since = (!has_service).then_some(id);
        if let Some(failover) = self.failovers.get_mut(id) {
            note_step(failover, kind, self.position.unix_ms, None, 0);
        }
    }

    fn begin(&mut self, id: u64, died: Owner, cause: Cause, silence: Option<Silence>) {
        let unix_ms = self.position.unix_ms;
        let mut failover = Failover { id, died: Some(died.into()), cause: cause.into(), ..<_>::default() };
        let mut note = |kind, unix_ms, node| note_step(&mut failover, kind, unix_ms, node, 0);
        let alive_at = unix_ms.saturating_sub(silence.map_or(0, |silence| silence.lasted.0));
        if let Some(Silence { lasted, leader, led_for }) = silence {
            note(StepKind::LastHeartbeat, alive_at, None);
            if led_for < lasted {
                note(StepKind::NewLeader, unix_ms.saturating_sub(led_for.0), Some(leader));
            }
        }
        // If the SMB service died during or just after a loss of quorum, record that outage as part of this
        // failover. A service that self-fences for lack of a quorum cannot be declared down until the quorum
        // is back.
        if let Some(outage) = self.position.outage
            && !failover::is_drain(cause)
            && alive_at.saturating_sub(outage.end_ms) < DIED_OF_OUTAGE_WITHIN_MS
            && !self.position.registered.contains(&died.node.0)
        {
            note(StepKind::QuorumLost, outage.start_ms, None);
            note(StepKind::QuorumRestored, outage.end_ms, None);
        }
        let first = if failover::is_drain(cause) { StepKind::Drained } else { StepKind::DeclaredDown };
        note(first, unix_ms, None);
        self.add(failover);
    }

    fn add(&mut self, failover: Failover) {
        let id = failover.id;
        *self.failovers.entry(id) = failover;
        while self.failovers.keys().len() > FAILOVERS_MAX {
            // An `smbd` in a restart loop causes many failovers without opens, and these must not displace
            // the failovers that have affected clients. So if failovers without opens fill more than half of
            // the list, evict the oldest of them. Otherwise evict the oldest failover of all.
            let without_opens = self.failovers.values().rev().filter(|failover| opens_of(failover) == 0);
            let oldest = without_opens.skip(FAILOVERS_MAX / 2).last().or(self.failovers.values().next());
            let Some(id) = oldest.map(|oldest| oldest.id) else { break };
            self.failovers.remove(id);
        }
    }

    /// Records `transition`, a state change of one open, in the failover that affects this open. Returns the
    /// id of that failover and the outcome for the open. Returns `None` if no failover affects the open, or
    /// if the open is still waiting for its client. `drained` is set if a drained SMB service has
    /// disconnected the open, and identifies that service.
    fn note_in_failover(
        &mut self,
        transition: &Transition,
        drained: Option<Owner>,
    ) -> Option<(u64, OpenResult)> {
        let from = match transition.kind {
            TransitionKind::Orphaned { from }
            | TransitionKind::Disconnected { from }
            | TransitionKind::Closed { loss: Loss::SmbService(from) | Loss::Drain(from), .. } => {
                Some(from.into())
            }
            TransitionKind::Closed { loss: Loss::Nothing, reason: Some(_) } => drained.map(Into::into),
            // A claimed open still counts as waiting until its reclaim is granted.
            TransitionKind::Claimed => {
                self.note_claim(transition.open);
                return None;
            }
            TransitionKind::ClaimedAhead => return None,
            TransitionKind::Reclaimed { .. } | TransitionKind::Closed { .. } => None,
        };
        // Remove the open from the failover in which it has been waiting. This transition may be recorded in
        // a different failover. That happens if a drained node dies before the open is reclaimed: the open
        // then moves from the failover for the drain to the failover for the node's death.
        let waited_in = self.end_wait(transition.open);
        let id = match from {
            Some(_) => {
                let is_cause = |failover: &&Failover| match &failover.job {
                    Some(job) => failover.share == transition.subject.share.as_str() && is_disconnecting(job),
                    None => true,
                };
                self.failovers.values().rev().filter(is_cause).find(|failover| failover.died == from)?.id
            }
            None => waited_in?,
        };
        let failover = self.failovers.get_mut(id)?;
        let Some(result) = note_transition(failover, transition, self.position.unix_ms) else {
            self.waiting.entry(transition.open.0 % WAITING_ROWS).failovers.insert(transition.open.0, id);
            return None;
        };
        Some((id, result))
    }

    fn note_claim(&mut self, open: DurableFileId) {
        if self.awaits_claim(open) {
            self.waiting.entry(open.0 % WAITING_ROWS).claimed.push(open.0);
        }
    }

    /// Whether a client has tried to reclaim `open`, and the open is still listed as waiting in a failover.
    fn was_claimed(&self, open: DurableFileId) -> bool {
        self.waiting.get(open.0 % WAITING_ROWS).is_some_and(|row| row.claimed.contains(&open.0))
    }

    /// Removes an open from the waiting opens. Returns the id of the failover in which it was waiting, if
    /// any.
    fn end_wait(&mut self, open: DurableFileId) -> Option<u64> {
        let id = self.failover_of(open)?;
        let row = self.waiting.entry(open.0 % WAITING_ROWS);
        row.failovers.remove(&open.0);
        row.claimed.retain(|claimed| *claimed != open.0);
        if row.failovers.is_empty() {
            self.waiting.remove(open.0 % WAITING_ROWS);
        }
        if let Some(failover) = self.failovers.get_mut(id) {
            failover.waiting = failover.waiting.saturating_sub(1);
        }
        Some(id)
    }

    fn note_close(&mut self, transition: &Transition, failover: Option<u64>) {
        let TransitionKind::Closed { reason: Some(_), .. } = transition.kind else { return };
        let next = self.lost.keys().next_back().map_or(0, |last| last.saturating_add(1));
        *self.lost.entry(next) = FailoverOpen { failover, ..described(transition, self.position.unix_ms) };
        while self.lost.keys().len() > LOST_MAX {
            let Some(oldest) = self.lost.keys().next() else { break };
            self.lost.remove(oldest);
        }
    }

    /// Counts a closed open as lost, because a client has tried to reclaim it. Repeated attempts are not
    /// counted again.
    fn note_loss(&mut self, open: DurableFileId) -> Option<FailoverProgress> {
        let closed = self.lost.get_mut(self.row_of_unclaimed(open)?)?;
        closed.is_lost = true;
        let lost = closed.clone();
        let sample = self.sample();
        sample.lost = sample.lost.saturating_add(1);
        let failover = self.failovers.get_mut(lost.failover?)?;
        failover.lost = failover.lost.saturating_add(1);
        failover.opens.retain(|known| known.durable_file_id != open.0);
        failover::add_open(failover, lost);
        Some(FailoverProgress::Lost)
    }

    fn note_observation(&mut self, Observation { failover, node, kind }: &Observation) {
        let Some(failover) = self.failovers.get_mut(*failover) else { return };
        let (kind, opens) = match kind {
            ObservationKind::Placed { orphans } => (StepKind::Placed, *orphans),
            ObservationKind::Admitted => (StepKind::Admitted, 0),
            ObservationKind::NeverDurable { opens } => return failover.never_durable = *opens,
            ObservationKind::Expendable { opens } => return failover.expendable = *opens,
        };
        note_step(failover, kind, self.position.unix_ms, Some(*node), opens);
    }

    /// If the log entry at `index` has changed the progress of the storage fence against `node`, records that
    /// change as a step in the node's failover.
    fn note_storage(&mut self, node: NodeId, index: u64, state: &State) {
        use StepKind::{FenceBegun, FenceFailed, StorageFenced, StorageReleased};

        let Some(client) = state.storage(node).filter(|client| client.changed_at == index) else { return };
        let kind = match client.state {
            StorageState::Released => StorageReleased,
            StorageState::Fencing if client.fencer.is_some() => FenceBegun,
            StorageState::Fenced => StorageFenced,
            StorageState::Unfenced => FenceFailed,
            _ => return,
        };
        let died = Some(Owner { node, incarnation: client.incarnation }.into());
        let is_its_own = |failover: &&Failover| failover.died == died && failover.job.is_none();
        let id = self.failovers.values().rev().find(is_its_own).map(|failover| failover.id);
        // Record the step only if the failover has no `StorageFenced` or `FenceFailed` step yet. After either
        // result, any further change of the storage state is part of the node regaining access, which does
        // not belong to the failover.
        if let Some(failover) = id.and_then(|id| self.failovers.get_mut(id))
            && !failover.steps.iter().any(|step| matches!(step.kind(), StorageFenced | FenceFailed))
        {
            note_step(failover, kind, self.position.unix_ms, client.fencer, 0);
        }
    }

    fn note_sample(&mut self, command: &Command, state: &State) {
        let services =
            state.nodes().filter(|(_, node)| node.state == NodeState::Up && node.drained_at.is_none());
        let sample = self.sample();
        sample.services = sample.services.min(services.count() as u64);
        sample.opens = sample.opens.max(state.opens_len() as u64);
        sample.disconnected = sample.disconnected.max(state.disconnected_len() as u64);
        let is_request = matches!(command, Command::FromSmbServer { .. });
        sample.requests = sample.requests.saturating_add(is_request.into());
    }

    /// Returns the sample for the time of the newest command. The samples form a ring buffer, so their number
    /// stays bounded even if the clock jumps.
    fn sample(&mut self) -> &mut Sample {
        let number = self.position.unix_ms / SAMPLE_MS;
        let sample = self.samples.entry(number % SAMPLES);
        let unix_ms = number * SAMPLE_MS;
        if sample.unix_ms != unix_ms {
            *sample = Sample { unix_ms, services: u64::MAX, ..Sample::default() };
        }
        sample
    }
}
