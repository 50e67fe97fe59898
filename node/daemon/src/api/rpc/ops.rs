//! The operator API: the cluster's state as this node sees it, and its settings.
//!
//! Reads are served from the local replica and may be stale. The status includes the last applied index.

mod addresses;
mod moves;

use std::sync::Arc;

use cluster::history::SAMPLE_MS;
use cluster::net::RpcResult;
use cluster::net::access::Caller;
use cluster::net::audit::Changed;
use cluster::raft::{ProposeError, REPORT_ON_OPENS_TIMEOUT, RaftNode};
use cluster::settings::Values;
use health::drain::{Checks, Losses};
use health::prediction::is_lost_in_drain;
use health::{Judged, Topic};
use proto::pb::events::v1 as events;
use proto::pb::ops::v1 as pb;
use proto::pb::ops::v1::change_nodes_request::Change;
use proto::pb::ops::v1::ops_server::{Ops, OpsServer};
use proto::pb::smb::v1 as smb;
use statedb::{
    ChangeSettings, Command, DrainCause, DurableFileId, JobStep, Millis, NodeId, Outcome, PlacementChange,
    Rejection, RemediationLimit, Settings, ShareName, State, StorageChange, StorageState,
};
use steering::public_addresses;
use support::config::is_loopback;
use support::os::{self, unix_ms};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::REQUEST_LEN_MAX;
use super::listing::{Listings, Predictor, READ_TIMEOUT, without_image};
use crate::parts::Parts;

/// The maximum number of events, and likewise of reclaim attempts, that are returned to
/// `holdfast handles explain`. Without a limit, any SMB client could inflate the response by repeatedly
/// trying to reclaim the handle.
const EXPLAINED_MAX: usize = 100;

/// The maximum number of opens that the checks before a drain name.
const ENDANGERED_MAX: usize = 100;

/// The service for operators.
#[derive(Clone, Debug)]
pub(crate) struct OpsService {
    raft: Arc<RaftNode>,
    parts: Arc<Parts>,
    process_nonce: u64,
    listings: Listings,
}

impl OpsService {
    /// Builds the service for registration with a gRPC server. `process_nonce` is a random number that
    /// identifies this process.
    #[must_use]
    pub(crate) fn server(parts: Arc<Parts>, process_nonce: u64) -> OpsServer<Self> {
        let raft = Arc::clone(&parts.raft);
        let listings = Listings::new(Arc::clone(&raft), READ_TIMEOUT);
        let service = Self { raft, parts, process_nonce, listings };
        OpsServer::new(service).max_decoding_message_size(REQUEST_LEN_MAX)
    }

    /// The opens of a node that are not durable. Returns `None` if they are unknown.
    async fn non_durable_opens(&self, node: NodeId) -> Option<pb::NonDurableOpens> {
        if node.0 != self.parts.config.node.id {
            return self.raft.peer_client().non_durable_opens(node).await;
        }
        timeout(REPORT_ON_OPENS_TIMEOUT, self.parts.non_durable_opens()).await.ok().flatten()
    }

    /// Finds the opens of a node that a drain would or might lose. Only the fields about those are set.
    async fn endangered_opens(&self, node: NodeId) -> pb::DrainNodeResponse {
        let (servers, opens) = (self.parts.servers(), self.raft.read(State::copy_opens));
        let find = move || {
            let mut found = pb::DrainNodeResponse::default();
            for (open, survival) in servers.predict_all(&opens) {
                let is_here = open.connected_through().is_some_and(|owner| owner.node == node);
                let Some(is_lost) = is_lost_in_drain(survival).filter(|_| is_here) else { continue };
                found.lost_opens += u64::from(is_lost);
                if found.endangered.len() < ENDANGERED_MAX {
                    found.endangered.push((&without_image(open)).into());
                    found.reasons.push(survival.into());
                }
            }
            found
        };
        os::run_blocking(find).await
    }

