//! The storage driver for CephFS. Each node records which CephFS sessions its `smbd` uses. To fence a node,
//! the driver puts those sessions on the OSD blocklist. The metadata server (MDS) then drops them.
//!
//! A blocklist entry identifies a single session by its address and nonce. The machine's other mounts, its
//! OSDs and its virtual disks are therefore not affected.

mod connection;
mod receipt;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use cluster::fence_records::FenceRecord;
use cluster::net::audit;
use cluster::replica::Replica;
use health::Topic;
use parking_lot::Mutex;
use proto::pb::ops::v1::Finding;
use rustix::process::Signal;
use serde_json::{Value, json};
use shim_protocol::proc_stat::ProcStat;
use statedb::{
    Command, FenceTarget, NodeId, SESSIONS_MAX, StorageClient, StorageSession, StorageState, TargetChange,
};
use support::processes::{self, is_ending_or_killed};
use support::program::stdout_of;
use support::{os, tasks};
use tokio::time::error::Elapsed;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use self::connection::{Connection, Listed};
use crate::config::Recognised;
use crate::context::{SmbServer, StorageIds};
use crate::driver::{Driver, OtherHosts};
use crate::fuse::fuse_clients;
use crate::in_flight::until_closed;
use crate::mounts::{MountProbe, MountTraits, OwnMounts, seal};
use crate::{POLL_INTERVAL, PROGRAM_TIMEOUT, RELEASE_TIMEOUT};

/// How long statfs(2) may hang on a healthy mount. CephFS sends it to a single monitor, and switches to
/// another monitor only after 30 s without a response. Files remain accessible meanwhile.
const MONITOR_TIMEOUT: Duration = Duration::from_secs(40);

/// The lifetime of a mount's blocklist entry: five years. If the entry expired, the fenced mount could
/// deliver its old writes.
const FENCED_FOR_S: f64 = 157_680_000.0;

/// The MDS options that must be enabled. Without them, an evicted client can still write to the OSDs.
const NEEDED_OPTIONS: [&str; 2] = ["mds_session_blocklist_on_evict", "mds_session_blocklist_on_timeout"];

/// The default `session_timeout` of a file system. An MDS evicts no silent client sooner.
const SESSION_TIMEOUT: Duration = Duration::from_mins(1);

/// How often an MDS looks for sessions that have timed out (`mds_tick_interval`).
const MDS_TICK: Duration = Duration::from_secs(5);

/// The maximum number of session records that one log entry removes.
const REMOVED_MAX: usize = 4096;

#[derive(Debug)]
pub(crate) struct Ceph {
    replica: Replica,
    /// The id of the Ceph cluster that this node's commands reach. It is `None` before the first check.
    fsid: Mutex<Option<String>>,
    /// The longest `session_timeout` of its file systems.
    session_timeout: Mutex<Duration>,
}

#[async_trait]
impl Driver for Ceph {
    /// Puts the CephFS sessions of `node` on the blocklist. Returns a receipt that lists the long-lived
    /// blocklist entries. Those entries stay in place until `node` removes them to lift its fence.
    async fn fence(&self, _replica: &Replica, node: NodeId) -> Result<String> {
        let (target, skipped) = self.verified_target(node);
        let mut ceph = Connection::open()?;
        let fsid = ceph.fsid().await?;
        let (sessions, foreign): (Vec<_>, Vec<_>) =
            target.sessions_to_end().partition(|session| *session.cluster == fsid);
        let lasting = end_sessions(&mut ceph, &sessions, |session| session.is_shared).await?;
        ensure!(foreign.is_empty(), "its smbd has used another Ceph cluster than {fsid}");
        ensure!(target.terms.is_identified, "it has not recorded all CephFS sessions of its smbd");
        if let Some(StorageSession { id, .. }) = skipped.iter().find(|skipped| !has_session(&target, skipped))
        {
            // The fence has skipped this session, because its record in the replicated state is not
            // authenticated. The record may nevertheless be genuine, and simply be older than the node's
            // authentication key. The session could then still write, so report the fence as failed.
            bail!("its CephFS session {id} is not authenticated, and was left alone");
        }
        let addresses = lasting.join(" ");
        if addresses.is_empty() {
            return Ok(addresses);
        }
        Ok(receipt::with_tag(&addresses, node, self.replica.authenticator()))
    }

