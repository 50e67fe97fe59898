//! The client's side of the packets on ctdbd's socket. [`super::wire`] describes their header.

use derive_more::Display;

use super::wire::{
    CONTROL_FLAG_NO_REPLY, CURRENT_NODE, Call, Fields, HEADER_LEN, Header, Opcode, PACKET_MAX, PacketError,
    REPLY_CALL, REPLY_CONTROL, REPLY_ERROR, REQ_CALL, REQ_CONTROL,
};

/// The number of a node in a CTDB cluster, which is its position in the `nodes` file. In Samba's `server_id`,
/// this number is the field `vnn`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
pub struct Pnn(pub u32);

/// The id of a CTDB database. It is the same on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DatabaseId(pub u32);

/// A request to ctdbd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request<'a> {
    /// A management request to the ctdbd on `node`, or to the local ctdbd if `node` is `None`.
    Control { opcode: Opcode, node: Option<Pnn>, data: &'a [u8] },
    /// An operation on a record, on whichever node has it.
    Call { call: Call, database: DatabaseId, key: &'a [u8] },
}

impl Request<'_> {
    /// Appends the packet to `bytes`.
    pub(super) fn encode(&self, request: u32, bytes: &mut Vec<u8>) -> Result<(), PacketError> {
        let start = bytes.len();
        let (operation, node) = match self {
            Self::Control { node, .. } => (REQ_CONTROL, *node),
            Self::Call { .. } => (REQ_CALL, None),
        };
        let destination = node.map_or(CURRENT_NODE, |node| node.0);
        // The length is filled in below.
        bytes.extend([0; 4]);
        bytes.extend(Header { operation, destination, source: 0, request }.encode());
        match self {
            Self::Control { opcode, data, .. } => {
                let flags = if *opcode == Opcode::ScheduleForDeletion { CONTROL_FLAG_NO_REPLY } else { 0 };
                // The fields: opcode, padding, service id (two words), client id, flags and data length.
                for field in [*opcode as u32, 0, 0, 0, 0, flags, length_of(data)?] {
                    bytes.extend(field.to_ne_bytes());
                }
                bytes.extend(*data);
            }
            Self::Call { call, database, key } => {
                const IMMEDIATE_MIGRATION: u32 = 1;
                let flags = if *call == Call::Migrate { IMMEDIATE_MIGRATION } else { 0 };
                let hop_count = 0;
                let key_length = length_of(key)?;
                let data_length = 0;
                for field in [flags, database.0, *call as u32, hop_count, key_length, data_length] {
                    bytes.extend(field.to_ne_bytes());
                }
                bytes.extend(*key);
            }
        }
        let length = length_of(&bytes[start..])?;
        bytes[start..start + 4].copy_from_slice(&length.to_ne_bytes());
        Ok(())
    }

    /// Whether a packet with this operation can be the reply to this request.
    fn expects(&self, operation: u32) -> bool {
        match self {
            Self::Control { .. } => operation == REPLY_CONTROL,
            Self::Call { .. } => operation == REPLY_CALL || operation == REPLY_ERROR,
        }
    }
}

/// Returns the length of `bytes` as a `u32`, for use in a packet's length field. The length may exceed
/// [`PACKET_MAX`], because a request that carries a transaction can be longer than any reply.
pub(super) fn length_of(bytes: &[u8]) -> Result<u32, PacketError> {
    u32::try_from(bytes.len()).map_err(|_| PacketError::Length { length: bytes.len() as u64 })
}

/// A packet from ctdbd. Only the header, which all packets have in common, has been decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Packet<'a> {
    operation: u32,
    /// The id of the request that this packet answers.
    pub(super) request: u32,
    body: &'a [u8],
}

/// A reply of ctdbd.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Reply {
    /// An error number, a truth value or the result, depending on the request.
    pub(super) status: i32,
    /// The requested data.
    pub(super) data: Vec<u8>,
    /// ctdbd's error message, perhaps empty.
    pub(super) message: String,
    /// Whether this is the reply to a call that has failed.
    pub(super) is_failed_call: bool,
}