    /// The notes of `holdfast status`: information that requires no action.
    fn notes(&self, state: &State) -> Vec<String> {
        let Some(settings) = state.settings() else { return Vec::new() };
        let cluster = &self.parts.config.cluster;
        let here = Values {
            // If the configuration file omits a setting, use the cluster's value for it, so that no
            // difference is reported. Using the built-in default instead could show a difference, because the
            // default may have changed since the cluster was created.
            timing: cluster.timing.or(settings.timing.into()),
            limits: cluster.limits.or(settings.limits.into()),
            ..Values::of_cluster(settings)
        };
        let difference = here.difference_from(Values::of_cluster(settings));
        let difference = difference.map(|difference| {
            format!(
                "the configuration file of node {} has other settings than the cluster, which have no effect: {difference}",
                self.parts.config.node.id
            )
        });
        let earlier = settings.earlier.map(|_| {
            "the timeouts were changed: the safer of the earlier and the new ones apply until the longer node_down_after_ms has passed"
                .to_owned()
        });
        let limit = (settings.remediation != RemediationLimit::default()).then(|| {
            format!("automatic steps are limited by the setting remediation={}", settings.remediation)
        });
        difference.into_iter().chain(earlier).chain(limit).chain(self.outdated_addresses()).collect()
    }

    /// A note on the nodes that still need the upgrade. Returns `None` if no upgrade is in progress.
    fn upgrade_in_progress(&self, nodes: &[Judged]) -> Option<String> {
        let report = |id: NodeId| nodes.iter().find(|node| node.node_id == id.0)?.report.as_ref();
        let nodes =
            self.raft.settings_changes.nodes_to_upgrade().into_iter().map(|node| match report(node) {
                Some(report) => format!("node {node} still has version {}", report.version),
                None => format!("node {node} does not answer"),
            });
        let nodes: Vec<_> = nodes.collect();
        (!nodes.is_empty()).then(|| {
            format!(
                "an upgrade is in progress: {}; new features take effect when every node has the new version",
                nodes.join(", ")
            )
        })
    }

    /// Proposes a command, and waits until this node has applied it, so that the caller's next read sees it.
    /// The command must be idempotent.
    async fn commit(&self, command: Command) -> Result<Outcome, Status> {
        let proposed = match self.raft.propose(command.clone()).await {
            // Retry once, because the leader may have changed. That happens whenever the leader is drained.
            Err(ProposeError::Unknown) => self.raft.propose(command).await.or(Err(ProposeError::Unknown)),
            proposed => proposed,
        };
        let (log_id, outcome) = proposed.map_err(|error| Status::unavailable(error.to_string()))?;
        self.raft.applied_through(log_id.index).await;
        Ok(outcome)
    }

    /// Like [`Self::commit`], but a rejection is an error.
    async fn carry_out(&self, command: Command) -> Result<(), Status> {
        match self.commit(command).await? {
            Outcome::Updated | Outcome::Closed => Ok(()),
            Outcome::Rejected(rejection @ (Rejection::NodeNotFound(_) | Rejection::OpenNotFound(_))) => {
                Err(Status::not_found(rejection.to_string()))
            }
            Outcome::Rejected(rejection @ Rejection::OpenConnected { open, .. }) => Err(
                Status::failed_precondition(format!("{rejection}: {}", self.how_to_close_connected(open))),
            ),
            Outcome::Rejected(Rejection::NodeDrained(other)) => Err(Status::failed_precondition(format!(
                "no other node can take this node's clients: run `holdfast nodes undrain {other}` first"
            ))),
            other => Err(Status::internal(other.to_string())),
        }
    }