    fn keeps_buffers_for(&self) -> Option<Duration> {
        Some(*self.session_timeout.lock() + MDS_TICK)
    }

    fn mount_traits(&self) -> MountTraits {
        MountTraits {
            statfs_may_hang_for: MONITOR_TIMEOUT,
            decisive_probe: MountProbe::Attributes,
            prepare: Some(|point| Box::pin(prepare_mount(point))),
        }
    }

    async fn check(&self, _shares: &[Recognised], _other_hosts: &OtherHosts) -> Result<Vec<Finding>> {
        let mut ceph = Connection::open()?;
        let fsid = ceph.fsid().await?;
        *self.fsid.lock() = Some(fsid.clone());
        let session_timeout = ceph.session_timeout().await?;
        *self.session_timeout.lock() = session_timeout.unwrap_or(SESSION_TIMEOUT);
        // Check that we are allowed to change the blocklist, by removing a dummy address that no client has.
        ceph.run(&[blocklist("rm", "192.0.2.0:0/1")]).await?;
        self.update_own_sessions(&mut ceph, &fsid).await?;
        let mut texts = BTreeSet::new();
        texts.extend(self.verified_target(self.replica.id()).1.first().map(|StorageSession { id, .. }| {
            format!("its fence would fail, because its CephFS session {id} is not authenticated: if it is older than the key, restart smbd; otherwise see docs/operating/security.md")
        }));
        for mds in ceph.servers().await? {
            let options = ceph.ask(json!({"mds": mds, "prefix": "config show"})).await?;
            texts.extend(NEEDED_OPTIONS.iter().filter(|option| options[**option] != "true").map(|option| {
                format!(
                    "an evicted client of CephFS can still write: run `ceph config set mds {option} true`"
                )
            }));
        }
        Ok(texts.into_iter().map(|text| Topic::Fence.finding(text)).collect())
    }

    fn why_unidentified(&self, shares: &[Recognised], ids: &StorageIds) -> Option<String> {
        let replica = &self.replica;
        let sessions =
            replica.read(|state| state.fence_target(replica.id()).map_or(0, |own| own.sessions.len()));
        if sessions >= SESSIONS_MAX {
            return Some(format!("it has {SESSIONS_MAX} sessions with CephFS: use a mount, or libcephfsd"));
        }
        // Ignore outdated entries in `ids`. An entry is outdated if its share has been removed, or has
        // switched between a mount and a VFS module.
        let is_current = |name, point: &str| {
            shares.iter().any(|found| found.share.name == name && found.mount.is_some() != point.is_empty())
        };
        let reachable = self.fsid.lock().clone();
        ids.iter().find_map(|((share, point), found)| {
            let why = match (found, &reachable) {
                (None, _) => format!(
                    "smbd cannot read the attribute ceph.client_id in share {share}: use at least Ceph 16 and Linux 5.11"
                ),
                (Some(found), Some(reachable)) if found != reachable => format!(
                    "share {share} is on the Ceph cluster {found}, but /etc/ceph/ceph.conf leads to {reachable}"
                ),
                _ => return None,
            };
            is_current(share.clone(), point).then_some(why)
        })
    }

