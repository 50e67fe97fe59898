//! `holdfast init`: writes the configuration and the certificates of a new cluster.
//!
//! The configuration is `deploy/holdfast.toml` with the new cluster's values, so its comments explain every
//! setting. Existing files are never overwritten.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, IsTerminal, Write};
use std::net::{Ipv6Addr, ToSocketAddrs};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, ensure};
use clap::{Args, ValueEnum};
use cluster::config::{Peer, Profile};
use cluster::net::access::{CertificateName, Role};
use cluster::net::pki::{Authority, PKI_DIR};
use daemon::config::Config;
use smbd::setup::installation::SHIM;
use steering::idle_clients::own_addresses;
use storage::config::{Recognised, StorageKind, decisive, recognise, section};
use support::config::Problems;
use support::config::is_host_and_port;
use support::mounts::Mounts;

use super::findings::{Findings, Verdict, text};
use super::from_ctdb;
use super::local_shares::LocalShares;
use super::output::print;
use super::pki::VALID_FOR;
use super::samba_check::RUNNING_SMBD;

/// The sample configuration.
pub(super) const SAMPLE: &str = include_str!("../../../deploy/holdfast.toml");

/// The port of a node if none is given.
const PORT: u16 = 7400;

/// The names of a node's files in its configuration directory.
pub(super) const CONFIG_FILE: &str = "holdfast.toml";
const TLS_DIR: &str = "tls";
const KEY_FILE: &str = "clusterd.key";

/// The directory for the files of the other machines.
pub(super) const MACHINES_DIR: &str = "machines";

/// Printed after the help of this command.
pub(super) const EXAMPLE: &str = "\
Example, with two file servers and a machine that only votes:
  holdfast init --node files1=192.0.2.1 --node files2=192.0.2.2 --voter vote=192.0.2.3";

#[derive(Debug, Args)]
pub(super) struct Init {
    /// A machine that serves files with Samba: its name and its address, HOST or HOST:PORT.
    #[arg(long = "node", value_name = "NAME=ADDRESS", value_parser = machine)]
    #[arg(required_unless_present_any = ["voters", "from_ctdb"])]
    nodes: Vec<Machine>,
    /// Prepares the change from the running CTDB: takes its nodes and public addresses, and checks this node.
    #[arg(long, conflicts_with_all = ["nodes", "storage", "observe"])]
    from_ctdb: bool,
    #[arg(skip)]
    public_addresses: Vec<steering::public_addresses::PublicAddressConfig>,
    /// A machine without Samba. It only votes, or serves an SMB server that uses gRPC.
    #[arg(long = "voter", value_name = "NAME=ADDRESS", value_parser = machine)]
    voters: Vec<Machine>,
    /// The name of the cluster.
    #[arg(long, value_name = "NAME", default_value = "files")]
    cluster: String,
    /// How the file servers share their storage. Without this option, a terminal is asked, and a script gets
    /// `unchanged`.
    #[arg(long, value_enum)]
    storage: Option<Storage>,
    /// How a dead node is kept from writing to the storage. Without this option, it is recognised from the
    /// shares of this machine, or a terminal is asked.
    #[arg(long, value_enum, value_name = "KIND")]
    storage_kind: Option<StorageKind>,
    /// The shares of this machine whose storage was recognised.
    #[arg(skip)]
    shares: Vec<Recognised>,
    /// `None` if this machine is no file server, or its `smb.conf` cannot be read.
    #[arg(skip)]
    local_shares: Option<LocalShares>,
    /// How long a node may be silent before its clients fail over.
    #[arg(long, value_enum, default_value_t)]
    profile: Profile,
    /// Begins in observe mode: Holdfast protects nothing, disturbs nothing, and counts what it would do.
    #[arg(long)]
    observe: bool,
    /// The directory for all files.
    #[arg(long, value_name = "DIR", default_value = "/etc/holdfast")]
    dir: PathBuf,
}

/// How the file servers share their storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Storage {
    /// All mount one cluster file system, such as CephFS or GFS2. Every node serves every share.
    AllActive,
    /// One at a time serves a share, as on DRBD or a SAN. The nodes share users and secrets.
    ActivePassive,
    /// Samba stays as it is: separate servers with their own users, or a cluster with CTDB.
    Unchanged,
}

