//! Writes the whole applied state to disk as a checkpoint, so that the log can be purged. The node continues
//! to apply entries during the write.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prost::Message;
use proto::pb::storage::v1 as pb;
use statedb::store::StoreError;
use statedb::store::applied::{AppliedStore, StoredRecord, Table};
use statedb::{Record, Snapshot, State};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::Instant;

use super::store_status::StoreStatus;
use crate::history::ReplicatedHistory;
use crate::os;

/// The checkpoint table that stores the replicated history. The other table numbers are assigned in
/// [`stored_record`].
pub(super) const HISTORY: Table = Table::new(10);

/// How often the free space is checked while a full disk prevents a checkpoint.
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A copy of the state and the history as of one log entry.
pub(super) struct Checkpoint {
    pub(super) meta: pb::AppliedMeta,
    pub(super) state: Snapshot,
    pub(super) history: ReplicatedHistory,
}

/// The checkpoints of a node.
#[derive(Debug)]
pub(super) struct Checkpoints {
    store: Arc<Mutex<AppliedStore>>,
    /// The checkpoint has the effects of all entries before this index.
    next_index: AtomicU64,
    pub(super) status: Arc<StoreStatus>,
}

/// The lock on the store, which must be held to write a checkpoint.
pub(super) type Turn = OwnedMutexGuard<AppliedStore>;

impl Checkpoints {
    /// Wraps `store`, whose checkpoint must include the effects of all log entries before `next_index`.
    pub(super) fn new(store: AppliedStore, next_index: u64) -> Self {
        Self { store: Arc::new(store.into()), next_index: next_index.into(), status: Arc::default() }
    }

    /// Whether the checkpoint on disk includes the effects of the log entry at `index`.
    pub(super) fn cover(&self, index: u64) -> bool {
        index < self.next_index.load(Ordering::Acquire)
    }

    /// Writes and syncs the checkpoint that `take` returns, if any. If the disk is full, waits and calls
    /// `take` again, because the state may have shrunk meanwhile. No other checkpoint is written until the
    /// returned guard is dropped.
    pub(super) async fn write(&self, take: impl Fn() -> Option<Checkpoint>) -> io::Result<Turn> {
        loop {
            let mut store = Arc::clone(&self.store).lock_owned().await;
            self.status.check()?;
            let Some(checkpoint) = take() else { return Ok(store) };
            let began = Instant::now();
            let next_index = checkpoint.meta.applied.map_or(0, |applied| applied.index + 1);
            let write = move || Ok(checkpoint.write_to(&mut store)?.then_some(store));
            if let Some(store) = os::run_blocking(write).await.map_err(|error| self.status.fail(error))? {
                self.next_index.store(next_index, Ordering::Release);
                return Ok(store);
            }
            // The disk is too full, so retry later. Scale the delay with the duration of this attempt,
            // because merely computing the size of a large state takes seconds.
            tokio::time::sleep(SPACE_POLL_INTERVAL + 10 * began.elapsed()).await;
        }
    }
}

impl Checkpoint {
    /// Writes the checkpoint, blocking the thread. If the disk lacks the space, writes nothing and returns
    /// false.
    fn write_to(self, store: &mut AppliedStore) -> Result<bool, StoreError> {
        let Self { meta, state, history } = self;
        let rows = || {
            history.records().map(|(key, row)| StoredRecord {
                table: HISTORY,
                key,
                value: row.encode_to_vec(),
            })
        };
        let all = state.unordered_records().filter_map(stored_record).chain(rows());
        if !store.has_room_for(all.map(|record| (record.key.len() + record.value.len()) as u64).sum()) {
            return Ok(false);
        }
        store.replace(&meta.encode_to_vec(), state.into_records().filter_map(stored_record).chain(rows()))?;
        Ok(true)
    }
}

/// The approximate size of a state's records, in bytes.
pub(super) fn len_of(state: &State) -> u64 {
    state.held_bytes() + state.databases().bytes()
}

/// Encodes a record for the checkpoint. Returns `None` for `Record::Meta`, which is stored separately. The
/// table numbers and the keys are part of the disk format. Numbers in keys are big-endian, so that the keys
/// sort in the same order as the records in the state.
fn stored_record(record: Record) -> Option<StoredRecord> {
    let (table, key) = match &record {
        Record::Meta { .. } => return None,
        Record::Node(id, _) => (1, id.0.to_be_bytes().into()),
        Record::Share(name, _) => (2, name.as_str().into()),
        Record::Open(open) => (3, open.description.durable_file_id.0.to_be_bytes().into()),
        Record::Delete(file, _) => (6, [file.device, file.inode, file.extid].map(u64::to_be_bytes).concat()),
        Record::Settings(_) => (7, Vec::new()),
        Record::Directories(name, _) => (8, name.as_str().into()),
        Record::Address(address, _) => (9, address.as_str().into()),
        Record::DatabaseCluster(_) => (11, Vec::new()),
        Record::Transaction(newest) => (12, newest.database.as_bytes().into()),
        Record::Row((database, id), _) => (13, [database.as_bytes(), id].concat()),
        Record::Creation(name, _) => (14, name.0.to_be_bytes().into()),
        Record::RemoteNode(id) => (15, id.0.to_be_bytes().into()),
        Record::Placement(name, _) => (16, name.as_str().into()),
        Record::AddressList(_) => (65, Vec::new()),
    };
    Some(StoredRecord { table: Table::new(table), key, value: pb::Record::from(&record).encode_to_vec() })
}