    fn why_unrecorded(&self) -> Option<&'static str> {
        let here = self.replica.id();
        self.replica.read(|state| {
            if !state.is_service_up(here) || state.fence_terms(here).is_identified {
                None
            } else {
                Some("smbd has not reported a session with CephFS yet")
            }
        })
    }

    async fn release(&self, mounts: &OwnMounts, _server: &dyn SmbServer) -> Result<()> {
        // A failed eviction is not fatal. On CephFS, a delayed write cannot overwrite newer data, so a
        // session that is left behind only delays other clients.
        if let Err(error) = self.release_dead_processes().await {
            warn!(%error, "cannot evict the CephFS sessions of smbd; its files stay blocked until they time out");
        }
        mounts.sync().await
    }

    async fn release_dead_processes(&self) -> Result<()> {
        self.evict_ended(&[]).await
    }

    async fn release_ended_mounts(&self, points: &[String]) {
        if let Err(error) = self.evict_ended(points).await {
            warn!(?points, %error, "cannot evict the MDS sessions of these former CephFS mounts; their capabilities may block other clients until session_timeout; run `holdfast doctor`");
        }
    }

    /// Returns an empty list. This node does not know which of its mounts the fence affects until the fence
    /// has finished.
    async fn mounts_to_end_during_fence(&self, _mounts: &OwnMounts) -> Vec<String> {
        Vec::new()
    }

    async fn mounts_to_end_after_fence(&self, mounts: &OwnMounts, own: &StorageClient) -> Vec<String> {
        let mut points = self.fenced_mounts(mounts).await;
        // A failed fence has probably evicted no session, so replace only the mounts that no longer work. A
        // working CephFS mount is safe to keep.
        if own.state == StorageState::Unfenced {
            let failing = mounts.failing().await;
            points.retain(|point| failing.contains(point));
        }
        points
    }

    async fn lift(&self, own: &StorageClient, ended: &[String]) -> Result<()> {
        if own.state == StorageState::Fenced
            && let Err(error) = self.end_fenced_proxies(&own.receipt).await
        {
            warn!(%error, "cannot restart libcephfsd, whose CephFS session is fenced; restart it by hand");
        }
        if self.fenced_clients().iter().all(|session| is_unmounted(session, ended)) {
            self.remove_from_blocklist(&own.receipt);
        } else if !own.receipt.is_empty() {
            warn!(receipt = %own.receipt, "a fenced client of CephFS is not in [storage] mounts, and stays on the blocklist; mount it again, or restart libcephfsd");
        }
        Ok(())
    }
}

impl Ceph {
    pub(crate) fn new(replica: Replica) -> Self {
        Self { replica, fsid: Mutex::default(), session_timeout: Mutex::new(SESSION_TIMEOUT) }
    }

    /// The mount points whose sessions were ended when this node was fenced.
    async fn fenced_mounts(&self, mounts: &OwnMounts) -> Vec<String> {
        let mut points = mounts.points.clone();
        let has = |sessions: &[StorageSession], point: &str| {
            sessions.iter().any(|session| &*session.mount_point == point)
        };
        let fenced = self.fenced_clients();
        points.retain(|point| has(&fenced, point));
        // Do not rely on the Raft log alone, because its entry about the fence may be forged. Treat a mount
        // as fenced only if Ceph has evicted its session or the mount is failing.
        let evicted = self.evicted_clients().await;
        if !points.iter().all(|point| has(&evicted, point)) {
            let failing = mounts.failing().await;
            points.retain(|point| has(&evicted, point) || failing.contains(point));
        }
        points
    }

    /// Returns this node's fenced CephFS sessions that belong to a mount or a libcephfsd process, unless that
    /// mount or process is known to be gone.
    fn fenced_clients(&self) -> Vec<StorageSession> {
        let target = self.target(self.replica.id());
        target.sessions_to_end().filter(|session| session.is_shared && !has_ended(session)).cloned().collect()
    }

    /// The subset of [`Self::fenced_clients`] that no MDS lists any more. If Ceph does not answer, all of
    /// them are assumed to be evicted.
    async fn evicted_clients(&self) -> Vec<StorageSession> {
        let mut clients = self.fenced_clients();
        let list = async { Connection::open()?.sessions().await };
        if clients.iter().any(|client| !client.mount_point.is_empty())
            && let Ok(Ok(listed)) = timeout(RELEASE_TIMEOUT, list).await
        {
            clients.retain(|client| listed.iter().all(|listed| listed.id != client.id));
        }
        clients
    }

