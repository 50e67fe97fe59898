//! `[samba.dfs]`: the links of a DFS namespace on this node, and their target nodes.

use std::collections::BTreeSet;
use std::net::IpAddr;

use cluster::config::Peer;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use support::config::is_host;

/// The configuration of a DFS namespace. Each node that serves the namespace maintains its own copy of the
/// links.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct DfsConfig {
    /// The share whose directory contains the links. It needs `msdfs root = yes`, and Holdfast does not
    /// protect it.
    pub share: String,
    /// The target nodes.
    pub servers: Vec<DfsServer>,
    /// The links.
    pub links: Vec<DfsLink>,
    /// Whether a link switches back to a preferred node once no client is using the share.
    #[serde(default = "yes")]
    pub failback: bool,
    /// The sites in which servers and clients are located. If there are none, all servers count as equally
    /// near.
    #[serde(default)]
    pub sites: Vec<Site>,
    /// The connections between sites, with their costs.
    #[serde(default)]
    pub site_links: Vec<SiteLink>,
    /// If true, servers outside this node's site are not used as targets, unless their priority is `first` or
    /// `last`.
    #[serde(default)]
    pub exclude_other_sites: bool,
}

/// A target node.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct DfsServer {
    /// The node's id in the cluster.
    pub node: u64,
    /// The host name or IPv4 address at which clients reach the node's Samba.
    pub host: String,
    /// The node's site, or an empty string if no sites are configured.
    #[serde(default)]
    pub site: String,
    /// The node's priority among the targets, which overrides the site cost.
    #[serde(default)]
    pub priority: Priority,
}

/// The priority of a server among the targets of each link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Priority {
    /// First among all targets.
    First,
    /// The server is ranked by the cost of reaching its site.
    #[default]
    Normal,
    /// Last among all targets.
    Last,
}

/// A link of the namespace.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct DfsLink {
    /// The link's path, relative to the DFS root directory.
    pub name: String,
    /// The target share. Defaults to the last component of the name.
    pub share: Option<String>,
    /// The nodes that have this share. By default all servers.
    #[serde(default)]
    pub nodes: Vec<u64>,
}

/// A well-connected part of the network, as in Active Directory.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Site {
    /// The name of the site.
    pub name: String,
    /// The subnets that contain the site's clients.
    #[serde(default)]
    pub subnets: Vec<IpNet>,
}

/// A connection between sites, as in Active Directory.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct SiteLink {
    /// The names of two or more sites that reach each other at this cost.
    pub sites: BTreeSet<String>,
    /// The cost of using this connection. Targets with a lower total cost are preferred.
    #[serde(default = "default_cost")]
    pub cost: u32,
}

fn yes() -> bool {
    true
}

/// Returns the cost that Active Directory gives a site link by default.
fn default_cost() -> u32 {
    100
}

impl DfsServer {
    /// A share of this server as a link target: `host\share`.
    pub fn target(&self, share: &str) -> String {
        format!(r"{}\{share}", self.host)
    }
}

impl DfsLink {
    /// Whether a server has the link's share, or a copy of it.
    pub fn leads_to(&self, server: &DfsServer) -> bool {
        self.nodes.is_empty() || self.nodes.contains(&server.node)
    }

    /// The target share.
    pub fn share(&self) -> &str {
        let last = self.name.rsplit('/').next().unwrap_or_default();
        self.share.as_deref().unwrap_or(last)
    }
}

impl DfsConfig {
    /// The site of a node. Empty if there are no sites.
    pub(crate) fn site_of_node(&self, node: u64) -> &str {
        self.servers.iter().find(|server| server.node == node).map_or("", |server| &server.site)
    }

    /// The site of a client, by longest prefix match.
    pub fn site_of_client(&self, address: IpAddr) -> Option<(&str, IpNet)> {
        let networks =
            self.sites.iter().flat_map(|site| site.subnets.iter().map(move |subnet| (&*site.name, *subnet)));
        networks.filter(|(_, subnet)| subnet.contains(&address)).max_by_key(|(_, subnet)| subnet.prefix_len())
    }

