//! The event service: streams events to the SMB server that must act on them, and to operators.
//!
//! If a caller asks for events that were dropped, it is resynced from the current state. The state and the
//! next event number are read atomically, so there is no gap between the state and the events after it.

use std::sync::Arc;

use proto::pb::events::v1 as pb;
use proto::pb::events::v1::break_now::Notice;
use proto::pb::events::v1::event::Kind;
use proto::pb::events::v1::event_service_server::{EventService as Rpc, EventServiceServer};
use proto::pb::events::v1::watch_response::Response as Told;
use statedb::{
    Break, BreakTarget, DeleteState, Event, EventKind, LeaseState, Open, OplockLevel, Owner, State, Timestamp,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::REQUEST_LEN_MAX;
use super::attach::{AttachPoint, Attached};
use crate::cluster::events::Subscription;
use crate::cluster::net::access::Caller;
use crate::cluster::raft::RaftNode;
use crate::support::{os, tasks};

/// Capacity of the response queue of one caller. Further events wait in the
/// [`EventRing`](crate::cluster::events::EventRing).
const RESPONSES_LEN: usize = 256;

/// The event service. Cheap to clone.
#[derive(Clone, Debug)]
pub struct EventService {
    raft: Arc<RaftNode>,
    point: AttachPoint,
}

impl EventService {
    /// The service for a gRPC server. SMB servers must be attached at `point`.
    #[must_use]
    pub fn server(raft: Arc<RaftNode>, point: AttachPoint) -> EventServiceServer<Self> {
        EventServiceServer::new(Self { raft, point }).max_decoding_message_size(REQUEST_LEN_MAX)
    }
}

#[tonic::async_trait]
impl Rpc for EventService {
    type WatchStream = ReceiverStream<Result<pb::WatchResponse, Status>>;

    async fn watch(&self, request: Request<pb::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let is_smb_server = request.extensions().get().is_some_and(Caller::is_smb_server);
        let pb::WatchRequest { after_sequence, incarnation } = request.into_inner();
        if is_smb_server && incarnation.is_none() {
            return Err(Status::permission_denied(
                "an SMB server may watch only its own events: set the incarnation",
            ));
        }
        let server = incarnation.map(|incarnation| self.point.attached(incarnation)).transpose()?;
        let (responses, stream) = mpsc::channel(RESPONSES_LEN);
        let is_reader = server.is_none();
        let teller =
            EventSender { raft: Arc::clone(&self.raft), point: self.point.clone(), server, responses };
        match is_reader {
            true => tasks::spawn_reader(teller.run(after_sequence)),
            // A panic here must end the sidecar, or the server would keep serving but miss its breaks.
            false => drop(tasks::spawn("event-stream", teller.run(after_sequence))),
        }
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

/// Sends events to one caller.
struct EventSender {
    raft: Arc<RaftNode>,
    point: AttachPoint,
    /// The SMB server that gets the events. `None` if the caller is an operator.
    server: Option<Arc<Attached>>,
    responses: mpsc::Sender<Result<pb::WatchResponse, Status>>,
}

/// The caller has closed the stream.
struct Gone;

impl EventSender {
    async fn run(self, after_sequence: Option<u64>) {
        let told = tokio::select! {
            told = self.tell(after_sequence) => told,
            () = self.is_over() => Ok(self.point.gone()),
            () = self.responses.closed() => Err(Gone),
        };
        if let Ok(status) = told {
            let _ = self.responses.send(Err(status)).await;
        }
    }

    /// Sends events until the stream must end. Returns its final status.
    async fn tell(&self, after_sequence: Option<u64>) -> Result<Status, Gone> {
        let next_event = self.raft.read(State::next_event);
        let first = after_sequence.map_or(next_event, |seen| seen.saturating_add(1));
        let mut events = self.raft.events().subscribe(first);
        if after_sequence.is_none() && self.server.is_some() {
            self.resync(&mut events).await?;
        }
        let mut is_first = true;
        loop {
            match events.read().await {
                Ok(events) => {
                    let now = self.raft.read(State::now);
                    for dated in events.iter().filter(|dated| self.concerns_caller(&dated.event)) {
                        self.say(now, Told::Event(dated.as_ref().into())).await?;
                    }
                }
                Err(missed) if is_first => match &self.server {
                    Some(_) => self.resync(&mut events).await?,
                    None => {
                        events.continue_at(missed.first);
                        self.resync_operator(missed.first).await?;
                    }
                },
                Err(missed) => {
                    return Ok(Status::resource_exhausted(format!("{missed}: call again")));
                }
            }
            is_first = false;
        }
    }

    /// Sends an SMB server its current opens, breaks and files to delete. Then moves `events` to the first
    /// event after that state.
    async fn resync(&self, events: &mut Subscription) -> Result<(), Gone> {
        let Some(server) = &self.server else { return Ok(()) };
        let owner = server.owner;
        let (now, resync, opens, others) = self.raft.read(|state| {
            let breaks =
                state.breaks().filter_map(|(target, under_way)| notice(state, owner, target, under_way));
            let is_its_own = DeleteState::Due(Some(owner));
            let deletes = state.deletes_pending().filter(|(_, pending)| pending.state == is_its_own);
            let deletes = deletes.map(|(file, pending)| {
                let (share, path) = (pending.share.to_string(), pending.path.as_ref().to_owned());
                Told::DeleteNow(pb::DeleteFile { file: Some(file.into()), share, path })
            });
            let others = breaks.chain(deletes).collect::<Vec<_>>();
            let resync =
                pb::Resync { next_sequence: state.next_event(), is_drained: state.is_drained(owner.node) };
            (state.now(), resync, state.copy_opens(), others)
        });
        let next_sequence = resync.next_sequence;
        let its_own =
            move || opens.iter().filter(|open| open.holder() == Some(owner)).cloned().collect::<Vec<_>>();
        let opens = os::run_blocking(its_own).await;
        events.continue_at(next_sequence);
        self.say(now, Told::Resync(resync)).await?;
        for open in &opens {
            self.say(now, Told::OpenNow(Box::new(open.into()))).await?;
        }
        for other in others {
            self.say(now, other).await?;
        }
        self.say(now, Told::Synced(pb::Synced { next_sequence })).await
    }

    /// Sends an operator the number of the oldest retained event.
    async fn resync_operator(&self, next_sequence: u64) -> Result<(), Gone> {
        let now = self.raft.read(State::now);
        self.say(now, Told::Resync(pb::Resync { next_sequence, is_drained: false })).await?;
        self.say(now, Told::Synced(pb::Synced { next_sequence })).await
    }

    fn concerns_caller(&self, event: &Event) -> bool {
        // An SMB server gets the outcome of a request in the response, not as an event.
        self.server.as_ref().is_none_or(|server| {
            event.to == Some(server.owner) && !matches!(event.kind, EventKind::RequestFinished { .. })
        })
    }

    async fn say(&self, now: Timestamp, told: Told) -> Result<(), Gone> {
        let response = pb::WatchResponse { now_ms: now.0, response: Some(told) };
        self.responses.send(Ok(response)).await.map_err(|_| Gone)
    }

    /// Waits until the caller's incarnation ends, or this process shuts down.
    async fn is_over(&self) {
        let ended = async {
            match &self.server {
                Some(server) => server.ended.cancelled().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = ended => {}
            () = self.point.stop().cancelled() => {}
        }
    }
}

/// The notice of a break in progress, if the SMB server `owner` has to act on it.
fn notice(state: &State, owner: Owner, target: BreakTarget, under_way: Break) -> Option<Told> {
    let Break { to, ack_until, .. } = under_way;
    let is_its_own = |open: &&Open| open.connected_through() == Some(owner);
    let kind = match target {
        BreakTarget::Oplock(id) => {
            state.open(id).filter(is_its_own)?;
            let to = if to == LeaseState::NONE { OplockLevel::None } else { OplockLevel::LevelII };
            EventKind::OplockBreak { open: id, to, ack_until }
        }
        BreakTarget::Lease(id) => {
            let lease = state.opens_of_lease(id).find(is_its_own)?.description.oplock.lease()?;
            let (from, epoch, version) = (lease.state, lease.epoch, lease.version);
            EventKind::LeaseBreak { lease: id, from, to, epoch, version, ack_until }
        }
    };
    let notice = match Kind::from(&kind) {
        Kind::OplockBreak(notice) => Notice::OplockBreak(notice),
        Kind::LeaseBreak(notice) => Notice::LeaseBreak(notice),
        _ => return None,
    };
    Some(Told::BreakNow(pb::BreakNow { notice: Some(notice) }))
}
