//! The nodes of the cluster, as ctdbd sees them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::packet::Pnn;
use super::wire::{Fields, PacketError};

/// A node of the cluster, as one ctdbd sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// The node's number in the CTDB cluster.
    pub pnn: Pnn,
    /// The address at which the node's ctdbd listens for other nodes. `None` if the address family is
    /// unknown.
    pub address: Option<SocketAddr>,
    /// The node's state: CTDB's `NODE_FLAGS_*`.
    flags: u32,
}

impl NodeStatus {
    const DISCONNECTED: u32 = 0x01;
    const UNHEALTHY: u32 = 0x02;
    const BANNED: u32 = 0x08;
    const DELETED: u32 = 0x10;
    const STOPPED: u32 = 0x20;

    /// The size of an address in the node map. Even an IPv4 address is padded to the size of
    /// `struct sockaddr_in6`.
    const ADDRESS_LEN: usize = 28;

    /// Whether the local ctdbd is connected to the node. If a node is disconnected, the next recovery drops
    /// any records that existed only on that node.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.flags & (Self::DISCONNECTED | Self::DELETED) == 0
    }

    /// Whether the node participates in the cluster's databases.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.is_connected() && self.flags & (Self::BANNED | Self::STOPPED) == 0
    }

    /// Whether the node is active, and its SMB service works.
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        self.is_active() && self.flags & Self::UNHEALTHY == 0
    }

    /// Decodes CTDB's node map, which consists of a count followed by one entry per node.
    pub(super) fn decode_all(data: &[u8]) -> Result<Vec<Self>, PacketError> {
        let mut fields = Fields { rest: data, packet: "the node map" };
        let count = fields.u32("count")?;
        let node = |_| {
            let pnn = Pnn(fields.u32("pnn")?);
            let flags = fields.u32("flags")?;
            let address = address(&fields.take::<{ Self::ADDRESS_LEN }>("address")?);
            Ok(Self { pnn, address, flags })
        };
        (0..count).map(node).collect()
    }
}

/// Decodes a `struct sockaddr_in` or `struct sockaddr_in6`. Returns `None` for any other address family.
fn address(bytes: &[u8; NodeStatus::ADDRESS_LEN]) -> Option<SocketAddr> {
    let [family_0, family_1, port_0, port_1, rest @ ..] = bytes;
    let ip = match i32::from(u16::from_ne_bytes([*family_0, *family_1])) {
        libc::AF_INET => IpAddr::from(Ipv4Addr::from(*rest.first_chunk::<4>()?)),
        // Skip the 4-byte flow label that precedes the IPv6 address.
        libc::AF_INET6 => IpAddr::from(Ipv6Addr::from(*rest.get(4..)?.first_chunk::<16>()?)),
        _ => return None,
    };
    Some(SocketAddr::new(ip, u16::from_be_bytes([*port_0, *port_1])))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_as_the_kernel_lays_them_out() {
        let laid_out = |family: i32, at: usize, ip: &[u8]| {
            let mut bytes = [0; NodeStatus::ADDRESS_LEN];
            bytes[..2].copy_from_slice(&u16::try_from(family).unwrap().to_ne_bytes());
            bytes[2..4].copy_from_slice(&4379_u16.to_be_bytes());
            bytes[at..at + ip.len()].copy_from_slice(ip);
            address(&bytes).map(|address| address.to_string())
        };
        assert_eq!(laid_out(libc::AF_INET, 4, &[10, 0, 0, 7]).as_deref(), Some("10.0.0.7:4379"));
        let ip = Ipv6Addr::LOCALHOST.octets();
        assert_eq!(laid_out(libc::AF_INET6, 8, &ip).as_deref(), Some("[::1]:4379"));
        assert_eq!(laid_out(libc::AF_UNIX, 4, &[]), None);
    }
}
