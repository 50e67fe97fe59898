//! The driver for GlusterFS.
//!
//! GlusterFS has no command that cuts off a client. The fence therefore waits until TCP has either delivered
//! the client's last write or dropped the connection. The length of the wait follows from the volumes'
//! timeouts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use cluster::replica::Replica;
use health::Topic;
use parking_lot::Mutex;
use proto::pb::ops::v1::Finding;
use statedb::NodeId;
use support::program::stdout_of;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout};

use crate::PROGRAM_TIMEOUT;
use crate::config::Recognised;
use crate::context::SmbServer;
use crate::driver::{Driver, OtherHosts};
use crate::in_flight::{has_stuck_smbd, until_closed};
use crate::mounts::OwnMounts;

/// The recommended volume options. With them, the fence takes 9 s, which is short enough for SMB clients.
const SHORT_TIMEOUTS: &str = "network.ping-timeout 8 client.tcp-user-timeout 8 server.tcp-user-timeout 8 \
    server.keepalive-time 2 server.keepalive-interval 1";

/// A boolean volume option that must have a certain value for a failover to be safe.
struct NeededOption {
    name: &'static str,
    default: bool,
    needed: bool,
    /// What goes wrong if the option does not have the needed value. The text completes the sentence "volume
    /// NAME ...".
    harm: &'static str,
}

const NEEDED: [NeededOption; 7] = [
    NeededOption {
        name: "performance.write-behind",
        default: true,
        needed: false,
        harm: "sends writes after smbd has ended",
    },
    NeededOption { name: "performance.quick-read", default: true, needed: false, harm: STALE },
    NeededOption { name: "performance.io-cache", default: false, needed: false, harm: STALE },
    NeededOption { name: "features.cache-invalidation", default: false, needed: true, harm: STALE },
    NeededOption { name: "performance.cache-invalidation", default: false, needed: true, harm: STALE },
    NeededOption {
        name: "features.ctime",
        default: true,
        needed: true,
        harm: "has other file times on each brick",
    },
    NeededOption {
        name: "transport.keepalive",
        default: true,
        needed: true,
        harm: "never drops a dead client",
    },
];
const STALE: &str = "can show a node an old state of a file";

const FROZEN: &str = "its kernel answers but its sidecar does not, so a frozen client of GlusterFS may still \
    write: resume the machine, or switch it off and run `holdfast nodes confirm-fence`";

const NEEDS_AGENT: &str = "GlusterFS cannot cut a machine off, so only a fence agent stops the late write of one \
    that is suspended, or frozen for over a minute: see docs/operating/glusterfs.md";

/// How long the kernel of a running machine may take to accept a connection. This allows for one lost packet.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);

#[derive(Debug, Default)]
pub(crate) struct Gluster {
    /// The highest value of [`Options::delay_s`] seen so far. It is 0 until the options of all volumes have
    /// been read. It never decreases, even if the volumes' timeouts are shortened, because an existing
    /// connection keeps the timeouts with which it was opened.
    delay_s: AtomicU64,
    /// The file in which the delay is saved, in case the sidecar restarts while no glusterd answers.
    delay_file: PathBuf,
    /// The last output of `gluster volume info` for each volume. It is used while no glusterd answers.
    volumes: Mutex<BTreeMap<String, String>>,
    /// The file in which `volumes` is saved across restarts.
    volumes_file: PathBuf,
    /// Whether all shares used a mount at the last check, rather than Samba's VFS module.
    has_only_mounts: AtomicBool,
    /// Whether all shares used Samba's VFS module at the last check.
    has_no_mounts: AtomicBool,
    /// A fence that takes longer than this is too slow for the waiting clients.
    client_wait_max: Duration,
}

/// The options of a volume that differ from the defaults.
struct Options<'a>(BTreeMap<&'a str, &'a str>);

#[async_trait]
impl Driver for Gluster {
    async fn fence(&self, replica: &Replica, node: NodeId) -> Result<String> {
        // Refuse to fence a frozen node, because its mounts could deliver old writes when it resumes. Skip
        // this check if all shares use Samba's VFS module. The writes are then buffered inside `smbd`, and
        // the node's self-fence kills `smbd` even if it is frozen.
        let may_be_frozen =
            async || !self.has_no_mounts.load(Ordering::Relaxed) && is_frozen(replica, node).await;
        let ends_at = Instant::now() + self.known_delay()?;
        ensure!(!may_be_frozen().await, FROZEN);
        // Check again at the end: a network failure may have hidden the freeze, and been repaired before the
        // bricks timed out. Begin early, so that the check of a dead machine does not prolong the fence.
        sleep_until(ends_at - CONNECT_TIMEOUT).await;
        ensure!(!may_be_frozen().await, FROZEN);
        sleep_until(ends_at).await;
        Ok(String::new())
    }

