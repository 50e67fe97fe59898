//! CephFS: the recorded sessions of a node's `smbd` are put on the blocklist of the OSDs, and the MDS then
//! drops them.
//!
//! An entry names one session, by its address and nonce. So it hits no other mount of the machine, and none
//! of its OSDs or virtual disks.

mod connection;
mod receipt;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};
use cluster::fence_records::FenceRecord;
use cluster::net::audit;
use cluster::replica::Replica;
use frame::proc_stat::ProcStat;
use parking_lot::Mutex;
use proto::pb::ops::v1::{Cost, Finding};
use rustix::process::Signal;
use serde_json::{Value, json};
use smbd::process::processes::{self, is_ending_or_killed};
use statedb::{Command, FenceTarget, NodeId, State, StorageSession, TargetChange};
use support::health_warning::finding;
use support::{os, tasks};
use tokio::time::error::Elapsed;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use self::connection::{Connection, Listed};
use crate::fuse::fuse_clients;
use crate::{POLL_INTERVAL, PROGRAM_TIMEOUT, RELEASE_TIMEOUT, until_closed};

/// A mount delivers its old writes whenever its entry expires, so the entry lasts for five years.
const FENCED_FOR_S: f64 = 157_680_000.0;

/// Without these options of the MDS, an evicted client can still write to the OSDs.
const NEEDED_OPTIONS: [&str; 2] = ["mds_session_blocklist_on_evict", "mds_session_blocklist_on_timeout"];

/// The most sessions that one log entry forgets.
const REMOVED_MAX: usize = 4096;

#[derive(Debug)]
pub(crate) struct Ceph {
    replica: Replica,
    /// The cluster that this node's commands reach. `None` before the first check.
    pub(crate) fsid: Mutex<Option<String>>,
}

impl Ceph {
    pub(crate) fn new(replica: Replica) -> Self {
        Self { replica, fsid: Mutex::default() }
    }

