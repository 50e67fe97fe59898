//! Extracts the responses to tree connects from the data that a server sends. The parser only observes the
//! data, without delaying or changing it. It ignores encrypted messages.

use tokio_util::{
    bytes::BytesMut,
    codec::{Decoder, LengthDelimitedCodec},
};

use harness::smb_client::{NtStatus, transport_codec};

/// The first bytes of an unencrypted message.
const PROTOCOL_ID: [u8; 4] = *b"\xFESMB";

/// Offsets of the status and the command in the header.
const STATUS_AT: usize = 8;
const COMMAND_AT: usize = 12;

/// TREE_CONNECT (MS-SMB2 2.2.1.2).
const TREE_CONNECT: u16 = 3;

/// The parser for one connection.
#[derive(Debug)]
pub(super) struct Responses {
    codec: LengthDelimitedCodec,
    /// The start of a message that is not complete yet.
    unread: BytesMut,
}

impl Responses {
    pub(super) fn new() -> Self {
        Self { codec: transport_codec(), unread: BytesMut::new() }
    }

    /// Parses the next bytes of the stream. Returns the status of each TREE_CONNECT response that is now
    /// complete.
    pub(super) fn read(&mut self, bytes: &[u8]) -> Vec<NtStatus> {
        self.unread.extend_from_slice(bytes);
        let mut answers = Vec::new();
        while let Ok(Some(message)) = self.codec.decode(&mut self.unread) {
            answers.extend(tree_connect_answer(&message));
        }
        answers
    }
}

/// Returns the status from an SMB2 header if the message is a tree connect response, and `None` otherwise.
fn tree_connect_answer(header: &[u8]) -> Option<NtStatus> {
    let command = u16::from_le_bytes(*header.get(COMMAND_AT..)?.first_chunk()?);
    let status = u32::from_le_bytes(*header.get(STATUS_AT..)?.first_chunk()?);
    (header.starts_with(&PROTOCOL_ID) && command == TREE_CONNECT).then_some(NtStatus(status))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Length of a message's header (MS-SMB2 2.2.1).
    const HEADER_LEN: usize = 64;

    fn message(command: u16, status: NtStatus, body_len: usize) -> Vec<u8> {
        let mut header = [0; HEADER_LEN];
        header[..PROTOCOL_ID.len()].copy_from_slice(&PROTOCOL_ID);
        header[STATUS_AT..][..4].copy_from_slice(&status.0.to_le_bytes());
        header[COMMAND_AT..][..2].copy_from_slice(&command.to_le_bytes());
        let len = u32::try_from(HEADER_LEN + body_len).unwrap();
        [&len.to_be_bytes()[..], &header, &vec![0xFE; body_len]].concat()
    }

    #[test]
    fn answers_to_tree_connects_are_found_however_the_bytes_arrive() {
        let stream = [
            message(1, NtStatus::MORE_PROCESSING_REQUIRED, 300),
            message(TREE_CONNECT, NtStatus::SHARE_UNAVAILABLE, 9),
            // A keep-alive message of the transport.
            vec![0; 4],
            vec![0, 0, 0, 2, 0xFE, b'S'],
            message(TREE_CONNECT, NtStatus::SUCCESS, 0),
            message(5, NtStatus::OBJECT_NAME_NOT_FOUND, 100_000),
            message(TREE_CONNECT, NtStatus::ACCESS_DENIED, 16),
        ]
        .concat();
        for chunk_len in [1, 3, 67, 68, 69, 1000, stream.len()] {
            let mut responses = Responses::new();
            let answers: Vec<_> = stream.chunks(chunk_len).flat_map(|chunk| responses.read(chunk)).collect();
            let expected = [NtStatus::SHARE_UNAVAILABLE, NtStatus::SUCCESS, NtStatus::ACCESS_DENIED];
            assert_eq!(answers, expected, "in chunks of {chunk_len}");
        }
    }
}