    /// Advice for an operator who has tried to close an open that the cluster counts as connected.
    fn how_to_close_connected(&self, open: DurableFileId) -> &'static str {
        // During a reclaim, an open counts as connected as soon as a node has reserved it, before any `smbd`
        // process has it. We recognise this case because the failover history still lists the open as waiting
        // for its client.
        if self.raft.applied.history().failover_of(open).is_some() {
            "that node has reserved the handle for a client that is reclaiming its handles. Try again in a few \
             seconds, when the client has finished"
        } else {
            "only a handle of a disconnected client can be closed here. On that node, `smbstatus -L` names its \
             smbd process, and `smbcontrol PID close-share SHARE` closes the client's files"
        }
    }

    /// Whether a node has clients, or may get some.
    fn may_have_clients(&self, id: u64) -> bool {
        let has_shares = self.raft.read(|state| state.shares().any(|(_, serving)| serving.node.0 == id));
        let is_in_use = |node: &Judged| node.up && (node.drain.is_none() || node.opens > 0 || has_shares);
        self.parts.verdict().nodes.iter().any(|node| node.node_id == id && is_in_use(node))
    }

    fn settings(&self) -> Result<Settings, Status> {
        let settings = self.raft.read(|state| state.settings().copied());
        settings
            .ok_or_else(|| Status::unavailable("the cluster has no settings yet: no leader has been elected"))
    }
}

/// The last [`EXPLAINED_MAX`] entries, in order.
fn newest<T>(entries: Vec<T>) -> impl Iterator<Item = T> {
    let surplus = entries.len().saturating_sub(EXPLAINED_MAX);
    entries.into_iter().skip(surplus)
}

/// Wraps `message` in a gRPC response, and attaches `changed`, which describes the change for the audit log.
fn audited<T>(message: T, changed: String) -> Response<T> {
    let mut response = Response::new(message);
    response.extensions_mut().insert(Changed(changed));
    response
}

fn settings_response(settings: &Settings) -> pb::SettingsResponse {
    let named = Values::of_cluster(settings).named().into_iter();
    let settings_of_cluster = named.map(|(name, value)| pb::Setting { name: name.to_owned(), value });
    pb::SettingsResponse {
        settings: settings_of_cluster.collect(),
        earlier_times_apply: settings.earlier.is_some(),
    }
}

#[tonic::async_trait]
impl Ops for OpsService {
    async fn status(&self, request: Request<pb::StatusRequest>) -> RpcResult<pb::StatusResponse> {
        let is_node = request.extensions().get().is_some_and(Caller::is_node);
        if request.into_inner().with_reports {
            self.parts.exchange_reports().await;
        }
        self.parts.count_opens_afresh().await;
        let verdict = if is_node { self.parts.verdict_without_accounts() } else { self.parts.verdict() };
        // A failover right after this status must not act on an older verdict.
        self.parts.pass_on_verdict(&verdict);
        let is_protected = verdict.is_protected();
        let summary = verdict.summary();
        let severity = verdict.severity();
        let has_quorum = verdict.has_quorum;
        let upgrade = self.upgrade_in_progress(&verdict.nodes);
        let warnings = verdict.warnings().map(|found| found.text.clone()).collect();
        let notes = self.raft.read(|state| self.notes(state)).into_iter().chain(upgrade);
        let notes =
            notes.map(|text| pb::Finding { level: pb::Level::Note.into(), ..Topic::Settings.finding(text) });
        let findings = Vec::from_iter(notes.chain(verdict.findings));
        let notes = findings.iter().filter(|found| found.level() == pb::Level::Note);
        let notes = notes.map(|found| found.text.clone()).collect();
        let raft = self.raft.status();
        let quorum_age_ms = self.raft.last_quorum_acked().map(|acked| Millis::from(acked.elapsed()).0);
        let troubles = self.raft.applied.events().troubles();
        let response = self.raft.read(|state| pb::StatusResponse {
            node_id: self.parts.config.node.id,
            version: crate::version().to_owned(),
            role: raft.role.to_owned(),
            term: raft.term,
            // Report the leader only if it has a quorum.
            leader: raft.leader.filter(|_| has_quorum).map(|node| node.0),
            last_log_index: raft.last_log_index,
            applied_index: state.applied().map(|log_id| log_id.index),
            now_ms: state.now().0,
            quorum_age_ms,
            opens: state.opens_len() as u64,
            disconnected_opens: state.disconnected_len() as u64,
            nodes: verdict.nodes.into_iter().map(Into::into).collect(),
            shares: verdict.shares,
            open_files: Some(verdict.open_files),
            waits: verdict.waits,
            severity,
            warnings,
            condition: verdict.condition.into(),
            is_protected,
            failure_tolerance: verdict.failure_tolerance,
            summary,
            relaxed_shares: verdict.relaxed_shares.into_iter().collect(),
            process_nonce: self.process_nonce,
            deletes_pending: state.deletes_pending().len() as u64,
            contradictions: troubles.contradictions,
            conflicts_refused: troubles.conflicts_refused,
            next_event: state.next_event(),
            has_quorum,
            notes,
            findings,
            cluster_id: self.raft.members().cluster_id,
            remediation: state.remediation_limit().to_string(),
            cluster_version: self.raft.timeouts().version().0,
        });
        Ok(Response::new(response))
    }

