//! `holdfast join`: makes this machine a node of an existing cluster.

use std::fs;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use clap::Args;
use daemon::config::Config;
use daemon::setup::{founding, joining};
use proto::join::Token;

use super::activation::{Activation, Consent, Position};
use super::connect::ask;
use super::from_ctdb;
use super::machine::{self, Machine};
use super::output::print;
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

pub(super) fn run(Join { token, remote, machine, consent, preflight }: &Join) -> anyhow::Result<()> {
    let token: Token = token.parse()?;
    let path = &machine.config;
    if joining::is_member(path)? && !joining::is_unfinished(path) {
        let config = Config::load(path)?;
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
    check_data_formats(path)?;
    let name = machine.name()?;
    let address = machine.address(|| own_address(&token))?;
    if token.is_file_server {
        match ask(joining::preview(path, &token)) {
            Ok((preview, samba)) if *remote && (preview.is_all_active || samba.is_none()) => {
                bail!("--remote needs a cluster in which one Samba at a time serves a share");
            }
            // The storage of a remote node differs by design, so it is not compared.
            Ok((preview, Some(samba))) => preflight
                .run(&samba, Some(&preview).filter(|_| !remote), false)
                .context("nothing was changed, and the token is still valid")?,
            Ok((_, None)) => {}
            // An unfinished join may have used its token up. It has then been through the checks.
            Err(error) if joining::is_unfinished(path) => {
                print(&format!("Continuing the earlier join, without repeating its checks: {error:#}"))?;
            }
            Err(error) => return Err(error),
        }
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

/// Checks the data directories before this machine becomes a member. Without a configuration at `path`,
/// checks the default directories.
fn check_data_formats(path: &Path) -> anyhow::Result<()> {
    let text = if path.exists() { fs::read_to_string(path)? } else { founding::SAMPLE.to_owned() };
    toml::from_str::<Config>(&text)?.check_data_formats()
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
