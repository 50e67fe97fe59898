//! Answers the two questions for one row of the table: is the share served now, and what would happen if its
//! node died now?

use std::collections::BTreeSet;

use proto::pb::ops::v1::{Awaited, Finding, Obligation, Outlook, Service, ShareStatus, Standing, Wait};
use statedb::Site;

use crate::evidence::Evidence;
use crate::fitness::Judged;
use crate::obligations::{ALL, Cells, OF_ANY_NODE, OF_SOURCE, Row, TO_SERVE};

/// The verdict on one share.
pub(crate) struct Answer {
    pub(crate) status: ShareStatus,
    /// Whether the handles that would survive rely on something that is not proved.
    pub(crate) is_unverified: bool,
    /// How many nodes may fail, whichever they are.
    pub(crate) tolerance: u32,
    /// What the share's clients are waiting for.
    pub(crate) waits: Vec<Wait>,
    /// Whether the share is local, or works nowhere and has no open files.
    pub(crate) is_exception: bool,
}

/// A node with its cells in one share.
type Entry<'a> = (&'a Judged, &'a Cells);

/// The evidence, after its nodes have been judged.
pub(crate) struct Cluster<'a> {
    evidence: &'a Evidence<'a>,
    nodes: &'a [Judged],
    /// How many votes the quorum can do without.
    spare_votes: usize,
    steers_clients: bool,
    /// The pairs of voters that cannot replicate to each other, if the quorum has only one vote to spare.
    broken_links: Vec<[u64; 2]>,
}

impl<'a> Cluster<'a> {
    pub(crate) fn of(evidence: &'a Evidence<'a>, nodes: &'a [Judged], findings: &[Finding]) -> Self {
        let votes = nodes.iter().filter(|node| node.fitness.votes && evidence.has_quorum).count();
        let spare_votes = votes.saturating_sub(evidence.majority());
        let is_voter = |id: &u64| nodes.iter().any(|node| node.node_id == *id && node.fitness.votes);
        // With more voters, a third one can lead the two.
        let links = findings.iter().filter(|found| votes == 3 && spare_votes == 1 && !found.is_doubt);
        let links =
            links.flat_map(|found| found.node_ids.iter().filter_map(|id| Some([*id, found.peer_id?])));
        let broken_links = links.filter(|ends| ends.iter().all(is_voter)).collect();
        Self { broken_links, evidence, spare_votes, nodes, steers_clients: evidence.steers_clients() }
    }

