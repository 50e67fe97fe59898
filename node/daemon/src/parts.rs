//! The components of a running sidecar.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use cluster::net::transport::Transport;
use cluster::raft::RaftNode;
use health::prediction::Census;
use health::preference::AbleNodes;
use health::reports::Reports;
use parking_lot::Mutex;
use smb_service::service::{self, SmbService};
use statedb::NodeId;
use steering::idle_clients::IdleClients;
use steering::public_addresses::{ClusterAddresses, OwnAddresses};
use storage::Storage;

use crate::config::Config;

/// The components that the API and the tasks work with.
#[derive(Debug)]
pub(crate) struct Parts {
    pub(crate) config: Arc<Config>,
    pub(crate) started_at: Instant,
    pub(crate) transport: Transport,
    pub(crate) raft: Arc<RaftNode>,
    pub(crate) smbd: service::Context,
    /// Set once the service for the local Samba has started.
    pub(crate) smb_service: Arc<OnceLock<Arc<SmbService>>>,
    pub(crate) storage: Storage,
    pub(crate) idle_clients: Arc<IdleClients>,
    pub(crate) addresses: Arc<ClusterAddresses>,
    pub(crate) own_addresses: Arc<OwnAddresses>,
    pub(crate) reports: Reports,
    pub(crate) exchange: Exchange,
}

/// What one exchange of reports leaves for the next.
#[derive(Debug, Default)]
pub(crate) struct Exchange {
    /// When the last exchange ended. The mutex is held for the duration of an exchange.
    pub(crate) ended_at: tokio::sync::Mutex<Option<Instant>>,
    pub(crate) counted: Mutex<Counted>,
    /// For each node, the last log index as of which it had its clients, and how many of their opens were not
    /// replicated then.
    pub(crate) never_durable: Mutex<BTreeMap<NodeId, (u64, u64)>>,
    pub(crate) able_nodes: Mutex<AbleNodes>,
}

/// The last count of the replicated opens.
#[derive(Debug, Default)]
pub(crate) struct Counted {
    pub(crate) census: Arc<Census>,
    pub(crate) at: Option<Instant>,
}
