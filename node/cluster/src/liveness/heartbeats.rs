//! Sends and receives heartbeats. Each node opens a dedicated connection (peer stream) to every other node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{SinkExt, StreamExt};
use proto::pb::raft::v1 as pb;
use proto::pb::raft::v1::heartbeat_response::Service;
use statedb::Owner;
use support::error_chain::chain;
use tokio::sync::{mpsc, oneshot};
use tracing::{debug, info, warn};

use super::listening::OPEN_TIMEOUT;
use super::{Forwarded, LeaseResponse, Shared};
use crate::config::{NODE_DOWN_AFTER_MAX, NODES_MAX};
use crate::generation::Entry;
use crate::identity::RefusedSender;
use crate::net::access::Caller;
use crate::net::peer_stream::{self, Frames, PeerStream, PeerStreamError};
use crate::net::transport::{Stream, Transport};
use crate::service_lease::LeaseInstant;
use crate::settings::Timeouts;

/// How many lease requests may be queued for forwarding to one peer. A short queue is enough, because each
/// node has only one SMB service.
const FORWARDS_MAX: usize = 16;

/// If the leader has not responded to a lease request for this many heartbeat intervals, this node asks the
/// other nodes to forward the request.
pub(super) const FORWARD_AFTER_HEARTBEATS: u32 = 3;

/// How many unanswered heartbeats are remembered per connection. Older heartbeats are forgotten, because
/// their responses would arrive too late to extend a lease.
const UNANSWERED_MAX: usize = 64;

/// The pause after a failed attempt to open a peer stream. Without it, this node would busy-loop while the
/// peer's port is closed.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(50);

/// What this node remembers about a heartbeat that it has sent, in order to process the response.
struct Sent {
    at: LeaseInstant,
    leads_in: Option<u64>,
    service: Option<Owner>,
    /// If this heartbeat asks the peer to endorse an interim lease, the timeouts that were in effect when it
    /// was sent. Otherwise `None`.
    interim: Option<Timeouts>,
    /// Where to send the response, if this heartbeat forwards another node's lease request.
    forwarded: Option<oneshot::Sender<LeaseResponse>>,
}

/// Sends heartbeats to one peer. Never returns.
pub(super) async fn send(shared: Arc<Shared>, transport: Transport, peer: u64, address: String) {
    let (forward, mut forwarded) = mpsc::channel(FORWARDS_MAX);
    shared.forwards.lock().insert(peer, forward);
    let mut is_reached = true;
    loop {
        let hello = pb::Hello {
            envelope: Some(shared.identity.envelope(peer)),
            peer_stream: pb::PeerStream::Heartbeats.into(),
        };
        let began_at = LeaseInstant::now();
        let opened = peer_stream::open(&transport, &address, hello, OPEN_TIMEOUT).await;
        match &opened {
            Ok(_) => {}
            Err(PeerStreamError::OtherGeneration(_, theirs)) => {
                shared.end_generation(Some(*theirs).into(), Entry::Follows);
            }
            Err(_) => shared.table().listening.note_failed_attempt(peer, began_at),
        }
        let refusal_reason = match &opened {
            Err(PeerStreamError::Refused(reason) | PeerStreamError::OtherGeneration(reason, _)) => {
                Some(reason.clone())
            }
            _ => None,
        };
        shared.table().note_refusal(peer, refusal_reason);
        let error = match opened {
            Ok(peer_stream) => {
                if !std::mem::replace(&mut is_reached, true) {
                    info!(node_id = peer, "connected to a node");
                }
                exchange(&shared, peer, peer_stream, &mut forwarded).await
            }
            Err(error) => error,
        };
        // Only the first of many failed attempts is logged.
        if std::mem::replace(&mut is_reached, false) {
            warn!(node_id = peer, address, error = %chain(&error), "cannot connect to a node");
        }
        tokio::time::sleep(RECONNECT_INTERVAL).await;
    }
}

