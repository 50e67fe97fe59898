//! What the SMB service gets from the rest of the sidecar.

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use super::hooks::Hooks;
use super::problems::Problems;
use crate::cluster::replica::Replica;
use crate::cluster::service_lease::ServiceLease;
use crate::history::History;
use crate::support::metrics::gauge;
use crate::support::pending::Pending;

/// A request of `smbd` that takes longer hangs: clients are held for half of this time at most.
const REQUEST_HANGS_AFTER: Duration = Duration::from_secs(30);

/// The other parts of the sidecar. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    /// The replicated state.
    pub replica: Replica,
    /// How long `smbd` may serve.
    pub lease: Arc<ServiceLease>,
    /// Records the reclaim attempts at this node, and this node's steps in a failover.
    pub history: Arc<History>,
    /// The programs of the administrator.
    pub hooks: Arc<Hooks>,
    /// Collects the problems that leave `smbd` unprotected.
    pub problems: Arc<Problems>,
    /// Records how long each request of `smbd` waits, in seconds.
    pub waits: Histogram,
    /// The requests of `smbd` that have no response yet.
    pub requests: Pending,
    /// The position of this node among the ids of the cluster, which chooses its range of persistent ids.
    pub slot: u8,
}

impl Context {
    /// A sentence if a request of `smbd` hangs.
    pub(crate) fn hanging_request(&self) -> Option<String> {
        let age = Some(self.requests.age()).filter(|age| *age >= REQUEST_HANGS_AFTER)?.as_secs();
        Some(format!(
            "a client has waited for this sidecar for {age} s: see its log, and drain the node if that lasts"
        ))
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let help = "0 if an smbd runs on this node that Holdfast does not protect";
        registry.register("smbd_protected", help, gauge(!self.problems.are_of_smbd()));
        let help = "Shares in use on this node that are not protected because of their options in smb.conf";
        registry.register("unprotected_shares", help, gauge(self.problems.unprotected_shares()));
        let help = "How long smbd waits for a response of this sidecar. Tree connects and reclaims may be held for seconds";
        registry.register("smbd_wait_seconds", help, self.waits.clone());
        let help = "The age of the oldest request of smbd that this sidecar has not answered";
        registry.register("smbd_pending_seconds", help, ConstGauge::new(self.requests.age().as_secs_f64()));
    }
}
