//! The driver for fence agents.
//!
//! A fence agent is a program that reads `name=value` lines from its standard input, and exits with 0 on
//! success (ClusterLabs, FenceAgentAPI). The options may contain a password, so they are not in
//! `holdfast.toml`. Instead, there is a private options file for each host.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use cluster::replica::Replica;
use proto::pb::ops::v1::Finding;
use statedb::{NodeId, StorageClient, StorageState};
use support::config::is_host;
use support::program::{last_lines, run, stdout_of};
use tokio::process::Command;
use tokio::time::sleep;
use tracing::warn;

use crate::config::Recognised;
use crate::context::SmbServer;
use crate::driver::Driver;
use crate::mounts::OwnMounts;
use crate::objections::machine_of;
use crate::{POLL_INTERVAL, PROGRAM_TIMEOUT, host_name};

/// The fence agents of all hosts. The path is the directory that contains their options files.
#[derive(Debug)]
pub(crate) struct Agents(pub(crate) PathBuf);

/// A host name that is safe to use as a file name.
struct HostName<'a>(&'a str);

impl<'a> HostName<'a> {
    fn new(host: &'a str) -> Result<Self> {
        ensure!(is_host(host) && !host.starts_with('.'), "{host:?} is no host name");
        Ok(Self(host))
    }
}

/// The fence agent of one host, as its options file describes it.
struct Agent {
    program: String,
    options: String,
}

/// How an agent fences a machine.
#[derive(PartialEq)]
enum Method {
    /// It switches the machine's power.
    Power,
    /// It cuts off the machine's access to the storage, as `fence_scsi` does. Such an agent asks for
    /// automatic unfencing in its metadata.
    Storage,
}

#[async_trait]
impl Driver for Agents {
    async fn fence(&self, replica: &Replica, node: NodeId) -> Result<String> {
        let agent = self.of(&host_of(replica, node)?)?;
        let action = if agent.method().await == Some(Method::Storage) { "off" } else { "reboot" };
        agent.run(action, Duration::MAX).await?;
        Ok(String::new())
    }

    fn hits_whole_machine(&self) -> bool {
        true
    }

    async fn reboots_this_machine(&self) -> bool {
        let Ok(agent) = self.of(&host_name()) else { return false };
        agent.method().await == Some(Method::Power)
    }

    /// Runs the fence agent's `status` action for each of the `other_hosts`. This action fails if the
    /// configured power outlet is wrong, whereas the agent's `monitor` action would not notice that mistake.
    /// Exit code 2 is accepted, because it only means that the outlet is switched off.
    async fn check(&self, _shares: &[Recognised], other_hosts: &[String]) -> Result<Vec<Finding>> {
        self.of(&host_name())?;
        for host in other_hosts {
            let Agent { program, options } = self.of(host)?;
            let ended =
                run(&mut Command::new(&program), &(options + "action=status\n"), PROGRAM_TIMEOUT).await;
            let why = match ended {
                Ok(output) if matches!(output.status.code(), Some(0 | 2)) => continue,
                Ok(output) => last_lines(output),
                Err(why) => why,
            };
            bail!("{program} does not get the status of {host} ({why})");
        }
        Ok(Vec::new())
    }

    fn check_host_name(&self, own: Option<&StorageClient>, other_hosts: &[String]) -> Vec<String> {
        let host = host_name();
        let mut texts = Vec::new();
        if other_hosts.contains(&host) {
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
    async fn unfence_this_machine(&self) -> Result<()> {
        match self.of(&host_name()) {
            Ok(agent) if agent.method().await == Some(Method::Storage) => {
                agent.run("on", PROGRAM_TIMEOUT).await.map(drop)
            }
            // A missing options file must not keep this node from serving. The periodic check reports it.
            _ => Ok(()),
        }
    }

    /// Reads the options file of a host.
    fn of(&self, host: &str) -> Result<Agent> {
        let path = self.0.join(HostName::new(host)?.0);
        let file = path.display();
        let text = fs::read_to_string(&path).with_context(|| format!("cannot read {file}"))?;
        let found = fs::metadata(&path)?;
        let is_private = found.uid() == rustix::process::geteuid().as_raw() && found.mode() & 0o077 == 0;
        ensure!(is_private, "other users have access to {file}: run `chown root {file}; chmod 600 {file}`");
        let mut program = None;
        let mut options = String::new();
        for line in text.lines() {
            match line.split_once('=').map(|(name, value)| (name.trim(), value.trim())) {
                Some(("agent", value)) => program = Some(value.to_owned()),
                Some(("action", _)) => bail!("Holdfast chooses the action: remove it from {file}"),
                _ => options += &format!("{line}\n"),
            }
        }
        let program = program.with_context(|| format!("{file} needs a line such as agent=fence_ipmilan"))?;
        Ok(Agent { program, options })
    }
}

impl Agent {
    async fn run(&self, action: &str, timeout: Duration) -> Result<String> {
        stdout_of(&[&self.program], &format!("{}action={action}\n", self.options), timeout).await
    }

    /// Asks the agent how it fences. Returns `None` if its `metadata` action fails.
    async fn method(&self) -> Option<Method> {
        let metadata = self.run("metadata", PROGRAM_TIMEOUT).await;
        let log = |error: &anyhow::Error| {
            warn!(
                "the action `metadata` of {0} failed, so Holdfast will fence with `reboot` and will not unfence: {error:#}; run `{0} -o metadata`",
                self.program
            );
        };
        let metadata = metadata.inspect_err(log).ok()?;
        Some(if metadata.contains("automatic=\"1\"") { Method::Storage } else { Method::Power })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[tokio::test]
    async fn only_an_agent_that_switches_the_power_reboots_this_machine() {
        let dir = tempfile::tempdir().unwrap();
        let agents = Agents(dir.path().to_owned());
        assert!(!agents.reboots_this_machine().await, "there is no options file");

        // `cat` prints the options that it gets, so they serve as its metadata.
        for (options, reboots) in [
            ("agent=cat\nautomatic=\"0\"", true),
            ("agent=cat\nautomatic=\"1\"", false),
            ("agent=false", false),
        ] {
            let file = dir.path().join(host_name());
            fs::write(&file, options).unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
            assert_eq!(agents.reboots_this_machine().await, reboots, "{options}");
        }
    }

    #[test]
    fn a_host_name_names_only_a_file_in_the_directory_of_the_agents() {
        assert!(HostName::new("files-1.example.org").is_ok());
        for forged in ["", "..", "../x", "/tmp/x", ".files1.swp", "files1\naction=off"] {
            assert!(HostName::new(forged).is_err(), "{forged}");
        }
    }
}
