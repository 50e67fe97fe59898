//! `holdfast init`: makes this file server the first node of a new cluster.

use std::net::IpAddr;

use anyhow::{Context, bail, ensure};
use clap::{Args, ValueEnum};
use cluster::config::{Peer, Profile};
use daemon::config::Config;
use daemon::node_file::{Initial, NodeFile, Role};
use daemon::setup::founding::{self, Founding, SAMPLE, Template, Topology};
use daemon::setup::invitation::invite;
use daemon::setup::snapshot::Snapshot;
use pki::tokens::{self, Terms};
use proto::pb::join::v1::Site;
use steering::public_addresses::interface::Interface;
use steering::public_addresses::{PublicAddressConfig, check_is_unused};
use storage::config::{StorageKind, decisive, recognise, section, volumes_line};
use storage::volume::volumes_under;
use support::mounts::Mounts;

use super::activation::{Activation, Consent, OnFailure, Position, is_interactive};
use super::connect::ask;
use super::from_ctdb;
use super::local_shares::LocalShares;
use super::machine::{self, Machine};
use super::output::print;
use super::preflight::{Preflight, mention_slow_disk};
use super::token::instruction;

/// Printed after the help of this command.
pub(super) const EXAMPLE: &str = "\
Example:
  holdfast init --topology all-active --public-address 192.0.2.10 --write-smb-conf --restart-samba";

#[derive(Debug, Args)]
pub(super) struct Init {
    /// How the file servers work together. If you omit this option, the command proposes the topology that
    /// fits the storage. Without a terminal, it takes that one.
    #[arg(long, value_enum)]
    topology: Option<Topology>,
    /// The kind of storage that holds the shares. This determines how a dead node is fenced. By default, the
    /// command detects the kind. If detection fails and the command runs in a terminal, it asks you.
    #[arg(long, value_enum, value_name = "KIND")]
    storage: Option<StorageKind>,
    /// An address that clients connect to, and that Holdfast moves between the file servers. Repeat the
    /// option for several addresses.
    #[arg(long = "public-address", value_name = "ADDRESS[/PREFIX]")]
    public_addresses: Vec<PublicAddressConfig>,
    /// Prepares a migration from a running CTDB cluster. Reads CTDB's nodes and public addresses, and checks
    /// this node.
    #[arg(long, conflicts_with_all = ["topology", "address", "public_addresses", "restart_samba"])]
    from_ctdb: bool,
    /// The timing profile, which sets how long a node may be unresponsive before its clients fail over.
    #[arg(long, value_enum)]
    profile: Option<Profile>,
    /// The name of the cluster. Defaults to `files`.
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    #[command(flatten)]
    machine: Machine,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    preflight: Preflight,
}

