//! Proposes the requests of this node's SMB service. Each request is applied exactly once.
//!
//! If the leader changes or there is no quorum, a request is retried with the same sequence number until
//! there is a definite response. The replicated state stores its first response to each request, and a retry
//! gets that same response. So the caller either learns the outcome of the request, or learns that its
//! incarnation is over.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use statedb::{Command, LogId, Origin, Outcome, Owner, Rejection, Request, State};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::authentication::Authenticator;
use crate::consensus::{Answer, Consensus};
use crate::raft::ProposeError;

/// The maximum number of requests that one call of `propose_all` has in flight at a time.
const AT_ONCE_MAX: usize = 64;

tokio::task_local! {
    static COMMITS: Counter;
}

/// Runs `work`, and increments `commits` for each request that it proposes. Requests from tasks that `work`
/// spawns are not counted.
pub fn count_commits<F: Future>(commits: &Counter, work: F) -> impl Future<Output = F::Output> + use<F> {
    COMMITS.scope(commits.clone(), work)
}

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
        /// The reason for the refusal.
        reason: String,
    },
    /// The cluster no longer stores the response to this request, because this sidecar has since restarted
    /// and made further requests.
    #[error("the response to the request is no longer stored")]
    AnswerLost,
}

/// A log id and the outcome of a request. The log id is that of the entry that contained the request, or of a
/// later entry. Once this node has applied the log up to that id, its state shows the effects of the request.
pub type Decided = (LogId, Outcome);

/// Makes requests for one incarnation.
#[derive(Debug)]
pub struct Proposer {
    consensus: Arc<dyn Consensus>,
    authenticator: Arc<Authenticator>,
    owner: Owner,
    /// Cancelled when the incarnation is over.
    ended: CancellationToken,
    sequences: Mutex<Sequences>,
}

impl Proposer {
    /// Creates the proposer for the incarnation `owner`. Its requests are numbered from `first_sequence`,
    /// which the cluster returned when the incarnation registered.
    #[must_use]
    pub fn new(
        consensus: Arc<dyn Consensus>,
        authenticator: Arc<Authenticator>,
        owner: Owner,
        first_sequence: u64,
    ) -> Arc<Self> {
        let ended = CancellationToken::new();
        Arc::new(Self {
            consensus,
            authenticator,
            owner,
            ended,
            sequences: Mutex::new(Sequences::new(first_sequence)),
        })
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
    /// Fails if the incarnation is over or this process is shutting down. The request may still have been
    /// committed in these cases. It also fails if the request is too large for the log, or if the response is
    /// lost ([`RequestError::AnswerLost`]).
    pub async fn propose(&self, mut request: Request) -> Result<Decided, RequestError> {
        if matches!(request, Request::Grant(_)) && !self.consensus.has_space_for_opens() {
            let applied = self.consensus.read(State::applied).unwrap_or_default();
            return Ok((applied, Outcome::Rejected(Rejection::DiskFull)));
        }
        // Count this request if we are running inside `count_commits`. Otherwise there is no counter, and
        // `try_with` fails harmlessly.
        let _ = COMMITS.try_with(Counter::inc);
        self.authenticator.tag_opens(&mut request);
        let outstanding = Outstanding { proposer: self, sequence: self.sequences.lock().begin() };
        tokio::select! {
            response = self.ask_until_answered(outstanding.sequence, &request) => response,
            () = self.ended.cancelled() => Err(RequestError::Ended),
        }
    }

    /// Makes several requests, some of them at the same time. Returns the decisions in the same order.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Self::propose`], for the first request that fails. The other requests may
    /// or may not have been committed.
    pub async fn propose_all(&self, requests: Vec<Request>) -> Result<Vec<Decided>, RequestError> {
        let decided = stream::iter(requests).map(|request| self.propose(request));
        decided.buffered(AT_ONCE_MAX).try_collect().await
    }

    /// Retries a request with the same sequence until it has a response.
    async fn ask_until_answered(&self, sequence: u64, request: &Request) -> Result<Decided, RequestError> {
        let command = || {
            let first_outstanding = self.sequences.lock().first_outstanding();
            let origin = Origin { owner: self.owner, sequence, first_outstanding };
            Command::FromSmbServer { origin, request: request.clone() }
        };
        let is_definite = |answer: &Answer| match answer {
            Ok((_, outcome)) => !matches!(outcome, Outcome::Rejected(Rejection::TooManyOutstanding { .. })),
            Err(error) => matches!(error, ProposeError::ShuttingDown | ProposeError::Refused { .. }),
        };
        let asked_at = Instant::now();
        let answer = self.consensus.propose_until(&command, is_definite).await;
        self.consensus.note_commit(asked_at.elapsed());
        match answer {
            Ok((_, Outcome::Rejected(rejection @ Rejection::Fenced { .. }))) => {
                debug!(%rejection, "the incarnation is fenced");
                self.ended.cancel();
                Err(RequestError::Ended)
            }
            Ok((_, Outcome::Rejected(Rejection::ResponseEvicted { .. }))) => Err(RequestError::AnswerLost),
            Ok(decided) => Ok(decided),
            Err(ProposeError::Refused { reason }) => Err(RequestError::Refused { reason }),
            Err(_) => Err(RequestError::ShuttingDown),
        }
    }
}

/// A sequence number in use. Dropping this value frees the number, even if the request is abandoned.
struct Outstanding<'a> {
    proposer: &'a Proposer,
    sequence: u64,
}

impl Drop for Outstanding<'_> {
    fn drop(&mut self) {
        self.proposer.sequences.lock().forget(self.sequence);
    }
}

/// The sequence numbers that are in use.
#[derive(Debug)]
struct Sequences {
    next: u64,
    /// The sequence numbers of the requests that have no response yet.
    asked: BTreeSet<u64>,
}

impl Sequences {
    fn new(first: u64) -> Self {
        Self { next: first, asked: BTreeSet::new() }
    }

    /// The lowest sequence number whose response the cluster must still remember.
    fn first_outstanding(&self) -> u64 {
        self.asked.first().copied().unwrap_or(self.next)
    }

    fn begin(&mut self) -> u64 {
        let sequence = self.next;
        self.next += 1;
        self.asked.insert(sequence);
        sequence
    }

    fn forget(&mut self, sequence: u64) {
        self.asked.remove(&sequence);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_kept_as_long_as_its_request_is_outstanding() {
        let mut sequences = Sequences::new(100);
        assert_eq!(sequences.first_outstanding(), 100);
        assert_eq!((sequences.begin(), sequences.begin()), (100, 101));
        sequences.forget(101);
        assert_eq!(sequences.first_outstanding(), 100);
        sequences.forget(100);
        assert_eq!(sequences.first_outstanding(), 102);
    }
}
