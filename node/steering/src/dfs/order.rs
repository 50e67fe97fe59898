//! Sorts the targets of a DFS link. Clients try the targets in this order.
//!
//! The node that serves the share comes first, because no other node admits that share's clients. The other
//! live nodes follow in the order that Windows uses (MS-DFSC 3.2.1.2): by site cost, and randomly at equal
//! cost. This random order is stable, and is the same on all nodes. Otherwise the link would change, which
//! would send clients to another node.
//!
//! Nodes that are down come last, but stay in the list, because clients cache a referral for ten minutes.
//! Within that time, a node that was down may return, and the node that replaced it may fail.
//!
//! A node with a delayed copy is not in the list. During an ordinary failover, clients would go there and be
//! refused, instead of waiting for their handles.

use std::collections::{BTreeMap, BTreeSet};

use derive_more::Display;
use statedb::ShareName;

use super::config::{DfsConfig, DfsLink, DfsServer, Priority, SiteLink};

/// The state of the nodes' SMB services. Together with the configuration, it determines the order of a DFS
/// link's targets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Services {
    /// The nodes whose SMB services may get new clients.
    pub up: BTreeSet<u64>,
    /// The node that serves each share. With separate servers, no other node admits clients to that share.
    pub serving: BTreeMap<ShareName, u64>,
    /// The remote nodes.
    pub remote: BTreeSet<u64>,
    /// The remote node that has the current copy of a share. The main site has those of all other shares.
    pub at_remote: BTreeMap<ShareName, u64>,
}

impl Services {
    fn has_current_copy(&self, node: u64, share: &ShareName) -> bool {
        self.at_remote.get(share).map_or_else(|| !self.remote.contains(&node), |remote| *remote == node)
    }
}

/// The rank of a target, best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    /// The server is currently serving the share.
    Serving,
    /// The target is currently the link's first target. It keeps that position because `failback` is off.
    Kept,
    /// The server is configured with priority `first`.
    First,
    /// The server is ranked by the cost of reaching its site.
    Cost(u64),
    /// No chain of site links leads to the server's site.
    NotLinked,
    /// The server is configured with priority `last`.
    Last,
}

/// A target of a link. Displayed as in a link: `host\share`.
#[derive(Clone, Debug, PartialEq, Eq, Display)]
#[display("{}", server.target(share))]
pub struct Target<'a> {
    /// The server to which the target points.
    pub server: &'a DfsServer,
    /// The name of the share on that server.
    pub(crate) share: &'a str,
    /// The target's rank. Targets that are up and targets that are down are sorted separately.
    pub(crate) rank: Rank,
    /// Whether the server can accept new clients.
    pub is_up: bool,
}

impl Target<'_> {
    /// Explains the target's position.
    pub fn reason(&self) -> String {
        let DfsServer { node, site, .. } = self.server;
        match self.rank {
            _ if !self.is_up => format!("node {node} is down or drained"),
            Rank::Serving => format!("node {node} serves the share"),
            Rank::Kept => "the link has led there before".to_owned(),
            Rank::First => "first among all targets".to_owned(),
            Rank::Cost(_) if site.is_empty() => format!("node {node} is up"),
            Rank::Cost(cost) => format!("site {site}, cost {cost}"),
            Rank::NotLinked => format!("site {site}, to which no site link leads"),
            Rank::Last => "last among all targets".to_owned(),
        }
    }
}

