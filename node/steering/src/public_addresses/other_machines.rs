//! Detects a duplicate of a local address: for IPv4 by an ARP probe (RFC 5227, 2.1.1).
//!
//! For IPv6 it only listens, and so finds a machine that announces the address, as a new owner does. A probe
//! would be answered by multicast, and that answer would make all neighbours send their traffic for the
//! address to the other machine (RFC 4861, 7.2.4).

use std::io::{self, ErrorKind, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use etherparse::{ArpEthIpv4Packet, ArpPacketSlice, Ethernet2Header, Icmpv6Slice, Icmpv6Type};
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{LinkAddr, bind};
use socket2::{Domain, Protocol, Socket, Type};

use super::EXTEND_INTERVAL;
use super::announce::{HardwareAddress, TARGET_LINK_LAYER_ADDRESS, arp_request, send};
use super::interface::Interface;

/// Timeout for an ARP reply, which normally takes under a millisecond.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// The size of the receive buffer, which has to hold an ARP packet or a neighbour advertisement.
const PACKET_LENGTH_MAX: usize = 64;

/// The hardware address of another machine that has this address. Blocks for up to 1.5 s if there is none.
pub(super) fn find(address: IpAddr, interface: &Interface) -> io::Result<Option<HardwareAddress>> {
    let Some((link, own)) = interface.link.as_ref().and_then(|link| Some((link, link.addr()?))) else {
        return Ok(None);
    };
    // Collect this machine's hardware addresses, in order to ignore replies from its other interfaces.
    let all_own = getifaddrs()?.filter_map(|entry| entry.address?.as_link_addr()?.addr());
    let all_own: Vec<HardwareAddress> = all_own.collect();
    let (mut answers, wait) = match address {
        IpAddr::V4(ip) => {
            let answers = arp_answers(link)?;
            // The sender address is 0.0.0.0, so the probe updates no ARP cache.
            send(&arp_request(own, Ipv4Addr::UNSPECIFIED, ip)?, link)?;
            (answers, RESPONSE_TIMEOUT)
        }
        IpAddr::V6(_) => (
            Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?,
            EXTEND_INTERVAL + RESPONSE_TIMEOUT,
        ),
    };
    let deadline = Instant::now() + wait;
    let mut packet = [0; PACKET_LENGTH_MAX];
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        // Stop if less than 1 µs is left. The read timeout would be rounded down to 0, which means no timeout
        // at all.
        if left < Duration::from_micros(1) {
            return Ok(None);
        }
        answers.set_read_timeout(Some(left))?;
        let length = match answers.read(&mut packet) {
            Ok(length) => length,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => continue,
            Err(error) => return Err(error),
        };
        let owner = match address {
            IpAddr::V4(ip) => arp_sender(ip, &packet[..length]),
            IpAddr::V6(ip) => advertiser(ip, &packet[..length]),
        };
        if let Some(other) = owner.filter(|owner| !all_own.contains(owner)) {
            return Ok(Some(other));
        }
    }
}

/// A hardware address as `ip` prints it.
pub(super) fn text(address: HardwareAddress) -> String {
    address.map(|byte| format!("{byte:02x}")).join(":")
}

/// Opens a socket that receives all ARP packets on an interface.
fn arp_answers(link: &LinkAddr) -> io::Result<Socket> {
    let arp = u16::try_from(libc::ETH_P_ARP).map_err(io::Error::other)?;
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(Protocol::from(i32::from(arp.to_be()))))?;
    bind(socket.as_raw_fd(), link)?;
    Ok(socket)
}

/// The sender's hardware address, if this ARP packet claims `ip`.
fn arp_sender(ip: Ipv4Addr, packet: &[u8]) -> Option<HardwareAddress> {
    let arp = ArpPacketSlice::from_slice(packet.get(Ethernet2Header::LEN..)?).ok()?;
    let arp = ArpEthIpv4Packet::try_from(arp.to_packet()).ok()?;
    (arp.sender_ipv4 == ip.octets()).then_some(arp.sender_mac)
}

/// The sender's hardware address, if this ICMPv6 message announces `ip` as Holdfast does.
fn advertiser(ip: Ipv6Addr, message: &[u8]) -> Option<HardwareAddress> {
    let message = Icmpv6Slice::from_slice(message).ok()?;
    let Icmpv6Type::NeighborAdvertisement(_) = message.icmp_type() else { return None };
    message.payload().strip_prefix(&ip.octets())?.strip_prefix(&TARGET_LINK_LAYER_ADDRESS)?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command, Stdio};
    use std::thread::spawn;

    use nix::sched::{CloneFlags, unshare};

    use super::*;

    /// A script that connects this network namespace to the namespace of the process with the id `$0`.
    const NETWORK: &str = "ip link add eth0 type veth peer name eth0 netns $0; ip link set eth0 up
        ip address add 192.0.2.1/24 dev eth0
        ip address add 192.0.2.10/32 dev eth0
        other() { nsenter --net=/proc/$0/ns/net ip $*; }
        other link set eth0 up; other address add 192.0.2.2/24 dev eth0
        other address add 192.0.2.11/32 dev eth0";

    /// A process in its own network namespace. Killed on drop.
    struct OtherMachine(Child);

    impl Drop for OtherMachine {
        fn drop(&mut self) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }

    fn look_in_new_network() {
        unshare(CloneFlags::CLONE_NEWNET).expect("root makes networks; a container needs CAP_SYS_ADMIN");
        let mut other = Command::new("unshare");
        other.args(["--net", "sh", "-c", "echo; exec sleep infinity"]).stdout(Stdio::piped());
        let mut other = OtherMachine(other.spawn().expect("util-linux is installed"));
        let mut started = [0];
        let output = other.0.stdout.as_mut().expect("it is piped");
        output.read_exact(&mut started).expect("it has its network now");
        let mut network = Command::new("sh");
        let made = network.args(["-ec", NETWORK, &other.0.id().to_string()]).status();
        assert!(made.expect("there is a shell").success());

        let look = |ip: Ipv4Addr| {
            let interface = Interface::of(&std::net::IpAddr::V4(ip).into(), &[])
                .expect("it has an address in this network");
            find(ip.into(), &interface).expect("root may look")
        };
        assert_eq!(look(Ipv4Addr::new(192, 0, 2, 10)), None);
        assert!(look(Ipv4Addr::new(192, 0, 2, 11)).is_some());
    }

    #[test]
    #[ignore = "privileged: `make release-check` runs it, as root"]
    fn as_root_another_machine_that_has_an_address_is_found() {
        // Use a separate thread, so that the other tests do not enter the new network namespace.
        spawn(look_in_new_network).join().expect("the machine is found");
    }
}