/// Lets the terminal choose a value.
fn ask<T: ValueEnum>(question: &str) -> anyhow::Result<T> {
    eprintln!("{question}\n");
    for (number, value) in (1..).zip(T::value_variants().iter().filter_map(T::to_possible_value)) {
        eprintln!("  {number}  {:<14}  {}", value.get_name(), value.get_help().cloned().unwrap_or_default());
    }
    eprint!("\nNumber: ");
    let answer = io::stdin().lines().next().transpose()?.unwrap_or_default();
    let chosen =
        answer.trim().parse::<usize>().ok().and_then(|it| T::value_variants().get(it.checked_sub(1)?));
    chosen.cloned().context("that is none of the numbers, so nothing was written")
}

/// `None` if this machine has no Samba.
fn read_smb_conf() -> Option<samba::config::SambaConfig> {
    let samba = toml::from_str::<Config>(SAMPLE).ok()?.samba?;
    samba::config::SambaConfig::read(&samba.testparm, &samba.smb_conf).ok()
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Machine {
    pub(super) name: String,
    /// `host:port`
    pub(super) address: String,
}

pub(super) fn machine(text: &str) -> Result<Machine, String> {
    let (name, address) = text.split_once('=').ok_or("write it as NAME=ADDRESS")?;
    Peer::check_name(name)?;
    let address = match address.parse::<Ipv6Addr>() {
        Ok(address) => format!("[{address}]:{PORT}"),
        Err(_) if is_host_and_port(address) => address.to_owned(),
        Err(_) => format!("{address}:{PORT}"),
    };
    if !is_host_and_port(&address) {
        return Err(format!("{address:?} is not HOST:PORT"));
    }
    Ok(Machine { name: name.to_owned(), address })
}

impl Machine {
    pub(super) fn host(&self) -> &str {
        self.address.rsplit_once(':').map_or(self.address.as_str(), |(host, _)| host)
    }

    /// Whether this is the local machine, judged by the addresses of its network interfaces.
    fn is_here(&self) -> bool {
        let own = own_addresses().unwrap_or_default();
        let addresses = self.address.to_socket_addrs().into_iter().flatten();
        // Interfaces do not list every loopback address.
        addresses.map(|address| address.ip()).any(|ip| ip.is_loopback() || own.contains(&ip))
    }
}

impl Init {
    /// All machines in the order of their ids, which begin at 1.
    fn machines(&self) -> impl Iterator<Item = (u64, &Machine)> {
        (1..).zip(self.nodes.iter().chain(&self.voters))
    }

    fn has_clusterd(&self) -> bool {
        self.storage.is_some_and(|storage| storage != Storage::Unchanged)
    }

    fn has_samba(&self, id: u64) -> bool {
        usize::try_from(id).is_ok_and(|id| id <= self.nodes.len())
    }

    /// The configuration of a node.
    fn config(&self, id: u64) -> String {
        let mut text = SAMPLE.to_owned();
        if !self.has_samba(id) {
            // `[samba]` is the last section. Cut at the blank line before its comment.
            let end = text.find("\n[samba]").and_then(|samba| text[..samba].rfind("\n\n"));
            text.truncate(end.map_or(text.len(), |end| end + 1));
        }
        set(&mut text, "name", &toml::Value::from(self.cluster.as_str()).to_string());
        set(&mut text, "id", &id.to_string());
        if self.has_clusterd() {
            text = text.replace("# [samba.clusterd]", "[samba.clusterd]");
        }
        if let Some(kind) = self.storage_kind {
            let example = "# [storage]\n# kind = \"cephfs\"\n# mounts = [\"/srv/data\"]";
            text = text.replace(example, &section(kind, &self.shares).join("\n"));
        }
        if !self.public_addresses.is_empty() {
            let lines = self.public_addresses.iter().map(|entry| format!("    {},\n", entry.to_toml()));
            set(&mut text, "public_addresses", &format!("[\n{}]", String::from_iter(lines)));
        }
        if let Some(local) = self.local_shares.as_ref().filter(|local| !local.certain.is_empty()) {
            set(&mut text, "unprotected_shares", &toml::Value::from(local.certain.clone()).to_string());
        }
        if self.observe {
            set(&mut text, "observe", "true");
        }
        set(&mut text, "node_down_after_ms", &self.profile.timing().node_down_after_ms.to_string());
        let node = |(id, machine): (u64, &Machine)| {
            format!("    {{ id = {id}, name = \"{}\", address = \"{}\" }},\n", machine.name, machine.address)
        };
        let nodes: String = self.machines().map(node).collect();
        let (before, rest) = text.split_once("nodes = [\n").unwrap_or((text.as_str(), ""));
        let after = rest.split_once("\n]\n").map_or(rest, |(_, after)| after);
        format!("{before}nodes = [\n{nodes}]\n{after}")
    }
}

/// Sets a key in a configuration's text, uncommenting it if necessary. Keeps a trailing comment.
fn set(text: &mut String, name: &str, value: &str) {
    let is_it = |line: &str| {
        let line = line.strip_prefix("# ").unwrap_or(line);
        line.strip_prefix(name).is_some_and(|rest| rest.starts_with(" = "))
    };
    let change = |line: &str| match line.split_once("  #") {
        Some((_, comment)) => format!("{:<31}  # {}\n", format!("{name} = {value}"), comment.trim_start()),
        None => format!("{name} = {value}\n"),
    };
    let lines = text.lines().map(|line| if is_it(line) { change(line) } else { format!("{line}\n") });
    *text = lines.collect();
}

pub(super) fn run(mut init: Init) -> anyhow::Result<()> {
    if init.from_ctdb {
        let nodes: Result<_, _> = from_ctdb::nodes()?.iter().map(|it| machine(it)).collect();
        (init.nodes, init.public_addresses) =
            (nodes.map_err(anyhow::Error::msg)?, from_ctdb::public_addresses()?);
        init.storage = Some(Storage::AllActive);
        ensure!(init.machines().count() > 2, "a quorum needs a third machine: add --voter NAME=ADDRESS");
    }
    if let Some((conf, mounts)) = read_smb_conf().zip(Mounts::read().ok()) {
        init.shares = recognise(&conf.shares, &mounts);
        init.local_shares = init.nodes.iter().any(Machine::is_here).then(|| LocalShares::find(&conf, mounts));
    }
    init.storage_kind = init.storage_kind.or(decisive(&init.shares).map(|share| share.kind));
    if !init.observe && !init.nodes.is_empty() && io::stdin().is_terminal() && io::stderr().is_terminal() {
        if init.storage.is_none() {
            init.storage = Some(ask("How do the file servers share their storage?")?);
        }
        if init.storage_kind.is_none() {
            init.storage_kind = Some(ask("What keeps a dead file server from writing to the storage?")?);
        }
    }
    ensure!(!(init.observe && init.has_clusterd()), "--observe needs --storage unchanged");
    let names: BTreeSet<_> = init.machines().map(|(_, machine)| &machine.name).collect();
    ensure!(names.len() == init.machines().count(), "two machines have the same name");
    let here = init.machines().find(|(_, machine)| machine.is_here()).map(|(id, _)| id);
    let machines_dir = init.dir.join(MACHINES_DIR);
    let dir_of = |id: u64, machine: &Machine| {
        if here == Some(id) { init.dir.clone() } else { machines_dir.join(&machine.name) }
    };

    // Everything is checked before the first file is written.
    for (id, _) in init.machines() {
        let config: Config =
            toml::from_str(&init.config(id)).context("the configuration would not be valid")?;
        let problems = config.problems();
        ensure!(problems.is_empty(), "the configuration would not be valid:\n{}", Problems(problems));
    }
    let in_dir = [CONFIG_FILE, TLS_DIR, KEY_FILE, PKI_DIR, MACHINES_DIR].map(|name| init.dir.join(name));
    if let Some(existing) = in_dir.iter().find(|path| path.exists()) {
        anyhow::bail!(
            "{} exists, so nothing was written. If no cluster uses it, move it away. \
             To add to a cluster, use `holdfast nodes add` or `holdfast pki issue`",
            existing.display()
        );
    }

    make_dir(&init.dir, 0o755)?;
    let authority = Authority::at(&init.dir.join(PKI_DIR));
    authority.init()?;
    let key: [u8; clusterd::Key::LEN] = rand::random();
    for (id, machine) in init.machines() {
        let dir = dir_of(id, machine);
        if here != Some(id) {
            make_dir(&machines_dir, 0o700)?;
            // `scp` copies this directory's mode to /etc/holdfast on the other machine.
            make_dir(&dir, 0o755)?;
        }
        issue(&authority, id, &dir)?;
        write(&dir.join(CONFIG_FILE), &init.config(id))?;
        if init.has_clusterd() && init.has_samba(id) {
            write_with_mode(&dir.join(KEY_FILE), &key, 0o600)?;
        }
    }
    print(&next_steps(&init, here)).map(drop)
}

/// Issues the certificate of a node into the directory for its configuration.
pub(super) fn issue(authority: &Authority, id: u64, dir: &Path) -> anyhow::Result<()> {
    let name = CertificateName { role: Role::Node, which: id.to_string() };
    let certificate = authority.issue(&name, SystemTime::now() + VALID_FOR)?;
    let tls = dir.join(TLS_DIR);
    fs::rename(&certificate, &tls).with_context(|| format!("cannot create {}", tls.display()))
}

pub(super) fn make_dir(path: &Path, mode: u32) -> anyhow::Result<()> {
    let made = DirBuilder::new().recursive(true).mode(mode).create(path);
    made.with_context(|| format!("cannot create {}", path.display()))
}

/// Creates a world-readable file: the group `holdfast` reads the configuration to find the operator socket.
pub(super) fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    write_with_mode(path, text.as_bytes(), 0o644)
}

