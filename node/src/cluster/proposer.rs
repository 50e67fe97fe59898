//! Proposes the requests of this node's SMB service. Each request is applied exactly once.
//!
//! If the leader changes or there is no quorum, a request is retried with the same sequence number until
//! there is a definite response. The replicated state remembers the first response. So the caller learns
//! either the decision, or that this incarnation is over.
//!
//! # Requests that wait
//!
//! A request that has to wait for a break is answered `BreakPending`, and decided later. Its final response
//! is an event, which each node publishes when it has applied the deciding entry:
//!
//! ```text
//!  ask ──► BreakPending ──► Waiting ──► event RequestFinished ──► final response
//!             ▲                │
//!             └── asked again ─┘ events were missed, and it no longer waits
//! ```
//!
//! A waiting request does not delay later ones. The cluster keeps its response until a few hundred later
//! requests have been made. After that, only the event carries the response. The event is lost
//! ([`RequestError::AnswerLost`]) if this node is so far behind that it gets a snapshot instead of entries.
//!
//! A request that may wait is cancelled if its future is dropped before it is decided.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use futures::{StreamExt, TryStreamExt, stream};
use statedb::{Command, EventKind, LogId, Origin, Outcome, Owner, Rejection, Request, State};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::cluster::events::Subscription;
use crate::cluster::raft::{ProposeError, RaftNode};
use crate::support::tasks;

/// How many later requests can be made before the cluster forgets the response to a waiting request. Until
/// then the cluster also keeps all later responses, and stores them again with each new request. That is
/// cheap for a few hundred responses.
const RUN_AHEAD_MAX: u64 = 256;

/// How many requests of one task are in progress at the same time.
const AT_ONCE_MAX: usize = 64;

/// Why a request has no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The incarnation is over: it was declared down or superseded.
    #[error("this incarnation of the SMB service has ended")]
    Ended,
    /// This process is shutting down. The incarnation continues, and retries the request when the sidecar is
    /// back.
    #[error("this sidecar is shutting down")]
    ShuttingDown,
    /// The request cannot be proposed.
    #[error("the request cannot be proposed: {reason}")]
    Refused {
        /// Why not.
        reason: String,
    },
    /// The request had to wait, and this node has missed the event with the decision.
    #[error("the request was decided, but this node lagged and missed the result: read the current state")]
    AnswerLost,
}

/// The outcome of a request, with the id of the log entry that decided it, or of a later entry. Once this
/// node has applied that entry, its state shows the effects of the request.
pub type Decided = (LogId, Outcome);

/// Makes requests for one incarnation.
#[derive(Debug)]
pub struct Proposer {
    raft: Arc<RaftNode>,
    owner: Owner,
    /// Cancelled when the incarnation is over.
    ended: CancellationToken,
    sequences: Mutex<Sequences>,
    /// Sequence numbers of abandoned requests, which are to be cancelled. The channel is unbounded, but holds
    /// at most one item for each request in progress.
    abandoned: mpsc::UnboundedSender<u64>,
}

/// The first response to a request.
#[derive(Debug)]
pub enum ProposalResponse<'a> {
    /// The decision.
    Decided(Decided),
    /// The request waits for a break.
    Waiting(Waiting<'a>),
}

impl Proposer {
    /// Starts the proposer of `owner`. `first_sequence` comes from its registration, which this node must
    /// have applied.
    #[must_use]
    pub fn start(
        raft: Arc<RaftNode>,
        owner: Owner,
        first_sequence: u64,
        ended: CancellationToken,
    ) -> Arc<Self> {
        let (abandoned, to_cancel) = mpsc::unbounded_channel();
        let (next_event, limits) = raft.read(|state| (state.next_event(), state.limits()));
        let events = raft.events().subscribe(next_event);
        let sequences = Mutex::new(Sequences::new(first_sequence, limits.outstanding_max));
        let proposer = Arc::new(Self { raft, owner, ended, sequences, abandoned });
        tasks::spawn("proposer-events", Arc::clone(&proposer).listen(events));
        tasks::spawn("proposer-cancellations", Arc::clone(&proposer).cancel(to_cancel));
        proposer
    }

    /// The incarnation for which this proposer makes requests.
    #[must_use]
    pub fn owner(&self) -> Owner {
        self.owner
    }

