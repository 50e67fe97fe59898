//! Checks that a client could reach an `smbd`: the network link must be up, and a NEGOTIATE must succeed.

use std::collections::BTreeSet;
use std::io;
use std::io::ErrorKind::{BrokenPipe, ConnectionReset};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use shim_protocol::proc_stat::ProcStat;
use steering::idle_clients::own_addresses;
use steering::public_addresses::PublicAddressConfig;
use steering::public_addresses::interface::{Interface, Link};
use support::os;
use support::tcp_table::{TcpState, TcpTable, sockets_of};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

/// How long a peer's kernel may take to acknowledge a packet. This allows for two retransmissions of a SYN.
const ACKNOWLEDGED_WITHIN: Duration = Duration::from_millis(3500);

/// The number of padding bytes in a NEGOTIATE that is sent to a peer. They fill a jumbo frame, which reveals
/// a wrong MTU.
const PADDING: usize = 9000;

/// The Capabilities of MS-SMB2 2.2.4, from the lowest bit.
const CAPABILITIES: [&str; 8] = [
    "DFS",
    "leases",
    "large MTU",
    "multi channel",
    "persistent handles",
    "directory leases",
    "encryption",
    "notifications",
];

/// Why a NEGOTIATE has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unreached {
    #[error("{0}")]
    LinkDown(String),
    #[error("it cannot take the public address {0}: {1}")]
    NoInterface(IpAddr, io::Error),
    #[error("a connection to {0} fails (check the log of smbd and the firewall): {1}")]
    Blocked(SocketAddr, io::Error),
    #[error("smbd at {0} does not admit this machine: check \"hosts allow\" and \"hosts deny\"")]
    Denied(SocketAddr),
    #[error("smbd at {0} closes a new connection: check the log of smbd, and its limits")]
    Closed(SocketAddr),
    #[error("its smbd listens only at {0}, which moves, and is not on this machine now")]
    Elsewhere(IpAddr),
    #[error("the main process of smbd is stopped: see `ps -C smbd -o pid,stat`")]
    Stopped,
    #[error("smbd answers no NEGOTIATE in time: check the firewall, the load and its log")]
    Silent,
    #[error("{0}")]
    Other(String),
    #[error("the sidecar cannot try it: {0}")]
    Untried(#[from] io::Error),
}

/// The information that the sidecar has gathered for connecting to its own `smbd`.
#[derive(Default)]
pub(super) struct Reach {
    listeners: Vec<SocketAddr>,
    /// Whether `smbd` has answered a NEGOTIATE. It answers only after it has opened all its listeners.
    has_answered: bool,
    /// Whether to connect from the node's own address instead of loopback. `hosts allow` may admit only one
    /// of the two.
    is_from_own_address: bool,
    /// The address of this machine at which `smbd` was last tried, if it listens at single addresses.
    fixed_address: Option<IpAddr>,
    /// The local address on the route to the most recently seen client.
    towards_clients: Option<IpAddr>,
    /// The links that were up at the last attempt.
    links: Vec<Link>,
    /// The public addresses that were configured at the last attempt to connect.
    public: Arc<[PublicAddressConfig]>,
}

