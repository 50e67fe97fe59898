//! The addresses of this machine to which the clients of `smbd` are connected.
//!
//! A client reconnects to the address that it has used before. If that is no public address, it is gone with
//! this machine, and the client never asks another node for its handles.
//!
//! If another program moves the addresses, and the configuration does not list them, we
//! [ask that program](crate::lifecycle::moving_addresses).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use parking_lot::Mutex;
use steering::public_addresses::{ClusterAddresses, PublicAddressConfig};
use tokio::sync::Notify;

/// The public addresses, and the addresses that the clients use.
#[derive(Debug, Default)]
pub struct ServerAddresses {
    public: Option<Arc<ClusterAddresses>>,
    /// The address at which the other nodes reach this one.
    pub(crate) own: Option<String>,
    /// The value of `[samba] failover_addresses`.
    pub(crate) declared: Vec<IpNet>,
    /// The machine's addresses. Not current while there are public or declared ones.
    pub(crate) of_machine: Mutex<MachineAddresses>,
    /// The processes that have tree connects. Empty if their addresses make no difference.
    pub(crate) of_processes: Mutex<BTreeMap<u32, Examined>>,
    /// Notified when a client has entered a share.
    pub(crate) entries: Notify,
}

/// What is known about the addresses of a machine.
#[derive(Clone, Debug, Default)]
pub(crate) struct MachineAddresses {
    /// The node's address in the cluster.
    pub(crate) own: Option<IpAddr>,
    pub(crate) moving: BTreeSet<IpAddr>,
    /// Whether a part of the program's configuration was not understood.
    pub(crate) may_lack_some: bool,
}

/// Whether the clients of an address reach another node after a failure. The later kinds are worse.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AddressKind {
    Moving,
    Unknown,
    Fixed,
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
    /// Another program leads the clients of the `declared` addresses.
    #[must_use]
    pub fn new(public: Arc<ClusterAddresses>, own: Option<String>, declared: Vec<IpNet>) -> Self {
        Self { public: Some(public), own, declared, ..Self::default() }
    }

    /// The public addresses that Holdfast moves to this node and away from it.
    pub(crate) fn public(&self) -> Arc<[PublicAddressConfig]> {
        self.public.as_ref().map(|public| public.moved_here()).unwrap_or_default()
    }

    pub(crate) fn has_moving(&self) -> bool {
        !self.listed().is_empty() || !self.of_machine.lock().moving.is_empty()
    }

    /// The addresses that are known to move, whichever program moves them.
    pub(crate) fn moving(&self) -> Vec<IpNet> {
        let mut all = self.listed();
        all.extend(self.of_machine.lock().moving.iter().copied().map(IpNet::from));
        all
    }

    /// See `NodeReport.managed_addresses`.
    pub(crate) fn managed(&self) -> Vec<String> {
        let is_current = self.listed().is_empty();
        self.of_machine.lock().moving.iter().filter(|_| is_current).map(ToString::to_string).collect()
    }

    /// All addresses that move, if they are known. The public ones replace the declared ones, which may be
    /// the chart's default.
    pub(crate) fn listed(&self) -> Vec<IpNet> {
        match self.public() {
            public if public.is_empty() => self.declared.clone(),
            public => public.iter().map(|entry| entry.address.into()).collect(),
        }
    }

    /// Whether it can make a difference which address a client uses.
    pub(crate) fn matter(&self) -> bool {
        let listed = self.listed();
        let has_all = |any: IpAddr| listed.iter().any(|it| it.prefix_len() == 0 && it.contains(&any));
        match listed.is_empty() {
            true => self.own.is_some(),
            false => !has_all([0; 4].into()) || !has_all([0; 16].into()),
        }
    }

    /// The processes whose client uses an address of this kind, and none of a worse one.
    pub(crate) fn processes_at(&self, kind: AddressKind) -> Vec<u32> {
        let (listed, machine) = (self.listed(), self.of_machine.lock().clone());
        let kind_of = |address: &IpAddr| match () {
            () if listed.iter().any(|network| network.contains(address)) => AddressKind::Moving,
            () if !listed.is_empty() => AddressKind::Fixed,
            // Such a client dies with the machine, unless all nodes share one, as in the demo.
            () if address.is_loopback() || machine.moving.contains(address) => AddressKind::Moving,
            () if machine.own == Some(*address) => AddressKind::Fixed,
            () if !machine.moving.is_empty() && !machine.may_lack_some => AddressKind::Fixed,
            () => AddressKind::Unknown,
        };
        let worst = |examined: &Examined| match &examined.addresses {
            Some(all) => all.iter().map(kind_of).max(),
            None => Some(if self.public().is_empty() { AddressKind::Unknown } else { AddressKind::Fixed }),
        };
        let of_processes = self.of_processes.lock();
        of_processes.iter().filter(|(_, it)| worst(it) == Some(kind)).map(|(process, _)| *process).collect()
    }
}