    /// A token that is cancelled when the incarnation is over. Cancelling the token ends the incarnation.
    #[must_use]
    pub fn ended(&self) -> &CancellationToken {
        &self.ended
    }

    /// Makes a request and waits for its decision. Without a quorum it waits until this incarnation is over.
    ///
    /// # Errors
    ///
    /// If the incarnation is over, or this process is shutting down: the request may still have been
    /// committed. If the request is too large for the log. If the response is lost
    /// ([`RequestError::AnswerLost`]).
    pub async fn propose(&self, request: Request) -> Result<Decided, RequestError> {
        match self.ask(request).await? {
            ProposalResponse::Decided(decided) => Ok(decided),
            ProposalResponse::Waiting(waiting) => waiting.decided().await,
        }
    }

    /// Like [`Self::propose`], but also waits until a quorum has synced the decision. Use it if a request
    /// revokes a client's caching, and the replicated state cannot tell that it does.
    ///
    /// # Errors
    ///
    /// As [`Self::propose`].
    pub async fn propose_synced(&self, request: Request) -> Result<Decided, RequestError> {
        let decided = self.propose(request).await?;
        self.wait_for_disks(self.raft.synced_through(decided.0.index)).await?;
        Ok(decided)
    }

    /// Makes several requests, some of them at the same time. Returns the decisions in the same order.
    ///
    /// # Errors
    ///
    /// As [`Self::propose`], for the first request that fails. The others may be decided or not.
    pub async fn propose_all(&self, requests: Vec<Request>) -> Result<Vec<Decided>, RequestError> {
        let decided = stream::iter(requests).map(|request| self.propose(request));
        decided.buffered(AT_ONCE_MAX).try_collect().await
    }

    /// Cancels this incarnation's waiting requests from before a restart of the sidecar. Nobody would receive
    /// their responses, so a CREATE would become an open that its SMB server does not know.
    ///
    /// # Errors
    ///
    /// As [`Self::propose`]. If the incarnation is over, its requests have ended with it.
    pub async fn cancel_earlier_requests(&self) -> Result<(), RequestError> {
        // This Cancel is a no-op, because no request has the sequence 0. It acts as a barrier: after it, the
        // cluster refuses requests of the previous sidecar that are still in flight.
        let (log_id, _) = self.propose(Request::Cancel { sequence: 0 }).await?;
        self.raft.applied_through(log_id.index).await;
        let cancels = self.raft.read(|state| {
            let mine = state.waiting_requests().filter(|waiting| waiting.owner == self.owner);
            mine.map(|waiting| Request::Cancel { sequence: waiting.sequence }).collect()
        });
        self.propose_all(cancels).await.map(drop)
    }