pub(super) fn run(mut init: Init) -> anyhow::Result<()> {
    let is_correction = init.is_correction()?;
    let mut initial = match founding::never_started(&init.machine.config)? {
        Some(earlier) if init.machine.config.exists() => init.repeat(earlier)?,
        None if founding::is_member(&init.machine.config)? => return run_on_node(&init, is_correction),
        _ => Initial::default(),
    };
    let mut expected_nodes = Vec::new();
    let name = init.machine.name()?;
    let own = if init.from_ctdb {
        init.topology = Some(Topology::AllActive);
        init.public_addresses = from_ctdb::public_addresses()?;
        expected_nodes = from_ctdb::nodes()?;
        let here = expected_nodes.iter().position(|node| machine::is_here(&node.address));
        Peer { name, ..expected_nodes.remove(here.context("none of CTDB's nodes is this machine")?) }
    } else {
        Peer { id: 1, name, address: init.machine.address(machine::only_address)? }
    };
    let template = if init.machine.config.exists() { Template::default() } else { init.examine()? };
    let timeout = init.profile.map(|profile| profile.timing().node_down_after_ms);
    initial.node_down_after_ms = timeout.or(initial.node_down_after_ms);
    initial.expected_nodes = expected_nodes;
    initial.is_active_passive = init.topology == Some(Topology::ActivePassive);
    if !init.public_addresses.is_empty() {
        initial.public_addresses.clone_from(&init.public_addresses);
    }
    let founding = Founding::plan(&init.machine.config, &template, own.clone(), initial)?;
    let config = &founding.config;
    init.require_to_fit(config, init.storage.filter(|_| !is_correction))?;
    machine::listen(&own.address, config.node.listen).context("nothing was written")?;
    if let Some(samba) = &config.samba {
        init.preflight
            .run(samba, None, init.topology == Some(Topology::AllActive))
            .context("nothing was written")?;
    }
    init.preflight.check_fence(config).context("nothing was written")?;
    mention_slow_disk(config)?;
    if !init.from_ctdb {
        check_public_addresses(config)?;
    }
    let site = Site {
        shares_opens: init.topology != Some(Topology::ActivePassive),
        ctdb_serves: init.from_ctdb,
        ..Site::default()
    };
    let activation =
        Activation::plan(config, &site, &public_addresses(config), Position::First, &init.consent)
            .context("nothing was written")?;
    ensure!(
        init.from_ctdb || !activation.ctdb_serves,
        "this Samba uses CTDB, so nothing was written: give --from-ctdb, or --topology beside-ctdb. If CTDB is gone, remove `clustering` from smb.conf"
    );
    activation.require_consent().context("nothing was written")?;

    let snapshot = Snapshot::take(config).context("nothing was written")?.with_marks(activation.roots());
    if let Err(error) = founding::begin(&config.path, &site).and_then(|()| founding.write()) {
        return Err(activation.abandon(config, snapshot, error));
    }
    if is_correction {
        correct_storage(&init)?;
    }
    let Peer { id, name, address } = own;
    print(&format!("{name} ({address}) is node {id} of the new cluster {:?}.", config.cluster.name))?;
    activate(config, &site, &activation, &OnFailure::Forget(snapshot))
}

/// What `init` can still do once the cluster has been formed.
fn run_on_node(init: &Init, is_correction: bool) -> anyhow::Result<()> {
    let corrected = is_correction.then(|| correct_storage(init)).transpose()?;
    match (founding::unfinished(&init.machine.config)?, corrected) {
        (Some(site), _) => resume(init, &site),
        (None, Some(config)) => print(&invitation(&config, 1)?).map(drop),
        (None, None) => founding::require_no_node(&init.machine.config),
    }
}

/// Gives a node that is still alone another kind of storage. The machines that join later inherit it.
fn correct_storage(init: &Init) -> anyhow::Result<Config> {
    let config = Config::load(&init.machine.config)?;
    let (kind, samba) = init.storage.zip(config.samba.as_ref()).context("only a file server has storage")?;
    let conf = samba::config::SambaConfig::read(&samba.testparm, &samba.smb_conf)?;
    let shares =
        recognise(&conf.shares, &Default::default(), &Mounts::read().context("cannot read the mounts")?);
    founding::replace_storage(&config.path, &section(kind, &shares))?;
    let file = config.path.display();
    print(&format!(
        "{file} now has the storage {kind}. If the sidecar runs, restart it:\n\n    systemctl try-restart holdfast"
    ))?;
    Ok(config)
}

fn resume(init: &Init, site: &Site) -> anyhow::Result<()> {
    let config = Config::load(&init.machine.config)?;
    init.require_to_fit(&config, init.storage)?;
    print("An earlier `holdfast init` has not finished. This one goes on with the settings of that one.")?;
    let activation =
        Activation::plan(&config, site, &public_addresses(&config), Position::First, &init.consent)?;
    activation.require_consent()?;
    activate(&config, site, &activation, &OnFailure::Stay)
}

fn activate(
    config: &Config,
    site: &Site,
    activation: &Activation,
    on_failure: &OnFailure,
) -> anyhow::Result<()> {
    let expected = if site.ctdb_serves { from_ctdb::nodes()?.len().saturating_sub(1) } else { 0 };
    activation.run(config, on_failure)?;
    print(&invitation(config, u32::try_from(expected)?.max(1))?)?;
    founding::finish(&config.path)
}

