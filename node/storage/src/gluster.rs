//! GlusterFS has no command that cuts a client off. So its fence waits until TCP has either delivered the
//! client's last write or given up the connection, by the timeouts of the volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster::replica::Replica;
use parking_lot::Mutex;
use proto::pb::ops::v1::{Cost, Finding};
use smbd::HELD_MAX;
use statedb::NodeId;
use support::health_warning::finding;
use support::program::stdout_of;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::config::Recognised;
use crate::{PROGRAM_TIMEOUT, until_closed};

/// The options for a failover that clients wait for. They make the fence take 9 s.
const SHORT_TIMEOUTS: &str = "network.ping-timeout 8 client.tcp-user-timeout 8 server.tcp-user-timeout 8 \
    server.keepalive-time 2 server.keepalive-interval 1";

/// The options that safety needs: name, default, needed value, and what happens otherwise.
const NEEDED: [(&str, bool, bool, &str); 7] = [
    ("performance.write-behind", true, false, "sends writes after smbd has ended"),
    ("performance.quick-read", true, false, STALE),
    ("performance.io-cache", false, false, STALE),
    ("features.cache-invalidation", false, true, STALE),
    ("performance.cache-invalidation", false, true, STALE),
    ("features.ctime", true, true, "has other file times on each brick"),
    ("transport.keepalive", true, true, "never drops a dead client"),
];
const STALE: &str = "can show a node an old state of a file";

const FROZEN: &str = "its kernel answers but its sidecar does not, so a frozen client of GlusterFS may still \
    write: resume the machine, or switch it off and run `holdfast nodes confirm-fence`";

const NEEDS_AGENT: &str = "GlusterFS cannot cut a machine off, so only a fence agent stops the late write of one \
    that is suspended, or frozen for over a minute: see docs/operating/glusterfs.md";

/// How long a living kernel may take to accept a connection. This allows for one lost packet.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);

#[derive(Debug, Default)]
pub(crate) struct Gluster {
    /// The longest [`Options::delay_s`] so far, because a connection keeps the timeouts of its start. 0 until
    /// all volumes have been read.
    delay_s: AtomicU64,
    /// Has the last delay, for a sidecar that starts while no glusterd answers.
    file: PathBuf,
    /// The last output of `volume info` for each volume. It counts while no glusterd answers.
    volumes: Mutex<BTreeMap<String, String>>,
    /// Keeps `volumes` over a restart.
    volumes_file: PathBuf,
    /// Whether the last check has found no share with Samba's module.
    has_only_mounts: AtomicBool,
    /// Whether the last check has found only shares that use Samba's module.
    has_no_mounts: AtomicBool,
}

/// The options of a volume that differ from the defaults.
struct Options<'a>(BTreeMap<&'a str, &'a str>);

impl Gluster {
    /// The delay with Gluster's default options.
    pub(crate) const DEFAULT_DELAY: Duration = Duration::from_secs(88);

    pub(crate) fn new(data_dir: &Path) -> Self {
        let volumes_file = data_dir.join("gluster-volumes");
        let stored = fs::read(&volumes_file).unwrap_or_default();
        let volumes = Mutex::new(serde_json::from_slice(&stored).unwrap_or_default());
        Self { file: data_dir.join("gluster-delay"), volumes, volumes_file, ..Self::default() }
    }

    pub(crate) fn delay(&self) -> Result<Duration> {
        let seconds = Some(self.delay_s.load(Ordering::Relaxed)).filter(|seconds| *seconds > 0);
        let seconds = seconds.or_else(|| fs::read_to_string(&self.file).ok()?.parse().ok());
        seconds.map(Duration::from_secs).context("the timeouts of the GlusterFS volumes are unknown")
    }

    pub(crate) async fn fence(&self, replica: &Replica, node: NodeId) -> Result<()> {
        // The buffers of Samba's module end with `smbd`, which a kernel timer kills even if it is frozen.
        let may_be_frozen =
            async || !self.has_no_mounts.load(Ordering::Relaxed) && is_frozen(replica, node).await;
        let wait = sleep(self.delay()?);
        ensure!(!may_be_frozen().await, FROZEN);
        wait.await;
        Ok(())
    }

