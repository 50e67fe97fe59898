//! The server's side of the packets on ctdbd's socket. [`samba::ctdb::wire`] describes their header.
//!
//! In this module, a packet does not include its leading length field. Numbers are in native byte order.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Context, bail, ensure};
use prost::bytes::Buf;
use samba::ctdb::wire::{
    CONTROL_FLAG_NO_REPLY, CURRENT_NODE, Call, Header, Opcode, REPLY_CALL, REPLY_CONTROL, REPLY_ERROR,
    REQ_CALL, REQ_CONTROL, REQ_MESSAGE,
};
use samba::tdb::RawRecord;

/// The reply status for a CTDB control that has failed, or whose answer is negative.
pub(crate) const FAILED: i32 = -1;

/// The longest name of a database, in bytes.
const NAME_LEN_MAX: usize = 128;

/// The CRC-32 of a database's name. It must be the same on all nodes, because Samba uses it in the name of
/// the database's transaction lock.
pub(crate) type DatabaseId = u32;

pub(crate) fn database_id(name: &str) -> DatabaseId {
    crc32fast::hash(name.as_bytes())
}

/// Checks that the name of a database is safe as the name of a file.
pub(crate) fn check_name(name: &str) -> anyhow::Result<&str> {
    let is_usual = |byte: u8| byte.is_ascii_graphic() && byte != b'/';
    ensure!(
        (1..=NAME_LEN_MAX).contains(&name.len())
            && name.bytes().all(is_usual)
            && !name.starts_with(['.', '-']),
        "{name:?} is not the name of a database"
    );
    Ok(name)
}

#[derive(Debug)]
pub(crate) struct Packet<'a> {
    pub(crate) destination: u32,
    /// The id to repeat in the reply. `None` if there must be no reply.
    pub(crate) id: Option<u32>,
    pub(crate) request: Request<'a>,
}

