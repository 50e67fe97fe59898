//! Fuzzes the frames between the shim and the sidecar.
//!
//! The first four bytes of an input say where to split the stream. The remaining bytes are the stream itself.

use std::fmt::Debug;

use shim_protocol::{FrameBuffer, FrameError, Reply, Request, fixtures};

use crate::Seed;

/// The number of bytes at the start of a fuzz input that determine how the stream is split. Each byte sets
/// the length of one piece, and the bytes are used in rotation.
const CUTS_LEN: usize = 4;

/// Reads the stream in pieces, and decodes each frame both as a request and as a reply.
pub fn check(input: &[u8]) {
    let Some((cuts, stream)) = input.split_first_chunk::<CUTS_LEN>() else { return };
    check_frame(stream);

    let whole = cut_into_frames([stream].into_iter());
    assert_eq!(cut_into_frames(in_pieces(cuts, stream)), whole, "the pieces make a difference");
    for frame in &whole.0 {
        check_frame(frame);
    }
}

/// Splits `stream` into pieces, cycling through `cuts`. A value of `n` gives a piece of `n + 1` bytes.
fn in_pieces<'a>(cuts: &'a [u8; CUTS_LEN], mut stream: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
    cuts.iter().cycle().map_while(move |cut| {
        let (piece, rest) = stream.split_at(stream.len().min(1 + usize::from(*cut)));
        stream = rest;
        (!piece.is_empty()).then_some(piece)
    })
}

/// Reassembles frames from the pieces of a stream. Stops at the first error, and returns it with the frames.
fn cut_into_frames<'a>(pieces: impl Iterator<Item = &'a [u8]>) -> (Vec<Vec<u8>>, Option<FrameError>) {
    let mut buffer = FrameBuffer::new();
    let mut frames = Vec::new();
    for piece in pieces {
        buffer.push(piece).expect("there is memory");
        loop {
            match buffer.take_frame() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(error) => return (frames, Some(error)),
            }
        }
    }
    (frames, None)
}

fn check_frame(frame: &[u8]) {
    check_message(frame, Request::decode, Request::encode);
    check_message(frame, Reply::decode, Reply::encode);
}

/// Each message has only one encoding, so a decoded message must be encoded to the same bytes.
fn check_message<M: Debug>(
    frame: &[u8],
    decode: impl Fn(&[u8]) -> Result<(u32, M), FrameError>,
    encode: impl Fn(&M, u32, &mut Vec<u8>) -> Result<(), FrameError>,
) {
    match decode(frame) {
        Ok((request_id, message)) => {
            let mut again = Vec::new();
            encode(&message, request_id, &mut again).expect("it came out of a frame");
            assert_eq!(again, frame, "{message:?}");
        }
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}

/// Returns one seed for each sample message, and one seed with all of these messages in a single stream.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let mut frames = Vec::new();
    for (request_id, request) in (1..).zip(fixtures::requests()) {
        let mut frame = Vec::new();
        request.encode(request_id, &mut frame).expect("it is small");
        frames.push((format!("request-{request_id}"), frame));
    }
    for (request_id, reply) in (1..).zip(fixtures::replies()) {
        let mut frame = Vec::new();
        reply.encode(request_id, &mut frame).expect("it is small");
        frames.push((format!("reply-{request_id}"), frame));
    }
    let stream = frames.iter().flat_map(|(_, frame)| frame).copied().collect();
    frames.push(("stream".to_owned(), stream));

    let cuts = [0, 2, 11, 40];
    frames.into_iter().map(|(name, frame)| (name, [&cuts[..], &frame].concat())).collect()
}
