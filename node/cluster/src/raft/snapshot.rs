//! Receives and checks snapshots from the leader, and provides snapshots to peers that are being rebuilt.

use std::sync::Arc;
use std::time::Duration;

use openraft::SnapshotMeta;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::type_config::alias::SnapshotOf;
use prost::Message;
use proto::WireError;
use proto::convert::required;
use proto::pb::raft::v1 as pb;
use proto::pb::storage::v1 as stored;
use statedb::{Record, State};
use support::tasks;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::base::Base;
use super::bounds::{self, Known};
use super::convert;
use super::leadership::Leadership;
use super::message_checks::MessageChecks;
use super::network::{self, Peers, invalid, stopped};
use super::state_machine::{Raft, SnapshotState};
use super::store::Store;
use super::types::{StoredMembership, TypeConfig, Vote};
use super::watched::Watched;
use crate::history::ReplicatedHistory;
use crate::identity::Identity;
use crate::net::access::Caller;
use crate::os;

/// The maximum number of records in a snapshot. It is larger than the number of opens, shares and deletions
/// that a state can hold together, even with each of their limits at its maximum.
const SNAPSHOT_RECORDS_MAX: usize = 16 * 1024 * 1024;

/// The maximum size in bytes of the failover history in a snapshot. It is enough to list
/// [`SNAPSHOT_RECORDS_MAX`] opens that are waiting to be reclaimed.
const HISTORY_LEN_MAX: usize = 512 * 1024 * 1024;

/// How long the next message of a snapshot may take.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// Transfers the whole replicated state between this node and a peer.
pub(super) struct Snapshots {
    identity: Identity,
    openraft: Raft,
    watched: Watched,
    store: Arc<Store>,
    peers: Peers,
    leadership: Arc<Leadership>,
    checks: MessageChecks,
}

impl Snapshots {
    pub(super) fn new(base: &Base) -> Self {
        Self {
            identity: base.identity.clone(),
            openraft: base.openraft.clone(),
            watched: base.watched.clone(),
            store: Arc::clone(&base.store),
            peers: base.peers.clone(),
            leadership: Arc::clone(&base.leadership),
            checks: base.checks.clone(),
        }
    }

    /// Receives a snapshot from the leader, and replaces the state of this node with it.
    pub(super) async fn install(
        &self,
        caller: Caller,
        mut chunks: Streaming<pb::SnapshotChunk>,
    ) -> Result<pb::SnapshotResponse, Status> {
        let (vote, snapshot) = self.receive(&caller, &mut chunks, |_| {}).await?;
        let response = self.openraft.install_full_snapshot(vote, snapshot).await.map_err(stopped)?;
        Ok(pb::SnapshotResponse { vote: Some(convert::vote_to_pb(&response.vote)) })
    }

    /// Streams this leader's snapshot to the peer `to`, which has asked to be rebuilt.
    pub(super) async fn copy_to(&self, to: u64) -> Result<ReceiverStream<pb::SnapshotChunk>, Status> {
        let unavailable = || Status::unavailable("this node is not the leader, or has no snapshot yet");
        let leading = self.leadership.leading().ok_or_else(unavailable)?;
        let peer = self.peers.bulk(to).ok_or_else(unavailable)?;
        let snapshot = self.openraft.get_snapshot().await.map_err(stopped)?.ok_or_else(unavailable)?;
        let vote = Vote::new_committed(leading.term, self.identity.id);
        let chunks = network::send_snapshot(peer.envelope, &vote, snapshot);
        chunks.map_err(|error| Status::internal(error.to_string()))
    }

