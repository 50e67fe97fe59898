//! Tests the CTDB client against a fake ctdbd. Whatever nonsense the server sends, the client must return an
//! error in time.

use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use runner::wait;
use samba::CtdbError;
use samba::ctdb::{Connection, DatabaseId};

/// The client's timeout in the tests that wait for it to expire.
const TIMEOUT: Duration = Duration::from_millis(300);

/// The time after which the client must have returned, even on a busy machine.
const IN_TIME: Duration = Duration::from_secs(20);

const MAGIC: u32 = 0x4354_4442;
const REPLY_CALL: u32 = 1;
const REQ_MESSAGE: u32 = 5;
const REPLY_CONTROL: u32 = 8;

fn words(words: &[u32]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_ne_bytes()).collect()
}

/// Builds a CTDB packet from `body` and a valid header.
fn packet(operation: u32, request: u32, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(32 + body.len()).expect("a small packet");
    [&words(&[length, MAGIC, 1, 0, operation, 0, 0, request])[..], body].concat()
}

/// Builds ctdbd's reply to the control request with the id `request`.
fn reply(request: u32, status: u32, data: &[u8]) -> Vec<u8> {
    let length = u32::try_from(data.len()).expect("a small packet");
    packet(REPLY_CONTROL, request, &[&words(&[status, length, 0])[..], data].concat())
}

/// Runs `server` as a fake ctdbd for one connection, and calls the client code `question` with the path of
/// its socket. Asserts that the client finishes in time, and returns the client's result.
fn ask<R>(
    server: impl FnOnce(UnixStream) + Send + 'static,
    question: impl FnOnce(&Path) -> Result<R, CtdbError>,
) -> Result<R, CtdbError> {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let socket = directory.path().join("socket");
    let listener = UnixListener::bind(&socket).expect("it is new");
    let server = thread::spawn(move || server(listener.accept().expect("the client connects").0));
    let asked = Instant::now();
    let answer = question(&socket);
    assert!(asked.elapsed() < IN_TIME, "it took {:?}", asked.elapsed());
    server.join().expect("the server does not panic");
    answer
}

/// Sends `bytes` as the reply to the client's first request, which asks for the node number. Returns the
/// client's result.
fn first_response(bytes: Vec<u8>) -> Result<u32, CtdbError> {
    let server = move |mut stream: UnixStream| {
        stream.write_all(&bytes).expect("the client reads");
        wait_for_the_end(&mut stream);
    };
    ask(server, |socket| Ok(Connection::open(socket, wait::LIMIT)?.pnn().0))
}

/// Reads until the client disconnects.
fn wait_for_the_end(stream: &mut UnixStream) {
    let mut bytes = [0; 1024];
    while stream.read(&mut bytes).is_ok_and(|length| length > 0) {}
}

#[test]
fn correct_reply_is_accepted() {
    assert_eq!(first_response(reply(1, 7, b"")).unwrap(), 7);
    // Trailing bytes are accepted, because ctdbd rounds up the length of a packet.
    assert_eq!(first_response(packet(REPLY_CONTROL, 1, &words(&[7, 0, 0, 0]))).unwrap(), 7);
    // The client skips both an unsolicited message and a reply that belongs to another request.
    let bytes = [packet(REQ_MESSAGE, 0, b"hello"), reply(9, 8, b""), reply(1, 7, b"")].concat();
    assert_eq!(first_response(bytes).unwrap(), 7);
}

#[test]
fn a_malformed_reply_of_ctdbd_is_an_error() {
    let good = reply(1, 7, b"data");
    let with = |place: usize, word: u32| {
        let mut bytes = good.clone();
        bytes[4 * place..][..4].copy_from_slice(&word.to_ne_bytes());
        bytes
    };
    let nonsense = [
        ("length 0", with(0, 0)),
        ("length less than a header", with(0, 31)),
        ("a length beyond all memory", with(0, u32::MAX)),
        ("another protocol", with(1, u32::from_ne_bytes(*b"HTTP"))),
        ("another version", with(2, 2)),
        ("the answer to a call", with(4, REPLY_CALL)),
        ("no body", packet(REPLY_CONTROL, 1, &[])),
        ("half a body", packet(REPLY_CONTROL, 1, &words(&[0, 0]))),
        ("data that are not there", packet(REPLY_CONTROL, 1, &words(&[0, 5, 0, 0]))),
        ("a message that is not there", packet(REPLY_CONTROL, 1, &words(&[0, 4, u32::MAX, 0]))),
    ];
    for (what, bytes) in nonsense {
        let answer = first_response(bytes);
        assert!(matches!(answer, Err(CtdbError::Packet(_))), "{what}: {answer:?}");
    }
}