    /// Makes a request and waits for its first response, which may be that it has to wait for a break.
    ///
    /// # Errors
    ///
    /// As [`Self::propose`].
    pub async fn ask(&self, request: Request) -> Result<ProposalResponse<'_>, RequestError> {
        if request.adds_open() && !self.raft.has_space_for_opens() {
            let refused = Outcome::Rejected(Rejection::DiskFull);
            return Ok(ProposalResponse::Decided((self.newest_applied(LogId::default()), refused)));
        }
        let file = self.raft.read(|state| state.only_file_of(&request));
        let outstanding = Outstanding::begin(self, &request);
        Ok(match self.first_response(outstanding.sequence, &request).await? {
            FirstResponse::Decided(decided) => {
                outstanding.end();
                self.wait_for_disks(self.raft.revocations_synced(decided.0, file)).await?;
                ProposalResponse::Decided(decided)
            }
            FirstResponse::Waits(end) => ProposalResponse::Waiting(Waiting { outstanding, request, end }),
        })
    }

    /// Waits until a quorum has synced. `synced` returns false if this process is shutting down.
    async fn wait_for_disks(&self, synced: impl Future<Output = bool>) -> Result<(), RequestError> {
        tokio::select! {
            biased;
            is_synced = synced => is_synced.then_some(()).ok_or(RequestError::ShuttingDown),
            () = self.ended.cancelled() => Err(RequestError::Ended),
        }
    }

    async fn first_response(&self, sequence: u64, request: &Request) -> Result<FirstResponse, RequestError> {
        loop {
            let (log_id, outcome) = tokio::select! {
                response = self.ask_until_answered(sequence, request) => response?,
                () = self.ended.cancelled() => return Err(RequestError::Ended),
            };
            match outcome {
                Outcome::Rejected(Rejection::ResponseEvicted { .. }) => return Err(RequestError::AnswerLost),
                Outcome::BreakPending => {}
                outcome => return Ok(FirstResponse::Decided((log_id, outcome))),
            }
            match self.sequences().wait(sequence) {
                Ok(end) => return Ok(FirstResponse::Waits(end)),
                Err(KnownDecision::Made(outcome)) => {
                    return Ok(FirstResponse::Decided((self.newest_applied(log_id), outcome)));
                }
                // The event with its decision may have been missed, so the request is retried.
                Err(KnownDecision::None | KnownDecision::Missed) => {}
            }
        }
    }

    /// Retries a request with the same sequence until it has a response.
    async fn ask_until_answered(&self, sequence: u64, request: &Request) -> Result<Decided, RequestError> {
        let command = || {
            let first_outstanding = self.sequences().first_outstanding();
            let origin = Origin { owner: self.owner, sequence, first_outstanding };
            Command::FromSmbServer { origin, request: request.clone() }
        };
        let definite = |response| match response {
            Ok((_, Outcome::Rejected(rejection @ Rejection::Fenced { .. }))) => {
                debug!(%rejection, "the incarnation is fenced");
                self.ended.cancel();
                Some(Err(RequestError::Ended))
            }
            Ok((_, Outcome::Rejected(Rejection::TooManyOutstanding { .. }))) => None,
            Ok(response) => Some(Ok(response)),
            Err(ProposeError::ShuttingDown) => Some(Err(RequestError::ShuttingDown)),
            Err(ProposeError::Refused { reason }) => Some(Err(RequestError::Refused { reason })),
            Err(_) => None,
        };
        let asked_at = Instant::now();
        let response = self.raft.propose_until(command, definite).await;
        self.raft.commit_times().observe(asked_at.elapsed().as_secs_f64());
        response
    }

    /// Reads the events that decide waiting requests.
    async fn listen(self: Arc<Self>, mut events: Subscription) {
        loop {
            let read = tokio::select! {
                read = events.read() => read,
                () = self.ended.cancelled() => return,
            };
            match read {
                Ok(events) => {
                    let events = events.iter().map(|dated| &dated.event);
                    for event in events.filter(|event| event.to == Some(self.owner)) {
                        if let EventKind::RequestFinished { sequence, outcome } = &event.kind {
                            self.sequences().end(*sequence, outcome);
                        }
                    }
                }
                Err(missed) => {
                    debug!(%missed, "missed events; retrying the requests that no longer wait");
                    let (next_event, waiting) = self.raft.read(|state| {
                        let mine = state.waiting_requests().filter(|waiting| waiting.owner == self.owner);
                        (state.next_event(), mine.map(|waiting| waiting.sequence).collect())
                    });
                    events.continue_at(next_event);
                    self.sequences().missed(&waiting);
                }
            }
        }
    }

    /// Cancels abandoned requests.
    async fn cancel(self: Arc<Self>, to_cancel: mpsc::UnboundedReceiver<u64>) {
        let cancelling =
            UnboundedReceiverStream::new(to_cancel).for_each_concurrent(AT_ONCE_MAX, async |sequence| {
                if let Err(error) = self.propose(Request::Cancel { sequence }).await {
                    debug!(%error, sequence, "an abandoned request could not be cancelled");
                }
            });
        tokio::select! {
            () = cancelling => {}
            () = self.ended.cancelled() => {}
        }
    }

    /// The newest applied entry, at least `log_id`.
    fn newest_applied(&self, log_id: LogId) -> LogId {
        self.raft.read(State::applied).map_or(log_id, |applied| applied.max(log_id))
    }

    fn sequences(&self) -> MutexGuard<'_, Sequences> {
        self.sequences.lock().expect("no holder of this lock can panic")
    }
}

enum FirstResponse {
    Decided(Decided),
    /// Receives the decision. The channel is closed without a decision if the event was missed.
    Waits(oneshot::Receiver<Outcome>),
}

/// A request that waits for a break. Dropping this cancels the request.
#[derive(Debug)]
pub struct Waiting<'a> {
    outstanding: Outstanding<'a>,
    request: Request,
    end: oneshot::Receiver<Outcome>,
}

