//! The names of the nodes, in arguments and in text output. The API and the JSON output use ids.

use std::collections::BTreeMap;

use anyhow::Context;
use parking_lot::Mutex;
use proto::pb::ops::v1::StatusResponse;

use super::output::printable;

/// The names of the nodes, keyed by id. This is a global so that the names need not be passed to every
/// formatting function. One map is enough, because a command talks to only one cluster.
static NAMES: Mutex<BTreeMap<u64, String>> = Mutex::new(BTreeMap::new());

/// Stores the node names from `status` in `NAMES`.
pub(super) fn learn(status: &StatusResponse) {
    let named = status.nodes.iter().filter(|node| !node.name.is_empty());
    NAMES.lock().extend(named.map(|node| (node.node_id, printable(&node.name))));
}

/// Returns the name of a node. If the node has no name or was removed, returns a label such as "node 2".
pub(super) fn of(id: u64) -> String {
    NAMES.lock().get(&id).cloned().unwrap_or_else(|| format!("node {id}"))
}

/// Resolves a command-line argument, which is a node's name or id, to the id.
pub(super) fn id(node: &str) -> anyhow::Result<u64> {
    let named = || NAMES.lock().iter().find(|(_, name)| *name == node).map(|(id, _)| *id);
    let id = node.parse().ok().or_else(named);
    id.with_context(|| format!("the cluster has no node called {node:?}: see `holdfast nodes`"))
}

/// Inserts the node's name after each reference such as "node 2" in a message from a sidecar.
pub(super) fn added_to(sentence: &str) -> String {
    let with_name = |(index, part): (usize, &str)| {
        let (id, rest) = part.split_at(part.find(|c: char| !c.is_ascii_digit()).unwrap_or(part.len()));
        let name = id.parse().ok().filter(|_| index > 0).and_then(|id| NAMES.lock().get(&id).cloned());
        name.map_or(part.to_owned(), |name| format!("{id} ({name}){rest}"))
    };
    let named = |text: &str| Vec::from_iter(text.split("node ").enumerate().map(with_name)).join("node ");
    Vec::from_iter(sentence.split("inode ").map(named)).join("inode ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_id_after_the_word_node_gets_its_name() {
        NAMES.lock().insert(71, "files".to_owned());
        assert_eq!(
            added_to("71: node 71, node 712, node x, inode 71"),
            "71: node 71 (files), node 712, node x, inode 71"
        );
        assert_eq!(["files", "9", "other"].map(|node| id(node).ok()), [Some(71), Some(9), None]);
    }
}