    pub(crate) fn answer(&self, row: &Row<'_>) -> Answer {
        let (entries, elsewhere): (Vec<_>, Vec<_>) =
            self.nodes.iter().zip(&row.cells).partition(|(node, _)| node.site() == row.site);
        let placement = self.evidence.placements.get(&row.share);
        let owner = self.evidence.serving.get(&row.share).copied();
        let addresses =
            if row.site == Site::MAIN { self.evidence.addresses_of(&row.share) } else { Vec::new() };
        // The census may be some seconds old.
        let has_opens = |node: &Judged| {
            node.opens > 0 && row.census.is_some_and(|census| census.holders.contains(&node.node_id))
        };
        let has_clients = |(node, _): &Entry<'_>| {
            has_opens(node)
                || owner.is_some_and(|owner| owner.node_id == node.node_id)
                || addresses.iter().any(|address| address.holder == Some(node.node_id))
        };
        let fronts = Vec::from_iter(entries.iter().copied().filter(has_clients));
        let has_free_address = addresses.iter().any(|address| address.holder.is_none());
        let holds_clients = |wait: &&Wait| match wait.node_id {
            _ if wait.job != 0 => placement.and_then(|it| it.running()).is_some_and(|job| job.id == wait.job),
            Some(id) => wait.holds_all || fronts.iter().any(|(node, _)| node.node_id == id),
            None => has_free_address,
        };
        let waits = self.evidence.waits.iter().filter(|_| self.evidence.has_quorum).filter(holds_clients);
        let waits = Vec::from_iter(waits.copied());
        let service = match () {
            () if !self.evidence.has_quorum => Service::NotServed,
            () if waits.iter().any(|wait| wait.awaited() != Awaited::Drain) => Service::FailingOver,
            () if row.is_broken => Service::Broken,
            () if !waits.is_empty() => Service::FailingOver,
            () if self.evidence.refusing_address(&row.share).is_some() => {
                self.service(&row.share, &entries, &fronts, has_free_address).max(Service::Partly)
            }
            () => self.service(&row.share, &entries, &fronts, has_free_address),
        };
        let (outlook, tolerance) =
            if row.is_local { (Outlook::Local, 0) } else { self.outlook(&entries, &elsewhere, &fronts) };
        // A volume that moves is absent too while it has no clients. A difference between the nodes counts.
        let differs = entries.iter().any(|(_, cells)| cells.refutes(&[Obligation::Match]));
        let is_forgotten = row.is_absent && !differs;
        // During a failover, what counts is its own end, and not what one more death would do.
        let is_successor = |(node, cells): &Entry<'_>| {
            node.fitness.is_in_service
                && !node.is_unhealthy
                && node.is_file_server()
                && !cells.rules_out(&ALL[1..])
        };
        let is_taken_over = service == Service::FailingOver
            && outlook == Outlook::NoSpare
            && entries.iter().any(is_successor);
        // The death itself puts the successor's links to its peers in doubt.
        let best = |obligation| match obligation {
            Obligation::Commit | Obligation::Quorum => Standing::Refuted,
            Obligation::Network => Standing::Untried,
            _ => Standing::Proved,
        };
        let is_proved = |entry: &Entry<'_>| {
            is_successor(entry) && ALL.iter().all(|it| entry.1.worst(&[*it]) <= best(*it))
        };
        let is_unverified =
            outlook == Outlook::Unverified || (is_taken_over && !entries.iter().any(is_proved));
        let (opens, surviving) = row.census.map_or((0, 0), |census| (census.opens, census.surviving));
        Answer {
            status: ShareStatus {
                share: row.share.clone(),
                owner,
                opens,
                service: service.into(),
                outlook: outlook.into(),
                would_survive: if outlook <= Outlook::Unverified || is_taken_over { surviving } else { 0 },
                placement: placement.map(Into::into),
                node_ids: fronts.iter().map(|(node, _)| node.node_id).collect(),
            },
            is_unverified,
            tolerance: u32::try_from(tolerance).unwrap_or(u32::MAX),
            waits,
            is_exception: row.is_local || ((row.is_broken || is_forgotten) && opens == 0),
        }
    }

    /// Whether the two nodes that would be left after the death of `source` could not commit with each other.
    fn cuts_survivors_of(&self, source: &Judged) -> bool {
        self.broken_links.iter().any(|ends| !ends.contains(&source.node_id))
    }

    /// Whether the share is served, while no failover is in progress. `fronts` are the nodes to which its
    /// clients go.
    fn service(
        &self,
        share: &str,
        entries: &[Entry<'_>],
        fronts: &[Entry<'_>],
        has_free_address: bool,
    ) -> Service {
        let on = |(node, cells): &Entry<'_>| {
            let serves_some = node.report.as_ref().is_some_and(|report| report.serves_requests);
            let is_unmounted =
                node.report.as_ref().is_some_and(|it| it.unmounted_shares.iter().any(|it| it == share));
            match () {
                () if !node.up
                    || is_unmounted
                    || cells.refutes(&[Obligation::Storage, Obligation::Share]) =>
                {
                    Service::NotServed
                }
                // The share differs between the nodes, and this one has not entered it: it lacks the share.
                () if cells.refutes(&[Obligation::Match])
                    && cells.worst(&[Obligation::Share]) == Standing::Untried =>
                {
                    Service::NotServed
                }
                () if !cells.refutes(TO_SERVE) => Service::Served,
                () if serves_some => Service::Partly,
                () => Service::NotServed,
            }
        };
        if fronts.is_empty() && !has_free_address {
            // A client may choose any node. One without a report may well be serving.
            let admits = |(node, _): &&Entry<'_>| {
                node.drain.is_none() && (node.fitness.is_ready || !node.has_reported())
            };
            return entries.iter().filter(admits).map(on).min().unwrap_or(Service::NotServed);
        }
        let services = fronts.iter().map(on).chain(has_free_address.then_some(Service::NotServed));
        match Vec::from_iter(BTreeSet::from_iter(services))[..] {
            [everywhere] => everywhere,
            _ => Service::Partly,
        }
    }

    /// What would happen if one of the share's nodes died now, and how many nodes may fail. `elsewhere` are
    /// the nodes of the other sites.
    fn outlook(
        &self,
        entries: &[Entry<'_>],
        elsewhere: &[Entry<'_>],
        fronts: &[Entry<'_>],
    ) -> (Outlook, usize) {
        let candidates =
            Vec::from_iter(entries.iter().copied().filter(|(node, _)| node.fitness.is_in_service));
        let available =
            Vec::from_iter(candidates.iter().copied().filter(|(node, _)| node.fitness.is_available));
        let mut sources = Vec::from_iter(fronts.iter().copied().filter(|(node, _)| node.up));
        if sources.is_empty() {
            sources.clone_from(&available);
        }
        let fails_after = |source: &Entry<'_>| {
            source.1.rules_out(OF_SOURCE)
                || self.cuts_survivors_of(source.0)
                || may_fail_at(&without(&candidates, source), self.steers_clients)
        };
        let all = || entries.iter().chain(elsewhere);
        if all().any(|(_, cells)| cells.rules_out(OF_ANY_NODE)) || sources.iter().any(fails_after) {
            return (Outlook::WouldFail, 0);
        }
        // Without any SMB service there is no handle to lose.
        let only_votes = all().all(|(node, _)| !node.up && !node.has_samba() && node.drain.is_none());
        let spares_unless = |is_unfit: fn(&Cells, &[Obligation]) -> bool| {
            let successors = |source: &Entry<'_>| {
                without(&available, source).iter().filter(|(_, cells)| !is_unfit(cells, ALL)).count()
            };
            let spares = sources.iter().map(successors).min();
            spares.unwrap_or(if only_votes { usize::MAX } else { 0 }).min(self.spare_votes)
        };
        if spares_unless(Cells::rules_out) == 0 {
            return (Outlook::NoSpare, 0);
        }
        let spares = spares_unless(Cells::refutes);
        if spares == 0 || all().any(|(_, cells)| cells.refutes(OF_ANY_NODE)) {
            return (Outlook::Unverified, 0);
        }
        let doubt = |(node, cells): &Entry<'_>| match () {
            () if available.iter().any(|(it, _)| it.node_id == node.node_id) => cells.worst_doubt(),
            () if node.fitness.votes || (node.up && !node.has_reported()) => {
                cells.worst(&[Obligation::Commit])
            }
            () => Standing::Unspecified,
        };
        // Only the public addresses keep clients away from such a node. Nothing proves that all use them.
        let must_be_avoided = |entry @ (node, cells): &Entry<'_>| {
            node.up
                && node.drain.is_none()
                && cells.refutes(&ALL[1..])
                && !without(&sources, entry).is_empty()
        };
        match all().map(doubt).max().unwrap_or_default() {
            Standing::Unproved | Standing::Refuted => (Outlook::Unverified, 0),
            Standing::Standby | Standing::Untried => (Outlook::Unverified, spares),
            _ if entries.iter().any(must_be_avoided) => (Outlook::Unverified, spares),
            Standing::Proved | Standing::Unspecified => (Outlook::Protected, spares),
        }
    }
}

/// Whether clients may arrive at one of `targets` on which the takeover fails. `are_steered` says whether all
/// clients use public addresses.
fn may_fail_at(targets: &[Entry<'_>], are_steered: bool) -> bool {
    // A node that cannot take over leaves a public address to one that can.
    let avoid_faults = are_steered && targets.iter().any(|(node, _)| node.up && node.fitness.can_take_over);
    // A node that cannot commit gets no clients, like a dead one.
    !avoid_faults && targets.iter().any(|(_, cells)| cells.rules_out(&ALL[1..]))
}

fn without<'a>(entries: &[Entry<'a>], (left_out, _): &Entry<'_>) -> Vec<Entry<'a>> {
    entries.iter().copied().filter(|(node, _)| node.node_id != left_out.node_id).collect()
}
