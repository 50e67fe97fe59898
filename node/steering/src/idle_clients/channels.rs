//! Clients with connections to several addresses of a node (SMB multichannel).
//!
//! Such a client reconnects only when it has lost all its channels. A tickle ACK cannot end a channel to the
//! fixed address of a dead machine, because no machine has that address, so nothing answers the client's ACK
//! with a RST. Sending a RST directly does work, provided that it has exactly the next sequence number (RFC
//! 5961, 3.2). Each node therefore reports the next sequence number of each channel to its peers. The number
//! stays the same while the channel is idle. If the channel is not idle, the client notices by itself that
//! the channel is dead.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::{AsRawFd, RawFd};
use std::time::Instant;
use std::{fs, io};

use proto::pb::raft::v1::{ClientChannel, ConnectedClients};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use shim_protocol::proc_stat::ProcStat;
use socket2::SockRef;
use support::tcp_table::socket_descriptors;

use super::connection::{self, Connection};

/// After a search for channels, the next search waits for `PAUSE_FACTOR` times the duration of that search.
/// Searching is expensive, because it reads all file descriptors of `smbd`.
const PAUSE_FACTOR: u32 = 20;

/// One of the TCP connections of an SMB multichannel client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Channel {
    pub(super) connection: Connection,
    /// The process that serves all channels of the client.
    pub(super) process: u32,
    pub(super) next_sequence: u32,
}

impl Channel {
    pub(super) fn encode(&self) -> ConnectedClients {
        let Self { connection: Connection { server, client }, process, next_sequence } = *self;
        let channel = Some(ClientChannel { process, next_sequence });
        ConnectedClients { server: connection::bytes(&server), clients: connection::bytes(&client), channel }
    }

    /// Decodes a channel. `None` if `group` is a plain list of connections, or is invalid.
    pub(super) fn decode(group: &ConnectedClients) -> Option<Self> {
        let ClientChannel { process, next_sequence } = group.channel?;
        let server = connection::address(&group.server)?;
        let client = connection::address(&group.clients)?;
        Some(Self { connection: Connection { server, client }, process, next_sequence })
    }
}

/// Returns the remaining channels of each client that has lost one of the connections in `lost`. All
/// `channels` must come from the same node, because a client is identified by the id of the process that
/// serves it.
pub(super) fn remaining(channels: &[Channel], lost: &BTreeSet<Connection>) -> Vec<Channel> {
    let (lost, others): (Vec<&Channel>, _) =
        channels.iter().partition(|channel| lost.contains(&channel.connection));
    let processes: BTreeSet<_> = lost.iter().map(|channel| channel.process).collect();
    others.into_iter().filter(|channel| processes.contains(&channel.process)).copied().collect()
}

/// Tracks the channels of those clients that are connected to more than one address of this node.
#[derive(Debug, Default)]
pub(super) struct OwnChannels {
    /// The socket inodes at each of the last two searches of `smbd`'s file descriptors. A new socket triggers
    /// searches until it is in both sets. One search is not enough, because Samba passes a new channel to the
    /// client's process only after NEGOTIATE.
    searched: [BTreeSet<u64>; 2],
    search_at: Option<Instant>,
    /// The process and the descriptor of each channel.
    found: Vec<ChannelSocket>,
}

/// The socket of a channel, in the `smbd` process that serves the client.
#[derive(Debug)]
struct ChannelSocket {
    process: u32,
    descriptor: RawFd,
    connection: Connection,
}