impl Reach {
    /// Checks the network links, and returns a bound socket together with the address to connect it to.
    /// `moving` has the addresses that any program moves between the nodes.
    pub(super) async fn prepare(
        &mut self,
        smbd: u32,
        public: Arc<[PublicAddressConfig]>,
        moving: &[IpNet],
    ) -> Result<(TcpSocket, SocketAddr), Unreached> {
        self.public = public;
        if self.listeners.is_empty() {
            self.listeners = listeners_of(smbd).await?;
        }
        // Call `own_addresses` before `links_to_clients`, so that running out of file descriptors is reported
        // as such. `links_to_clients` would misreport it as a missing interface.
        let own = own_addresses()?;
        let public = Arc::clone(&self.public);
        let moves = |ip: &IpAddr| {
            public.iter().any(|entry| entry.address == *ip)
                || moving.iter().any(|network| network.contains(ip))
        };
        let mut to = choose(&self.listeners, &own, moves, self.fixed_address)?;
        self.fixed_address =
            Some(to.ip()).filter(|ip| own.contains(ip) && !ip.is_loopback()).or(self.fixed_address);
        let links = self.links_to_clients(to, &own)?;
        links.iter().try_for_each(Link::check).map_err(|error| Unreached::LinkDown(error.to_string()))?;
        self.links = links;
        if ProcStat::of(smbd.into())?.is_some_and(|stat| stat.is_stopped) {
            return Err(Unreached::Stopped);
        }
        let loopback = |ip: IpAddr| match ip {
            IpAddr::V4(_) => IpAddr::from(Ipv4Addr::LOCALHOST),
            IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        };
        if to.ip().is_unspecified() {
            let own = own.into_iter().filter(|_| self.is_from_own_address);
            // If all addresses are declared to move, as in a pod, take any that is not public.
            let is_public = |ip: &IpAddr| public.iter().any(|entry| entry.address == *ip);
            let any = own.filter(|ip| ip.is_ipv4() && !ip.is_loopback() && !is_public(ip)).min_by_key(moves);
            to.set_ip(self.links.iter().find_map(Link::address).or(any).unwrap_or(loopback(to.ip())));
        }
        let socket = if to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.bind((if self.is_from_own_address { to.ip() } else { loopback(to.ip()) }, 0).into())?;
        Ok((socket, to))
    }

    /// Records that `smbd` has answered a NEGOTIATE, and so has opened all its listeners. Returns false if
    /// [`Self::prepare`] listed the listeners too early, while `smbd` was starting. The NEGOTIATE may then
    /// have gone to the wrong listener.
    pub(super) async fn confirm_listeners(&mut self, smbd: u32) -> io::Result<bool> {
        if self.has_answered {
            return Ok(true);
        }
        let all = listeners_of(smbd).await?;
        let were_complete = all == self.listeners;
        self.listeners = all;
        self.has_answered = true;
        Ok(were_complete)
    }

    /// The links over which clients would reach the listener at `to`. `own` lists this machine's addresses.
    fn links_to_clients(&self, to: SocketAddr, own: &BTreeSet<IpAddr>) -> Result<Vec<Link>, Unreached> {
        let mut links = Vec::new();
        let mut first_missing = None;
        for entry in self.public.iter() {
            let address = &entry.address;
            let accepts =
                |ip: IpAddr| ip == *address || (ip.is_unspecified() && ip.is_ipv4() == address.is_ipv4());
            if !self.listeners.iter().any(|listener| accepts(listener.ip())) {
                return Err(Unreached::Other(format!(
                    "smbd would not listen at {address}: restart it, and check that \"interfaces\" has that network"
                )));
            }
            match Interface::of(entry, &self.public) {
                Ok(interface) => links.push(Link::from(interface)),
                Err(error) => _ = first_missing.get_or_insert(Unreached::NoInterface(*address, error)),
            }
        }
        if links.is_empty() {
            if let Some(missing) = first_missing {
                return Err(missing);
            } else if to.ip().is_unspecified() || to.ip().is_loopback() {
                links.extend(
                    self.towards_clients.filter(|address| own.contains(address)).map(Link::WithAddress),
                );
            } else {
                links.push(Link::WithAddress(to.ip()));
            }
        }
        Ok(links)
    }

    /// Describes where `smbd` listens. The nodes compare this text, because a client reconnects to the same
    /// port after a failover.
    pub(super) fn port(&self) -> Option<String> {
        Some(match self.listeners.first()? {
            first if first.ip().is_loopback() => "only loopback among its interfaces".to_owned(),
            first => format!("port {}", first.port()),
        })
    }

    /// Whether the list of public addresses is unchanged since the last attempt to connect to `smbd`.
    pub(super) fn has_tried(&self, public: &[PublicAddressConfig]) -> bool {
        *self.public == *public
    }

    /// Whether a link has gone down since the last attempt.
    pub(super) fn has_lost_link(&self) -> bool {
        self.links.iter().any(|link| link.check().is_err())
    }

    /// Records a failure, so that the next attempt looks up the listeners again and uses the other source
    /// address.
    pub(super) fn has_failed(&mut self) {
        self.links.clear();
        self.listeners.clear();
        self.is_from_own_address ^= true;
    }