/// Returns the targets of `link` in the order in which clients should try them. `site` is the site of the
/// node that hands out the referral. `first` is the link's current first target.
pub fn targets<'a>(
    dfs: &'a DfsConfig,
    link: &'a DfsLink,
    site: &'a str,
    services: &Services,
    first: Option<&str>,
) -> Vec<Target<'a>> {
    let costs = costs_from(site, &dfs.site_links);
    let share = link.share();
    let name = ShareName::new(share);
    let is_current = |server: &&DfsServer| services.has_current_copy(server.node, &name);
    let mut servers = Vec::from_iter(dfs.servers_of(link, site).filter(is_current));
    if servers.is_empty() {
        // The share has moved to a site that `exclude_other_sites` excludes.
        servers.extend(dfs.servers.iter().filter(|server| link.leads_to(server)).filter(is_current));
    }
    let serving = services.serving.get(&name).filter(|node| servers.iter().any(|it| it.node == **node));
    let kept = first.filter(|_| serving.is_none() && !dfs.failback);
    let target = |server: &'a DfsServer| {
        let is_up = services.up.contains(&server.node);
        let rank = match server.priority {
            _ if serving == Some(&server.node) => Rank::Serving,
            _ if kept == Some(&*server.target(share)) && is_up => Rank::Kept,
            Priority::First => Rank::First,
            Priority::Normal => costs.get(&*server.site).map_or(Rank::NotLinked, |cost| Rank::Cost(*cost)),
            Priority::Last => Rank::Last,
        };
        Target { server, share, rank, is_up }
    };
    let mut targets: Vec<_> = servers.into_iter().map(target).collect();
    targets.sort_by_key(|target| (!target.is_up, target.rank, random_place(link, target.server)));
    // The nodes of a pair have their public address as their host.
    let mut hosts = BTreeSet::new();
    targets.retain(|target| hosts.insert(&target.server.host));
    targets
}

/// Returns the servers that are up and have the lowest cost from `site`.
pub fn nearest<'a>(dfs: &'a DfsConfig, site: &'a str, services: &Services) -> Vec<&'a DfsServer> {
    let costs = costs_from(site, &dfs.site_links);
    let cost = |server: &&DfsServer| costs.get(&*server.site);
    let up = || dfs.servers.iter().filter(|server| services.up.contains(&server.node));
    let lowest = up().filter_map(|server| cost(&server)).min();
    up().filter(|server| lowest.is_some() && cost(server) == lowest).collect()
}

/// Returns a hash that breaks ties between equally ranked servers. The hash includes the link's name, so
/// shares that are not in use are spread over the servers.
fn random_place(link: &DfsLink, server: &DfsServer) -> u32 {
    crc32fast::hash(format!("{}\n{}", link.name, server.host).as_bytes())
}

