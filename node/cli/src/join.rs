//! `holdfast join`: makes this machine a node of an existing cluster.

use std::net::IpAddr;
use std::path::Path;
use std::{env, fs, io};

use anyhow::{Context, bail, ensure};
use clap::Args;
use daemon::config::Config;
use daemon::setup::snapshot::Snapshot;
use daemon::setup::{founding, joining};
use proto::join::Token;
use proto::pb::join::v1::{Preview, Site};
use samba::identity::Tools;
use smb_service::config::SambaConfig;

use super::activation::{Activation, Consent, OnFailure, Position, is_interactive};
use super::connect::ask;
use super::from_ctdb;
use super::machine::{self, Machine};
use super::output::{print, printable};
use super::preflight::{Preflight, mention_slow_disk};

/// The environment variable in which a script can pass the token.
const TOKEN_VARIABLE: &str = "HOLDFAST_TOKEN";

/// How many users an error names.
const NAMED_MAX: usize = 5;

#[derive(Debug, Args)]
pub(super) struct Join {
    /// The token printed by `holdfast init` or `holdfast token create`. Omit it, because other users of this
    /// machine can see arguments. The command then takes it from the variable HOLDFAST_TOKEN, or else reads
    /// it from standard input.
    token: Option<String>,
    /// Makes this file server a remote node. It has storage of its own, with delayed copies of the shares,
    /// and serves a share only after `holdfast shares move`.
    #[arg(long)]
    remote: bool,
    #[command(flatten)]
    machine: Machine,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    preflight: Preflight,
}

/// What the checks before a join have prepared.
struct Prepared {
    public: Vec<IpAddr>,
    /// The plan, and the site that it is for. `None` if the cluster has not described its site yet.
    planned: Option<(Site, Activation)>,
    /// The files before the join. `None` unless the join adds a node to the cluster.
    snapshot: Option<Snapshot>,
}

pub(super) fn run(join: &Join) -> anyhow::Result<()> {
    let Join { remote, machine, consent, .. } = join;
    let token: Token = join.token.clone().map_or_else(read_token, Ok)?.parse()?;
    let path = &machine.config;
    if join.token.is_some() {
        protect(path, &token)?;
    }
    if founding::is_member(path)? && !joining::is_unfinished(path) {
        let config = Config::load(path)?;
        let own = config.cluster.nodes.iter().find(|node| node.id == config.node.id);
        let own = own.map(|node| node.address.clone()).unwrap_or_default();
        ensure!(
            machine.address(|| Ok(String::new()))? == own || machine::is_here(&own),
            "this machine has the files of node {} at {own}, but not its address. If it is a clone, stop `holdfast` here, move /etc/holdfast and /var/lib/holdfast* away, and repeat the command",
            config.node.id
        );
        let has_fetched = ask(joining::fetch_missing_key(&config, &token))?;
        let done = if has_fetched {
            "It now has the key of the file servers."
        } else {
            "Nothing was changed. If the node was removed or is damaged, move its configuration and its data away, and repeat the command."
        };
        return print(&format!("This machine is node {} already. {done}", config.node.id)).map(drop);
    }
    ensure!(
        token.is_file_server || !remote,
        "--remote needs the token of a file server, and this is a voter's"
    );
    let name = machine.name()?;
    let address = machine.address(|| own_address(&token))?;
    let prepared = match preview(path, &token, &address) {
        Ok(preview) => prepare(join, &token, &address, &preview)
            .context("nothing was changed, and the token is still valid")?,
        // An unfinished join may have used its token up. It has then been through the checks.
        Err(error) if joining::is_unfinished(path) => {
            print(&format!("Continuing the earlier join, without repeating its checks: {error:#}"))?;
            Prepared { public: Vec::new(), planned: None, snapshot: None }
        }
        Err(error) => return Err(error),
    };
    let joined = ask(joining::join(path, &token, name.clone(), address.clone(), *remote))?;
    let config = &joined.config;
    print(&format!(
        "{name} ({address}) is node {} of the cluster {:?}, as a {}.",
        config.node.id,
        config.cluster.name,
        config.role()
    ))?;
    if joined.has_other_configuration {
        print(&format!("{} was kept. It differs from that of {}.", path.display(), token.address))?;
    }
    let activation = match prepared.planned {
        Some((site, activation)) if site == joined.site => activation,
        _ => plan(config, &joined.site, &prepared.public, consent).context("Holdfast was not started")?,
    };
    // During a move from CTDB, the cluster has kept this node's id for it.
    let snapshot = prepared.snapshot.filter(|_| !activation.ctdb_serves);
    activation.run(config, &snapshot.map_or(OnFailure::Stay, OnFailure::Leave))?;
    joining::finish(path)
}

fn read_token() -> anyhow::Result<String> {
    if let Ok(token) = env::var(TOKEN_VARIABLE) {
        return Ok(token);
    }
    if is_interactive() {
        eprint!("Token: ");
    }
    let mut lines = io::stdin().lines();
    let line = lines.find(|line| !line.as_ref().is_ok_and(|line| line.trim().is_empty()));
    line.transpose()?.with_context(|| format!("give the token on standard input, or in {TOKEN_VARIABLE}"))
}

