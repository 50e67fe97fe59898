//! Periodic probes for problems that a rehearsal (the dry run of a takeover) cannot detect. For example, a
//! rehearsal cannot test a logon, because it has no password. It also cannot test an `smbd` that is installed
//! but not yet running.
//!
//! The probes also report settings from `smb.conf` as *facts*, which are values that the nodes compare with
//! each other. Some of these settings are already tested by rehearsals. If such a setting differs between
//! nodes, the difference is reported only as information, which helps to explain a failed rehearsal.

mod access;
mod blocked_requests;
mod domain;
mod empty_server;
pub mod lost_protections;
mod renamed_folders;
mod starvation;

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use cluster::authentication::Authenticator;
use health::{Check, Found, Kind, Reading, Topic};
use nix::sys::statvfs::statvfs;
use proto::pb::ops::v1::{Facts, Finding};
use samba::config::{Overlap, ShareSection};
use samba::identity::Tools;
use samba::{CommandError, VersionError};
use statedb::State;
use support::error_chain::chain;
use tokio_util::sync::CancellationToken;

use self::domain::Member;
use self::starvation::Starvation;
use super::startup;
use crate::config::SambaConfig;
use crate::context::Context;
use crate::installation::shares::Shares;
use crate::installation::{SHIM, VERSION_ADVICE};
use crate::lifecycle::registrar::Registrar;

const SERVER_OPTION: Kind = Kind {
    topic: Topic::Settings,
    what: "the option",
    advice: "set the same value in [global] of smb.conf",
    is_of_shares: false,
    is_complete: false,
};
const SHARE_OPTIONS: Kind =
    Kind { what: "the section of share", advice: "make it the same", is_of_shares: true, ..SERVER_OPTION };
const UID: Kind = Kind { what: "the uid of user", advice: "change one with `usermod`", ..SERVER_OPTION };
const LOGON_OPTION: Kind = Kind { topic: Topic::Identity, what: "the logon option", ..SERVER_OPTION };
const PAM: Kind = Kind {
    what: "the PAM configuration",
    advice: "a rehearsal cannot try it, so make /etc/pam.d/samba and the files that it includes the same",
    ..LOGON_OPTION
};
const TOPOLOGY: Kind = Kind {
    topic: Topic::SambaOptions,
    what: "the clustering of Samba",
    advice: "give all file servers the same \"ctdb:\" options and \"persistent handles\", and [samba.clusterd] to all or to none",
    ..LOGON_OPTION
};
const SHARE: Kind = Kind {
    topic: Topic::ShareDiffers,
    what: "the available share",
    advice: "give it the same section of smb.conf on all file servers, or name it in [samba] unprotected_shares",
    is_of_shares: true,
    is_complete: true,
};
/// Lets the nodes compare, as text, the part of a share's path from the first variable (such as `%U`)
/// onwards. A rehearsal covers only the directory before that variable, because expanding variables needs a
/// client.
const PATH_VARIABLES: Kind = Kind {
    what: "the path of share",
    advice: "a client could get another directory after a failover: use the same variables on all file servers",
    is_complete: false,
    ..SHARE
};
const UNTRIED_OPTIONS: Kind = Kind {
    topic: Topic::Untried,
    what: "an option of share",
    advice: "a rehearsal cannot try it for all names and operations, so make it the same on all file servers",
    ..PATH_VARIABLES
};
const MACHINE_SID: Kind = Kind {
    what: "the SID of the machine",
    advice: "set one SID on all file servers with `net setlocalsid`",
    ..LOGON_OPTION
};
const DOMAIN_SID: Kind =
    Kind { what: "the SID of the domain", advice: "join all file servers to one domain", ..MACHINE_SID };
const USER: Kind = Kind {
    topic: Topic::Users,
    what: "the account of user",
    advice: "give all file servers the same Unix users, and copy passdb.tdb and secrets.tdb",
    is_of_shares: false,
    ..SHARE
};

/// How long the SIDs and Samba's version are cached. They are then read again, even if the files that they
/// come from look unchanged.
const CACHED_FOR: Duration = Duration::from_secs(300);