/// The cost from `site` to each site: the shortest path over site links, as in Active Directory.
pub(crate) fn costs_from<'a>(site: &'a str, links: &'a [SiteLink]) -> BTreeMap<&'a str, u64> {
    let mut costs = BTreeMap::from([(site, 0)]);
    loop {
        let mut has_changed = false;
        for SiteLink { sites, cost } in links {
            let Some(nearest) = sites.iter().filter_map(|site| costs.get(&**site)).min() else { continue };
            let through_link = nearest + u64::from(*cost);
            for site in sites {
                if costs.get(&**site).is_none_or(|known| *known > through_link) {
                    costs.insert(site, through_link);
                    has_changed = true;
                }
            }
        }
        if !has_changed {
            return costs;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Builds a namespace with one link that targets all `servers`. Each server is given as a site and a
    /// priority, and they are numbered from 1. Each site link is given as two sites and a cost.
    fn dfs(servers: &[(&str, Priority)], site_links: &[(&str, &str, u32)]) -> DfsConfig {
        let server = |(node, (site, priority)): (u64, &(&str, Priority))| DfsServer {
            node,
            host: format!("files{node}"),
            site: (*site).to_owned(),
            priority: *priority,
        };
        let site_link = |(one, other, cost): &(&str, &str, u32)| SiteLink {
            sites: [*one, *other].map(str::to_owned).into(),
            cost: *cost,
        };
        DfsConfig {
            share: "dfs".to_owned(),
            servers: (1..).zip(servers).map(server).collect(),
            links: vec![DfsLink { name: "data".to_owned(), share: None, nodes: Vec::new() }],
            failback: true,
            sites: Vec::new(),
            site_links: site_links.iter().map(site_link).collect(),
            exclude_other_sites: false,
        }
    }

    fn services(up: &[u64], serving: Option<u64>) -> Services {
        let serving = serving.map(|node| (ShareName::new("data"), node));
        Services {
            up: up.iter().copied().collect(),
            serving: serving.into_iter().collect(),
            ..<_>::default()
        }
    }

    /// The nodes and the ranks of the only link's targets.
    fn order(dfs: &DfsConfig, site: &str, services: &Services, first: Option<&str>) -> Vec<(u64, Rank)> {
        let targets = targets(dfs, &dfs.links[0], site, services, first);
        targets.iter().map(|target| (target.server.node, target.rank)).collect()
    }

    fn nodes(order: &[(u64, Rank)]) -> Vec<u64> {
        order.iter().map(|(node, _)| *node).collect()
    }

    fn ranks(order: &[(u64, Rank)]) -> Vec<Rank> {
        order.iter().map(|(_, rank)| *rank).collect()
    }

    const NORMAL: Priority = Priority::Normal;

    /// This test has six sites: a hub, four more sites with servers, and one site with the clients. Each of
    /// the other five is linked to the hub.
    #[test]
    fn when_the_hub_is_down_clients_get_the_sites_around_it_by_their_costs() {
        let servers = ["hub", "a", "b", "c", "d"].map(|site| (site, NORMAL));
        let around = [("a", 100), ("b", 100), ("c", 100), ("d", 150), ("clients", 150)];
        let dfs = dfs(&servers, &around.map(|(site, cost)| ("hub", site, cost)));
        let all_up = order(&dfs, "clients", &services(&[1, 2, 3, 4, 5], None), None);
        assert_eq!(all_up[0], (1, Rank::Cost(150)));

        let without_hub = order(&dfs, "clients", &services(&[2, 3, 4, 5], None), None);
        assert_eq!(ranks(&without_hub), [250, 250, 250, 300, 150].map(Rank::Cost));
        assert_eq!(nodes(&without_hub)[3..], [5, 1], "the farthest one, and then the one that is down");
        assert_eq!(nodes(&all_up)[1..], nodes(&without_hub)[..4], "the others keep their order");
    }

    #[test]
    fn the_serving_node_is_first_and_a_dead_one_last() {
        let dfs = dfs(&[("", Priority::First), ("", NORMAL), ("", Priority::Last)], &[]);
        let order_of = |up: &[u64], serving| nodes(&order(&dfs, "", &services(up, serving), None));
        assert_eq!(order_of(&[1, 2, 3], None), [1, 2, 3]);
        assert_eq!(order_of(&[1, 2, 3], Some(3)), [3, 1, 2]);
        assert_eq!(order_of(&[2, 3], None), [2, 3, 1]);
        assert_eq!(order_of(&[], None), [1, 2, 3], "a link always leads somewhere");
    }

    #[test]
    fn other_sites_can_be_excluded() {
        let mut dfs = dfs(&[("a", NORMAL), ("b", NORMAL), ("b", Priority::Last)], &[("a", "b", 100)]);
        dfs.exclude_other_sites = true;
        let order_in = |site| nodes(&order(&dfs, site, &services(&[1, 2, 3], Some(2)), None));
        assert_eq!((order_in("a"), order_in("b")), (vec![1, 3], vec![2, 3]));
    }

    #[test]
    fn without_failback_the_first_target_stays_until_it_is_down() {
        let mut dfs = dfs(&[("a", Priority::First), ("a", NORMAL)], &[]);
        let first = |dfs: &DfsConfig, up: &[u64], serving, first| {
            nodes(&order(dfs, "a", &services(up, serving), Some(first)))[0]
        };
        assert_eq!(first(&dfs, &[1, 2], None, r"files2\data"), 1);
        dfs.failback = false;
        assert_eq!(first(&dfs, &[1, 2], None, r"files2\data"), 2);
        assert_eq!(first(&dfs, &[1], None, r"files2\data"), 1);
        assert_eq!(first(&dfs, &[1, 2], Some(1), r"files2\data"), 1);
    }

    #[test]
    fn a_link_never_leads_to_a_delayed_copy() {
        let mut dfs = dfs(&[("a", NORMAL), ("a", NORMAL), ("b", NORMAL)], &[]);
        dfs.exclude_other_sites = true;
        let order_of = |site, up: &[u64], current: Option<u64>| {
            let at_remote = current.map(|node| (ShareName::new("data"), node)).into_iter().collect();
            let services = Services { remote: [3].into(), at_remote, ..services(up, None) };
            Vec::from_iter(BTreeSet::from_iter(nodes(&order(&dfs, site, &services, None))))
        };
        for site in ["a", "b"] {
            assert_eq!(order_of(site, &[1, 2, 3], None), [1, 2]);
            assert_eq!(order_of(site, &[3], None), [1, 2], "its clients wait");
            assert_eq!(order_of(site, &[1, 2], Some(3)), [3]);
        }
    }

    prop_compose! {
        /// Up to seven servers in four sites, and site links between them.
        fn any_dfs()(
            servers in vec((0..4_usize, 0..5_usize), 1..8),
            site_links in vec((0..4_usize, 0..4_usize, 0..300_u32), 0..8),
            flags in any::<[bool; 2]>(),
        ) -> DfsConfig {
            const SITES: [&str; 4] = ["a", "b", "c", "d"];
            let priorities = [Priority::First, NORMAL, NORMAL, NORMAL, Priority::Last];
            let servers: Vec<_> =
                servers.into_iter().map(|(site, priority)| (SITES[site], priorities[priority])).collect();
            let site_links: Vec<_> =
                site_links.into_iter().map(|(one, other, cost)| (SITES[one], SITES[other], cost)).collect();
            let [failback, exclude_other_sites] = flags;
            DfsConfig { failback, exclude_other_sites, ..dfs(&servers, &site_links) }
        }
    }

    fn any_services() -> impl Strategy<Value = Services> {
        (proptest::collection::btree_set(1..8_u64, 0..8), any::<bool>()).prop_map(|(up, is_served)| {
            let serving = up.first().copied().filter(|_| is_served);
            services(&up.into_iter().collect::<Vec<_>>(), serving)
        })
    }

    proptest! {
        #[test]
        fn any_order_keeps_the_rules(mut dfs in any_dfs(), services in any_services(), first in 1..8_u64) {
            let first = format!(r"files{first}\data");
            let link = dfs.links[0].clone();
            let expected = dfs.servers_of(&link, "a").count();
            let order = targets(&dfs, &link, "a", &services, Some(&first));
            prop_assert_eq!(order.len(), if expected == 0 { dfs.servers.len() } else { expected });
            for pair in order.windows(2) {
                prop_assert!(pair[0].is_up || !pair[1].is_up, "a node that is down is before one that is up");
                prop_assert!(pair[0].is_up != pair[1].is_up || pair[0].rank <= pair[1].rank);
            }
            let serving = services.serving.values().next();
            if let Some(serving) = serving.filter(|serving| dfs.servers_of(&link, "a").any(|server| server.node == **serving)) {
                prop_assert_eq!(order[0].server.node, *serving);
            }

            // Idempotent: recomputing from the written link changes nothing.
            let of = |order: &[Target<'_>]| order.iter().map(ToString::to_string).collect::<Vec<_>>();
            let written = of(&order);
            let again = of(&targets(&dfs, &link, "a", &services, written.first().map(String::as_str)));
            prop_assert_eq!(&written, &again);

            // The order of the targets must not depend on the order of the entries in the configuration.
            dfs.servers.reverse();
            dfs.site_links.reverse();
            prop_assert_eq!(written, of(&targets(&dfs, &link, "a", &services, Some(&first))));
        }

        #[test]
        fn costs_are_those_of_the_cheapest_way(dfs in any_dfs()) {
            let sites = ["a", "b", "c", "d"];
            let cost = |from: &str, to: &str| costs_from(from, &dfs.site_links).get(to).copied();
            for from in sites {
                for to in sites {
                    prop_assert_eq!(cost(from, to), cost(to, from));
                    // Compute the expected cost by brute force, trying every path through up to two other
                    // sites.
                    let direct = |one: &str, other: &str| {
                        let has = |link: &&SiteLink| link.sites.contains(one) && link.sites.contains(other);
                        dfs.site_links.iter().filter(has).map(|link| u64::from(link.cost)).min()
                    };
                    let ways = std::iter::once(vec![from, to]).chain(sites.into_iter().flat_map(|one| {
                        let through_two = sites.map(|other| vec![from, one, other, to]);
                        std::iter::once(vec![from, one, to]).chain(through_two)
                    }));
                    let length = |way: Vec<&str>| way.windows(2).map(|step| {
                        if step[0] == step[1] { Some(0) } else { direct(step[0], step[1]) }
                    }).sum::<Option<u64>>();
                    prop_assert_eq!(cost(from, to), ways.filter_map(length).min());
                }
            }
        }
    }
}
