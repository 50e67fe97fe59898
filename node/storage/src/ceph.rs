//! CephFS: the sessions of a machine are put on the blocklist of the OSDs, and evicted from the MDS.
//!
//! An entry names one session, by its address and nonce. An entry for the whole IP address would need no MDS,
//! but would also cut off the machine's OSDs and the disks of its virtual machines.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use proto::pb::ops::v1::{Cost, Finding};
use serde_json::Value;
use smbd::process::processes::{is_ending, is_ending_or_killed};
use steering::idle_clients::own_addresses;
use support::health_warning::finding;
use support::mounts::Mounts;
use support::program::stdout_of;
use support::{os, tasks};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::config::Recognised;
use crate::mounts::fuse_clients;
use crate::{PROGRAM_TIMEOUT, host_name, until_closed};

/// A mount delivers its old writes whenever its entry expires, so the entry lasts for five years.
const FENCED_FOR_S: &str = "157680000";

/// The states in which an MDS has loaded its sessions. In `reconnect`, it waits for the dead one.
const STATES_WITH_SESSIONS: [&str; 5] =
    ["up:reconnect", "up:rejoin", "up:clientreplay", "up:active", "up:stopping"];

/// Without these options of the MDS, an evicted client can still write to the OSDs.
const NEEDED_OPTIONS: [&str; 2] = ["mds_session_blocklist_on_evict", "mds_session_blocklist_on_timeout"];

/// How many `ceph` commands run at a time.
const COMMANDS_MAX: usize = 8;

/// For how long after a boot the age of a session is compared with the machine's uptime. Later, the drift of
/// the two clocks could make a living mount seem older than the boot.
const BOOT_IS_RECENT_FOR: Duration = Duration::from_secs(600);

/// The uptime of a virtual machine may omit its pauses. After a longer one, Ceph drops its sessions anyway.
const PAUSE_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct Ceph {
    /// The Ceph users of Samba's modules. `None` before the first check.
    users: watch::Sender<Option<BTreeSet<String>>>,
}

/// A client's session with one MDS.
#[derive(Debug, Default)]
struct Session {
    mds: String,
    id: u64,
    user: String,
    /// `IP:0/NONCE`
    address: String,
    /// The process that uses libcephfs. `None` for a mount.
    process: Option<u32>,
    /// The mount point and the process of ceph-fuse.
    fuse: Option<(PathBuf, u32)>,
    /// For how many seconds the MDS has known it.
    age_s: f64,
}

impl Session {
    /// Whether it is from an earlier boot of this machine, or from a killed ceph-fuse at one of these points.
    /// A clone or a container may have this machine's host name, so it must have one of these addresses too.
    fn has_ended(&self, addresses: &BTreeSet<IpAddr>, points: &[String], uptime: Duration) -> bool {
        let socket = self.address.split_once('/').and_then(|(socket, _)| socket.parse::<SocketAddr>().ok());
        let is_killed = |(point, pid): &(PathBuf, u32)| {
            points.iter().any(|it| point == Path::new(it)) && is_ending_or_killed(*pid)
        };
        let is_from_before_boot =
            uptime < BOOT_IS_RECENT_FOR && self.age_s > (uptime + PAUSE_MAX).as_secs_f64();
        socket.is_some_and(|socket| addresses.contains(&socket.ip()))
            && (is_from_before_boot || self.fuse.as_ref().is_some_and(is_killed))
    }
}

impl Ceph {
    /// Returns the addresses of the mounts. The MDS drops a session when it has the new blocklist, and its
    /// clients get that list with the session's capabilities. So the fence is complete only then.
    pub(crate) async fn fence(host: &str) -> Result<String> {
        let (servers, mut listed) = (servers().await?, BTreeSet::new());
        loop {
            let sessions = sessions(&servers, host).await?;
            if sessions.is_empty() {
                return Ok(Vec::from_iter(listed).join(" "));
            }
            let mounts = || sessions.iter().filter(|session| session.process.is_none());
            let new: Vec<_> = mounts().filter(|mount| listed.insert(mount.address.clone())).collect();
            try_join_all(new.into_iter().map(|mount| blocklist(&mount.address))).await?;
            // Only after the mounts: an eviction makes entries for an hour, which cannot be extended.
            if mounts().next().is_none() {
                evict_host(&servers, host).await?;
            }
        }
    }

