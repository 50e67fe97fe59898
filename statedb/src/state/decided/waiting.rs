//! Requests that wait for breaks, in the order of the log.

use std::collections::{BTreeMap, BTreeSet};

use crate::state::{
    ClientGuid, Create, CreateGuid, DurableFileId, EventKind, FileKey, Operation, Outcome, Owner, Rejection,
    SessionId, State,
};

/// A request that waits until other clients' oplocks or leases on a file are broken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitingRequest {
    /// Its log index. Earlier requests are decided first.
    pub index: u64,
    /// The incarnation that has sent it.
    pub owner: Owner,
    /// Its sequence.
    pub sequence: u64,
    /// The file.
    pub file: FileKey,
    /// The CREATE or operation that waits.
    pub action: WaitingAction,
}

/// What waits for breaks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WaitingAction {
    /// A CREATE.
    Create {
        /// The id that the open will have.
        durable_file_id: DurableFileId,
        /// The request.
        create: Box<Create>,
    },
    /// An operation through an open.
    Operation {
        /// The open.
        open: DurableFileId,
        /// The operation.
        operation: Operation,
    },
}

impl WaitingRequest {
    /// The key that matches a replay to this waiting CREATE. `None` if the request cannot be replayed.
    fn replay_key(&self) -> Option<(ClientGuid, CreateGuid)> {
        let WaitingAction::Create { create, .. } = &self.action else { return None };
        let request = create.contexts.durable_request_v2?;
        Some((create.client.client_guid, request.create_guid))
    }

    /// The id that the open of a CREATE will have.
    fn durable_file_id(&self) -> Option<DurableFileId> {
        match &self.action {
            WaitingAction::Create { durable_file_id, .. } => Some(*durable_file_id),
            WaitingAction::Operation { .. } => None,
        }
    }

    /// The session of a waiting CREATE. `None` for an operation, which is cancelled together with its open.
    pub(crate) fn session(&self) -> Option<SessionId> {
        match &self.action {
            WaitingAction::Create { create, .. } => Some(create.client.session),
            WaitingAction::Operation { .. } => None,
        }
    }
}

/// All waiting requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct WaitingTable {
    by_index: BTreeMap<u64, WaitingRequest>,
    by_file: BTreeSet<(FileKey, u64)>,
    by_request: BTreeMap<(Owner, u64), u64>,
    by_replay_key: BTreeSet<(ClientGuid, CreateGuid, u64)>,
    by_durable_file_id: BTreeSet<(DurableFileId, u64)>,
}

impl WaitingTable {
    pub(crate) fn len(&self) -> usize {
        self.by_index.len()
    }

    pub(crate) fn get(&self, index: u64) -> Option<&WaitingRequest> {
        self.by_index.get(&index)
    }

    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &WaitingRequest> {
        self.by_index.values()
    }

    /// The requests for a file, in the order of the log.
    pub(crate) fn of_file(&self, file: FileKey) -> Vec<u64> {
        self.by_file.range((file, u64::MIN)..=(file, u64::MAX)).map(|(_, index)| *index).collect()
    }

    /// The requests of an SMB server.
    pub(crate) fn of_owner(&self, owner: Owner) -> Vec<u64> {
        self.by_request.range((owner, u64::MIN)..=(owner, u64::MAX)).map(|(_, index)| *index).collect()
    }

    /// The waiting request of an SMB server with this sequence.
    pub(crate) fn of_request(&self, owner: Owner, sequence: u64) -> Option<u64> {
        self.by_request.get(&(owner, sequence)).copied()
    }

    /// Whether a CREATE of this client with this CreateGuid waits.
    pub(crate) fn has(&self, client_guid: ClientGuid, create_guid: CreateGuid) -> bool {
        let range = (client_guid, create_guid, u64::MIN)..=(client_guid, create_guid, u64::MAX);
        self.by_replay_key.range(range).next().is_some()
    }

    /// Whether a waiting CREATE has reserved this id for its open.
    pub(crate) fn has_id(&self, id: DurableFileId) -> bool {
        self.by_durable_file_id.range((id, u64::MIN)..=(id, u64::MAX)).next().is_some()
    }

    pub(crate) fn insert(&mut self, waiting: WaitingRequest) -> Option<WaitingRequest> {
        let index = waiting.index;
        let before = self.remove(index);
        self.by_file.insert((waiting.file, index));
        self.by_request.insert((waiting.owner, waiting.sequence), index);
        self.by_replay_key.extend(waiting.replay_key().map(|(client, guid)| (client, guid, index)));
        self.by_durable_file_id.extend(waiting.durable_file_id().map(|id| (id, index)));
        self.by_index.insert(index, waiting);
        before
    }

