//! Announces an address by gratuitous ARP (RFC 5227) or an unsolicited neighbour advertisement (RFC 4861,
//! 7.2.6).

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd;

use etherparse::icmpv6::NeighborAdvertisementHeader;
use etherparse::{ArpEthIpv4Packet, ArpOperation, Icmpv6Type, PacketBuilder};
use nix::sys::socket::{LinkAddr, MsgFlags, sendto};
use socket2::{Domain, Socket, Type};

use super::interface::Interface;

pub(super) type HardwareAddress = [u8; 6];

const BROADCAST: HardwareAddress = [0xFF; 6];

/// The IPv6 all-nodes multicast address, and its Ethernet address (RFC 2464, 7).
const ALL_NODES: (HardwareAddress, Ipv6Addr) =
    ([0x33, 0x33, 0, 0, 0, 1], Ipv6Addr::new(0xFF02, 0, 0, 0, 0, 0, 0, 1));

/// The hop limit that proves that a packet has not passed a router (RFC 4861, 7.1).
const HOPS_OF_NEIGHBOURS: u8 = 255;

/// The header of the Target Link-Layer Address option: its type, and its length in units of 8 bytes.
pub(super) const TARGET_LINK_LAYER_ADDRESS: [u8; 2] = [2, 1];

/// Announces a local address once. Does nothing on an interface without a hardware address.
pub(super) fn announce(address: IpAddr, interface: &Interface) -> io::Result<()> {
    let Some((link, own)) = interface.link.as_ref().and_then(|link| Some((link, link.addr()?))) else {
        return Ok(());
    };
    send(&packet(address, own)?, link)
}

/// Sends a packet with its Ethernet header through an interface.
pub(super) fn send(packet: &[u8], link: &LinkAddr) -> io::Result<()> {
    // The socket is only for sending, so it gets no protocol and receives nothing (packet(7)).
    let socket = Socket::new(Domain::PACKET, Type::RAW, None)?;
    // Only the interface index in `link` matters here.
    sendto(socket.as_raw_fd(), packet, link, MsgFlags::empty())?;
    Ok(())
}

/// Builds a broadcast ARP request for `asked`.
pub(super) fn arp_request(own: HardwareAddress, from: Ipv4Addr, asked: Ipv4Addr) -> io::Result<Vec<u8>> {
    let arp = ArpEthIpv4Packet {
        operation: ArpOperation::REQUEST,
        sender_mac: own,
        sender_ipv4: from.octets(),
        target_mac: [0; 6],
        target_ipv4: asked.octets(),
    };
    let mut packet = Vec::new();
    let ethernet = PacketBuilder::ethernet2(own, BROADCAST);
    ethernet.arp(arp.into()).write(&mut packet).map_err(io::Error::other)?;
    Ok(packet)
}

fn packet(address: IpAddr, own: HardwareAddress) -> io::Result<Vec<u8>> {
    match address {
        IpAddr::V4(ip) => arp_request(own, ip, ip),
        IpAddr::V6(ip) => {
            let header = NeighborAdvertisementHeader { router: false, solicited: false, r#override: true };
            let payload = [&ip.octets()[..], &TARGET_LINK_LAYER_ADDRESS, &own].concat();
            let (to, group) = ALL_NODES;
            let mut packet = Vec::new();
            PacketBuilder::ethernet2(own, to)
                .ipv6(ip.octets(), group.octets(), HOPS_OF_NEIGHBOURS)
                .icmpv6(Icmpv6Type::NeighborAdvertisement(header))
                .write(&mut packet, &payload)
                .map_err(io::Error::other)?;
            Ok(packet)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::thread::spawn;

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    /// A shell script that creates a veth pair. The end named `there` gets stale neighbour entries, which
    /// point to a dead machine. The IPv4 address of the end named `here` gets a label, because some tools
    /// label their addresses.
    const NETWORK: &str =
        "ip link add here type veth peer name there; ip link set here up; ip link set there up
        ip address add 192.0.2.1/24 dev here label here:1; ip address add 2001:db8::1/64 dev here nodad
        for address in 192.0.2.10 2001:db8::10; do
            ip neighbour add $address lladdr 02:00:00:00:00:01 dev there nud stale
        done";

    fn output(program: &str, arguments: &[&str]) -> String {
        let output = Command::new(program).args(arguments).output().expect("it is installed");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    fn announce_in_new_network() {
        unshare(CloneFlags::CLONE_NEWNET).expect("root makes networks; a container needs CAP_SYS_ADMIN");
        output("sh", &["-ec", NETWORK]);
        for address in ["192.0.2.10", "2001:db8::10"] {
            let ip: IpAddr = address.parse().expect("an address");
            let interface = Interface::of(&ip.into(), &[]).expect("it has an address in this network");
            let own = interface.link.and_then(|link| link.addr()).expect("it has a hardware address");
            let own = own.map(|byte| format!("{byte:02x}")).join(":");
            let known = || output("ip", &["neighbour", "show", "to", address, "dev", "there"]);
            assert!(!known().contains(&own), "{}", known());
            announce(ip, &interface).expect("root may send it");
            runner::wait::blocking_until!(known().contains(&own), "{own} in {}", known());
        }
    }

    #[test]
    #[ignore = "privileged: `make release-check` runs it, as root"]
    fn as_root_other_machines_learn_where_an_address_is_now() {
        // Use a separate thread, so that the other tests do not enter the new network namespace.
        spawn(announce_in_new_network).join().expect("other machines have learnt it");
    }
}