impl<'a> Packet<'a> {
    /// The first packet in `bytes`, and its length. `None` while the packet is incomplete.
    pub(super) fn parse(bytes: &'a [u8]) -> Result<Option<(Self, usize)>, PacketError> {
        // Validate the length field first. Otherwise a malformed length would make the caller wait for more
        // bytes.
        let mut fields = Fields { rest: bytes, packet: "packet" };
        let Ok(length) = fields.u32("length") else { return Ok(None) };
        let length = length as usize;
        if !(HEADER_LEN..=PACKET_MAX).contains(&length) {
            return Err(PacketError::Length { length: length as u64 });
        }
        let Some(packet) = bytes.get(..length) else { return Ok(None) };

        let (Header { operation, request, .. }, body) = Header::parse(&packet[4..])?;
        Ok(Some((Self { operation, request, body }, length)))
    }

    /// Decodes the packet as the reply to `request`.
    pub(super) fn reply_to(&self, request: &Request<'_>) -> Result<Reply, PacketError> {
        if !request.expects(self.operation) {
            return Err(PacketError::Value { field: "operation", value: self.operation });
        }
        let is_control = self.operation == REPLY_CONTROL;
        let is_error = self.operation == REPLY_ERROR;
        let packet = if is_control { "REPLY_CONTROL" } else { "REPLY_CALL" };
        let mut fields = Fields { rest: self.body, packet };
        let status = i32::from_ne_bytes(fields.take("status")?);
        let data_length = fields.u32("data length")?;
        let message_length = if is_control { fields.u32("error length")? } else { 0 };
        // ctdbd pads its packets, so any bytes that follow the data and the error message are ignored.
        let data = fields.bytes("data", data_length)?;
        let message = if is_error { data } else { fields.bytes("error", message_length)? };
        let message = String::from_utf8_lossy(message).trim_end_matches('\0').to_owned();
        let is_failed_call = is_error || !is_control && status != 0;
        Ok(Reply { status, data: data.to_vec(), message, is_failed_call })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const CONTROL: Request<'_> = Request::Control { opcode: Opcode::GetPnn, node: None, data: b"data" };
    const CALL: Request<'_> = Request::Call { call: Call::Migrate, database: DatabaseId(7), key: b"a key" };

    fn encoded(requests: &[Request<'_>]) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (number, request) in (1..).zip(requests) {
            request.encode(number, &mut bytes).expect("they are short");
        }
        bytes
    }

    #[test]
    fn encoded_requests_are_parsed_as_whole_packets() {
        let order = Request::Control { opcode: Opcode::ScheduleForDeletion, node: None, data: b"" };
        let bytes = encoded(&[CONTROL, CALL, order]);
        let mut rest = &bytes[..];
        let mut bodies = Vec::new();
        while let Some((packet, length)) = Packet::parse(rest).unwrap() {
            bodies.push((packet.request, packet.operation, packet.body.len()));
            rest = &rest[length..];
        }
        assert_eq!(rest, b"");
        assert_eq!(bodies, [(1, REQ_CONTROL, 28 + 4), (2, REQ_CALL, 24 + 5), (3, REQ_CONTROL, 28)]);
    }

    #[test]
    fn request_may_be_longer_than_any_reply() {
        let data = vec![0; PACKET_MAX];
        let request = Request::Control { opcode: Opcode::GetPnn, node: None, data: &data };
        request.encode(1, &mut Vec::new()).unwrap();
    }

    proptest! {
        #[test]
        fn incomplete_packet_is_awaited(cut in 0..64_usize) {
            let bytes = encoded(&[CONTROL]);
            let cut = cut.min(bytes.len() - 1);
            prop_assert_eq!(Packet::parse(&bytes[..cut]), Ok(None));
        }

        #[test]
        fn any_packet_is_a_reply_or_an_error(
            body in proptest::collection::vec(any::<u8>(), 0..64),
            operation in prop_oneof![Just(REPLY_CALL), Just(REPLY_ERROR), Just(REPLY_CONTROL), any::<u32>()],
        ) {
            let packet = Packet { operation, request: 1, body: &body };
            for request in [CONTROL, CALL] {
                if let Ok(reply) = packet.reply_to(&request) {
                    prop_assert!(reply.data.len() + reply.message.len() <= 3 * body.len());
                }
            }
        }

        #[test]
        fn any_damaged_packet_is_a_packet_or_an_error(place in 0..32_usize, byte in any::<u8>()) {
            let mut bytes = encoded(&[CALL]);
            bytes[place] = byte;
            if let Ok(Some((_, length))) = Packet::parse(&bytes) {
                prop_assert!(length <= bytes.len());
            }
        }
    }
}