    async fn settings(&self, _: Request<pb::SettingsRequest>) -> RpcResult<pb::SettingsResponse> {
        Ok(Response::new(settings_response(&self.settings()?)))
    }

    async fn change_settings(
        &self,
        request: Request<pb::ChangeSettingsRequest>,
    ) -> RpcResult<pb::SettingsResponse> {
        let wanted = request.into_inner().settings;
        loop {
            let before = self.settings()?;
            let changed = wanted.iter().map(|setting| (setting.name.as_str(), setting.value));
            let values = Values::of_cluster(&before).with(changed);
            let values = values.map_err(|problems| Status::invalid_argument(problems.to_string()))?;
            self.raft
                .read(|state| state.check_new_limits(&values.limits.into()))
                .map_err(|error| Status::invalid_argument(error.to_string()))?;
            let change = ChangeSettings { after: Some(before.changed_at), change: values.into() };
            match self.commit(Command::ChangeSettings(Box::new(change))).await? {
                Outcome::SettingsChanged => {
                    let response = settings_response(&self.settings()?);
                    let changed = wanted.iter().map(|pb::Setting { name, value }| format!("{name}={value}"));
                    return Ok(audited(response, changed.collect::<Vec<_>>().join(" ")));
                }
                Outcome::Rejected(Rejection::SettingsOutdated) => {}
                other => return Err(Status::internal(other.to_string())),
            }
        }
    }

    async fn transfer_leadership(
        &self,
        request: Request<pb::TransferLeadershipRequest>,
    ) -> RpcResult<pb::TransferLeadershipResponse> {
        let to = request.into_inner().node_id.map(NodeId);
        let (before, leader) = self.raft.hand_over.transfer(to).await?;
        let response = pb::TransferLeadershipResponse { before: before.0, leader: leader.0 };
        Ok(audited(response, format!("leader={leader}")))
    }

    async fn force_quorum(
        &self,
        request: Request<pb::ForceQuorumRequest>,
    ) -> RpcResult<pb::ForceQuorumResponse> {
        if !request.extensions().get().is_some_and(Caller::is_local) {
            return Err(Status::permission_denied(
                "`quorum force` must run on the node itself, without --address",
            ));
        }
        if request.into_inner().dry_run {
            self.raft.forced_quorum.check()?;
            return Ok(Response::new(pb::ForceQuorumResponse {}));
        }
        self.raft.forced_quorum.force()?;
        Ok(audited(pb::ForceQuorumResponse {}, "forced=true".to_owned()))
    }

    async fn check_quorum(&self, _: Request<pb::CheckQuorumRequest>) -> RpcResult<pb::CheckQuorumResponse> {
        self.commit(Command::Canary).await?;
        Ok(Response::new(pb::CheckQuorumResponse {}))
    }

    async fn restore_quorum(
        &self,
        _: Request<pb::RestoreQuorumRequest>,
    ) -> RpcResult<pb::RestoreQuorumResponse> {
        self.raft.membership_changes.restore_quorum().await?;
        Ok(audited(pb::RestoreQuorumResponse {}, "forced=false".to_owned()))
    }

