//! Starts and stops a node: its stores, openraft, the liveness thread, and its tasks.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use futures::future::BoxFuture;
use openraft::SnapshotPolicy;
use statedb::store::applied::AppliedStore;
use statedb::store::election::ElectionStore;
use statedb::store::{directory, log, migration};
use statedb::{ClusterVersion, Limits, LogId, Millis, NodeId, RemediationLimit, SettingsChange};
use support::tasks::{self, spawn_until};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::base::Base;
use super::convert::{self, encode_payload};
use super::leadership::Leadership;
use super::log_storage::{LogStorage, until_synced};
use super::logged_membership::LoggedMembership;
use super::message_checks::MessageChecks;
use super::network::Peers;
use super::node::RaftNode;
use super::purge::{LogLimits, Purger};
use super::recovery::Recoverer;
use super::start_error::StartError;
use super::state_machine::{Observer, Raft, StateMachine};
use super::store::Store;
use super::types::Payload;
use super::voting::Voting;
use super::watched::Watched;
use crate::config::{Peer, TimingConfig};
use crate::generation::{Entry, Generation, StoredGeneration};
use crate::identity::{Identity, checksum};
use crate::known_members::{self, KnownMembers};
use crate::liveness::Liveness;
use crate::members::{Members, Standing};
use crate::net::transport::Transport;
use crate::os::{self, LogStore};
use crate::service_lease::ServiceLease;
use crate::settings::{CurrentTimeouts, Timeouts};
use crate::state_digest;
use crate::voters::Voters;

/// How long a peer may take to respond to a vote request. A longer timeout is used if the setting
/// `disk_sync_max` requires it. If an election stalls, another node campaigns without waiting for this
/// timeout.
const VOTE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a peer may take to open a connection, or to acknowledge data. This allows for a busy peer. A dead
/// peer is noticed earlier, because its heartbeats stop.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// How often openraft sends its own heartbeats. This also determines how soon commits resume after an outage:
/// if no quorum has responded for [`VOTE_TIMEOUT`], openraft rejects proposals until its next heartbeat.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum number of entries in one message. A message also has a limit in bytes.
const REPLICATE_ENTRIES_MAX: u64 = 512;

/// The parameters of a node.
#[derive(Clone, Debug)]
pub struct RaftNodeConfig {
    /// The id of this node, one of `nodes`.
    pub id: NodeId,
    /// The configured nodes, which are used until the cluster has a membership.
    pub nodes: Vec<Peer>,
    /// How the connections to the other nodes are protected.
    pub transport: Transport,
    /// The directory for the log and the stored state.
    pub data_dir: PathBuf,
    /// The directory in which release 0.4.0 may have left the newest entries of the log.
    pub memory_dir: Option<PathBuf>,
    /// The size limits of the log.
    pub log_limits: LogLimits,
    /// The timeouts to use until this node knows the cluster's replicated settings. A new cluster also takes
    /// its initial timeouts from here.
    pub timing: TimingConfig,
    /// The lease of this node's SMB service. The node begins to renew it during startup.
    pub lease: Arc<ServiceLease>,
    /// The name of the cluster, the same on all nodes.
    pub cluster_name: String,
    /// The id of the cluster. If it is set, this node never forms a new cluster.
    pub cluster_id: Option<u64>,
    /// The size limits of the replicated state, used until this node knows the cluster's replicated settings.
    pub limits: Limits,
    /// The newest cluster version that this node supports.
    pub newest_version: ClusterVersion,
    /// The observers, which see every applied entry.
    pub observers: Vec<Arc<dyn Observer>>,
}

impl RaftNodeConfig {
    async fn identity(&self, generation: Generation) -> Result<Identity, StartError> {
        let id = self.id.0;
        let data_dir = self.data_dir.clone();
        let own = self.nodes.iter().find(|node| node.id == id).ok_or(StartError::NoMember(id))?;
        let stored = os::run_blocking(move || known_members::load(&data_dir, generation)).await;
        let members = stored.unwrap_or_else(|| Members::of_file(self.cluster_id.unwrap_or(0), &self.nodes));
        self.check(&members)?;
        Ok(Identity {
            id,
            cluster: checksum(&self.cluster_name),
            generation,
            members: KnownMembers::new(own.clone(), members),
            newest_version: self.newest_version,
            timeouts: CurrentTimeouts::of_file(self.timing.into()),
        })
    }

