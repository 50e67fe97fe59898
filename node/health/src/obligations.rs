//! The table of obligations: one row for each share, and in it one set of cells for each node.

use std::collections::{BTreeMap, BTreeSet};

use proto::pb::ops::v1::Obligation::{
    Admission, Commit, Durable, Fence, Logon, Match, Monitor, Network, Quorum, Reach, Reclaim, Service,
    Share, Storage,
};
use proto::pb::ops::v1::{Cell, Finding, NodeReport, NodeStatus, Obligation, Standing};
use statedb::Site;
use support::health_warning::{Effect, Topic};

use crate::prediction::ShareCensus;
use crate::{Evidence, are_at_one_site, concerns, has_reported, has_samba, is_out_of_service, site_of};

/// How long the result of a check stays valid. Even the least frequent one runs once a minute.
const COUNTS_FOR_MS: u64 = 180_000;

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

/// The checks that must have a recent result to prove an obligation. Empty if it does not apply to the node.
fn checks(obligation: Obligation, report: &NodeReport) -> &'static [Topic] {
    match obligation {
        Commit | Quorum => &[Topic::Commit],
        Fence if report.has_samba || report.has_storage => &[Topic::Fence],
        _ if !report.has_samba => &[],
        Service if report.has_clusterd => &[Topic::SmbConf, Topic::Clusterd],
        Service => &[Topic::SmbConf],
        Reach | Admission => &[Topic::Reach],
        Logon => &[Topic::Winbindd],
        Storage | Share | Durable => &[Topic::Share],
        Match => &[Topic::SmbConf, Topic::Identity, Topic::Users, Topic::Reach],
        Reclaim => &[Topic::Reclaim, Topic::InstalledSamba, Topic::Space, Topic::Key],
        Monitor => &[Topic::Monitor],
        // Only its peers can prove that a node is reachable.
        Network | Fence | Obligation::Unspecified => &[],
    }
}

/// The standings of one node's obligations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cells([Standing; ALL.len() + 1]);

impl Cells {
    pub(crate) fn worst(&self, obligations: &[Obligation]) -> Standing {
        obligations.iter().map(|obligation| self.0[*obligation as usize]).max().unwrap_or_default()
    }

    /// The worst standing among the obligations that are not refuted.
    pub(crate) fn worst_doubt(&self) -> Standing {
        self.0.into_iter().filter(|standing| *standing != Standing::Refuted).max().unwrap_or_default()
    }

    pub(crate) fn refutes(&self, obligations: &[Obligation]) -> bool {
        self.worst(obligations) == Standing::Refuted
    }

    /// The cells of a node that matters to a share only through its vote.
    fn as_voter(self) -> Self {
        let mut cells = Self::default();
        [Commit, Quorum].into_iter().for_each(|it| cells.worsen(it, self.worst(&[it])));
        cells
    }

    pub(crate) fn or_worse(self, other: Self) -> Self {
        Self(std::array::from_fn(|index| self.0[index].max(other.0[index])))
    }

    fn worsen(&mut self, obligation: Obligation, standing: Standing) {
        let cell = &mut self.0[obligation as usize];
        *cell = standing.max(*cell);
    }

    fn apply(&mut self, found: &Finding) {
        let (obligations, standing) = match Effect::of(found) {
            Effect::Refutes(obligations) => (obligations, Standing::Refuted),
            Effect::Untried(obligations) => (obligations, Standing::Untried),
            Effect::Standby(obligations) => (obligations, Standing::Standby),
            Effect::Warning | Effect::Note => return,
        };
        obligations.iter().for_each(|obligation| self.worsen(*obligation, standing));
    }