    async fn drain_node(&self, request: Request<pb::DrainNodeRequest>) -> RpcResult<pb::DrainNodeResponse> {
        let pb::DrainNodeRequest { node_id, dry_run, force, opens_are_checked, for_stop } =
            request.into_inner();
        let id = NodeId(node_id);
        // Finding the non-durable opens takes seconds on a busy node, so a forced drain skips it.
        let looks_for_opens = !force && !opens_are_checked;
        let search = async { if looks_for_opens { self.non_durable_opens(id).await } else { None } };
        // Search for opens and fetch the reports concurrently. Otherwise a slow node would make the caller
        // wait for two timeouts in a row.
        let (non_durable_opens, ()) = tokio::join!(search, self.parts.exchange_reports());
        self.parts.count_opens_afresh().await;
        let endangered = if looks_for_opens { self.endangered_opens(id).await } else { Default::default() };
        let verdict = self.parts.verdict();
        let non_durable =
            if looks_for_opens { non_durable_opens.as_ref().map(|opens| opens.number) } else { Some(0) };
        let losses = Losses { non_durable, durable: endangered.lost_opens };
        let Checks { warnings, notes, targets } = Checks::of(&verdict, node_id, losses);
        let opens = verdict.nodes.iter().find(|node| node.node_id == node_id).map_or(0, |node| node.opens);
        let cause = if for_stop { DrainCause::Stop } else { DrainCause::Operator };
        let answer = self.raft.read(|state| {
            let node =
                state.node(id).ok_or_else(|| Status::not_found(Rejection::NodeNotFound(id).to_string()))?;
            let shares = state.shares().filter(|(_, serving)| serving.node == id);
            Ok::<_, Status>(pb::DrainNodeResponse {
                warnings,
                notes,
                drain: node.drained_at.filter(|_| node.drain_cause == cause),
                opens,
                shares: shares.map(|(share, _)| share.to_string()).collect(),
                targets,
                non_durable_opens,
                ..endangered
            })
        })?;
        if dry_run || answer.drain.is_some() || !(force || answer.warnings.is_empty()) {
            return Ok(Response::new(answer));
        }
        self.carry_out(if for_stop {
            Command::StopNode { node: id }
        } else {
            Command::DrainNode { node: id }
        })
        .await?;
        let drain = self.raft.read(|state| state.node(id).and_then(|node| node.drained_at));
        Ok(audited(pb::DrainNodeResponse { drain, ..answer }, format!("node_id={id} drained=true")))
    }

    async fn move_share(&self, request: Request<pb::MoveShareRequest>) -> RpcResult<pb::MoveShareResponse> {
        let request = request.into_inner();
        let response = self.begin_job(&request).await?;
        if response.job.is_none() {
            return Ok(Response::new(response));
        }
        let pb::MoveShareRequest { share, node_id, force, overwrite, .. } = &request;
        let kind = health::name_of(&request.kind().as_str_name()["JOB_".len()..]);
        Ok(audited(
            response,
            format!("share={share:?} node_id={node_id} job={kind} force={force} overwrite={overwrite}"),
        ))
    }

    async fn cancel_job(&self, request: Request<pb::CancelJobRequest>) -> RpcResult<pb::CancelJobResponse> {
        let share = ShareName::new(&request.into_inner().share);
        let newest = || self.raft.read(|state| state.placement(&share)?.job.clone());
        let job = newest().filter(|job| job.step != JobStep::Ended || job.failure.is_some());
        let job = job.ok_or_else(|| Status::failed_precondition(format!("share {share} has no job")))?.id;
        let cancel = PlacementChange::Cancel { share: share.clone(), job };
        self.carry_out(Command::ChangePlacement(Box::new(cancel))).await?;
        if newest().is_some_and(|now| now.id == job && now.failure.is_none()) {
            return Err(Status::failed_precondition(
                "it is too late: let the job end, and move the share back",
            ));
        }
        Ok(audited(pb::CancelJobResponse {}, format!("share={:?} cancelled=true", share.as_str())))
    }

