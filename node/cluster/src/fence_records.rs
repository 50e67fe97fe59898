//! Authenticates the records that identify the target of a storage fence. The authentication tag of each
//! record also covers the id of the node that the record describes. Otherwise an attacker could present a
//! live node's record as that of a dead node. Fencing the dead node would then fence the live one.

use statedb::{FencedMachine, NodeId, StorageSession};

use crate::authentication::{Authenticator, joined};

/// A part of a [`statedb::FenceTarget`] that carries its own authentication tag.
pub trait FenceRecord: Sized {
    /// The purpose of the tag, which names this kind of record. See [`Authenticator`].
    const PURPOSE: &'static str;

    /// The bytes that the tag covers.
    fn covered(&self, node: NodeId) -> Vec<u8>;

    /// The tag that is stored in the record.
    fn tag(&self) -> &[u8];

    /// Computes the correct tag for this record.
    fn new_tag(&self, node: NodeId, authenticator: &Authenticator) -> Vec<u8> {
        authenticator.tag(Self::PURPOSE, &self.covered(node))
    }

    /// Whether this node may act on this record, which describes `node`. This method does not report a
    /// rejection, and leaves that decision to the caller. A rejection can be harmless: `node` may have
    /// written the record before it received the authentication key, in which case `node` will replace the
    /// record.
    fn is_accepted(&self, node: NodeId, authenticator: &Authenticator) -> bool {
        !authenticator.is_file_server()
            || authenticator.is_authentic(Self::PURPOSE, &self.covered(node), self.tag())
    }
}

impl FenceRecord for FencedMachine {
    const PURPOSE: &'static str = "the machine of a node";

    fn covered(&self, node: NodeId) -> Vec<u8> {
        let Self { host, address, tag: _ } = self;
        joined(&[&node.0.to_le_bytes(), host.as_bytes(), address.as_bytes()])
    }

    fn tag(&self) -> &[u8] {
        &self.tag
    }
}

impl FenceRecord for StorageSession {
    const PURPOSE: &'static str = "a session with CephFS";

    fn covered(&self, node: NodeId) -> Vec<u8> {
        let Self { id, cluster, boot, mount_point, is_shared, process, tag: _ } = self;
        let numbers =
            [node.0, *id, (*is_shared).into(), process.map_or(u64::MAX, u64::from)].map(u64::to_le_bytes);
        joined(&[numbers.as_flattened(), cluster.as_bytes(), boot.as_bytes(), mount_point.as_bytes()])
    }

    fn tag(&self) -> &[u8] {
        &self.tag
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);

    fn file_server() -> Authenticator {
        let authenticator = Authenticator::of_file_server();
        authenticator.set_key(b"key");
        authenticator
    }

    fn assert_unforgeable<R: FenceRecord + Clone + std::fmt::Debug>(genuine: &R, forgeries: &[fn(&mut R)]) {
        assert!(genuine.is_accepted(NODE, &file_server()));
        assert!(!genuine.is_accepted(NodeId(2), &file_server()));
        for forge in forgeries {
            let mut forged = genuine.clone();
            forge(&mut forged);
            assert!(!forged.is_accepted(NODE, &file_server()), "{forged:?}");
        }
    }

    #[test]
    fn a_machine_cannot_be_altered_or_moved_to_another_node() {
        let mut machine =
            FencedMachine { host: "files1".into(), address: "files1:7400".into(), tag: Vec::new() };
        machine.tag = machine.new_tag(NODE, &file_server());
        assert_unforgeable(
            &machine,
            &[|machine| machine.host = "files2".into(), |machine| machine.address = "files1:1".into()],
        );
    }

    #[test]
    fn a_session_cannot_be_altered_or_moved_to_another_node() {
        let mut session = StorageSession {
            id: 4305,
            cluster: "fsid".into(),
            boot: "boot".into(),
            mount_point: "/srv".into(),
            is_shared: false,
            process: None,
            tag: Vec::new(),
        };
        session.tag = session.new_tag(NODE, &file_server());
        assert_unforgeable(
            &session,
            &[
                |session| session.id += 1,
                |session| session.cluster = "other".into(),
                |session| session.boot = "earlier".into(),
                |session| session.mount_point = "/".into(),
                |session| session.is_shared = true,
                |session| session.process = Some(1),
            ],
        );
    }
}