    /// Kills each libcephfsd proxy whose session was fenced, so that the service manager restarts it.
    /// Otherwise the proxy would hand the dead session to every new `smbd` process. A proxy that also serves
    /// other programs is left alone.
    async fn end_fenced_proxies(&self, receipt: &str) -> Result<()> {
        let fenced = self.fenced_clients();
        let mut proxies = proxies().await;
        proxies.retain(|proxy| fenced.iter().any(|session| session.process == Some(*proxy)));
        if proxies.is_empty() {
            return Ok(());
        }
        until_monitors_answer().await;
        let mut others = Connection::open()?.sessions().await?;
        let own = self.target(self.replica.id()).sessions;
        others.retain(|listed| own.iter().all(|session| session.id != listed.id));
        // The loop below matches sessions to proxies by process id, so first drop the sessions of other hosts
        // from `others`. They could match by accident: in containers, the proxies of different nodes often
        // have the same process id.
        if !receipt.is_empty() {
            let addresses = receipt::read(receipt, self.replica.id(), self.replica.authenticator())?;
            others.retain(|other| addresses.iter().any(|own| own.may_share_host_with(&other.address)));
        }
        for pid in
            proxies.into_iter().filter(|proxy| others.iter().all(|other| other.process != Some(*proxy)))
        {
            if let Some(stat) = ProcStat::of(pid.into())? {
                warn!(pid, "killing libcephfsd, because its session is fenced");
                processes::signal(pid, stat.started_at, Signal::KILL)?;
            }
        }
        Ok(())
    }

    /// Removes the blocklist entries that a receipt lists. The blocklisted clients must already have ended.
    /// The removal can run in the background, because the old entries do not affect a new mount, which has a
    /// different nonce.
    fn remove_from_blocklist(&self, receipt: &str) {
        if receipt.is_empty() {
            return;
        }
        let addresses = match receipt::read(receipt, self.replica.id(), self.replica.authenticator()) {
            Ok(addresses) => Vec::from_iter(addresses.iter().map(ToString::to_string)),
            Err(error) => {
                warn!(target: audit::TARGET, %error, "skipping the receipt of a fence; see `ceph osd blocklist ls`");
                return;
            }
        };
        info!(target: audit::TARGET, ?addresses, "removing this node's former CephFS clients from the blocklist");
        let commands = Vec::from_iter(addresses.iter().map(|address| blocklist("rm", address)));
        tasks::spawn("blocklist entries", async move {
            let lifted = async {
                until_closed().await?;
                Connection::open()?.run(&commands).await
            };
            if let Err(error) = lifted.await {
                warn!(?addresses, %error, "cannot remove this node's former CephFS clients from the OSD blocklist; new mounts are not affected; run `ceph osd blocklist rm` for each");
            }
        });
    }

    /// Evicts each CephFS session of this node whose client has exited, or whose mount point is in
    /// `unmounted`. Otherwise such a session would block access to its files for a minute.
    async fn evict_ended(&self, unmounted: &[String]) -> Result<()> {
        let own = self.target(self.replica.id());
        let mut ended =
            Vec::from_iter(own.sessions.iter().filter(|own| has_ended(own) || is_unmounted(own, unmounted)));
        if ended.is_empty() {
            return Ok(());
        }
        let mut ceph = Connection::open()?;
        let fsid = ceph.fsid().await?;
        ended.retain(|session| *session.cluster == fsid);
        timeout(PROGRAM_TIMEOUT, end_sessions(&mut ceph, &ended, |_| false))
            .await
            .context("the MDS does not drop the sessions of ended clients")??;
        Ok(())
    }

