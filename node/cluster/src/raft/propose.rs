//! Proposes commands. The leader, which may be this node or a peer, appends them to the log.

use std::sync::Arc;
use std::time::{Duration, Instant};

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::ClientWriteError;
use openraft::raft::responder::ProgressResponder;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use proto::pb::raft::v1 as pb;
use statedb::{Command, LogId, NodeId, Outcome};
use support::metrics::latencies;
use tracing::warn;

use super::base::Base;
use super::forwarder::ForwardError;
use super::leadership::Leadership;
use super::logged_membership::LoggedMembership;
use super::network::Peers;
use super::state_machine::{AppliedState, Raft};
use super::watched::Watched;
use super::{COMMAND_LEN_MAX, convert};
use crate::liveness::Liveness;
use crate::os::unix_ms;
use crate::settings::CurrentTimeouts;

/// After this time without a response, the outcome of a proposal is unknown.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause between two attempts at a proposal. A reachable leader responds within a millisecond, and an
/// election takes hundreds of milliseconds.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The response to one attempt to commit a command.
pub type Answer = Result<(LogId, Outcome), ProposeError>;

/// Why a proposal has no outcome.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This node does not lead. The command was not and will not be proposed.
    #[error("this node is not the leader{}", leader.map_or(String::new(), |leader| format!("; node {leader} is")))]
    NotLeader {
        /// The leader, as far as this node knows.
        leader: Option<NodeId>,
    },
    /// No leader was found in time. The command was not and will not be proposed.
    #[error("no leader is known: no quorum of nodes is reachable")]
    NoLeader,
    /// The command may have been committed, or may still be committed later. Retry it with the same sequence
    /// number.
    #[error("it is unknown whether the command was or will be committed; retry it before acting")]
    Unknown,
    /// The command was refused before it was proposed, and will be refused again.
    #[error("the command cannot be proposed: {reason}")]
    Refused {
        /// The reason for the refusal.
        reason: String,
    },
    /// This node is shutting down, or has failed.
    #[error("this node is shutting down")]
    ShuttingDown,
}

/// Gets commands into the log: appends them if this node leads, and forwards them to the leader otherwise.
pub(crate) struct Proposals {
    id: NodeId,
    timeouts: CurrentTimeouts,
    openraft: Raft,
    watched: Watched,
    applied: Arc<AppliedState>,
    peers: Peers,
    liveness: Arc<Liveness>,
    leadership: Arc<Leadership>,
    membership: LoggedMembership,
    /// The commit latency of the requests from this node's SMB service.
    commits: Histogram,
}

impl Proposals {
    pub(super) fn new(base: &Base) -> Self {
        Self {
            id: NodeId(base.identity.id),
            timeouts: base.identity.timeouts.clone(),
            openraft: base.openraft.clone(),
            watched: base.watched.clone(),
            applied: Arc::clone(&base.applied),
            peers: base.peers.clone(),
            liveness: Arc::clone(&base.liveness),
            leadership: Arc::clone(&base.leadership),
            membership: base.membership.clone(),
            commits: latencies(),
        }
    }

    /// Proposes a command through the leader, and waits for its outcome. First waits for a leader, for up to
    /// two seconds or twice the leader lease, whichever is longer. Then waits up to two more seconds for the
    /// outcome.
    ///
    /// # Errors
    ///
    /// See [`ProposeError`]. After [`ProposeError::Unknown`], the same command may be proposed again: a
    /// request with a sequence number is idempotent.
    pub(crate) async fn propose(&self, command: Command) -> Answer {
        let deadline = Instant::now() + PROPOSE_TIMEOUT.max(2 * self.timeouts.now().leader_lease());
        let definite = |answer| match answer {
            Err(ProposeError::NotLeader { .. }) if Instant::now() < deadline => None,
            Err(ProposeError::NotLeader { .. }) => Some(Err(ProposeError::NoLeader)),
            answered => Some(answered),
        };
        self.propose_until(|| command.clone(), definite).await
    }

