//! Conversions between openraft's types and their protobuf messages.
//!
//! These are functions instead of `From`, because both types belong to other crates.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use prost::Message;
use proto::WireError;
use proto::convert::{decode_stored, required};
use proto::pb::raft::v1 as pb;
use proto::pb::storage::v1 as stored;
use statedb::{Command, Timestamp};

use super::activity::Activity;
use super::bounds::Known;
use super::types::{
    CommittedLeaderId, Entry, LogId, Membership, Node, Payload, Proposed, StoredMembership, TypeConfig, Vote,
};
use crate::members::Members;
use crate::voters::Voters;

/// Converts openraft's log id to the type that the replicated state uses.
pub(super) fn state_log_id(log_id: &LogId) -> statedb::LogId {
    statedb::LogId { term: log_id.leader_id.term, index: log_id.index }
}

pub(super) fn log_id(log_id: statedb::LogId) -> LogId {
    LogId { leader_id: CommittedLeaderId::from(log_id.term), index: log_id.index }
}

pub(super) fn log_id_to_pb(log_id: &LogId) -> stored::LogId {
    state_log_id(log_id).into()
}

pub(super) fn log_id_from_pb(message: stored::LogId) -> LogId {
    log_id(message.into())
}

pub(super) fn vote_to_pb(vote: &Vote) -> pb::Vote {
    pb::Vote { term: vote.leader_id.term, voted_for: vote.leader_id.voted_for, committed: vote.committed }
}

/// Decodes the vote in a message. An implausibly large term is rejected, because this node might store it
/// permanently; see [`bounds`](super::bounds).
pub(super) fn vote_from_pb(
    message: &'static str,
    vote: Option<pb::Vote>,
    known: &Known,
) -> Result<Vote, WireError> {
    let vote = required(message, "vote", vote)?;
    known.check_term(message, "vote", vote.term)?;
    Ok(vote_from_parts(vote.term, vote.voted_for, vote.committed))
}

/// Decodes the vote in a request of a candidate or a leader. The vote must be for the sender.
pub(super) fn vote_of_sender(
    message: &'static str,
    vote: Option<pb::Vote>,
    from: u64,
    known: &Known,
) -> Result<Vote, WireError> {
    match vote {
        Some(vote) if vote.voted_for != from => {
            let what = format!("is for node {}, but node {from} has sent it", vote.voted_for);
            Err(WireError::invalid(message, "vote", what))
        }
        vote => vote_from_pb(message, vote, known),
    }
}

pub(super) fn vote_from_parts(term: u64, voted_for: u64, committed: bool) -> Vote {
    if committed { Vote::new_committed(term, voted_for) } else { Vote::new(term, voted_for) }
}

/// Builds the payload of a log entry from a command and its timestamps.
pub(super) fn proposed(at: Timestamp, unix_ms: u64, command: Command) -> Proposed {
    let message = stored::ProposedCommand { proposed_at_ms: at.0, command: Some((&command).into()), unix_ms };
    Proposed { at, unix_ms, command, encoded: encode(stored::log_entry::Payload::Command(message)) }
}

fn encode(payload: stored::log_entry::Payload) -> Arc<[u8]> {
    stored::LogEntry { payload: Some(payload) }.encode_to_vec().into()
}

/// Encodes a payload, for the log and for the wire.
pub(super) fn encode_payload(payload: &Payload) -> Arc<[u8]> {
    use stored::log_entry::Payload as PbPayload;
    match payload {
        Payload::Blank => encode(PbPayload::Blank(stored::Blank {})),
        Payload::Normal(proposed) => Arc::clone(&proposed.encoded),
        Payload::Membership(membership) => encode(PbPayload::Membership((&members(membership)).into())),
    }
}

pub(super) fn decode_payload(encoded: Arc<[u8]>) -> Result<Payload, WireError> {
    use stored::log_entry::Payload as PbPayload;
    let message: stored::LogEntry = decode_stored("LogEntry", &encoded)?;
    Ok(match required("LogEntry", "payload", message.payload)? {
        PbPayload::Blank(stored::Blank {}) => Payload::Blank,
        PbPayload::Command(proposed) => Payload::Normal(Arc::new(Proposed {
            at: Timestamp(proposed.proposed_at_ms),
            unix_ms: proposed.unix_ms,
            command: required("ProposedCommand", "command", proposed.command)?.try_into()?,
            encoded,
        })),
        PbPayload::Membership(membership) => Payload::Membership(membership_from_pb(membership)?),
    })
}

