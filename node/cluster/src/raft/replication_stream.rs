//! Sends entries from the leader to a follower over a peer stream.
//!
//! openraft passes us a stream of requests and reads a stream of responses. Then it does the same with a new
//! pair of streams, and so on. We carry all of openraft's streams over one connection, the *peer stream*, and
//! the follower sees no boundary between them. openraft may also drop one of its streams early, for example
//! if a heartbeat takes too long. The peer stream then stays open, and we skip the responses to the dropped
//! requests when they arrive. We do not reconnect for each of openraft's streams, because on a busy machine
//! every attempt could time out.

use std::collections::VecDeque;
use std::task::{Context, Poll, ready};

use futures::{SinkExt, Stream, StreamExt, stream};
use openraft::raft::{AppendEntriesRequest, StreamAppendResult};
use proto::WireError;
use proto::pb::raft::v1 as pb;
use support::tasks;
use tokio::task::JoinHandle;

use super::activity::Activity;
use super::convert::{self, Asked};
use super::types::TypeConfig;
use crate::net::peer_stream::{PeerStream, PeerStreamError};

/// The peer stream to one follower. It is opened when it is needed, and again after it has failed.
#[derive(Default)]
pub(super) enum ReplicationStream {
    /// There is no peer stream.
    #[default]
    Closed,
    /// A task is connecting. It continues even if the caller no longer waits.
    Opening(JoinHandle<Connected>),
    /// The peer stream is connected.
    Open(OpenPeerStream),
}

type Connected = Result<PeerStream<pb::AppendResponse>, PeerStreamError>;

/// An open peer stream.
pub(super) struct OpenPeerStream {
    frames: PeerStream<pb::AppendResponse>,
    /// The requests that have been sent but not yet answered, oldest first.
    unanswered: VecDeque<Asked>,
}

impl ReplicationStream {
    /// Sends the requests of `input` as they come, and returns their responses in order.
    ///
    /// # Errors
    ///
    /// Fails if no peer stream is open and `connect` fails. If this future is dropped while it is still
    /// connecting, the next call continues the same connection attempt.
    pub(super) async fn append<S, F: Future<Output = Connected> + Send + 'static>(
        &mut self,
        connect: impl FnOnce() -> F,
        input: S,
        activity: Activity,
    ) -> Result<impl Stream<Item = Result<StreamAppendResult<TypeConfig>, PeerStreamError>>, PeerStreamError>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
    {
        if let Self::Closed = self {
            *self = Self::Opening(tasks::spawn("open-replication-stream", connect()));
        }
        if let Self::Opening(opening) = self {
            // Treat a cancelled connect task as a closed stream. That happens only when this process is
            // exiting.
            let opened = opening.await.unwrap_or(Err(PeerStreamError::Closed));
            // Reset the state before `opened?` can return an error, because a finished task must not be
            // polled again.
            *self = Self::Closed;
            *self = Self::Open(OpenPeerStream { frames: opened?, unanswered: VecDeque::new() });
        }
        let mut stale = if let Self::Open(open) = &self { open.unanswered.len() } else { 0 };
        let mut input = Some(input);
        Ok(stream::poll_fn(move |cx| {
            let Self::Open(open) = self else { return Poll::Ready(None) };
            let response = ready!(open.poll_response(&mut input, &mut stale, &activity, cx));
            // The follower closes the stream after any response other than an acknowledgement, so close our
            // end too. The next call reconnects.
            if response.as_ref().is_some_and(|response| !matches!(response, Ok(Ok(_)))) {
                *self = Self::Closed;
            }
            Poll::Ready(response)
        }))
    }
}

impl OpenPeerStream {
    /// Sends the requests that are ready in `input`, and polls for the next response. `stale` is the number
    /// of responses that belong to earlier calls and must be skipped first. Sets `input` to `None` when that
    /// stream ends. Returns `None` once `input` has ended and every request has its response.
    fn poll_response<S>(
        &mut self,
        input: &mut Option<S>,
        stale: &mut usize,
        activity: &Activity,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<StreamAppendResult<TypeConfig>, PeerStreamError>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
    {
        while let Some(requests) = input
            && SinkExt::<pb::AppendRequest>::poll_ready_unpin(&mut self.frames, cx)?.is_ready()
        {
            match requests.poll_next_unpin(cx) {
                Poll::Ready(Some(request)) => {
                    self.unanswered.push_back(Asked::by(&request));
                    self.frames.start_send_unpin(convert::append_request_to_pb(request, activity))?;
                }
                Poll::Ready(None) => *input = None,
                Poll::Pending => break,
            }
        }
        // Start flushing, but do not wait for it to finish. This task is polled again when the socket becomes
        // writable, and sends the rest then.
        let _ = SinkExt::<pb::AppendRequest>::poll_flush_unpin(&mut self.frames, cx)?;
        loop {
            if input.is_none() && self.unanswered.is_empty() {
                return Poll::Ready(None);
            }
            let response = ready!(self.frames.poll_next_unpin(cx)).ok_or(PeerStreamError::Closed)??;
            let nobody_asked = || WireError::invalid("AppendResponse", "result", "answers no request");
            let asked = self.unanswered.pop_front().ok_or_else(nobody_asked)?;
            let result = convert::append_result_from_pb(response, &asked)?;
            match stale.checked_sub(1) {
                Some(fewer) => *stale = fewer,
                None => return Poll::Ready(Some(Ok(result))),
            }
        }
    }
}