impl Waiting<'_> {
    /// The sequence of the request, which [`Request::Cancel`] needs.
    #[must_use]
    pub fn sequence(&self) -> u64 {
        self.outstanding.sequence
    }

    /// Waits for the decision, which comes at the latest when the breaks time out.
    ///
    /// # Errors
    ///
    /// As [`Proposer::propose`].
    pub async fn decided(mut self) -> Result<Decided, RequestError> {
        let Outstanding { proposer, sequence, .. } = self.outstanding;
        let decided = loop {
            let end = tokio::select! {
                end = &mut self.end => end,
                () = proposer.ended.cancelled() => return Err(RequestError::Ended),
            };
            if let Ok(outcome) = end {
                // The event is published after its entry was applied here.
                break (proposer.newest_applied(LogId::default()), outcome);
            }
            proposer.sequences().ask_again(sequence);
            match proposer.first_response(sequence, &self.request).await? {
                FirstResponse::Decided(decided) => break decided,
                FirstResponse::Waits(end) => self.end = end,
            }
        };
        self.outstanding.end();
        proposer.wait_for_disks(proposer.raft.revocations_synced(decided.0, None)).await?;
        Ok(decided)
    }
}

/// A sequence number in use. Dropping this value frees the number, also if the request is abandoned.
#[derive(Debug)]
struct Outstanding<'a> {
    proposer: &'a Proposer,
    sequence: u64,
    /// Whether the request must be cancelled if it is abandoned, because it could still be waiting.
    is_to_be_cancelled: bool,
}

impl<'a> Outstanding<'a> {
    fn begin(proposer: &'a Proposer, request: &Request) -> Self {
        let is_to_be_cancelled = matches!(request, Request::Create(_) | Request::Operate { .. });
        Self { proposer, sequence: proposer.sequences().begin(), is_to_be_cancelled }
    }

    /// Marks the request as decided.
    fn end(mut self) {
        self.is_to_be_cancelled = false;
    }
}

impl Drop for Outstanding<'_> {
    fn drop(&mut self) {
        self.proposer.sequences().forget(self.sequence);
        if self.is_to_be_cancelled {
            // Fails only if the incarnation is over, which ends all its requests.
            let _ = self.proposer.abandoned.send(self.sequence);
        }
    }
}

/// The sequences in use.
#[derive(Debug)]
struct Sequences {
    next: u64,
    /// [`RUN_AHEAD_MAX`], or less if the cluster keeps fewer responses.
    run_ahead_max: u64,
    /// Requests without a first response, and what is known of their decisions.
    asked: BTreeMap<u64, KnownDecision>,
    /// Requests that wait for a break, and the receivers of their decisions.
    waiting: BTreeMap<u64, oneshot::Sender<Outcome>>,
}

/// What is known of the decision of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
enum KnownDecision {
    /// No event has decided it.
    None,
    /// Unknown, because events were missed.
    Missed,
    /// The decision.
    Made(Outcome),
}

impl Sequences {
    fn new(first: u64, outstanding_max: u64) -> Self {
        let run_ahead_max = RUN_AHEAD_MAX.min(outstanding_max / 2);
        Self { next: first, run_ahead_max, asked: BTreeMap::new(), waiting: BTreeMap::new() }
    }

    /// The first sequence whose response the cluster has to keep.
    fn first_outstanding(&self) -> u64 {
        let first_asked = self.asked.first_key_value().map_or(self.next, |(sequence, _)| *sequence);
        let first_waiting = self.waiting.first_key_value().map_or(self.next, |(sequence, _)| *sequence);
        first_asked.min(first_waiting.max(self.next.saturating_sub(self.run_ahead_max)))
    }

    fn begin(&mut self) -> u64 {
        let sequence = self.next;
        self.next += 1;
        self.ask_again(sequence);
        sequence
    }

    fn ask_again(&mut self, sequence: u64) {
        self.asked.insert(sequence, KnownDecision::None);
    }

    /// Marks a request as waiting, and returns the receiver of its decision. Fails if the decision is already
    /// known, or may have been missed.
    fn wait(&mut self, sequence: u64) -> Result<oneshot::Receiver<Outcome>, KnownDecision> {
        match self.asked.insert(sequence, KnownDecision::None) {
            Some(known @ (KnownDecision::Made(_) | KnownDecision::Missed)) => Err(known),
            Some(KnownDecision::None) | None => {
                let (sender, receiver) = oneshot::channel();
                self.asked.remove(&sequence);
                self.waiting.insert(sequence, sender);
                Ok(receiver)
            }
        }
    }

