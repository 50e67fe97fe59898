//! The table of obligations: one row for each share, and in it one set of cells for each node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proto::pb::ops::v1::Obligation::{
    Admission, Commit, Durable, Fence, Logon, Match, Monitor, Network, Quorum, Reach, Reclaim, Service,
    Share, Storage,
};
use proto::pb::ops::v1::{Cell, Finding, NodeReport, Obligation, Standing};
use statedb::Site;

use crate::evidence::Evidence;
use crate::node::Node;
use crate::prediction::ShareCensus;
use crate::registry::Check;
use crate::topic::{Effect, Topic};

/// All obligations, with `Commit` first. A node that takes a share over needs each of them.
pub(crate) const ALL: &[Obligation] = &[
    Commit, Quorum, Service, Reach, Network, Logon, Admission, Storage, Share, Match, Durable, Reclaim,
    Fence, Monitor,
];

/// What a node needs to serve a share now.
pub(crate) const TO_SERVE: &[Obligation] = &[Service, Reach, Network, Logon, Storage, Share];

/// What a node needs to be sent new clients. `Network` is missing on purpose: a firewall that admits only
/// clients refutes it on all nodes at once.
pub(crate) const TO_BE_READY: &[Obligation] = &[Service, Reach, Logon];

/// What the node that dies must have had, so that its clients get their handles back.
pub(crate) const OF_SOURCE: &[Obligation] = &[Match, Durable];

/// What a failover needs of every node, even of one that has no clients and gets none.
pub(crate) const OF_ANY_NODE: &[Obligation] = &[Quorum, Fence];

/// The standings of one node's obligations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cells {
    standings: [Standing; ALL.len() + 1],
    /// For each obligation, whether a finding refutes it that is no mere doubt.
    is_ruled_out: [bool; ALL.len() + 1],
}

impl Cells {
    pub(crate) fn worst(&self, obligations: &[Obligation]) -> Standing {
        obligations.iter().map(|obligation| self.standings[*obligation as usize]).max().unwrap_or_default()
    }

    /// The worst standing among the obligations that are not refuted.
    pub(crate) fn worst_doubt(&self) -> Standing {
        self.standings.into_iter().filter(|standing| *standing != Standing::Refuted).max().unwrap_or_default()
    }

    pub(crate) fn has_unproved(&self) -> bool {
        self.standings.contains(&Standing::Unproved)
    }

    pub(crate) fn refutes(&self, obligations: &[Obligation]) -> bool {
        self.worst(obligations) == Standing::Refuted
    }

    /// Whether a failover that needs these obligations would fail. A doubt refutes an obligation, and so
    /// makes its node unfit, but does not rule it out.
    pub(crate) fn rules_out(&self, obligations: &[Obligation]) -> bool {
        obligations.iter().any(|obligation| self.is_ruled_out[*obligation as usize])
    }

    /// The cells of a node that matters to a share only through its vote.
    fn as_voter(self) -> Self {
        let mut cells = Self::default();
        for index in [Commit as usize, Quorum as usize] {
            cells.standings[index] = self.standings[index];
            cells.is_ruled_out[index] = self.is_ruled_out[index];
        }
        cells
    }

    pub(crate) fn or_worse(self, other: Self) -> Self {
        Self {
            standings: std::array::from_fn(|index| self.standings[index].max(other.standings[index])),
            is_ruled_out: std::array::from_fn(|index| self.is_ruled_out[index] || other.is_ruled_out[index]),
        }
    }

    fn worsen(&mut self, obligation: Obligation, standing: Standing) {
        let cell = &mut self.standings[obligation as usize];
        *cell = standing.max(*cell);
    }

    fn apply(&mut self, found: &Finding) {
        let (obligations, standing) = match Effect::of(found) {
            Effect::Refutes(obligations) => (obligations, Standing::Refuted),
            Effect::Untried(obligations) => (obligations, Standing::Untried),
            Effect::Standby(obligations) => (obligations, Standing::Standby),
            Effect::Warning | Effect::Note => return,
        };
        // Whether a broken link rules a failover out depends on which node dies.
        let is_certain = standing == Standing::Refuted && !found.is_doubt && found.peer_id.is_none();
        for obligation in obligations {
            self.worsen(*obligation, standing);
            self.is_ruled_out[*obligation as usize] |= is_certain;
        }
    }