    /// Checks that there is a route to `client`, without sending a packet. Stores the route's local address
    /// in `towards_clients`, where it later identifies the network link that clients use.
    pub(super) fn route_to(&mut self, client: IpAddr) -> std::io::Result<()> {
        let any =
            if client.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = std::net::UdpSocket::bind((any, 0))?;
        socket.connect((client, 445))?;
        self.towards_clients =
            Some(socket.local_addr()?.ip()).filter(|address| !address.is_loopback()).or(self.towards_clients);
        Ok(())
    }
}

/// Chooses the listener to try. With `bind interfaces only`, `smbd` also listens at addresses that another
/// node has now. Their absence is no fault, but the loss of the `fixed` address that was tried last is one.
fn choose(
    listeners: &[SocketAddr],
    own: &BTreeSet<IpAddr>,
    moves: impl Fn(&IpAddr) -> bool,
    fixed: Option<IpAddr>,
) -> Result<SocketAddr, Unreached> {
    #[derive(PartialEq, Eq, PartialOrd, Ord)]
    enum Rank {
        Known,
        Fixed,
        MovedHere,
        Lost,
        Loopback,
        Elsewhere,
    }

    let port = listeners.first().map(SocketAddr::port);
    let rank = |ip: IpAddr| match (own.contains(&ip), moves(&ip)) {
        _ if ip.is_unspecified() => Rank::Known,
        _ if ip.is_loopback() => Rank::Loopback,
        (_, false) if Some(ip) == fixed => Rank::Known,
        (true, false) => Rank::Fixed,
        (true, true) => Rank::MovedHere,
        (false, false) => Rank::Lost,
        (false, true) => Rank::Elsewhere,
    };
    match listeners.iter().filter(|to| Some(to.port()) == port).min_by_key(|to| rank(to.ip())) {
        None => Err(Unreached::Other("smbd does not listen: see its log".into())),
        Some(to) if rank(to.ip()) == Rank::Elsewhere => Err(Unreached::Elsewhere(to.ip())),
        Some(to) => Ok(*to),
    }
}

/// The addresses at which `smbd` listens, starting with the one that clients are most likely to use.
///
/// # Errors
///
/// Fails if the sockets of the process cannot be listed.
pub async fn listeners_of(smbd: u32) -> io::Result<Vec<SocketAddr>> {
    let read = move || io::Result::Ok((TcpTable::of(smbd)?, sockets_of(smbd)?));
    let (table, own) = os::run_blocking(read).await?;
    let sockets =
        table.iter().filter(|socket| socket.state == TcpState::Listening && own.contains(&socket.inode));
    let mut addresses = Vec::from_iter(sockets.map(|socket| socket.local));
    addresses.sort_by_key(|address| {
        (address.port() != 445, address.port() == 139, address.ip().is_loopback(), *address)
    });
    Ok(addresses)
}

/// Whether a peer's kernel acknowledges a NEGOTIATE that is sent in full-sized packets.
///
/// The response of the peer's `smbd` is ignored. It may be configured to admit only clients, and the peer's
/// own rehearsal already checks it.
pub async fn is_reachable(peer: SocketAddr) -> bool {
    let Ok(Ok(mut stream)) = timeout(ACKNOWLEDGED_WITHIN, TcpStream::connect(peer)).await else {
        return false;
    };
    let exchange = async {
        socket2::SockRef::from(&stream).set_tcp_user_timeout(Some(ACKNOWLEDGED_WITHIN / 2))?;
        stream.write_all(&request(PADDING)).await?;
        // All of the response is read, so that `smbd` sees an orderly close.
        stream.read(&mut [0; 1024]).await
    };
    match timeout(ACKNOWLEDGED_WITHIN, exchange).await {
        Ok(Err(error)) => [ConnectionReset, BrokenPipe].contains(&error.kind()),
        Ok(Ok(_)) | Err(_) => true,
    }
}