/// A failover needs this much free space for Samba's databases, plus [`SPACE_PER_OPEN`] for each open.
const SPACE_MIN: u64 = 256 * 1024;
const SPACE_PER_OPEN: u64 = 2 * 1024;

/// Whether facts of this `kind` describe user accounts. `kind` is the value of the field `Facts.what`.
pub fn is_about_accounts(kind: &str) -> bool {
    [USER.what, UID.what, super::rehearsal::UNIX_IDS.what].contains(&kind)
}

/// Starts the probe that checks the installed Samba version. It is the only probe that needs no `smb.conf`.
pub(crate) fn start_for_version(samba: &SambaConfig, context: &Context, stop: &CancellationToken) {
    let mut installed = Installed { smbd: samba.smbd.clone(), last_success: None };
    context.observations.repeat(Check::InstalledSamba, stop, move || installed.probe().into());
}

/// Starts the probes that need `smb.conf`.
pub(crate) fn start(samba: &SambaConfig, registrar: &Arc<Registrar>, stop: &CancellationToken) {
    let (shares, context) = (&registrar.smbd.shares, &registrar.context);
    let observations = &context.observations;
    let tools = Tools::beside(&samba.testparm, &samba.smb_conf);
    let of_options = Arc::clone(shares);
    let has_dfs = samba.dfs.is_some();
    let daemon = if samba.clusterd.is_some() { "clusterd" } else { "ctdbd" };
    let at_start = shares.config();
    let smb_conf = samba.smb_conf.clone();
    let run_dir = samba.run_dir.clone();
    let replica = context.replica.clone();
    observations.repeat(Check::SmbConf, stop, move || {
        let mut found = options(&of_options, has_dfs, daemon, &at_start, replica.authenticator());
        // Report a missing `smb.conf`. A restarted sidecar uses a saved copy of the options until it has read
        // the file in full, so it would not otherwise notice.
        if !of_options.is_complete() {
            found.findings.extend(startup::why_missing(&smb_conf, &run_dir));
        }
        found
    });

    let mut starvation = Starvation::default();
    let of_node = context.clone();
    observations.repeat(Check::CpuLimit, stop, move || starvation.probe(&of_node).into());

    let mut sids = Sids { tools: tools.clone(), smb_conf: samba.smb_conf.clone(), read: None };
    let of_sids = Arc::clone(shares);
    let replica = context.replica.clone();
    observations.repeat(Check::Identity, stop, move || {
        let mut found = sids.probe(&of_sids.config());
        let has_accounts = found.facts.iter().any(|kind| kind.what == USER.what && !kind.values.is_empty());
        if has_accounts && replica.authenticator().key_id().is_none() {
            let text = "its users and passwords are not compared with those of other nodes until the file servers have their key: see docs/operating/security.md";
            found.findings.push(Topic::Setup.finding(text));
        }
        found
    });

    let replica = context.replica.clone();
    let directories = [&samba.run_dir, &shares.config().lock_directory].map(PathBuf::clone);
    observations.repeat(Check::Space, stop, move || {
        let needed = SPACE_MIN + SPACE_PER_OPEN * replica.read(State::opens_len) as u64;
        directories.iter().find_map(|directory| lack_of_space(directory, needed)).into()
    });

    access::start(&tools, &samba.smb_conf, shares, context, stop);
    empty_server::start(samba, shares, context, stop);
    lost_protections::start(samba, shares, context, stop);
    blocked_requests::start(registrar, stop);
    renamed_folders::start(registrar, stop);

    let shares = Arc::clone(shares);
    let mut member = Member::new(tools, has_dfs);
    observations.repeat(Check::Winbindd, stop, move || member.probe(&shares.config()));
}

/// Replaces each `preexec` command in these `smb.conf` lines with a keyed hash. A command may contain a
/// password, and the lines are sent to all nodes, including voters.
fn without_commands(lines: &str, authenticator: &Authenticator) -> String {
    let hide = |line: &str| match line.split_once("preexec = ") {
        Some((prefix, command)) => {
            let tag = authenticator.tag("a command", command.as_bytes());
            let hash = tag.first_chunk().copied().map_or(0, u32::from_le_bytes);
            format!("{prefix}preexec = (command {hash:08x})\n")
        }
        None => format!("{line}\n"),
    };
    lines.lines().map(hide).collect()
}