    /// Notes the decision of a waiting request.
    fn end(&mut self, sequence: u64, outcome: &Outcome) {
        if let Some(sender) = self.waiting.remove(&sequence) {
            // The receiver is gone if the request was abandoned.
            let _ = sender.send(outcome.clone());
        } else if let Some(known) = self.asked.get_mut(&sequence) {
            *known = KnownDecision::Made(outcome.clone());
        }
    }

    /// Handles missed events: every request outside `still_waiting` may have been decided.
    fn missed(&mut self, still_waiting: &BTreeSet<u64>) {
        // Dropping a sender makes its receiver retry the request.
        self.waiting.retain(|sequence, _| still_waiting.contains(sequence));
        self.asked
            .values_mut()
            .filter(|known| **known == KnownDecision::None)
            .for_each(|known| *known = KnownDecision::Missed);
    }

    fn forget(&mut self, sequence: u64) {
        self.asked.remove(&sequence);
        self.waiting.remove(&sequence);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_kept_as_long_as_its_request_is_outstanding() {
        let mut sequences = Sequences::new(100, 4096);
        assert_eq!(sequences.first_outstanding(), 100);
        assert_eq!((sequences.begin(), sequences.begin()), (100, 101));
        sequences.forget(101);
        assert_eq!(sequences.first_outstanding(), 100);
        sequences.forget(100);
        assert_eq!(sequences.first_outstanding(), 102);
    }

    #[test]
    fn the_answer_of_a_waiting_request_is_kept_for_a_few_hundred_others() {
        let mut sequences = Sequences::new(100, 4096);
        let waiting = sequences.begin();
        let _end = sequences.wait(waiting).expect("its end is still to come");
        for _ in 0..RUN_AHEAD_MAX - 1 {
            let other = sequences.begin();
            sequences.forget(other);
            assert_eq!(sequences.first_outstanding(), waiting);
        }
        let other = sequences.begin();
        sequences.forget(other);
        assert_eq!(sequences.first_outstanding(), waiting + 1);
        // The response of a request that does not wait is kept until it has arrived, because no event repeats
        // it.
        let slow = sequences.begin();
        for _ in 0..2 * RUN_AHEAD_MAX {
            let other = sequences.begin();
            sequences.forget(other);
        }
        assert_eq!(sequences.first_outstanding(), slow);
    }

    #[test]
    fn a_decision_may_arrive_before_or_after_the_answer_that_the_request_waits() {
        let mut sequences = Sequences::new(0, 4096);
        let early = sequences.begin();
        sequences.end(early, &Outcome::Proceed);
        assert_eq!(sequences.wait(early).expect_err("it was heard"), KnownDecision::Made(Outcome::Proceed));

        let late = sequences.begin();
        let mut end = sequences.wait(late).expect("its end is still to come");
        assert!(end.try_recv().is_err());
        sequences.end(late, &Outcome::Cancelled);
        assert_eq!(end.try_recv(), Ok(Outcome::Cancelled));
        // A decision for an unknown sequence has no effect: the request is from an earlier run, or was
        // abandoned.
        sequences.forget(early);
        sequences.end(7, &Outcome::Cancelled);
        assert!(sequences.waiting.is_empty() && sequences.asked.is_empty());
    }

    #[test]
    fn after_missed_events_all_requests_are_repeated_except_those_still_waiting() {
        let mut sequences = Sequences::new(0, 4096);
        let [waits, ended, asked] = [(); 3].map(|()| sequences.begin());
        let mut ends = [waits, ended].map(|sequence| sequences.wait(sequence).expect("it is to come"));
        sequences.missed(&BTreeSet::from([waits]));
        assert_eq!(ends[0].try_recv(), Err(oneshot::error::TryRecvError::Empty));
        assert_eq!(ends[1].try_recv(), Err(oneshot::error::TryRecvError::Closed));
        assert_eq!(sequences.wait(asked).expect_err("it may have ended"), KnownDecision::Missed);
        // The repeated request is answered `BreakPending` again.
        let mut end = sequences.wait(asked).expect("nothing was missed since");
        sequences.end(asked, &Outcome::Proceed);
        assert_eq!(end.try_recv(), Ok(Outcome::Proceed));
    }
}