    /// Checks that a stored membership belongs to the configured cluster, and includes this node.
    fn check(&self, members: &Members) -> Result<(), StartError> {
        if members.cluster_id != 0 && self.cluster_id.is_some_and(|id| id != members.cluster_id) {
            return Err(StartError::State(anyhow!(
                "the data directory belongs to the cluster {:016x}: correct cluster_id in node.toml, or move the directory away",
                members.cluster_id
            )));
        }
        members.get(self.id.0).map(drop).ok_or(StartError::NoMember(self.id.0))
    }

    /// Reads the generation from the data directory, and adopts the initial settings stored with it.
    async fn open_generation(&mut self) -> Result<StoredGeneration, StartError> {
        let data_dir = self.data_dir.clone();
        let stored = os::run_blocking(move || StoredGeneration::open(&data_dir)).await;
        let stored = stored.context(cannot("read the generation of the cluster in", &self.data_dir))?;
        self.timing = stored.timing.unwrap_or(self.timing);
        self.limits = stored.limits.map_or(self.limits, Into::into);
        Ok(stored)
    }

    /// Completes the switch to a new generation of the cluster, if `stored` says that a switch is pending.
    /// During such a switch the stores are empty. If this node was forced to serve alone, it writes the first
    /// log entry. That entry is a membership that lists all nodes, with this node as the only voter.
    async fn enter(
        &self,
        stored: StoredGeneration,
        known: &Members,
        log: &LogStore,
        voting: &Voting,
    ) -> Result<(), StartError> {
        let Some(entry) = stored.pending else { return Ok(()) };
        if entry == Entry::Forced {
            let mut members = Members { voters: Voters::of([self.id.0]), ..known.clone() };
            members.nodes.entry(self.id.0).and_modify(|own| own.standing = Standing::Regular);
            let membership = convert::membership(&members).expect("the voter is a node");
            let payload = encode_payload(&Payload::Membership(membership));
            let first = log::Entry { position: LogId { term: 0, index: 0 }, payload };
            until_synced(|on_synced| log.append([first], on_synced)).await?;
            voting.remember().await?;
        }
        let data_dir = self.data_dir.clone();
        let saved =
            os::run_blocking(move || StoredGeneration { pending: None, ..stored }.save(&data_dir)).await;
        Ok(saved.context(cannot("write the generation of the cluster in", &self.data_dir))?)
    }
}

fn cannot(operation: &str, data_dir: &Path) -> String {
    format!("cannot {operation} {}", data_dir.display())
}

