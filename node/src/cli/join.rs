//! `holdfast join`: makes this machine a node of an existing cluster.

use std::fs;
use std::path::Path;

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use daemon::config::Config;
use daemon::setup::{founding, joining};
use proto::join::Token;

use super::activation::{Activation, Consent, Position};
use super::connect::ask;
use super::from_ctdb;
use super::machine::{self, Machine};
use super::output::{print, printable};
use super::preflight::Preflight;

#[derive(Debug, Args)]
pub(super) struct Join {
    /// The token printed by `holdfast init` or `holdfast token create`. Prefer the environment variable,
    /// because other users of this machine can see command-line arguments.
    #[arg(env = "HOLDFAST_TOKEN", hide_env_values = true)]
    token: String,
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

pub(super) fn run(join: &Join) -> anyhow::Result<()> {
    let Join { token, remote, machine, consent, .. } = join;
    let token: Token = token.parse()?;
    let path = &machine.config;
    if joining::is_member(path)? && !joining::is_unfinished(path) {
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
    own_configuration(path)?.check_data_formats()?;
    let name = machine.name()?;
    let address = machine.address(|| own_address(&token))?;
    match check(join, &token, &address) {
        Ok(checked) => checked.context("nothing was changed, and the token is still valid")?,
        // An unfinished join may have used its token up. It has then been through the checks.
        Err(error) if joining::is_unfinished(path) => {
            print(&format!("Continuing the earlier join, without repeating its checks: {error:#}"))?;
        }
        Err(error) => return Err(error),
    }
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
    let activation = Activation::plan(config, &joined.site, Position::Later, consent)?;
    activation.require_consent().context("Holdfast was not started")?;
    activation.run()?;
    joining::finish(path)
}

/// Compares this machine with the cluster, and has the cluster connect to its port. The outer error means
/// that the cluster has not answered, and the inner one is what the checks have found.
fn check(join: &Join, token: &Token, address: &str) -> anyhow::Result<anyhow::Result<()>> {
    let Join { remote, machine: Machine { config: path, .. }, preflight, .. } = join;
    // The sidecar of an unfinished join may listen already.
    let listener = match joining::is_member(path)? {
        true => None,
        false => machine::listen(address, own_configuration(path)?.node.listen)?,
    };
    let (preview, samba) = ask(joining::preview(path, token, listener.is_some().then_some(address)))?;
    if token.is_file_server && !remote {
        let config =
            if path.exists() { own_configuration(path)? } else { toml::from_str(&preview.configuration)? };
        if let Err(error) = preflight.check_fence(&config) {
            return Ok(Err(error));
        }
    }
    Ok(match (&preview.unreachable, samba) {
        (Some(why), _) if !preflight.ignore_problems => Err(anyhow!(
            "{} cannot connect to this machine at {address} ({}): open that port in the firewall, or give another --address",
            token.address,
            printable(why)
        )),
        (_, samba) if *remote && (preview.is_all_active || samba.is_none()) => {
            Err(anyhow!("--remote needs a cluster in which one Samba at a time serves a share"))
        }
        // The storage of a remote node differs by design, so it is not compared.
        (_, Some(samba)) => preflight.run(&samba, (!remote).then_some(&preview), false),
        (_, None) => Ok(()),
    })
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