impl Init {
    /// Whether an earlier `init` has made a cluster of one node, and only `--storage` differs now.
    fn is_correction(&self) -> anyhow::Result<bool> {
        let path = &self.machine.config;
        if self.storage.is_none() || !path.exists() || !founding::is_member(path)? {
            return Ok(false);
        }
        let config = Config::load(path)?;
        if config.cluster.nodes.len() > 1 || self.storage == config.storage.as_ref().map(|it| it.kind) {
            return Ok(false);
        }
        self.require_to_fit(&config, None).map(|()| true)
    }

    /// Lets each omitted option keep the value of an earlier `init`, and returns the settings of that one.
    fn repeat(&mut self, earlier: NodeFile) -> anyhow::Result<Initial> {
        earlier.nodes.iter().for_each(|own| self.machine.default_to(own));
        let initial = earlier.initial.unwrap_or_default();
        if Config::load(&self.machine.config)?.clusterd().is_ok() {
            let topology =
                if initial.is_active_passive { Topology::ActivePassive } else { Topology::AllActive };
            ensure!(
                *self.topology.get_or_insert(topology) == topology,
                "the topology is {}, so nothing was written. For another one, remove {} and Holdfast's lines in smb.conf",
                name_of(&topology),
                self.machine.config.display()
            );
        }
        Ok(initial)
    }

    /// Detects the storage and the local shares, prompts for the remaining choices, and prints the result.
    fn examine(&mut self) -> anyhow::Result<Template> {
        let mut template = Template { name: self.cluster.clone(), ..Template::default() };
        if self.topology == Some(Topology::Grpc) {
            return Ok(Template { topology: Topology::Grpc, ..template });
        }
        let samba = toml::from_str::<Config>(SAMPLE)?.samba.context("the sample has no [samba]")?;
        let conf = samba::config::SambaConfig::read(&samba.testparm, &samba.smb_conf)
            .context("cannot read smb.conf; run this command on a file server whose Samba works")?;
        let mounts = Mounts::read().context("cannot read the mounts")?;
        let shares = recognise(&conf.shares, &Default::default(), &mounts);
        let local = LocalShares::find(&conf, mounts.clone());
        let mut protected = conf.shares.clone();
        protected.retain(|share| !local.certain.iter().any(|name| name == share.name.as_str()));
        let volumes = ask(volumes_under(&protected, &mounts, self.storage)).context("nothing was written")?;
        self.storage = self.storage.or(volumes.as_ref().map(|(kind, _)| *kind));
        let volumes = volumes.map(|(_, volumes)| volumes).unwrap_or_default();
        let local = local.without(&conf, &volumes);
        if let Some(point) = local.unmounted.as_ref().filter(|_| !self.preflight.ignore_problems) {
            bail!(
                "{} is in /etc/fstab and has a share, but is not mounted, so nothing was written. Mount it, or give --ignore-problems",
                point.display()
            );
        }
        self.storage = self.storage.or(decisive(&shares).map(|share| share.kind));
        if self.storage.is_none() && is_interactive() {
            self.storage = Some(choose("What keeps a dead file server from writing to the storage?", None)?);
            // A shared disk has yet to be examined.
            if self.storage == Some(StorageKind::SharedDisk) {
                return self.examine();
            }
        }
        let found = match self.storage {
            Some(kind) if !volumes.is_empty() => {
                let points = Vec::from_iter(volumes.iter().map(|volume| &*volume.mount)).join(", ");
                format!("The storage is {kind}. Holdfast mounts {points} on one file server at a time")
            }
            Some(kind) if kind.needs_fence() => {
                format!("The storage is {kind}. Each file server needs its fence")
            }
            Some(kind) => format!("The storage is {kind}, which fences by itself"),
            None if self.preflight.ignore_problems => "The storage is NOT FENCED".to_owned(),
            None => bail!(
                "the storage is not recognised, so nothing was written. Give --storage shared-disk, --storage fence-agent, or --storage self-fencing if the storage or a cluster manager fences a dead node"
            ),
        };
        let fitting = match self.storage {
            _ if conf.clustering.is_some() => Topology::BesideCtdb,
            Some(StorageKind::Cephfs | StorageKind::Glusterfs) => Topology::AllActive,
            _ => Topology::ActivePassive,
        };
        template.topology = match self.topology {
            Some(given) => given,
            None if is_interactive() => choose("How do the file servers work together?", Some(fitting))?,
            None => fitting,
        };
        self.topology = Some(template.topology);
        print(&format!("The topology is {}.", name_of(&template.topology)))?;
        print(&format!("{found}:\n/usr/share/doc/holdfast/docs/operating/storage.md\n{}", local.message()))?;
        template.storage = self.storage.map(|kind| section(kind, &shares)).unwrap_or_default();
        if !volumes.is_empty() {
            ensure!(
                matches!(template.topology, Topology::ActivePassive | Topology::Separate)
                    && !self.public_addresses.is_empty(),
                "a volume that Holdfast moves needs --public-address, and the topology active-passive or separate, so nothing was written"
            );
            template.storage.push(volumes_line(&volumes)?);
        }
        template.unprotected_shares = local.certain;
        Ok(template)
    }