async fn exchange(
    shared: &Arc<Shared>,
    peer: u64,
    peer_stream: PeerStream<pb::HeartbeatResponse>,
    forwarded: &mut mpsc::Receiver<Forwarded>,
) -> PeerStreamError {
    let (mut outgoing, mut incoming) = peer_stream.split();
    let mut due = shared.beat.subscribe();
    due.mark_changed();
    let mut unanswered: BTreeMap<u64, Sent> = BTreeMap::new();
    let mut id = 0;
    loop {
        let sent = tokio::select! {
            // The channel cannot close, because its sender lives as long as `shared`.
            _ = due.changed() => shared.heartbeat_for(peer),
            // The channel cannot close, because its sender lives as long as `shared`.
            Some(Forwarded { service, response }) = forwarded.recv() => {
                let service = Some(service);
                let forwarded = Some(response);
                Sent { at: LeaseInstant::now(), leads_in: None, service, interim: None, forwarded }
            }
            response = incoming.next() => {
                match response.ok_or(PeerStreamError::Closed).flatten() {
                    Ok(response) => {
                        if let Some(sent) = unanswered.remove(&response.id) {
                            responded(shared, peer, sent, response);
                        }
                        continue;
                    }
                    Err(error) => return error,
                }
            }
        };
        id += 1;
        let beat = pb::Heartbeat {
            id,
            leads_in: sent.leads_in,
            service: sent.service.map(Into::into),
            is_forwarded: sent.forwarded.is_some(),
            state: Some(shared.own_state()),
            endorse_for_us: sent.interim.map(|timeouts| micros(timeouts.node_down_after())),
            endorsers: sent.interim.map(|_| shared.interim().endorsers()).unwrap_or_default(),
        };
        unanswered.insert(id, sent);
        if unanswered.len() > UNANSWERED_MAX {
            unanswered.pop_first();
        }
        if let Err(error) = outgoing.send(beat).await {
            return error;
        }
    }
}

fn responded(shared: &Shared, peer: u64, sent: Sent, response: pb::HeartbeatResponse) {
    shared.round_trips.get_or_create(&[("node", peer.to_string())]).observe(sent.at.elapsed().as_secs_f64());
    {
        let mut table = shared.table();
        table.heard(peer, LeaseInstant::now());
        if let Some(term) = sent.leads_in
            && response.follows
        {
            table.followed(peer, term, sent.at);
        }
    }
    if response.follows {
        let listed = response.unendorsed.iter().take(NODES_MAX.into());
        let ended = listed.map(|report| (report.node_id, Duration::from_micros(report.for_us)));
        shared.interim().reported(peer, ended, sent.at, LeaseInstant::now());
    }
    if let (Some(service), Some(timeouts), true) = (sent.service, sent.interim, response.endorses) {
        let until = shared.interim().endorsed(peer, sent.at + timeouts.self_fence_after());
        if let Some(until) = until {
            shared.lease.prolong(service, until);
        }
    }
    let (Some(service), Some(response)) = (sent.service, response.service.map(LeaseResponse::from)) else {
        return;
    };
    match sent.forwarded {
        // Pass the response on to the node whose request we forwarded. The send fails harmlessly if that
        // request has already timed out.
        Some(forwarded) => drop(forwarded.send(response)),
        None => shared.responded(service, sent.at, response),
    }
}

/// Responds to the heartbeats of one peer stream.
pub(super) async fn receive(shared: Arc<Shared>, stream: Stream, caller: Caller) {
    match respond_to_heartbeats(&shared, stream, &caller).await {
        Ok(()) => {}
        Err(error) if error.is_disconnect() => debug!("a peer has closed its heartbeat connection"),
        Err(error) => warn!(error = %chain(&error), %caller, "closing the heartbeat connection of a peer"),
    }
}

