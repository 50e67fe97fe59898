//! Holds the newest committed membership that this node knows. Every part of the sidecar gets the list of the
//! cluster's nodes from this module.
//!
//! The membership usually comes from this node's log. It can also come from a peer, because a node that was
//! down must learn who its peers are before it can receive entries from them. A copy in the data directory
//! lets a restarted sidecar renew its service lease before it has loaded its log. Quorums are always computed
//! from the membership in the log.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use prost::Message;
use proto::pb::raft::v1 as pb;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::config::Peer;
use crate::generation::{Generation, replace_file};
use crate::members::Members;

/// The file in the data directory that stores the membership. It contains a little-endian CRC-32 followed by
/// a `KnownMembership` message.
pub(crate) const FILE: &str = "members";

/// The membership as this node knows it. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct KnownMembers {
    /// This node's name and address from its own configuration. They override what any membership says about
    /// this node.
    own: Arc<Peer>,
    newest: watch::Sender<Arc<Members>>,
}

impl KnownMembers {
    pub(crate) fn new(own: Peer, mut members: Members) -> Self {
        members.update(&own);
        Self { own: Arc::new(own), newest: watch::Sender::new(Arc::new(members)) }
    }

    /// This node's entry in its configuration.
    pub(crate) fn own(&self) -> &Peer {
        &self.own
    }

    pub(crate) fn now(&self) -> Arc<Members> {
        Arc::clone(&self.newest.borrow())
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<Members>> {
        self.newest.subscribe()
    }

    /// Adopts `members`, a committed membership, if it is newer than the one that this node knows. Ignores a
    /// membership that dates from before this node was added to the cluster.
    pub(crate) fn adopt(&self, mut members: Members) {
        members.update(&self.own);
        self.change(|known| {
            if members.position > known.position && members.last_node_id >= self.own.id {
                members.inherit_id(known);
                skip_invalid_entries(&mut members, known);
                *known = members;
            }
        });
    }

    /// Changes the known membership, and wakes the subscribers if it differs afterwards.
    pub(crate) fn change(&self, change: impl FnOnce(&mut Members)) {
        self.newest.send_if_modified(|known| {
            let before = Arc::clone(known);
            change(Arc::make_mut(known));
            before != *known
        });
    }

    /// Runs one instance of `task` for each peer, passing the peer's id and address. The instance is
    /// cancelled when the peer is removed, and restarted when the peer's address changes. Never returns.
    pub(crate) async fn for_each_peer<F: Future<Output = ()>>(&self, task: impl Fn(u64, String) -> F) {
        let mut newest = self.subscribe();
        let mut running = FuturesUnordered::new();
        let mut guards = BTreeMap::new();
        loop {
            let mut peers: Vec<_> =
                newest.borrow_and_update().entries().map(|peer| (peer.id, peer.address)).collect();
            peers.retain(|(id, _)| *id != self.own.id);
            guards.retain(|peer, _| peers.contains(peer));
            for (id, address) in peers {
                guards.entry((id, address.clone())).or_insert_with(|| {
                    let stop = CancellationToken::new();
                    running.push(stop.clone().run_until_cancelled_owned(task(id, address)));
                    stop.drop_guard()
                });
            }
            tokio::select! {
                // The channel cannot close, because its sender lives as long as `self`.
                _ = newest.changed() => {}
                Some(_) = running.next() => {}
            }
        }
    }
}

/// Checks the name and the address of each node in `members`. If either is invalid, replaces both with that
/// node's values from `known`. This keeps invalid text out of file names, metrics and printed commands. The
/// check is not done during decoding, because one invalid name would then make the whole log unreadable.
fn skip_invalid_entries(members: &mut Members, known: &Members) {
    for (id, member) in &mut members.nodes {
        let entry = Peer { id: *id, name: member.name.clone(), address: member.address.clone() };
        if let Some(problem) = entry.problem() {
            warn!(node_id = id, problem, "skipping the name and the address of a node in a new membership");
            let known = known.nodes.get(id).cloned().unwrap_or_default();
            member.name = known.name;
            member.address = known.address;
        }
    }
}

/// Builds the message that is sent to peers and stored in the data directory.
pub(crate) fn to_pb(members: &Members, generation: Generation) -> pb::KnownMembership {
    pb::KnownMembership { membership: Some(members.into()), generation: Some(generation.into()) }
}

/// Reads the membership from the data directory. A missing or damaged file is not an error, because the log
/// also contains the membership.
pub(crate) fn load(data_dir: &Path, generation: Generation) -> Option<Members> {
    let path = data_dir.join(FILE);
    let bytes = fs::read(&path).ok()?;
    decode(&bytes, generation).or_else(|| {
        warn!(path = %path.display(), "ignoring a damaged copy of the membership");
        None
    })
}

/// Atomically replaces the membership file in the data directory.
pub(crate) fn save(data_dir: &Path, members: &Members, generation: Generation) -> io::Result<()> {
    replace_file(data_dir, FILE, &encode(members, generation))
}

/// Encodes the content of the membership file.
pub(crate) fn encode(members: &Members, generation: Generation) -> Vec<u8> {
    let message = to_pb(members, generation).encode_to_vec();
    [&crc32fast::hash(&message).to_le_bytes(), &message[..]].concat()
}

/// The inverse of [`encode`]. Returns `None` if the bytes are damaged.
pub(crate) fn decode(bytes: &[u8], generation: Generation) -> Option<Members> {
    let (checksum, message) = bytes.split_first_chunk()?;
    let is_sound = crc32fast::hash(message) == u32::from_le_bytes(*checksum);
    if !is_sound {
        return None;
    }
    let known = pb::KnownMembership::decode(message).ok()?;
    let members = Members::try_from(known.membership?).ok()?;
    // Discard the stored log position if it is from another generation, because each generation has its own
    // log.
    let position = members.position.filter(|_| generation == known.generation.into());
    Some(Members { position, ..members })
}

#[cfg(test)]
mod tests {
    use statedb::LogId;

    use super::*;

    #[test]
    fn a_membership_is_adopted_without_its_invalid_names_and_addresses() {
        let nodes = [1, 2, 3].map(|id| Peer::unnamed(id, format!("node{id}:7400")));
        let known = KnownMembers::new(nodes[0].clone(), Members::of_file(7, &nodes));
        let mut forged = nodes.clone();
        forged[1].name = "../../etc".to_owned();
        forged[2].address = "$(reboot):7400".to_owned();
        let position = Some(LogId { term: 1, index: 1 });
        known.adopt(Members { position, ..Members::of_file(7, &forged) });
        assert_eq!(*known.now(), Members { position, ..Members::of_file(7, &nodes) });
    }
}
