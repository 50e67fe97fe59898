//! The kernel's TCP socket table, from `/proc/PID/net/tcp` and `tcp6` (proc(5)).

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fs, io};

/// The TCP states that matter here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TcpState {
    /// The socket is connected.
    Established,
    /// The socket accepts connections.
    Listening,
    /// The local end has closed the socket, but the peer has not yet acknowledged everything that was sent.
    Closing,
    /// The socket is still connecting, or is in another stage of closing.
    Other,
}

/// A TCP socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TcpSocket {
    /// The local address. Unspecified for a wildcard listener.
    pub local: SocketAddr,
    /// The address of the peer.
    pub remote: SocketAddr,
    /// The TCP state.
    pub state: TcpState,
    /// The socket's inode. Its file descriptors link to `socket:[INODE]`.
    pub inode: u64,
}

impl TcpSocket {
    /// Parses one line of a table. `None` for the header.
    fn parse(line: &str) -> Option<Self> {
        // Columns: number, local and remote address, state, queues, timer, retransmissions, user, timeout,
        // inode.
        let mut fields = line.split_whitespace().skip(1);
        let local = address(fields.next()?)?;
        let remote = address(fields.next()?)?;
        let state = match fields.next()? {
            "01" => TcpState::Established,
            "0A" => TcpState::Listening,
            "04" | "09" | "0B" => TcpState::Closing,
            _ => TcpState::Other,
        };
        Some(Self { local, remote, state, inode: fields.nth(5)?.parse().ok()? })
    }

    /// Whether this socket accepts connections to an address of this machine.
    fn listens_at(&self, address: SocketAddr) -> bool {
        let ip = self.local.ip();
        self.state == TcpState::Listening
            && self.local.port() == address.port()
            && (ip.is_unspecified() || ip == address.ip())
    }
}

/// Parses an address such as `0100007F:01BD`. IPv4-mapped addresses become plain IPv4.
fn address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    // Each 32-bit group is printed in host byte order.
    let group = |number: usize| {
        let digits = ip.get(8 * number..8 * (number + 1))?;
        Some(u32::from_str_radix(digits, 16).ok()?.to_ne_bytes())
    };
    let ip: IpAddr = if ip.len() == 8 {
        Ipv4Addr::from(group(0)?).into()
    } else {
        let mut octets = [0; 16];
        for (number, octets) in octets.as_chunks_mut().0.iter_mut().enumerate() {
            *octets = group(number)?;
        }
        Ipv6Addr::from(octets).to_canonical()
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

/// Kernel counters that show cheaply whether the TCP sockets have changed. The counters always change when a
/// connection is accepted. They nearly always change when a connection closes, or when a listener starts or
/// stops. Reading them takes microseconds, regardless of the number of sockets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TcpCounters {
    accepted: u64,
    established: String,
    in_use: String,
}

static OWN_CONNECTIONS: AtomicU64 = AtomicU64::new(0);

impl TcpCounters {
    /// Records a connection that this process has made to its own machine. The connection is left out of the
    /// count of accepted connections, so that it is not mistaken for a new client.
    pub fn ignore_own_connection() {
        OWN_CONNECTIONS.fetch_add(1, Ordering::Relaxed);
    }

    /// The counters of the network namespace of this process, from `/proc/self/net/snmp` and `sockstat`.
    ///
    /// # Errors
    ///
    /// Fails if the files cannot be read or parsed.
    pub fn read() -> io::Result<Self> {
        let read = |file: &str| fs::read_to_string(format!("/proc/self/net/{file}"));
        let in_use = read("sockstat")? + &read("sockstat6").unwrap_or_default();
        Self::parse(&read("snmp")?, &in_use).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    fn parse(snmp: &str, sockstat: &str) -> Option<Self> {
        let mut lines = snmp.lines().filter_map(|line| line.strip_prefix("Tcp:"));
        let names = lines.next()?;
        let values = lines.next()?;
        let value = |wanted| {
            let mut counters = names.split_whitespace().zip(values.split_whitespace());
            counters.find_map(|(name, value)| (name == wanted).then(|| value.to_owned()))
        };
        let in_use = sockstat.lines().filter(|line| line.starts_with("TCP"));
        let in_use: Vec<_> = in_use.filter_map(|line| line.split_whitespace().nth(2)).collect();
        let accepted = value("PassiveOpens")?.parse::<u64>().ok()?;
        let established = value("CurrEstab")?;
        let accepted = accepted.wrapping_sub(OWN_CONNECTIONS.load(Ordering::Relaxed));
        Some(Self { accepted, established, in_use: in_use.join(" ") })
    }
}

/// The TCP sockets of one network namespace.
#[derive(Clone, Debug, Default)]
pub struct TcpTable(Vec<TcpSocket>);

impl TcpTable {
    /// The sockets in the network namespace of a process. Takes milliseconds, because the kernel scans a hash
    /// table that is sized by the machine's memory.
    ///
    /// # Errors
    ///
    /// Fails if the process has ended, or belongs to another user.
    pub fn of(pid: u32) -> io::Result<Self> {
        let read = |table: &str| fs::read_to_string(format!("/proc/{pid}/net/{table}"));
        let ipv6 = match read("tcp6") {
            // IPv6 is disabled in this kernel.
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            table => table?,
        };
        Ok(Self::parse(&(read("tcp")? + &ipv6)))
    }

    fn parse(tables: &str) -> Self {
        tables.lines().filter_map(TcpSocket::parse).collect()
    }