    fn delay(&self) -> Duration {
        self.known_delay().unwrap_or(Self::DEFAULT_DELAY)
    }

    fn only_waits(&self) -> bool {
        true
    }

    async fn check(&self, shares: &[Recognised], _other_hosts: &OtherHosts) -> Result<Vec<Finding>> {
        let mounted = shares.iter().filter(|share| share.mount.is_some()).count();
        self.has_only_mounts.store(mounted == shares.len(), Ordering::Relaxed);
        self.has_no_mounts.store(!shares.is_empty() && mounted == 0, Ordering::Relaxed);
        let volumes: BTreeSet<_> = shares.iter().filter_map(volume_of).collect();
        ensure!(!volumes.is_empty(), "no share is on a GlusterFS volume that is mounted");
        let mut answers = Vec::new();
        for (servers, volume) in volumes {
            answers.push((volume, info(servers, volume).await));
        }
        let mut findings = self.judge(answers).await;
        findings.push(Topic::Advice.finding(NEEDS_AGENT));
        Ok(findings)
    }

    async fn release(&self, mounts: &OwnMounts, _server: &dyn SmbServer) -> Result<()> {
        self.release_dead_processes().await?;
        mounts.sync().await?;
        // If a mount is missing, its FUSE process may have been killed with a write still in its socket. Wait
        // for such sockets to drain.
        if mounts.is_any_missing().await? {
            self.until_ended_clients_have_sent().await?;
        }
        Ok(())
    }

    /// Waits for closed sockets to drain. When a process that uses libgfapi dies, the kernel keeps sending
    /// the data left in its sockets.
    async fn release_dead_processes(&self) -> Result<()> {
        if !self.has_only_mounts.load(Ordering::Relaxed) {
            self.until_ended_clients_have_sent().await?;
        }
        Ok(())
    }

    /// Returns all mounts if an `smbd` process is stuck, and otherwise only the failing mounts. With
    /// GlusterFS's write-behind option off, a mount has an undelivered write only while the writing process
    /// is waiting for that write. So if no process is stuck, a working mount has no such write, and is safe
    /// to keep.
    async fn mounts_to_end_during_fence(&self, mounts: &OwnMounts) -> Vec<String> {
        if has_stuck_smbd().await { mounts.points.clone() } else { mounts.failing().await }
    }
}

impl Gluster {
    /// How long a fence takes with Gluster's default options.
    const DEFAULT_DELAY: Duration = Duration::from_secs(88);

    pub(crate) fn new(data_dir: &Path, client_wait_max: Duration) -> Self {
        let volumes_file = data_dir.join("gluster-volumes");
        let stored = fs::read(&volumes_file).unwrap_or_default();
        let volumes = Mutex::new(serde_json::from_slice(&stored).unwrap_or_default());
        Self {
            delay_file: data_dir.join("gluster-delay"),
            volumes,
            volumes_file,
            client_wait_max,
            ..Self::default()
        }
    }

    fn known_delay(&self) -> Result<Duration> {
        let seconds = Some(self.delay_s.load(Ordering::Relaxed)).filter(|seconds| *seconds > 0);
        let seconds = seconds.or_else(|| fs::read_to_string(&self.delay_file).ok()?.parse().ok());
        seconds.map(Duration::from_secs).context("the timeouts of the GlusterFS volumes are unknown")
    }

    /// Waits until no more data can reach the bricks from a client process that has exited.
    async fn until_ended_clients_have_sent(&self) -> std::io::Result<()> {
        timeout(self.delay(), until_closed()).await.unwrap_or(Ok(()))
    }

