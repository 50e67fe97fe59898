//! The driver for fence agents.
//!
//! A fence agent is a program that reads `name=value` lines from its standard input, and exits with 0 on
//! success (ClusterLabs, FenceAgentAPI). The options may contain a password, so they are not in
//! `holdfast.toml`. Instead, there is a private options file for each host. It can name several agents, which
//! are tried in order, and a [watchdog](crate::watchdog).

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use async_trait::async_trait;
use cluster::replica::Replica;
use futures::future::join_all;
use proto::pb::ops::v1::Finding;
use statedb::{NodeId, StorageClient, StorageState};
use support::config::is_host;
use support::health_warning::Topic;
use support::program::{last_lines, run, stdout_of};
use tokio::process::Command;
use tokio::time::sleep;
use tracing::warn;

use crate::config::Recognised;
use crate::context::SmbServer;
use crate::driver::{Driver, OtherHosts};
use crate::mounts::OwnMounts;
use crate::objections::machine_of;
use crate::{POLL_INTERVAL, PROGRAM_TIMEOUT, host_name};

/// How long an agent may take if another one follows it.
const NEXT_AGENT_AFTER: Duration = Duration::from_secs(10);

/// How the names of the agents begin that talk to a machine's own management controller.
const MANAGEMENT_CONTROLLERS: &[&str] =
    &["amt", "cisco_ucs", "drac", "idrac", "ilo", "imm", "ipmilan", "irmc", "redfish", "rsa", "rsb"];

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

/// The fences of one host, as its options file describes them.
#[derive(Debug, Default, PartialEq)]
struct Fences {
    agents: Vec<Agent>,
    /// The device of the host's watchdog.
    watchdog: Option<PathBuf>,
}