    /// All sockets.
    pub fn iter(&self) -> impl Iterator<Item = &TcpSocket> {
        self.0.iter()
    }

    /// Whether a connection to this address of this machine would be accepted.
    #[must_use]
    pub fn has_listener(&self, address: SocketAddr) -> bool {
        self.iter().any(|socket| socket.listens_at(address))
    }

    /// Returns the established connections that were accepted by the listening sockets that `is_wanted`
    /// selects.
    pub fn accepted_by(&self, is_wanted: impl Fn(&TcpSocket) -> bool) -> impl Iterator<Item = &TcpSocket> {
        let is_listener = |socket: &&TcpSocket| socket.state == TcpState::Listening && is_wanted(socket);
        let listeners: Vec<_> = self.iter().filter(is_listener).copied().collect();
        let established = self.iter().filter(|socket| socket.state == TcpState::Established);
        established.filter(move |socket| listeners.iter().any(|listener| listener.listens_at(socket.local)))
    }
}

impl FromIterator<TcpSocket> for TcpTable {
    fn from_iter<T: IntoIterator<Item = TcpSocket>>(sockets: T) -> Self {
        Self(sockets.into_iter().collect())
    }
}

/// The inodes of all sockets of a process.
///
/// # Errors
///
/// Fails if the process has ended, or belongs to another user.
pub fn sockets_of(pid: u32) -> io::Result<BTreeSet<u64>> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))?.flatten();
    let socket = |descriptor: fs::DirEntry| {
        let link = fs::read_link(descriptor.path()).ok()?;
        link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    };
    Ok(descriptors.filter_map(socket).collect())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    /// Two listeners, a connection to each (one of them closed by the peer), and one outgoing connection.
    const TABLE: &str = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:01BD 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 101 1 0 100 0 0 10 0
   1: 0100007F:01BE 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 102 1 0 100 0 0 10 0
   2: 0100007F:01BD 0100007F:9C40 01 00000000:00000000 00:00000000 00000000     0        0 103 1 0 20 4 30 10 -1
   3: 0100007F:01BE 0100007F:9C41 08 00000000:00000000 00:00000000 00000000     0        0 104 1 0 20 4 30 10 -1
   4: 0100007F:9C42 0100007F:0185 01 00000000:00000000 00:00000000 00000000     0        0 105 1 0 20 4 30 10 -1
";

    #[test]
    fn only_established_connections_to_a_listener_are_accepted_ones() {
        let table = TcpTable::parse(TABLE);
        let accepted_by = |inode| -> Vec<_> {
            table.accepted_by(|listener| listener.inode == inode).map(|socket| socket.inode).collect()
        };
        assert_eq!((accepted_by(101), accepted_by(102)), (vec![103], vec![]));
        assert_eq!(table.accepted_by(|_| true).count(), 1);
        assert_eq!(TcpTable::parse("no table\n1 2 3\n0: 0: 0: 01\n").iter().count(), 0);
    }

    #[test]
    fn the_counters_differ_after_each_change_that_matters() {
        const SNMP: &str =
            "Ip: Forwarding\nIp: 1\nTcp: ActiveOpens PassiveOpens CurrEstab InSegs\nTcp: 7 8 9 10\n";
        const SOCKSTAT: &str = "sockets: used 23\nTCP: inuse 1 orphan 0\nUDP: inuse 5\nTCP6: inuse 2\n";
        let before = TcpCounters::parse(SNMP, SOCKSTAT).expect("it is complete");
        let counters =
            |snmp: &str, sockstat: &str| TcpCounters::parse(snmp, sockstat).expect("it is complete");
        assert_eq!(counters(&SNMP.replace("7 8 9 10", "70 8 9 100"), SOCKSTAT), before, "no client");
        assert_ne!(counters(&SNMP.replace("7 8 9", "7 9 9"), SOCKSTAT), before, "accepted");
        assert_ne!(counters(&SNMP.replace("7 8 9", "7 8 8"), SOCKSTAT), before, "ended");
        assert_ne!(counters(SNMP, &SOCKSTAT.replace("TCP6: inuse 2", "TCP6: inuse 3")), before, "listens");
        assert_eq!(TcpCounters::parse("", SOCKSTAT), None);

        let _listener = TcpListener::bind("127.0.0.1:0").expect("the loopback interface has this address");
        TcpCounters::read().expect("the kernel shows them");
    }

    #[test]
    fn the_sockets_of_this_process_are_in_the_table_of_the_kernel() {
        for (bound_to, reached_at) in
            [("127.0.0.1:0", "127.0.0.1"), ("[::]:0", "127.0.0.1"), ("[::1]:0", "::1")]
        {
            let listener = TcpListener::bind(bound_to).expect("the loopback interface has this address");
            let port = listener.local_addr().expect("it is bound").port();
            let server = SocketAddr::new(reached_at.parse().expect("an address"), port);
            let client = TcpStream::connect(server).expect("it listens");
            let (_accepted, remote) = listener.accept().expect("a client has connected");

            let table = TcpTable::of(std::process::id()).expect("this process lives");
            let own = sockets_of(std::process::id()).expect("this process lives");
            let served: Vec<_> = table.accepted_by(|listener| listener.local.port() == port).collect();
            let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
            assert_eq!(served.len(), 1, "{bound_to}");
            assert_eq!((served[0].local, served[0].remote), (server, remote));
            assert!(own.contains(&served[0].inode) && table.has_listener(server));
            drop((client, listener));
        }
    }
}