    async fn placement(&self, request: Request<pb::PlacementRequest>) -> RpcResult<smb::Placement> {
        let share = ShareName::new(&request.into_inner().share);
        Ok(Response::new(self.raft.read(|state| state.placement(&share).map(Into::into)).unwrap_or_default()))
    }

    async fn change_nodes(
        &self,
        request: Request<pb::ChangeNodesRequest>,
    ) -> RpcResult<pb::ChangeNodesResponse> {
        let request = request.into_inner();
        let changed = match &request.change {
            None => return Err(Status::invalid_argument("ChangeNodesRequest.change is missing")),
            Some(Change::Add(node)) if self.parts.config.node.plain_text && !is_loopback(&node.address) => {
                return Err(Status::failed_precondition("without TLS, a node needs a loopback address"));
            }
            Some(Change::Remove(id)) if self.raft.liveness().has_quorum() && self.may_have_clients(*id) => {
                return Err(Status::failed_precondition(format!(
                    "node {id} may have clients: run `holdfast nodes drain {id}` first"
                )));
            }
            Some(Change::Add(_)) => "added",
            Some(Change::Remove(_)) => "removed",
        };
        let response = self.raft.membership_changes.change_nodes(request).await?;
        Ok(audited(response, format!("node_id={} {changed}=true", response.node_id)))
    }

    async fn undrain_node(
        &self,
        request: Request<pb::UndrainNodeRequest>,
    ) -> RpcResult<pb::UndrainNodeResponse> {
        let pb::UndrainNodeRequest { node_id, after_stop } = request.into_inner();
        let id = NodeId(node_id);
        if self.raft.read(|state| state.node(id).is_none()) {
            return Err(Status::not_found(Rejection::NodeNotFound(id).to_string()));
        }
        self.carry_out(if after_stop {
            Command::StartNode { node: id }
        } else {
            Command::UndrainNode { node: id }
        })
        .await?;
        Ok(audited(pb::UndrainNodeResponse {}, format!("node_id={id} drained=false")))
    }

    async fn confirm_fence(
        &self,
        request: Request<pb::ConfirmFenceRequest>,
    ) -> RpcResult<pb::ConfirmFenceResponse> {
        let node = NodeId(request.into_inner().node_id);
        let unfenced = || {
            let client = self.raft.read(|state| state.storage(node).cloned());
            client.filter(|client| client.awaits_fence() || client.state == StorageState::Unfenced)
        };
        let first = unfenced()
            .ok_or_else(|| Status::failed_precondition(format!("node {node} needs no storage fence")))?;
        // `ChangeStorage` is a compare-and-swap: it takes effect only if the node's storage state is
        // unchanged since `after`. A concurrent attempt to fence the node can change that state, so retry.
        while let Some(client) = unfenced().filter(|client| client.incarnation == first.incarnation) {
            let change = StorageChange::ConfirmFence { receipt: client.receipt };
            self.commit(Command::ChangeStorage { node, after: client.changed_at, change }).await?;
        }
        Ok(audited(pb::ConfirmFenceResponse {}, format!("node_id={node} fenced=true")))
    }

    async fn outdate_replica(
        &self,
        _: Request<pb::OutdateReplicaRequest>,
    ) -> RpcResult<pb::OutdateReplicaResponse> {
        self.parts.storage.outdate_other_replica().await.map_err(volume_status)?;
        Ok(audited(pb::OutdateReplicaResponse {}, "outdated=true".to_owned()))
    }

    async fn force_volume(&self, _: Request<pb::ForceVolumeRequest>) -> RpcResult<pb::ForceVolumeResponse> {
        self.parts.storage.force_volume().await.map_err(volume_status)?;
        Ok(audited(pb::ForceVolumeResponse {}, "forced=true".to_owned()))
    }

