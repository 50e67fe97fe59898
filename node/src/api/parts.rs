//! The parts of a running sidecar, and their metrics.
//!
//! Cluster-wide metrics are equal on all up-to-date nodes, so a dashboard takes their maximum, not their sum.
//! No metric contains the name of a user, a file or a share.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use prometheus_client::encoding::prometheus_text;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use statedb::{CopiedOpens, Durability, OpenState, State};

use crate::cluster::net::transport::Transport;
use crate::cluster::raft::RaftNode;
use crate::config::Config;
use crate::smbd::service::{self, SmbService};
use crate::steering::idle_clients::IdleClients;
use crate::steering::public_addresses::OwnAddresses;
use crate::support::health_warning::HealthWarning;
use crate::support::log_queue::LOG;
use crate::support::metrics::gauges;
use crate::support::os;

/// All parts on which the API reports.
#[derive(Debug)]
pub(crate) struct Parts {
    pub(crate) config: Arc<Config>,
    pub(crate) started_at: Instant,
    pub(crate) transport: Transport,
    pub(crate) raft: Arc<RaftNode>,
    pub(crate) smbd: service::Context,
    /// Set once the service for the local Samba has started.
    pub(crate) smb_service: OnceLock<Arc<SmbService>>,
    pub(crate) idle_clients: Arc<IdleClients>,
    pub(crate) own_addresses: Arc<OwnAddresses>,
    pub(crate) dfs_warning: HealthWarning,
}

impl Parts {
    /// All metrics in the text format of Prometheus.
    pub(super) async fn metrics(&self) -> String {
        let opens = self.raft.read(State::copy_opens);
        // There may be a million opens, so count them on a blocking thread.
        let opens = os::run_blocking(move || count(&opens)).await;
        let registry = &mut Registry::with_prefix("holdfast");
        let version = gauges("version", [(env!("CARGO_PKG_VERSION"), true)]);
        registry.register("build_info", "The version of this sidecar", version);
        registry.register("opens", "Opens in the cluster. An orphan is an open whose node is dead", opens);
        if let Transport::Tls(tls) = &self.transport {
            let help = "Time until the certificate of this node expires";
            registry.register(
                "certificate_remaining_seconds",
                help,
                ConstGauge::new(tls.valid_for().as_secs_f64()),
            );
        }
        LOG.register_metrics(registry);
        self.raft.register_metrics(registry);
        self.smbd.lease.register_metrics(registry);
        self.smbd.history.register_metrics(registry);
        self.smbd.register_metrics(registry);
        self.idle_clients.register_metrics(registry);
        self.own_addresses.register_metrics(registry);
        text_of(registry)
    }
}

pub(super) fn text_of(registry: &Registry) -> String {
    let mut text = String::new();
    prometheus_text::encode(&mut text, registry).expect("writing to a String cannot fail");
    text
}

/// The numbers of opens by durability and state.
fn count(opens: &CopiedOpens) -> Family<[(&'static str, &'static str); 2], Gauge> {
    const DURABILITIES: [&str; 5] = ["none", "durable-v1", "durable-v2", "resilient", "persistent"];
    const STATES: [&str; 3] = ["connected", "disconnected", "orphan"];

    // Alerts need every series to exist, even with a count of zero.
    let series = DURABILITIES.into_iter().flat_map(|durability| STATES.map(|state| (durability, state)));
    let mut counts: BTreeMap<_, i64> = series.map(|series| (series, 0)).collect();
    for open in opens.iter() {
        let durability = match open.description.durability {
            Durability::NotDurable => "none",
            Durability::DurableV1 => "durable-v1",
            Durability::DurableV2 => "durable-v2",
            Durability::Resilient => "resilient",
            Durability::Persistent => "persistent",
        };
        let state = match open.state {
            OpenState::Connected { .. } => "connected",
            OpenState::Disconnected { keeper: Some(_), .. } => "disconnected",
            OpenState::Disconnected { keeper: None, .. } => "orphan",
        };
        *counts.entry((durability, state)).or_default() += 1;
    }
    let gauges = Family::<_, Gauge>::default();
    for ((durability, state), count) in counts {
        gauges.get_or_create(&[("durability", durability), ("state", state)]).set(count);
    }
    gauges
}