fn options(
    shares: &Shares,
    has_dfs: bool,
    daemon: &str,
    at_start: &samba::config::SambaConfig,
    authenticator: &Authenticator,
) -> Found {
    let read_at = shares.read_at().filter(|_| shares.error().is_none());
    let config = shares.config();
    let protected = config.shares.iter().filter(|share| shares.is_offered(share));
    // With DFS the servers may have different names.
    let of_options = facts_of_options(&config, &Vec::from_iter(protected.clone()), !has_dfs);
    let names =
        shares.is_complete().then(|| {
            SHARE.facts(protected.map(|share| {
                (&share.name, format!("\n{}", without_commands(&share.refusals, authenticator)))
            }))
        });
    let opens = config.clustering.as_ref().map(|clustering| {
        match (clustering.shares_opens, clustering.has_persistent_handles) {
            (false, _) => "separate",
            (true, false) => "shared",
            (true, true) => "shared and persistent",
        }
    });
    let topology = opens.map_or_else(|| "none".to_owned(), |opens| format!("{daemon} with {opens} opens"));
    let changed = (config.clustering != at_start.clustering).then(|| {
        Topic::SmbConf.finding("the clustering in its smb.conf has changed: stop Samba, and restart holdfast")
    });
    let moved = (!config.shares_opens() && config.lock_directory != at_start.lock_directory).then(|| {
        let text = "the lock directory in its smb.conf has changed: stop Samba, and restart holdfast";
        Topic::SambaOptions.finding(text)
    });
    let unusable = shares.error().map(|error| Topic::SambaOptions.finding(chain(&*error).to_string()));
    let in_database = ["acl_tdb", "xattr_tdb"].into_iter().filter_map(|module| {
        let share =
            &config.shares.iter().find(|share| shares.is_offered(share) && share.has_module(module))?.name;
        let text = format!(
            "[{share}] has the module {module}, whose database only CTDB can share: use extended attributes"
        );
        (config.clustering.is_none() || daemon == "clusterd").then(|| Topic::Setup.finding(text))
    });
    let overlaps = config.unprotected_overlaps(shares.unprotected());
    let findings = overlaps.map(|overlap| Topic::Setup.finding(format!("{overlap}: {}", Overlap::ADVICE)));
    let findings = findings.chain(access::unknown_includes(&config));
    Found {
        findings: findings.chain(in_database).chain(changed).chain(moved).chain(unusable).collect(),
        facts: of_options.into_iter().chain([TOPOLOGY.facts([("", topology)])]).chain(names).collect(),
        impact: None,
        reading: read_at.map(Reading::SmbConfReadAt),
    }
}

fn facts_of_options(
    config: &samba::config::SambaConfig,
    protected: &[&ShareSection],
    compares_name: bool,
) -> Vec<Facts> {
    let of_server =
        config.server_options.iter().filter(|(option, _)| compares_name || *option != "netbios name");
    let of_server = of_server.map(|(option, value)| (format!("\"{option}\""), value));
    let of_logon = config.logon_options.iter().map(|(option, value)| (format!("\"{option}\""), value));
    let mut facts = vec![
        SERVER_OPTION.facts(of_server),
        LOGON_OPTION.facts(of_logon),
        SHARE_OPTIONS.facts(protected.iter().map(|share| (&share.name, &share.options))),
        PATH_VARIABLES.facts(protected.iter().map(|share| (&share.name, variables_in_path(share)))),
        UNTRIED_OPTIONS.facts(protected.iter().map(|share| (&share.name, &share.untried_options))),
    ];
    facts.extend([access::rules(config, protected), access::locks(protected), access::includes(config)]);
    facts.extend(pam_rules(config));
    facts
}