    /// Retries a proposal until it has an outcome. Returns `None` if this node is shutting down.
    pub(crate) async fn propose_until_answered(&self, command: Command) -> Option<(LogId, Outcome)> {
        let definite = |answer| match answer {
            Ok(answer) => Some(Some(answer)),
            Err(ProposeError::ShuttingDown) => Some(None),
            Err(_) => None,
        };
        self.propose_until(|| command.clone(), definite).await
    }

    /// Retries a proposal without a time limit. Each attempt calls `command` to build the command, and passes
    /// the response to `definite`. The retries end when `definite` returns `Some`.
    pub(crate) async fn propose_until<T>(
        &self,
        command: impl Fn() -> Command,
        definite: impl Fn(Answer) -> Option<T>,
    ) -> T {
        let mut newest_leader = self.watched.leader.clone();
        loop {
            let leader = *newest_leader.borrow_and_update();
            if let Some(result) = definite(self.propose_to(leader, command()).await) {
                return result;
            }
            // Retry when the leader changes, or after `RETRY_INTERVAL` at the latest. Retrying with the same
            // leader makes sense, because it may have been unready, unreachable or slow for only a moment.
            let _ = tokio::time::timeout(RETRY_INTERVAL, newest_leader.changed()).await;
        }
    }

    async fn propose_to(&self, leader: Option<NodeId>, command: Command) -> Answer {
        match leader {
            _ if self.watched.metrics.borrow_watched().running_state.is_err() => {
                Err(ProposeError::ShuttingDown)
            }
            _ if self.holds_back(&command) => Err(ProposeError::NotLeader { leader: None }),
            Some(leader) if leader == self.id => self.as_leader(command).await,
            Some(leader) => tokio::select! {
                biased;
                // Take the outcome from the local state machine if it applies the entry before the leader's
                // response arrives, as it usually does.
                decided = self.applied.own_requests.decided(&command) => Ok(decided),
                answer = self.propose_remote(leader, &command) => answer,
                // Stop waiting when another leader is elected, because a hung leader may never respond.
                _ = self.watched.until_leader(|newest| newest != leader) => Err(ProposeError::Unknown),
            },
            None => Err(ProposeError::NotLeader { leader: None }),
        }
    }

    /// Whether this node must not propose `command` yet, because doing so could cause split brain with a node
    /// that was forced to serve alone.
    fn holds_back(&self, command: &Command) -> bool {
        !self.liveness.has_listened()
            || (matches!(command, Command::RegisterNode { .. } | Command::ChangeDatabases(_))
                && self.membership.is_forced()
                && self.membership.is_learner())
    }

    /// Proposes a command as the leader, and waits for its outcome.
    ///
    /// # Errors
    ///
    /// [`ProposeError::NotLeader`] if this node does not lead; never [`ProposeError::NoLeader`].
    pub(crate) async fn as_leader(&self, command: Command) -> Answer {
        self.propose_leading(None, command).await
    }

    /// Proposes a command only if this node leads in `term`. Use this for a decision that is based on what
    /// this node has observed as the leader of that term.
    ///
    /// # Errors
    ///
    /// [`ProposeError::NotLeader`] if this node is not, or is no longer, the leader of `term`; never
    /// [`ProposeError::NoLeader`].
    pub(crate) async fn in_term(&self, term: u64, command: Command) -> Answer {
        self.propose_leading(Some(term), command).await
    }

