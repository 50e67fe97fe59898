//! Reads a client's SMB2 requests and their results from a packet capture, to tell whether the client or the
//! server caused an error.
//!
//! The parser finds messages by searching each packet for the SMB2 `ProtocolId`. It does not have to
//! reassemble the TCP streams, because Linux and Samba send all the fields that it needs in the same packet
//! as the SMB2 header.

use std::{
    collections::HashMap,
    fmt,
    net::{Ipv4Addr, SocketAddrV4},
    time::{Duration, SystemTime},
};

use memchr::memmem;

use harness::{samba::SMB_PORT, smb_client::NtStatus};

/// The bytes with which every SMB2 header begins: the fields `ProtocolId` and `StructureSize` (MS-SMB2
/// 2.2.1).
const HEADER_START: &[u8] = b"\xFESMB\x40\0";
const HEADER_LEN: usize = 64;

/// SMB2_FLAGS_REPLAY_OPERATION.
const REPLAY: u32 = 0x2000_0000;

/// One entry for each SMB2 command, indexed by command code. An entry holds the command's name and the offset
/// of the FileId in the body of its request, if there is one.
const COMMANDS: [(&str, Option<usize>); 19] = [
    ("NEGOTIATE", None),
    ("SESSION_SETUP", None),
    ("LOGOFF", None),
    ("TREE_CONNECT", None),
    ("TREE_DISCONNECT", None),
    ("CREATE", None),
    ("CLOSE", Some(8)),
    ("FLUSH", Some(8)),
    ("READ", Some(16)),
    ("WRITE", Some(16)),
    ("LOCK", Some(8)),
    ("IOCTL", Some(8)),
    ("CANCEL", None),
    ("ECHO", None),
    ("QUERY_DIRECTORY", Some(8)),
    ("CHANGE_NOTIFY", Some(8)),
    ("QUERY_INFO", Some(24)),
    ("SET_INFO", Some(16)),
    ("OPLOCK_BREAK", None),
];

/// A captured SMB request, together with the status of its response.
#[derive(Clone, Debug)]
pub struct Exchange {
    /// When the request was sent.
    pub at: SystemTime,
    /// The client's end of its connection.
    pub client: SocketAddrV4,
    /// The name of the command in MS-SMB2 2.2.1.2, such as `CREATE`.
    pub command: &'static str,
    /// The name under which the request's file was opened. Empty if the request refers to no file.
    pub file: String,
    /// The file offset of a READ or a WRITE. `None` for other commands.
    pub offset: Option<u64>,
    /// Whether the request is a CREATE that creates a file, or that opens it for renaming or deletion. Such a
    /// request would fail if it were repeated.
    pub changes_name: bool,
    /// Whether the request is a durable reconnect.
    pub is_reclaim: bool,
    /// Whether the server has granted durability to the open that the request refers to.
    pub is_durable: bool,
    /// Whether the client has flagged the request as a replay.
    pub is_replay: bool,
    /// Whether the request uses a FileId that the client obtained on an earlier connection. The client should
    /// have used the new FileId that the server returns when the open is reclaimed.
    pub has_stale_file_id: bool,
    /// The status of the final response, or `None` if there was no final response.
    pub status: Option<NtStatus>,
}

impl fmt::Display for Exchange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.3} {} {} {}", seconds(self.at), self.client, self.command, self.file)?;
        self.offset.iter().try_for_each(|offset| write!(f, " at {offset}"))?;
        let notes = [
            (self.is_reclaim, "reclaim"),
            (self.is_durable, "durable"),
            (self.is_replay, "replay"),
            (self.has_stale_file_id, "stale FileId"),
        ];
        notes.iter().filter(|(applies, _)| *applies).try_for_each(|(_, note)| write!(f, " [{note}]"))?;
        match self.status {
            Some(status) => write!(f, ": {status}"),
            None => write!(f, ": no response"),
        }
    }
}

/// Converts `at` to seconds since the Unix epoch.
pub(super) fn seconds(at: SystemTime) -> f64 {
    at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

/// Extracts the requests from a pcap file of Ethernet, IPv4 and TCP packets, in order. The last packet may be
/// truncated.
pub(super) fn exchanges(capture: &[u8]) -> Vec<Exchange> {
    const FILE_HEADER_LEN: usize = 24;
    let mut reader = Reader::default();
    let mut rest = capture.get(FILE_HEADER_LEN..).unwrap_or_default();
    while let Some((at, frame)) = next_packet(&mut rest) {
        reader.read_frame(at, frame);
    }
    reader.exchanges
}

fn next_packet<'a>(rest: &mut &'a [u8]) -> Option<(SystemTime, &'a [u8])> {
    let header = rest.split_off(..16)?;
    let number = |at| field(header, at).map(u32::from_ne_bytes);
    let at = SystemTime::UNIX_EPOCH + Duration::new(number(0)?.into(), number(4)? * 1000);
    Some((at, rest.split_off(..number(8)? as usize)?))
}

