//! The driver for fence agents.
//!
//! A fence agent is a program that reads `name=value` lines from its standard input, and exits with 0 on
//! success (ClusterLabs, FenceAgentAPI). The options may contain a password, so they are not in
//! `holdfast.toml`. Instead, there is a private options file for each host. It can name several agents, which
//! are tried in order, and a [watchdog](crate::watchdog).

mod file;
mod host;
mod program;
mod sighting;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use async_trait::async_trait;
use cluster::replica::Replica;
use futures::future::join_all;
use health::Topic;
use parking_lot::Mutex;
use proto::pb::ops::v1::Finding;
use statedb::{NodeId, StorageClient, StorageState};
use support::program::run;
use tokio::process::Command;
use tokio::time::sleep;

use self::file::Fences;
use self::host::{Alarm, Checked, Host, NEXT_FENCE_AFTER, Signs};
use self::program::{Agent, PATIENCE_MAX};
use crate::config::Recognised;
use crate::context::SmbServer;
use crate::driver::{Driver, OtherHost, OtherHosts, OwnFence};
use crate::mounts::OwnMounts;
use crate::objections::machine_of;
use crate::{POLL_INTERVAL, PROGRAM_TIMEOUT, host_name, report_failure};

/// If a fence takes longer than this, the status warns. A Mac waits 45 s for a response.
const SLOW_FENCE: Duration = Duration::from_secs(30);

/// The fence agents of all hosts.
#[derive(Debug)]
pub(crate) struct Agents {
    /// The directory with their options files.
    dir: PathBuf,
    data_dir: PathBuf,
    pub(crate) replica: Replica,
    /// The agents of each other host as of its last check, with what has been learned about them.
    checked: Mutex<BTreeMap<String, Vec<Agent>>>,
}

/// Another node, as this one sees it.
struct Peer<'a>(&'a Replica, NodeId);

impl Signs for Peer<'_> {
    fn is_heard(&self, within: Duration) -> bool {
        self.0.peers().has_heard(self.1, within)
    }

    fn is_attached(&self) -> bool {
        self.0.read(|state| state.storage(self.1).is_some_and(|it| it.state == StorageState::Attached))
    }

    fn node_down_after(&self) -> Duration {
        self.0.timeouts().now().node_down_after()
    }

    fn alarm(&self) -> Alarm {
        let (replica, node) = (self.0.clone(), self.1);
        Arc::new(move |error| {
            let replica = replica.clone();
            let report = async move { report_failure(&replica, &format!("power-on {node}"), &error).await };
            support::tasks::spawn("power-on-report", report);
        })
    }
}

#[async_trait]
impl Driver for Agents {
    async fn fence(&self, replica: &Replica, node: NodeId) -> Result<String> {
        let name = &host_of(replica, node)?;
        let agents = &self.of(name)?.agents;
        Host { name, agents, data_dir: &self.data_dir, signs: &Peer(replica, node) }.fence().await?;
        Ok(String::new())
    }

    fn patience(&self, node: NodeId) -> Duration {
        let agents = self.agents_of(node);
        let declared = (0..).zip(&agents).filter(|(_, agent)| !agent.patience().is_zero());
        let ends = declared.map(|(position, agent)| position * NEXT_FENCE_AFTER + agent.patience());
        ends.max().unwrap_or_default().min(PATIENCE_MAX)
    }

    fn expected_time(&self, node: NodeId) -> Option<Duration> {
        self.agents_of(node).first().map(Agent::expected_time)
    }

    fn own_watchdog(&self) -> Option<PathBuf> {
        self.of(&host_name()).ok()?.watchdog
    }

    fn hits_whole_machine(&self) -> bool {
        true
    }

    async fn own_fence(&self) -> Option<OwnFence> {
        let agents = self.of(&host_name()).ok().filter(|fences| !fences.agents.is_empty())?.agents;
        if join_all(agents.iter().map(Agent::is_of_storage)).await.into_iter().all(|it| it) {
            return Some(OwnFence::Storage);
        }
        // Only a clear answer makes the machine count as physical.
        let found = run(Command::new("systemd-detect-virt").arg("--vm"), "", PROGRAM_TIMEOUT).await;
        Some(OwnFence::Power { is_virtual: !found.is_ok_and(|output| output.stdout.trim_ascii() == b"none") })
    }

