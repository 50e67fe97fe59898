//! A simulated SMB server: it attaches to its sidecar, and lets the cluster decide.

use std::sync::{Arc, Mutex};

use futures::StreamExt;
use proto::pb::handles::v1::AttachEvent;
use proto::pb::handles::v1::attach_event::Event;
use statedb::{Arbiter, EventKind, Incarnation, Instance, LogId, Outcome, Owner, Request, State};
use tokio::sync::mpsc;
use tokio::time::Duration;
use tokio_util::sync::CancellationToken;

use crate::api::rpc::attach::{AttachPoint, AttachStream, Attached};
use crate::cluster::proposer::RequestError;
use crate::cluster::raft::RaftNode;
use crate::cluster::service_lease::{LeaseInstant, ServiceLease};

/// The pause between two attempts to attach.
const ATTACH_AGAIN_AFTER: Duration = Duration::from_millis(20);

/// A request of a client.
#[derive(Clone, Debug)]
pub(super) struct ClientRequest {
    /// The number of the request, which its response has, too.
    pub(super) number: u64,
    pub(super) request: Request,
}

/// What the client is told.
#[derive(Clone, Debug)]
pub(super) struct ClientResponse {
    pub(super) number: u64,
    /// The log entry with the decision.
    pub(super) log_id: LogId,
    pub(super) outcome: Outcome,
}

/// What the simulator sees of an SMB server.
#[derive(Debug, Default)]
pub(super) struct Shared {
    pub(super) serving: Mutex<Option<Serving>>,
    pub(super) answers: Mutex<Vec<ClientResponse>>,
}

/// An SMB server that is attached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Serving {
    pub(super) owner: Owner,
    /// The end of its lease.
    until: LeaseInstant,
}

impl Serving {
    /// Whether its lease lasts.
    pub(super) fn may_serve(&self) -> bool {
        LeaseInstant::now() < self.until
    }
}

/// Starts one SMB server after another. Each ends with its lease.
pub(super) async fn run(
    raft: Arc<RaftNode>,
    lease: Arc<ServiceLease>,
    shared: Arc<Shared>,
    mut asked: mpsc::UnboundedReceiver<ClientRequest>,
) {
    let node = raft.id();
    let point = AttachPoint::new(Arc::clone(&raft), Arc::clone(&lease), node, true, CancellationToken::new());
    let fence = point.clone();
    tokio::spawn(async move { lease.run_fencing(|owner| fence.fence(owner)).await });
    loop {
        // No two servers start at the same moment on one node.
        let started_at = u128::from(LeaseInstant::now().as_ns());
        let instance = Instance((started_at << 8 | u128::from(node.0)).to_be_bytes());
        if let Ok(events) = point.attach(instance, Arbiter::Cluster, None) {
            serve(&raft, &point, events, &shared, &mut asked).await;
            *shared.serving.lock().expect("no holder of this lock can panic") = None;
        }
        tokio::time::sleep(ATTACH_AGAIN_AFTER).await;
    }
}

/// Serves until the lease is over.
async fn serve(
    raft: &Arc<RaftNode>,
    point: &AttachPoint,
    mut events: AttachStream,
    shared: &Arc<Shared>,
    asked: &mut mpsc::UnboundedReceiver<ClientRequest>,
) {
    let mut serving: Option<Serving> = None;
    loop {
        let until = serving.map(|serving| serving.until);
        tokio::select! {
            biased;
            () = sleep_until(until), if until.is_some() => return,
            event = events.next() => {
                let Some(Ok(AttachEvent { event: Some(event) })) = event else { return };
                // The timer may be a millisecond late. The clients have left by then.
                if serving.is_some_and(|serving| !serving.may_serve()) {
                    return;
                }
                let owner = serving.map(|serving| serving.owner);
                let (owner, until_ns) = match (event, owner) {
                    (Event::Attached(attached), _) => {
                        let incarnation = Incarnation(attached.incarnation);
                        let owner = Owner { node: raft.id(), incarnation };
                        if let Ok(attached) = point.attached(attached.incarnation) {
                            tokio::spawn(acknowledge_breaks(Arc::clone(raft), attached));
                        }
                        (owner, attached.lease_until_monotonic_ns)
                    }
                    (Event::LeaseExtended(extended), Some(owner)) => {
                        (owner, extended.lease_until_monotonic_ns)
                    }
                    _ => return,
                };
                // All simulated clocks of a machine show the same.
                serving = Some(Serving { owner, until: LeaseInstant::from_ns(until_ns) });
                *shared.serving.lock().expect("no holder of this lock can panic") = serving;
            }
            Some(ClientRequest { number, request }) = asked.recv() => {
                let attached = serving.and_then(|serving| point.attached(serving.owner.incarnation.0).ok());
                // Otherwise the client has lost its connection.
                let Some(attached) = attached else { continue };
                let shared = Arc::clone(shared);
                tokio::spawn(async move {
                    let (log_id, outcome) = match attached.proposer.propose(request).await {
                        Ok(decided) => decided,
                        // The client never gets a response, and connects again.
                        Err(RequestError::Ended | RequestError::ShuttingDown | RequestError::AnswerLost) => return,
                        Err(error @ RequestError::Refused { .. }) => panic!("{error}"),
                    };
                    let answer = ClientResponse { number, log_id, outcome };
                    shared.answers.lock().expect("no holder of this lock can panic").push(answer);
                });
            }
        }
    }
}

/// Lets the clients give up their leases when they are told to.
async fn acknowledge_breaks(raft: Arc<RaftNode>, attached: Arc<Attached>) {
    let mut events = raft.events().subscribe(raft.read(State::next_event));
    while let Some(read) = attached.ended.run_until_cancelled(events.read()).await {
        let Ok(read) = read else {
            // A missed break ends when its time is up.
            events.continue_at(raft.read(State::next_event));
            continue;
        };
        for event in read.iter().map(|dated| &dated.event).filter(|event| event.to == Some(attached.owner)) {
            if let EventKind::LeaseBreak { lease, to, ack_until: Some(_), .. } = event.kind {
                // The client may have gone meanwhile.
                let _ = attached.proposer.propose(Request::AckLeaseBreak { lease, state: to }).await;
            }
        }
    }
}

async fn sleep_until(until: Option<LeaseInstant>) {
    if let Some(until) = until {
        tokio::time::sleep_until(until.instant().into()).await;
    }
}