    pub(crate) fn remove(&mut self, index: u64) -> Option<WaitingRequest> {
        let waiting = self.by_index.remove(&index)?;
        self.by_file.remove(&(waiting.file, index));
        self.by_request.remove(&(waiting.owner, waiting.sequence));
        if let Some((client, guid)) = waiting.replay_key() {
            self.by_replay_key.remove(&(client, guid, index));
        }
        if let Some(id) = waiting.durable_file_id() {
            self.by_durable_file_id.remove(&(id, index));
        }
        Some(waiting)
    }
}

impl State {
    /// Makes a request wait.
    pub(crate) fn wait(
        &mut self,
        owner: Owner,
        sequence: u64,
        file: FileKey,
        action: WaitingAction,
    ) -> Result<Outcome, Rejection> {
        let limit = self.limits.waiting_max;
        if self.waiting.len() as u64 >= limit {
            return Err(Rejection::TooManyWaiting { limit });
        }
        let index = self.applied().expect("a request is an applied entry").index;
        self.waiting.insert(WaitingRequest { index, owner, sequence, file, action });
        self.changes.waiting.insert(index);
        Ok(Outcome::BreakPending)
    }

    /// Marks the requests for this file as possibly unblocked. They are decided again at the end of this
    /// command, after all its other changes.
    pub(crate) fn recheck_waiting_for(&mut self, file: FileKey) {
        self.files_to_recheck.insert(file);
    }

    /// The expired opens that could affect the waiting requests of the files in `files_to_recheck`.
    pub(crate) fn overdue_opens_before_recheck(&self) -> Vec<DurableFileId> {
        let waiting = self.files_to_recheck.iter().flat_map(|file| self.waiting.of_file(*file));
        let waiting = waiting.filter_map(|index| self.waiting.get(index));
        let files: BTreeSet<_> =
            waiting.flat_map(|waiting| self.files_affected_by(&waiting.action)).collect();
        let opens = files.into_iter().flat_map(|file| self.opens.of_file(file));
        let overdue = opens.filter(|open| open.deadline().is_some_and(|deadline| deadline <= self.now));
        overdue.map(|open| open.description.durable_file_id).collect()
    }

    /// Decides the waiting requests of the files in `files_to_recheck`, in log order. A decision can add
    /// further files, or the same file again. The loop terminates because each decision leaves fewer requests
    /// waiting.
    pub(crate) fn decide_rechecked(&mut self) {
        while let Some(file) = self.files_to_recheck.pop_first() {
            self.orphan_opens_of_file(file);
            for index in self.waiting.of_file(file) {
                let Some(waiting) = self.waiting.get(index).cloned() else { continue };
                for file in self.files_affected_by(&waiting.action) {
                    self.orphan_opens_of_file(file);
                }
                let decided = match &waiting.action {
                    WaitingAction::Create { durable_file_id, create } => {
                        self.open_or_break(waiting.owner, *durable_file_id, create)
                    }
                    WaitingAction::Operation { open, operation } => {
                        self.operate_or_break(waiting.owner, *open, operation)
                    }
                };
                match decided {
                    Ok(Outcome::BreakPending) => {}
                    decided => self.finish_waiting(index, decided.unwrap_or_else(Outcome::Rejected)),
                }
            }
        }
    }

    fn finish_waiting(&mut self, index: u64, outcome: Outcome) {
        let Some(waiting) = self.waiting.remove(index) else { return };
        self.changes.waiting.insert(index);
        let WaitingRequest { owner, sequence, .. } = waiting;
        let Ok(node) = self.live_node(owner) else { return };
        // Replace the cached interim response with the final response.
        if sequence >= node.first_outstanding {
            node.responses.insert(sequence, outcome.clone());
            self.changes.nodes.insert(owner.node);
        }
        self.emit(Some(owner), EventKind::RequestFinished { sequence, outcome });
    }

    pub(crate) fn cancel_waiting(&mut self, index: u64, why: Rejection) {
        self.finish_waiting(index, Outcome::Rejected(why));
    }

    pub(crate) fn cancel(&mut self, owner: Owner, sequence: u64) -> Outcome {
        if let Some(index) = self.waiting.of_request(owner, sequence) {
            self.cancel_waiting(index, Rejection::Cancelled);
        }
        Outcome::Cancelled
    }

    /// Cancels the waiting CREATEs of a session that has ended.
    pub(crate) fn cancel_waiting_of_session(&mut self, owner: Owner, session: SessionId) {
        for index in self.waiting.of_owner(owner) {
            if self.waiting.get(index).is_some_and(|waiting| waiting.session() == Some(session)) {
                self.cancel_waiting(index, Rejection::Cancelled);
            }
        }
    }

    /// Forgets the waiting requests of an SMB server that is down.
    pub(crate) fn forget_waiting_of(&mut self, owner: Owner) {
        for index in self.waiting.of_owner(owner) {
            self.waiting.remove(index);
            self.changes.waiting.insert(index);
        }
    }
}
