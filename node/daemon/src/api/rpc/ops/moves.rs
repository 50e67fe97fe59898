//! The checks before a share is moved or synchronised. The replicated state repeats those on which the safety
//! of the data depends.

use std::collections::BTreeSet;

use health::Topic;
use health::prediction::is_lost_in_drain;
use health::{Verdict, ago};
use proto::pb::ops::v1 as pb;
use proto::pb::smb::v1::JobKind as PbKind;
use statedb::{
    Arbiter, Command, JobKind, JobOrder, NodeId, Outcome, Owner, PlacementChange, ShareName, Site, State,
};
use steering::public_addresses::config::{key, leading_to};
use support::os;
use tonic::Status;

use super::{ENDANGERED_MAX, OpsService};

/// A job that is being checked.
struct Plan<'a> {
    share: &'a ShareName,
    order: JobOrder,
    /// The site that has the current copy, and that of the target.
    current: Site,
    site: Site,
    verdict: Verdict,
    response: pb::MoveShareResponse,
}

fn refusal(why: impl Into<String>) -> Status {
    Status::failed_precondition(why)
}

fn newest_incarnation(state: &State, node: NodeId) -> Option<Owner> {
    Some(Owner { node, incarnation: state.node(node)?.incarnation })
}

impl OpsService {
    /// See `Ops.MoveShare`.
    pub(super) async fn begin_job(
        &self,
        request: &pb::MoveShareRequest,
    ) -> Result<pb::MoveShareResponse, Status> {
        let share = &ShareName::new(&request.share);
        let mut plan = self.plan(share, request).await?;
        let is_there = self.has_nothing_to_do(&plan);
        let is_known = plan.verdict.shares.iter().any(|status| status.share == share.as_str());
        if request.share.is_empty() || (is_there && !is_known) {
            return Err(Status::not_found(format!(
                "there is no protected share \"{share}\": see `holdfast shares`"
            )));
        }
        if is_there {
            return Ok(pb::MoveShareResponse { is_there: true, ..plan.response });
        }
        let from = plan.order.from.map(|from| from.node).filter(|_| plan.order.kind != JobKind::Disaster);
        let of_source = async { self.report_on_share(from?, share).await };
        let (source, target) = tokio::join!(of_source, self.report_on_share(plan.order.to.node, share));
        let target = target.ok_or_else(|| unanswered(plan.order.to.node))?;
        let mut reports = vec![(plan.order.to.node, target)];
        if let Some(from) = from.filter(|from| self.raft.read(|state| state.is_service_up(*from))) {
            reports.push((from, source.ok_or_else(|| unanswered(from))?));
        }
        for (node, report) in &reports {
            if let Some(why) = &report.share.as_ref().ok_or_else(|| unanswered(*node))?.obstacle {
                return Err(refusal(format!("node {node}: {why}")));
            }
        }
        let directories =
            reports.iter().filter_map(|(_, report)| report.share.as_ref()?.directory.as_deref());
        plan.order.directories = directories.map(statedb::Directory::new).collect();
        self.check_clients_can_follow(&mut plan, &reports)?;
        self.raft
            .read(|state| state.check_job(share, &plan.order))
            .map_err(|why| refusal(why.to_string()))?;
        match plan.order.kind {
            JobKind::Sync => {}
            JobKind::Move => self.list_open_files(&mut plan, reports.get(1).map(|(_, report)| report)).await,
            JobKind::Disaster => self.describe_disaster(&mut plan),
        }
        plan.judge_target();
        let Plan { order, response, .. } = plan;
        if request.dry_run || !(request.force || response.warnings.is_empty()) {
            return Ok(response);
        }
        let begin = PlacementChange::Begin { share: share.clone(), order };
        if let Outcome::Rejected(why) = self.commit(Command::ChangePlacement(Box::new(begin))).await? {
            return Err(refusal(why.to_string()));
        }
        let job = self.raft.read(|state| Some(state.placement(share)?.job.as_ref()?.id));
        Ok(pb::MoveShareResponse { job, ..response })
    }