impl RaftNode {
    /// Opens the stores and starts Raft. Peers cannot reach this node until the caller serves
    /// [`RaftService`](super::RaftService) on a gRPC server.
    ///
    /// # Errors
    ///
    /// Fails if the data directory is in use, damaged, or cannot be written.
    pub fn start(config: RaftNodeConfig) -> BoxFuture<'static, Result<Arc<Self>, StartError>> {
        // The future is boxed, because each calling crate would otherwise compile openraft's generic code
        // again.
        Box::pin(Self::load_and_start(config))
    }

    async fn load_and_start(mut config: RaftNodeConfig) -> Result<Arc<Self>, StartError> {
        let stored = config.open_generation().await?;
        let remediation = stored.remediation.and_then(RemediationLimit::at).unwrap_or_default();
        let identity = config.identity(stored.generation).await?;
        // Start the liveness thread before loading the state, because that thread renews the service lease
        // and loading can be slow. The SMB service may have kept running while the sidecar restarted, and
        // could otherwise lose its lease during the load.
        let liveness = Liveness::start(identity.clone(), &config.transport, Arc::clone(&config.lease));
        let liveness = Arc::new(liveness.context("cannot start the liveness thread")?);
        let OpenedStores { log, state_machine, voting } = {
            let RaftNodeConfig { data_dir, memory_dir, limits, observers, .. } = config.clone();
            let identity = identity.clone();
            os::run_blocking(move || open(data_dir, memory_dir, limits, &identity, observers)).await?
        };
        config.enter(stored, &identity.members.now(), &log, &voting).await?;
        let election = Arc::clone(voting.store());
        let peers = Peers::new(&identity, &config.transport, PEER_TIMEOUT, election, Arc::clone(&liveness));

        let applied = state_machine.shared();
        let log = Arc::new(log);
        let weak_log = Arc::downgrade(&log);
        let log_storage = LogStorage::new(log, state_machine.clone(), peers.activity().clone()).await?;
        let store = Store {
            data_dir: config.data_dir.clone(),
            first_limits: config.limits,
            status: state_machine.status(),
            log: weak_log,
            last_position: Arc::clone(&log_storage.last),
            sync_times: Arc::clone(&log_storage.sync_times),
        };
        let openraft =
            start_openraft(&config, &identity, peers.clone(), log_storage, state_machine.clone()).await?;

        let stop = CancellationToken::new();
        let watched =
            Watched::start(&openraft, identity.members.clone(), Arc::clone(&liveness), stop.clone());
        let voting = Arc::new(voting);
        let base = Base {
            leadership: Arc::new(Leadership::new(
                config.id,
                &watched,
                &voting,
                &applied,
                &liveness,
                peers.activity(),
            )),
            membership: LoggedMembership { watched: watched.clone(), identity: identity.clone() },
            checks: MessageChecks {
                identity: identity.clone(),
                watched: watched.clone(),
                voting: Arc::clone(&voting),
                applied: Arc::clone(&applied),
            },
            store: Arc::new(store),
            identity,
            openraft,
            watched,
            applied,
            peers,
            voting,
            liveness,
        };
        let node = Arc::new(Self::assemble(base, stop));
        node.start_tasks(&config, remediation, state_machine);
        Ok(node)
    }

    /// Starts the node's tasks. They keep running if Raft fails, so that `Health::failed` reports the cause.
    fn start_tasks(
        self: &Arc<Self>,
        config: &RaftNodeConfig,
        remediation: RemediationLimit,
        state_machine: StateMachine,
    ) {
        let Self { base, stop, .. } = &**self;
        base.liveness.participate(Arc::<Self>::downgrade(self));
        tasks::spawn_lasting("progress", base.liveness.report_progress());
        let first = SettingsChange::Set { timing: config.timing.into(), limits: config.limits, remediation };
        spawn_until(stop, "settings", Arc::clone(&self.settings_changes).propose_settings(first));
        spawn_until(stop, "recovery", Recoverer::new(base, &self.snapshots).participate());
        spawn_until(stop, "compare-starts", Arc::clone(&self.starts).compare_starts());
        spawn_until(stop, "purge-log", Purger::new(base, config.log_limits, state_machine).keep_log_short());
        spawn_until(stop, "membership", Arc::clone(&self.membership_changes).advance_membership());
        spawn_until(stop, "discovery", Arc::clone(&self.discovery).discover(config.nodes.clone()));
        spawn_until(stop, "store-members", Arc::clone(&self.discovery).store_members());
        // The node with the lowest id forms a new cluster. This applies only to the first generation, because
        // every later generation is started by the node that was forced to serve alone.
        let is_first = self.is_of_first_generation();
        if is_first && base.identity.nodes().first() == Some(&config.id.0) && self.formation.may_form() {
            let form = Arc::clone(&self.formation).form_cluster();
            tasks::spawn("form-cluster", stop.clone().run_until_cancelled_owned(form));
        }
    }

    /// Watches the free space in the data directory until [`Self::shutdown`].
    pub fn watch_disk_space(&self) {
        spawn_until(&self.stop, "disk-space", Arc::clone(&self.disk_space).watch());
    }

    /// Whether the cluster is still in its first generation, which means that no node was ever forced to
    /// serve alone, as far as this node knows.
    fn is_of_first_generation(&self) -> bool {
        self.base.identity.generation == Generation::default()
    }

    /// Stops Raft on this node. Proposals in progress fail with
    /// [`ShuttingDown`](super::ProposeError::ShuttingDown) or [`Unknown`](super::ProposeError::Unknown).
    pub async fn shutdown(&self) {
        self.stop.cancel();
        if let Err(error) = self.base.openraft.shutdown().await {
            warn!(%error, "Raft did not stop cleanly; the log has all that was acknowledged, so just start the sidecar again");
        }
    }
}

/// Starts openraft. Fails if the committed membership in the log does not fit the configuration.
async fn start_openraft(
    node: &RaftNodeConfig,
    identity: &Identity,
    peers: Peers,
    log_storage: LogStorage,
    state_machine: StateMachine,
) -> Result<Raft, StartError> {
    let config = openraft_config(&identity.timeouts.now()).validate();
    let config = Arc::new(config.map_err(cannot_start)?);
    let raft =
        Raft::new(identity.id, config, peers, log_storage, state_machine).await.map_err(cannot_start)?;
    let stored = raft.with_raft_state(|state| convert::stored_members(state.membership_state.committed()));
    let stored = stored.await.map_err(cannot_start)?;
    if stored.position.is_some()
        && let Err(error) = node.check(&stored)
    {
        let _ = raft.shutdown().await;
        return Err(error);
    }
    identity.members.adopt(stored);
    Ok(raft)
}

fn cannot_start(error: impl std::fmt::Display) -> anyhow::Error {
    anyhow!("Raft cannot start: {error}")
}

/// Everything that a node loads from its files at startup.
pub(super) struct OpenedStores {
    pub(super) log: LogStore,
    pub(super) state_machine: StateMachine,
    pub(super) voting: Voting,
}

