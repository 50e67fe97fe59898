//! Peer streams are the connections that carry log entries and forwarded proposals between nodes. Such
//! messages are sent thousands of times a second.
//!
//! The liveness thread ([`crate::liveness`]) sends its heartbeats on separate peer streams. All other
//! messages between nodes use gRPC on the same port. Peer streams are faster than gRPC, which matters because
//! each change to an open crosses the network several times. On a peer stream, a message needs one write and
//! wakes one task at each end. With HTTP/2, the message would pass through additional tasks.
//!
//! ```text
//!  caller ──► PREFACE, Hello                    by the first byte the listener tells a peer stream from gRPC
//!         ◄── HelloResponse                       accepted, or why not
//!         ──► AppendRequest   … ◄── AppendResponse   …    entries: responses in the order of the requests
//!  or     ──► ProposeRequest  … ◄── ProposeResponse  …    proposals: responses in any order, by id
//!  or     ──► Probe           … ◄── Probe            …    probes: one at a time
//! ```
//!
//! A frame is the length of a message (32 bits, little-endian), and the message (protobuf).
//!
//! # What must stay true
//!
//! - No message is processed before the caller's `Hello`. If the `Hello` comes from another cluster or is
//!   addressed to another node, this node sends the caller the reason for refusing it, and closes the
//!   connection.
//! - A frame that is longer than [`MESSAGE_LEN_MAX`] is not read into memory. It ends the connection, as does
//!   an invalid message.
//! - Detecting a partitioned peer is left to TCP. A late response does not end the connection, because the
//!   peer may only have a slow disk.

use std::io;
use std::marker::PhantomData;
use std::time::Duration;

use futures::{SinkExt, StreamExt};
use prost::Message;
use prost::bytes::{Buf, BufMut, BytesMut};
use proto::WireError;
use proto::pb::raft::v1 as pb;
use tokio::io::AsyncReadExt;
use tokio_util::codec::{Decoder, Encoder, Framed};

use super::transport::{Stream, Transport, has_left};

/// The maximum length of a message between nodes, in bytes. The longest message is a batch of log entries. A
/// batch holds up to 1 MiB of entries, plus one further entry of at most 1 MiB, plus the framing. The same
/// maximum applies to the messages that transfer a snapshot.
pub(crate) const MESSAGE_LEN_MAX: usize = 8 * 1024 * 1024;

/// The first bytes of a peer stream. The listener distinguishes peer streams from HTTP/2 by the first byte.
pub(crate) const PREFACE: Preface = *b"HOLDFAST";

/// The first bytes of a peer stream for heartbeats, which the liveness thread answers.
pub(crate) const HEARTBEATS_PREFACE: Preface = *b"BEATFAST";

/// The first bytes of a connection.
pub(crate) type Preface = [u8; 8];

/// The size of each message's length prefix, in bytes.
const PREFIX_LEN: usize = size_of::<u32>();

/// How long the caller may take to send its hello.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

/// The limit on the length of a hello, in bytes. An unidentified sender must not make this node buffer
/// megabytes.
const HELLO_LEN_MAX: usize = 1024;

/// Returns padding that makes a message longer than a jumbo frame. A padded message is sent in full-size
/// packets, as is the log entry for an open. It can therefore be used to detect a network link that drops
/// full-size packets.
pub(crate) fn padding() -> Vec<u8> {
    vec![0; 10_000]
}

/// A connection that receives messages of type `In`.
pub(crate) type PeerStream<In> = Framed<Stream, Frames<In>>;