    async fn record_drill(
        &self,
        request: Request<pb::RecordDrillRequest>,
    ) -> RpcResult<pb::RecordDrillResponse> {
        let pb::RecordDrillRequest { failover, expendable } = request.into_inner();
        if self.raft.timeouts().version() < statedb::ClusterVersion::V7 {
            return Err(Status::failed_precondition("not all nodes have been upgraded yet"));
        }
        if !self.raft.applied.history().failovers().any(|known| known.id == failover) {
            return Err(Status::not_found(format!("the history has no failover {failover}")));
        }
        let kind = statedb::ObservationKind::Expendable { opens: expendable };
        self.commit(Command::Observe(statedb::Observation { failover, node: self.raft.id(), kind })).await?;
        Ok(audited(pb::RecordDrillResponse {}, format!("failover={failover} expendable={expendable}")))
    }

    async fn addresses(&self, _: Request<pb::AddressesRequest>) -> RpcResult<pb::AddressesResponse> {
        Ok(Response::new(self.listed_addresses()))
    }

    async fn change_addresses(
        &self,
        request: Request<pb::ChangeAddressesRequest>,
    ) -> RpcResult<pb::AddressesResponse> {
        let changed = self.change_address_list(request.into_inner()).await?;
        Ok(audited(self.listed_addresses(), changed))
    }

    async fn rebalance_addresses(
        &self,
        _: Request<pb::RebalanceAddressesRequest>,
    ) -> RpcResult<pb::RebalanceAddressesResponse> {
        self.raft.read(check_all_active)?;
        let mut response = pb::RebalanceAddressesResponse::default();
        let able = self.parts.able_to_take_over();
        let is_wanted = |_: &_, _, to: statedb::Owner| able.contains(&to.node);
        let configured = &self.parts.addresses.get();
        // Limit the number of moves. A node gives up any address that it cannot use, and we would then move
        // that address again, so an unlimited loop might never end.
        for _ in 0..2 * configured.len() {
            let Some((address, from, to)) =
                self.raft.read(|state| public_addresses::next_move(state, configured, is_wanted))
            else {
                break;
            };
            self.commit(public_addresses::transfer(&address, from, to)).await?;
            response.moved.insert(address.to_string(), to.node.0);
        }
        let moved = format!("moved={:?}", response.moved);
        Ok(audited(response, moved))
    }

    async fn move_address(
        &self,
        request: Request<pb::MoveAddressRequest>,
    ) -> RpcResult<pb::RebalanceAddressesResponse> {
        self.raft.read(check_all_active)?;
        let pb::MoveAddressRequest { address, node_id } = request.into_inner();
        let node = NodeId(node_id);
        let configured = self.parts.addresses.get();
        let found = configured.iter().find(|entry| Ok(entry.address) == address.parse());
        let found = found.ok_or_else(|| addresses::not_listed(&address))?;
        let address = public_addresses::config::key(&found.address);
        let owner = || self.raft.read(|state| state.address_owner(&address));
        let to =
            self.raft.read(|state| Some(statedb::Owner { node, incarnation: state.node(node)?.incarnation }));
        let is_sound = self.parts.verdict().node(node_id).is_some_and(|node| node.fitness.can_take_over);
        if to.is_some() && is_sound {
            self.commit(Command::MoveAddress { address: address.clone(), from: owner(), to }).await?;
        }
        if to.is_none() || owner() != to {
            return Err(Status::failed_precondition(format!(
                "node {node_id} cannot take clients over: see `holdfast status`"
            )));
        }
        let moved = [(address.to_string(), node_id)].into();
        Ok(audited(pb::RebalanceAddressesResponse { moved }, format!("address={address} node={node_id}")))
    }

