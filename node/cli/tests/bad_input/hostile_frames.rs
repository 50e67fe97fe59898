//! Invalid bytes on `shim.sock`: the sidecar closes that connection, and continues to serve the others.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use shim_protocol::frame::{MAX_FRAME, PROTOCOL};
use shim_protocol::{Database, Intent, Record, Reply, Request, TdbError};

use crate::sidecar::{Sidecar, Site, assert_says};
use crate::smbd::{Smbd, encoded, hello, hello_of, store_open};

/// The environment variable that passes the run directory to the child process of
/// [`other_users_are_refused`].
const STRANGER_RUN_DIR: &str = "HOLDFAST_TEST_STRANGER_RUN_DIR";

/// The environment variable that tells the child process which result to expect.
const STRANGER_EXPECTS: &str = "HOLDFAST_TEST_STRANGER_EXPECTS";

/// A well-behaved `smbd` process must be served within this time, even if many other connections send
/// nothing.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(20);

/// Asserts that a connection is closed without an answer.
#[track_caller]
fn assert_closed(smbd: &mut Smbd, after: &str) {
    assert_eq!(smbd.reply().expect("an end of the connection"), None, "after {after}");
}

/// Asserts that the sidecar still serves a correct process.
#[track_caller]
fn assert_serves(sidecar: &mut Sidecar, site: &Site) {
    sidecar.assert_lives();
    let mut smbd = Smbd::welcome(&site.run_dir);
    assert_eq!(smbd.tree_connect("data").expect("an answer"), Some(Reply::Proceed));
}

#[test(Libtdb)]
fn an_invalid_frame_only_ends_its_connection() {
    let site = Site::with_scripted_samba();
    let mut sidecar = site.start();
    let mut flags = encoded(&hello(PROTOCOL), 1);
    flags[5] = 1;
    let store = Request::Store { database: Database::Locking, key: vec![0; 24], value: vec![0; 132] };
    let mut truncated_field = encoded(&store, 1);
    truncated_field[13..17].copy_from_slice(&u32::MAX.to_le_bytes());
    let length = |length: u32| length.to_le_bytes().to_vec();
    let hostile: [(&str, Vec<u8>); 7] = [
        ("text", b"GET / HTTP/1.1\r\nHost: holdfast\r\n\r\n".to_vec()),
        ("a length of zero", length(0)),
        ("a length beyond every frame", length(u32::try_from(MAX_FRAME + 1).expect("it fits"))),
        ("the largest length", length(u32::MAX)),
        ("unknown flags", flags),
        ("a field longer than its frame", truncated_field),
        ("a message before the hello", encoded(&store, 1)),
    ];
    for (what, bytes) in hostile {
        let mut smbd = Smbd::connect(&site.run_dir).expect("it listens");
        smbd.send(&bytes).expect("it is read");
        assert_closed(&mut smbd, what);
    }
    // These connections are closed in the middle of a frame.
    let frame = encoded(&hello(PROTOCOL), 1);
    for end in [1, 4, frame.len() - 1] {
        Smbd::connect(&site.run_dir).expect("it listens").send(&frame[..end]).expect("it is read");
    }
    assert_serves(&mut sidecar, &site);
    let pid = std::process::id();
    for text in [
        &format!("cannot decode a frame from process {pid}"),
        "frame length 0 is outside",
        "sent Store where a hello was",
    ] {
        sidecar.wait_for_log(text);
    }
}

#[test(Libtdb)]
fn another_version_of_the_protocol_is_refused_with_a_remedy() {
    let site = Site::with_scripted_samba();
    let mut sidecar = site.start();
    // The shim of release 0.3.0 has version 11.
    for version in [11, PROTOCOL + 1] {
        let mut smbd = Smbd::connect(&site.run_dir).expect("it listens");
        let reply = smbd.ask(&hello(version)).expect("an answer");
        assert_eq!(reply, Some(Reply::Refuse { tdb_error: TdbError::Io }));
        let theirs = format!("uses version {version} of the protocol");
        sidecar.wait_for_log(&theirs);
        for told in [sidecar.log(), site.status()["warnings"].to_string()] {
            assert_says(&told, &[&theirs, "restart holdfast, and then smbd"]);
        }
    }
    assert_serves(&mut sidecar, &site);
    let warnings = site.status()["warnings"].to_string();
    assert!(!warnings.contains("smbd"), "it is solved: {warnings}");
}