    /// The cells that apply, for `NodeStatus.obligations`.
    pub(crate) fn listed(&self, node: &NodeStatus) -> Vec<Cell> {
        let cell = |obligation: &Obligation| {
            let standing = Some(self.worst(&[*obligation])).filter(|it| *it != Standing::Unspecified)?;
            let report = node.report.as_ref().filter(|_| standing == Standing::Proved);
            let proved_ms_ago = report.and_then(|report| {
                checks(*obligation, report).iter().filter_map(|check| age(report, *check)).max()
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
    let main_reports = evidence.nodes.iter().any(|node| !node.is_remote && has_samba(node));
    let placed = evidence.placements.iter().filter(|(_, it)| it.site != Site::MAIN || !main_reports);
    shares.extend(placed.map(|(share, _)| share));
    let about_local = findings.iter().filter(|found| Topic::LocalShare.is_of(found));
    let local = BTreeSet::from_iter(about_local.flat_map(|found| &found.shares));
    // A new share may be rehearsed before it is reported as offered.
    shares.extend(&local);
    let any_share = String::new();
    shares.extend(shares.is_empty().then_some(&any_share));
    let is_in_service =
        |node: &NodeStatus| has_samba(node) && !is_out_of_service(node, evidence.moves_addresses());
    let row = |share: &String| {
        let census = evidence.census.and_then(|census| census.shares.get(share));
        let site = evidence.current_site(share);
        let is_offered = site != Site::MAIN || evidence.offered.binary_search(share).is_ok();
        let cells = Vec::from_iter(columns.iter().map(|column| match site_of(column.node) == site {
            true => column.in_share(share, is_offered, census),
            false => column.in_all_shares.as_voter(),
        }));
        let nodes = evidence.nodes.iter().zip(&cells);
        let in_service = nodes.filter(|(node, _)| site_of(node) == site && is_in_service(node));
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
    node: &'a NodeStatus,
    in_all_shares: Cells,
    /// What the findings about individual shares add to `in_all_shares`.
    in_shares: BTreeMap<&'a str, Cells>,
}

impl<'a> Column<'a> {
    fn of(node: &'a NodeStatus, nodes: &[NodeStatus], findings: &'a [Finding]) -> Self {
        let mut column = Self { node, in_all_shares: Cells::default(), in_shares: BTreeMap::new() };
        let Some(report) = node.report.as_ref().filter(|_| has_reported(node)) else {
            column.in_all_shares.worsen(Commit, Standing::Unproved);
            return column;
        };
        for found in findings.iter().filter(|found| concerns(found, node)) {
            if found.shares.is_empty() {
                column.in_all_shares.apply(found);
            }
            found.shares.iter().for_each(|share| column.in_shares.entry(share).or_default().apply(found));
        }
        let is_blocked = column.in_all_shares.refutes(TO_BE_READY);
        for obligation in ALL {
            for check in checks(*obligation, report) {
                let standing = match age(report, *check) {
                    Some(_) => Standing::Proved,
                    // These two run whatever the state of `smbd` is.
                    None if [Topic::Commit, Topic::SmbConf].contains(check) => Standing::Unproved,
                    None if !node.up => Standing::Standby,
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
            let of_node = self.in_all_shares.0;
            for (cell, of_node) in cells.0.iter_mut().zip(of_node) {
                if *cell == Standing::Standby {
                    *cell = of_node.max(Standing::Proved);
                }
            }
        }
        cells
    }
}

/// The age of a check's result in ms. `None` if it has no recent result.
fn age(report: &NodeReport, check: Topic) -> Option<u64> {
    let proof = report.proofs.iter().find(|proof| proof.check == check.id())?;
    Some(proof.tried_ms_ago).filter(|age| *age < COUNTS_FOR_MS)
}

/// Whether a peer has connected to the node. It has to if both have an address in the clients' network,
/// unless they may be at different sites.
fn reached(node: &NodeStatus, nodes: &[NodeStatus]) -> Standing {
    let listens = |report: &&NodeReport| !report.smb_address.is_empty();
    let others = nodes.iter().filter(|other| other.node_id != node.node_id && are_at_one_site(other, node));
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
pub(crate) fn has_started(node: &NodeStatus) -> bool {
    let has_read = |report: &NodeReport| report.proofs.iter().any(|it| it.check == Topic::SmbConf.id());
    node.report.as_ref().is_some_and(|report| !report.has_samba || has_read(report))
}

/// The first check that `node` lacks for one of its unproved obligations.
pub(crate) fn missing_check(node: &NodeStatus) -> Option<Topic> {
    let report = node.report.as_ref()?;
    let unproved = node.obligations.iter().filter(|cell| cell.standing() == Standing::Unproved);
    unproved.flat_map(|cell| checks(cell.obligation(), report)).copied().find(|it| age(report, *it).is_none())
}
