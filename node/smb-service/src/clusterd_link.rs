//! Connects the sidecar to this node's `clusterd`. The sidecar sends `clusterd` the replicated state, commits
//! its proposals, and expels failed members. See `docs/internals/clusterd.md`.

mod control;
mod expulsion;
pub mod network;
mod overview;
mod proposals;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cluster::replica::Replica;
use cluster::service_lease::ServiceLease;
use clusterd::Paths;
use health::{Check, Observations};
use proto::pb::clusterd::v1 as pb;
use statedb::{Command, DatabaseChange, State};
use steering::public_addresses::ClusterAddresses;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::time::sleep;
use tracing::info;

use crate::key_filter::KeyFilter;

/// How often the sidecar checks for failed members, and retries the connection to `clusterd`.
const INTERVAL: Duration = Check::Clusterd.interval();

/// The grace period for an unresponsive `clusterd` on a node where `smbd` is up. Such a `clusterd` is
/// expelled after `node_down_after` plus this time. The delay lets two other things happen first: the cluster
/// declares the node down if it is dead, and any unresponsive `clusterd` without an `smbd` is expelled.
const SILENT_GRACE: Duration = Duration::from_secs(2);

/// The grace period for a `clusterd` that is slow to apply changes, on a node where `smbd` is up. Such a
/// `clusterd` is expelled after `node_down_after` plus this time. The delay allows for a restart of that
/// node's sidecar, or for a slow disk.
const BEHIND_GRACE: Duration = Duration::from_secs(10);

/// `holdfast status` warns about a peer's `clusterd` once it has been unresponsive or lagging for this many
/// milliseconds.
const REPORTED_AFTER_MS: u64 = 1000;

/// Asks `clusterd` to copy a record to the other members.
#[derive(Debug)]
struct MirrorRequest {
    record: pb::Mirror,
    done: oneshot::Sender<()>,
}

/// The sidecar's link to this node's `clusterd`.
#[derive(Debug)]
pub struct Clusterd {
    paths: Paths,
    /// The version of this sidecar.
    version: &'static str,
    public_addresses: Arc<ClusterAddresses>,
    replica: Replica,
    condition: watch::Sender<Condition>,
    /// Records whether the status report of `clusterd` was late at each of the last 64 ticks. The lowest bit
    /// is the most recent tick.
    late_ticks: watch::Sender<u64>,
    mirror_sender: mpsc::UnboundedSender<MirrorRequest>,
    mirror_receiver: Mutex<mpsc::UnboundedReceiver<MirrorRequest>>,
    key_filter: watch::Sender<Option<Arc<KeyFilter>>>,
    /// The nodes that have failed a health check in a way that affects clients.
    pub unhealthy: watch::Sender<BTreeSet<u64>>,
    /// The IP address for the `host:port` of each node.
    ips: watch::Sender<BTreeMap<String, String>>,
}

#[derive(Clone, Debug)]
enum Condition {
    Unknown,
    Dead,
    Running(Box<pb::Status>),
}

impl Clusterd {
    /// Creates the link. It does not connect until [`Self::run`] is called.
    pub fn new(
        paths: Paths,
        version: &'static str,
        public_addresses: Arc<ClusterAddresses>,
        replica: Replica,
    ) -> Self {
        let (mirror_sender, mirror_receiver) = mpsc::unbounded_channel();
        Self {
            paths,
            version,
            public_addresses,
            replica,
            condition: watch::Sender::new(Condition::Unknown),
            mirror_sender,
            mirror_receiver: Mutex::new(mirror_receiver),
            key_filter: watch::Sender::default(),
            unhealthy: watch::Sender::default(),
            ips: watch::Sender::default(),
            late_ticks: watch::Sender::default(),
        }
    }

    /// Gives this link access to the page that is shared with `smbd`. The link sets a flag in that page while
    /// the opens of a dead node may be missing from Samba's records.
    pub(crate) fn show_deaths_in(&self, key_filter: Arc<KeyFilter>) {
        self.key_filter.send_replace(Some(key_filter));
    }

    /// Whether this node's `clusterd` is a member of the cluster. Only then may `smbd` use its records.
    pub(crate) fn is_member(&self) -> bool {
        self.replica.read(|state| state.databases().cluster().member(self.replica.id()).is_some())
    }

