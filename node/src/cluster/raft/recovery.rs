//! How a node that may have forgotten votes or entries takes part again.
//!
//! A node forgets its votes and acknowledged entries if its data directory is lost, or replaced by an old
//! copy. The peers notice this with its first messages, because they remember its newest start and the newest
//! entry that it has acknowledged. Raft runs on such a node, but does not vote and does not accept entries or
//! snapshots until
//!
//! 1. a leader has committed an entry at the request of the node, but without its acknowledgement, and
//! 2. the node has stored a copy of that leader's state, including the effects of that entry.
//!
//! # Why this is enough
//!
//! Let *e* be that entry and *T* the leader's term. A majority without this node has acknowledged *e*. At
//! that moment, none of its members had voted in a later term.
//!
//! - Every entry that was committed earlier with this node's acknowledgement is in the leader's log before
//!   *e*: a majority without this node follows the leader, so the leader has all committed entries.
//! - A forgotten vote elects no leader. Its candidate also needs the vote of a node that has acknowledged
//!   *e*. If that node had voted for the candidate before, it would not have acknowledged *e*. If it is asked
//!   later, it refuses, because the candidate stood before *e* was proposed and does not have it.
//!
//! The crate `tests/raft-model` checks this rule with a model checker, and also that weaker rules fail.
//!
//! # After a crash of the machine
//!
//! Votes are given before they are synced ([`statedb::store::election`]). If only they may be forgotten, the
//! node asks a leader to commit an entry, as above, and follows it. If there is no leader, because the other
//! nodes have crashed, too, the node only votes in terms after every term in which it can have voted. That
//! would always be safe, but it would depose a leader.
//!
//! Sometimes entries are acknowledged before they are synced, too ([`super::acknowledge`]). After a crash in
//! that time, the node is rebuilt from a leader like one that has lost its disk. Without a leader, it asks
//! all other nodes for their newest entries, twice. From then on it votes for no candidate with an older log
//! than the newest one. Let *e* be a committed entry that this node has acknowledged and forgotten.
//!
//! - If *e* is committed before the second round, a majority has it. Another member of this majority reports
//!   it, unless that one has forgotten it, too.
//! - If *e* is committed later, its leader still runs. It had *e* before this node had it, so it reports *e*.
//!   In the second round, it must have the same start as in the first one: it would not be the leader
//!   otherwise.
//!
//! If a node is missing for [`GO_ON_AFTER`], the others go on without it, provided that they can elect a
//! leader. What only that node still knows was never synced on a majority, and is given up. When it is back,
//! it learns from its peers that it has to be rebuilt. In the same way, they vote for candidates with older
//! logs if the node with the newest one is not elected.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::raft::VoteRequest;
use openraft::type_config::alias::SnapshotOf;
use proto::pb::raft::v1 as pb;
use statedb::store::StoreError;
use statedb::store::election::{ElectionStore, Forgotten, Start};
use statedb::store::log::Position;
use statedb::{LogId, NodeId};
use tokio::time::Instant;
use tonic::Status;
use tracing::{info, warn};

use super::log_storage::log_id;
use super::network::{self, Peers};
use super::state_machine::SnapshotState;
use super::types::{TypeConfig, Vote};
use super::voting::Voting;
use super::{RaftNode, convert};
use crate::cluster::net::access::Caller;

/// How long a leader may take to commit an entry for this node: the limit of a proposal, plus the time on the
/// network.
const CONFIRM_TIMEOUT: Duration = Duration::from_millis(2500);

/// The same limit at the start after a crash of the machine. It is shorter, because the node cannot serve
/// until then. Without a leader, the peers usually answer at once, or are down.
const CONFIRM_AT_START_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause between two attempts to find a leader.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(200);

/// The pause after a failed attempt to copy the leader's state. For each attempt, the leader has to copy all
/// opens.
const COPY_AGAIN_AFTER: Duration = Duration::from_secs(5);

/// How long a leader may take until it begins to send its state. It first makes a copy, which takes a second
/// for a million opens.
const COPY_START_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a peer may take to say what it remembers of this node, and the pause between two attempts.
const RECALL_TIMEOUT: Duration = Duration::from_secs(1);
const RECALL_AGAIN_AFTER: Duration = Duration::from_secs(1);

/// How long nodes that may have forgotten entries wait for others, if a majority is there. The default
/// timeout of a durable open: most clients have stopped reconnecting by then.
const GO_ON_AFTER: Duration = Duration::from_secs(60);