#[test(Libtdb)]
fn a_process_with_a_false_hello_is_refused_with_a_remedy() {
    let site = Site::with_scripted_samba();
    let mut sidecar = site.start();
    let this = std::process::id();
    let other = sidecar.pid().as_raw().unsigned_abs();
    let hello = |main_pid, pid, samba_version| hello_of(PROTOCOL, main_pid, pid, samba_version);
    for (hello, remedy) in [
        (hello(this, this + 1, ""), "different PID namespace"),
        (hello(other, this, ""), "does not descend from it"),
    ] {
        let mut smbd = Smbd::connect(&site.run_dir).expect("it listens");
        assert_eq!(smbd.ask(&hello).expect("an answer"), Some(Reply::Refuse { tdb_error: TdbError::Io }));
        assert_says(&site.status()["warnings"].to_string(), &[remedy]);
    }
    // Repeat the invalid input while the sidecar serves an smbd, which must not be affected.
    assert_serves(&mut sidecar, &site);
    let mut smbd = Smbd::connect(&site.run_dir).expect("it listens");
    let refusal = Some(Reply::Refuse { tdb_error: TdbError::Io });
    assert_eq!(smbd.ask(&hello(this, this + 1, "")).expect("an answer"), refusal);
    let same = Smbd::connect(&site.run_dir).expect("it listens").ask(&hello(this, this, "4.17.0"));
    assert_eq!(same.expect("an answer"), Some(Reply::Welcome));
    sidecar.wait_for_log("smbd is registered");
    assert_eq!(sidecar.log().matches("smbd is registered").count(), 1, "{}", sidecar.log());
}

#[test(Libtdb)]
fn messages_in_the_wrong_order_only_end_their_connection() {
    let site = Site::with_scripted_samba();
    let mut sidecar = site.start();
    let record = Record { database: Database::Locking, key: vec![0; 24], value: None };
    let records = Request::Records { records: vec![record] };
    for unasked in [hello(PROTOCOL), records.clone()] {
        let mut smbd = Smbd::welcome(&site.run_dir);
        // The protocol allows one `Records` message before a request, so the sidecar accepts this message. It
        // is the next message, `unasked`, that is out of order.
        smbd.send(&encoded(&records, 0)).expect("the connection is open");
        assert_eq!(smbd.ask(&unasked).expect("an end of the connection"), None, "{unasked:?}");
    }
    sidecar.wait_for_log("sent Records where a request was expected");
    assert_serves(&mut sidecar, &site);
}

#[test(Libtdb)]
fn changes_that_cannot_be_refused_are_always_allowed() {
    let site = Site::with_scripted_samba();
    let mut sidecar = site.start();
    let mut smbd = Smbd::welcome(&site.run_dir);
    for message in [vec![], vec![0xff; 33], vec![0; 4096]] {
        let asked = Request::Break { receiver: [0xff; 24], message };
        assert_eq!(smbd.ask(&asked).expect("an answer"), Some(Reply::Proceed), "{asked:?}");
    }
    let unknown = Request::Handle { open: u32::MAX, state: shim_protocol::HandleState::default() };
    assert_eq!(smbd.ask(&unknown).expect("an answer"), Some(Reply::Proceed));
    sidecar.wait_for_log("cannot decode an oplock break message");
    assert_serves(&mut sidecar, &site);
}