    async fn propose_leading(&self, term: Option<u64>, command: Command) -> Answer {
        let not_leader = || ProposeError::NotLeader { leader: self.leadership.leader() };
        // Until the cluster's first settings are committed, accept only `ChangeSettings`. Other commands must
        // wait, because all replicas have to apply them with the same limits.
        if !self.timeouts.are_agreed() && !matches!(command, Command::ChangeSettings(_)) {
            return Err(not_leader());
        }
        let _appending = self.liveness.begin_append().ok_or_else(not_leader)?;
        let leads = self.leadership.leading().filter(|_| self.liveness.has_listened());
        let leading =
            leads.filter(|leading| term.is_none_or(|term| leading.term == term)).ok_or_else(not_leader)?;
        let proposed = convert::proposed(self.leadership.stamp(leading), unix_ms(), command);
        let len = proposed.encoded.len();
        if len > COMMAND_LEN_MAX {
            let reason = format!("it has {len} bytes, more than {COMMAND_LEN_MAX}");
            return Err(ProposeError::Refused { reason });
        }
        let (responder, answer) = ProgressResponder::complete_only();
        // The entry's timestamp is valid only in the current term ([`super::clock`]), so `with_leader` makes
        // the write fail if the term has changed.
        let write = self.openraft.write(Arc::new(proposed)).responder(responder).with_leader(leading.term);
        write.await.map_err(|_| ProposeError::ShuttingDown)?;
        match tokio::time::timeout(PROPOSE_TIMEOUT, answer).await {
            Ok(Ok(Ok(response))) => {
                let outcome = response.data.ok_or(ProposeError::Unknown)?;
                Ok((convert::state_log_id(&response.log_id), outcome))
            }
            Ok(Ok(Err(ClientWriteError::ForwardToLeader(_) | ClientWriteError::PreconditionFailed(_)))) => {
                Err(not_leader())
            }
            // The outcome is unknown if a new leader may have replaced the entry, if Raft has stopped, or if
            // no quorum responded in time.
            Ok(Ok(Err(_)) | Err(_)) | Err(_) => Err(ProposeError::Unknown),
        }
    }

    async fn propose_remote(&self, leader: NodeId, command: &Command) -> Answer {
        use pb::propose_response::Result as PbResult;
        let nobody = || ProposeError::NotLeader { leader: None };
        let forwarder = self.peers.forwarder(leader.0).ok_or_else(nobody)?;
        // A request from an SMB server means that the cluster is no longer idle. Record that now instead of
        // when the entry is appended, because a faulty link may keep the request from ever reaching the log.
        if matches!(command, Command::FromSmbServer { .. }) {
            self.peers.activity().note();
        }
        let padding = if *command == Command::Canary { self.peers.activity().padding() } else { Vec::new() };
        let response =
            tokio::time::timeout(PROPOSE_TIMEOUT, forwarder.propose(command.into(), padding)).await;
        let result = match response {
            Ok(Ok(response)) => response.result,
            Ok(Err(ForwardError::NotSent)) => return Err(nobody()),
            Ok(Err(ForwardError::Lost)) | Err(_) => return Err(ProposeError::Unknown),
        };
        match result {
            Some(PbResult::Applied(pb::Applied { log_id: Some(log_id), outcome: Some(outcome) })) => {
                let outcome = outcome.try_into().map_err(|error| {
                    warn!(%error, node_id = %leader, "invalid response from the leader");
                    ProposeError::Unknown
                })?;
                Ok((log_id.into(), outcome))
            }
            Some(PbResult::NotLeader(not_leader)) => {
                Err(ProposeError::NotLeader { leader: not_leader.leader.map(NodeId) })
            }
            Some(PbResult::Refused(refused)) => Err(ProposeError::Refused { reason: refused.reason }),
            Some(PbResult::Applied(_) | PbResult::Unknown(_)) | None => Err(ProposeError::Unknown),
        }
    }

    /// Records how long a request of the SMB service took to commit.
    pub(crate) fn note_commit(&self, took: Duration) {
        self.commits.observe(took.as_secs_f64());
    }

    pub(super) fn register_metrics(&self, registry: &mut Registry) {
        let help = "Time taken to commit a request from this node's SMB service";
        registry.register("commit_seconds", help, self.commits.clone());
    }
}