    async fn reboots_this_machine(&self) -> bool {
        reboots(&self.dir, &host_name()).await
    }

    async fn check(&self, _shares: &[Recognised], other_hosts: &OtherHosts) -> Result<Vec<Finding>> {
        let own = host_name();
        let read = |host| Ok((host, self.of(host)?));
        let names = std::iter::once(&own).chain(other_hosts.keys());
        let files = names.map(String::as_str).map(read).collect::<Result<BTreeMap<_, _>>>()?;
        let mut warnings = Vec::new();
        for (name, &OtherHost { node, has_watchdog }) in other_hosts {
            let Fences { agents, watchdog } = &files[&**name];
            let others = files.iter().filter(|(other, _)| *other != name);
            let strangers = Vec::from_iter(others.flat_map(|(_, fences)| &fences.agents));
            let host = Host { name, agents, data_dir: &self.data_dir, signs: &Peer(&self.replica, node) };
            let Checked { working, mut failures, doubts, times } = host.check(&strangers).await;
            let learned = |(agent, status_time): (&Agent, _)| Agent {
                status_time,
                // Metadata that could not be read are asked for again.
                metadata: agent
                    .metadata
                    .get()
                    .copied()
                    .flatten()
                    .map(|it| Some(it).into())
                    .unwrap_or_default(),
                ..agent.clone()
            };
            let learned = Vec::from_iter(agents.iter().zip(times).map(learned));
            let slow = learned.first().map(Agent::expected_time).filter(|time| *time > SLOW_FENCE);
            warnings.extend(slow.filter(|_| failures.is_empty()).map(|time| {
                format!("the fence of {name} would take {} s, and clients may give up before: put a faster fence first in its file", time.as_secs())
            }));
            self.checked.lock().insert(name.clone(), learned);
            if watchdog.is_some() && !has_watchdog {
                failures.push(format!("the watchdog of {name} does not run: see its own options file there"));
            }
            ensure!(has_watchdog || !working.is_empty(), failures.join("; "));
            warnings
                .extend(failures.into_iter().map(|why| format!("one fence of {name} does not work: {why}")));
            warnings.extend(doubts);
            if !has_watchdog && working.iter().all(|needs_power| *needs_power) {
                warnings.push(format!(
                    "it can fence {name} only through that machine's management controller, so a loss of power there would cost every handle: add a watchdog or a switched outlet; see docs/operating/storage.md"
                ));
            }
        }
        Ok(warnings.into_iter().map(|text| Topic::WeakFence.finding(text)).collect())
    }

    fn check_host_name(&self, own: Option<&StorageClient>, other_hosts: &OtherHosts) -> Vec<String> {
        let host = host_name();
        let mut texts = Vec::new();
        if other_hosts.contains_key(&host) {
            texts
                .push(format!("another node has the host name {host}, so neither can be fenced: rename one"));
        }
        if own.is_some_and(|own| own.state == StorageState::Attached && *own.host != host) {
            texts.push("its host name has changed, so it cannot be fenced: reboot it".to_owned());
        }
        texts
    }

    /// Unfences this machine. Agents that use SCSI reservations require this after each boot, before the
    /// machine can write.
    async fn prepare_attach(&self) -> Result<()> {
        self.unfence_this_machine().await
    }

    async fn release(&self, mounts: &OwnMounts, server: &dyn SmbServer) -> Result<()> {
        // If the volume moves between the nodes, the administrator's hooks release it, so wait for them.
        while server.do_hooks_hold_storage().await {
            sleep(POLL_INTERVAL).await;
        }
        mounts.sync().await
    }

    async fn mounts_to_end_during_fence(&self, mounts: &OwnMounts) -> Vec<String> {
        mounts.points.clone()
    }