/// Why a peer stream could not be opened, or was closed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerStreamError {
    /// The connection could not be opened, or has failed.
    #[error("the connection failed")]
    Io(#[from] io::Error),
    /// The other end could not be reached in time, or sent nothing.
    #[error("no response within {0:?}")]
    Silent(Duration),
    /// The other end refuses, with this reason.
    #[error("refused: {0}")]
    Refused(String),
    /// The other end belongs to a different generation of the cluster, and therefore refuses the stream.
    #[error("refused: {0}")]
    OtherGeneration(String, pb::Generation),
    /// The connection does not begin with the expected preface.
    #[error("invalid connection preface; does the peer run this version of Holdfast?")]
    NoPeerStream,
    /// A message is too long.
    #[error("a message of {len} bytes exceeds the limit of {max} bytes")]
    TooLong {
        /// The length of the message, in bytes.
        len: usize,
        /// The maximum accepted length, in bytes.
        max: usize,
    },
    /// A message is invalid.
    #[error("invalid message")]
    Invalid(#[from] WireError),
    /// The other end closed the connection.
    #[error("the other end closed the connection")]
    Closed,
}

impl PeerStreamError {
    /// Whether the other end has merely closed the connection, which is not a fault.
    pub(crate) fn is_disconnect(&self) -> bool {
        match self {
            Self::Closed => true,
            Self::Io(error) => has_left(error),
            _ => false,
        }
    }
}

/// Decodes a stream of bytes into messages, and encodes messages.
#[derive(Debug)]
pub(crate) struct Frames<In> {
    incoming: PhantomData<fn() -> In>,
    /// The longest message that is accepted.
    len_max: usize,
}

impl<In> Default for Frames<In> {
    fn default() -> Self {
        Self { incoming: PhantomData, len_max: MESSAGE_LEN_MAX }
    }
}

impl<In, Out: Message> Encoder<Out> for Frames<In> {
    type Error = PeerStreamError;

    fn encode(&mut self, message: Out, bytes: &mut BytesMut) -> Result<(), PeerStreamError> {
        let len = message.encoded_len();
        let prefix = u32::try_from(len).ok().filter(|_| len <= MESSAGE_LEN_MAX);
        bytes.reserve(PREFIX_LEN + len);
        bytes.put_u32_le(prefix.ok_or(PeerStreamError::TooLong { len, max: MESSAGE_LEN_MAX })?);
        message.encode(bytes).expect("room was made for it");
        Ok(())
    }
}

impl<In: Message + Default> Decoder for Frames<In> {
    type Item = In;
    type Error = PeerStreamError;

    fn decode(&mut self, bytes: &mut BytesMut) -> Result<Option<In>, PeerStreamError> {
        let Some((prefix, rest)) = bytes.split_first_chunk() else { return Ok(None) };
        let len = usize::try_from(u32::from_le_bytes(*prefix)).unwrap_or(usize::MAX);
        if len > self.len_max {
            return Err(PeerStreamError::TooLong { len, max: self.len_max });
        }
        // Wait for the rest of the message without reserving memory for it. Otherwise a peer could use up
        // memory merely by announcing a long message.
        if rest.len() < len {
            return Ok(None);
        }
        bytes.advance(PREFIX_LEN);
        let message = In::decode(bytes.split_to(len));
        Ok(Some(message.map_err(|error| WireError::undecodable("frame", &error))?))
    }

    fn decode_eof(&mut self, bytes: &mut BytesMut) -> Result<Option<In>, PeerStreamError> {
        match self.decode(bytes)? {
            None if !bytes.is_empty() => Err(PeerStreamError::Closed),
            message => Ok(message),
        }
    }
}

/// Opens a peer stream to the node that `hello` is addressed to. `timeout` limits the time to connect. It is
/// also set as the TCP user timeout, so the connection fails if sent data stays unacknowledged for that long.
pub(crate) async fn open<In: Message + Default>(
    transport: &Transport,
    address: &str,
    hello: pb::Hello,
    timeout: Duration,
) -> Result<PeerStream<In>, PeerStreamError> {
    let opened = async {
        let peer = hello.envelope.map(|envelope| envelope.to);
        let mut stream = transport.connect(address, peer).await?;
        stream.expect_answers_within(timeout)?;
        let mut peer_stream = Framed::new(stream, Frames::<pb::HelloResponse>::default());
        let preface =
            if hello.peer_stream() == pb::PeerStream::Heartbeats { HEARTBEATS_PREFACE } else { PREFACE };
        peer_stream.write_buffer_mut().put_slice(&preface);
        peer_stream.send(hello).await?;
        match peer_stream.next().await.ok_or(PeerStreamError::Closed)?? {
            pb::HelloResponse { refusal_reason: None, .. } => {
                Ok(peer_stream.map_codec(|_| Frames::default()))
            }
            pb::HelloResponse { refusal_reason: Some(reason), generation } => Err(match generation {
                Some(generation) => PeerStreamError::OtherGeneration(reason, generation),
                None => PeerStreamError::Refused(reason),
            }),
        }
    };
    tokio::time::timeout(timeout, opened).await.unwrap_or(Err(PeerStreamError::Silent(timeout)))
}

/// Waits for the preface and the hello of a caller.
pub(crate) async fn accept(
    mut stream: Stream,
    preface: Preface,
) -> Result<(pb::Hello, PeerStream<pb::Hello>), PeerStreamError> {
    let accepted = async {
        let mut begins = Preface::default();
        stream.read_exact(&mut begins).await?;
        if begins != preface {
            return Err(PeerStreamError::NoPeerStream);
        }
        let hellos = Frames::<pb::Hello> { len_max: HELLO_LEN_MAX, ..Frames::default() };
        let mut peer_stream = Framed::new(stream, hellos);
        let hello = peer_stream.next().await.ok_or(PeerStreamError::Closed)??;
        Ok((hello, peer_stream))
    };
    tokio::time::timeout(HELLO_TIMEOUT, accepted).await.unwrap_or(Err(PeerStreamError::Silent(HELLO_TIMEOUT)))
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    fn request(id: u64) -> pb::ProposeRequest {
        pb::ProposeRequest { id, ..pb::ProposeRequest::default() }
    }

    fn encoded(messages: impl IntoIterator<Item = pb::ProposeRequest>) -> BytesMut {
        let mut bytes = BytesMut::new();
        for message in messages {
            Frames::<()>::default().encode(message, &mut bytes).expect("they are short");
        }
        bytes
    }

    #[test]
    fn messages_are_decoded_wherever_the_stream_is_split() {
        let sent: Vec<_> = [0, 1, u64::MAX].map(request).into();
        let bytes = encoded(sent.clone());
        for cut in 0..=bytes.len() {
            let mut frames = Frames::<pb::ProposeRequest>::default();
            let mut received = BytesMut::new();
            let mut got = Vec::new();
            for part in [&bytes[..cut], &bytes[cut..]] {
                received.extend_from_slice(part);
                while let Some(message) = frames.decode(&mut received).expect("they are sound") {
                    got.push(message);
                }
            }
            assert_eq!(got, sent);
        }
    }

    #[test]
    fn a_length_beyond_the_limit_is_refused_before_memory_is_reserved() {
        for len in [MESSAGE_LEN_MAX + 1, u32::MAX as usize] {
            let mut bytes = BytesMut::from(&u32::try_from(len).expect("it fits").to_le_bytes()[..]);
            let refused = Frames::<pb::ProposeRequest>::default().decode(&mut bytes);
            assert!(
                matches!(refused, Err(PeerStreamError::TooLong { len: found, .. }) if found == len),
                "{refused:?}"
            );
        }
        let mut bytes = BytesMut::from(&u32::try_from(MESSAGE_LEN_MAX).expect("it fits").to_le_bytes()[..]);
        let more = Frames::<pb::ProposeRequest>::default().decode(&mut bytes);
        assert!(matches!(more, Ok(None)), "{more:?}");
        assert!(bytes.capacity() < 1024, "memory is only reserved when data arrives");
    }

    #[test]
    fn a_message_that_is_too_long_is_not_sent() {
        let answer =
            pb::HelloResponse { refusal_reason: Some("x".repeat(MESSAGE_LEN_MAX)), generation: None };
        let refused = Frames::<()>::default().encode(answer, &mut BytesMut::new());
        assert!(matches!(refused, Err(PeerStreamError::TooLong { .. })), "{refused:?}");
    }

    /// The result of accepting a connection with these bytes.
    async fn accepted(bytes: &[u8]) -> Result<pb::Hello, PeerStreamError> {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address");
        let mut stream = TcpStream::connect(address).await.expect("it listens");
        stream.write_all(bytes).await.expect("sent");
        stream.shutdown().await.expect("nothing more");
        let (accepted, _) = listener.accept().await.expect("a connection");
        accept(accepted.into(), PREFACE).await.map(|(hello, _)| hello)
    }

    #[tokio::test]
    async fn only_a_preface_and_a_hello_begin_a_peer_stream() {
        let hello = pb::Hello { envelope: None, peer_stream: pb::PeerStream::Entries.into() };
        let mut frame = BytesMut::new();
        Frames::<()>::default().encode(hello, &mut frame).expect("it is short");
        let sound = [&PREFACE[..], &frame].concat();
        assert_eq!(accepted(&sound).await.expect("it is sound"), hello);

        let other = [b"HOLDSLOW", &frame[..]].concat();
        assert!(matches!(accepted(&other).await, Err(PeerStreamError::NoPeerStream)));
        for end in 0..sound.len() {
            let error = accepted(&sound[..end]).await.expect_err("the hello is incomplete");
            assert!(error.is_disconnect(), "{end}: {error}");
        }
        let long = u32::try_from(HELLO_LEN_MAX + 1).expect("it fits");
        let long = [&PREFACE[..], &long.to_le_bytes()].concat();
        assert!(matches!(accepted(&long).await, Err(PeerStreamError::TooLong { .. })));
        let mut nonsense = sound.clone();
        nonsense[PREFACE.len() + PREFIX_LEN] = 0xff;
        assert!(matches!(accepted(&nonsense).await, Err(PeerStreamError::Invalid(_))));
    }

    #[tokio::test]
    async fn opening_a_peer_stream_fails_if_the_hello_is_not_answered() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address").to_string();
        let hello = pb::Hello { envelope: None, peer_stream: pb::PeerStream::Entries.into() };
        let transport = Transport::PlainText;
        let silent = open::<pb::AppendResponse>(&transport, &address, hello, Duration::from_millis(50)).await;
        assert!(matches!(silent, Err(PeerStreamError::Silent(_))), "{silent:?}");
        drop(listener);
        let nobody = open::<pb::AppendResponse>(&transport, &address, hello, TIMEOUT).await;
        assert!(matches!(nobody, Err(PeerStreamError::Io(_))), "{nobody:?}");
    }
}
