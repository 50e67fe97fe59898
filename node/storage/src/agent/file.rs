//! The options file that describes the fences of one host.
//!
//! An agent skips each line that it does not understand, and of two values for one option it takes the last.
//! A misspelt `agent` line would so merge two fences into one. Such lines are therefore refused here.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use support::config::is_host;

use super::program::Agent;

const WATCHDOG: &str = "watchdog";

/// The fences of one host.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Fences {
    pub(super) agents: Vec<Agent>,
    /// The device of the host's watchdog.
    pub(super) watchdog: Option<PathBuf>,
}

/// The path of the options file of `host` in `dir`.
pub(super) fn path_of(dir: &Path, host: &str) -> Result<PathBuf> {
    ensure!(is_host(host) && !host.starts_with('.'), "{host:?} is no host name");
    Ok(dir.join(host))
}

impl Fences {
    /// Reads the options file of `host` in `dir`.
    pub(super) fn read(dir: &Path, host: &str) -> Result<Self> {
        let path = path_of(dir, host)?;
        let file = path.display();
        let bytes = fs::read(&path).with_context(|| format!("cannot read {file}"))?;
        let found = fs::metadata(&path)?;
        let is_private = found.uid() == rustix::process::geteuid().as_raw() && found.mode() & 0o077 == 0;
        ensure!(is_private, "other users have access to {file}: run `chown root {file}; chmod 600 {file}`");
        Self::parse(&bytes).with_context(|| format!("{file} is invalid"))
    }

    /// Each `agent` line after the first begins another fence. The agent `watchdog` is Holdfast's own.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self> {
        let text = str::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
        let text = text.context("it has another encoding: save it as UTF-8")?.replace("\r\n", "\n");
        let mut agents = vec![Agent::default()];
        for (number, line) in (1..).zip(text.split(['\n', '\r'])) {
            // Files that were joined have a byte order mark in the middle, too.
            let line = line.trim_start_matches('\u{feff}').trim();
            if !line.is_empty() && !line.starts_with('#') {
                add_line(&mut agents, line).with_context(|| format!("line {number}"))?;
            }
        }
        ensure!(!agents[0].program.is_empty(), "it needs a line such as agent=fence_ipmilan");
        let is_watchdog = |agent: &Agent| agent.program.eq_ignore_ascii_case(WATCHDOG);
        let watchdog = agents.pop_if(|agent| is_watchdog(agent)).as_ref().map(device_of).transpose()?;
        ensure!(!agents.iter().any(is_watchdog), "agent=watchdog must be the last fence");
        Ok(Self { agents, watchdog })
    }
}

/// No error quotes a value, because that may be a password.
fn add_line(agents: &mut Vec<Agent>, line: &str) -> Result<()> {
    let is_name = |name: &str| {
        name.starts_with(char::is_alphabetic)
            && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte))
    };
    let option = line.split_once('=').map(|(name, value)| (name.trim(), value.trim()));
    let Some((name, value)) = option.filter(|(name, _)| is_name(name)) else {
        bail!("write an option as name=value, and begin a comment with #");
    };
    let position = agents.len();
    let last = agents.last_mut().expect("it is not empty");
    match &*name.to_ascii_lowercase() {
        "agent" => {
            let program = unquoted(value).to_owned();
            ensure!(!program.is_empty(), "name a program, as in agent=fence_ipmilan");
            ensure!(!program.contains('#'), "put the comment on a line of its own");
            if last.program.is_empty() {
                last.program = program;
            } else {
                agents.push(Agent { position, program, ..Agent::default() });
            }
        }
        "action" => bail!("Holdfast chooses the action: remove it"),
        _ => match last.option(name) {
            None => last.options.push((name.to_owned(), value.to_owned())),
            Some(earlier) => ensure!(
                earlier == value,
                "this fence has another value for {name} already: begin each fence with its agent= line, and write two outlets of one switch as plug=1,2"
            ),
        },
    }
    Ok(())
}