pub(super) fn write_with_mode(path: &Path, content: &[u8], mode: u32) -> anyhow::Result<()> {
    let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    file.and_then(|mut file| file.write_all(content))
        .with_context(|| format!("cannot write {}", path.display()))
}

/// The final message: what was written, what the local Samba needs, and the next commands.
fn next_steps(init: &Init, here: Option<u64>) -> String {
    let dir = init.dir.display();
    let mut steps = Vec::new();
    let mut text = match init.machines().find(|(id, _)| here == Some(*id)) {
        Some((id, machine)) => {
            format!(
                "{dir} has the configuration and the certificate of this machine, {} (node {id}).\n",
                machine.name
            )
        }
        None => {
            format!("None of the addresses belongs to this machine, so {dir} has no configuration for it.\n")
        }
    };
    if let Some(local) = &init.local_shares {
        text += &local.message();
    } else if !init.nodes.is_empty() {
        text += "\nThe shares of the file servers are not known here. For each share on a local disk, such as [print$],\nrun `holdfast shares unprotect NAME` on each file server.\n";
    }
    if let Some(problems) = here.filter(|id| init.has_samba(*id)).and_then(|_| samba_problems(init)) {
        text += &format!("\nSamba on this machine:\n\n{problems}");
        steps.push(
            "Fix each PROBLEM above, and read the warnings. Then run `holdfast samba check` on each machine with Samba.".to_owned(),
        );
    }
    let copies: String = init
        .machines()
        .filter(|(id, _)| here != Some(*id))
        .map(|(_, machine)| {
            let (name, host) = (&machine.name, machine.host());
            format!("       scp -r {dir}/{MACHINES_DIR}/{name}/. root@{host}:/etc/holdfast/\n")
        })
        .collect();
    if !copies.is_empty() {
        steps.push(format!(
            "Install Holdfast on the other machines, and copy their files to them:\n\n{copies}       rm -r {dir}/{MACHINES_DIR}"
        ));
    }
    steps.extend(init.storage_kind.filter(|kind| kind.needs_fence()).map(|kind| {
        let guide = if kind == StorageKind::FenceAgent { "storage".to_owned() } else { kind.to_string() };
        format!("The kind of storage is {kind}. Prepare its fence: /usr/share/doc/holdfast/docs/operating/{guide}.md")
    }));
    steps.extend(start_steps(init));
    text += "\nNext:\n";
    for (number, step) in (1..).zip(steps) {
        text += &format!("\n{number}. {step}\n");
    }
    text + &format!("\nKeep a copy of {dir}/{PKI_DIR} in a safe place. It issues all further certificates.\n")
}

