//! Sends entries from the leader to a follower over a peer stream.
//!
//! openraft passes us a stream of requests and reads a stream of responses. Then it does the same with a new
//! pair of streams, and so on. We carry all of openraft's streams over one connection, the *peer stream*, and
//! the follower sees no boundary between them. openraft may also drop one of its streams early, for example
//! if the follower is too far behind. The peer stream then stays open, and we skip the responses to the
//! dropped requests when they arrive.
//!
//! openraft waits for a response without a time limit, even for a heartbeat. If the follower's machine is
//! gone, TCP's keepalive ends the wait.

use std::collections::VecDeque;
use std::task::{Context, Poll, ready};

use futures::{SinkExt, Stream, StreamExt, stream};
use openraft::raft::{AppendEntriesRequest, AppendResult};
use proto::WireError;
use proto::pb::raft::v1 as pb;

use super::activity::Activity;
use super::convert::{self, Asked};
use super::types::TypeConfig;
use crate::net::peer_stream::{PeerStream, PeerStreamError};

/// The peer stream to one follower. It is opened when it is needed, and again after it has failed.
#[derive(Default)]
pub(super) struct ReplicationStream(Option<OpenPeerStream>);

type Connected = Result<PeerStream<pb::AppendResponse>, PeerStreamError>;

/// An open peer stream.
struct OpenPeerStream {
    frames: PeerStream<pb::AppendResponse>,
    /// The requests that have been sent but not yet answered, oldest first.
    unanswered: VecDeque<Asked>,
}

impl ReplicationStream {
    /// Sends the requests of `input` as they come, and returns their responses in order.
    ///
    /// # Errors
    ///
    /// Fails if no peer stream is open and `connect` fails.
    pub(super) async fn append<S, F: Future<Output = Connected>>(
        &mut self,
        connect: impl FnOnce() -> F,
        input: S,
        activity: Activity,
    ) -> Result<impl Stream<Item = Result<AppendResult<TypeConfig>, PeerStreamError>>, PeerStreamError>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
    {
        if self.0.is_none() {
            self.0 = Some(OpenPeerStream { frames: connect().await?, unanswered: VecDeque::new() });
        }
        let mut stale = self.0.as_ref().map_or(0, |open| open.unanswered.len());
        let mut input = Some(input);
        Ok(stream::poll_fn(move |cx| {
            let Some(open) = &mut self.0 else { return Poll::Ready(None) };
            let response = ready!(open.poll_response(&mut input, &mut stale, &activity, cx));
            // The follower closes the stream after any response other than an acknowledgement, so close our
            // end too. The next call reconnects.
            if response.as_ref().is_some_and(|response| !matches!(response, Ok(Ok(_)))) {
                self.0 = None;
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
    ) -> Poll<Option<Result<AppendResult<TypeConfig>, PeerStreamError>>>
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