    /// Updates this node's session records: removes the sessions that Ceph no longer has, and adds the
    /// process id to the sessions of new mounts.
    async fn update_own_sessions(&self, ceph: &mut Connection, fsid: &str) -> Result<()> {
        let node = self.replica.id();
        // Read our records before asking Ceph. In the opposite order, a session that starts in between would
        // be missing from Ceph's list, and its record would be removed.
        let (own, mut skipped) = self.verified_target(node);
        let listed =
            BTreeMap::from_iter(ceph.sessions().await?.into_iter().map(|listed| (listed.id, listed)));
        skipped.retain(|session| !listed.contains_key(&session.id) || has_session(&own, session));
        skipped.truncate(REMOVED_MAX);
        let mut change = TargetChange { removed: skipped, ..TargetChange::of(node) };
        let mut is_any_left_behind = false;
        for session in own.sessions {
            match listed.get(&session.id).filter(|_| *session.cluster == *fsid) {
                None if change.removed.len() < REMOVED_MAX => change.removed.push(session),
                Some(_) if has_ended(&session) => is_any_left_behind = true,
                Some(listed) if session.process.is_none() && is_visible(&session, listed).await => {
                    is_any_left_behind |= listed.process.is_some_and(is_ending_or_killed);
                    let mut known = StorageSession { process: listed.process, ..session.clone() };
                    known.tag = known.new_tag(node, self.replica.authenticator());
                    change.added.push(known);
                    change.removed.push(session);
                }
                _ => {}
            }
        }
        if !change.removed.is_empty()
            && let Some((log_id, _)) =
                self.replica.propose_until_answered(Command::ChangeFenceTarget(change)).await
        {
            self.replica.applied_through(log_id.index).await;
        }
        if is_any_left_behind { self.evict_ended(&[]).await } else { Ok(()) }
    }

    fn target(&self, node: NodeId) -> FenceTarget {
        self.verified_target(node).0
    }

    /// Returns a node's fence target with only the sessions that pass authentication, and separately the
    /// sessions that do not.
    fn verified_target(&self, node: NodeId) -> (FenceTarget, Vec<StorageSession>) {
        let mut target = self.replica.read(|state| state.fence_target(node).cloned()).unwrap_or_default();
        let authenticator = self.replica.authenticator();
        let skipped =
            target.sessions.extract_if(.., |session| !session.is_accepted(node, authenticator)).collect();
        (target, skipped)
    }
}

/// Runs before each attempt to mount CephFS at `point`.
async fn prepare_mount(point: &str) {
    // Wait for the monitors first. Without them the mount attempt would hang, and programs would see an empty
    // directory at the mount point for all that time.
    until_monitors_answer().await;
    // Call `seal`, which moves any stray files out of the directory `point`, because ceph-fuse refuses to
    // mount on a non-empty directory. Do so only if `point` has an entry in fstab. A directory without an
    // entry may have been configured by mistake.
    let find_entry = ["findmnt", "--fstab", "--nocanonicalize", "--mountpoint", point];
    if stdout_of(&find_entry, "", PROGRAM_TIMEOUT).await.is_ok() {
        // An error can be ignored here, because the periodic check reports mount points that cannot be
        // sealed.
        let _ = seal(point).await;
    }
}

/// Waits until a request to Ceph's monitors no longer times out. An error other than a timeout also ends the
/// wait, because such an error does not show that a mount attempt would fail.
async fn until_monitors_answer() {
    let ask = async || Connection::open()?.fsid().await;
    while ask().await.is_err_and(|error| error.is::<Elapsed>()) {}
}

fn has_session(target: &FenceTarget, session: &StorageSession) -> bool {
    target.sessions.iter().any(|known| known.id == session.id && known.cluster == session.cluster)
}