fn start_steps(init: &Init) -> Vec<String> {
    if init.from_ctdb {
        return vec![format!("CTDB still serves. Go on with step 4 of {}", from_ctdb::GUIDE)];
    }
    let mut steps = Vec::new();
    steps.extend(init.has_clusterd().then(|| clustering_step(init)));
    steps.push(
        "Start the sidecars on all machines. The first start needs all of them:\n\n       systemctl enable --now holdfast\n       holdfast status"
            .to_owned(),
    );
    steps.extend(init.has_clusterd().then(|| {
        "If Samba has users or is in a domain, import its databases on one file server:\n\n       holdfast databases import --replace /var/lib/samba /var/lib/samba/private".to_owned()
    }));
    steps.push(
        "Restart Samba on one machine after the other. On RHEL, Fedora and SUSE, the unit is smb:\n\n       systemctl restart smbd\n\n   If Pacemaker manages Samba, run `pcs resource restart smbd` once instead."
            .to_owned(),
    );
    steps.extend(init.observe.then(|| {
        "Let it observe for some days. Then follow what `holdfast status` says, and switch to protection:\n\n       holdfast settings set observe=false".to_owned()
    }));
    steps
}

fn clustering_step(init: &Init) -> String {
    let local =
        samba::config::DATABASES_OF_OPENS.iter().filter(|_| init.storage == Some(Storage::ActivePassive));
    format!(
        "Stop Samba on all file servers, and add these lines to [global] in smb.conf. NAME is the same on all.\n   To import a server's users, use its NetBIOS name, under which its SID is stored:\n\n       clustering = yes\n       ctdbd socket = /run/holdfast/ctdbd.socket\n       netbios name = NAME{}",
        local.map(|name| format!("\n       ctdb:{name} = no")).collect::<String>()
    )
}

