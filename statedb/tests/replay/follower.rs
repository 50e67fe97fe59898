//! A copy that applies only reported changes, like the tasks of a node.

use std::collections::{BTreeMap, BTreeSet};

use statedb::{
    Changes, DeletePending, Directory, DurableFileId, FileKey, Open, ServingNode, ShareName, State,
};

/// A copy of the tables whose changes are reported.
#[derive(Default)]
pub(crate) struct Follower {
    shares: BTreeMap<ShareName, ServingNode>,
    directories: BTreeMap<ShareName, BTreeSet<Directory>>,
    opens: BTreeMap<DurableFileId, Open>,
    deletes: BTreeMap<FileKey, DeletePending>,
}

impl Follower {
    pub(crate) fn follow(&mut self, state: &State, changes: &Changes) {
        for share in &changes.shares {
            copy_row(&mut self.shares, share, state.serving_node(share));
            copy_row(&mut self.directories, share, state.directories_of(share).cloned());
        }
        for id in &changes.opens {
            copy_row(&mut self.opens, id, state.open(*id).cloned());
        }
        for file in &changes.deletes {
            copy_row(&mut self.deletes, file, state.delete_pending(*file).cloned());
        }
    }

    pub(crate) fn assert_is_copy_of(&self, state: &State) {
        assert!(
            state.shares().eq(self.shares.iter().map(|(name, serving)| (name, *serving))),
            "an unreported change of a share"
        );
        assert!(
            state.located_shares().eq(&self.directories),
            "an unreported change of a share's directories"
        );
        assert!(state.opens().eq(self.opens.values()), "an unreported change of an open");
        assert!(
            state.deletes_pending().eq(self.deletes.iter().map(|(file, pending)| (*file, pending))),
            "an unreported change of a deletion"
        );
    }
}

fn copy_row<K: Ord + Clone, V>(table: &mut BTreeMap<K, V>, key: &K, row: Option<V>) {
    match row {
        Some(row) => table.insert(key.clone(), row),
        None => table.remove(key),
    };
}
