//! The information that is needed to fence a node from the storage: which machine and which sessions to cut
//! off, and when. Each node records this information about itself while it is healthy, because the node
//! cannot be asked after it has failed.

use std::collections::BTreeSet;
use std::sync::Arc;

use derive_more::Display;

use crate::state::{Millis, NodeId};

/// The maximum number of CephFS sessions that are recorded for one node. The limit is high because Samba's
/// Ceph modules open a session for each SMB client.
pub const SESSIONS_MAX: usize = 32_768;

/// What the other nodes need to know to fence a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FenceTarget {
    /// When and how the node is fenced.
    pub terms: FenceTerms,
    /// The CephFS sessions that the node's `smbd` uses. Some of them may have ended already.
    pub sessions: BTreeSet<StorageSession>,
    /// Its machine. `None` until the node has recorded it.
    pub machine: Option<FencedMachine>,
}

/// The machine of a node, as that node describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FencedMachine {
    /// The host name by which the fence agents know it.
    pub host: Arc<str>,
    /// Where its sidecar answers, as `host:port`.
    pub address: Arc<str>,
    /// An authentication tag, which proves that a file server wrote this record. Empty if that server had no
    /// key.
    pub tag: Vec<u8>,
}

/// When and how a node is fenced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Display)]
#[display(
    "grace={grace} orders_writes={orders_writes} is_identified={is_identified} is_stopped={is_stopped} \
     in_flight_max={in_flight_max} watchdog={watchdog}"
)]
pub struct FenceTerms {
    /// The grace period between declaring the node down and fencing it. A fence discards the node's buffered
    /// writes, so the node first gets a chance to come back.
    pub grace: Millis,
    /// Whether the storage itself prevents a delayed write from overwriting newer data. If so, fencing the
    /// node only speeds up the failover. A client then has to wait for the fence only if it uses a file that
    /// the dead node had open.
    pub orders_writes: bool,
    /// Whether the node has identified all of its sessions, so that [`FenceTarget::sessions`] is complete.
    pub is_identified: bool,
    /// Whether the node's sidecar was stopped on purpose. If so, missing heartbeats do not mean that its
    /// mounts are dead.
    pub is_stopped: bool,
    /// How long after the end of its lease a process of the node may wait with a write in flight.
    pub in_flight_max: Millis,
    /// The timeout of the node's watchdog, or 0 if it has none. This long after the node was declared down,
    /// its writes have ended or its machine has been reset.
    pub watchdog: Millis,
}

/// A session with CephFS.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct StorageSession {
    /// The global id that Ceph assigned to the client. Ceph never reuses these ids.
    pub id: u64,
    /// The fsid of the Ceph cluster.
    pub cluster: Arc<str>,
    /// Identifies one boot of the node. It consists of the kernel's boot id, a slash, and an id for this
    /// start of the node's container.
    pub boot: Arc<str>,
    /// The entry of `[storage] mounts` that uses this session. Empty if there is no such entry.
    pub mount_point: Arc<str>,
    /// Whether the session outlives `smbd`, which is the case if it belongs to a mount or to libcephfsd. Such
    /// a session may still be able to flush its buffers.
    pub is_shared: bool,
    /// The id of the process that owns the session, if that process is visible to the node's sidecar.
    pub process: Option<u32>,
    /// An authentication tag, which proves that a file server wrote this record. Empty if that server had no
    /// key.
    pub tag: Vec<u8>,
}

/// A change of a node's [`FenceTarget`]. Idempotent.
#[derive(Clone, Debug, PartialEq, Eq, Display)]
#[display("{node} added={} removed={}", added.len(), removed.len())]
pub struct TargetChange {
    /// The node.
    pub node: NodeId,
    /// The new rules for when and how the node is fenced. `None` keeps the current rules.
    pub terms: Option<FenceTerms>,
    /// The new machine, if it changes.
    pub machine: Option<FencedMachine>,
    /// New sessions.
    pub added: Vec<StorageSession>,
    /// Sessions that the storage no longer has.
    pub removed: Vec<StorageSession>,
}

impl TargetChange {
    /// Creates an empty change for `node`. The caller then sets the fields that it wants to change.
    #[must_use]
    pub fn of(node: NodeId) -> Self {
        Self { node, terms: None, machine: None, added: Vec::new(), removed: Vec::new() }
    }
}

impl FenceTarget {
    /// The sessions that fencing the node would end. If the sidecar was stopped on purpose, sessions that
    /// outlive `smbd`, such as those of mounts, are spared.
    pub fn sessions_to_end(&self) -> impl Iterator<Item = &StorageSession> {
        self.sessions.iter().filter(|session| !(session.is_shared && self.terms.is_stopped))
    }

    /// Whether the node will need no fence when its SMB service ends. That is so if its sidecar was stopped
    /// on purpose, the storage itself makes delayed writes harmless, and a fence would have no session to
    /// end.
    pub(super) fn is_released_in_advance(&self) -> bool {
        self.terms.is_stopped && self.terms.orders_writes && self.sessions_to_end().next().is_none()
    }

    pub(super) fn apply(&mut self, change: &TargetChange) {
        self.terms = change.terms.unwrap_or(self.terms);
        self.machine = change.machine.clone().or(self.machine.take());
        for session in &change.removed {
            self.sessions.remove(session);
        }
        let room = SESSIONS_MAX.saturating_sub(self.sessions.len());
        self.sessions.extend(change.added.iter().take(room).cloned());
    }
}