impl OwnChannels {
    /// Returns those of `connections` that are channels of multichannel clients. `connections` is keyed by
    /// socket inode. `main_process` is the main process of the `smbd` that serves these connections. This
    /// call blocks.
    ///
    /// # Errors
    ///
    /// If a sequence number cannot be read.
    pub(super) fn read(
        &mut self,
        main_process: u32,
        connections: &BTreeMap<u64, Connection>,
    ) -> io::Result<Vec<Channel>> {
        if !has_several_addresses(connections.values()) {
            return Ok(Vec::new());
        }
        let is_new = |inode| self.searched.iter().any(|searched| !searched.contains(inode));
        let now = Instant::now();
        if connections.keys().any(is_new) && self.search_at.is_none_or(|search_at| search_at <= now) {
            self.found = search(main_process, connections)?;
            self.searched.swap(0, 1);
            self.searched[0] = connections.keys().copied().collect();
            self.search_at = Some(now + now.elapsed() * PAUSE_FACTOR);
        }
        let mut channels = Vec::new();
        for &ChannelSocket { process, descriptor, connection } in &self.found {
            match next_sequence(process, descriptor, connection) {
                Ok(Some(next_sequence)) => channels.push(Channel { connection, process, next_sequence }),
                Err(error) if ![Some(libc::ESRCH), Some(libc::EBADF)].contains(&error.raw_os_error()) => {
                    return Err(error);
                }
                // The channel has ended.
                Ok(None) | Err(_) => {}
            }
        }
        Ok(channels)
    }
}

fn has_several_addresses<'a>(connections: impl Iterator<Item = &'a Connection>) -> bool {
    let mut addresses = connections.map(|connection| connection.server.ip());
    addresses.next().is_some_and(|first| addresses.any(|other| other != first))
}

/// Finds the client sockets of every `smbd` process whose client is connected to several server addresses.
fn search(main_process: u32, connections: &BTreeMap<u64, Connection>) -> io::Result<Vec<ChannelSocket>> {
    let processes =
        fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let is_child = |process: &u32| {
        ProcStat::of((*process).into()).ok().flatten().is_some_and(|stat| stat.parent == main_process)
    };
    let mut found = Vec::new();
    for process in processes.filter(is_child) {
        // Ignore errors, because the process may just have exited.
        let sockets = socket_descriptors(process).unwrap_or_default().into_iter();
        let own: Vec<_> = sockets
            .filter_map(|(inode, descriptor)| {
                Some(ChannelSocket { process, descriptor, connection: *connections.get(&inode)? })
            })
            .collect();
        if has_several_addresses(own.iter().map(|socket| &socket.connection)) {
            found.extend(own);
        }
    }
    Ok(found)
}

/// Reads the next TCP sequence number that the server will send on `connection`. The kernel exposes it only
/// because the shim has selected the socket's send queue (`TCP_REPAIR_QUEUE`). Returns `None` if `descriptor`
/// no longer belongs to `connection`.
fn next_sequence(process: u32, descriptor: RawFd, connection: Connection) -> io::Result<Option<u32>> {
    let Some(process) = i32::try_from(process).ok().and_then(Pid::from_raw) else { return Ok(None) };
    let copy = pidfd_getfd(pidfd_open(process, PidfdFlags::empty())?, descriptor, PidfdGetfdFlags::empty())?;
    let peer = SockRef::from(&copy).peer_addr().ok().and_then(|peer| peer.as_socket());
    let client = connection.client;
    if peer.is_none_or(|peer| (peer.ip().to_canonical(), peer.port()) != (client.ip(), client.port())) {
        return Ok(None);
    }
    let mut sequence = 0_u32;
    let mut len = size_of::<u32>() as libc::socklen_t;
    // SAFETY: `sequence` is writable for `len` bytes.
    #[expect(unsafe_code, reason = "no crate has this option")]
    let result = unsafe {
        let value = (&raw mut sequence).cast();
        libc::getsockopt(copy.as_raw_fd(), libc::SOL_TCP, libc::TCP_QUEUE_SEQ, value, &mut len)
    };
    if result == 0 { Ok(Some(sequence)) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::super::tests::client_of;
    use super::*;

    #[test]
    fn only_the_other_channels_of_a_client_that_has_lost_one_are_reset() {
        let channel = |server, port, process| Channel {
            connection: client_of(server, port),
            process,
            next_sequence: 9,
        };
        let channels = [
            channel("192.0.2.10:445", 1, 7),
            channel("[2001:db8::1]:445", 2, 7),
            channel("192.0.2.11:445", 3, 8),
            channel("192.0.2.1:445", 4, 8),
        ];
        assert_eq!(remaining(&channels, &[channels[0].connection].into()), [channels[1]]);
        assert_eq!(remaining(&channels, &BTreeSet::new()), []);
        assert_eq!(channels.map(|channel| Channel::decode(&channel.encode())), channels.map(Some));
    }
}