    async fn plan<'a>(
        &self,
        share: &'a ShareName,
        request: &pb::MoveShareRequest,
    ) -> Result<Plan<'a>, Status> {
        let kind = match request.kind() {
            PbKind::Unspecified | PbKind::Move => JobKind::Move,
            PbKind::Sync => JobKind::Sync,
            PbKind::Disaster => JobKind::Disaster,
        };
        self.parts.exchange_reports().await;
        let verdict = self.parts.verdict();
        if !verdict.has_quorum {
            return Err(Status::unavailable(
                "no leader with a quorum is reachable: if the other nodes are lost, run `holdfast quorum force` first",
            ));
        }
        let (order, current, site) = self.raft.read(|state| {
            let mut node = NodeId(request.node_id);
            // The standby of a pair may not have the storage, and must not take it.
            if kind == JobKind::Sync && state.node(node).is_some() && !state.is_remote(node) {
                node = self.front(state, &verdict, share, Site::MAIN, None).map_or(node, |front| front.node);
            }
            let from = || self.front(state, &verdict, share, state.current_site(share), Some(node));
            let to = newest_incarnation(state, node).filter(|to| state.is_up(*to)).ok_or_else(|| {
                refusal(format!(
                    "node {node} is no file server, or its smbd does not run: see `holdfast nodes`"
                ))
            })?;
            if state.node(node).is_some_and(|node| node.arbiter == Arbiter::SmbCluster) {
                return Err(refusal("all nodes serve every share at once: use `holdfast addresses move`"));
            }
            let order = JobOrder {
                kind,
                from: state.assigned_node(share).or_else(from),
                to,
                addresses: BTreeSet::new(),
                directories: BTreeSet::new(),
                pins: false,
                force: request.force,
                overwrite: request.overwrite,
            };
            Ok((order, state.current_site(share), state.site_of(node)))
        })?;
        let response = pb::MoveShareResponse { from: order.from.map(|from| from.node.0), ..<_>::default() };
        Ok(Plan { share, order, current, site, verdict, response })
    }

    /// The node of a site that has the share's address, or else the one that most likely has its storage.
    fn front(
        &self,
        state: &State,
        verdict: &Verdict,
        share: &ShareName,
        site: Site,
        except: Option<NodeId>,
    ) -> Option<Owner> {
        let addresses = self.addresses_of(site, share);
        let holder = addresses.iter().find_map(|address| state.address_owner(address));
        let others = verdict.nodes.iter().filter(|node| Some(NodeId(node.node_id)) != except);
        let others = others.filter_map(|node| Some((node, newest_incarnation(state, NodeId(node.node_id))?)));
        let others = others.filter(|(_, it)| state.is_up(*it) && state.site_of(it.node) == site);
        let best = others.min_by_key(|(node, it)| {
            (!state.is_in_service(*it), node.fitness.is_standby, !node.serves_shares)
        });
        holder.or(best.map(|(_, owner)| owner))
    }

    /// The public addresses through which clients reach a share at a site.
    fn addresses_of(&self, site: Site, share: &ShareName) -> BTreeSet<statedb::PublicAddress> {
        let addresses = leading_to(&self.parts.addresses.get(), share);
        addresses.iter().filter(|_| site == Site::MAIN).map(key).collect()
    }

    fn has_nothing_to_do(&self, Plan { order, current, site, .. }: &Plan<'_>) -> bool {
        current == site
            && (order.kind != JobKind::Move || order.from == Some(order.to) || *site != Site::MAIN)
    }

    async fn report_on_share(&self, node: NodeId, share: &ShareName) -> Option<pb::NodeReport> {
        match node == self.raft.id() {
            true => Some(self.parts.report_on_share(share).await),
            false => self.raft.peer_client().report_on_share(node, share).await,
        }
    }

    /// Decides whether the clients follow through a public address or through DFS. Fails if they cannot.
    fn check_clients_can_follow(
        &self,
        Plan { share, order, current, site, verdict, response }: &mut Plan<'_>,
        reports: &[(NodeId, pb::NodeReport)],
    ) -> Result<(), Status> {
        let to = order.to.node;
        let addresses = self.addresses_of(*site, share);
        if current != site || addresses.is_empty() {
            for (node, report) in reports {
                let host = |node: NodeId| report.share.as_ref()?.dfs_hosts.get(&node.0);
                if host(to).is_none() || host(to) == order.from.and_then(|from| host(from.node)) {
                    return Err(refusal(format!(
                        "the clients could not follow: [samba.dfs] of node {node} has no link that leads to share {share} on node {to}"
                    )));
                }
            }
        }
        if order.kind == JobKind::Sync {
            return Ok(());
        }
        let others = verdict.shares.iter().map(|status| ShareName::new(&status.share));
        let mut others = others.filter(|other| other != *share);
        let neighbour = others.find(|other| !self.addresses_of(*site, other).is_disjoint(&addresses));
        let target = Some(order.to);
        let is_elsewhere = |address: &&_| self.raft.read(|state| state.address_owner(address)) != target;
        match (neighbour, addresses.iter().find(is_elsewhere)) {
            (Some(other), Some(address)) => {
                let advice = match current == site {
                    true => "give the share an address of its own, or drain the node",
                    false => "move the share to the node that has the address",
                };
                return Err(refusal(format!(
                    "the clients could not follow: they use the address {address}, which also serves share {other}; {advice}"
                )));
            }
            (Some(_), None) => {}
            (None, _) => order.addresses = addresses.iter().filter(is_elsewhere).cloned().collect(),
        }
        // If a cluster manager moves the target's address, that decides which node the clients reach.
        let hosts = reports.first().and_then(|(_, report)| report.share.as_ref()).map(|it| &it.dfs_hosts);
        let has_common_host = hosts.is_some_and(|hosts| {
            hosts.iter().any(|(node, host)| *node != to.0 && Some(host) == hosts.get(&to.0))
        });
        order.pins = addresses.is_empty() && !has_common_host;
        if current != site || order.pins {
            let note = "clients follow when they ask for a DFS referral again; those that do not use DFS are refused";
            response.notes.push(note.to_owned());
            // A node that cannot write its links would go on sending clients to the source.
            let steering =
                verdict.warnings().filter(|it| Topic::Addresses.is_of(it) && !it.node_ids.is_empty());
            response.warnings.extend(steering.map(|found| found.text.clone()));
        }
        Ok(())
    }

    /// Adds the open files that the move would lose. `source` is the report of the source.
    async fn list_open_files(&self, plan: &mut Plan<'_>, source: Option<&pb::NodeReport>) {
        let (servers, opens) = (self.parts.servers(), self.raft.read(State::copy_opens));
        let (share, keeps_handles, from) = (plan.share.clone(), plan.current == plan.site, plan.order.from);
        let (mut count, mut files) = os::run_blocking(move || {
            // A client loses its connection, and so also some durable opens in the source's other shares.
            let in_share = opens.iter().filter(|open| open.description.share == share);
            let clients = BTreeSet::from_iter(in_share.map(|open| open.description.client_guid.0));
            let lost = servers.predict_all(&opens).filter(|(open, survival)| {
                let (is_in_share, client) = (open.description.share == share, open.description.client_guid.0);
                let is_disconnected = is_in_share || (open.holder() == from && clients.contains(&client));
                (is_in_share && !keeps_handles)
                    || (is_disconnected && is_lost_in_drain(*survival) == Some(true))
            });
            let mut lost = lost.map(|(open, _)| pb::NonDurableOpen {
                user: open.description.durable_owner.0.to_string(),
                path: open.description.path.to_string(),
            });
            let files = Vec::from_iter(lost.by_ref().take(ENDANGERED_MAX));
            ((files.len() + lost.count()) as u64, files)
        })
        .await;
        match source.map(|report| report.non_durable_opens.clone()) {
            Some(Some(others)) => {
                count += others.number;
                files.extend(others.some);
            }
            Some(None) => plan.response.warnings.push("the source cannot list its open files".to_owned()),
            None => {}
        }
        if count > 0 {
            let why = if keeps_handles { "would not survive" } else { "do not move to another site" };
            plan.response.warnings.push(format!("open files {why}, so clients lose {count}"));
        }
        plan.response.open_files = Some(pb::NonDurableOpens { number: count, some: files });
    }

    fn describe_disaster(&self, Plan { share, order, site, response, .. }: &mut Plan<'_>) {
        let placement = self.raft.read(|state| state.placement(share).cloned()).unwrap_or_default();
        response.synced_unix_ms = placement.copies.get(site).and_then(|copy| copy.synced_unix_ms);
        match response.synced_unix_ms {
            Some(at) => response.notes.insert(0, format!(
                "the last complete synchronisation to {site} began {}: later changes are missing there, or incomplete",
                ago(os::unix_ms().saturating_sub(at))
            )),
            None => response.warnings.push(format!("no synchronisation to {site} is known: it may have nothing")),
        }
        let runs = |from: &Owner| {
            self.parts.smbd.replica.is_reachable(from.node) && self.raft.read(|it| it.is_up(*from))
        };
        if let Some(from) = order.from.filter(runs) {
            let node = from.node;
            response.warnings.push(format!(
                "node {node} runs, and has the current copy: without --disaster, no change is lost"
            ));
        }
    }
}

impl Plan<'_> {
    /// Warns of what the target has found, if that would keep it from serving the share.
    fn judge_target(&mut self) {
        if self.order.kind != JobKind::Sync {
            let obstacles = self.verdict.obstacles_to_move(self.share.as_str(), self.order.to.node.0);
            self.response.warnings.extend(obstacles);
        }
    }
}

fn unanswered(node: NodeId) -> Status {
    Status::unavailable(format!("node {node} does not answer, or does not run Samba: see `holdfast status`"))
}