/// How often that is checked after a node has recovered.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Why a node does not take part yet after it may have forgotten votes or entries. Until then it neither
/// votes nor acknowledges entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RecoveryStatus {
    /// There is no leader with a majority that does not need this node.
    Waiting {
        /// The nodes that do not answer.
        silent: Vec<NodeId>,
        /// The nodes that may have forgotten something, too. In a new cluster, these are all nodes.
        recovering: Vec<NodeId>,
    },
    /// The state of the leader is being copied.
    Copying {
        /// The leader.
        from: NodeId,
        /// How many records have been received.
        records: u64,
    },
    /// An attempt has failed. The node tries again.
    Failed {
        /// Why.
        reason: String,
    },
}

/// The status before the node has asked its peers.
impl Default for RecoveryStatus {
    fn default() -> Self {
        Self::Waiting { silent: Vec::new(), recovering: Vec::new() }
    }
}

impl fmt::Display for RecoveryStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            "this node does not take part yet, because it has lost data, or its machine has crashed: ",
        )?;
        match self {
            Self::Waiting { silent, recovering } if silent.is_empty() && recovering.is_empty() => {
                f.write_str("it waits for the others to elect a leader")
            }
            Self::Waiting { silent, recovering } => {
                let list =
                    |nodes: &[NodeId]| nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
                f.write_str("it waits for the others")?;
                if !silent.is_empty() {
                    write!(f, "; no answer from {}", list(silent))?;
                }
                if !recovering.is_empty() {
                    write!(f, "; not taking part either: {}", list(recovering))?;
                }
                Ok(())
            }
            Self::Copying { from, records } => {
                write!(f, "it copies the state of node {from}, {records} records so far")
            }
            Self::Failed { reason } => write!(f, "it cannot be rebuilt: {reason}"),
        }
    }
}

/// The answers of the peers to a request to confirm.
#[derive(Debug, Default)]
struct Answers {
    /// The leader, and the entry that it has committed without this node.
    confirmed: Option<(u64, LogId)>,
    silent: Vec<NodeId>,
    recovering: Vec<NodeId>,
    /// The start of each peer that has answered.
    starts: BTreeMap<u64, u64>,
    /// How many of these peers vote, or will do so without a leader.
    voters: usize,
    /// The newest entry of all these peers.
    newest: Option<Position>,
    /// Whether one of them leads.
    has_leader: bool,
}

/// What the peers have reported while there was no leader.
#[derive(Debug, Default)]
struct Reports {
    /// The peers that do not answer, and since when exactly these do not. `None` if there is no majority.
    silent: Option<(Vec<NodeId>, Instant)>,
    /// The start of each peer in the last round.
    starts: BTreeMap<u64, u64>,
    /// The newest entry of all nodes.
    newest: Option<Position>,
}

impl Reports {
    /// Adds a round. Returns whether the reports are complete. `nodes` is the number of all nodes, and
    /// `is_elsewhere` says whether other nodes hear a silent one.
    fn add(&mut self, answers: &Answers, nodes: usize, is_elsewhere: impl Fn(NodeId) -> bool) -> bool {
        let silent = &answers.silent;
        // Without a majority for an election, the silent nodes are needed as they are.
        if answers.voters < nodes / 2 {
            self.silent = None;
        } else if self.silent.as_ref().is_none_or(|(known, _)| known != silent) {
            self.silent = Some((silent.clone(), Instant::now()));
        }
        let goes_on = self.silent.as_ref().is_some_and(|(_, since)| since.elapsed() >= GO_ON_AFTER)
            && !silent.iter().any(|node| is_elsewhere(*node));
        if answers.has_leader || !(silent.is_empty() || goes_on) {
            self.starts.clear();
            return false;
        }
        self.newest = self.newest.max(answers.newest);
        std::mem::replace(&mut self.starts, answers.starts.clone()) == answers.starts
    }
}

/// Asks all peers to commit an entry. Returns when one of them has done so, or all have answered. `term` is
/// that of this node's vote.
async fn ask_to_confirm(peers: &Peers, term: u64) -> Answers {
    let ask = |mut peer: network::Peer| async move {
        let request = pb::ConfirmRequest { envelope: Some(peer.envelope), term };
        (peer.envelope.to, network::within(CONFIRM_TIMEOUT, peer.client.confirm(request)).await)
    };
    let mut asked: FuturesUnordered<_> = peers.ids().filter_map(|id| peers.control(id)).map(ask).collect();
    let mut answers = Answers::default();
    while let Some((peer, answer)) = asked.next().await {
        match answer.map(tonic::Response::into_inner) {
            Ok(pb::ConfirmResponse { committed: Some(log_id), .. }) => {
                return Answers { confirmed: Some((peer, log_id.into())), ..answers };
            }
            Ok(pb::ConfirmResponse { is_recovering, last, start, leads, needs_leader, .. }) => {
                if is_recovering {
                    answers.recovering.push(NodeId(peer));
                }
                answers.starts.insert(peer, start);
                answers.voters += usize::from(!needs_leader);
                let last = last.map(Position::from);
                answers.newest = answers.newest.max(last);
                answers.has_leader |= leads;
            }
            Err(_) => answers.silent.push(NodeId(peer)),
        }
    }
    // The answers come in any order.
    answers.silent.sort_unstable();
    answers.recovering.sort_unstable();
    answers
}