fn members(membership: &Membership) -> Members {
    let any = membership.nodes().next().map(|(_, node)| node);
    Members {
        position: None,
        cluster_id: any.map_or(0, |node| node.cluster_id),
        last_node_id: any.map_or(0, |node| node.last_node_id),
        voters: Voters(membership.get_joint_config().clone()),
        nodes: membership.nodes().map(|(id, node)| (*id, node.member.clone())).collect(),
    }
}

pub(super) fn stored_members(stored: &StoredMembership) -> Members {
    let position = stored.log_id().as_ref().map(state_log_id);
    Members { position, ..members(stored.membership()) }
}

pub(super) fn nodes(members: &Members) -> BTreeMap<u64, Node> {
    let Members { cluster_id, last_node_id, .. } = *members;
    let nodes = members.nodes.clone().into_iter();
    nodes.map(|(id, member)| (id, Node { member, cluster_id, last_node_id })).collect()
}

/// Converts `members` to openraft's type. Fails if a set of voters is empty, or if a voter is missing from
/// the list of nodes.
pub(super) fn membership(members: &Members) -> Result<Membership, WireError> {
    if members.voters.0.is_empty() && members.nodes.is_empty() {
        return Ok(Membership::default());
    }
    if members.voters.0.iter().any(BTreeSet::is_empty) {
        return Err(WireError::invalid("Membership", "configs", "contain an empty set of voters"));
    }
    Membership::new(members.voters.0.clone(), nodes(members))
        .map_err(|error| WireError::invalid("Membership", "configs", error.to_string()))
}

fn membership_from_pb(message: stored::Membership) -> Result<Membership, WireError> {
    membership(&message.try_into()?)
}

pub(super) fn stored_membership_to_pb(membership: &StoredMembership) -> stored::StoredMembership {
    (&stored_members(membership)).into()
}

pub(super) fn stored_membership_from_pb(
    message: stored::StoredMembership,
) -> Result<StoredMembership, WireError> {
    let membership = membership_from_pb(required("StoredMembership", "membership", message.membership)?)?;
    Ok(StoredMembership::new(message.log_id.map(log_id_from_pb), membership))
}

pub(super) fn append_request_to_pb(
    request: AppendEntriesRequest<TypeConfig>,
    activity: &Activity,
) -> pb::AppendRequest {
    let entries = request
        .entries
        .iter()
        .map(|entry| pb::Entry {
            log_id: Some(log_id_to_pb(&entry.log_id)),
            payload: encode_payload(&entry.payload).to_vec(),
        })
        .collect();
    let is_canary = |entry: &Entry| matches!(&entry.payload, Payload::Normal(proposed) if proposed.command == Command::Canary);
    pb::AppendRequest {
        padding: if request.entries.iter().any(is_canary) { activity.padding() } else { Vec::new() },
        vote: Some(vote_to_pb(&request.vote)),
        prev_log_id: request.prev_log_id.as_ref().map(log_id_to_pb),
        entries,
        leader_commit: request.leader_commit.as_ref().map(log_id_to_pb),
    }
}

/// Decodes an append request from a leader, and rejects terms and timestamps that are implausibly far ahead
/// of `known`. When a connection opens, the caller initialises `known` with this node's own values. Each call
/// then advances `known` to the values in the request that it has accepted.
pub(super) fn append_request_from_pb(
    request: pb::AppendRequest,
    from: u64,
    known: &mut Known,
) -> Result<AppendEntriesRequest<TypeConfig>, WireError> {
    let vote = vote_of_sender("AppendRequest", request.vote, from, known)?;
    known.term = known.term.max(vote.leader_id.term);
    let entries = request
        .entries
        .into_iter()
        .map(|entry| {
            let payload = decode_payload(entry.payload.into())?;
            if let Payload::Normal(proposed) = &payload {
                known.check_time("ProposedCommand", "proposed_at_ms", proposed.at)?;
                known.now = known.now.max(proposed.at);
            }
            Ok(Entry { log_id: log_id_from_pb(required("Entry", "log_id", entry.log_id)?), payload })
        })
        .collect::<Result<_, WireError>>()?;
    let request = AppendEntriesRequest {
        vote,
        prev_log_id: request.prev_log_id.map(log_id_from_pb),
        entries,
        leader_commit: request.leader_commit.map(log_id_from_pb),
    };
    check_append_request(&request)?;
    Ok(request)
}