fn field<const LEN: usize>(bytes: &[u8], at: usize) -> Option<[u8; LEN]> {
    bytes.get(at..)?.first_chunk().copied()
}

#[derive(Default)]
struct Reader {
    exchanges: Vec<Exchange>,
    /// Maps the client's socket address and the MessageId of each request to the request's index in
    /// `exchanges`.
    requests: HashMap<(SocketAddrV4, [u8; 8]), usize>,
    /// For each FileId, the index of the latest CREATE that returned it.
    opens: HashMap<[u8; 16], usize>,
}

impl Reader {
    fn read_frame(&mut self, at: SystemTime, frame: &[u8]) -> Option<()> {
        let endpoint = |address_at, port_at| {
            let address = Ipv4Addr::from(field::<4>(frame, address_at)?);
            Some(SocketAddrV4::new(address, u16::from_be_bytes(field(frame, port_at)?)))
        };
        let source = endpoint(26, 34)?;
        let destination = endpoint(30, 36)?;
        let mut starts = memmem::find_iter(frame, HEADER_START).peekable();
        while let Some(start) = starts.next() {
            let message = &frame[start..starts.peek().copied().unwrap_or(frame.len())];
            match source.port() {
                SMB_PORT => self.read_response(destination, message),
                _ => self.read_request(at, source, message),
            };
        }
        Some(())
    }

    fn read_request(&mut self, at: SystemTime, client: SocketAddrV4, message: &[u8]) -> Option<()> {
        let key = (client, field(message, 24)?);
        // Skip TCP retransmissions, which occur when the server is dead.
        if self.requests.contains_key(&key) {
            return None;
        }
        let (command, file_id_at) = *COMMANDS.get(usize::from(*message.get(12)?))?;
        let reconnect_at = context_data(message, [b"DHnC", b"DH2C"]).filter(|_| command == "CREATE");
        let file_id = file_id_at.map(|at| HEADER_LEN + at).or(reconnect_at).and_then(|at| field(message, at));
        let open = file_id.and_then(|id| self.opens.get(&id)).map(|position| &self.exchanges[*position]);
        let file = if command == "CREATE" { name_in(message) } else { open.map(|open| open.file.clone()) };
        let exchange = Exchange {
            at,
            client,
            command,
            file: file.unwrap_or_default(),
            offset: field(message, HEADER_LEN + 8)
                .map(u64::from_le_bytes)
                .filter(|_| ["READ", "WRITE"].contains(&command)),
            changes_name: command == "CREATE" && changes_name(message) == Some(true),
            is_reclaim: reconnect_at.is_some(),
            is_durable: open.is_some_and(|open| open.is_durable),
            is_replay: u32::from_le_bytes(field(message, 16)?) & REPLAY != 0,
            has_stale_file_id: reconnect_at.is_none() && open.is_some_and(|open| open.client != client),
            status: None,
        };
        self.requests.insert(key, self.exchanges.len());
        self.exchanges.push(exchange);
        Some(())
    }

    fn read_response(&mut self, client: SocketAddrV4, message: &[u8]) -> Option<()> {
        let position = *self.requests.get(&(client, field(message, 24)?))?;
        let exchange = &mut self.exchanges[position];
        let status = NtStatus(u32::from_le_bytes(field(message, 8)?));
        exchange.status = exchange.status.or((status != NtStatus::PENDING).then_some(status));
        if exchange.command == "CREATE" && status == NtStatus::SUCCESS {
            exchange.is_durable |= context_data(message, [b"DHnQ", b"DH2Q"]).is_some();
            self.opens.insert(field(message, HEADER_LEN + 64)?, position);
        }
        Some(())
    }
}

/// Finds a create context with one of these names, and returns the offset of its data (MS-SMB2 2.2.13.2).
fn context_data(message: &[u8], names: [&[u8; 4]; 2]) -> Option<usize> {
    names.iter().find_map(|name| memmem::find(message, *name)).map(|at| at + 8)
}

/// The name in a CREATE request (MS-SMB2 2.2.13).
fn name_in(message: &[u8]) -> Option<String> {
    let number = |at| field(message, HEADER_LEN + at).map(u16::from_le_bytes).map(usize::from);
    let (units, _) = message.get(number(44)?..)?.get(..number(46)?)?.as_chunks();
    Some(String::from_utf16_lossy(&Vec::from_iter(units.iter().copied().map(u16::from_le_bytes))))
}

/// Whether a CREATE request asks for DELETE access, or has the disposition FILE_CREATE (MS-SMB2 2.2.13).
fn changes_name(message: &[u8]) -> Option<bool> {
    let number = |at| field(message, HEADER_LEN + at).map(u32::from_le_bytes);
    Some(number(24)? & 0x1_0000 != 0 || number(36)? == 2)
}