/// Makes sure, before Raft starts, that votes forgotten in a crash of the machine cannot count.
pub(super) async fn settle_votes(id: u64, voting: &Voting, peers: &Peers) -> Result<(), StoreError> {
    if voting.store().forgotten() != Forgotten::Votes {
        return Ok(());
    }
    let term = voting.store().vote().map_or(0, |vote| vote.term);
    let answers = tokio::time::timeout(CONFIRM_AT_START_TIMEOUT, ask_to_confirm(peers, term)).await;
    match answers.unwrap_or_default().confirmed {
        Some((leader, _)) => {
            info!(leader, "the machine has crashed; this node follows the current leader")
        }
        None => {
            let vote = voting.store().vote_beyond_forgotten(id);
            info!(
                term = vote.term,
                "the machine has crashed and there is no leader; this node votes from this term on"
            );
            voting.write(move |store| store.save_vote(vote)).await?;
        }
    }
    voting.write(ElectionStore::remember).await
}

impl RaftNode {
    /// Why this node neither votes nor acknowledges entries. `None` if it takes part.
    #[must_use]
    pub fn recovery(&self) -> Option<RecoveryStatus> {
        self.recovery.borrow().clone()
    }

    /// Rebuilds this node from the leader. Returns when it may take part.
    pub(super) async fn recover(&self) {
        let mut reports = Reports::default();
        while let Err(status) = self.rebuild(&mut reports).await {
            let pause = match &status {
                RecoveryStatus::Failed { .. } => {
                    warn!("{status}");
                    COPY_AGAIN_AFTER
                }
                _ => {
                    if self.recovery.borrow().as_ref() != Some(&status) {
                        info!("{status}");
                    }
                    ASK_AGAIN_AFTER
                }
            };
            self.recovery.send_replace(Some(status));
            tokio::time::sleep(pause).await;
        }
    }

    async fn rebuild(&self, reports: &mut Reports) -> Result<(), RecoveryStatus> {
        let failed = |reason: String| RecoveryStatus::Failed { reason };
        let applied = self.read(statedb::State::applied).map(|applied| applied.index);
        let answers = ask_to_confirm(&self.peers, self.term()).await;
        let Some((leader, committed)) = answers.confirmed else {
            let has_log = self.voting.store().forgotten() == Forgotten::NewestEntries;
            if has_log && reports.add(&answers, self.voters.len(), |node| self.is_elsewhere(node)) {
                return self.go_on_without_leader(reports.newest, answers.silent).await.map_err(failed);
            }
            let Answers { silent, recovering, .. } = answers;
            return Err(RecoveryStatus::Waiting { silent, recovering });
        };
        // The others have gone on without entries that only this node had synced. Each question adds an
        // entry.
        if applied >= Some(committed.index) {
            return Err(RecoveryStatus::default());
        }
        let (vote, snapshot) =
            self.copy_state(leader).await.map_err(|status| failed(status.message().to_owned()))?;
        let copied = snapshot.meta.last_log_id.as_ref().map(convert::state_log_id);
        if copied < Some(committed) {
            return Err(failed("the copy lacks a committed entry".to_owned()));
        }
        // The directory may be a copy from another history of this cluster. openraft would prefer its
        // entries, or stop this node.
        let own_vote = self.vote();
        if own_vote > vote || applied >= copied.map(|copied| copied.index) {
            return Err(failed(format!(
                "the data directory has data that the cluster does not know (term {}); move the directory \
                 away and start this node with an empty one",
                own_vote.leader_id.term
            )));
        }
        let installed = self.raft.install_full_snapshot(vote, snapshot).await;
        let response = installed.map_err(|error| failed(error.to_string()))?;
        if response.vote != vote {
            return Err(failed("another leader was elected meanwhile".to_owned()));
        }
        self.voting.remember().await.map_err(|error| failed(error.to_string()))?;
        info!(leader, %committed, "this node was rebuilt from the leader, and takes part again");
        Ok(())
    }