/// Collects the facts that need no running Samba, and that joining a cluster does not change.
pub fn before_start(
    samba: &SambaConfig,
    config: &samba::config::SambaConfig,
    protected: &[&ShareSection],
    unchecked: &mut Vec<String>,
) -> Vec<Facts> {
    // With `clusterd`, a new server takes the name, the SID and the users of the cluster.
    let keeps_identity = samba.clusterd.is_none();
    let mut facts = facts_of_options(config, protected, keeps_identity && samba.dfs.is_none());
    // Only the names: hiding the commands in `refusals` needs the key of the file servers.
    facts.push(SHARE.facts(protected.iter().map(|share| (&share.name, "\n"))));
    if let Some(joined) = &config.domain {
        facts.push(domain::ID_MAPPING.facts([("in smb.conf", &joined.idmap)]));
    }
    if keeps_identity && config.clustering.is_none() {
        let tools = Tools::beside(&samba.testparm, &samba.smb_conf);
        let found = Sids { tools, smb_conf: samba.smb_conf.clone(), read: None }.probe(config);
        if found.facts.is_empty() {
            unchecked.push("the SID and the users: Samba's databases cannot be read now".to_owned());
        }
        facts.extend(found.facts);
    }
    facts
}

/// Describes the part of a share's path that depends on the client, such as `…/%U/mail`.
fn variables_in_path(share: &ShareSection) -> String {
    if share.has_fixed_path() {
        return "no variables".to_owned();
    }
    match share.fixed_directory().and_then(|fixed| share.path.strip_prefix(fixed.as_str()).ok()) {
        Some(rest) => format!("path = …/{}", rest.display()),
        None => format!("path = {}", share.path.components().as_path().display()),
    }
}

/// Returns PAM's account rules, so that the nodes can compare them. Returns `None` if Samba is not configured
/// to obey those rules. We compare the rules because a rehearsal cannot test them: calling PAM has side
/// effects, such as resetting the count of failed logons.
fn pam_rules(config: &samba::config::SambaConfig) -> Option<Facts> {
    /// Limits how many files are read, because their includes may form a cycle.
    const FILES_MAX: usize = 16;

    config
        .logon_options
        .iter()
        .find(|(option, value)| *option == "obey pam restrictions" && value.eq_ignore_ascii_case("yes"))?;
    let mut files = vec!["samba".to_owned()];
    let mut rules = Vec::new();
    for _ in 0..FILES_MAX {
        let Some(file) = files.pop() else { break };
        for line in fs::read_to_string(Path::new("/etc/pam.d").join(file)).unwrap_or_default().lines() {
            match Vec::from_iter(line.split_whitespace())[..] {
                ["@include", file] | ["account", "include" | "substack", file] => files.push(file.to_owned()),
                // Leave out the module's arguments, which may contain a password.
                ref words @ ["account", ..] => {
                    rules.extend(
                        words.split_inclusive(|word| word.ends_with(".so")).next().map(|rule| rule.join(" ")),
                    );
                }
                _ => {}
            }
        }
    }
    Some(PAM.facts([("", rules.join("\n"))]))
}

#[expect(clippy::useless_conversion, reason = "the types differ between platforms")]
fn lack_of_space(directory: &Path, needed: u64) -> Option<Finding> {
    // A file system that reports a size of zero has no size limit, so it cannot be full.
    let statistics = statvfs(directory).ok().filter(|statistics| statistics.blocks() != 0)?;
    let free = u64::from(statistics.blocks_available()) * u64::from(statistics.fragment_size());
    (free < needed).then(|| {
        let text = format!(
            "the file system of {} is too full to take over handles: make space",
            directory.display()
        );
        Topic::Space.finding(text)
    })
}

/// Checks that the installed `smbd` binary has a supported version. Checking the running `smbd` is not
/// enough: the installed binary may be newer, and a standby runs no `smbd` at all before a failover.
struct Installed {
    smbd: PathBuf,
    last_success: Option<SupportedBinary>,
}

/// Remembers that a binary had a supported version, so that it is not run again every second.
struct SupportedBinary {
    checked_at: Instant,
    file: Option<FileStamp>,
}

#[derive(PartialEq)]
struct FileStamp {
    inode: u64,
    change_time: i64,
}

