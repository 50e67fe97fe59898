//! Streams a listing of opens in batches.
//!
//! There can be a million opens, so a blocking thread first collects the matching ids from a copy of the
//! state. The opens are then read in batches, at the caller's pace. A listing is not a snapshot: it omits
//! opens that were closed meanwhile, and may miss new ones.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cluster::raft::RaftNode;
use health::prediction::Servers;
use prost::Message;
use proto::pb::ops::v1 as pb;
use proto::pb::smb::v1 as smb;
use statedb::{DurableFileId, Open, ShareName, State};
use support::{os, tasks};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;
use tonic::Status;
use tracing::debug;

/// The maximum number of opens in one message. A typical open is 400 bytes long. Reading this many opens
/// blocks the state machine for less than a millisecond.
const OPENS_PER_MESSAGE: usize = 256;

/// Soft limit on the message size in bytes. gRPC clients accept 4 MiB, and an open with the maximum number of
/// byte-range locks takes 1 MiB.
const MESSAGE_LEN_ENOUGH: usize = 1024 * 1024;

/// Maximum number of concurrent listings. Each takes 8 bytes per matching open.
const LISTINGS_MAX: usize = 16;

/// Maximum number of concurrent listings by viewers. The rest is reserved for operators.
const LISTINGS_OF_VIEWERS_MAX: usize = 12;

/// How long a caller may take to read a message. After that, its listing ends with an error.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// The messages of a listing.
pub(super) type Messages = mpsc::Receiver<Result<pb::HandlesResponse, Status>>;

/// What is needed to predict the fate of the listed opens. It is collected once for a listing.
#[derive(Debug, Default)]
pub(super) struct Predictor {
    pub(super) servers: Servers,
    pub(super) outlooks: BTreeMap<ShareName, pb::Outlook>,
}

impl Predictor {
    fn predict(&self, state: &State, open: &Open) -> pb::Prediction {
        let has_other_open = || state.opens_of_same_file(&open.description).nth(1).is_some();
        let outlook = self.outlooks.get(&open.description.share).copied().unwrap_or(pb::Outlook::Unverified);
        pb::Prediction {
            survival: self.servers.predict(open, has_other_open).into(),
            outlook: outlook.into(),
        }
    }
}

/// Starts listings, and limits their number.
#[derive(Clone, Debug)]
pub(super) struct Listings {
    raft: Arc<RaftNode>,
    read_within: Duration,
    room: Arc<Semaphore>,
    room_of_viewers: Arc<Semaphore>,
}

impl Listings {
    pub(super) fn new(raft: Arc<RaftNode>, read_within: Duration) -> Self {
        let [room, room_of_viewers] =
            [LISTINGS_MAX, LISTINGS_OF_VIEWERS_MAX].map(|max| Arc::new(Semaphore::new(max)));
        Self { raft, read_within, room, room_of_viewers }
    }

    /// Starts a listing.
    ///
    /// # Errors
    ///
    /// Fails if too many listings are running.
    pub(super) fn begin(
        &self,
        is_viewer: bool,
        request: pb::HandlesRequest,
        predictor: Predictor,
    ) -> Result<Messages, Status> {
        let place_in = |room: &Arc<Semaphore>| {
            Arc::clone(room).try_acquire_owned().map_err(|_| {
                Status::resource_exhausted("too many listings are already running: try again later")
            })
        };
        let room = (place_in(&self.room)?, is_viewer.then(|| place_in(&self.room_of_viewers)).transpose()?);
        let (messages, receiver) = mpsc::channel(1);
        tasks::spawn_reader(list(self.clone(), request, predictor, messages, room));
        Ok(receiver)
    }
}

/// Builds the predicate that selects the opens which a request asks for.
fn filter(request: pb::HandlesRequest) -> impl Fn(&Open) -> bool + Clone + Send + Sync + 'static {
    let pb::HandlesRequest {
        share, node_id, disconnected, after, path, durable_owner, client_address, ..
    } = request;
    let share = share.as_deref().map(ShareName::new);
    let path = path.map(|path| path.to_lowercase());
    move |open: &Open| {
        let description = &open.description;
        after.is_none_or(|after| description.durable_file_id.0 > after)
            && share.as_ref().is_none_or(|share| description.share == *share)
            && node_id.is_none_or(|node| open.holder().is_some_and(|holder| holder.node.0 == node))
            && disconnected.is_none_or(|disconnected| open.deadline().is_some() == disconnected)
            && path.as_ref().is_none_or(|path| description.path.to_lowercase().contains(path))
            && durable_owner.as_ref().is_none_or(|user| *description.durable_owner.0 == **user)
            && client_address.as_ref().is_none_or(|client| *description.client_address == **client)
    }
}

async fn list(
    Listings { raft, read_within, .. }: Listings,
    request: pb::HandlesRequest,
    predictor: Predictor,
    messages: mpsc::Sender<Result<pb::HandlesResponse, Status>>,
    room: (OwnedSemaphorePermit, Option<OwnedSemaphorePermit>),
) {
    let limit = usize::try_from(request.limit).ok().filter(|limit| *limit != 0).unwrap_or(usize::MAX);
    let only = request.durable_file_id;
    let is_meant = filter(request);
    let ids = match only {
        Some(id) => vec![DurableFileId(id)],
        None => {
            let opens = raft.read(State::copy_opens);
            let is_meant = is_meant.clone();
            let find = move || {
                let found = opens.iter().filter(|open| is_meant(open));
                let mut ids: Vec<_> = found.map(|open| open.description.durable_file_id).collect();
                ids.sort_unstable();
                ids.truncate(limit);
                ids
            };
            os::run_blocking(find).await
        }
    };
    let mut left = ids.iter();
    while !left.as_slice().is_empty() {
        let (now, opens, predictions) = raft.read(|state| {
            let mut opens = Vec::new();
            let mut predictions = Vec::new();
            let mut len = 0;
            for id in left.by_ref().take(OPENS_PER_MESSAGE) {
                let Some(open) = state.open(*id).filter(|open| is_meant(open)) else { continue };
                predictions.push(predictor.predict(state, open));
                let open = smb::Open::from(&without_image(open));
                len += open.encoded_len();
                opens.push(open);
                if len >= MESSAGE_LEN_ENOUGH {
                    break;
                }
            }
            (state.now(), opens, predictions)
        });
        let message = pb::HandlesResponse {
            opens,
            predictions,
            now_ms: now.0,
            unix_origin_ms: raft.applied.unix_origin_ms(),
        };
        let Ok(is_sent) = timeout(read_within, messages.send(Ok(message))).await.map(|sent| sent.is_ok())
        else {
            debug!("aborting a listing: the caller stopped reading");
            drop((room, ids));
            // End the stream with an error, so that the caller does not mistake the listing for a complete
            // one.
            let why = format!("the listing is incomplete: it was not read for {read_within:?}");
            // Ignore a failure to send, which only means that the caller has disconnected.
            let _ = messages.send(Err(Status::aborted(why))).await;
            return;
        };
        if !is_sent {
            return;
        }
    }
}

/// Copies an open, but leaves out the saved Samba records (`image`), which account for most of its size.
pub(super) fn without_image(open: &Open) -> Open {
    let mut open = open.clone();
    open.description.image = Arc::default();
    open
}