    /// The kernel goes on sending what a dead process with libgfapi has left in its sockets.
    pub(crate) async fn until_sent(&self) -> Result<()> {
        if !self.has_only_mounts.load(Ordering::Relaxed) {
            self.until_ended_clients_have_sent().await?;
        }
        Ok(())
    }

    /// Waits until nothing can arrive any more from a client process that has ended.
    pub(crate) async fn until_ended_clients_have_sent(&self) -> std::io::Result<()> {
        timeout(self.delay().unwrap_or(Self::DEFAULT_DELAY), until_closed()).await.unwrap_or(Ok(()))
    }

    pub(crate) async fn check(&self, shares: &[Recognised]) -> Result<Vec<Finding>> {
        self.has_only_mounts.store(shares.iter().all(|it| it.mount.is_some()), Ordering::Relaxed);
        self.has_no_mounts
            .store(!shares.is_empty() && shares.iter().all(|it| it.mount.is_none()), Ordering::Relaxed);
        let volumes: BTreeSet<_> = shares.iter().filter_map(volume_of).collect();
        ensure!(!volumes.is_empty(), "no share is on a GlusterFS volume that is mounted");
        let mut answers = Vec::new();
        for (servers, volume) in volumes {
            answers.push((volume, info(servers, volume).await));
        }
        let mut findings = self.judge(answers).await;
        findings.push(finding(Cost::Nothing, NEEDS_AGENT));
        Ok(findings)
    }

    /// Judges each volume by its last known options. An unanswered request alone costs no protection, because
    /// the server may be the dead node.
    async fn judge(&self, answers: Vec<(&str, Result<String>)>) -> Vec<Finding> {
        let mut findings = Vec::new();
        let mut delay_s = 0;
        let mut are_all_known = true;
        for (volume, answer) in answers {
            match answer {
                Ok(info) => self.remember(volume, info).await,
                Err(error) => {
                    findings.push(finding(Cost::Attention, format!("cannot check volume {volume}: {error}")));
                }
            }
            let Some(info) = self.volumes.lock().get(volume).cloned() else {
                let text = format!("the options and timeouts of volume {volume} are unknown: start glusterd");
                findings.push(finding(Cost::Protection, text));
                are_all_known = false;
                continue;
            };
            let options = Options::parse(&info);
            findings.extend(options.findings(volume));
            delay_s = delay_s.max(options.delay_s());
        }
        if !are_all_known {
            return findings;
        }
        let before = self.delay_s.fetch_max(delay_s, Ordering::Relaxed);
        if before < delay_s {
            let file = self.file.clone();
            // Without the file, such a sidecar reports that it cannot fence.
            let _ = support::os::run_blocking(move || fs::write(file, delay_s.to_string())).await;
        } else if before > delay_s {
            let text = format!(
                "its fence still takes {before} s, because connections to GlusterFS keep their old timeouts: restart the volume, and then holdfast"
            );
            findings.push(finding(
                if before > HELD_MAX.as_secs() { Cost::Protection } else { Cost::Attention },
                text,
            ));
        }
        findings
    }

    async fn remember(&self, volume: &str, info: String) {
        let before = self.volumes.lock().insert(volume.to_owned(), info.clone());
        if before != Some(info) {
            let json = serde_json::to_vec(&*self.volumes.lock()).expect("a map of strings is valid JSON");
            let file = self.volumes_file.clone();
            // With an incomplete file, the next sidecar reports the options as unknown.
            let _ = support::os::run_blocking(move || fs::write(file, json)).await;
        }
    }
}

/// Whether a node's kernel accepts connections for a sidecar that is silent, as after `docker pause`. That
/// kernel also keeps the connections to the bricks alive, so their timeouts prove nothing.
async fn is_frozen(replica: &Replica, node: NodeId) -> bool {
    let peer = replica.members().entries().find(|peer| peer.id == node.0);
    let Some(peer) = peer.filter(|_| !replica.is_reachable(node)) else { return false };
    matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect(peer.address)).await, Ok(Ok(_)))
}