/// Sends a NEGOTIATE, and returns one line for each field of the response that a reconnecting client compares
/// (MS-SMB2 3.2.5.2). The first line is the ServerGuid.
pub(super) async fn negotiate(stream: &mut TcpStream, to: SocketAddr) -> Result<Vec<String>, Unreached> {
    let closed = |_| Unreached::Closed(to);
    stream.write_all(&request(0)).await.map_err(closed)?;
    let len = stream.read_u32().await.map_err(closed)?;
    // An implausible length means that this is not an SMB2 message. We assume that it is a negative session
    // response (RFC 1002, 4.3.4), which `smbd` sends when it refuses connections from a host.
    if !(64..1 << 16).contains(&len) {
        return Err(Unreached::Denied(to));
    }
    let mut response = vec![0; len as usize];
    stream.read_exact(&mut response).await.map_err(closed)?;
    response.resize(128, 0);
    let number =
        |at: usize, len| response[at..at + len].iter().rfold(0, |sum, byte| sum << 8 | u128::from(*byte));
    if !response.starts_with(b"\xFESMB") || number(8, 4) != 0 {
        let status = number(8, 4);
        return Err(Unreached::Other(format!(
            "a NEGOTIATE at {to} gets the status {status:#x}: see the log of smbd"
        )));
    }
    let flags = CAPABILITIES.iter().enumerate().map(|(bit, name)| (*name, number(88, 4) >> bit));
    let flags = flags.chain([("required signing", number(66, 2) >> 1)]);
    let lines = [format!("ServerGuid {:032x}", number(72, 16)), format!("dialect {:#x}", number(68, 2))];
    let flags = flags.map(|(name, bits)| format!("{}{name}", if bits & 1 == 0 { "no " } else { "" }));
    Ok(lines.into_iter().chain(flags).collect())
}

/// A NEGOTIATE that offers every dialect, capability and algorithm (MS-SMB2 2.2.3), then `padding` zeros.
fn request(padding: usize) -> Vec<u8> {
    let mut header = [0_u16; 32];
    header[..3].copy_from_slice(&[0x53FE, 0x424D, 64]);
    let words: [&[u16]; 8] = [
        &header,
        // StructureSize, DialectCount, SecurityMode, Reserved, Capabilities; then the ClientGuid.
        &[36, 5, 1, 0, 0xFF, 0],
        &rand::random::<[u16; 8]>(),
        // The offset and the number of the contexts; then the dialects. Each context is aligned to 8 bytes.
        &[112, 0, 3, 0],
        &[0x202, 0x210, 0x300, 0x302, 0x311, 0],
        // The three negotiate contexts follow: preauthentication integrity, encryption and signing.
        &[1, 8, 0, 0, 1, 2, 1, rand::random()],
        &[2, 10, 0, 0, 4, 2, 1, 4, 3, 0, 0, 0],
        &[8, 8, 0, 0, 3, 2, 1, 0],
    ];
    let message =
        Vec::from_iter(words.concat().into_iter().flat_map(u16::to_le_bytes).chain(vec![0; padding]));
    [&(message.len() as u32).to_be_bytes(), &message[..]].concat()
}

#[test]
fn an_address_that_another_node_has_is_not_tried_and_a_lost_fixed_one_is() {
    let ip = |host: &u8| IpAddr::from(if *host == 127 { [127, 0, 0, 1] } else { [192, 0, 2, *host] });
    // Only the address 1 is known to move. The last column is `None` if the node is a standby.
    let cases = [
        (&[1, 5, 127][..], &[5][..], None, Some(5)),
        (&[1, 5, 127], &[1, 5], Some(1), Some(5)),
        (&[2, 5, 127], &[5], None, Some(5)),
        (&[1, 5, 6], &[6], Some(5), Some(5)),
        (&[5, 127], &[], None, Some(5)),
        (&[1, 127], &[1], None, Some(1)),
        (&[1, 127], &[], Some(1), Some(127)),
        (&[1], &[], None, None),
    ];
    for (listening, own, fixed, expected) in cases {
        let listeners = Vec::from_iter(listening.iter().map(|host| SocketAddr::new(ip(host), 445)));
        let own = own.iter().map(ip).collect();
        let chosen = choose(&listeners, &own, |it| *it == ip(&1), fixed.as_ref().map(ip));
        assert_eq!(chosen.ok().map(|to| to.ip()), expected.as_ref().map(ip), "{listening:?} {own:?}");
    }
}

#[test]
fn a_standby_that_is_tried_at_loopback_still_needs_its_link_to_the_clients() {
    let address = IpAddr::from([192, 0, 2, 5]);
    let reach = Reach { towards_clients: Some(address), ..Reach::default() };
    let links = reach.links_to_clients((Ipv4Addr::LOCALHOST, 445).into(), &[address].into()).unwrap();
    assert_eq!(Vec::from_iter(links.iter().map(Link::address)), [Some(address)]);
}
