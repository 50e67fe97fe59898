//! Changes the addresses of an interface through the kernel's routing socket. See rtnetlink(7).
//!
//! Every function blocks: the kernel handles a request inside `send`, and first waits for a lock that any
//! network driver may hold.

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_core::{
    Emitable, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REPLACE, NLM_F_REQUEST,
    NetlinkHeader, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::address::{
    AddressAttribute, AddressCacheInfo, AddressFlags, AddressHeaderFlags, AddressMessage, AddressScope,
};
use netlink_packet_route::route::{RouteAttribute, RouteMessage, RouteProtocol};
use netlink_sys::{Socket, SocketAddr};

/// Adds `public` to the interface with this index, or renews it there. The kernel removes it after
/// `lifetime_seconds`.
pub(super) fn replace(interface: u32, public: IpNet, lifetime_seconds: u32) -> io::Result<()> {
    let mut message = address_message(interface, public);
    let mut lifetimes = AddressCacheInfo::default();
    lifetimes.ifa_valid = lifetime_seconds;
    if public.addr().is_ipv4() {
        lifetimes.ifa_preferred = lifetime_seconds;
    } else {
        // The preferred lifetime stays 0, so that the machine's own connections do not use the address.
        // Duplicate address detection is skipped. It takes a second, and it could find a duplicate, because
        // the dead previous owner may still have the address.
        let mut flags = AddressFlags::NoDad;
        flags.set(AddressFlags::NoPrefixRoute, public.prefix_len() == public.max_prefix_len());
        message.attributes.push(AddressAttribute::Flags(flags));
    }
    message.attributes.push(AddressAttribute::CacheInfo(lifetimes));
    ask(Message::NewAddress(message), NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE, drop)
}

/// Removes `public` from the interface with this index. The prefix length must match.
pub(super) fn delete(interface: u32, public: IpNet) -> io::Result<()> {
    ask(Message::DelAddress(address_message(interface, public)), NLM_F_ACK, drop)
}

/// Lists the copies of `address` on the interface with this index that have no lifetime.
pub(super) fn permanent_copies(interface: u32, address: IpAddr) -> io::Result<Vec<IpNet>> {
    let mut request = AddressMessage::default();
    request.header.family = address.into();
    let mut copies = Vec::new();
    ask(Message::GetAddress(request), NLM_F_DUMP, |found| {
        if let Message::NewAddress(AddressMessage { header, attributes, .. }) = found
            && header.index == interface
            && header.flags.contains(AddressHeaderFlags::Permanent)
            && attributes.contains(&AddressAttribute::Address(address))
        {
            copies.extend(IpNet::new(address, header.prefix_len));
        }
    })?;
    Ok(copies)
}

/// Whether a route in any table has `address` as its source, apart from the routes that the kernel has made.
pub(super) fn is_source_of_route(address: IpAddr) -> io::Result<bool> {
    let mut request = RouteMessage::default();
    request.header.address_family = address.into();
    let source = RouteAttribute::PrefSource(address.into());
    let mut is_source = false;
    ask(Message::GetRoute(request), NLM_F_DUMP, |found| {
        if let Message::NewRoute(route) = found {
            is_source |= route.header.protocol != RouteProtocol::Kernel && route.attributes.contains(&source);
        }
    })?;
    Ok(is_source)
}

fn address_message(interface: u32, public: IpNet) -> AddressMessage {
    let address = public.addr();
    let mut message = AddressMessage::default();
    message.header.family = address.into();
    message.header.prefix_len = public.prefix_len();
    message.header.index = interface;
    if address.is_loopback() {
        message.header.scope = AddressScope::Host;
    }
    message.attributes = vec![AddressAttribute::Local(address), AddressAttribute::Address(address)];
    message
}

/// Sends one request, and passes each message of the response to `each`. Nothing is collected, because a
/// machine may have a million routes. `flags` must ask for an acknowledgement or a dump.
fn ask(request: Message, flags: u16, mut each: impl FnMut(Message)) -> io::Result<()> {
    // A socket of its own gets no late response to an earlier request.
    let socket = Socket::new(libc::NETLINK_ROUTE)?;
    // Connected to the kernel, the socket accepts no message of a process.
    socket.connect(&SocketAddr::new(0, 0))?;
    // Without this option, an error only lacks the kernel's explanation.
    _ = socket.set_ext_ack(true);
    let header = NetlinkHeader::new(NLM_F_REQUEST | flags, 1, 0);
    let mut bytes = Vec::new();
    NetlinkMessage::new(header, request.into()).emit(&mut bytes).map_err(io::Error::other)?;
    socket.send(&bytes, 0)?;
    loop {
        let (datagram, _) = socket.recv_from_full()?;
        let mut rest = &datagram[..];
        while !rest.is_empty() {
            let message = NetlinkMessage::<Message>::deserialize(rest).map_err(io::Error::other)?;
            if message.header.flags & NLM_F_DUMP_INTR != 0 {
                return Err(io::Error::other("the kernel's table has changed while it was read"));
            }
            rest = rest.get((message.header.length as usize).next_multiple_of(4)..).unwrap_or_default();
            match message.payload {
                NetlinkPayload::InnerMessage(found) => each(found),
                NetlinkPayload::Error(error) if error.is_ack() => return Ok(()),
                NetlinkPayload::Error(error) => return Err(io::Error::new(error.to_io().kind(), error)),
                NetlinkPayload::Done(done) => {
                    return match done.code {
                        Some(code @ ..0) => Err(io::Error::from_raw_os_error(code.saturating_neg())),
                        _ => Ok(()),
                    };
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use nix::net::if_::if_nametoindex;
    use nix::sched::{CloneFlags, unshare};

    use super::*;

    fn ip(arguments: &str) -> String {
        let output = Command::new("ip").args(arguments.split(' ')).output().expect("it is installed");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Runs `test` with the index of the interface `here`. It has a thread of its own, so that the other
    /// tests do not enter the new network namespace.
    fn in_new_network(test: fn(u32)) {
        let thread = std::thread::spawn(move || {
            unshare(CloneFlags::CLONE_NEWNET).expect("root makes networks; a container needs CAP_SYS_ADMIN");
            ip("link add here up type veth peer name there");
            ip("link set there up");
            test(if_nametoindex("here").unwrap());
        });
        thread.join().unwrap();
    }

    #[test]
    #[ignore = "privileged: `make release-check` runs it, as root"]
    fn as_root_an_address_is_added_renewed_and_deleted() {
        in_new_network(|here| {
            for (text, expected) in [
                ("192.0.2.10/32", "192.0.2.10/32 scope global dynamic here"),
                ("192.0.2.10/24", "192.0.2.10/24 scope global dynamic here"),
                ("2001:db8::10/64", "2001:db8::10/64 scope global nodad deprecated dynamic \n"),
                ("2001:db8::10/128", "scope global nodad deprecated dynamic noprefixroute"),
            ] {
                let public: IpNet = text.parse().unwrap();
                let shown = || ip(&format!("address show dev here to {}", public.addr()));
                for seconds in [200, 9000] {
                    replace(here, public, seconds).unwrap();
                    let shown = shown();
                    assert!(shown.contains(expected), "{shown}");
                    let left = shown.split_once("valid_lft ").and_then(|(_, rest)| rest.split_once("sec"));
                    assert!((seconds - 100..=seconds).contains(&left.unwrap().0.parse().unwrap()), "{shown}");
                }
                assert_eq!(permanent_copies(here, public.addr()).unwrap(), []);
                delete(here, public).unwrap();
                assert_eq!(shown(), "");
                assert_eq!(delete(here, public).unwrap_err().kind(), io::ErrorKind::AddrNotAvailable);
            }
        });
    }

    #[test]
    #[ignore = "privileged: `make release-check` runs it, as root"]
    fn as_root_a_static_address_and_the_routes_that_need_it_are_found() {
        in_new_network(|here| {
            for (text, destination) in [("192.0.2.10/24", "203.0.113.0/24"), ("2001:db8::10/64", "3fff::/64")]
            {
                let public: IpNet = text.parse().unwrap();
                let address = public.addr();
                ip(&format!("address add {text} dev here{}", if address.is_ipv6() { " nodad" } else { "" }));
                assert_eq!(permanent_copies(here, address).unwrap(), [public]);
                assert_eq!(permanent_copies(if_nametoindex("there").unwrap(), address).unwrap(), []);
                ip(&format!("route add {destination} dev here"));
                assert!(!is_source_of_route(address).unwrap());
                ip(&format!("route add {destination} dev here src {address} table 7"));
                assert!(is_source_of_route(address).unwrap());
            }
        });
    }
}
