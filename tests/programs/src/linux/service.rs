//! Runs three file servers behind one public IP address, and injects faults into the server that currently
//! holds the address.

use std::{sync::Arc, time::Duration};

use anyhow::Result;
use derive_more::Display;
use runner::wait;

use super::{Guest, Mount};
use harness::{
    cluster::{Cluster, ClusterOptions, Clustering},
    machines::Machine,
    samba::SHARE,
    volume::FileSystem,
};

/// A fault of the node that serves the clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
pub enum Fault {
    /// The node's cable is cut, and all its processes are killed.
    #[display("death")]
    Death,
    /// Like `Death`, but the share also loses all unsynced changes.
    #[display("power cut")]
    PowerCut,
    /// The node is drained with `holdfast nodes drain`, or with `ctdb disable` in a cluster without Holdfast.
    #[display("drain")]
    Drain,
    /// The node's cable is pulled for 6 s. The node pauses meanwhile, and then learns that it was replaced.
    #[display("pause")]
    Pause,
}

/// A cluster that clients reach through one public IP address. The thread that starts it must first have
/// called [`enter_network`](harness::machines::enter_network).
#[derive(Debug)]
pub struct Service {
    /// The file servers.
    pub cluster: Cluster,
    machines: Vec<Arc<Machine>>,
}

impl Service {
    /// Starts the cluster, with its share on ext4. If the cluster runs ctdbd, ctdbd manages the public
    /// address. Otherwise Holdfast does.
    pub async fn start(mut options: ClusterOptions) -> Result<Self> {
        let address = Machine::free_address();
        let has_ctdbd = options.clustering == Clustering::Ctdb && !options.clusterd;
        anyhow::ensure!(has_ctdbd || options.protected, "the control needs CTDB, which moves its address");
        options = options.with_public_address();
        if has_ctdbd {
            options.public_addresses.clear();
        }
        let machines = Machine::with_common_mounts(3);
        let mut cluster = Cluster::start(options.on(&machines).with_volume(SHARE, FileSystem::Ext4)).await?;
        if has_ctdbd {
            cluster.give_ctdb_an_address(address, "eth0").await?;
        }
        let mut service = Self { cluster, machines };
        service.until_all_could_serve().await?;
        service.node_with_address(None).await?;
        Ok(service)
    }

    /// Mounts the share in a guest.
    pub async fn mount(&self, guest: &mut Guest, options: &str) -> Result<Mount> {
        guest.mount(Machine::free_address(), &self.cluster.credentials(), options).await
    }

    /// Injects a fault into the node that holds the public address, and waits until another node has the
    /// address. Returns the index of the node that suffered the fault.
    pub async fn inject(&mut self, fault: Fault) -> Result<usize> {
        let node = self.node_with_address(None).await?;
        match (fault, self.cluster.ctdbd(node)) {
            (Fault::Drain, Some(ctdbd)) if !self.cluster.has_holdfast() => drop(ctdbd.ask("disable").await),
            (Fault::Drain, _) => self.cluster.drain(node).await?,
            (Fault::Pause, _) => {
                self.machines[node].unplug();
                wait::let_pass("the outage of the link", Duration::from_secs(6)).await;
                self.machines[node].plug_in();
            }
            (Fault::Death | Fault::PowerCut, _) => {
                self.machines[node].unplug();
                self.cluster.kill(node)?;
                self.machines[node].sh(&format!("ip address flush to {}", Machine::free_address()));
            }
        }
        if fault == Fault::PowerCut {
            self.cluster.lose_page_cache()?;
        }
        self.node_with_address(Some(node)).await?;
        Ok(node)
    }

    /// Undoes `fault` on `node`, and waits until all nodes are ready to take over clients again.
    pub async fn repair(&mut self, node: usize, fault: Fault) -> Result<()> {
        match (fault, self.cluster.ctdbd(node)) {
            (Fault::Drain, Some(ctdbd)) if !self.cluster.has_holdfast() => drop(ctdbd.ask("enable").await),
            (Fault::Drain, _) => self.cluster.undrain(node).await?,
            (Fault::Pause, _) => {}
            (Fault::Death | Fault::PowerCut, _) => {
                self.machines[node].plug_in();
                self.until_ctdb_has_lost(node).await?;
                self.cluster.start_node(node).await?;
            }
        }
        self.until_all_could_serve().await
    }

    /// Waits until the surviving `ctdbd`s have noticed that `node` is gone. Only then is it safe to restart
    /// `node`. If a `ctdbd` still has its old connection to a peer that has restarted, it rejects the peer's
    /// new connection. The two daemons can then reset each other's connections for minutes. A real machine
    /// never reboots fast enough to cause this.
    async fn until_ctdb_has_lost(&self, node: usize) -> Result<()> {
        let survivors = (0..self.machines.len()).filter(|other| *other != node);
        for ctdbd in survivors.filter_map(|other| self.cluster.ctdbd(other)) {
            wait::try_until!(ctdbd.ask("status").await.contains("DISCONNECTED"), "a disconnected ctdbd")?;
        }
        Ok(())
    }

    async fn until_all_could_serve(&mut self) -> Result<()> {
        self.cluster.ctdb_recovered().await?;
        if self.cluster.has_holdfast() {
            wait::try_until!(
                {
                    self.cluster.restart_self_fenced().await;
                    let status = self.cluster.status(0).await;
                    wait::is(status, |status| {
                        let mut servers = self.cluster.file_servers();
                        status
                            .as_ref()
                            .is_ok_and(|status| servers.all(|node| status.nodes[node].can_take_over))
                    })
                },
                "file servers that can all take over"
            )??;
        }
        Ok(())
    }

    async fn node_with_address(&self, other_than: Option<usize>) -> Result<usize> {
        let has_it = |node: &usize| {
            Some(*node) != other_than && self.machines[*node].has_address(Machine::free_address())
        };
        Ok(wait::try_until!((0..self.machines.len()).find(has_it), "a node with the public address")?)
    }
}