    /// Copies the new value of a record to all other members, and waits until they have it. Returns false if
    /// `clusterd` has exited.
    pub(crate) async fn mirror(
        &self,
        database: shim_protocol::Database,
        key: Vec<u8>,
        stored: Vec<u8>,
    ) -> bool {
        // Use a random request id. With a counter, a late answer to a request from before the sidecar
        // restarted could be mistaken for the answer to this request.
        let record =
            pb::Mirror { id: rand::random(), database: database.file_name().to_owned(), key, stored };
        let (done, is_done) = oneshot::channel();
        self.mirror_sender.send(MirrorRequest { record, done }).is_ok() && is_done.await.is_ok()
    }

    /// Maintains the link, and never returns. Call this only after the replica has caught up, because
    /// `clusterd` must never receive a state that is older than its own.
    pub async fn run(&self, lease: &ServiceLease, observations: &Observations) {
        let watch = async {
            loop {
                let finding = self.replica.read(|state| self.finding(state));
                observations.set(Check::Clusterd, finding);
                self.replica.read(|state| self.show_deaths(state));
                let owner = *lease.owner().borrow();
                // If this node's `clusterd` is no longer a cluster member, `smbd` must stop serving, so end
                // its lease. Unless the node was drained, this counts as a self-fence.
                match owner.filter(|_| !self.is_member()) {
                    Some(owner) if self.replica.read(|state| state.is_drained(owner.node)) => {
                        _ = lease.end(owner)
                    }
                    Some(owner) => lease.self_fence(owner),
                    None => {}
                }
                sleep(INTERVAL).await;
            }
        };
        tokio::join!(self.stay_connected(), self.expel_members(), self.resolve_names(), watch);
    }

    /// Removes this node from the membership if an operator has drained it. Returns whether it was removed.
    pub(crate) async fn leave(&self) -> bool {
        let node = self.replica.id();
        if !self.is_member() || !self.replica.read(|state| state.is_drained_from_databases(node)) {
            return false;
        }
        info!("removing this drained node from the clusterd membership; Samba stops until undrain");
        proposals::decide(&self.replica, DatabaseChange::Leave { node }).await.is_ok() && !self.is_member()
    }

    fn show_deaths(&self, state: &State) {
        let Some(key_filter) = &*self.key_filter.borrow() else { return };
        key_filter.page().set_ask_before_share_modes(state.has_opens_of_dead());
    }

    /// Whether a drain has taken this node out of the membership.
    fn is_drained(&self, state: &State) -> bool {
        let node = self.replica.id();
        state.is_drained_from_databases(node) && state.databases().cluster().member(node).is_none()
    }
}

/// Replaces [`Clusterd::run`] on a node that is configured without `clusterd`. Never returns.
///
/// If this node used to be a file server, its old `clusterd` may still be listed as a member. Every
/// `clusterd` that tries to join would then wait for that obsolete member, so this function expels it. The
/// joining nodes cannot expel it themselves, because they never expel a member whose sidecar is reachable.
pub async fn stay_out(replica: Replica) {
    let node = replica.id();
    replica.caught_up().await;
    loop {
        replica.changed(&false, |state| state.databases().cluster().member(node).is_some()).await;
        info!("removing this node from the clusterd membership: its configuration has no [samba.clusterd]");
        let view = replica.read(|state| state.databases().cluster().view);
        let expel = Command::ChangeDatabases(DatabaseChange::Expel { node, by: node, view });
        if let Some((log_id, _)) = replica.propose_until_answered(expel).await {
            replica.applied_through(log_id.index).await;
        }
        sleep(INTERVAL).await;
    }
}

/// Explains why this node's `clusterd` may not join. Returns `None` if it may.
fn why_kept_out(state: &State, status: &pb::Status) -> Option<&'static str> {
    let cluster = state.databases().cluster();
    let has_wrong_key = cluster.origin.is_some()
        && cluster.key_id != status.key_id
        && !status.key_ids.contains(&cluster.key_id);
    has_wrong_key
        .then_some("its clusterd has the wrong key: copy [samba.clusterd] key from another file server")
}