/// Opens the stores in the data directory.
pub(super) fn open(
    data_dir: PathBuf,
    memory_dir: Option<PathBuf>,
    limits: Limits,
    identity: &Identity,
    observers: Vec<Arc<dyn Observer>>,
) -> Result<OpenedStores, StartError> {
    std::fs::create_dir_all(&data_dir).context(cannot("create the data directory", &data_dir))?;
    make_private(&data_dir);
    directory::mark(&data_dir).context(cannot("write to the data directory", &data_dir))?;
    state_digest::check(&data_dir)?;
    // Open the log first: if another process uses the directory, the log gives the clearest error.
    let log = LogStore::open(&data_dir.join("log"))?;
    migration::complete(identity.id, &data_dir, memory_dir.as_deref(), support::os::boot_id(), &log)?;
    let applied = AppliedStore::open(&data_dir)?;
    let log_state = log.state()?;
    let state_machine = StateMachine::load(applied.load()?, applied, limits, identity, &log_state, observers)
        .map_err(StartError::State)?;
    identity.supports(identity.timeouts.version()).map_err(|too_old| StartError::State(anyhow!(too_old)))?;
    let election = ElectionStore::open(&data_dir, rand::random(), &log_state, !identity.peers().is_empty())?;
    if election.is_copy() {
        warn!(path = %data_dir.display(), "the data directory is a copy, and may be outdated; resyncing from the leader");
    }
    Ok(OpenedStores { log, state_machine, voting: Voting::new(election, identity.peers()) })
}

/// Removes all permissions of group and others, even from an existing directory. The log contains user names,
/// file names, and the keys with which handles are reclaimed.
fn make_private(dir: &Path) {
    const OF_OTHERS: u32 = 0o077;

    let mode = std::fs::metadata(dir).map(|found| found.permissions().mode());
    let made = mode.and_then(|mode| match mode & OF_OTHERS {
        0 => Ok(()),
        _ => std::fs::set_permissions(dir, std::fs::Permissions::from_mode(mode & !OF_OTHERS)),
    });
    if let Err(error) = made {
        warn!(path = %dir.display(), %error, "other users may read this directory; run `chmod 700` on it");
    }
}

fn openraft_config(timeouts: &Timeouts) -> openraft::Config {
    let vote_timeout = VOTE_TIMEOUT.max(2 * timeouts.disk_sync_max());
    openraft::Config {
        cluster_name: "holdfast".to_owned(),
        // openraft's heartbeats serve to make a follower notice missing entries. The leases depend on the
        // separate heartbeats of the liveness thread.
        heartbeat_interval: Millis::from(HEARTBEAT_INTERVAL).0,
        // openraft uses the election timeout for two purposes: as the timeout of vote requests, and as the
        // length of its own leader lease. Only the timeout of vote requests matters to us. Our liveness
        // thread decides when a node may vote, so `cast_vote` bypasses openraft's lease.
        election_timeout_min: Millis::from(vote_timeout).0,
        election_timeout_max: Millis::from(vote_timeout).0 + 1,
        max_payload_entries: REPLICATE_ENTRIES_MAX,
        // Disable automatic snapshots, because `purge.rs` decides when the state is stored and the log is
        // purged.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // Let the leader send an entry to its followers while it is still syncing the entry to its own disk.
        broadcast_submitted_on_append: Some(true),
        // A short backoff, so that a restarted peer gets entries again within a few heartbeats.
        backoff: Some("10ms 20ms 40ms ...100ms".to_owned()),
        // Disable openraft's automatic elections, because our liveness thread decides which node campaigns,
        // and when.
        enable_elect: false,
        // For the same reason, a restarted leader must not campaign at once.
        enable_leader_restore: Some(false),
        ..openraft::Config::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_accepts_every_timing_that_the_settings_accept() {
        let longest = TimingConfig {
            self_fence_after_ms: 59_999,
            clock_skew_max_ms: 0,
            ..TimingConfig::following(60_000)
        };
        for heartbeat_interval_ms in 5..=7499 {
            let leader_lease_ms = 3 * heartbeat_interval_ms;
            for disk_sync_max_ms in [0, (59_999 - 8 * heartbeat_interval_ms) / 2] {
                let timing =
                    TimingConfig { heartbeat_interval_ms, leader_lease_ms, disk_sync_max_ms, ..longest };
                let mut problems = Vec::new();
                timing.problems(&mut problems);
                let config = openraft_config(&statedb::Timing::from(timing).into()).validate();
                assert!(problems.is_empty() && config.is_ok(), "{timing:?}: {problems:?} {config:?}");
            }
        }
    }
}