#[test(Libtdb)]
fn an_open_whose_record_cannot_be_decoded_is_not_durable() {
    let site = Site::with_scripted_samba();
    let mut sidecar = site.start();
    let mut smbd = Smbd::welcome(&site.run_dir);
    for value in [vec![], vec![0xff; 3], vec![0xff; 4096], vec![0; 400]] {
        let reply = smbd.ask(&store_open(Intent::New, 1, value.clone())).expect("an answer");
        assert_eq!(reply, Some(Reply::NotDurable), "{} bytes", value.len());
    }
    // The sidecar must allow these garbage records to be stored and deleted, because their keys belong to no
    // protected open.
    for database in [Database::Locking, Database::Brlock, Database::Leases] {
        for key in [vec![], vec![0xff; 24], vec![0xff; 32], vec![0; 1000]] {
            let store = Request::Store { database, key: key.clone(), value: vec![0xff; 7] };
            assert_eq!(smbd.ask(&store).expect("an answer"), Some(Reply::Proceed));
            let delete = Request::Delete { database, key };
            assert_eq!(smbd.ask(&delete).expect("an answer"), Some(Reply::Proceed));
        }
    }
    assert_serves(&mut sidecar, &site);
}

/// A client must not be able to reclaim a handle that the cluster has purged. `smbd` can still attempt such a
/// reclaim, because the sidecar may have written the handle's records into Samba's databases just before the
/// purge.
#[test(Libtdb)]
fn a_claim_of_a_purged_open_is_refused() {
    let site = Site::with_scripted_samba();
    let mut sidecar = site.start();
    let mut smbd = Smbd::welcome(&site.run_dir);
    assert_eq!(smbd.tree_connect("data").expect("an answer"), Some(Reply::Proceed));

    let claimed =
        open_global(include_str!("../../../../samba/records/testdata/v4_17/rwh_v2_locks_reclaimed.txt"));
    let claim = store_open(Intent::Claim, 1, claimed);
    assert!(matches!(smbd.ask(&claim), Ok(Some(Reply::Need { .. }))));
    assert_eq!(
        smbd.give(Vec::new()).expect("an answer"),
        Some(Reply::Refuse { tdb_error: TdbError::NoExist })
    );
    assert_serves(&mut sidecar, &site);
}

/// The sidecar cannot protect a durable handle if the VFS module has not seen it being opened. The sidecar
/// must report such a handle as unprotected.
#[test(Libtdb)]
fn a_durable_open_without_a_tree_connect_is_counted_as_not_protected() {
    let site = Site::with_scripted_samba();
    let mut sidecar = site.start();
    let mut smbd = Smbd::welcome(&site.run_dir);
    assert_eq!(smbd.tree_connect("data").expect("an answer"), Some(Reply::Proceed));

    let open = open_global(include_str!("../../../../samba/records/testdata/v4_17/rwh_v2_locks.txt"));
    let store = store_open(Intent::Claim, 0, open);
    assert_eq!(smbd.ask(&store).expect("an answer"), Some(Reply::NotDurable));
    sidecar.wait_for_log("without the VFS module");
    assert_serves(&mut sidecar, &site);
}

/// Extracts the value of the `smbXsrv_open_global.tdb` record from test data that was captured from a real
/// `smbd`.
fn open_global(situation: &str) -> Vec<u8> {
    let line = situation.lines().find_map(|line| line.strip_prefix("smbXsrv_open_global.tdb "));
    let (_, value) = line.and_then(|line| line.split_once(' ')).expect("a key and a value");
    let digits = value.as_bytes().chunks(2).map(|pair| str::from_utf8(pair).expect("hexadecimal"));
    digits.map(|pair| u8::from_str_radix(pair, 16).expect("hexadecimal")).collect()
}

/// The permissions of the socket's directory keep other users out. Even if those permissions are loosened,
/// the sidecar itself rejects other users.
#[test(Libtdb, Root)]
fn other_users_are_refused() {
    match std::env::var(STRANGER_EXPECTS).as_deref() {
        Ok("no connection") => return another_user_cannot_connect(),
        Ok(_) => return another_user_who_can_connect_is_not_answered(),
        Err(_) => {}
    }
    let site = Site::with_scripted_samba();
    let mut sidecar = site.start();
    assert_serves(&mut sidecar, &site);
    let private = site.run_dir.join(shim_protocol::PRIVATE_DIR);
    as_nobody(&site, "no connection");

    // Normally the directory's permissions protect all files in it. Loosen them, so that the other user can
    // reach the socket.
    fs::set_permissions(&private, Permissions::from_mode(0o755)).expect("it is ours");
    fs::set_permissions(site.run_dir.join(shim_protocol::SOCKET_FILE), Permissions::from_mode(0o777))
        .expect("ours");
    as_nobody(&site, "no answer");
    sidecar.wait_for_log("rejecting a connection from a process of another user");
    assert_serves(&mut sidecar, &site);
    sidecar.stop();

    let sidecar = site.start();
    sidecar.wait_for_log("its permissions are corrected");
    as_nobody(&site, "no connection");
}