/// Rejects a malformed append request, such as one with non-consecutive entries. We must check this
/// ourselves, because openraft trusts its peers, and a gap in the log would stop this node.
fn check_append_request(request: &AppendEntriesRequest<TypeConfig>) -> Result<(), WireError> {
    const MESSAGE: &str = "AppendRequest";
    if !request.vote.committed {
        return Err(WireError::invalid(MESSAGE, "vote", "is not the vote of a leader"));
    }
    let next_after = |field, log_id: &LogId| {
        let next = log_id.index.checked_add(1);
        next.ok_or_else(|| WireError::invalid(MESSAGE, field, "the next index would overflow"))
    };
    let (mut term, mut next) = match &request.prev_log_id {
        Some(prev) => (prev.leader_id.term, next_after("prev_log_id", prev)?),
        None => (0, 0),
    };
    for entry in &request.entries {
        let log_id = &entry.log_id;
        if log_id.index != next || log_id.leader_id.term < term {
            let found = format!(
                "entry {} of term {}, expected entry {next} of term {term} or later",
                log_id.index, log_id.leader_id.term
            );
            return Err(WireError::invalid(MESSAGE, "entries", found));
        }
        term = log_id.leader_id.term;
        next = next_after("entries", log_id)?;
    }
    if term > request.vote.leader_id.term {
        return Err(WireError::invalid(
            MESSAGE,
            "entries",
            format!("are of term {term}, which is after the leader's"),
        ));
    }
    request.leader_commit.as_ref().map_or(Ok(0), |commit| next_after("leader_commit", commit)).map(drop)
}

pub(super) fn append_result_to_pb(result: &AppendResult<TypeConfig>) -> pb::AppendResponse {
    use pb::append_response::Result as PbResult;
    let result = match result {
        Ok(upto) => PbResult::Appended(pb::Appended { upto: upto.as_ref().map(log_id_to_pb) }),
        // The hint is not sent. Without it, the leader finds the newest common entry by binary search.
        Err(AppendError::Conflict { log_id: expect, hint: _ }) => {
            PbResult::Conflict(pb::Conflict { expect: Some(log_id_to_pb(expect)) })
        }
        Err(AppendError::HigherVote(vote)) => PbResult::HigherVote(vote_to_pb(vote)),
    };
    pb::AppendResponse { result: Some(result) }
}

/// The parts of a sent [`AppendEntriesRequest`] against which its response is checked.
#[derive(Clone, Copy, Debug)]
pub(super) struct Asked {
    vote: Vote,
    prev: Option<LogId>,
    last: Option<LogId>,
}

impl Asked {
    pub(super) fn by(request: &AppendEntriesRequest<TypeConfig>) -> Self {
        Self { vote: request.vote, prev: request.prev_log_id, last: request.last_log_id() }
    }
}

/// Decodes the response to the append request that `asked` describes. Rejects the response if it acknowledges
/// entries that were never sent, because Raft would otherwise commit those entries.
pub(super) fn append_result_from_pb(
    response: pb::AppendResponse,
    asked: &Asked,
) -> Result<AppendResult<TypeConfig>, WireError> {
    use pb::append_response::Result as PbResult;
    Ok(match required("AppendResponse", "result", response.result)? {
        PbResult::Appended(appended) => {
            let upto = appended.upto.map(log_id_from_pb);
            if upto > asked.last {
                let found = format!("{upto:?} was not sent; the newest entry was {:?}", asked.last);
                return Err(WireError::invalid("Appended", "upto", found));
            }
            Ok(upto)
        }
        PbResult::Conflict(conflict) => {
            let expect = log_id_from_pb(required("Conflict", "expect", conflict.expect)?);
            if Some(expect) != asked.prev {
                let found = format!("{expect} is not the entry before the sent ones");
                return Err(WireError::invalid("Conflict", "expect", found));
            }
            Err(AppendError::Conflict { log_id: expect, hint: None })
        }
        PbResult::HigherVote(vote) => {
            let known = Known::from(&asked.vote);
            Err(AppendError::HigherVote(vote_from_pb("AppendResponse", Some(vote), &known)?))
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Peer;

    #[test]
    fn a_membership_with_an_empty_set_of_voters_is_rejected() {
        let members = Members::of_file(7, &[Peer::unnamed(1, "node1:7400".to_owned())]);
        let voters = Voters::of([1]).joint_with(BTreeSet::new());
        let error = membership(&Members { voters, ..members }).expect_err("it has no quorum").to_string();
        assert!(error.contains("empty set of voters"), "{error}");
    }

    #[test]
    fn a_node_asks_for_votes_and_leads_only_for_itself() {
        let vote = Some(pb::Vote { term: 3, voted_for: 2, committed: true });
        let received = |from| vote_of_sender("AppendRequest", vote, from, &Known::default());
        assert_eq!(received(2).expect("its own").leader_id.term, 3);
        let error = received(1).expect_err("of another node").to_string();
        assert!(error.contains("is for node 2, but node 1 has sent it"), "{error}");
    }
}