async fn respond_to_heartbeats(
    shared: &Arc<Shared>,
    stream: Stream,
    caller: &Caller,
) -> Result<(), PeerStreamError> {
    let (hello, mut peer_stream) = peer_stream::accept(stream, peer_stream::HEARTBEATS_PREFACE).await?;
    let from = match shared.identity.check(caller, hello.envelope) {
        Ok(from) => from,
        Err(refused) => {
            let refusal_reason = Some(refused.to_string());
            let generation = match refused {
                RefusedSender::OtherGeneration { theirs, own } => {
                    // Adopt the caller's generation only if the caller has a node certificate, because
                    // adopting it discards this node's state. Without TLS, no caller has a certificate. This
                    // node then learns of a new generation through its own outgoing connection to the peer.
                    if caller.is_node() {
                        shared.end_generation(theirs, Entry::Follows);
                    }
                    Some(own.into())
                }
                _ => None,
            };
            return peer_stream.send(pb::HelloResponse { refusal_reason, generation }).await;
        }
    };
    peer_stream.send(pb::HelloResponse { refusal_reason: None, generation: None }).await?;
    let (mut outgoing, mut incoming) = peer_stream.map_codec(|_| Frames::<pb::Heartbeat>::default()).split();
    let mut passed_on = FuturesUnordered::new();
    loop {
        let response = tokio::select! {
            beat = incoming.next() => {
                let Some(beat) = beat.transpose()? else { return Ok(()) };
                // Close the stream if the peer has since been removed, so that it gets no more leases. The
                // peer is told the reason when it reconnects.
                if shared.identity.check(caller, hello.envelope).is_err() {
                    return Ok(());
                }
                let (response, request) = shared.heartbeat_received(from, beat);
                match request {
                    Some(service) => {
                        passed_on.push(shared.forward_to_leader(service, response));
                        continue;
                    }
                    None => response,
                }
            }
            Some(response) = passed_on.next() => response,
        };
        outgoing.send(response).await?;
    }
}

impl Shared {
    /// The heartbeat that is sent to a peer now.
    fn heartbeat_for(&self, peer: u64) -> Sent {
        let at = LeaseInstant::now();
        let timeouts = self.identity.timeouts.now();
        let owner = self.service();
        let asks = owner.is_some() && self.lease.runs() && self.interim().asks(at, &timeouts);
        let service = owner.filter(|_| asks || self.asks_for_lease(peer, at));
        Sent { at, leads_in: self.leads_in(), service, interim: asks.then_some(timeouts), forwarded: None }
    }

    /// Builds the report that lets the leader rule out an interim lease before it declares a node down. An
    /// interim lease is a service lease that a majority has prolonged by endorsing it. For each node, the
    /// report says how long ago our last endorsement of its lease expired.
    fn unendorsed(&self) -> Vec<pb::Unendorsed> {
        let now = LeaseInstant::now();
        let timeouts = self.identity.timeouts.now();
        let members = self.identity.members.now();
        let interim = self.interim();
        let ended =
            members.nodes.keys().filter_map(|node| Some((*node, interim.ended(*node, now, &timeouts)?)));
        ended.map(|(node_id, end)| pb::Unendorsed { node_id, for_us: micros(now.since(end)) }).collect()
    }