    /// In doubt, an entry stays. A new mount has another nonce, so it does not wait for this.
    pub(crate) async fn lift(receipt: &str) -> Result<()> {
        let mounts = os::run_blocking(Mounts::read).await?;
        let is_mounted = mounts.with_files_of("/".as_ref()).any(|it| it.file_system.contains("ceph"));
        for address in receipt.split_whitespace().map(str::to_owned) {
            tasks::spawn("blocklist entry", async move {
                let lifted = async {
                    ensure!(!is_mounted, "a mount of CephFS is not in [storage] mounts");
                    until_closed().await?;
                    ceph(&["osd", "blocklist", "rm", &address]).await
                };
                if let Err(error) = lifted.await {
                    warn!(address, %error, "cannot remove this node's former CephFS client from the OSD blocklist; new mounts are not affected; after this node's next reboot, run `ceph osd blocklist rm {address}`");
                }
            });
        }
        Ok(())
    }

    /// Evicts the sessions of the mounts that were ended at these points.
    pub(crate) async fn evict_ended_mounts(points: &[String]) -> Result<()> {
        evict_ended(&servers().await?, points).await.map(drop)
    }

    /// The files of a killed process are blocked for a minute, unless its session is evicted.
    pub(crate) async fn evict_dead_processes(&self, is_serving: bool) -> Result<()> {
        let users = self.users.subscribe().wait_for(Option::is_some).await?.clone().unwrap_or_default();
        if users.is_empty() {
            return Ok(());
        }
        let (servers, host) = (servers().await?, host_name());
        let sessions = sessions(&servers, &host).await?;
        // Other programs may report the pid of a container.
        let dead: Vec<_> = sessions
            .iter()
            .filter(|it| users.contains(&it.user) && it.process.is_some_and(is_ending))
            .collect();
        if dead.is_empty() {
            return Ok(());
        }
        info!(sessions = dead.len(), "evicting the CephFS sessions of dead processes");
        if dead.len() == sessions.len() && !is_serving {
            return evict_host(&servers, &host).await;
        }
        for batch in dead.chunks(COMMANDS_MAX) {
            let evictions: Vec<_> = batch.iter().map(|it| evict(&it.mds, format!("id={}", it.id))).collect();
            try_join_all(evictions).await?;
        }
        Ok(())
    }

    pub(crate) async fn check(&self, shares: &[Recognised]) -> Result<Vec<Finding>> {
        let points =
            BTreeSet::from_iter(shares.iter().filter_map(|it| Some(it.mount.as_ref()?.point.as_str())));
        let with_module = || shares.iter().filter(|it| it.mount.is_none()).map(|it| &it.share);
        self.users.send_replace(Some(with_module().map(|share| share.ceph_user.clone()).collect()));
        ensure!(
            !with_module().any(|it| it.has_ceph_proxy),
            "libcephfsd outlives smbd: set \"ceph_new:proxy = no\""
        );
        // Tries the right to change the blocklist. No client has this address.
        ceph(&["osd", "blocklist", "rm", "192.0.2.0:0/1"]).await?;
        let (servers, host, mut texts) = (servers().await?, host_name(), BTreeSet::new());
        // A ceph-fuse that this process cannot see would seem to have ended.
        let mut visible = Vec::new();
        for &point in &points {
            visible.extend(fuse_clients(point).await.first().map(|_| point.to_owned()));
        }
        let sessions = evict_ended(&servers, &visible).await?;
        if !points.is_empty() && sessions.iter().all(|it| it.process.is_some()) {
            texts.insert(format!(
                "CephFS knows no mount of host {host}, so no node could fence it: mount it again"
            ));
        }
        for mds in &servers {
            let options = json(&["tell", mds, "config", "show"]).await?;
            texts.extend(NEEDED_OPTIONS.iter().filter(|option| options[**option] != "true").map(|option| {
                format!(
                    "an evicted client of CephFS can still write: run `ceph config set mds {option} true`"
                )
            }));
        }
        Ok(texts.into_iter().map(|text| finding(Cost::Protection, text)).collect())
    }
}