    /// The cells that apply, for `NodeStatus.obligations`.
    pub(crate) fn listed(&self, node: &Node) -> Vec<Cell> {
        let cell = |obligation: &Obligation| {
            let standing = Some(self.worst(&[*obligation])).filter(|it| *it != Standing::Unspecified)?;
            let report = node.report.as_ref().filter(|_| standing == Standing::Proved);
            let proved_ms_ago = report.and_then(|report| {
                Check::needed_for(*obligation, report).filter_map(|check| age(report, check)).max()
            });
            Some(Cell { obligation: (*obligation).into(), standing: standing.into(), proved_ms_ago })
        };
        ALL.iter().filter_map(cell).collect()
    }
}

/// One share.
pub(crate) struct Row<'a> {
    /// Empty in the only row of a cluster that has no share. That row stands for any share.
    pub(crate) share: String,
    /// The site that has its current copy. The nodes of other sites only vote.
    pub(crate) site: Site,
    pub(crate) census: Option<&'a ShareCensus>,
    /// The cells of each node, in the order of `Evidence::nodes`.
    pub(crate) cells: Vec<Cells>,
    /// Whether the share fails on every node in service that can try it.
    pub(crate) is_broken: bool,
    /// Whether no node in service has its storage now.
    pub(crate) is_absent: bool,
    /// Whether each node has its own files for the share.
    pub(crate) is_local: bool,
}

/// Builds the table. It has at least one row.
pub(crate) fn rows<'a>(evidence: &Evidence<'a>, findings: &[Finding]) -> Vec<Row<'a>> {
    let columns =
        Vec::from_iter(evidence.nodes.iter().map(|node| Column::of(node, &evidence.nodes, findings)));
    let with_opens = evidence.census.into_iter().flat_map(|census| census.shares.keys());
    let mut shares = BTreeSet::from_iter(evidence.offered.iter().chain(evidence.serving.keys()));
    shares.extend(with_opens);
    // A share that the main site has deleted is forgotten, but not one that it cannot report.
    let main_reports = evidence.nodes.iter().any(|node| !node.is_remote && node.has_samba());
    let placed = evidence.placements.iter().filter(|(_, it)| it.site != Site::MAIN || !main_reports);
    shares.extend(placed.map(|(share, _)| share));
    let about_local = findings.iter().filter(|found| Topic::LocalShare.is_of(found));
    let local = BTreeSet::from_iter(about_local.flat_map(|found| &found.shares));
    // A new share may be rehearsed before it is reported as offered.
    shares.extend(&local);
    let any_share = String::new();
    shares.extend(shares.is_empty().then_some(&any_share));
    let is_in_service = |node: &Node| node.has_samba() && !node.is_out_of_service(evidence.moves_addresses());
    let row = |share: &String| {
        let census = evidence.census.and_then(|census| census.shares.get(share));
        let site = evidence.current_site(share);
        let is_offered = site != Site::MAIN || evidence.offered.binary_search(share).is_ok();
        let cells = Vec::from_iter(columns.iter().map(|column| match column.node.site() == site {
            true => column.in_share(share, is_offered, census),
            false => column.in_all_shares.as_voter(),
        }));
        let nodes = evidence.nodes.iter().zip(&cells);
        let in_service = nodes.filter(|(node, _)| node.site() == site && is_in_service(node));
        let standings = Vec::from_iter(in_service.map(|(_, cells)| cells.worst(&[Storage, Share])));
        let is_absent = !standings.is_empty() && standings.iter().all(|it| *it == Standing::Standby);
        let best =
            standings.into_iter().filter(|it| ![Standing::Standby, Standing::Unspecified].contains(it)).min();
        let is_broken = best == Some(Standing::Refuted);
        Row {
            share: share.clone(),
            site,
            census,
            cells,
            is_broken,
            is_absent,
            is_local: local.contains(share),
        }
    };
    shares.into_iter().map(row).collect()
}

/// What is known of one node.
struct Column<'a> {
    node: &'a Node,
    in_all_shares: Cells,
    /// What the findings about individual shares add to `in_all_shares`.
    in_shares: BTreeMap<&'a str, Cells>,
}

