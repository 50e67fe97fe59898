//! Encodes and decodes the structures of MS-SMB2 that this client uses. It does not decide when to send them.
//! The requests on an open are in `operations.rs`.
//!
//! Each request has a 64-byte header, followed by a body. As in the protocol, the offset fields in a body are
//! counted from the start of the header. To decode a response, this module reads each field at the offset
//! that the specification gives. Every such access is checked, because a response may be too short or
//! malformed.

use std::time::Duration;

use tokio_util::bytes::Bytes;

use super::{
    error::{NtStatus, SmbError},
    types::{
        Break, ClientGuid, ClientSystem, Command, CreateAction, CreateRequest, CreateResponse, Durability,
        DurableV2Response, FileAttributes, FileId, Lease, LeaseKey, LeaseState, LeaseVersion, OplockLevel,
    },
};

/// The only dialect offered: SMB 3.0.2.
const DIALECT: u16 = 0x0302;

/// Length of the packet header (MS-SMB2 2.2.1).
const HEADER_LEN: usize = 64;

/// The number of credits that each request asks for. The server decides how many it grants. With enough
/// credits, a load generator can have hundreds of requests in flight on one connection.
const CREDITS_WANTED: u16 = 256;

/// Bytes of payload for each credit (MS-SMB2 3.1.5.2).
const BYTES_PER_CREDIT: usize = 65536;

/// The MessageId of break notifications (MS-SMB2 2.2.23).
pub(super) const UNSOLICITED_MESSAGE_ID: u64 = u64::MAX;

/// A request that has not been assigned a MessageId yet.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) command: Command,
    pub(super) session_id: u64,
    pub(super) tree_id: u32,
    /// CreditCharge: the number of MessageIds that the request uses.
    pub(super) credit_charge: u16,
    /// ChannelSequence.
    pub(super) channel_sequence: u16,
    /// SMB2_FLAGS_REPLAY_OPERATION.
    pub(super) is_replay: bool,
    body: Vec<u8>,
}

impl Request {
    pub(super) fn new(command: Command, session_id: u64, tree_id: u32, body: Body) -> Self {
        Self {
            command,
            session_id,
            tree_id,
            credit_charge: 1,
            channel_sequence: 0,
            is_replay: false,
            body: body.0,
        }
    }

    /// Sets `credit_charge` high enough to cover `len` bytes of payload, either in the request or in its
    /// response (MS-SMB2 3.1.5.2).
    pub(super) fn charged_for(self, len: usize) -> Self {
        let credit_charge = u16::try_from(len.max(1).div_ceil(BYTES_PER_CREDIT)).unwrap_or(u16::MAX);
        Self { credit_charge, ..self }
    }

    /// Encodes the header (MS-SMB2 2.2.1.2) and the body. `is_related` and `has_next` give the request's
    /// place in a compound (MS-SMB2 3.2.4.1.4).
    pub(super) fn encode(&self, message_id: u64, is_related: bool, has_next: bool) -> Vec<u8> {
        const RELATED_OPERATIONS: u32 = 0x4;
        const REPLAY_OPERATION: u32 = 0x2000_0000;
        let len = HEADER_LEN + self.body.len();
        let next = if has_next { len.next_multiple_of(8) } else { 0 };
        let header = Body::default()
            .bytes(b"\xFESMB")
            .u16(64) // StructureSize
            .u16(self.credit_charge)
            .u32(self.channel_sequence.into())
            .u16(self.command as u16)
            .u16(CREDITS_WANTED)
            .u32(
                (u32::from(is_related) * RELATED_OPERATIONS) | (u32::from(self.is_replay) * REPLAY_OPERATION),
            )
            .u32_len(next)
            .u64(message_id)
            .u32(0)
            .u32(self.tree_id)
            .u64(self.session_id)
            .bytes(&[0; 16]); // Signature: unsigned
        debug_assert_eq!(header.0.len(), HEADER_LEN);
        header.bytes(&self.body).bytes(&vec![0; next.saturating_sub(len)]).0
    }
}

