//! Fuzzes the frames between the shim and the sidecar.
//!
//! An input consists of four bytes, which say where the stream is split, and the stream.

use std::fmt::Debug;

use frame::frame::PROTOCOL;
use frame::{Database, FrameBuffer, FrameError, Record, RecordKey, Reply, Request, TdbError};

use crate::Seed;

/// How many lengths of pieces an input has. They are used in turn.
const CUTS_LEN: usize = 4;

/// Reads the stream in pieces, and decodes its frames as both sides do.
pub fn check(input: &[u8]) {
    let Some((cuts, stream)) = input.split_first_chunk::<CUTS_LEN>() else { return };
    check_frame(stream);

    let whole = cut_into_frames([stream].into_iter());
    assert_eq!(cut_into_frames(in_pieces(cuts, stream)), whole, "the pieces make a difference");
    for frame in &whole.0 {
        check_frame(frame);
    }
}

/// A stream that is split at the given lengths.
fn in_pieces<'a>(cuts: &'a [u8; CUTS_LEN], mut stream: &'a [u8]) -> impl Iterator<Item = &'a [u8]> {
    cuts.iter().cycle().map_while(move |cut| {
        let (piece, rest) = stream.split_at(stream.len().min(1 + usize::from(*cut)));
        stream = rest;
        (!piece.is_empty()).then_some(piece)
    })
}

/// The frames of a stream, and the error that ends it.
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

/// One frame of every kind, alone and all in one stream.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let record = |value| Record { database: Database::Leases, key: vec![7; 32], value };
    let wanted = |database| RecordKey { database, key: vec![5; 24] };
    let (file, file_state) = ([5; 24], frame::FileState::default());
    let hello = Request::Hello {
        protocol: PROTOCOL,
        instance: [0xA1; 16],
        main_pid: 17,
        pid: 4711,
        samba_version: b"4.17.12".to_vec(),
        client: vec![192, 0, 2, 7],
        smb_conf: Vec::new(),
        unbound_hooks: Vec::new(),
        differences: Vec::new(),
    };
    let requests = [
        ("hello", hello),
        ("store", Request::Store { database: Database::Locking, key: vec![5; 24], value: vec![3; 64] }),
        (
            "store_open",
            Request::StoreOpen {
                open: 9,
                intent: frame::Intent::New,
                value: vec![3; 64],
                tree_id: 7,
                deletes_file: true,
                file_state,
            },
        ),
        (
            "changing",
            Request::Changing { file, opens: vec![9], until_ns: 5, changes_data: true, is_dirty: true },
        ),
        ("synced", Request::Synced { file, opens: vec![9], until_ns: 5, synced: file_state.synced }),
        (
            "tree_connect",
            Request::TreeConnect { tree_id: 9, share: b"data".to_vec(), is_home: true, is_smb1: false },
        ),
        (
            "enter_share",
            Request::EnterShare {
                tree_id: 9,
                directory: b"/srv/data".to_vec(),
                device: 0xFD01,
                follows_wide_links: false,
            },
        ),
        ("leave_share", Request::LeaveShare { tree_id: 9 }),
        ("delete", Request::Delete { database: Database::TconGlobal, key: vec![1, 2, 3, 4] }),
        ("records", Request::Records { records: vec![record(None), record(Some(vec![1, 2]))] }),
        ("abandon", Request::Abandon { tdb_error: TdbError::Oom }),
        ("look", Request::Look { database: Database::OpenGlobal, key: vec![0, 0, 0, 9] }),
    ];
    let replies = [
        ("welcome", Reply::Welcome),
        ("proceed", Reply::Proceed),
        ("refuse", Reply::Refuse { tdb_error: TdbError::Lock }),
        ("need", Reply::Need { keys: vec![wanted(Database::Locking), wanted(Database::Brlock)] }),
        ("fence", Reply::Fence),
        ("claimed", Reply::Claimed { known: Some(file_state) }),
    ];

    let mut frames = Vec::new();
    for (request_id, (name, request)) in (1..).zip(requests) {
        let mut frame = Vec::new();
        request.encode(request_id, &mut frame).expect("it is small");
        frames.push((name, frame));
    }
    for (request_id, (name, reply)) in (1..).zip(replies) {
        let mut frame = Vec::new();
        reply.encode(request_id, &mut frame).expect("it is small");
        frames.push((name, frame));
    }
    let stream = frames.iter().flat_map(|(_, frame)| frame).copied().collect();
    frames.push(("stream", stream));

    let cuts = [0, 2, 11, 40];
    frames.into_iter().map(|(name, frame)| (name.to_owned(), [&cuts[..], &frame].concat())).collect()
}