#[derive(Debug, PartialEq)]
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
        let agents = self.of(&host_of(replica, node)?)?.agents;
        let mut failures = Vec::new();
        for (number, agent) in (1..).zip(&agents) {
            let action = if agent.method().await == Some(Method::Storage) { "off" } else { "reboot" };
            match agent
                .run(action, if number < agents.len() { NEXT_AGENT_AFTER } else { Duration::MAX })
                .await
            {
                Ok(_) => return Ok(String::new()),
                Err(error) => failures.push(format!("{error:#}")),
            }
        }
        ensure!(!failures.is_empty(), "it has no fence agent");
        bail!(failures.join("; "))
    }

    fn own_watchdog(&self) -> Option<PathBuf> {
        self.of(&host_name()).ok()?.watchdog
    }

    fn hits_whole_machine(&self) -> bool {
        true
    }

    async fn reboots_this_machine(&self) -> bool {
        // A watchdog spares a machine whose writes have ended.
        let Ok(Fences { agents, watchdog: None }) = self.of(&host_name()) else { return false };
        join_all(agents.iter().map(Agent::method))
            .await
            .into_iter()
            .all(|method| method == Some(Method::Power))
    }

    async fn check(&self, _shares: &[Recognised], other_hosts: &OtherHosts) -> Result<Vec<Finding>> {
        self.of(&host_name())?;
        let mut warnings = Vec::new();
        for (host, &has_watchdog) in other_hosts {
            let Fences { agents, watchdog } = self.of(host)?;
            let results = join_all(agents.iter().map(|agent| agent.check(host))).await;
            let working = agents.iter().zip(&results).filter(|(_, result)| result.is_ok());
            let working = Vec::from_iter(working.map(|(agent, _)| agent));
            let mut failures = Vec::from_iter(results.into_iter().filter_map(Result::err));
            if watchdog.is_some() && !has_watchdog {
                failures.push(format!("the watchdog of {host} does not run: see its own options file there"));
            }
            ensure!(has_watchdog || !working.is_empty(), failures.join("; "));
            warnings
                .extend(failures.into_iter().map(|why| format!("one fence of {host} does not work: {why}")));
            if !has_watchdog && working.iter().all(|agent| agent.needs_power()) {
                warnings.push(format!(
                    "it can fence {host} only through that machine's management controller, so a loss of power there would cost every handle: add a watchdog or a switched outlet; see docs/operating/storage.md"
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
    async fn unfence_this_machine(&self) -> Result<()> {
        // A missing options file must not keep this node from serving. The periodic check reports it.
        for agent in self.of(&host_name()).unwrap_or_default().agents {
            if agent.method().await == Some(Method::Storage) {
                agent.run("on", PROGRAM_TIMEOUT).await?;
            }
        }
        Ok(())
    }

    /// Reads the options file of a host.
    fn of(&self, host: &str) -> Result<Fences> {
        let path = self.0.join(HostName::new(host)?.0);
        let file = path.display();
        let text = fs::read_to_string(&path).with_context(|| format!("cannot read {file}"))?;
        let found = fs::metadata(&path)?;
        let is_private = found.uid() == rustix::process::geteuid().as_raw() && found.mode() & 0o077 == 0;
        ensure!(is_private, "other users have access to {file}: run `chown root {file}; chmod 600 {file}`");
        Fences::parse(&text).with_context(|| format!("{file} is invalid"))
    }
}

impl Fences {
    /// Each `agent` line after the first begins another fence. The agent `watchdog` is Holdfast's own.
    fn parse(text: &str) -> Result<Self> {
        let mut agents = vec![Agent { program: String::new(), options: String::new() }];
        for line in text.lines() {
            let last = agents.last_mut().expect("it is not empty");
            match option(line) {
                Some(("agent", program)) if last.program.is_empty() => last.program = program.to_owned(),
                Some(("agent", program)) => {
                    agents.push(Agent { program: program.into(), options: String::new() })
                }
                Some(("action", _)) => bail!("Holdfast chooses the action: remove it"),
                _ => last.options += &format!("{line}\n"),
            }
        }
        ensure!(
            agents.iter().all(|it| !it.program.is_empty()),
            "it needs a line such as agent=fence_ipmilan"
        );
        let watchdog = agents.pop_if(|agent| agent.program == "watchdog").map(|watchdog| {
            let device = watchdog.options.lines().filter_map(option).find(|(name, _)| *name == "device");
            device.map_or("/dev/watchdog", |(_, device)| device).into()
        });
        ensure!(
            agents.iter().all(|agent| agent.program != "watchdog"),
            "agent=watchdog must be the last fence"
        );
        Ok(Self { agents, watchdog })
    }
}

fn option(line: &str) -> Option<(&str, &str)> {
    line.split_once('=').map(|(name, value)| (name.trim(), value.trim()))
}

impl Agent {
    /// Whether the agent fails once the machine has lost its power.
    fn needs_power(&self) -> bool {
        let name = self.program.rsplit('/').next().and_then(|name| name.strip_prefix("fence_"));
        name.is_some_and(|name| MANAGEMENT_CONTROLLERS.iter().any(|start| name.starts_with(start)))
    }

    /// Runs the action `status`. It fails if the configured power outlet is wrong, which the action `monitor`
    /// would not notice. Exit code 2 only means that the outlet is switched off.
    async fn check(&self, host: &str) -> Result<(), String> {
        let Self { program, options } = self;
        let input = format!("{options}action=status\n");
        let why = match run(&mut Command::new(program), &input, PROGRAM_TIMEOUT).await {
            Ok(output) if matches!(output.status.code(), Some(0 | 2)) => return Ok(()),
            Ok(output) => last_lines(output),
            Err(why) => why,
        };
        Err(format!("{program} does not get the status of {host} ({why})"))
    }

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
    fn each_further_agent_line_begins_a_fence_and_a_watchdog_comes_last() {
        let agent = |program: &str, options: &str| Agent { program: program.into(), options: options.into() };
        let fences =
            Fences::parse("ip=a\nagent=fence_ilo4\nagent = fence_apc\nplug=2\nagent=watchdog").unwrap();
        assert_eq!(fences.agents, [agent("fence_ilo4", "ip=a\n"), agent("fence_apc", "plug=2\n")]);
        assert_eq!(fences.watchdog, Some("/dev/watchdog".into()));
        assert_eq!(Vec::from_iter(fences.agents.iter().map(Agent::needs_power)), [true, false]);
        let alone = Fences::parse("agent=watchdog\ndevice=/dev/watchdog1").unwrap();
        assert_eq!(alone, Fences { agents: Vec::new(), watchdog: Some("/dev/watchdog1".into()) });
        for invalid in ["", "ip=a", "agent=a\naction=off", "agent=watchdog\nagent=a", "agent=a\nagent="] {
            assert!(Fences::parse(invalid).is_err(), "{invalid}");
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