    /// Returns the servers that may be targets of `link`. `site` is the site of the node that hands out the
    /// referral.
    pub fn servers_of<'a>(&'a self, link: &'a DfsLink, site: &'a str) -> impl Iterator<Item = &'a DfsServer> {
        let is_excluded = move |server: &DfsServer| {
            self.exclude_other_sites && server.priority == Priority::Normal && server.site != site
        };
        self.servers.iter().filter(move |server| link.leads_to(server) && !is_excluded(server))
    }

    /// Returns a message for each invalid value. `members` are the nodes of the cluster, and `own` is this
    /// node's id.
    pub fn problems(&self, members: &[Peer], own: u64) -> Vec<String> {
        let mut problems = Vec::new();
        let mut require = |holds: bool, what: String| {
            if !holds {
                problems.push(format!("[samba.dfs] {what}"));
            }
        };
        require(!self.share.is_empty(), "share: must not be empty".to_owned());

        let sites: BTreeSet<_> = self.sites.iter().map(|site| &*site.name).collect();
        let mut nodes = BTreeSet::new();
        for DfsServer { node, host, site, .. } in &self.servers {
            require(
                members.iter().any(|member| member.id == *node),
                format!("servers: the cluster has no node {node}"),
            );
            require(nodes.insert(*node), format!("servers: node {node} is given twice"));
            require(is_host(host), format!("servers: {host:?} is not the name of a host"));
            match &**site {
                "" => require(sites.is_empty(), format!("servers: node {node} has no site")),
                site => require(sites.contains(site), format!("servers: there is no site {site:?}")),
            }
        }
        require(
            sites.is_empty() || nodes.contains(&own),
            format!("servers: node {own} is missing; the order of the targets depends on its site"),
        );
        for SiteLink { sites: linked, .. } in &self.site_links {
            require(linked.len() > 1, format!("site_links: {linked:?} does not name two sites"));
            for site in linked.iter().filter(|site| !sites.contains(site.as_str())) {
                require(false, format!("site_links: there is no site {site:?}"));
            }
        }

        let mut names = BTreeSet::new();
        for link in &self.links {
            let DfsLink { name, nodes: link_nodes, .. } = link;
            require(names.insert(name), format!("links: {name:?} is given twice"));
            let is_part = |part: &str| !["", ".", ".."].contains(&part) && !part.contains(['\\', '\0']);
            require(
                name.split('/').all(is_part),
                format!("links: {name:?} is not a path below the directory of the share"),
            );
            let share = link.share();
            require(
                !share.is_empty() && !share.contains([',', '/', '\\', '\0']),
                format!("links: {share:?} cannot be the name of a share in a link"),
            );
            for node in link_nodes.iter().filter(|node| !nodes.contains(*node)) {
                require(false, format!("links: {name:?} names node {node}, which is not among the servers"));
            }
            require(
                self.servers.iter().any(|server| link_nodes.is_empty() || link_nodes.contains(&server.node)),
                format!("links: {name:?} has no target: none of its nodes is among the servers"),
            );
        }
        problems
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(text: &str) -> DfsConfig {
        toml::from_str(text).expect("well formed")
    }

    fn members() -> Vec<Peer> {
        (1..=3).map(|id| Peer::unnamed(id, format!("node{id}:7400"))).collect()
    }

    #[test]
    fn a_link_leads_to_the_share_of_its_name_on_all_servers() {
        let dfs = config(
            r#"
            share = "dfs"
            servers = [{ node = 1, host = "files1" }, { node = 2, host = "files2" }]
            links = [{ name = "berlin/plans" }, { name = "old", share = "archive", nodes = [2] }]
            "#,
        );
        assert_eq!(dfs.problems(&members(), 3), Vec::<String>::new());
        let targets = dfs.links.iter().map(|link| {
            let nodes = dfs.servers_of(link, "").map(|server| server.node);
            (link.share(), nodes.collect::<Vec<_>>())
        });
        assert_eq!(targets.collect::<Vec<_>>(), [("plans", vec![1, 2]), ("archive", vec![2])]);
    }

    #[test]
    fn every_problem_of_a_dfs_configuration_is_reported() {
        let dfs = config(
            r#"
            share = ""
            servers = [
                { node = 1, host = "files1,files2", site = "a" },
                { node = 1, host = "files1" },
                { node = 4, host = "files4", site = "b" },
            ]
            links = [{ name = "/etc" }, { name = "../x", share = "a,b" }, { name = "x", nodes = [2] }]
            sites = [{ name = "a", subnets = ["10.1.0.0/16"] }]
            site_links = [{ sites = ["a"] }, { sites = ["a", "c"] }]
            "#,
        );
        let problems = dfs.problems(&members(), 2);
        for expected in [
            "share: must not be empty",
            "no node 4",
            "node 1 is given twice",
            "\"files1,files2\" is not the name of a host",
            "node 1 has no site",
            "there is no site \"b\"",
            "node 2 is missing",
            "does not name two sites",
            "site_links: there is no site",
            "\"/etc\" is not a path",
            "\"../x\" is not a path",
            "\"a,b\" cannot be",
            "names node 2",
            "\"x\" has no target",
        ] {
            assert!(problems.iter().any(|problem| problem.contains(expected)), "{expected}: {problems:#?}");
        }
        assert_eq!(problems.len(), 14, "{problems:#?}");
    }

    #[test]
    fn a_client_is_in_the_site_with_the_smallest_network() {
        let dfs = config(
            r#"
            share = "dfs"
            servers = []
            links = []
            sites = [
                { name = "world", subnets = ["0.0.0.0/0", "::/0"] },
                { name = "berlin", subnets = ["10.1.0.0/16", "2001:db8:1::/48"] },
                { name = "lab", subnets = ["10.1.7.0/24"] },
            ]
            "#,
        );
        let site =
            |address: &str| dfs.site_of_client(address.parse().expect("an address")).map(|(site, _)| site);
        let clients = ["10.1.7.9", "10.1.8.9", "10.2.0.1", "2001:db8:1::7", "2001:db8:2::7"];
        assert_eq!(clients.map(site), ["lab", "berlin", "world", "berlin", "world"].map(Some));
        assert_eq!(config("share = ''\nservers = []\nlinks = []").site_of_client([10, 1, 7, 9].into()), None);
    }
}