/// NEGOTIATE (MS-SMB2 2.2.3).
pub(super) fn negotiate(client_guid: ClientGuid) -> Request {
    const SIGNING_ENABLED: u16 = 0x0001;
    const CAP_LEASING: u32 = 0x02;
    const CAP_LARGE_MTU: u32 = 0x04;
    const CAP_PERSISTENT_HANDLES: u32 = 0x10;
    let body = Body::default()
        .u16(36)
        .u16(1) // DialectCount
        .u16(SIGNING_ENABLED)
        .u16(0)
        .u32(CAP_LEASING | CAP_LARGE_MTU | CAP_PERSISTENT_HANDLES)
        .bytes(&client_guid.0)
        .u64(0) // ClientStartTime
        .u16(DIALECT);
    Request::new(Command::Negotiate, 0, 0, body)
}

/// Checks that this client can work with a NEGOTIATE response (MS-SMB2 2.2.4, 3.2.5.2).
pub(super) fn check_negotiated(response: &Response) -> Result<(), SmbError> {
    const SIGNING_REQUIRED: u16 = 0x0002;
    let body = response.body("NEGOTIATE response", 65)?;
    let dialect = body.u16(4)?;
    if dialect != DIALECT {
        return Err(body.wrong(format!("dialect {dialect:#06x}; this client speaks only SMB 3.0.2")));
    }
    if body.u16(2)? & SIGNING_REQUIRED != 0 {
        return Err(body.wrong("this client does not sign: set `server signing = auto`".into()));
    }
    Ok(())
}

/// SESSION_SETUP (MS-SMB2 2.2.5).
pub(super) fn session_setup(session_id: u64, previous_session_id: u64, token: &[u8]) -> Request {
    const SIGNING_ENABLED: u8 = 0x01;
    const TOKEN_OFFSET: u16 = 64 + 24;
    let body = Body::default()
        .u16(25)
        .u8(0)
        .u8(SIGNING_ENABLED)
        .u32(0) // Capabilities
        .u32(0) // Channel
        .u16(TOKEN_OFFSET)
        .u16_len(token.len())
        .u64(previous_session_id)
        .bytes(token);
    Request::new(Command::SessionSetup, session_id, 0, body)
}

/// The security token of a SESSION_SETUP response (MS-SMB2 2.2.6).
pub(super) fn session_setup_token(response: &Response) -> Result<&[u8], SmbError> {
    let body = response.body("SESSION_SETUP response", 9)?;
    response.buffer("SESSION_SETUP response", body.u16(4)?.into(), body.u16(6)?.into())
}

/// LOGOFF (MS-SMB2 2.2.7).
pub(super) fn logoff(session_id: u64) -> Request {
    Request::new(Command::Logoff, session_id, 0, Body::default().u16(4).u16(0))
}

/// ECHO (MS-SMB2 2.2.28).
pub(super) fn echo() -> Request {
    Request::new(Command::Echo, 0, 0, Body::default().u16(4).u16(0))
}

/// TREE_CONNECT (MS-SMB2 2.2.9).
pub(super) fn tree_connect(session_id: u64, share: &str) -> Request {
    const PATH_OFFSET: u16 = 64 + 8;
    let path = utf16(share);
    let body = Body::default().u16(9).u16(0).u16(PATH_OFFSET).u16_len(path.len()).bytes(&path);
    Request::new(Command::TreeConnect, session_id, 0, body)
}

/// The Capabilities of a TREE_CONNECT response (MS-SMB2 2.2.10).
pub(super) fn share_capabilities(response: &Response) -> Result<u32, SmbError> {
    response.body("TREE_CONNECT response", 16)?.u32(8)
}

/// CREATE (MS-SMB2 2.2.13).
pub(super) fn create(request: &CreateRequest) -> Body {
    const IMPERSONATION: u32 = 2;
    const FILE_ATTRIBUTE_NORMAL: u32 = 0x80;
    const NAME_OFFSET: usize = 64 + 56;
    const CONTEXT_ALIGNMENT: usize = 8;

    let name = utf16(&request.path);
    let contexts = create_contexts(request);
    // Reserve at least one byte for the name, even if it is empty. This is needed because StructureSize
    // includes one byte of the buffer.
    let contexts_offset = (NAME_OFFSET + name.len().max(1)).next_multiple_of(CONTEXT_ALIGNMENT);
    let padding = vec![0; contexts_offset - NAME_OFFSET - name.len()];
    Body::default()
        .u16(57)
        .u8(0)
        .u8(request.oplock_level as u8)
        .u32(IMPERSONATION)
        .u64(0)
        .u64(0)
        .u32(request.desired_access.0)
        .u32(FILE_ATTRIBUTE_NORMAL)
        .u32(request.share_access.0)
        .u32(request.disposition as u32)
        .u32(request.options.0)
        .u16_len(NAME_OFFSET)
        .u16_len(name.len())
        .u32_len(if contexts.is_empty() { 0 } else { contexts_offset })
        .u32_len(contexts.len())
        .bytes(&name)
        .bytes(&padding)
        .bytes(&contexts)
}