/// Runs this test again as the user `nobody`. The child inherits the environment variable that selects the
/// test.
#[track_caller]
fn as_nobody(site: &Site, expects: &str) {
    // Copy the test binary to a place where the other user can read it.
    let program = site.path("stranger");
    if !program.exists() {
        fs::copy(std::env::current_exe().expect("this program"), &program).expect("a copy");
    }
    let mut child = Command::new(&program);
    child.env(STRANGER_EXPECTS, expects);
    child.env(STRANGER_RUN_DIR, &site.run_dir).current_dir("/").stdin(Stdio::null());
    let nobody = nix::unistd::User::from_name("nobody").expect("a user database").expect("nobody");
    child.gid(nobody.gid.as_raw()).uid(nobody.uid.as_raw());
    let output = child.output().expect("it can be started");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

fn run_dir_of_stranger() -> PathBuf {
    std::env::var_os(STRANGER_RUN_DIR).expect("started by its test").into()
}

fn another_user_cannot_connect() {
    let run_dir = run_dir_of_stranger();
    let denied = io::ErrorKind::PermissionDenied;
    assert_eq!(Smbd::connect(&run_dir).expect_err("a socket for smbd alone").kind(), denied);
    for path in ["", "page"].map(|name| run_dir.join(shim_protocol::PRIVATE_DIR).join(name)) {
        assert_eq!(fs::read_dir(&path).expect_err("it is private").kind(), denied, "{}", path.display());
    }
}

fn another_user_who_can_connect_is_not_answered() {
    let run_dir = run_dir_of_stranger();
    let mut smbd = Smbd::connect(&run_dir).expect("the socket was opened to everybody");
    // Accept an I/O error as well as an end of file, because the sidecar may close the connection before the
    // hello is sent.
    assert!(!matches!(smbd.ask(&hello(PROTOCOL)), Ok(Some(_))), "it was answered");
    let page = fs::read(run_dir.join(shim_protocol::PAGE_FILE));
    assert_eq!(page.expect_err("it shows a part of the instance").kind(), io::ErrorKind::PermissionDenied);
}

#[test(Libtdb)]
fn silent_connections_do_not_block_others() {
    let site = Site::with_scripted_samba();
    // Give the sidecar fewer file descriptors than there will be connections.
    let mut sidecar = Sidecar::spawn_until(site.run_after("ulimit -n 512"), "waiting for smbd");

    let began = Instant::now();
    let mut silent = Vec::new();
    while silent.len() < 1200 {
        match Smbd::connect(&site.run_dir) {
            Ok(connection) => silent.push(connection),
            // The socket's listen backlog is full. Retry until the sidecar has accepted earlier connections.
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => std::thread::yield_now(),
            Err(error) => panic!("{error} after {} connections", silent.len()),
        }
    }
    assert_serves(&mut sidecar, &site);
    let waited = began.elapsed();
    assert!(waited < WELCOME_TIMEOUT, "served after {waited:?}");
    assert_eq!(site.status()["role"], "leader");
    // The sidecar must close the oldest of the connections that have sent nothing. If it has not done so yet,
    // `assert_closed` waits for that.
    assert_closed(&mut silent[0], "silence");
    drop(silent);
    sidecar.stop();
}

#[test(Libtdb)]
fn a_soft_limit_of_open_files_does_not_limit_the_smb_service() {
    let site = Site::with_scripted_samba();
    let mut sidecar = Sidecar::spawn_until(site.run_after("ulimit -Sn 64"), "waiting for smbd");
    let welcome: Vec<_> = (0..100).map(|_| Smbd::welcome(&site.run_dir)).collect();
    assert_serves(&mut sidecar, &site);
    drop(welcome);
}