/// The servers of a share's volume, and its name.
fn volume_of(found: &Recognised) -> Option<(&str, &str)> {
    let source = found.mount.as_ref().map_or(&found.share.gluster_volume, |mount| &mount.source);
    let (servers, path) = source.rsplit_once(':')?;
    Some((servers, path.split('/').find(|name| !name.is_empty())?))
}

/// Unlike `volume get`, `volume info` also works on a machine outside the trusted pool.
async fn info(servers: &str, volume: &str) -> Result<String> {
    let mut first_error = None;
    for server in servers.split([' ', ',']).filter(|it| !it.is_empty()).chain(["localhost"]) {
        // Samba's form is [tcp+]HOST[:PORT].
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

    /// A number that cannot be read counts as the largest that GlusterFS accepts.
    fn number(&self, name: &str, default: u16) -> u64 {
        self.0.get(name).map_or(default, |value| value.parse().unwrap_or(1013)).into()
    }

    /// For how many seconds after it was issued a write may still arrive, or its locks remain (tcp(7)).
    fn delay_s(&self) -> u64 {
        let (idle, interval) =
            (self.number("server.keepalive-time", 20), self.number("server.keepalive-interval", 2));
        let of_brick = match self.number("server.tcp-user-timeout", 42) {
            0 => idle + interval * self.number("server.keepalive-count", 9),
            timeout => timeout.max(idle) + interval,
        };
        match self.number("client.tcp-user-timeout", 0) {
            // After an outage that the brick has just tolerated, the next retransmission takes as long again.
            0 => 2 * of_brick,
            timeout => of_brick.max(timeout + 1),
        }
    }

    fn findings(&self, volume: &str) -> Vec<Finding> {
        let correct = |harm: &str, options: &str| {
            finding(
                Cost::Protection,
                format!("volume {volume} {harm}: run `gluster volume set {volume} {options}`"),
            )
        };
        let is_on = |value: &&str| ["on", "yes", "true", "enable", "1"].contains(&&*value.to_lowercase());
        let wrong = NEEDED
            .iter()
            .filter(|(name, default, needed, _)| self.0.get(name).map_or(*default, is_on) != *needed);
        let wrong = wrong
            .map(|(name, _, on, harm)| correct(harm, &format!("{name} {}", if *on { "on" } else { "off" })));
        let seconds = self.delay_s().max(self.number("network.ping-timeout", 42));
        let harm = format!("delays a failover by {seconds} s, and clients may give up");
        wrong.chain((seconds > HELD_MAX.as_secs()).then(|| correct(&harm, SHORT_TIMEOUTS))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAFE: &str = "performance.write-behind: off\nperformance.quick-read: off\n\
        features.cache-invalidation: on\nperformance.cache-invalidation: on\nnetwork.ping-timeout: 8\n\
        client.tcp-user-timeout: 8\nserver.tcp-user-timeout: 8\nserver.keepalive-time: 2\n\
        server.keepalive-interval: 1\n";

    /// The texts of the findings that cost protection. `None` means that no glusterd answers.
    async fn harms(gluster: &Gluster, answers: &[(&str, Option<&str>)]) -> String {
        let answers: Vec<_> =
            answers.iter().map(|&(volume, info)| (volume, info.map(str::to_owned).context("down"))).collect();
        let findings = gluster.judge(answers).await.into_iter();
        findings.filter(|found| found.cost() == Cost::Protection).map(|found| found.text).collect()
    }

    #[tokio::test]
    async fn a_volume_keeps_its_last_verdict_while_no_glusterd_answers() {
        let dir = tempfile::tempdir().unwrap();
        let gluster = Gluster::new(dir.path());
        let wrong = SAFE.replace("write-behind: off", "write-behind: on");
        let known = harms(&gluster, &[("one", Some(wrong.as_str())), ("two", Some(SAFE))]).await;
        assert!(known.contains("write-behind"), "{known}");

        assert_eq!(harms(&gluster, &[("one", Some(wrong.as_str())), ("two", None)]).await, known);
        assert_eq!(harms(&gluster, &[("one", None), ("two", None)]).await, known);
        let restarted = Gluster::new(dir.path());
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