/// The MDS of each rank of each file system, named by its global id: a successor that has not loaded the
/// sessions yet must not answer in its place.
async fn servers() -> Result<Vec<String>> {
    let (dump, mut servers) = (json(&["fs", "dump"]).await?, Vec::new());
    for map in list(&dump["filesystems"])?.iter().map(|file_system| &file_system["mdsmap"]) {
        for rank in list(&map["in"])? {
            let id = &map["up"][format!("mds_{rank}")];
            let state = map["info"][format!("gid_{id}")]["state"].as_str().unwrap_or("failed");
            ensure!(
                STATES_WITH_SESSIONS.contains(&state),
                "rank {rank} of CephFS {} is {state}",
                map["fs_name"]
            );
            servers.push(format!("mds.{id}"));
        }
    }
    ensure!(!servers.is_empty(), "Ceph has no file system that is up");
    Ok(servers)
}

async fn sessions(servers: &[String], host: &str) -> Result<Vec<Session>> {
    let mut sessions = Vec::new();
    for mds in servers {
        for session in list(&json(&["tell", mds, "session", "ls"]).await?)? {
            let client = &session["client_metadata"];
            if client["hostname"] != host || session["state"] == "closed" {
                continue;
            }
            let address = session["inst"].as_str().and_then(|instance| instance.split_once(' '));
            let (id, (_, address)) = session["id"].as_u64().zip(address).context(UNKNOWN_FORMAT)?;
            // The kernel's client reports no pid, and libcephfs no mount point.
            let pid = client["pid"].as_str().and_then(|pid| pid.parse().ok());
            let fuse = client["mount_point"].as_str().map(PathBuf::from).zip(pid);
            let process = pid.filter(|_| fuse.is_none());
            // `ceph` rejects some addresses with their type.
            let address =
                ["v1:", "v2:", "any:"].into_iter().fold(address, str::trim_start_matches).to_owned();
            let user = client["entity_id"].as_str().unwrap_or_default().to_owned();
            let age_s = session["uptime"].as_f64().unwrap_or_default();
            sessions.push(Session { mds: mds.clone(), id, user, address, process, fuse, age_s });
        }
    }
    Ok(sessions)
}

/// Evicts the ended sessions of this machine, and returns the others. An ended session keeps its
/// capabilities for a minute unless a fence has covered it, and a machine may boot before it is fenced.
async fn evict_ended(servers: &[String], points: &[String]) -> Result<Vec<Session>> {
    let mut sessions = sessions(servers, &host_name()).await?;
    let (addresses, uptime) = (own_addresses()?, Duration::from_nanos(frame::page::now_ns()));
    for ended in Vec::from_iter(sessions.extract_if(.., |it| it.has_ended(&addresses, points, uptime))) {
        info!(address = ended.address, "evicting a CephFS session whose client has ended");
        evict(&ended.mds, format!("id={}", ended.id)).await?;
    }
    Ok(sessions)
}

async fn evict_host(servers: &[String], host: &str) -> Result<()> {
    for mds in servers {
        evict(mds, format!("client_metadata.hostname={host}")).await?;
    }
    Ok(())
}

async fn evict(mds: &str, filter: String) -> Result<String> {
    ceph(&["tell", mds, "client", "evict", &filter]).await
}

async fn blocklist(address: &str) -> Result<String> {
    ceph(&["osd", "blocklist", "add", address, FENCED_FOR_S]).await
}

const UNKNOWN_FORMAT: &str = "the output of `ceph` has an unknown format";

fn list(value: &Value) -> Result<&Vec<Value>> {
    value.as_array().context(UNKNOWN_FORMAT)
}

async fn json(arguments: &[&str]) -> Result<Value> {
    serde_json::from_str(&ceph(&[arguments, &["--format", "json"]].concat()).await?).context(UNKNOWN_FORMAT)
}

async fn ceph(arguments: &[&str]) -> Result<String> {
    stdout_of(&[&["ceph", "--id", "holdfast"], arguments].concat(), "", PROGRAM_TIMEOUT).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_own_session_that_is_older_than_a_recent_boot_has_ended() {
        let own = ["192.0.2.1", "2001:db8::1"].map(|it| it.parse().unwrap()).into();
        for (address, age_s, uptime_s, has_ended) in [
            ("192.0.2.1:0/7", 900.0, 20, true),
            ("[2001:db8::1]:0/7", 900.0, 20, true),
            ("192.0.2.2:0/7", 900.0, 20, false),
            ("192.0.2.1:0/7", 50.0, 20, false),
            ("192.0.2.1:0/7", 86_500.0, 86_400, false),
        ] {
            let session = Session { address: address.to_owned(), age_s, ..Session::default() };
            assert_eq!(session.has_ended(&own, &[], Duration::from_secs(uptime_s)), has_ended, "{session:?}");
        }
    }
}