#[derive(Debug)]
pub(crate) enum Request<'a> {
    // Even a call that only reads copies the record into this node's tdb file, to keep `smbd` from using
    // stale byte-range locks. `smbd` caches those locks until the local tdb file changes. Before another node
    // changes the record, it has to invalidate our copy. That writes to the file, so `smbd` drops its cache.
    Call { call: Call, database: DatabaseId, key: &'a [u8] },
    Message { srvid: u64, data: &'a [u8] },
    Register(u64),
    Deregister(u64),
    Attach { name: &'a str, is_persistent: bool },
    ProcessExists { pid: u32, srvid: Option<u64> },
    ScheduleForDeletion { database: DatabaseId, key: &'a [u8] },
    Traverse { database: DatabaseId, id: u32, srvid: u64 },
    Commit { database: DatabaseId, records: &'a [u8] },
    ChangeKey(&'a [u8]),
    // A control that needs no action. Samba only expects a reply with status 0.
    Ignored,
    Query(Query<'a>),
}

/// A control that changes nothing.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Query<'a> {
    Path(DatabaseId),
    Name(DatabaseId),
    OpenFlags(DatabaseId),
    Databases,
    Pnn,
    Pid,
    Uptime,
    NodeMap,
    VnnMap,
    PublicAddresses,
    /// Asks for the details of the public address that is given as a `struct sockaddr`.
    PublicAddress(&'a [u8]),
    Health(DatabaseId),
    Ping,
    RunState,
    Interfaces,
    /// The answer is always "normal", because `clusterd` has no recoveries.
    RecoveryMode,
    Unsupported(u32),
}

impl Query<'_> {
    /// Whether the query is about one particular node, so that only that node can answer it.
    pub(crate) fn is_about_node(self) -> bool {
        use Query::*;
        matches!(self, Path(_) | Name(_) | OpenFlags(_) | Health(_) | Databases | Pnn | Pid | Ping | Uptime)
    }
}

impl<'a> Packet<'a> {
    pub(crate) fn parse(bytes: &'a [u8]) -> anyhow::Result<Self> {
        let (Header { operation, destination, request: id, .. }, mut bytes) = Header::parse(bytes)?;
        let (request, has_reply) = match operation {
            REQ_CALL => {
                let [_flags, database, function, _hops, key_len, _data_len] = numbers(&mut bytes)?;
                let call = Call::of(function).with_context(|| format!("unknown call {function:#x}"))?;
                (Request::Call { call, database, key: take(&mut bytes, key_len)? }, true)
            }
            REQ_MESSAGE => {
                let srvid = bytes.try_get_u64_ne()?;
                let len = bytes.try_get_u32_ne()?;
                (Request::Message { srvid, data: take(&mut bytes, len)? }, false)
            }
            REQ_CONTROL => {
                let [opcode, _padding] = numbers(&mut bytes)?;
                let srvid = bytes.try_get_u64_ne()?;
                let [_client, flags, len] = numbers(&mut bytes)?;
                (control(opcode, srvid, take(&mut bytes, len)?)?, flags & CONTROL_FLAG_NO_REPLY == 0)
            }
            other => bail!("unknown operation {other}"),
        };
        Ok(Self { destination, id: has_reply.then_some(id), request })
    }
}

/// Parses a control.
fn control(number: u32, srvid: u64, mut data: &[u8]) -> anyhow::Result<Request<'_>> {
    use Opcode::*;
    let Some(opcode) = Opcode::of(number) else { return Ok(Request::Query(Query::Unsupported(number))) };
    Ok(match opcode {
        ProcessExists | CheckPidAndServiceId => {
            Request::ProcessExists { pid: data.try_get_u32_ne()?, srvid: data.try_get_u64_ne().ok() }
        }
        AttachDatabase | AttachPersistent => {
            let name = check_name(str::from_utf8(data)?.trim_end_matches('\0'))?;
            Request::Attach { name, is_persistent: opcode == AttachPersistent }
        }
        StartTraverse | StartExtendedTraverse => {
            let [database, id] = numbers(&mut data)?;
            Request::Traverse { database, id, srvid: data.try_get_u64_ne()? }
        }
        RegisterServiceId => Request::Register(srvid),
        DeregisterServiceId => Request::Deregister(srvid),
        Commit => Request::Commit { database: data.try_get_u32_ne()?, records: data },
        // These controls need no action:
        // - `EnableSequenceNumbers`, because sequence numbers are always enabled.
        // - `SetDatabaseReadOnly`, because read-only copies are optional.
        // - `TcpClient` and its counterparts, because the sidecar sends the tickle ACKs.
        // - `PushRecord`, because a node that fetches a record from the other nodes reads Samba's persistent
        //   backup of that record instead.
        EnableSequenceNumbers
        | SetDatabaseReadOnly
        | TcpClient
        | TcpClientDisconnected
        | TcpClientPassed
        | PushRecord => Request::Ignored,
        ChangeKey => Request::ChangeKey(data),
        ScheduleForDeletion => {
            // Skip the padding and the record header that lie between the database id and the key length.
            let [database, .., key_len] = numbers::<9>(&mut data)?;
            Request::ScheduleForDeletion { database, key: take(&mut data, key_len)? }
        }
        query => Request::Query(match query {
            Ping => Query::Ping,
            GetDatabasePath => Query::Path(data.try_get_u32_ne()?),
            GetVnnMap => Query::VnnMap,
            GetDatabaseMap => Query::Databases,
            GetRecoveryMode => Query::RecoveryMode,
            GetDatabaseName => Query::Name(data.try_get_u32_ne()?),
            GetPid => Query::Pid,
            GetPnn => Query::Pnn,
            Uptime => Query::Uptime,
            GetPublicAddresses => Query::PublicAddresses,
            GetNodeMap => Query::NodeMap,
            GetDatabaseHealth => Query::Health(data.try_get_u32_ne()?),
            GetPublicAddress => Query::PublicAddress(data),
            GetInterfaces => Query::Interfaces,
            GetRunState => Query::RunState,
            GetOpenFlags => Query::OpenFlags(data.try_get_u32_ne()?),
            _ => Query::Unsupported(number),
        }),
    })
}

fn numbers<const N: usize>(bytes: &mut &[u8]) -> anyhow::Result<[u32; N]> {
    let mut taken = take(bytes, 4 * N as u32)?;
    Ok(std::array::from_fn(|_| taken.get_u32_ne()))
}

fn take<'a>(bytes: &mut &'a [u8], len: u32) -> anyhow::Result<&'a [u8]> {
    bytes.split_off(..len as usize).context("the packet is truncated")
}

/// Decodes the records of a transaction. Samba sends every value that a key has had during the transaction,
/// so only the last value of each key is kept.
pub(crate) fn last_values(mut bytes: &[u8]) -> anyhow::Result<Vec<RawRecord>> {
    let mut records = BTreeMap::new();
    for _ in 0..bytes.try_get_u32_ne()? {
        let [_len, _id, key_len, value_len] = numbers(&mut bytes)?;
        records.insert(take(&mut bytes, key_len)?, take(&mut bytes, value_len)?);
    }
    Ok(records.into_iter().map(|(key, value)| RawRecord { key: key.into(), value: value.into() }).collect())
}

/// Encodes one record for a traverse or a transaction. `stored` is the record's CTDB header followed by its
/// value.
pub(crate) fn record(id: u32, key: &[u8], stored: &[u8]) -> Vec<u8> {
    let [key_len, value_len] = [key.len() as u32, stored.len() as u32];
    joined(&[16 + key_len + value_len, id, key_len, value_len], &[key, stored])
}

/// Encodes `numbers`, followed by the byte strings in `rest`.
pub(crate) fn joined(numbers: &[u32], rest: &[&[u8]]) -> Vec<u8> {
    let mut bytes: Vec<_> = numbers.iter().flat_map(|number| number.to_ne_bytes()).collect();
    rest.iter().for_each(|part| bytes.extend_from_slice(part));
    bytes
}

/// Builds a packet. The destination is a constant, because Samba does not read it.
fn packet(operation: u32, source: u32, id: u32, body: &[&[u8]]) -> Vec<u8> {
    let mut bytes =
        Vec::from_iter(Header { operation, destination: CURRENT_NODE, source, request: id }.encode());
    body.iter().for_each(|part| bytes.extend_from_slice(part));
    bytes
}

/// Builds the reply to a call. If `data` is `None`, the reply reports a failure.
pub(crate) fn call_reply(id: u32, data: Option<&[u8]>) -> Vec<u8> {
    let Some(data) = data else {
        return packet(REPLY_ERROR, CURRENT_NODE, id, &[&FAILED.to_ne_bytes(), &[0; 4]]);
    };
    packet(REPLY_CALL, CURRENT_NODE, id, &[&[0; 4], &(data.len() as u32).to_ne_bytes(), data])
}

pub(crate) fn control_reply(id: u32, status: i32, data: &[u8]) -> Vec<u8> {
    packet(
        REPLY_CONTROL,
        CURRENT_NODE,
        id,
        &[&status.to_ne_bytes(), &(data.len() as u32).to_ne_bytes(), &[0; 4], data],
    )
}

pub(crate) fn message(source: u32, srvid: u64, data: &[u8]) -> Vec<u8> {
    packet(REQ_MESSAGE, source, 0, &[&srvid.to_ne_bytes(), &(data.len() as u32).to_ne_bytes(), data])
}

/// Encodes a list as the number of items, followed by the items.
pub(crate) fn list(items: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    let items: Vec<_> = items.into_iter().collect();
    joined(&[items.len() as u32], &[&items.concat()])
}

/// A `struct sockaddr_in` or `struct sockaddr_in6` of Linux, without a port.
pub(crate) fn socket_address(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => [&2_u16.to_ne_bytes()[..], &[0; 2], &address.octets(), &[0; 20]].concat(),
        IpAddr::V6(address) => [&10_u16.to_ne_bytes()[..], &[0; 6], &address.octets(), &[0; 4]].concat(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn control(opcode: u32, data: &[u8]) -> Vec<u8> {
        packet(REQ_CONTROL, 0, 1, &[&joined(&[opcode, 0, 0, 0, 0, 0, data.len() as u32], &[data])])
    }

    #[test]
    fn a_name_cannot_leave_the_directory() {
        assert!(Packet::parse(&control(61, b"passdb.tdb\0")).is_ok());
        for name in ["../passwd\0", "\0", "a\0b\0", &"x".repeat(200)] {
            assert!(Packet::parse(&control(61, name.as_bytes())).is_err(), "{name}");
        }
    }

    proptest! {
        #[test]
        fn any_control_is_parsed_or_refused_and_a_truncated_one_is_refused(
            opcode in prop_oneof![Just(119), Just(128), 0..170_u32],
            data in proptest::collection::vec(prop_oneof![Just(0), any::<u8>()], 0..80),
        ) {
            prop_assert!(last_values(&data).unwrap_or_default().len() <= data.len() / 16);
            let bytes = control(opcode, &data);
            prop_assert!(Packet::parse(&bytes).ok().is_none_or(|packet| packet.id == Some(1)));
            prop_assert!((0..bytes.len()).all(|len| Packet::parse(&bytes[..len]).is_err()));
        }
    }
}
