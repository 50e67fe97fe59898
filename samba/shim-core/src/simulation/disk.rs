//! A disk that is as unkind as Linux allows. A write reaches the page cache at any time between its begin and
//! its end. A sync covers only what was there when it began. A power cut may keep the times of a file without
//! its data. The times follow no clock.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use shim_protocol::FileStamp;

/// The numbers of some changes.
pub(super) type Changes = BTreeSet<u64>;

/// What has to be synced by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Object {
    File,
    Stream,
    /// The names in the directory `a` or `b`. The file is in one of them.
    Directory(usize),
}

#[derive(Default)]
pub(super) struct Disk {
    /// The changes in the page cache, in the order of their arrival.
    cached: BTreeMap<Object, Vec<u64>>,
    stable: Changes,
    /// How many of the file's changes its times on stable storage reflect.
    stable_times: usize,
    /// The changes whose writeback has failed. The kernel does not try again.
    lost: Changes,
    /// The changes that no client has made.
    pub(super) incidental: Changes,
    /// The change that has given the file its first name. A rename makes it irrelevant.
    pub(super) first_name: Option<u64>,
    /// The directory that has the file.
    pub(super) directory: usize,
}

/// The stamp of the file after `count` changes.
pub(super) fn stamp(count: usize) -> FileStamp {
    let time_ns = (count as i64 * 7919) % 1009;
    FileStamp { size: count as u64, write_time_ns: time_ns, change_time_ns: time_ns }
}

impl Disk {
    fn cached(&self, object: Object) -> &[u64] {
        self.cached.get(&object).map_or(&[], Vec::as_slice)
    }

    pub(super) fn count(&self, object: Object) -> usize {
        self.cached(object).len()
    }

    pub(super) fn change(&mut self, object: Object, number: u64) {
        self.cached.entry(object).or_default().push(number);
    }

    /// The changes of clients that a reader of the object sees.
    pub(super) fn visible(&self, object: Object) -> Changes {
        self.cached(object).iter().copied().filter(|change| !self.incidental.contains(change)).collect()
    }

    pub(super) fn sync(&mut self, object: Object, count: usize) {
        let covered = self.cached.get(&object).into_iter().flatten().take(count);
        self.stable.extend(covered.filter(|change| !self.lost.contains(change)));
        if object == Object::File {
            self.stable_times = self.stable_times.max(count);
        }
    }

    pub(super) fn move_file(&mut self) {
        self.directory = 1 - self.directory;
        self.stable.extend(self.first_name.take());
    }

    /// Loses the changes of the file that are not synced.
    pub(super) fn fail(&mut self) {
        let unsynced = self.cached.get(&Object::File).into_iter().flatten();
        self.lost.extend(unsynced.filter(|change| !self.stable.contains(change)));
    }

    pub(super) fn has_all(&self, changes: &Changes) -> bool {
        changes.is_subset(&self.stable)
    }

    pub(super) fn is_file_unsynced(&self) -> bool {
        self.stable_times < self.count(Object::File)
    }

    /// How many changes the file's times can reflect after a power cut.
    pub(super) fn possible_counts(&self) -> RangeInclusive<usize> {
        self.stable_times..=self.count(Object::File)
    }
}