    async fn lift(&self, _own: &StorageClient, _ended: &[String]) -> Result<()> {
        self.unfence_this_machine().await
    }
}

/// Returns the host name to use for fencing `node`. Fails if a live node has the same host name, because the
/// fence could then hit that node.
fn host_of(replica: &Replica, node: NodeId) -> Result<String> {
    let host = machine_of(replica, node)?.host;
    let is_ambiguous = replica.read(|state| {
        let mut clients = state.nodes().filter_map(|(_, node)| node.storage.as_ref());
        clients.any(|other| other.host == host && other.state == StorageState::Attached)
    });
    ensure!(!is_ambiguous, "a living node has the host name {host}, too");
    Ok(host.to_string())
}

impl Agents {
    pub(crate) fn new(dir: &Path, data_dir: &Path, replica: Replica) -> Self {
        Self { dir: dir.to_owned(), data_dir: data_dir.to_owned(), replica, checked: Mutex::default() }
    }

    fn agents_of(&self, node: NodeId) -> Vec<Agent> {
        let host = machine_of(&self.replica, node).ok().map(|machine| machine.host);
        host.and_then(|host| self.checked.lock().get(&*host).cloned()).unwrap_or_default()
    }

    /// Whether an agent is configured for `node`.
    pub(crate) fn can_fence(&self, node: NodeId) -> bool {
        host_of(&self.replica, node).and_then(|host| self.of(&host)).is_ok_and(|it| !it.agents.is_empty())
    }

    async fn unfence_this_machine(&self) -> Result<()> {
        // A missing options file must not keep this node from serving. The periodic check reports it.
        for agent in self.of(&host_name()).unwrap_or_default().agents {
            if agent.is_of_storage().await {
                agent.run("on", PROGRAM_TIMEOUT).await?;
            }
        }
        Ok(())
    }

    fn of(&self, host: &str) -> Result<Fences> {
        let mut fences = Fences::read(&self.dir, host)?;
        let checked = self.checked.lock();
        for (agent, known) in fences.agents.iter_mut().zip(checked.get(host).into_iter().flatten()) {
            if (&agent.program, &agent.options) == (&known.program, &known.options) {
                agent.clone_from(known);
            }
        }
        Ok(fences)
    }
}

/// Whether each fence of `host` reboots it.
async fn reboots(dir: &Path, host: &str) -> bool {
    // A watchdog spares a machine whose writes have ended.
    let Ok(Fences { agents, watchdog: None }) = Fences::read(dir, host) else { return false };
    let all = join_all(agents.iter().map(Agent::metadata)).await;
    all.iter().all(|metadata| metadata.is_some_and(|it| !it.is_of_storage))
}

/// Checks this machine's options file in `dir`, if it has been written yet. Opening the watchdog would start
/// it, so the device only has to exist.
pub(crate) fn check_own_file(dir: &Path) -> Result<()> {
    let host = host_name();
    let Some(path) = file::path_of(dir, &host).ok().filter(|path| path.exists()) else { return Ok(()) };
    let Some(device) = Fences::read(dir, &host)?.watchdog else { return Ok(()) };
    ensure!(
        device.metadata().is_ok_and(|found| !found.is_dir()),
        "{} names the watchdog {}, which this machine does not have: load its driver, add the device to the virtual machine, or choose another fence; see docs/operating/storage.md",
        path.display(),
        device.display()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use support::files::replace;

    use super::*;

    #[tokio::test]
    async fn only_an_agent_that_switches_the_power_reboots_this_machine() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!reboots(dir.path(), "files1").await, "there is no options file");

        // `cat` prints the options that it gets, so they serve as its metadata.
        for (options, expected) in [
            ("agent=cat\nautomatic=\"0\"", true),
            ("agent=cat\nautomatic=\"1\"", false),
            ("agent=false", false),
        ] {
            replace(&dir.path().join("files1"), options.as_bytes(), 0o600).unwrap();
            assert_eq!(reboots(dir.path(), "files1").await, expected, "{options}");
        }
    }
}