/// The problems of the local Samba, if any.
fn samba_problems(init: &Init) -> Option<String> {
    let config = Config::load(&init.dir.join(CONFIG_FILE)).ok()?;
    let mut findings = Findings::default();
    findings.samba(&config.cluster, config.samba.as_ref()?, Path::new(SHIM));
    // Omit the finding about a running smbd: the printed steps restart smbd, which then loads the shim.
    findings.0.retain(|finding| {
        (init.from_ctdb || finding.verdict != Verdict::Ok)
            && ![RUNNING_SMBD, from_ctdb::STILL_SERVES].contains(&&*finding.what)
    });
    // The steps also set up `clusterd`.
    findings.0.retain(|finding| config.clusterd().is_err() || finding.what != "topology");
    (!findings.0.is_empty()).then(|| text(&findings.0))
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use cluster::config::TimingConfig;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        init: Init,
    }

    fn init(more: &[&str]) -> Init {
        let line =
            ["init", "--node", "a=192.0.2.1", "--node", "b=[2001:db8::2]:99", "--voter", "c=2001:db8::3"];
        Line::parse_from([&line[..], more].concat()).init
    }

    fn parsed(init: &Init, id: u64) -> Config {
        let text = init.config(id);
        let config: Config = toml::from_str(&text).unwrap_or_else(|error| panic!("{error}:\n{text}"));
        assert_eq!(config.problems(), Vec::<String>::new(), "{text}");
        config
    }

    #[test]
    fn each_machine_gets_a_valid_configuration_with_the_comments_of_the_sample() {
        let init = init(&["--cluster", "a \"b\"", "--storage-kind", "fence-agent"]);
        for id in 1..=3 {
            let config = parsed(&init, id);
            assert_eq!((config.node.id, &*config.cluster.name), (id, "a \"b\""));
            let addresses: Vec<_> = config.cluster.nodes.iter().map(|node| &*node.address).collect();
            assert_eq!(addresses, ["192.0.2.1:7400", "[2001:db8::2]:99", "[2001:db8::3]:7400"]);
            assert_eq!(config.samba.is_some(), id != 3);
            assert_eq!(config.storage.map(|it| it.kind), (id != 3).then_some(StorageKind::FenceAgent));
            assert_eq!(TimingConfig::from(config.cluster.timing), TimingConfig::default());
        }
        assert!(init.config(3).contains("# leader_lease_ms = 600 "), "{}", init.config(3));
        assert!(!init.config(3).contains("The local Samba"), "{}", init.config(3));
    }

    #[test]
    fn a_profile_sets_the_timeout() {
        for (name, profile) in [("fast", Profile::Fast), ("vm", Profile::Vm)] {
            let timing = parsed(&init(&["--profile", name]), 1).cluster.timing;
            assert_eq!(TimingConfig::from(timing), profile.timing());
        }
    }

    #[test]
    fn names_and_addresses_are_checked() {
        for wrong in ["a", "=192.0.2.1", "../a=192.0.2.1", "a=", "a=b c", "a=192.0.2.1:0"] {
            machine(wrong).expect_err(wrong);
        }
    }
}