    /// Whether this node must not leave a silent one behind, because others hear it. If a third node hears
    /// both, only one of them may leave the other behind.
    fn is_elsewhere(&self, node: NodeId) -> bool {
        node.0 < self.id && self.liveness.is_reachable_from_some_node(node)
    }

    /// Takes part again, with what the other nodes have reported. `missing` are the nodes without an answer.
    async fn go_on_without_leader(
        &self,
        newest: Option<Position>,
        missing: Vec<NodeId>,
    ) -> Result<(), String> {
        let store = self.voting.store();
        for NodeId(peer) in &missing {
            let peer = *peer;
            self.voting
                .write(move |store| store.leave_behind(peer))
                .await
                .map_err(|error| error.to_string())?;
        }
        let newest = newest.max(self.last_position());
        // In this term the node votes for itself, so in no earlier one for anybody. The peers hear of this
        // vote. One that saw its own name there would take it for its own, and could lead with an older one.
        let beyond = store.vote_beyond_forgotten(self.id);
        let vote = Vote::new(beyond.term, beyond.voted_for);
        let request = VoteRequest { leadership_transfer: true, ..VoteRequest::new(vote, newest.map(log_id)) };
        let response = self.raft.vote(request).await.map_err(|error| error.to_string())?;
        if !response.vote_granted {
            return Err(format!("its vote is {}, although no later term was reserved", response.vote));
        }
        self.voting.elect_from(newest).await.map_err(|error| error.to_string())?;
        let newest = newest.map_or(0, |newest| newest.index);
        info!(
            newest,
            ?missing,
            "there is no leader; this node takes part again and elects one that has all entries"
        );
        Ok(())
    }

    /// Gives up the leadership for an election in a later term than `term`, in which the vote of `peer` is.
    /// That peer can follow the new leader.
    pub(super) async fn step_down(&self, term: u64, peer: u64) -> Result<(), String> {
        info!(term, peer, "a node that recovers has voted in a later term; stepping down for an election");
        let last = self.last_position().map(log_id);
        let request =
            VoteRequest { leadership_transfer: true, ..VoteRequest::new(Vote::new(term, peer), last) };
        self.raft.vote(request).await.map(drop).map_err(|error| error.to_string())
    }