    /// Blocklists a node's sessions. Returns a receipt for those that stay there until [`Self::lift`].
    pub(crate) async fn fence(&self, node: NodeId) -> Result<String> {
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
            // It may be a genuine one, from before the node had the key.
            bail!("its CephFS session {id} is not authenticated, and was left alone");
        }
        let addresses = lasting.join(" ");
        if addresses.is_empty() || !self.replica.read(State::has_remediation) {
            return Ok(addresses);
        }
        Ok(receipt::with_tag(&addresses, node, self.replica.authenticator()))
    }

    /// This node's fenced sessions whose mount or libcephfsd still exists.
    pub(crate) fn fenced_clients(&self) -> Vec<StorageSession> {
        let target = self.target(self.replica.id());
        target.sessions_to_end().filter(|session| session.is_shared && !has_ended(session)).cloned().collect()
    }

    /// Those of [`Self::fenced_clients`] that no MDS has any more, as after each real fence. In doubt, all.
    pub(crate) async fn evicted_clients(&self) -> Vec<StorageSession> {
        let mut clients = self.fenced_clients();
        let list = async { Connection::open()?.sessions().await };
        if clients.iter().any(|client| !client.mount_point.is_empty())
            && let Ok(Ok(listed)) = timeout(RELEASE_TIMEOUT, list).await
        {
            clients.retain(|client| listed.iter().all(|listed| listed.id != client.id));
        }
        clients
    }

    /// Kills each libcephfsd whose session was fenced, so that its service manager starts it again. It would
    /// give that session to every new process of `smbd`. One that serves other programs too is left alone.
    pub(crate) async fn end_fenced_proxies(&self, receipt: &str) -> Result<()> {
        let fenced = self.fenced_clients();
        let mut proxies = proxies().await;
        proxies.retain(|proxy| fenced.iter().any(|session| session.process == Some(*proxy)));
        if proxies.is_empty() {
            return Ok(());
        }
        Self::until_reachable().await;
        let mut others = Connection::open()?.sessions().await?;
        let own = self.target(self.replica.id()).sessions;
        others.retain(|listed| own.iter().all(|session| session.id != listed.id));
        // The proxies of other nodes often have the same process id, each in its own container.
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

    /// Removes the entries of clients that have ended. A new mount has another nonce, so nothing waits.
    pub(crate) fn lift(&self, receipt: &str) {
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

    /// Waits while the monitors do not answer. Any other failure says nothing about a mount.
    pub(crate) async fn until_reachable() {
        let ask = async || Connection::open()?.fsid().await;
        while ask().await.is_err_and(|error| error.is::<Elapsed>()) {}
    }

    /// Evicts this node's sessions whose clients have ended, or were mounted at `unmounted`. They would block
    /// their files for a minute.
    pub(crate) async fn evict_ended(&self, unmounted: &[String]) -> Result<()> {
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

    pub(crate) async fn check(&self) -> Result<Vec<Finding>> {
        let mut ceph = Connection::open()?;
        let fsid = ceph.fsid().await?;
        *self.fsid.lock() = Some(fsid.clone());
        // Tries the right to change the blocklist. No client has this address.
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
        Ok(texts.into_iter().map(|text| finding(Cost::Protection, text)).collect())
    }

    /// Forgets the sessions that Ceph no longer has, and records the processes of new mounts.
    async fn update_own_sessions(&self, ceph: &mut Connection, fsid: &str) -> Result<()> {
        let node = self.replica.id();
        // Before the list, which could lack a newer session.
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

    /// The target with the sessions that this node may act on, and the other sessions.
    fn verified_target(&self, node: NodeId) -> (FenceTarget, Vec<StorageSession>) {
        let mut target = self.replica.read(|state| state.fence_target(node).cloned()).unwrap_or_default();
        let authenticator = self.replica.authenticator();
        let skipped =
            target.sessions.extract_if(.., |session| !session.is_accepted(node, authenticator)).collect();
        (target, skipped)
    }
}

fn has_session(target: &FenceTarget, session: &StorageSession) -> bool {
    target.sessions.iter().any(|known| known.id == session.id && known.cluster == session.cluster)
}

/// Whether the client of one of this node's sessions is known to be gone.
fn has_ended(session: &StorageSession) -> bool {
    let parts = session.boot.split('/').zip(os::start_id().split('/'));
    let mut differs = parts.map(|(then, now)| !then.is_empty() && !now.is_empty() && then != now);
    let is_of_earlier_boot = differs.next() == Some(true);
    // A new container uses the same process ids again. A mount of its machine outlives it.
    let is_of_earlier_container = differs.next() == Some(true);
    let has_exited = |process| is_of_earlier_container || is_ending_or_killed(process);
    is_of_earlier_boot || session.process.is_some_and(has_exited)
}

/// Whether a session without a known process, such as the kernel's, was mounted at one of `unmounted`.
pub(crate) fn is_unmounted(session: &StorageSession, unmounted: &[String]) -> bool {
    session.process.is_none() && unmounted.iter().any(|point| **point == *session.mount_point)
}

/// Whether the process id that a session reports means the same here. It may be that of a container.
async fn is_visible(session: &StorageSession, listed: &Listed) -> bool {
    let Some(process) = listed.process else { return false };
    match &listed.mount_point {
        // The process may have been replaced already, by one in the same PID namespace.
        Some(point) if **point == *session.mount_point => !fuse_clients(point).await.is_empty(),
        Some(point) => fuse_clients(point).await.iter().any(|client| client.pid == process),
        None => proxies().await.contains(&process),
    }
}

async fn proxies() -> Vec<u32> {
    os::run_blocking(|| processes::named(|name| name == "libcephfsd").collect()).await
}

/// Returns when no MDS has any of these sessions. An MDS drops a session when it has the new blocklist, and
/// its other clients get that list with the session's capabilities. So the fence is complete only then.
///
/// The entry of a client that `may_return` lasts, and its address is returned. Others expire after an hour.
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