impl<'a> Column<'a> {
    fn of(node: &'a Node, nodes: &[Node], findings: &'a [Finding]) -> Self {
        let mut column = Self { node, in_all_shares: Cells::default(), in_shares: BTreeMap::new() };
        let Some(report) = node.report.as_ref().filter(|_| node.has_reported()) else {
            column.in_all_shares.worsen(Commit, Standing::Unproved);
            return column;
        };
        for found in findings.iter().filter(|found| node.is_concerned_by(found)) {
            if found.shares.is_empty() {
                column.in_all_shares.apply(found);
            }
            found.shares.iter().for_each(|share| column.in_shares.entry(share).or_default().apply(found));
        }
        let is_blocked = column.in_all_shares.refutes(TO_BE_READY);
        let cannot_rehearse = column.in_all_shares.worst(&[Share]) == Standing::Standby;
        for obligation in ALL {
            for check in Check::needed_for(*obligation, report) {
                let standing = match age(report, check) {
                    Some(_) => Standing::Proved,
                    // These two run whatever the state of `smbd` is.
                    None if [Check::Commit, Check::SmbConf].contains(&check) => Standing::Unproved,
                    None if !node.up => Standing::Standby,
                    None if cannot_rehearse && [Check::Share, Check::Reclaim].contains(&check) => {
                        Standing::Standby
                    }
                    None if is_blocked => Standing::Untried,
                    None => Standing::Unproved,
                };
                column.in_all_shares.worsen(*obligation, standing);
            }
        }
        if report.has_samba && !node.up {
            column.in_all_shares.worsen(Share, Standing::Standby);
        }
        column.in_all_shares.worsen(Network, reached(node, nodes));
        column
    }

    fn in_share(&self, share: &str, is_offered: bool, census: Option<&ShareCensus>) -> Cells {
        let mut cells = self.in_all_shares.or_worse(self.in_shares.get(share).copied().unwrap_or_default());
        let Some(report) = self.node.report.as_ref().filter(|it| it.has_samba && !share.is_empty()) else {
            return cells;
        };
        let has_others_handles =
            census.is_some_and(|census| census.to_rehearse.iter().any(|node| *node != self.node.node_id));
        let hash = statedb::fnv_1a(share.as_bytes());
        for (obligation, applies, proved) in [
            (Share, is_offered || census.is_some(), &report.entered_shares),
            (Reclaim, has_others_handles, &report.reclaimed_shares),
        ] {
            let is_excused = cells.worst(&[obligation]) == Standing::Standby;
            if applies && !is_excused && proved.binary_search(&hash).is_err() {
                cells.worsen(obligation, Standing::Untried);
            }
        }
        // The node has proved all that can be proved without mounting the volume.
        if report.standby_shares.iter().any(|it| it == share) {
            let of_node = self.in_all_shares.standings;
            for (cell, of_node) in cells.standings.iter_mut().zip(of_node) {
                if *cell == Standing::Standby {
                    *cell = of_node.max(Standing::Proved);
                }
            }
        }
        cells
    }
}

/// The age of a check's result in ms. `None` if it has no recent result.
fn age(report: &NodeReport, check: Check) -> Option<u64> {
    let proof = report.proofs.iter().find(|proof| proof.check == check.name())?;
    Some(proof.tried_ms_ago)
        .filter(|age| check.lifetime().is_none_or(|lifetime| Duration::from_millis(*age) < lifetime))
}

/// Whether a peer has connected to the node. It has to if both have an address in the clients' network,
/// unless they may be at different sites.
fn reached(node: &Node, nodes: &[Node]) -> Standing {
    let listens = |report: &&NodeReport| !report.smb_address.is_empty();
    let others = nodes.iter().filter(|other| other.node_id != node.node_id && other.site() == node.site());
    let mut peers = others.filter_map(|other| other.report.as_ref()).filter(listens).peekable();
    let Some(report) = node.report.as_ref().filter(listens).filter(|_| peers.peek().is_some()) else {
        return Standing::Unspecified;
    };
    match peers.any(|peer| peer.reaches.get(&node.node_id) == Some(&true)) {
        true => Standing::Proved,
        false if report.has_dfs => Standing::Unspecified,
        false => Standing::Untried,
    }
}

/// Whether the sidecar has tried to read `smb.conf`, if it has a Samba.
pub(crate) fn has_started(node: &Node) -> bool {
    let has_read = |report: &NodeReport| report.proofs.iter().any(|it| it.check == Check::SmbConf.name());
    node.report.as_ref().is_some_and(|report| !report.has_samba || has_read(report))
}

/// The first check that `node` lacks for one of the obligations that are unproved in `cells`.
pub(crate) fn missing_check(node: &Node, cells: &Cells) -> Option<Check> {
    let report = node.report.as_ref()?;
    let unproved = ALL.iter().filter(|obligation| cells.worst(&[**obligation]) == Standing::Unproved);
    let mut needed = unproved.flat_map(|obligation| Check::needed_for(*obligation, report));
    needed.find(|check| age(report, *check).is_none())
}