    /// Processes a heartbeat from node `from`, and returns the response. If the heartbeat contains a lease
    /// request that must be forwarded to the leader, also returns the SMB service that made the request.
    fn heartbeat_received(&self, from: u64, beat: pb::Heartbeat) -> (pb::HeartbeatResponse, Option<Owner>) {
        // Do not follow any leader while this node's Raft state may be incomplete. The node may have
        // forgotten a vote that has already helped to elect a newer leader.
        let raft = self.raft().filter(|raft| raft.state_is_intact());
        let leads_in = beat.leads_in.zip(raft).filter(|(term, raft)| raft.accepts_term(*term));
        let follows = leads_in.is_some_and(|(term, raft)| {
            let (had_leader, follows) = {
                let now = LeaseInstant::now();
                let mut table = self.table();
                table.note_term(raft.term());
                (table.leader(now) == Some(from), table.follow(from, term, now))
            };
            if follows && !had_leader {
                // Wake the thread, so that it requests a service lease from the new leader at once.
                self.wake.notify_one();
            }
            // Tell the leader that we follow it only after we have received the cluster's timeouts. By
            // following, we promise not to vote until the leader lease expires. To keep that promise across a
            // restart, we must know the length of the lease, which is one of those timeouts.
            follows && self.identity.timeouts.are_agreed()
        });
        self.update_peer_state(from, beat.state.unwrap_or_default());
        let endorse = |length| self.interim().endorse(from, &beat.endorsers, LeaseInstant::now() + length);
        let endorses = beat.endorse_for_us.and_then(lease).is_some_and(endorse);
        let mut response = pb::HeartbeatResponse {
            id: beat.id,
            follows,
            service: None,
            endorses,
            unendorsed: if follows { self.unendorsed() } else { Vec::new() },
        };
        let Some(service) = beat.service.map(Owner::from) else { return (response, None) };
        let of_leader = self.respond_to_service(service);
        response.service = Some(of_leader.into());
        (response, (of_leader == LeaseResponse::NotLeader && !beat.is_forwarded).then_some(service))
    }

    /// Forwards the lease request of another node's SMB service to the leader, and adds the result to
    /// `response`.
    fn forward_to_leader(
        &self,
        service: Owner,
        response: pb::HeartbeatResponse,
    ) -> impl Future<Output = pb::HeartbeatResponse> + use<> {
        let leader = self.table().leader(LeaseInstant::now());
        let queue = leader.and_then(|leader| self.forwards.lock().get(&leader).cloned());
        // Limit the wait to the length of a service lease. A lease that arrived any later would already have
        // expired.
        let timeout = self.identity.timeouts.now().self_fence_after();
        async move {
            let (sender, receiver) = oneshot::channel();
            let is_asked =
                queue.is_some_and(|queue| queue.try_send(Forwarded { service, response: sender }).is_ok());
            let responded = match is_asked {
                true => tokio::time::timeout(timeout, receiver).await.ok().and_then(Result::ok),
                false => None,
            };
            pb::HeartbeatResponse {
                service: Some(responded.unwrap_or(LeaseResponse::NotLeader).into()),
                ..response
            }
        }
    }
}

pub(super) fn micros(length: Duration) -> u64 {
    u64::try_from(length.as_micros()).unwrap_or(u64::MAX)
}

/// Converts `us`, a length in microseconds received from a peer, into the duration of a lease or an
/// endorsement. Returns `None` if the duration is longer than any configuration allows.
fn lease(us: u64) -> Option<Duration> {
    Some(Duration::from_micros(us)).filter(|lease| *lease <= NODE_DOWN_AFTER_MAX)
}

impl From<Service> for LeaseResponse {
    fn from(service: Service) -> Self {
        match service {
            Service::LeaseGranted(pb::LeaseGranted { quorum_age_us, lease_us }) => match lease(lease_us) {
                Some(lease) => Self::LeaseGranted { quorum_age: Duration::from_micros(quorum_age_us), lease },
                None => {
                    warn!(
                        lease_us,
                        "LeaseGranted.lease_us: longer than any service lease; ignoring the response"
                    );
                    Self::RetryLater
                }
            },
            Service::Fenced(pb::IncarnationFenced {}) => Self::Fenced,
            Service::RetryLater(pb::RetryLater {}) => Self::RetryLater,
            Service::NotLeader(_) => Self::NotLeader,
        }
    }
}

impl From<LeaseResponse> for Service {
    fn from(response: LeaseResponse) -> Self {
        match response {
            LeaseResponse::LeaseGranted { quorum_age, lease } => Self::LeaseGranted(pb::LeaseGranted {
                quorum_age_us: micros(quorum_age),
                lease_us: micros(lease),
            }),
            LeaseResponse::Fenced => Self::Fenced(pb::IncarnationFenced {}),
            LeaseResponse::RetryLater => Self::RetryLater(pb::RetryLater {}),
            LeaseResponse::NotLeader => Self::NotLeader(pb::NotLeader { leader: None }),
        }
    }
}
