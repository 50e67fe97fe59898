//! `holdfast dfs`: shows the servers to which this machine's DFS links refer clients, and explains why.
//!
//! The links are read from local files. The command asks the local sidecar which nodes are up, and which
//! nodes serve the shares.

use std::net::IpAddr;

use anyhow::bail;
use clap::Subcommand;
use daemon::config::Config;
use proto::pb::ops::v1::StatusResponse;
use serde_json::{Value, json};
use statedb::{ShareName, Site};
use steering::dfs::order::{self, Services, Target};
use steering::dfs::{Link, Namespace};

use super::findings::NeedsAttention;
use super::output::{Rows, printable};
use super::query::Query;
use super::status;

#[derive(Debug, Subcommand)]
pub(super) enum Dfs {
    /// Lists this machine's DFS links. Targets appear in the order in which clients try them.
    Show(Query),
    /// Shows which site a client belongs to, and explains the referrals that this machine gives it.
    Explain {
        #[command(flatten)]
        query: Query,
        /// The address of the client.
        client: IpAddr,
    },
}

pub(super) fn run(dfs: &Dfs) -> anyhow::Result<()> {
    match dfs {
        Dfs::Show(query) => show(query),
        Dfs::Explain { query, client } => explain(query, *client),
    }
}

fn show(query: &Query) -> anyhow::Result<()> {
    let (namespace, services) = namespace(query)?;
    let links = namespace.links(&services);
    query.print(links.iter().map(link_json), &table(&links))?;
    if links.iter().all(is_written) { Ok(()) } else { Err(NeedsAttention::as_printed().into()) }
}

/// Reads this machine's DFS namespace, and the state of the SMB services. That state determines the order of
/// each link's targets.
fn namespace(query: &Query) -> anyhow::Result<(Namespace, Services)> {
    let file = &query.target.config;
    let config = Config::load(file)?;
    let source = config.samba.as_ref().and_then(|samba| samba.dfs_source(config.node.id));
    let namespace = match source.map(Namespace::read) {
        Some(Ok(namespace)) => namespace,
        Some(Err(problems)) => bail!("{}", problems.join("; ")),
        None => bail!("{} has no [samba.dfs], so this machine has no links", file.display()),
    };
    Ok((namespace, services(&status::fetch(query)?)))
}

fn services(status: &StatusResponse) -> Services {
    let up = status.nodes.iter().filter(|node| node.up && node.drain.is_none()).map(|node| node.node_id);
    let serving =
        status.shares.iter().filter_map(|share| Some((ShareName::new(&share.share), share.owner?.node_id)));
    let sites =
        status.shares.iter().filter_map(|it| Some((ShareName::new(&it.share), it.placement.as_ref()?.site)));
    Services {
        up: up.collect(),
        serving: serving.collect(),
        remote: status.nodes.iter().filter(|node| node.is_remote).map(|node| node.node_id).collect(),
        at_remote: sites.filter(|(_, site)| *site != Site::MAIN.0).collect(),
    }
}

/// Whether the link on disk is up to date.
fn is_written(link: &Link<'_>) -> bool {
    link.written.as_ref().is_ok_and(|written| written.as_ref() == Some(&link.text()))
}

/// The UNC path of a link target.
fn unc(target: &Target<'_>) -> String {
    format!(r"\\{target}")
}

fn link_json(link: &Link<'_>) -> Value {
    let target = |target: &Target<'_>| {
        json!({
            "target": unc(target),
            "node_id": target.server.node,
            "up": target.is_up,
            "reason": target.reason(),
        })
    };
    json!({
        "link": link.config.name,
        "path": link.path.display().to_string(),
        "written": is_written(link),
        "targets": link.targets.iter().map(target).collect::<Vec<_>>(),
    })
}

fn table(links: &[Link<'_>]) -> String {
    let rows = links.iter().flat_map(|link| {
        link.targets.iter().map(|target| [printable(&link.config.name), unc(target), target.reason()])
    });
    let outdated = links.iter().filter(|link| !is_written(link)).map(|link| {
        format!(
            "\n{} does not have these targets yet; `holdfast status` says if the sidecar cannot write it\n",
            link.path.display()
        )
    });
    Rows::whole(["LINK", "TARGET", "WHY"]).page(rows) + &outdated.collect::<String>()
}

fn explain(query: &Query, client: IpAddr) -> anyhow::Result<()> {
    let (namespace, services) = namespace(query)?;
    let links = namespace.links(&services);
    let dfs = &namespace.config;
    let own = &*namespace.site;
    let site = dfs.site_of_client(client);
    let nearest: Vec<_> = site.iter().flat_map(|(site, _)| order::nearest(dfs, site, &services)).collect();
    let hosts: Vec<_> = nearest.iter().map(|server| &*server.host).collect();
    let document = json!({
        "client_address": client,
        "site": site.map(|(site, _)| site),
        "subnet": site.map(|(_, subnet)| subnet.to_string()),
        "server_site": Some(own).filter(|own| !own.is_empty()),
        "nearest_servers": hosts,
        "links": links.iter().map(link_json).collect::<Vec<_>>(),
    });
    let place = match site {
        Some((site, subnet)) if site == own => {
            format!("{client} is in site {site} ({subnet}), like this server.")
        }
        Some((site, subnet)) => format!(
            "{client} is in site {site} ({subnet}), and this server is in site {own}. A client gets the links of the server that it asks. The nearest: {}.",
            hosts.join(", ")
        ),
        None if dfs.sites.is_empty() => "There are no sites, so all clients get the same links.".to_owned(),
        None => format!("{client} is in no site: no subnet in [samba.dfs] contains it."),
    };
    let text = format!(
        "{place}\n\nIf it asks this server, it tries these targets in their order, and remembers them for ten minutes:\n\n{}",
        table(&links)
    );
    query.print([document], &text)
}
