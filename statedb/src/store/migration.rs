//! Completes a data directory that release 0.4.0 has left.
//!
//! That release sent votes and acknowledged entries before its log had synced them. It kept the newest vote
//! in the file `vote`, and the newest entries on tmpfs. After this migration, either the log has all that the
//! node has promised, or the node knows that it must be rebuilt.

mod tail;
#[cfg(test)]
mod tests;

use std::fs;
use std::path::Path;
use std::sync::mpsc;

use self::tail::Writer;
use super::election::{Fields, PEERS_END, RECORD_LEN, Record};
use super::error::StoreError;
use super::format::Kind;
use super::log::{LogStore, Vote};
use super::slot_file::SlotFile;
use crate::LogId;

const VOTE_FILE: &str = "vote";

/// The length of a vote in its file: the term, the node voted for, and the `committed` flag.
const VOTE_LEN: usize = 8 + 8 + 1;

/// The record's value for a node that has lost only votes. A higher one means that it has lost entries.
const LOST_VOTES: u8 = 1;

/// The fields of the election record that only release 0.4.0 sets.
#[derive(Clone, Copy, Debug, Default)]
struct Unsynced {
    /// The node has voted only in lower terms. Later releases write 0.
    terms_end: u64,
    /// The boot id of the machine when the node was last started.
    boot: u128,
    is_stopped: bool,
    lost: u8,
    acknowledges_early: bool,
    /// An entry that the node may have acknowledged and lost, if its log ends before it.
    oldest_log: Option<LogId>,
}

impl Unsynced {
    fn decode(bytes: &[u8; RECORD_LEN]) -> Self {
        let mut fields = Fields(&bytes[size_of::<u64>()..]);
        let (terms_end, boot) = (fields.u64(), u128::from_le_bytes(fields.take()));
        let (is_stopped, lost) = (fields.flag(), fields.u8());
        let mut fields = Fields(&bytes[PEERS_END..]);
        let (acknowledges_early, has_oldest_log) = (fields.flag(), fields.flag());
        let oldest_log = has_oldest_log.then_some(LogId { term: fields.u64(), index: fields.u64() });
        Self { terms_end, boot, is_stopped, lost, acknowledges_early, oldest_log }
    }
}

/// Migrates `data_dir` of the node `id`, if release 0.4.0 was the last to use it. `boot_id` is the kernel's
/// id of the machine's current boot. Call this before the other stores read `log`. It can be interrupted and
/// repeated.
///
/// # Errors
///
/// If a file is damaged, or cannot be read or written.
pub fn complete(
    id: u64,
    data_dir: &Path,
    memory_dir: Option<&Path>,
    boot_id: &str,
    log: &LogStore,
) -> Result<(), StoreError> {
    let (mut slots, Some(bytes)) = Record::open_file(data_dir)? else { return Ok(()) };
    let old = Unsynced::decode(&bytes);
    if old.terms_end == 0 {
        return Ok(());
    }
    let mut record = Record::decode(&bytes);
    let has_rebooted = boot_id.replace('-', "") != format!("{:032x}", old.boot);
    let writer = Writer { boot: old.boot, nonce: record.start.nonce() };
    let has_all_entries = match memory_dir {
        _ if !old.acknowledges_early => true,
        Some(dir) if !has_rebooted => tail::restore(dir, writer, log)?,
        _ => false,
    };
    let state = log.state()?;
    record.has_lost_state = old.lost > LOST_VOTES || !has_all_entries || state.last < old.oldest_log;

    let vote_path = data_dir.join(VOTE_FILE);
    let vote = if !record.has_lost_state && (old.lost == LOST_VOTES || (has_rebooted && !old.is_stopped)) {
        // A vote for itself in an unused term keeps the node from voting twice in an earlier one.
        Some(Vote { term: old.terms_end, committed: false, voted_for: id })
    } else {
        SlotFile::open(&vote_path, Kind::Vote)?.1.as_ref().map(decode_vote)
    };
    if let Some(vote) = vote
        && Some(vote) > state.vote
    {
        log.save_vote(vote, Box::new(drop))?;
    }
    let (done, synced) = mpsc::channel();
    log.sync(Box::new(move |result| drop(done.send(result))))?;
    synced.recv().expect("the log calls each callback")?;
    slots.write_synced(&record.encode())?;

    // Nothing reads these files any more, so one that stays only takes space.
    let tail_files = memory_dir.into_iter().flat_map(|dir| tail::FILES.map(|name| dir.join(name)));
    tail_files.chain([vote_path]).for_each(|path| _ = fs::remove_file(path));
    Ok(())
}

fn decode_vote(bytes: &[u8; VOTE_LEN]) -> Vote {
    let mut fields = Fields(bytes);
    Vote { term: fields.u64(), voted_for: fields.u64(), committed: fields.flag() }
}
