//! A cache of the newest log entries in decoded form.
//!
//! Every cached entry is also in the log. The cache has no gaps. Unless it is empty, its last entry is the
//! last entry of the log.

use std::collections::VecDeque;
use std::ops::Range;

use super::convert::encode_payload;
use super::types::Entry;

/// How many entries are cached. Followers and the state machine usually lag by fewer entries. Older entries
/// are read from the log.
const ENTRIES_MAX: usize = 1024;

/// How many bytes the payloads may take together. An entry usually has about 1 KiB.
const LEN_MAX: usize = 4 * 1024 * 1024;

/// The newest entries.
#[derive(Debug, Default)]
pub(super) struct Recent {
    entries: VecDeque<Cached>,
    /// The total size of the cached payloads, in bytes.
    len: usize,
}

#[derive(Debug)]
struct Cached {
    entry: Entry,
    /// The size of the encoded payload, in bytes.
    len: usize,
}

impl Recent {
    /// Adds entries that were appended to the log.
    pub(super) fn append(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            if self.end().is_some_and(|end| end != entry.log_id.index) {
                *self = Self::default();
            }
            let len = encode_payload(&entry.payload).len();
            self.len += len;
            self.entries.push_back(Cached { entry, len });
            while self.entries.len() > ENTRIES_MAX || self.len > LEN_MAX {
                self.forget_first();
            }
        }
    }

    /// Removes every entry after `keep`, or all if it is `None`.
    pub(super) fn truncate_after(&mut self, keep: Option<u64>) {
        while let Some(Cached { len, .. }) =
            self.entries.pop_back_if(|last| Some(last.entry.log_id.index) > keep)
        {
            self.len -= len;
        }
    }

    /// Removes every entry up to `upto`.
    pub(super) fn purge(&mut self, upto: u64) {
        while self.begin().is_some_and(|begin| begin <= upto) {
            self.forget_first();
        }
    }

    /// The entries of `range`, or `None` if its first entry is not cached. Stops before the payloads exceed
    /// `len_max` in total, but always returns the first entry.
    pub(super) fn read(&self, range: Range<u64>, len_max: usize) -> Option<Vec<Entry>> {
        let skipped = usize::try_from(range.start.checked_sub(self.begin()?)?).ok()?;
        if skipped >= self.entries.len() {
            return None;
        }
        let mut read = Vec::new();
        let mut read_len = 0;
        for Cached { entry, len } in self.entries.range(skipped..) {
            read_len += len;
            if entry.log_id.index >= range.end || (read_len > len_max && !read.is_empty()) {
                break;
            }
            read.push(entry.clone());
        }
        Some(read)
    }

    fn begin(&self) -> Option<u64> {
        self.entries.front().map(|cached| cached.entry.log_id.index)
    }

    /// The index after the last cached entry.
    fn end(&self) -> Option<u64> {
        self.entries.back().map(|cached| cached.entry.log_id.index + 1)
    }

    fn forget_first(&mut self) {
        if let Some(Cached { len, .. }) = self.entries.pop_front() {
            self.len -= len;
        }
    }
}

#[cfg(test)]
mod tests {
    use statedb::{Command, Timestamp};

    use super::super::convert::{log_id, proposed};
    use super::super::types::Payload;
    use super::*;

    fn entry(index: u64) -> Entry {
        let proposed = proposed(Timestamp(index), 0, Command::Barrier);
        Entry {
            log_id: log_id(statedb::LogId { term: 1, index }),
            payload: Payload::Normal(std::sync::Arc::new(proposed)),
        }
    }

    fn indexes(entries: Option<Vec<Entry>>) -> Option<Vec<u64>> {
        entries.map(|entries| entries.iter().map(|entry| entry.log_id.index).collect())
    }

    #[test]
    fn entries_that_leave_the_log_also_leave_the_cache() {
        let mut recent = Recent::default();
        assert_eq!(recent.read(0..10, usize::MAX), None);
        recent.append((5..10).map(entry).collect());
        assert_eq!(indexes(recent.read(5..100, usize::MAX)), Some(vec![5, 6, 7, 8, 9]));
        assert_eq!(indexes(recent.read(6..8, usize::MAX)), Some(vec![6, 7]));
        assert_eq!(recent.read(4..8, usize::MAX), None, "it begins before");
        assert_eq!(recent.read(10..11, usize::MAX), None, "it begins after");

        recent.truncate_after(Some(7));
        assert_eq!(indexes(recent.read(5..100, usize::MAX)), Some(vec![5, 6, 7]));
        recent.append(vec![entry(8)]);
        recent.purge(6);
        assert_eq!(indexes(recent.read(7..100, usize::MAX)), Some(vec![7, 8]));
        // After a snapshot, the log continues with a later index.
        recent.append(vec![entry(50)]);
        assert_eq!(indexes(recent.read(50..100, usize::MAX)), Some(vec![50]));
        assert_eq!(recent.read(8..100, usize::MAX), None);
        recent.truncate_after(None);
        assert_eq!(recent.read(50..100, usize::MAX), None);
        assert_eq!(recent.len, 0);
    }

    #[test]
    fn reads_and_the_cache_are_bounded() {
        let mut recent = Recent::default();
        let end = ENTRIES_MAX as u64 + 10;
        recent.append((0..end).map(entry).collect());
        assert_eq!(recent.entries.len(), ENTRIES_MAX);
        assert_eq!(recent.begin(), Some(10));
        assert_eq!(indexes(recent.read(20..30, 0)), Some(vec![20]), "the first one always");
        let two = recent.entries[10].len + recent.entries[11].len;
        assert_eq!(indexes(recent.read(20..30, two)), Some(vec![20, 21]));
    }
}
