//! A connection with a send queue, so that the event loop never blocks on a write. Otherwise a process that
//! stopped reading could stall the whole node.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::{FutureExt, StreamExt, stream};
use prost::bytes::{Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;
use tokio_util::codec::{Framed, LengthDelimitedCodec};
use tokio_util::task::AbortOnDropHandle;

/// The maximum length of a frame, in bytes. It must be large enough for an update that contains all
/// persistent databases.
pub(crate) const FRAME_MAX: usize = 2 * statedb::DATABASE_BYTES_MAX as usize;

/// A stream of bytes in both directions.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

pub(crate) type Frames = Framed<Box<dyn Stream>, LengthDelimitedCodec>;

/// The framing that all connections use. As in Samba's packets, each frame begins with its total length as a
/// 32-bit number.
#[must_use]
pub fn codec() -> LengthDelimitedCodec {
    LengthDelimitedCodec::builder()
        .little_endian()
        .length_adjustment(-4)
        .max_frame_length(FRAME_MAX)
        .new_codec()
}

/// A connection with a queue of outgoing frames. Dropping this value closes the connection.
pub(crate) struct Connection {
    /// The id that every event from this connection carries. The event loop uses it to tell these events from
    /// those of an earlier connection.
    pub(crate) id: u64,
    outgoing: mpsc::UnboundedSender<Vec<u8>>,
    queued: Arc<AtomicUsize>,
    _task: AbortOnDropHandle<()>,
}

impl Connection {
    /// Starts a task that serves the connection. The task sends `event(id, Some(frame))` to `events` for each
    /// received frame, and `event(id, None)` when the connection closes.
    pub(crate) fn new<E: Send + 'static>(
        id: u64,
        frames: Frames,
        events: mpsc::Sender<E>,
        event: fn(u64, Option<BytesMut>) -> E,
    ) -> Self {
        let (outgoing, mut queue) = mpsc::unbounded_channel::<Vec<u8>>();
        let (sink, mut incoming) = frames.split();
        let queued = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&queued);
        let queue = stream::poll_fn(move |context| queue.poll_recv(context)).map(move |frame| {
            counter.fetch_sub(frame.len(), Ordering::Relaxed);
            Ok(Bytes::from(frame))
        });
        let read = async move {
            while let Some(Ok(frame)) = incoming.next().await {
                events.send(event(id, Some(frame))).await.ok()?;
            }
            events.send(event(id, None)).await.ok()
        };
        // Run the writer and the reader until both have ended. Reading must continue after a failed write,
        // because the other process may have sent a last message just before it exited.
        let task = tokio::spawn(futures::future::join(queue.forward(sink), read).map(drop));
        Self { id, outgoing, queued, _task: AbortOnDropHandle::new(task) }
    }

    pub(crate) fn send(&self, frame: Vec<u8>) {
        self.queued.fetch_add(frame.len(), Ordering::Relaxed);
        // The error can be ignored, because the reader reports a broken connection as an event.
        let _ = self.outgoing.send(frame);
    }

    /// The number of queued bytes that have not been written yet.
    pub(crate) fn queued(&self) -> usize {
        self.queued.load(Ordering::Relaxed)
    }
}