    /// Checks the options of each volume. `answers` holds the result of `gluster volume info` for each
    /// volume. If that command has failed, this function uses the options from an earlier check instead. The
    /// failure is then only a warning, because the command may have asked the very node that has just died.
    async fn judge(&self, answers: Vec<(&str, Result<String>)>) -> Vec<Finding> {
        let mut findings = Vec::new();
        let mut delay_s = 0;
        let mut are_all_known = true;
        for (volume, answer) in answers {
            match answer {
                Ok(info) => self.remember(volume, info).await,
                Err(error) => {
                    findings.push(Topic::WeakFence.finding(format!("cannot check volume {volume}: {error}")));
                }
            }
            let Some(info) = self.volumes.lock().get(volume).cloned() else {
                let text = format!("the options and timeouts of volume {volume} are unknown: start glusterd");
                findings.push(Topic::Fence.finding(text));
                are_all_known = false;
                continue;
            };
            let options = Options::parse(&info);
            findings.extend(options.findings(volume, self.client_wait_max));
            delay_s = delay_s.max(options.delay_s());
        }
        if !are_all_known {
            return findings;
        }
        let before = self.delay_s.fetch_max(delay_s, Ordering::Relaxed);
        if before < delay_s {
            let file = self.delay_file.clone();
            // Save the delay for the next start of the sidecar. Errors can be ignored, because a sidecar that
            // does not know the delay reports that it cannot fence.
            let _ = support::os::run_blocking(move || fs::write(file, delay_s.to_string())).await;
        } else if before > delay_s {
            let text = format!(
                "its fence still takes {before} s, because connections to GlusterFS keep their old timeouts: restart the volume, and then holdfast"
            );
            let is_too_long = before > self.client_wait_max.as_secs();
            findings.push(if is_too_long { Topic::Fence } else { Topic::WeakFence }.finding(text));
        }
        findings
    }

    async fn remember(&self, volume: &str, info: String) {
        let before = self.volumes.lock().insert(volume.to_owned(), info.clone());
        if before != Some(info) {
            let json = serde_json::to_vec(&*self.volumes.lock()).expect("a map of strings is valid JSON");
            let file = self.volumes_file.clone();
            // A failed write is safe: a sidecar that cannot parse the file reports the options as unknown.
            let _ = support::os::run_blocking(move || fs::write(file, json)).await;
        }
    }
}

/// Whether `node` is frozen, as after `docker pause`: its sidecar is unreachable, but its kernel still
/// accepts TCP connections. Such a kernel also keeps the connections to the bricks alive. Those connections
/// would never time out, so waiting would not fence the node.
async fn is_frozen(replica: &Replica, node: NodeId) -> bool {
    let peer = replica.members().entries().find(|peer| peer.id == node.0);
    let Some(peer) = peer else { return false };
    if replica.is_reachable(node) {
        return false;
    }
    matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect(peer.address)).await, Ok(Ok(_)))
}

/// Returns the servers and the name of the volume that a share is on.
fn volume_of(found: &Recognised) -> Option<(&str, &str)> {
    let source = found.mount.as_ref().map_or(&found.share.gluster_volume, |mount| &mount.source);
    let (servers, path) = source.rsplit_once(':')?;
    Some((servers, path.split('/').find(|name| !name.is_empty())?))
}