    /// Receives a snapshot from the leader, which is `caller`. Returns the leader's vote and the snapshot.
    /// Calls `progress` with the number of records received so far.
    pub(super) async fn receive(
        &self,
        caller: &Caller,
        chunks: &mut Streaming<pb::SnapshotChunk>,
        progress: impl Fn(u64),
    ) -> Result<(Vote, SnapshotOf<TypeConfig, SnapshotState>), Status> {
        use pb::snapshot_chunk::Chunk;
        const MESSAGE: &str = "SnapshotChunk";
        // Each message has a timeout, because the peer may hang.
        let mut next = async || {
            let chunk = network::within(CHUNK_TIMEOUT, chunks.message()).await?;
            Ok::<_, Status>(chunk.and_then(|chunk| chunk.chunk))
        };
        let Some(Chunk::Head(head)) = next().await? else {
            return Err(invalid(WireError::missing(MESSAGE, "head")));
        };
        let from = self.checks.sender(caller, head.envelope)?;
        let known = self.checks.known();
        let vote = convert::vote_of_sender("SnapshotHead", head.vote, from, &known).map_err(invalid)?;
        let membership = required("SnapshotHead", "membership", head.membership)
            .and_then(convert::stored_membership_from_pb)
            .map_err(invalid)?;
        self.check_head(&vote, head.last_log_id, &membership, &known).map_err(invalid)?;

        let mut records: Vec<Record> = Vec::new();
        let mut history = ReplicatedHistory::default();
        let mut history_len = 0;
        loop {
            match required(MESSAGE, "chunk", next().await?).map_err(invalid)? {
                Chunk::Head(_) => return Err(invalid(WireError::invalid(MESSAGE, "head", "is sent twice"))),
                Chunk::Records(more) => {
                    for record in more.records {
                        records.push(record.try_into().map_err(invalid)?);
                    }
                    if records.len() > SNAPSHOT_RECORDS_MAX {
                        return Err(invalid(WireError::invalid(MESSAGE, "records", "are too many")));
                    }
                    progress(records.len() as u64);
                }
                Chunk::History(more) => {
                    history_len += more.encoded_len();
                    if history_len > HISTORY_LEN_MAX {
                        return Err(invalid(WireError::invalid(MESSAGE, "history", "is too large")));
                    }
                    more.records.into_iter().for_each(|record| history.restore(record));
                }
                Chunk::End(end) if end.records == records.len() as u64 => break,
                Chunk::End(end) => {
                    let what = format!("{}, but {} were received", end.records, records.len());
                    return Err(invalid(WireError::invalid("SnapshotEnd", "records", what)));
                }
            }
        }
        let snapshot =
            self.build(head.last_log_id, membership, records, history, &known).await.map_err(invalid)?;
        Ok((vote, snapshot))
    }

    /// Builds the state from the records of a received snapshot, and checks that its log position, time,
    /// version and counters are plausible.
    async fn build(
        &self,
        last_log_id: Option<stored::LogId>,
        last_membership: StoredMembership,
        records: Vec<Record>,
        history: ReplicatedHistory,
        known: &Known,
    ) -> Result<SnapshotOf<TypeConfig, SnapshotState>, WireError> {
        let invalid = |error: String| WireError::invalid("SnapshotChunk", "records", error);
        let limits = self.store.first_limits;
        // Build the state on a blocking thread, because this is slow if there are many opens.
        let state = os::run_blocking(move || State::from_records(limits, records));
        let state =
            tasks::supervised("decode-snapshot", state).await.map_err(|error| invalid(error.to_string()))?;
        let applied = state.applied();
        if applied != last_log_id.map(Into::into) {
            let found = format!("{last_log_id:?}, but the records are of {applied:?}");
            return Err(WireError::invalid("SnapshotHead", "last_log_id", found));
        }
        known.check_time("StateMeta", "now_ms", state.now())?;
        if let Some(settings) = state.settings() {
            self.identity.supports(settings.version).map_err(invalid)?;
        }
        bounds::check_counters(&state)?;
        let meta = SnapshotMeta { last_log_id: last_log_id.map(convert::log_id_from_pb), last_membership };
        Ok(SnapshotOf::<TypeConfig, _> { meta, snapshot: SnapshotState::Whole(Box::new(state), history) })
    }

    /// Rejects a snapshot if its header could only have come from a faulty leader. Passing such a snapshot to
    /// openraft would stop this node.
    fn check_head(
        &self,
        vote: &Vote,
        last_log_id: Option<stored::LogId>,
        membership: &StoredMembership,
        known: &Known,
    ) -> Result<(), WireError> {
        let invalid = |field, what: String| Err(WireError::invalid("SnapshotHead", field, what));
        let last_log_id = last_log_id.map(convert::log_id_from_pb);
        if membership.log_id() > &last_log_id {
            return invalid("membership", "is newer than the snapshot".to_owned());
        }
        let Some(last) = last_log_id else { return Ok(()) };
        known.check_index("SnapshotHead", "last_log_id", last.index)?;
        let term = last.leader_id.term;
        let leaders = vote.leader_id.term;
        if term > leaders {
            return invalid(
                "last_log_id",
                format!("is of term {term}, which is after the leader's term {leaders}"),
            );
        }
        let applied = self.watched.metrics.borrow_watched().last_applied;
        if applied.is_some_and(|applied| last > applied && last.index <= applied.index) {
            return invalid("last_log_id", format!("{last} contradicts the entry that is applied here"));
        }
        Ok(())
    }
}