/// The list of create contexts (MS-SMB2 2.2.13.2).
fn create_contexts(request: &CreateRequest) -> Vec<u8> {
    const NAME_OFFSET: u16 = 16;
    const DATA_OFFSET: u16 = 24;
    const ALIGNMENT: usize = 8;

    let mut contexts: Vec<(&[u8; 4], Vec<u8>)> = Vec::new();
    contexts.extend(request.durability.context());
    contexts.extend(request.lease.map(|lease| (b"RqLs", lease.encode())));
    let is_reclaim =
        matches!(request.durability, Durability::ReconnectV1 { .. } | Durability::ReconnectV2 { .. });
    contexts.extend(request.system.contexts(is_reclaim));

    let last = contexts.len().saturating_sub(1);
    let mut chain = Vec::new();
    for (index, (name, data)) in contexts.into_iter().enumerate() {
        let len = usize::from(DATA_OFFSET) + data.len();
        let next = if index == last { 0 } else { len.next_multiple_of(ALIGNMENT) };
        let context = Body::default()
            .u32_len(next)
            .u16(NAME_OFFSET)
            .u16_len(name.len())
            .u16(0)
            .u16(DATA_OFFSET)
            .u32_len(data.len())
            .bytes(name)
            .u32(0) // up to DATA_OFFSET
            .bytes(&data);
        chain.extend(context.0);
        chain.resize(chain.len().next_multiple_of(ALIGNMENT), 0);
    }
    chain
}

impl ClientSystem {
    fn contexts(self, is_reclaim: bool) -> Vec<(&'static [u8; 4], Vec<u8>)> {
        let maximal_access = (b"MxAc", Vec::new());
        let on_disk_id = (b"QFid", Vec::new());
        match self {
            Self::Linux => vec![on_disk_id],
            Self::MacOs if !is_reclaim => vec![(b"AAPL", apple_query()), maximal_access],
            Self::Windows if !is_reclaim => vec![maximal_access, on_disk_id],
            Self::Unknown | Self::MacOs | Self::Windows => Vec::new(),
        }
    }
}

/// Asks which of Apple's extensions the server has (Samba: `source3/modules/vfs_fruit.c`).
fn apple_query() -> Vec<u8> {
    const SERVER_QUERY: u32 = 1;
    const ALL: u64 = 0x7;
    Body::default().u32(SERVER_QUERY).u32(0).u64(ALL).u64(ALL).0
}

/// SMB2_DHANDLE_FLAG_PERSISTENT.
const DHANDLE_FLAG_PERSISTENT: u32 = 0x2;

impl Durability {
    fn context(self) -> Option<(&'static [u8; 4], Vec<u8>)> {
        let flags = |persistent: bool| if persistent { DHANDLE_FLAG_PERSISTENT } else { 0 };
        match self {
            Self::None => None,
            Self::RequestV1 => Some((b"DHnQ", vec![0; 16])),
            Self::RequestV2 { create_guid, timeout, persistent } => {
                let data = Body::default()
                    .u32(u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX))
                    .u32(flags(persistent))
                    .u64(0)
                    .bytes(&create_guid.0);
                Some((b"DH2Q", data.0))
            }
            Self::ReconnectV1 { file_id } => Some((b"DHnC", Body::default().file_id(file_id).0)),
            Self::ReconnectV2 { file_id, create_guid, persistent } => {
                let data = Body::default().file_id(file_id).bytes(&create_guid.0).u32(flags(persistent));
                Some((b"DH2C", data.0))
            }
        }
    }
}