#[test]
fn lists_that_end_too_early_are_errors() {
    let server = |data: Vec<u8>| {
        move |mut stream: UnixStream| {
            let bytes = [reply(1, 0, b""), reply(2, 0, &data)].concat();
            stream.write_all(&bytes).expect("the client reads");
            wait_for_the_end(&mut stream);
        }
    };
    for data in [words(&[]), words(&[1]), words(&[u32::MAX, 0, 0]), words(&[2, 0, 0, 0])] {
        let nodes = ask(server(data.clone()), |socket| Connection::open(socket, wait::LIMIT)?.node_map());
        assert!(matches!(nodes, Err(CtdbError::Packet(_))), "{nodes:?}");
        let find = |socket: &Path| Connection::open(socket, wait::LIMIT)?.find_databases(&["locking.tdb"]);
        let databases = ask(server(data), find);
        assert!(matches!(databases, Err(CtdbError::Packet(_))), "{databases:?}");
    }
}

#[test]
fn silence_ends_at_the_time_limit() {
    let silent = |mut stream: UnixStream| wait_for_the_end(&mut stream);
    let answer = ask(silent, |socket| Connection::open(socket, TIMEOUT).map(drop));
    assert!(matches!(answer, Err(CtdbError::Timeout { .. })), "{answer:?}");
}

#[test]
fn irrelevant_or_slow_replies_do_not_extend_the_time_limit() {
    let chatty =
        |mut stream: UnixStream| while stream.write_all(&packet(REQ_MESSAGE, 0, b"hello")).is_ok() {};
    let answer = ask(chatty, |socket| Connection::open(socket, TIMEOUT).map(drop));
    assert!(matches!(answer, Err(CtdbError::Timeout { .. })), "{answer:?}");

    let slow = |mut stream: UnixStream| {
        for byte in reply(1, 7, &[0; 1000]) {
            if stream.write_all(&[byte]).is_err() {
                return;
            }
            wait::blocking_let_pass("the pace of a slow server", Duration::from_millis(10));
        }
    };
    let answer = ask(slow, |socket| Connection::open(socket, TIMEOUT).map(drop));
    assert!(matches!(answer, Err(CtdbError::Timeout { .. })), "{answer:?}");
}

#[test]
fn a_lost_migration_is_requested_again() {
    const REQUEST_AT: usize = 28;
    let forgets_the_first = |mut stream: UnixStream| {
        let mut calls = 0;
        let mut bytes = [0; 1024];
        // Each read returns one request, because the client sends the next request only after a reply or a
        // timeout.
        while let Ok(length) = stream.read(&mut bytes)
            && length > 0
        {
            let request = bytes[REQUEST_AT..].first_chunk().map(|word| u32::from_ne_bytes(*word));
            let request = request.expect("a header is longer");
            let is_first_question = request == 1;
            calls += u32::from(!is_first_question);
            let answer = match calls {
                0 => reply(request, 7, b""),
                1 => continue,
                _ => packet(REPLY_CALL, request, &words(&[0, 0])),
            };
            stream.write_all(&answer).expect("the client reads");
        }
        assert_eq!(calls, 2);
    };
    ask(forgets_the_first, |socket| {
        let records = [(DatabaseId(1), &b"key"[..])];
        Connection::open(socket, wait::LIMIT)?.migrate(records, Instant::now() + IN_TIME)
    })
    .expect("the second request succeeds");
}

#[test]
fn end_of_ctdbd_is_an_error_now_and_later() {
    let answer = ask(drop, |socket| Connection::open(socket, wait::LIMIT).map(drop));
    assert!(matches!(answer, Err(CtdbError::Closed { .. } | CtdbError::Io { .. })), "{answer:?}");

    let one_answer = |mut stream: UnixStream| stream.write_all(&reply(1, 7, b"")).expect("the client reads");
    let answer = ask(one_answer, |socket| {
        let mut connection = Connection::open(socket, wait::LIMIT)?;
        assert!(connection.node_map().is_err());
        connection.node_map()
    });
    assert!(matches!(answer, Err(CtdbError::Closed { .. } | CtdbError::Io { .. })), "{answer:?}");
}

#[test]
fn a_socket_without_a_server_is_an_error() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let socket = directory.path().join("socket");
    let answer = Connection::open(&socket, TIMEOUT);
    assert!(matches!(answer, Err(CtdbError::Connect { .. })), "{answer:?}");
    drop(UnixListener::bind(&socket).expect("it is new"));
    let answer = Connection::open(&socket, TIMEOUT);
    assert!(matches!(answer, Err(CtdbError::Connect { .. })), "{answer:?}");

    // Simulate a stopped ctdbd, which listens but never accepts a connection. Every client must give up in
    // time.
    let hung = directory.path().join("hung");
    let _listener = UnixListener::bind(&hung).expect("it is new");
    let asked = Instant::now();
    let clients: Vec<_> = (0..8).map(|_| Connection::open(&hung, TIMEOUT)).collect();
    assert!(clients.iter().all(Result::is_err), "there is no reply");
    assert!(asked.elapsed() < IN_TIME);
}