    /// Lets this node vote for any candidate if none with all entries is elected. The node that had them may
    /// have died, or was left behind by others.
    pub(super) async fn elect_any_in_the_end(&self) {
        let mut since = Instant::now();
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let peers = self.liveness.peers();
            let missing: Vec<_> =
                peers.iter().filter(|peer| !peer.is_reachable).map(|peer| peer.node).collect();
            // Without a majority this node must not leave the others behind. They may have a leader, or be
            // needed to elect one.
            let voters = peers.iter().filter(|peer| peer.is_reachable && !peer.is_recovering).count();
            let has_majority = self.voting.state_is_intact() && voters >= self.voters.len() / 2;
            let is_stuck = has_majority
                && !self.liveness.has_quorum()
                && !self.voting.store().may_elect(self.last_position())
                && !missing.iter().any(|node| self.is_elsewhere(*node));
            if !is_stuck {
                since = Instant::now();
            } else if since.elapsed() >= GO_ON_AFTER {
                warn!("no node with all known entries can be elected; this node votes for others, too");
                let written = self.voting.write(move |store| {
                    missing.into_iter().try_for_each(|peer| store.leave_behind(peer.0))?;
                    store.elect_any()
                });
                if let Err(error) = written.await {
                    return warn!(%error, "cannot store that");
                }
            }
        }
    }

    /// Receives the state of the leader, and its vote.
    async fn copy_state(&self, leader: u64) -> Result<(Vote, SnapshotOf<TypeConfig, SnapshotState>), Status> {
        let mut peer = self.peers.bulk(leader).ok_or_else(|| Status::not_found("it is not a peer"))?;
        let request = pb::CopyStateRequest { envelope: Some(peer.envelope) };
        let mut chunks =
            network::within(COPY_START_TIMEOUT, peer.client.copy_state(request)).await?.into_inner();
        let status = |records| Some(RecoveryStatus::Copying { from: NodeId(leader), records });
        let progress = |records| drop(self.recovery.send_replace(status(records)));
        self.receive_snapshot(&Caller::node(leader), &mut chunks, progress).await
    }

    /// After each start of this node or a peer, asks that peer what it remembers of this node.
    pub(super) async fn compare_starts(&self) {
        let mut unknown = self.unknown_starts.subscribe();
        loop {
            let peers = unknown.borrow_and_update().clone();
            let recalled = futures::future::join_all(peers.iter().map(|peer| self.recall(*peer))).await;
            let is_complete = recalled.iter().all(|recalled| *recalled);
            let known = peers.into_iter().zip(recalled).filter(|(_, recalled)| *recalled);
            self.unknown_starts.send_if_modified(|unknown| {
                for (peer, _) in known {
                    unknown.remove(&peer);
                }
                false
            });
            tokio::select! {
                () = tokio::time::sleep(RECALL_AGAIN_AFTER), if !is_complete => {}
                // The sender lives as long as `self`.
                _ = unknown.changed() => {}
            }
        }
    }

    /// Asks a peer what it remembers of this node, and forgets if it remembers more. Returns false if there
    /// is no answer.
    pub(super) async fn recall(&self, peer: u64) -> bool {
        let Some(mut client) = self.peers.control(peer) else { return true };
        let request = pb::RecallRequest { envelope: Some(client.envelope) };
        let answer = network::within(RECALL_TIMEOUT, client.client.recall(request)).await;
        let Ok(answer) = answer.map(tonic::Response::into_inner) else { return false };
        let (start, known) = (Start::from(answer.start), Start::from(answer.known_start));
        let (store, last_log_index) = (self.voting.store(), self.status().last_log_index);
        let is_superseded = store.start().is_superseded_by(known);
        // A peer that was left behind remembers entries that the cluster has given up.
        let acknowledged = answer.acknowledged.filter(|_| !start.is_superseded_by(store.start_of(peer)));
        let is_lost =
            |index| Some(index) > last_log_index && !store.knows_of_loss(index, self.last_position());
        let has_lost_entries = acknowledged.is_some_and(is_lost);
        let mut written = self.voting.write(move |store| store.peer_started(peer, start)).await;
        if is_superseded || has_lost_entries {
            warn!(
                peer,
                acknowledged,
                last_log_index,
                "a peer remembers later data of this node than its data directory has, which must be an old \
                 copy: this node is rebuilt from the others"
            );
            self.peers.forget_acknowledged();
            written = written.and(self.voting.forget(known).await);
        }
        if let Err(error) = written {
            warn!(%error, "cannot store what a peer remembers");
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The answers of nodes 2 and 3 to node 1, with the start of node 3. `None` if node 3 does not answer.
    fn answers(start: Option<u64>, newest: u64) -> Answers {
        let starts = [(2, 7)].into_iter().chain(start.map(|start| (3, start)));
        Answers {
            silent: if start.is_none() { vec![NodeId(3)] } else { Vec::new() },
            voters: starts.clone().count(),
            starts: starts.collect(),
            newest: Some(Position { term: 1, index: newest }),
            ..Answers::default()
        }
    }

    #[tokio::test]
    async fn without_a_leader_all_other_nodes_have_to_report_twice() {
        let mut reports = Reports::default();
        let mut add = |answers: Answers| reports.add(&answers, 3, |_| false);
        assert!(!add(answers(Some(5), 9)));
        assert!(!add(answers(Some(6), 8)), "node 3 was started again");
        assert!(!add(answers(None, 8)));
        assert!(!add(answers(None, 8)), "node 3 may know more");
        assert!(!add(Answers { has_leader: true, ..answers(Some(6), 8) }), "the leader can help");
        assert!(!add(answers(Some(6), 8)));
        assert!(add(answers(Some(6), 8)));
        assert_eq!(reports.newest, Some(Position { term: 1, index: 9 }), "of all rounds");
    }

    #[tokio::test(start_paused = true)]
    async fn a_missing_node_is_waited_for_unless_other_nodes_hear_it() {
        let mut reports = Reports::default();
        assert!(!reports.add(&answers(None, 9), 3, |_| false));
        tokio::time::advance(GO_ON_AFTER).await;
        assert!(!reports.add(&answers(None, 9), 3, |_| true));
        assert!(!reports.add(&answers(None, 9), 3, |_| false));
        assert!(reports.add(&answers(None, 9), 3, |_| false));
    }

    /// Node 3 would have to be rebuilt, too, and no majority would ever vote again.
    #[tokio::test(start_paused = true)]
    async fn a_missing_node_is_not_left_behind_if_the_others_cannot_elect_a_leader() {
        let mut reports = Reports::default();
        let node_2_is_empty = Answers { voters: 0, ..answers(None, 9) };
        for _ in 0..4 {
            assert!(!reports.add(&node_2_is_empty, 3, |_| false));
            tokio::time::advance(GO_ON_AFTER).await;
        }
        let node_3_is_back = Answers { voters: 1, ..answers(Some(5), 9) };
        assert_eq!([(); 2].map(|()| reports.add(&node_3_is_back, 3, |_| false)), [false, true]);
    }
}