    async fn explain_handle(
        &self,
        request: Request<pb::ExplainHandleRequest>,
    ) -> RpcResult<pb::ExplainHandleResponse> {
        let id = DurableFileId(request.into_inner().durable_file_id);
        let (now, open) = self.raft.read(|state| (state.now(), state.open(id).map(without_image)));
        let events = newest(self.raft.applied.events().find(|event| event.kind.is_about(id)));
        let attempts = newest(self.parts.smbd.history.opens.asked_for(id));
        let closed = self.parts.smbd.history.opens.close_of(id).map(|closed| pb::ClosedHandle {
            reason: closed.reason.map_or(0, |reason| events::CloseReason::from(reason).into()),
            unix_ms: closed.unix_ms,
            subject: Some((&closed.subject).into()),
        });
        let lost = self.raft.applied.history().loss_of(id).map(|lost| pb::ClosedHandle {
            reason: lost.reason,
            unix_ms: lost.unix_ms,
            subject: lost.subject.clone(),
        });
        let is_closed = open.is_none();
        Ok(Response::new(pb::ExplainHandleResponse {
            open: open.map(Into::into),
            now_ms: now.0,
            unix_origin_ms: self.raft.applied.unix_origin_ms(),
            events: events.map(|dated| (&*dated).into()).collect(),
            attempts: attempts.collect(),
            closed: closed.into_iter().chain(lost).max_by_key(|closed| closed.unix_ms).filter(|_| is_closed),
        }))
    }

    async fn close_handle(
        &self,
        request: Request<pb::CloseHandleRequest>,
    ) -> RpcResult<pb::CloseHandleResponse> {
        let open = DurableFileId(request.into_inner().durable_file_id);
        if self.raft.read(|state| state.open(open).is_some_and(|open| open.description.is_only_listed())) {
            return Err(Status::failed_precondition(
                "Samba keeps this persistent handle itself, and closes it at its timeout",
            ));
        }
        self.carry_out(Command::CloseOpen { open }).await?;
        Ok(audited(pb::CloseHandleResponse {}, format!("durable_file_id={open}")))
    }

    async fn failovers(&self, request: Request<pb::FailoversRequest>) -> RpcResult<pb::FailoversResponse> {
        let history = self.raft.applied.history();
        let mut failovers: Vec<_> = match request.into_inner().id {
            Some(id) => history.failover(id).into_iter().collect(),
            None => history.failovers().collect(),
        };
        self.raft.read(|state| {
            for dead in state.awaiting_fence() {
                // A drain of the same SMB service may be listed too, after its death.
                let waiting = failovers.iter_mut().find(|failover| failover.died == Some(dead.into()));
                waiting.into_iter().for_each(|it| it.held = Some(state.open_counts(dead).connected as u64));
            }
        });
        Ok(Response::new(pb::FailoversResponse { failovers }))
    }

    async fn activity(&self, _: Request<pb::ActivityRequest>) -> RpcResult<pb::ActivityResponse> {
        let samples = self.raft.applied.history().samples();
        Ok(Response::new(pb::ActivityResponse { samples, sample_ms: SAMPLE_MS, unix_ms: unix_ms() }))
    }

    async fn backup(&self, _: Request<pb::BackupRequest>) -> RpcResult<pb::BackupResponse> {
        let files = self.raft.backup();
        let files = files.map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(Response::new(pb::BackupResponse { files }))
    }

    type HandlesStream = ReceiverStream<Result<pb::HandlesResponse, Status>>;

    async fn handles(&self, request: Request<pb::HandlesRequest>) -> RpcResult<Self::HandlesStream> {
        let is_viewer = request.extensions().get().is_some_and(Caller::is_viewer);
        let outlook = |share: pb::ShareStatus| (ShareName::new(&share.share), share.outlook());
        let outlooks = self.parts.verdict().shares.into_iter().map(outlook).collect();
        let predictor = Predictor { servers: self.parts.servers(), outlooks };
        let messages = self.listings.begin(is_viewer, request.into_inner(), predictor)?;
        Ok(Response::new(ReceiverStream::new(messages)))
    }
}

fn check_all_active(state: &statedb::State) -> Result<(), Status> {
    const WHY: &str =
        "the nodes are not all active, so an address moves only with its shares: drain its node";
    public_addresses::are_all_active(state).then_some(()).ok_or_else(|| Status::failed_precondition(WHY))
}

fn volume_status(refusal: storage::volume::Refusal) -> Status {
    match refusal {
        storage::volume::Refusal::NoQuorum => Status::unavailable(refusal.to_string()),
        storage::volume::Refusal::Denied(why) => Status::failed_precondition(why),
    }
}
