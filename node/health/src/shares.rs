//! Answers the two questions for one row of the table: is the share served now, and what would happen if its
//! node died now?

use std::collections::BTreeSet;

use proto::pb::ops::v1::{Awaited, NodeStatus, Obligation, Outlook, Service, ShareStatus, Standing, Wait};
use statedb::Site;

use crate::table::{ALL, Cells, OF_ANY_NODE, OF_SOURCE, Row, TO_SERVE};
use crate::{Evidence, has_reported, has_samba, is_file_server, is_out_of_service, majority, site_of};

/// The verdict on one share.
pub(crate) struct Answer {
    pub(crate) status: ShareStatus,
    /// How many nodes may fail, whichever they are.
    pub(crate) tolerance: u32,
    /// What the share's clients are waiting for.
    pub(crate) waits: Vec<Wait>,
    /// Whether the share is local, or works nowhere and has no open files.
    pub(crate) is_exception: bool,
}

/// A node with its cells in one share.
type Entry<'a> = (&'a NodeStatus, &'a Cells);

/// The evidence, after its nodes have been judged.
pub(crate) struct Cluster<'a> {
    evidence: &'a Evidence<'a>,
    /// How many votes the quorum can do without.
    spare_votes: usize,
    needs_smbd: bool,
    steers_clients: bool,
}

impl<'a> Cluster<'a> {
    pub(crate) fn of(evidence: &'a Evidence<'a>) -> Self {
        let votes = evidence.nodes.iter().filter(|node| node.votes && evidence.has_quorum).count();
        let spare_votes = votes.saturating_sub(majority(&evidence.nodes));
        Self {
            evidence,
            spare_votes,
            needs_smbd: evidence.needs_smbd(),
            steers_clients: evidence.steers_clients(),
        }
    }

    pub(crate) fn answer(&self, row: &Row<'_>) -> Answer {
        let (entries, elsewhere): (Vec<_>, Vec<_>) =
            self.evidence.nodes.iter().zip(&row.cells).partition(|(node, _)| site_of(node) == row.site);
        let placement = self.evidence.placements.get(&row.share);
        let owner = self.evidence.serving.get(&row.share).copied();
        let addresses =
            if row.site == Site::MAIN { self.evidence.addresses_of(&row.share) } else { Vec::new() };
        // The census may be some seconds old.
        let has_opens = |node: &NodeStatus| {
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
        let (opens, surviving) = row.census.map_or((0, 0), |census| (census.opens, census.surviving));
        Answer {
            status: ShareStatus {
                share: row.share.clone(),
                owner,
                opens,
                service: service.into(),
                outlook: outlook.into(),
                would_survive: if outlook <= Outlook::Unverified { surviving } else { 0 },
                placement: placement.map(Into::into),
                node_ids: fronts.iter().map(|(node, _)| node.node_id).collect(),
            },
            tolerance: u32::try_from(tolerance).unwrap_or(u32::MAX),
            waits,
            is_exception: row.is_local || ((row.is_broken || is_forgotten) && opens == 0),
        }
    }

    /// Whether a node is a file server to which clients may go.
    pub(crate) fn is_in_service(&self, node: &NodeStatus) -> bool {
        has_reported(node) && (node.up || has_samba(node)) && !is_out_of_service(node, self.steers_clients)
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
            let admits =
                |(node, _): &&Entry<'_>| node.drain.is_none() && (node.is_ready || !has_reported(node));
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
        let candidates = Vec::from_iter(entries.iter().copied().filter(|(node, _)| self.is_in_service(node)));
        let available = Vec::from_iter(candidates.iter().copied().filter(|entry| self.is_available(entry)));
        let mut sources = Vec::from_iter(fronts.iter().copied().filter(|(node, _)| node.up));
        if sources.is_empty() {
            sources.clone_from(&available);
        }
        let fails_after = |source: &Entry<'_>| {
            source.1.refutes(OF_SOURCE) || may_fail_at(&without(&candidates, source), self.steers_clients)
        };
        let all = || entries.iter().chain(elsewhere);
        if all().any(|(_, cells)| cells.refutes(OF_ANY_NODE)) || sources.iter().any(fails_after) {
            return (Outlook::WouldFail, 0);
        }
        let successors = |source: &Entry<'_>| {
            without(&available, source).iter().filter(|(_, cells)| !cells.refutes(ALL)).count()
        };
        // Without any SMB service there is no handle to lose.
        let only_votes = all().all(|(node, _)| !node.up && !has_samba(node) && node.drain.is_none());
        let spares = sources.iter().map(successors).min().unwrap_or(if only_votes { usize::MAX } else { 0 });
        let spares = spares.min(self.spare_votes);
        let doubt = |(node, cells): &Entry<'_>| match () {
            () if available.iter().any(|(it, _)| it.node_id == node.node_id) => cells.worst_doubt(),
            () if node.votes || (node.up && !has_reported(node)) => cells.worst(&[Obligation::Commit]),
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
            _ if spares == 0 => (Outlook::NoSpare, 0),
            Standing::Unproved | Standing::Refuted => (Outlook::Unverified, 0),
            Standing::Standby | Standing::Untried => (Outlook::Unverified, spares),
            _ if entries.iter().any(must_be_avoided) => (Outlook::Unverified, spares),
            Standing::Proved | Standing::Unspecified => (Outlook::Protected, spares),
        }
    }

    /// Whether a node would accept clients, whether or not it could then serve them.
    fn is_available(&self, (node, cells): &Entry<'_>) -> bool {
        is_file_server(node)
            && !node.is_unhealthy
            && (node.up || !self.needs_smbd)
            && !cells.refutes(&[Obligation::Commit])
    }
}

/// Whether clients may arrive at one of `targets` on which the takeover fails. `are_steered` says whether all
/// clients use public addresses.
fn may_fail_at(targets: &[Entry<'_>], are_steered: bool) -> bool {
    // A node that cannot take over leaves a public address to one that can.
    let avoid_faults = are_steered && targets.iter().any(|(node, _)| node.up && node.can_take_over);
    // A node that cannot commit gets no clients, like a dead one.
    !avoid_faults && targets.iter().any(|(_, cells)| cells.refutes(&ALL[1..]))
}

fn without<'a>(entries: &[Entry<'a>], (left_out, _): &Entry<'_>) -> Vec<Entry<'a>> {
    entries.iter().copied().filter(|(node, _)| node.node_id != left_out.node_id).collect()
}
