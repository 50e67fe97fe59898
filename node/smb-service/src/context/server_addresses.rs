//! The addresses of this machine to which the clients of `smbd` are connected.
//!
//! A client reconnects to the address that it has used before. If that is no public address, it is gone with
//! this machine, and the client never asks another node for its handles.
//!
//! If keepalived, Pacemaker or CTDB moves the addresses, we do not know them, and
//! [tell the fixed ones](crate::lifecycle::fixed_addresses) by their place in the machine's list.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use steering::public_addresses::{ClusterAddresses, PublicAddressConfig};
use tokio::sync::Notify;

/// The public addresses, and the addresses that the clients use.
#[derive(Debug, Default)]
pub struct ServerAddresses {
    public: Option<Arc<ClusterAddresses>>,
    /// The address at which the other nodes reach this one. `None` if DFS leads the clients to the nodes.
    pub(crate) own: Option<String>,
    /// The machine's addresses, unless Holdfast moves some of them.
    pub(crate) of_machine: Mutex<MachineAddresses>,
    /// The processes that have tree connects. Empty if no address is known to move or to be fixed.
    pub(crate) of_processes: Mutex<BTreeMap<u32, Examined>>,
    /// Notified when a client has entered a share.
    pub(crate) entries: Notify,
}

/// What the place of its addresses shows about a machine.
#[derive(Clone, Debug, Default)]
pub(crate) struct MachineAddresses {
    pub(crate) fixed: BTreeSet<IpAddr>,
    /// Whether a subnet has a second address, which another program is taken to move.
    pub(crate) has_second: bool,
}

/// The connections of one process. `smbd` gives all connections of a client to the same process, even if they
/// lead to different addresses.
#[derive(Debug)]
pub(crate) struct Examined {
    /// The tree connects that the process had then. A new one may have come through a new connection.
    pub(crate) tree_ids: Vec<u32>,
    /// The server's end of each connection. `None` if the sidecar may not read the sockets of the process.
    pub(crate) addresses: Option<BTreeSet<IpAddr>>,
}

impl ServerAddresses {
    /// For a node whose public addresses are in `public`, and whose address in the cluster is `own`.
    #[must_use]
    pub fn new(public: Arc<ClusterAddresses>, own: Option<String>) -> Self {
        Self { public: Some(public), own, ..Self::default() }
    }

    /// The public addresses that Holdfast moves to this node and away from it.
    pub(crate) fn public(&self) -> Arc<[PublicAddressConfig]> {
        self.public.as_ref().map(|public| public.moved_here()).unwrap_or_default()
    }

    pub(crate) fn has_moving(&self) -> bool {
        !self.public().is_empty() || self.of_machine.lock().has_second
    }

    /// The processes whose client uses a fixed address.
    pub(crate) fn processes_at_fixed_addresses(&self) -> Vec<u32> {
        let public = self.public();
        let is_public = |address: &IpAddr| public.iter().any(|entry| entry.address == *address);
        let fixed = self.of_machine.lock().fixed.clone();
        let follows = |Examined { addresses, .. }: &Examined| match public.is_empty() {
            true => addresses.as_ref().is_none_or(|all| all.is_disjoint(&fixed)),
            false => addresses.as_ref().is_some_and(|all| all.iter().all(is_public)),
        };
        let of_processes = self.of_processes.lock();
        of_processes.iter().filter(|(_, examined)| !follows(examined)).map(|(process, _)| *process).collect()
    }
}
