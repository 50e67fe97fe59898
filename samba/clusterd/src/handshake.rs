//! Opens a connection between two `clusterd`s. The connection carries Samba's volatile records, which contain
//! session keys. A node certificate is therefore not enough to connect: both ends must also prove that they
//! have the file servers' [`Key`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::future::BoxFuture;
use futures::{SinkExt, StreamExt};
use prost::Message;
use prost::bytes::Bytes;
use proto::pb::clusterd::v1 as pb;
use statedb::{Instance, NodeId};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::connection::{FRAME_MAX, Frames, Stream, codec};
use crate::key::Key;

/// The time limit for connecting to a peer and exchanging `Hello` messages with it.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The number of padding bytes in a `Hello` message. They make the message larger than a jumbo frame, so that
/// a network that drops large packets is detected during the handshake.
const PADDING_LEN: usize = 10_000;

type Dial = dyn Fn(NodeId, String) -> BoxFuture<'static, io::Result<Box<dyn Stream>>> + Send;

/// Authenticated connections between the nodes.
pub struct Network {
    /// Connects to the `clusterd` of the node with this id and address.
    pub dial: Box<Dial>,
    /// The connections that other nodes have opened. Each comes with the node id from the peer's certificate,
    /// or with `None` if TLS is off.
    pub incoming: mpsc::Receiver<(Box<dyn Stream>, Option<NodeId>)>,
}

/// What this `clusterd` needs to identify itself to its peers.
#[derive(Clone)]
pub(crate) struct Identity {
    pub(crate) node: NodeId,
    pub(crate) instance: Instance,
    pub(crate) key: Arc<Key>,
}

impl Identity {
    /// Exchanges `Hello` messages with a peer, and returns the peer's instance id together with the
    /// connection. If `node` is given, the peer must run on that node. `dialed` is `Some` if this end opened
    /// the connection, and the peer must then have that instance id.
    pub(crate) async fn greet(
        self,
        stream: impl Future<Output = io::Result<Box<dyn Stream>>>,
        node: Option<NodeId>,
        dialed: Option<Instance>,
    ) -> anyhow::Result<(Instance, Frames)> {
        let greeted = async {
            let mut frames = Frames::new(stream.await?, codec());
            frames.codec_mut().set_max_frame_length(2 * PADDING_LEN);
            if let Some(peer) = dialed {
                frames.send(self.hello(peer)).await?;
            }
            let hello =
                pb::Hello::decode(frames.next().await.context("the peer has closed the connection")??)?;
            let from = NodeId(hello.node_id);
            let peer = Instance(hello.instance[..].try_into()?);
            let is_expected =
                node.is_none_or(|node| node == from) && dialed.is_none_or(|dialed| dialed == peer);
            ensure!(
                is_expected && self.key.verify(&signed(from, peer, self.instance), &hello.proof),
                "the peer has another key or too old a release, or expects an earlier clusterd"
            );
            if dialed.is_none() {
                frames.send(self.hello(peer)).await?;
            }
            frames.codec_mut().set_max_frame_length(FRAME_MAX);
            Ok((peer, frames))
        };
        timeout(TIMEOUT, greeted).await?
    }

    fn hello(&self, to: Instance) -> Bytes {
        let proof = self.key.sign(&signed(self.node, self.instance, to));
        let node_id = self.node.0;
        let instance = self.instance.0.into();
        pb::Hello { node_id, instance, proof, padding: vec![0; PADDING_LEN] }.encode_to_vec().into()
    }
}

/// Returns the text that the sender of a `Hello` signs. Release 0.3.0 signs another greeting, and so cannot
/// connect.
fn signed(node: NodeId, from: Instance, to: Instance) -> Vec<u8> {
    [b"hello 2".as_slice(), &node.0.to_le_bytes(), &from.0, &to.0].concat()
}