/// Runs `gluster volume info` against each server until one answers. Unlike `volume get`, this command also
/// works on a machine outside the trusted pool.
async fn info(servers: &str, volume: &str) -> Result<String> {
    let mut first_error = None;
    for server in servers.split([' ', ',']).filter(|server| !server.is_empty()).chain(["localhost"]) {
        // Extract the host name. In `smb.conf`, a server has the form [tcp+]HOST[:PORT].
        let server = server.trim_start_matches("tcp+").trim_end_matches(":24007").trim_matches(['[', ']']);
        let server = format!("--remote-host={server}");
        match stdout_of(&["gluster", &server, "volume", "info", volume], "", PROGRAM_TIMEOUT).await {
            Ok(info) => return Ok(info),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    anyhow::bail!("no glusterd answers: {}", first_error.expect("localhost was tried"))
}

impl<'a> Options<'a> {
    fn parse(info: &'a str) -> Self {
        Self(info.lines().filter_map(|line| line.trim().split_once(": ")).collect())
    }

    /// Reads a numeric option. To be safe, an unparsable value counts as the largest that GlusterFS accepts.
    fn number(&self, name: &str, default: u16) -> u64 {
        self.0.get(name).map_or(default, |value| value.parse().unwrap_or(1013)).into()
    }

    /// The maximum number of seconds until a dead client's last write has arrived and its locks are released.
    /// See tcp(7).
    fn delay_s(&self) -> u64 {
        let idle = self.number("server.keepalive-time", 20);
        let interval = self.number("server.keepalive-interval", 2);
        let of_brick = match self.number("server.tcp-user-timeout", 42) {
            0 => idle + interval * self.number("server.keepalive-count", 9),
            timeout => timeout.max(idle) + interval,
        };
        match self.number("client.tcp-user-timeout", 0) {
            // With a value of 0, the GlusterFS client has no TCP timeout of its own, and keeps retransmitting
            // with exponential backoff. If a network outage ends just before the brick's timeout, the wait
            // for the next retransmission can be as long as the outage was. So allow twice the brick's
            // timeout.
            0 => 2 * of_brick,
            timeout => of_brick.max(timeout + 1),
        }
    }

    fn findings(&self, volume: &str, client_wait_max: Duration) -> Vec<Finding> {
        let correct = |harm: &str, options: &str| {
            Topic::Fence
                .finding(format!("volume {volume} {harm}: run `gluster volume set {volume} {options}`"))
        };
        let is_on = |value: &&str| ["on", "yes", "true", "enable", "1"].contains(&&*value.to_lowercase());
        let mut findings = Vec::new();
        for NeededOption { name, default, needed, harm } in NEEDED {
            if self.0.get(name).map_or(default, is_on) != needed {
                findings.push(correct(harm, &format!("{name} {}", if needed { "on" } else { "off" })));
            }
        }
        let seconds = self.delay_s().max(self.number("network.ping-timeout", 42));
        if seconds > client_wait_max.as_secs() {
            let harm = format!("delays a failover by {seconds} s, and clients may give up");
            findings.push(correct(&harm, SHORT_TIMEOUTS));
        }
        findings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLIENT_WAIT_MAX: Duration = Duration::from_secs(15);
    const SAFE: &str = "performance.write-behind: off\nperformance.quick-read: off\n\
        features.cache-invalidation: on\nperformance.cache-invalidation: on\nnetwork.ping-timeout: 8\n\
        client.tcp-user-timeout: 8\nserver.tcp-user-timeout: 8\nserver.keepalive-time: 2\n\
        server.keepalive-interval: 1\n";

    /// Returns the texts of the findings that leave handles unprotected. An answer of `None` simulates a
    /// stopped glusterd.
    async fn harms(gluster: &Gluster, answers: &[(&str, Option<&str>)]) -> String {
        let answers: Vec<_> =
            answers.iter().map(|&(volume, info)| (volume, info.map(str::to_owned).context("down"))).collect();
        let findings = gluster.judge(answers).await.into_iter();
        findings.filter(|found| Topic::Fence.is_of(found)).map(|found| found.text).collect()
    }

    #[tokio::test]
    async fn a_volume_keeps_its_last_findings_while_no_glusterd_answers() {
        let dir = tempfile::tempdir().unwrap();
        let gluster = Gluster::new(dir.path(), CLIENT_WAIT_MAX);
        let wrong = SAFE.replace("write-behind: off", "write-behind: on");
        let known = harms(&gluster, &[("one", Some(wrong.as_str())), ("two", Some(SAFE))]).await;
        assert!(known.contains("write-behind"), "{known}");

        assert_eq!(harms(&gluster, &[("one", Some(wrong.as_str())), ("two", None)]).await, known);
        assert_eq!(harms(&gluster, &[("one", None), ("two", None)]).await, known);
        let restarted = Gluster::new(dir.path(), CLIENT_WAIT_MAX);
        assert_eq!(harms(&restarted, &[("one", None), ("two", None)]).await, known);

        assert_eq!(harms(&restarted, &[("one", Some(SAFE)), ("two", None)]).await, "");
        assert!(harms(&restarted, &[("new", None)]).await.contains("are unknown"));
    }

    #[test]
    fn the_fence_outlasts_the_connection_at_both_ends() {
        let short = "server.tcp-user-timeout: 8\nserver.keepalive-time: 2\nserver.keepalive-interval: 1\n";
        for (info, seconds) in [
            (String::new(), 88),
            ("server.tcp-user-timeout: 0".to_owned(), 76),
            ("server.tcp-user-timeout: 2\nclient.tcp-user-timeout: 2".to_owned(), 22),
            (short.to_owned(), 18),
            (format!("{short}client.tcp-user-timeout: 8"), 9),
            (format!("{short}client.tcp-user-timeout: 30"), 31),
            (format!("{short}client.tcp-user-timeout: 1min"), 1014),
        ] {
            assert_eq!(Options::parse(&info).delay_s(), seconds, "{info}");
        }
    }
}