impl Installed {
    fn probe(&mut self) -> Option<Finding> {
        let file = fs::metadata(&self.smbd)
            .ok()
            .map(|file| FileStamp { inode: file.ino(), change_time: file.ctime() });
        if self
            .last_success
            .as_ref()
            .is_some_and(|last| last.file == file && last.checked_at.elapsed() < CACHED_FOR)
        {
            return None;
        }
        let shim = PathBuf::from(std::env::var_os("HOLDFAST_SHIM").unwrap_or_else(|| SHIM.into()));
        let error = samba::version::installed(&self.smbd, shim.exists().then_some(&shim)).err();
        self.last_success = error.is_none().then(|| SupportedBinary { checked_at: Instant::now(), file });
        let text = match error? {
            error @ (VersionError::Command(_) | VersionError::Malformed { .. }) => chain(&error).to_string(),
            error => format!("its installed smbd cannot take over handles: {error}; {VERSION_ADVICE}"),
        };
        Some(Topic::InstalledSamba.finding(text))
    }
}

/// Caches the SIDs, and reads them again when the files that contain them have changed.
struct Sids {
    tools: Tools,
    smb_conf: PathBuf,
    read: Option<SidReading>,
}

struct SidReading {
    read_at: Instant,
    files_changed_at: [Option<SystemTime>; 4],
    found: Found,
}

impl Sids {
    fn probe(&mut self, config: &samba::config::SambaConfig) -> Found {
        let files = [
            self.smb_conf.clone(),
            config.private_dir.join("secrets.tdb"),
            config.passdb.file().map(Path::to_owned).unwrap_or_default(),
            "/etc/passwd".into(),
        ];
        let changed_at =
            || files.each_ref().map(|file| fs::metadata(file).and_then(|metadata| metadata.modified()).ok());
        let now @ [smb_conf, secrets, ..] = changed_at();
        // Do not read the SIDs in a Samba cluster, where all nodes share them anyway. Also do not read them
        // if `smb.conf` or `secrets.tdb` is missing. These files may be missing only because they are on
        // storage that another node has mounted. If we ran Samba's tools then, they would create a new
        // `secrets.tdb` with a different SID.
        let is_absent = config.clustering.is_some() || smb_conf.is_none() || secrets.is_none();
        let is_current = |last: &SidReading| {
            last.files_changed_at == now
                && last.read_at.elapsed() < CACHED_FOR
                && last.found.findings.is_empty()
        };
        if is_absent {
            self.read = None;
        } else if !self.read.as_ref().is_some_and(is_current) {
            let found = match self.facts(config) {
                Ok(facts) => Found { facts, ..Found::default() },
                Err(error) => {
                    let text =
                        format!("its SIDs cannot be compared with those of other nodes: {}", chain(&error));
                    Some(Topic::Identity.finding(text)).into()
                }
            };
            self.read = Some(SidReading { read_at: Instant::now(), files_changed_at: changed_at(), found });
        }
        self.read.as_ref().map(|last| last.found.clone()).unwrap_or_default()
    }

    fn facts(&self, config: &samba::config::SambaConfig) -> Result<Vec<Facts>, CommandError> {
        // A domain member reports the domain SID for comparison between nodes. Its machine SID may differ,
        // because that is used only as the prefix of local users' SIDs.
        let mut facts = vec![match config.domain.is_some() {
            true => DOMAIN_SID.facts([("", self.tools.domain_sid()?)]),
            false => MACHINE_SID.facts([("", self.tools.machine_sid()?)]),
        }];
        if config.passdb.file().is_some() {
            let accounts = self.tools.accounts()?;
            facts.push(UID.facts(accounts.iter().filter_map(|(name, uid, _)| Some((name, (*uid)?)))));
            facts.push(USER.facts(accounts.iter().map(|(name, _, account)| (name, account))));
        }
        Ok(facts)
    }
}

#[test]
fn commands_are_compared_without_their_text() {
    let authenticator = Authenticator::of_file_server();
    authenticator.set_key(b"key");
    let [one, other] = ["root preexec = mount secret1\n", "root preexec = mount secret2\n"]
        .map(|line| without_commands(line, &authenticator));
    assert!(one.starts_with("root preexec = ") && !one.contains("secret"), "{one}");
    assert_ne!(one, other);
}