    /// Fails if `--topology`, `--cluster` or the `wanted` storage contradicts the configuration, because the
    /// option would otherwise be silently ignored.
    fn require_to_fit(&self, config: &Config, wanted: Option<StorageKind>) -> anyhow::Result<()> {
        let is_configured = |topology: Topology| {
            topology.has_clusterd() == config.clusterd().is_ok()
                && (topology == Topology::Grpc) == config.samba.is_none()
        };
        let storage = config.storage.as_ref().map(|storage| storage.kind);
        for (what, fits) in [
            ("topology", self.topology.is_none_or(is_configured)),
            ("storage", wanted.is_none() || wanted == storage),
            ("cluster", self.cluster.as_ref().is_none_or(|name| *name == config.cluster.name)),
        ] {
            let file = config.path.display();
            ensure!(
                fits,
                "the {what} in {file} is not that of the options: change the file, or omit the option"
            );
        }
        Ok(())
    }
}

fn public_addresses(config: &Config) -> Vec<IpAddr> {
    super::addresses::with_saved_list(config).public_addresses.iter().map(|entry| entry.address).collect()
}

/// Checks that each initial public address has an interface and is unused, as `holdfast addresses add` does.
fn check_public_addresses(config: &Config) -> anyhow::Result<()> {
    let entries = &config.cluster.public_addresses;
    for entry in entries {
        let interface = Interface::of(entry, entries).with_context(|| {
            format!("cannot use {}; add it later with `holdfast addresses add`", entry.address)
        })?;
        ask(check_is_unused(entry.address, interface))?;
    }
    Ok(())
}

/// Creates the first join tokens, and returns instructions for using them.
fn invitation(config: &Config, file_servers: u32) -> anyhow::Result<String> {
    let join = |role, uses| {
        let (token, _) = invite(config, Terms { role, uses, replaces: None }, tokens::VALID_FOR)?;
        anyhow::Ok(instruction(&token))
    };
    Ok(format!(
        "\nA failover needs three nodes. On {} file server, {}\n\nOn a machine that only votes, {}\n\nKeep the tokens secret. They expire in a day. `holdfast token create` makes one for another machine.\nAfter the last one has joined, run `holdfast backup` on a file server.\n",
        if file_servers == 1 { "the second" } else { "each other" },
        join(Role::FileServer, file_servers)?,
        join(Role::Voter, 1)?,
    ))
}

fn name_of(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

/// Prompts the user to choose a value. An empty answer takes the one that is `proposed`.
fn choose<T: ValueEnum>(question: &str, proposed: Option<T>) -> anyhow::Result<T> {
    eprintln!("{question}\n");
    for (number, value) in (1..).zip(T::value_variants().iter().filter_map(T::to_possible_value)) {
        eprintln!("  {number}  {:<14}  {}", value.get_name(), value.get_help().cloned().unwrap_or_default());
    }
    let answer = super::prompt::ask(&match &proposed {
        Some(value) => format!("\nNumber, or Enter for {}, which fits this site: ", name_of(value)),
        None => "\nNumber: ".to_owned(),
    })?;
    let number = answer.parse::<usize>().ok();
    let chosen = number.and_then(|number| T::value_variants().get(number.checked_sub(1)?));
    chosen
        .cloned()
        .or(proposed.filter(|_| answer.is_empty()))
        .context("that is none of the numbers, so nothing was written")
}
