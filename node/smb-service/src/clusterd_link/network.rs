//! The connections between the `clusterd` processes of different nodes. Incoming connections arrive at the
//! sidecar, which passes them on to `clusterd` through a Unix socket.

use std::io::{self, IoSliceMut};
use std::os::fd::{AsRawFd, FromRawFd};
use std::path::Path;
use std::time::Duration;

use cluster::net::access::CertificateName;
use cluster::net::audit;
use cluster::net::connection_limits::{ConnectionLimits, Permit};
use cluster::net::hand_off::MARK;
use cluster::net::transport::Transport;
use clusterd::{Network, Stream};
use futures::FutureExt;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};
use statedb::NodeId;
use support::error_chain::chain;
use support::tasks;
use tokio::io::{AsyncReadExt, Interest};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

/// How long a handshake may take, and how long sent data may remain unacknowledged. The timeout is short
/// because reconnecting is faster than waiting for TCP's retransmissions.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Creates the network for `clusterd`, and listens at `socket` for the connections that the sidecar passes
/// on.
///
/// # Errors
///
/// If the socket cannot be bound.
pub fn network(transport: Transport, socket: &Path) -> io::Result<Network> {
    let socket = tokio::net::UnixDatagram::bind(socket)?;
    let (accepted, incoming) = mpsc::channel(1);
    let acceptor = transport.clone();
    let limits = ConnectionLimits::default();
    tasks::spawn_lasting("accept-members", async move {
        while !accepted.is_closed() {
            // Errors can be ignored, because the remote member reconnects if its connection is lost.
            let Ok(stream) = socket.async_io(Interest::READABLE, || receive(&socket)).await else { continue };
            let Ok(remote) = stream.peer_addr().map(|remote| remote.ip()) else { continue };
            let accept = accept(acceptor.clone(), stream, limits.admit(remote));
            let accepted = accepted.clone();
            tasks::spawn_reader(async move {
                match timeout(TIMEOUT, accept).await {
                    Ok(Ok(peer)) => drop(accepted.send(peer).await),
                    Ok(Err(error)) => audit::refused_connection(remote.to_canonical(), &chain(&error)),
                    Err(_) => {}
                }
            });
        }
    });
    let dial = move |node: NodeId, address: String| {
        let transport = transport.clone();
        let connect = async move {
            let mut stream = transport.connect_after(&[MARK], &address, Some(node.0)).await?;
            stream.expect_answers_within(TIMEOUT)?;
            Ok(Box::new(stream) as Box<dyn Stream>)
        };
        connect.boxed()
    };
    Ok(Network { dial: Box::new(dial), incoming })
}

fn receive(socket: &impl AsRawFd) -> io::Result<TcpStream> {
    let mut mark = [0];
    let mut space = nix::cmsg_space!(i32);
    let mut buffers = [IoSliceMut::new(&mut mark)];
    let message =
        recvmsg::<()>(socket.as_raw_fd(), &mut buffers, Some(&mut space), MsgFlags::MSG_CMSG_CLOEXEC)?;
    match message.cmsgs()?.next() {
        // SAFETY: the kernel has just created this descriptor, and nothing else owns it.
        #[expect(unsafe_code, reason = "the descriptor is known only by its number")]
        Some(ControlMessageOwned::ScmRights(passed)) if passed.len() == 1 => {
            TcpStream::from_std(unsafe { std::net::TcpStream::from_raw_fd(passed[0]) })
        }
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

async fn accept(
    transport: Transport,
    mut stream: TcpStream,
    permit: Permit,
) -> io::Result<(Box<dyn Stream>, Option<NodeId>)> {
    stream.read_u8().await?;
    let (stream, caller) = tokio::select! {
        accepted = transport.accept(stream) => accepted?,
        () = permit.lost() => return Err(io::Error::other("too many unauthenticated connections")),
    };
    if !caller.may_open_peer_streams() {
        return Err(io::Error::other(format!("{caller} has connected to clusterd, which is only for nodes")));
    }
    let permit = permit.keep(caller.certificate())?;
    Ok((Box::new(stream.at(permit)), caller.certificate().and_then(CertificateName::node).map(NodeId)))
}