/// Whether the process or mount behind a session of this node is known to be gone.
fn has_ended(session: &StorageSession) -> bool {
    let parts = session.boot.split('/').zip(os::start_id().split('/'));
    let mut differs = parts.map(|(then, now)| !then.is_empty() && !now.is_empty() && then != now);
    let is_of_earlier_boot = differs.next() == Some(true);
    // A restart of the container ends its processes, even if their pids are in use again. It does not end a
    // mount on the host. So the restart counts only for a session with a known process.
    let is_of_earlier_container = differs.next() == Some(true);
    let has_exited = |process| is_of_earlier_container || is_ending_or_killed(process);
    is_of_earlier_boot || session.process.is_some_and(has_exited)
}

/// Whether a session has no known process, as with a kernel mount, and its mount point is in `unmounted`.
fn is_unmounted(session: &StorageSession, unmounted: &[String]) -> bool {
    session.process.is_none() && unmounted.iter().any(|point| **point == *session.mount_point)
}

/// Whether the process id that Ceph lists for a session is valid in this sidecar's PID namespace. The client
/// may run in another container.
async fn is_visible(session: &StorageSession, listed: &Listed) -> bool {
    let Some(process) = listed.process else { return false };
    match &listed.mount_point {
        // Seeing any FUSE process for this mount point is sufficient. Do not compare process ids, because the
        // process that opened the session may already have been replaced.
        Some(point) if **point == *session.mount_point => !fuse_clients(point).await.is_empty(),
        Some(point) => fuse_clients(point).await.iter().any(|client| client.pid == process),
        None => proxies().await.contains(&process),
    }
}

async fn proxies() -> Vec<u32> {
    os::run_blocking(|| processes::named(|name| name == "libcephfsd").collect()).await
}

/// Puts `sessions` on the blocklist, and waits until every metadata server (MDS) has dropped them. The fence
/// needs this wait as proof that each MDS has the new blocklist. From then on, the MDS makes other clients
/// fetch that blocklist before they take over a dropped session's capabilities.
///
/// Sessions for which `may_return` is true get a long-lived entry, and their addresses are returned. The
/// other entries expire after an hour.
async fn end_sessions(
    ceph: &mut Connection,
    sessions: &[&StorageSession],
    may_return: fn(&StorageSession) -> bool,
) -> Result<Vec<String>> {
    let wanted = BTreeMap::from_iter(sessions.iter().map(|session| (session.id, may_return(session))));
    let mut blocked = BTreeSet::new();
    let mut lasting = Vec::new();
    loop {
        let mut left = ceph.sessions().await?;
        left.retain(|listed| wanted.contains_key(&listed.id));
        if left.is_empty() {
            return Ok(lasting);
        }
        let mut commands = Vec::new();
        for listed in left.into_iter().filter(|listed| blocked.insert(listed.address.clone())) {
            let mut command = blocklist("add", &listed.address);
            if wanted[&listed.id] {
                command["expire"] = json!(FENCED_FOR_S);
                lasting.push(listed.address);
            }
            commands.push(command);
        }
        if !commands.is_empty() {
            info!(target: audit::TARGET, sessions = commands.len(), "putting CephFS sessions on the blocklist");
            ceph.run(&commands).await?;
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn blocklist(operation: &str, address: &str) -> Value {
    json!({"prefix": "osd blocklist", "blocklistop": operation, "addr": address})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_has_ended_only_with_its_process_or_its_kernel() {
        const NO_PROCESS: u32 = 1 << 30;
        let earlier_container = format!("{}/earlier", os::boot_id());
        for (boot, process, expected) in [
            (os::boot_id(), None, false),
            (os::boot_id(), Some(std::process::id()), false),
            (os::boot_id(), Some(NO_PROCESS), true),
            (os::start_id(), Some(std::process::id()), false),
            (earlier_container.as_str(), Some(std::process::id()), true),
            (earlier_container.as_str(), None, false),
            ("earlier", None, true),
            ("", None, false),
        ] {
            let session = StorageSession {
                id: 1,
                cluster: "".into(),
                boot: boot.into(),
                mount_point: "".into(),
                is_shared: true,
                process,
                tag: Vec::new(),
            };
            assert_eq!(has_ended(&session), expected, "{session:?}");
        }
    }
}