fn device_of(watchdog: &Agent) -> Result<PathBuf> {
    if let Some((name, _)) = watchdog.options.iter().find(|(name, _)| !name.eq_ignore_ascii_case("device")) {
        bail!("agent=watchdog has no option {name}: put each option below the agent= line of its fence");
    }
    let device = Path::new(watchdog.option("device").map_or("/dev/watchdog", unquoted));
    ensure!(device.is_absolute(), "the watchdog's device must be a path such as /dev/watchdog1");
    Ok(device.to_owned())
}

fn unquoted(value: &str) -> &str {
    value.trim_matches(['"', '\''])
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: &str = "agent=fence_ilo4\nip=a\nagent=fence_apc\nplug=2\nagent=watchdog\ndevice=/dev/w1\n";

    #[test]
    fn a_file_gives_the_same_fences_however_it_was_saved() {
        for text in [
            PLAIN.to_owned(),
            format!("\u{feff}{PLAIN}"),
            PLAIN.replace("agent=", "\u{feff}agent="),
            PLAIN.replace('\n', "\r\n"),
            PLAIN.replace('\n', "\r"),
            PLAIN.replace('\n', " \n\n\t# agent=fence_wti\n  "),
            PLAIN.replace('=', " = "),
            PLAIN.replace("agent=", "Agent=").replace("ip=", "IP=").replace("device=", "DEVICE="),
            PLAIN.replace("watchdog", "\"Watchdog\"").replace("/dev/w1", "'/dev/w1'"),
            PLAIN.replace("agent=fence_ilo4\nip=a", "ip=a\nagent=fence_ilo4\nip=a"),
        ] {
            let Fences { agents, watchdog } = Fences::parse(text.as_bytes()).unwrap();
            let found = Vec::from_iter(agents.iter().map(|it| (it.position, &*it.program, it.input("off"))));
            let expected =
                [(0, "fence_ilo4", "ip=a\naction=off\n"), (1, "fence_apc", "plug=2\naction=off\n")];
            assert_eq!(found, expected.map(|(at, program, input)| (at, program, input.into())), "{text:?}");
            assert_eq!(watchdog, Some("/dev/w1".into()), "{text:?}");
        }
        let alone = Fences::parse(b"agent=watchdog").unwrap();
        assert_eq!(alone, Fences { agents: Vec::new(), watchdog: Some("/dev/watchdog".into()) });
    }

    #[test]
    fn what_could_be_misread_is_refused_without_showing_a_password() {
        let utf16 = Vec::from_iter(PLAIN.encode_utf16().flat_map(u16::to_le_bytes));
        for (text, why) in [
            (&b""[..], "needs a line such as"),
            (b"ip=a", "needs a line such as"),
            (&utf16, "save it as UTF-8"),
            (b"# B\xfcro\nagent=a", "save it as UTF-8"),
            (b"agent=a\nAction=off", "line 2: Holdfast chooses"),
            (b"agent=watchdog\nagent=a", "must be the last"),
            (b"agent=a\r\nagent=", "line 2: name a program"),
            (b"agent=watchdog # last", "line 1: put the comment"),
            (b"agent=a\nagent: b", "line 2: write an option"),
            (b"agent=a\npassword secret=", "line 2: write an option"),
            (b"agent=a\nplug=1\nPlug=2", "line 3: this fence has another value for Plug"),
            (b"agent=a\npassword=secret\nagnet=b\npassword=secret2", "line 4: this fence has another"),
            (b"agent=a\nagent=watchdog\npassword=secret", "has no option password"),
            (b"agent=watchdog\ndevice=", "must be a path"),
        ] {
            let error = format!("{:#}", Fences::parse(text).unwrap_err());
            assert!(error.contains(why) && !error.contains("secret"), "{why}: {error}");
        }
    }

    #[test]
    fn a_host_name_names_only_a_file_in_the_directory_of_the_agents() {
        let dir = Path::new("/fence");
        assert!(path_of(dir, "files-1.example.org").is_ok());
        for forged in ["", "..", "../x", "/tmp/x", ".files1.swp", "files1\naction=off"] {
            assert!(path_of(dir, forged).is_err(), "{forged}");
        }
    }
}
