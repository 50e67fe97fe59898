//! Transactions that do not fit into one log entry.
//!
//! The rows of such a transaction arrive in parts, and are *staged*: they are stored outside their database
//! for the time being. The last part commits the whole transaction. From then on, the staged rows take
//! precedence over the older rows in the database. Each later log entry moves one batch of staged rows into
//! the database, so that no single entry takes long to apply.

use std::sync::Arc;

use crate::state::databases::STAGED;
use crate::state::{Databases, Instance, RowKey, SealedRow, Staged, State, Transaction};

/// How many staged rows one log entry moves or discards.
const ROWS_PER_ENTRY: usize = 1024;

/// The approximate maximum size of one part of a transaction, in bytes. A part must fit into a log entry,
/// which is limited to 1 MiB.
const PART_LEN: usize = 256 << 10;

/// The number of bytes that a row needs for its id and its framing, in addition to its contents.
const ROW_OVERHEAD: usize = 32;

/// Returns the leading rows that fit into one log entry. The result is empty only if `rows` is empty.
#[must_use]
pub fn first_part(rows: &[SealedRow]) -> &[SealedRow] {
    let mut len = 0;
    let exceeds = |row: &SealedRow| {
        len += row.sealed.len() + ROW_OVERHEAD;
        len > PART_LEN
    };
    rows.iter().position(exceeds).map_or(rows, |count| &rows[..count.max(1)])
}

impl Databases {
    /// Whether the staging area holds a committed transaction for `database`. Its rows then count as part of
    /// the database, although they have not all been moved there yet.
    pub(super) fn has_staged_rows(&self, database: &str) -> bool {
        self.cluster
            .staged
            .as_ref()
            .is_some_and(|staged| staged.missing == 0 && *staged.database == *database)
    }
}

impl State {
    /// Stores one part of a large transaction, and commits the transaction if it was the last part. See
    /// [`DatabaseChange::Stage`](super::DatabaseChange::Stage).
    pub(super) fn stage(&mut self, writer: Instance, part: &Transaction, missing: u64, is_first: bool) {
        // Only the part that is expected next has an effect, so that a retry is harmless.
        let earlier_growth = match &self.databases.cluster.staged {
            None if is_first => 0,
            Some(staged)
                if (staged.writer, staged.id, staged.missing) == (Some(writer), part.id, missing) =>
            {
                staged.growth
            }
            _ => return,
        };
        let growth = earlier_growth + self.databases.growth(part);
        let database = Arc::clone(&part.database);
        let mut staged = Staged { writer: None, database, id: part.id, missing, growth };
        if self.databases.accepts(part, growth) {
            staged.writer = Some(writer);
            staged.missing = missing.saturating_sub(part.rows.len() as u64);
            for row in &part.rows {
                let sealed = if row.is_deleted { Arc::default() } else { Arc::clone(&row.sealed) };
                self.databases.set_row((STAGED.into(), row.id), Some(sealed));
            }
            if staged.missing == 0 {
                self.commit(&Transaction { rows: Vec::new(), ..part.clone() });
            }
        }
        self.revise().staged = Some(staged);
    }

    /// Processes a batch of staged rows. They move into their database if the transaction is committed, and
    /// are discarded if it can no longer be completed.
    pub(super) fn clear_staged_rows(&mut self) {
        let cluster = &self.databases.cluster;
        let is_over = |staged: &&Staged| {
            staged.missing == 0 || !staged.writer.is_some_and(|writer| cluster.has(writer))
        };
        let Some(Staged { database, missing, .. }) = cluster.staged.as_ref().filter(is_over).cloned() else {
            return;
        };
        let keys: Vec<RowKey> =
            self.databases.range(STAGED).take(ROWS_PER_ENTRY).map(|(key, _)| key.clone()).collect();
        if keys.len() < ROWS_PER_ENTRY {
            self.revise().staged = None;
        }
        for key @ (_, id) in keys {
            let sealed = self.databases.set_row(key, None).filter(|sealed| !sealed.is_empty());
            if missing == 0 {
                self.databases.set_row((Arc::clone(&database), id), sealed);
            }
        }
    }
}