impl Lease {
    /// Encodes the data of a v1 or v2 lease request context (MS-SMB2 2.2.13.2.8, 2.2.13.2.10).
    fn encode(self) -> Vec<u8> {
        let v1 = Body::default().bytes(&self.key.0).u32(self.state.0).u32(0).u64(0);
        match self.version {
            LeaseVersion::V1 => v1.0,
            LeaseVersion::V2 { epoch } => v1.bytes(&[0; 16]).u16(epoch).u16(0).0,
        }
    }

    /// Decodes the data of a lease response context (MS-SMB2 2.2.14.2.10, 2.2.14.2.11). Its length tells
    /// whether it is v1 or v2.
    fn decode(data: &[u8]) -> Result<Self, SmbError> {
        let data = Structure { name: "RqLs response", bytes: data };
        let version = match data.bytes.len() {
            32 => LeaseVersion::V1,
            52 => LeaseVersion::V2 { epoch: data.u16(48)? },
            len => return Err(data.wrong(format!("{len} bytes instead of 32 or 52"))),
        };
        Ok(Self { key: LeaseKey(data.array(0)?), state: LeaseState(data.u32(16)?), version })
    }
}

impl CreateResponse {
    /// CREATE response (MS-SMB2 2.2.14).
    pub(super) fn decode(response: &Response) -> Result<Self, SmbError> {
        let name = "CREATE response";
        let body = response.body(name, 89)?;
        let action = match body.u32(4)? {
            0 => CreateAction::Superseded,
            1 => CreateAction::Opened,
            2 => CreateAction::Created,
            3 => CreateAction::Overwritten,
            other => return Err(body.wrong(format!("CreateAction {other}"))),
        };
        let mut decoded = Self {
            file_id: body.file_id(64)?,
            oplock_level: OplockLevel::decode(&body, 2)?,
            action,
            last_write_time: body.u64(24)?,
            end_of_file: body.u64(48)?,
            attributes: FileAttributes(body.u32(56)?),
            lease: None,
            durable_v1: false,
            durable_v2: None,
        };
        let contexts = response.buffer(name, body.u32(80)?, body.u32(84)?)?;
        for_each_context(contexts, |name, data| {
            match name {
                b"DHnQ" => decoded.durable_v1 = true,
                b"DH2Q" => {
                    let data = Structure { name: "DH2Q response", bytes: data };
                    decoded.durable_v2 = Some(DurableV2Response {
                        timeout: Duration::from_millis(data.u32(0)?.into()),
                        persistent: data.u32(4)? & DHANDLE_FLAG_PERSISTENT != 0,
                    });
                }
                b"RqLs" => decoded.lease = Some(Lease::decode(data)?),
                // This client does not use any other context.
                _ => {}
            }
            Ok(())
        })?;
        Ok(decoded)
    }
}

/// Calls `visit` with the name and data of each create context in `chain`. Malformed input cannot cause an
/// endless loop, because each iteration advances by at least one byte.
fn for_each_context(
    chain: &[u8],
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), SmbError>,
) -> Result<(), SmbError> {
    let mut rest = Structure { name: "create context", bytes: chain };
    while !rest.bytes.is_empty() {
        let next = rest.u32(0)?;
        let name = rest.slice(rest.u16(4)?.into(), rest.u16(6)?.into())?;
        let data = rest.slice(rest.u16(10)?.into(), rest.u32(12)?)?;
        visit(name, data)?;
        if next == 0 {
            break;
        }
        rest.bytes = rest.slice(next, 0).map(|_| &rest.bytes[next as usize..])?;
    }
    Ok(())
}

impl OplockLevel {
    fn decode(structure: &Structure<'_>, offset: usize) -> Result<Self, SmbError> {
        Ok(match structure.u8(offset)? {
            0x00 => Self::None,
            0x01 => Self::LevelII,
            0x08 => Self::Exclusive,
            0x09 => Self::Batch,
            0xFF => Self::Lease,
            other => return Err(structure.wrong(format!("OplockLevel {other:#04x}"))),
        })
    }
}

/// The data of a READ response (MS-SMB2 2.2.20).
pub(super) fn read_data(response: &Response) -> Result<&[u8], SmbError> {
    let body = response.body("READ response", 17)?;
    response.buffer("READ response", body.u8(2)?.into(), body.u32(4)?)
}

