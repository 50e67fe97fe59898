//! A copy that applies only reported changes, like the stored copy.

use std::collections::{BTreeMap, BTreeSet};

use statedb::{
    Changes, DeletePending, Directory, DurableFileId, FileKey, Node, NodeId, Open, Owner, PublicAddress,
    ServingNode, ShareName, State,
};

/// A copy of all tables.
#[derive(Default)]
pub(crate) struct Follower {
    nodes: BTreeMap<NodeId, Node>,
    shares: BTreeMap<ShareName, ServingNode>,
    directories: BTreeMap<ShareName, BTreeSet<Directory>>,
    opens: BTreeMap<DurableFileId, Open>,
    deletes: BTreeMap<FileKey, DeletePending>,
    public_addresses: BTreeMap<PublicAddress, Owner>,
}

impl Follower {
    pub(crate) fn follow(&mut self, state: &State, changes: &Changes) {
        for id in &changes.nodes {
            copy_row(&mut self.nodes, id, state.node(*id).cloned());
        }
        for share in &changes.shares {
            copy_row(&mut self.shares, share, state.serving_node(share));
            copy_row(&mut self.directories, share, state.directories_of(share).cloned());
        }
        for id in &changes.opens {
            copy_row(&mut self.opens, id, state.open(*id).cloned());
        }
        for address in &changes.public_addresses {
            copy_row(&mut self.public_addresses, address, state.address_owner(address));
        }
        for file in &changes.deletes {
            copy_row(&mut self.deletes, file, state.delete_pending(*file).cloned());
        }
    }

    pub(crate) fn assert_is_copy_of(&self, state: &State) {
        assert!(
            state.nodes().eq(self.nodes.iter().map(|(id, node)| (*id, node))),
            "an unreported change of a node"
        );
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
        assert!(
            state
                .public_addresses()
                .eq(self.public_addresses.iter().map(|(address, owner)| (address, *owner))),
            "an unreported change of a public address"
        );
    }
}

fn copy_row<K: Ord + Clone, V>(table: &mut BTreeMap<K, V>, key: &K, row: Option<V>) {
    match row {
        Some(row) => table.insert(key.clone(), row),
        None => table.remove(key),
    };
}
