//! Helpers that start `ctdbd`s without a sidecar, and connect to them.

use std::io::Write;

use harness::ctdb::{CtdbAddresses, Ctdbd};
use samba::{
    ctdb::{Connection, DatabaseId},
    databases::{ClusterStore, Table},
    records::ServerId,
    tdb::Tdb,
};
use tempfile::TempDir;

use crate::prelude::*;

/// The limit for a cluster to start or to recover, which takes a few seconds on an idle machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);

/// Tunables that shorten recoveries. These tests concern the records, and not the time that CTDB takes.
const TUNABLES: [(&str, u32); 4] =
    [("ElectionTimeout", 1), ("MonitorInterval", 1), ("RecoverInterval", 1), ("RerecoveryTimeout", 1)];

/// Makes CTDB start an election once its leader has been silent for two seconds. The leader normally reports
/// every second. This option is not a tunable, so it goes into `ctdb.conf`.
const QUICK_ELECTIONS: &str = "[cluster]\n\tleader timeout = 2\n";

/// The `ctdbd`s of a cluster. Dropping this value stops them.
pub(crate) struct Ctdbds {
    // This field is dropped first, so that no process outlives its directory.
    nodes: Vec<Ctdbd>,
    _dir: TempDir,
}

impl Ctdbds {
    /// Starts a cluster with additional lines in `ctdb.conf`, and waits until its databases can be used.
    pub(crate) fn start(tools: &SambaTools, nodes: usize, more_config: &str) -> Self {
        let dir = TempDir::with_prefix("ctdb-").unwrap();
        let addresses = CtdbAddresses::direct(nodes);
        let lock = dir.path().join("cluster.lock");
        let prepare = |node: usize| {
            let base = dir.path().join(node.to_string());
            let mut ctdbd = Ctdbd::prepare(tools, &base, node, &addresses, Some(&lock), &TUNABLES).unwrap();
            let mut config = fs::File::options().append(true).open(base.join("ctdb.conf")).unwrap();
            write!(config, "{QUICK_ELECTIONS}{more_config}").unwrap();
            ctdbd.start().unwrap();
            ctdbd
        };
        let ctdbds = Self { nodes: (0..nodes).map(prepare).collect(), _dir: dir };
        for node in 0..nodes {
            ctdbds.attach(node, "started.tdb");
        }
        wait::blocking_until!(
            {
                (0..nodes).all(|node| {
                    let map = ctdbds.connect(node).node_map();
                    map.is_ok_and(|map| map.len() == nodes && map.iter().all(|node| node.is_active()))
                })
            },
            "all nodes are connected"
        );
        ctdbds
    }

    /// Waits until all nodes are healthy, which `smbd` needs.
    pub(crate) async fn all_healthy(&mut self) {
        let all: Vec<_> = (0..self.nodes.len()).collect();
        for ctdbd in &mut self.nodes {
            ctdbd.wait_until_healthy(&all).await.unwrap();
        }
    }

    /// A node's socket.
    pub(crate) fn socket(&self, node: usize) -> PathBuf {
        self.nodes[node].socket()
    }

    /// A connection to a node's `ctdbd`.
    pub(crate) fn connect(&self, node: usize) -> Connection {
        wait::blocking_until!(
            Connection::open(&self.socket(node), TIMEOUT),
            "ctdbd:\n{}",
            self.nodes[node].log()
        )
    }

    /// Creates a database, unless it exists.
    pub(crate) fn attach(&self, node: usize, name: &str) -> DatabaseId {
        self.connect(node).attach(name).unwrap_or_else(|error| panic!("{error}\n{}", self.nodes[node].log()))
    }

    /// Returns a store for accessing Samba's databases of open files through `node`. Creates the databases if
    /// necessary.
    pub(crate) fn store(&self, node: usize) -> ClusterStore {
        for table in Table::ALL {
            self.attach(node, table.name());
        }
        ClusterStore::open(&Tdb::load().unwrap(), &self.socket(node), TIMEOUT)
            .unwrap_or_else(|error| panic!("{error:?}\n{}", self.nodes[node].log()))
    }

    /// Kills a node: its `ctdbd` with all its children.
    pub(crate) fn kill(&mut self, node: usize) {
        self.nodes[node].kill().unwrap();
    }
}

/// Returns the server id that this process has as a client of the `ctdbd` on `node`. CTDB considers the
/// process alive as long as the process is connected to that `ctdbd`.
pub(crate) fn this_process(node: u32) -> ServerId {
    ServerId { pid: u64::from(std::process::id()), task_id: 0, vnn: node, unique_id: u64::MAX }
}