/// The number of bytes written, from a WRITE response (MS-SMB2 2.2.22).
pub(super) fn write_count(response: &Response) -> Result<u32, SmbError> {
    response.body("WRITE response", 17)?.u32(4)
}

/// The output of an IOCTL response (MS-SMB2 2.2.32).
pub(super) fn ioctl_output(response: &Response) -> Result<&[u8], SmbError> {
    let name = "IOCTL response";
    let body = response.body(name, 49)?;
    response.buffer(name, body.u32(32)?, body.u32(36)?)
}

/// The key of a SRV_REQUEST_RESUME_KEY response (MS-SMB2 2.2.32.3).
pub(super) fn resume_key(response: &Response) -> Result<[u8; 24], SmbError> {
    Structure { name: "IOCTL response", bytes: ioctl_output(response)? }.array(0)
}

/// The sorted names in a QUERY_DIRECTORY response with FileNamesInformation (MS-SMB2 2.2.34; MS-FSCC 2.4.33).
pub(super) fn names(response: &Response) -> Result<Vec<String>, SmbError> {
    let name = "QUERY_DIRECTORY response";
    let body = response.body(name, 9)?;
    let mut rest = Structure { name, bytes: response.buffer(name, body.u16(2)?.into(), body.u32(4)?)? };
    let mut names = Vec::new();
    loop {
        let (units, _) = rest.slice(12, rest.u32(8)?)?.as_chunks();
        names.push(String::from_utf16_lossy(&Vec::from_iter(units.iter().copied().map(u16::from_le_bytes))));
        let next = rest.u32(0)?;
        if next == 0 {
            names.sort();
            return Ok(names);
        }
        rest.bytes = rest.bytes.get(next as usize..).unwrap_or_default();
    }
}

impl Break {
    /// Decodes an oplock or lease break notification (MS-SMB2 2.2.23). The `StructureSize` field tells which
    /// of the two it is.
    pub(super) fn decode(message: &Response) -> Result<Self, SmbError> {
        const OPLOCK_BREAK_SIZE: u16 = 24;
        const LEASE_BREAK_SIZE: u16 = 44;
        const ACK_REQUIRED: u32 = 0x1;
        let body = Structure { name: "break notification", bytes: &message.bytes[HEADER_LEN..] };
        match body.u16(0)? {
            OPLOCK_BREAK_SIZE => {
                Ok(Self::Oplock { file_id: body.file_id(8)?, level: OplockLevel::decode(&body, 2)? })
            }
            LEASE_BREAK_SIZE => Ok(Self::Lease {
                key: LeaseKey(body.array(8)?),
                current: LeaseState(body.u32(24)?),
                new: LeaseState(body.u32(28)?),
                epoch: body.u16(2)?,
                ack_required: body.u32(4)? & ACK_REQUIRED != 0,
            }),
            size => Err(body.wrong(format!("StructureSize {size} instead of 24 or 44"))),
        }
    }
}

/// A message from the server with a valid header.
#[derive(Debug)]
pub(super) struct Response {
    pub(super) status: NtStatus,
    /// The number of credits that the server grants with this message (`CreditResponse`).
    pub(super) credits: u16,
    /// Whether this is an interim response (MS-SMB2 3.2.5.1.5).
    pub(super) is_interim: bool,
    pub(super) message_id: u64,
    pub(super) tree_id: u32,
    pub(super) session_id: u64,
    /// The whole message, with its header.
    bytes: Bytes,
}

impl Response {
    /// Decodes the header of the first response in `message` (MS-SMB2 2.2.1), and removes that response.
    pub(super) fn parse(message: &mut Bytes) -> Result<Self, SmbError> {
        const ASYNC_COMMAND: u32 = 0x0000_0002;
        let header = Structure { name: "packet header", bytes: message };
        if header.array(0)? != *b"\xFESMB" {
            return Err(header.wrong(format!("ProtocolId {:02x?}", &message[..4])));
        }
        header.array::<HEADER_LEN>(0)?;
        let len = match header.u32(20)? as usize {
            0 => message.len(),
            next if (HEADER_LEN..message.len()).contains(&next) => next,
            next => return Err(header.wrong(format!("NextCommand {next} in {} bytes", message.len()))),
        };
        let status = NtStatus(header.u32(8)?);
        Ok(Self {
            status,
            credits: header.u16(14)?,
            is_interim: status == NtStatus::PENDING && header.u32(16)? & ASYNC_COMMAND != 0,
            message_id: header.u64(24)?,
            tree_id: header.u32(36)?,
            session_id: header.u64(40)?,
            bytes: message.split_to(len),
        })
    }

