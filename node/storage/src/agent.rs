//! Fence agents: programs that read lines of `name=value`, and exit with 0 after a success (ClusterLabs,
//! FenceAgentAPI). Each host has a file with such lines, because they may contain a password.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use support::config::is_host;
use support::program::{last_lines, run, stdout_of};
use tokio::process::Command;

use crate::PROGRAM_TIMEOUT;

/// The directory with the files.
#[derive(Debug)]
pub(crate) struct Agents(pub(crate) PathBuf);

/// A host name that is safe as the name of a file.
struct HostName<'a>(&'a str);

impl<'a> HostName<'a> {
    fn new(host: &'a str) -> Result<Self> {
        ensure!(is_host(host) && !host.starts_with('.'), "{host:?} is no host name");
        Ok(Self(host))
    }
}

/// The file of one host.
struct Agent {
    program: String,
    options: String,
}

impl Agents {
    pub(crate) async fn fence(&self, host: &str) -> Result<()> {
        let agent = self.of(host)?;
        agent
            .run(if agent.cuts_off_storage().await { "off" } else { "reboot" }, Duration::MAX)
            .await
            .map(drop)
    }

    pub(crate) async fn lift(&self, host: &str) -> Result<()> {
        match self.of(host) {
            Ok(agent) if agent.cuts_off_storage().await => agent.run("on", PROGRAM_TIMEOUT).await.map(drop),
            // The check reports a missing file, which must not cost the service.
            _ => Ok(()),
        }
    }

    /// Unlike `monitor`, `status` fails for a wrong plug. Its exit code is 2 for one that is off.
    pub(crate) async fn check(&self, others: &[String]) -> Result<()> {
        self.of(&crate::host_name())?;
        for host in others {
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
        Ok(())
    }

    fn of(&self, host: &str) -> Result<Agent> {
        let path = self.0.join(HostName::new(host)?.0);
        let file = path.display();
        let text = fs::read_to_string(&path).with_context(|| format!("cannot read {file}"))?;
        let found = fs::metadata(&path)?;
        let is_private = found.uid() == rustix::process::geteuid().as_raw() && found.mode() & 0o077 == 0;
        ensure!(is_private, "other users have access to {file}: run `chown root {file}; chmod 600 {file}`");
        let (mut program, mut options) = (None, String::new());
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

    /// Whether the agent asks for unfencing, as `fence_scsi` does. Otherwise it switches the power.
    async fn cuts_off_storage(&self) -> bool {
        self.run("metadata", PROGRAM_TIMEOUT).await.is_ok_and(|metadata| metadata.contains("automatic=\"1\""))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_name_names_only_a_file_in_the_directory_of_the_agents() {
        assert!(HostName::new("files-1.example.org").is_ok());
        for forged in ["", "..", "../x", "/tmp/x", ".files1.swp", "files1\naction=off"] {
            assert!(HostName::new(forged).is_err(), "{forged}");
        }
    }
}