/// Reserves a token that other users may have seen as an argument. This comes before all checks, so that no
/// failure leaves the token to them.
fn protect(path: &Path, token: &Token) -> anyhow::Result<()> {
    const SEEN: &str = "other users of this machine can see a token that is given as an argument";
    const ADVICE: &str = "revoke it with `holdfast token revoke` if it stays valid";
    // A join that has begun or is complete may have used the token up, and can go on all the same.
    if joining::is_unfinished(path) || founding::is_member(path)? {
        if joining::is_unfinished(path) {
            _ = ask(joining::reserve(path, token));
        }
        eprintln!("warning: {SEEN}: {ADVICE}");
    } else {
        ask(joining::reserve(path, token)).inspect_err(|_| eprintln!("warning: {SEEN}: {ADVICE}"))?;
        eprintln!("warning: {SEEN}, so one use of it is now reserved for this machine");
    }
    Ok(())
}

/// Asks the cluster for its preview, and has it connect to this machine's port.
fn preview(path: &Path, token: &Token, address: &str) -> anyhow::Result<Preview> {
    // The sidecar of an unfinished join may listen already.
    let listener = match founding::is_member(path)? {
        true => None,
        false => machine::listen(address, own_configuration(path)?.node.listen)?,
    };
    ask(joining::preview(path, token, listener.is_some().then_some(address)))
}

/// Compares this machine with the cluster, and plans its activation. Nothing is changed.
fn prepare(join: &Join, token: &Token, address: &str, preview: &Preview) -> anyhow::Result<Prepared> {
    let Join { remote, machine: Machine { config: path, .. }, consent, preflight, .. } = join;
    let config = joining::future_config(path, token, preview)?;
    if let Some(why) = &preview.unreachable
        && !preflight.ignore_problems
    {
        bail!(
            "{} cannot connect to this machine at {address} ({}): open that port in the firewall, or give another --address",
            token.address,
            printable(why)
        );
    }
    ensure!(
        !remote || (!preview.is_all_active && config.samba.is_some()),
        "--remote needs a cluster in which one Samba at a time serves a share"
    );
    if token.is_file_server && !remote {
        preflight.check_fence(&config)?;
        if let Some(storage) = config.storage.as_ref().filter(|_| !preflight.ignore_problems) {
            ask(storage::volume::check_standby(storage))?;
        }
    }
    mention_slow_disk(&config)?;
    if let Some(samba) = &config.samba {
        // The storage of a remote node differs by design, so it is not compared.
        preflight.run(samba, (!remote).then_some(preview), false)?;
        if !preflight.ignore_problems {
            require_no_user_is_lost(samba, preview)?;
        }
    }
    // A remote node holds no public address.
    let public = if *remote { &[] } else { &preview.public_addresses[..] };
    let public = public.iter().map(|address| address.parse()).collect::<Result<Vec<_>, _>>()?;
    let planned = match &preview.site {
        Some(site) => Some((site.clone(), plan(&config, site, &public, consent)?)),
        None => None,
    };
    let is_new = !preview.replaces && !founding::is_member(path)?;
    Ok(Prepared { public, planned, snapshot: is_new.then(|| Snapshot::take(&config)).transpose()? })
}

fn plan(config: &Config, site: &Site, public: &[IpAddr], consent: &Consent) -> anyhow::Result<Activation> {
    let activation = Activation::plan(config, site, public, Position::Later, consent)?;
    activation.require_consent().map(|()| activation)
}

/// With `clusterd`, this server gets the users of the cluster in the place of its own.
fn require_no_user_is_lost(samba: &SambaConfig, preview: &Preview) -> anyhow::Result<()> {
    let conf = samba::config::SambaConfig::read_quickly(&samba.testparm, &samba.smb_conf);
    let has_users =
        conf.is_ok_and(|conf| conf.clustering.is_none() && conf.passdb.file().is_some_and(Path::exists));
    let (Some(of_cluster), true) = (&preview.users, has_users) else { return Ok(()) };
    let own = Tools::beside(&samba.testparm, &samba.smb_conf).users().context("cannot list Samba's users")?;
    let is_lost = |name: &String| !of_cluster.names.iter().any(|other| other.eq_ignore_ascii_case(name));
    let lost = Vec::from_iter(own.into_keys().filter(is_lost));
    ensure!(
        lost.is_empty(),
        "the cluster lacks {} of this server's users, who could no longer log on ({}): add them with `smbpasswd -a` on a file server of the cluster, or give --ignore-problems",
        lost.len(),
        printable(&lost[..lost.len().min(NAMED_MAX)].join(", "))
    );
    Ok(())
}

/// The configuration at `path`, or else the default one.
fn own_configuration(path: &Path) -> anyhow::Result<Config> {
    let text = if path.exists() { fs::read_to_string(path)? } else { founding::SAMPLE.to_owned() };
    Ok(toml::from_str(&text)?)
}

/// Chooses the address at which other nodes reach this node. If the address in `token` belongs to a node of
/// the CTDB cluster, this function uses this machine's address from CTDB's node list. Otherwise it uses the
/// local address from which this machine reaches the cluster.
fn own_address(token: &Token) -> anyhow::Result<String> {
    let of_ctdb =
        from_ctdb::nodes().ok().filter(|nodes| nodes.iter().any(|node| node.address == token.address));
    match of_ctdb.into_iter().flatten().find(|node| machine::is_here(&node.address)) {
        Some(node) => Ok(node.address),
        None => joining::own_address(token).map(machine::at_default_port),
    }
}