    /// Returns the message body that follows the header. Fails unless its `StructureSize` field equals
    /// `size`.
    fn body(&self, name: &'static str, size: u16) -> Result<Structure<'_>, SmbError> {
        let body = Structure { name, bytes: &self.bytes[HEADER_LEN..] };
        match body.u16(0)? {
            found if found == size => Ok(body),
            found => Err(body.wrong(format!("StructureSize {found} instead of {size}"))),
        }
    }

    /// Returns `len` bytes of the message at `offset`, which is counted from the start of the header.
    fn buffer(&self, name: &'static str, offset: u32, len: u32) -> Result<&[u8], SmbError> {
        if len == 0 {
            return Ok(&[]);
        }
        Structure { name, bytes: &self.bytes }.slice(offset, len)
    }
}

/// The bytes of a structure, with its name for error messages.
struct Structure<'a> {
    name: &'static str,
    bytes: &'a [u8],
}

impl<'a> Structure<'a> {
    fn wrong(&self, problem: String) -> SmbError {
        SmbError::Protocol(format!("{}: {problem}", self.name))
    }

    fn array<const N: usize>(&self, offset: usize) -> Result<[u8; N], SmbError> {
        self.bytes.get(offset..).and_then(|rest| rest.first_chunk()).copied().ok_or_else(|| {
            self.wrong(format!("{} bytes are too few: {N} wanted at offset {offset}", self.bytes.len()))
        })
    }

    fn u8(&self, offset: usize) -> Result<u8, SmbError> {
        self.array::<1>(offset).map(|[byte]| byte)
    }

    fn u16(&self, offset: usize) -> Result<u16, SmbError> {
        self.array(offset).map(u16::from_le_bytes)
    }

    fn u32(&self, offset: usize) -> Result<u32, SmbError> {
        self.array(offset).map(u32::from_le_bytes)
    }

    fn u64(&self, offset: usize) -> Result<u64, SmbError> {
        self.array(offset).map(u64::from_le_bytes)
    }

    fn file_id(&self, offset: usize) -> Result<FileId, SmbError> {
        Ok(FileId { persistent: self.u64(offset)?, volatile: self.u64(offset + 8)? })
    }

    fn slice(&self, offset: u32, len: u32) -> Result<&'a [u8], SmbError> {
        let start = offset as usize;
        let len = len as usize;
        start.checked_add(len).and_then(|end| self.bytes.get(start..end)).ok_or_else(|| {
            self.wrong(format!("a buffer of {len} bytes at {start} in {} bytes", self.bytes.len()))
        })
    }
}

/// A builder that encodes a structure field by field, in little-endian byte order.
#[derive(Default)]
pub(super) struct Body(pub(super) Vec<u8>);

impl Body {
    pub(super) fn bytes(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self
    }

    pub(super) fn u8(self, value: u8) -> Self {
        self.bytes(&[value])
    }

    pub(super) fn u16(self, value: u16) -> Self {
        self.bytes(&value.to_le_bytes())
    }

    pub(super) fn u32(self, value: u32) -> Self {
        self.bytes(&value.to_le_bytes())
    }

    pub(super) fn u64(self, value: u64) -> Self {
        self.bytes(&value.to_le_bytes())
    }

    /// Appends a length or offset as a 16-bit field.
    pub(super) fn u16_len(self, len: usize) -> Self {
        self.u16(u16::try_from(len).expect("names, tokens and lock lists of tests are far below 64 KiB"))
    }

    /// Appends a length or offset as a 32-bit field.
    pub(super) fn u32_len(self, len: usize) -> Self {
        self.u32(u32::try_from(len).expect("no request has 4 GiB"))
    }

    pub(super) fn file_id(self, file_id: FileId) -> Self {
        self.u64(file_id.persistent).u64(file_id.volatile)
    }
}

pub(super) fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}
