//! Tests of the shim in a separate process, between a program that calls libtdb and a fake sidecar.

#[macro_use]
extern crate runner;

mod support;

use std::io::Read;
use std::time::{Duration, Instant};

use runner::wait;
use shim_protocol::frame::HEADER_LEN;
use shim_protocol::{Database, FilterKey, NodeSlot, Prelude, Record, RecordKey, Reply, Request, TdbError};
use support::{CTDB_HEADER, Program, Rig, SELF_FENCE_TICK, TRACKED, clustered, service, store};

/// A lease that is longer than any test.
const LONG: Duration = Duration::from_secs(60);
const SHORT: Duration = Duration::from_secs(2);

const SIGKILL: i32 = 9;
const SIGSTOP: i32 = 19;

const FILE_ID: &str = "0102030405060708090a0b0c0d0e0f101112131415161718";
const OPEN: Database = Database::OpenGlobal;

fn main() -> std::process::ExitCode {
    runner::main()
}

#[test(Libtdb)]
fn a_record_is_stored_only_after_proceed() {
    let rig = Rig::start();
    let mut program = rig.program();
    let mut observer = rig.observer();
    program.begin(&store(TRACKED, "00000001", "aabb"));
    rig.sidecar.welcome();
    let asked = rig.sidecar.next();
    let expected = Request::Store { database: TRACKED, key: vec![0, 0, 0, 1], value: vec![0xaa, 0xbb] };
    assert_eq!(asked.request, expected);
    assert_eq!(program.answer_so_far(), None);
    assert_eq!(observer.call(&format!("fetch {TRACKED} 00000001")), "-");

    asked.succeed(&mut program);
    assert_eq!(observer.call(&format!("fetch {TRACKED} 00000001")), "aabb");
}

#[test(Libtdb)]
fn a_delete_is_made_only_after_proceed() {
    let (rig, mut program) = Rig::bound(LONG);
    let mut observer = rig.observer();
    let asked = rig.sidecar.request_of(&mut program, &format!("delete {TRACKED} 00000001"));
    assert_eq!(asked.request, Request::Delete { database: TRACKED, key: vec![0, 0, 0, 1] });
    assert_eq!(observer.call(&format!("fetch {TRACKED} 00000001")), "aa");
    asked.succeed(&mut program);
    assert_eq!(observer.call(&format!("fetch {TRACKED} 00000001")), "-");
}

#[test(Libtdb)]
fn a_value_in_pieces_is_asked_about_as_one() {
    let (rig, mut program) = Rig::bound(LONG);
    let asked = rig.sidecar.request_of(&mut program, &format!("storev {TRACKED} 00000002 01 - 020304"));
    assert_eq!(
        asked.request,
        Request::Store { database: TRACKED, key: vec![0, 0, 0, 2], value: vec![1, 2, 3, 4] }
    );
    asked.succeed(&mut program);
    assert_eq!(program.call(&format!("fetch {TRACKED} 00000002")), "01020304");
}

#[test(Libtdb)]
fn a_refused_store_is_not_made_and_tdb_error_says_why() {
    let (rig, mut program) = Rig::bound(LONG);
    // Skip `Oom`, which a real sidecar never sends. The shim uses that error internally to mean that a change
    // is too large for one protocol frame. On `Oom`, the shim sends an `Unreported` request, and the store
    // does not fail.
    for tdb_error in TdbError::ALL.into_iter().filter(|error| *error != TdbError::Oom) {
        let asked = rig.sidecar.request_of(&mut program, &store_durable_open("00000009"));
        asked.reply(Reply::Refuse { tdb_error });
        assert_eq!(program.answer(), format!("error {}", tdb_error as u8));
        assert_eq!(program.call(&format!("fetch {OPEN} 00000009")), "-");
    }
    rig.sidecar.proceed(&mut program, &store_durable_open("00000009"));
}

/// Samba stores locks, leases and share modes in the middle of a request, when it is too late to return an
/// error. So the shim has to end the process if such a store is refused.
#[test(Libtdb)]
fn a_refused_store_of_a_shared_record_ends_the_process() {
    let (rig, mut program) = Rig::bound(LONG);
    let asked = rig.sidecar.request_of(&mut program, &store(TRACKED, "00000009", "ff"));
    asked.reply(Reply::Refuse { tdb_error: TdbError::Lock });
    assert_eq!(program.ended_by(), Some(SIGKILL));
}

#[test(Libtdb)]
fn a_change_that_is_skipped_is_not_made_and_succeeds() {
    let (mut rig, mut program) = Rig::bound(LONG);
    let mut observer = rig.observer();
    rig.sidecar.page.insert(FilterKey::Open(7));
    rig.sidecar.proceed(&mut program, &store(OPEN, "00000007", "aa"));
    for change in [store(OPEN, "00000007", "bb"), format!("delete {OPEN} 00000007")] {
        rig.sidecar.request_of(&mut program, &change).reply(Reply::Skip);
        assert_eq!(program.answer(), "ok");
        assert_eq!(observer.call(&format!("fetch {OPEN} 00000007")), "aa");
    }
}

#[test(Libtdb)]
fn what_does_not_concern_the_cluster_is_never_asked_about() {
    let (rig, mut program) = Rig::bound(LONG);
    assert_eq!(program.call(&store(OPEN, "00000007", "aa")), "ok");
    assert_eq!(program.call(&format!("delete {OPEN} 00000007")), "ok");
    for database in [Database::Locking, Database::Brlock, Database::Leases] {
        assert_eq!(program.call(&store(database, FILE_ID, "aa")), "ok");
        assert_eq!(program.call(&format!("delete {database} {FILE_ID}")), "ok");
    }
    // Check that none of the calls above sent a request. To do that, store a tracked record, which does send
    // one, and assert that this request is the first to arrive.
    let asked = rig.sidecar.request_of(&mut program, &store(TRACKED, "00000003", "aa"));
    assert!(matches!(asked.request, Request::Store { database: TRACKED, .. }));
}

#[test(Libtdb)]
fn tracked_keys_are_asked_about_from_the_moment_they_are_tracked() {
    let (mut rig, mut program) = Rig::bound(LONG);
    let file_id: Vec<u8> = (1..=24).collect();
    rig.sidecar.page.insert(FilterKey::Open(7));
    rig.sidecar.page.insert(FilterKey::File(&file_id));
    rig.sidecar.page.insert(FilterKey::Lease(&file_id));
    for (database, key) in [
        (OPEN, "00000007"),
        (Database::Locking, FILE_ID),
        (Database::Brlock, FILE_ID),
        (Database::Leases, FILE_ID),
    ] {
        rig.sidecar.proceed(&mut program, &store(database, key, "aa"));
        rig.sidecar.proceed(&mut program, &format!("delete {database} {key}"));
    }
    rig.sidecar.page.remove(FilterKey::File(&file_id));
    assert_eq!(program.call(&store(Database::Locking, FILE_ID, "aa")), "ok");
}

#[test(Libtdb)]
fn needed_records_are_sent_as_they_are_stored() {
    let (rig, mut program) = Rig::bound(LONG);
    assert_eq!(program.call(&store(Database::Brlock, FILE_ID, "c0ffee")), "ok");
    let file_id: Vec<u8> = (1..=24).collect();

    let asked = rig.sidecar.request_of(&mut program, &store(OPEN, "00000007", &"ab".repeat(100)));
    let key = |database| RecordKey { database, key: file_id.clone() };
    let keys = vec![key(Database::Locking), key(Database::Brlock)];
    asked.reply(Reply::Need { keys });

    let records = rig.sidecar.next();
    assert_eq!(records.request_id, asked.request_id);
    let record = |database, value| Record { database, key: file_id.clone(), value };
    let expected =
        vec![record(Database::Locking, None), record(Database::Brlock, Some(vec![0xc0, 0xff, 0xee]))];
    assert_eq!(records.request, Request::Records { records: expected });
    assert_eq!(program.answer_so_far(), None);

    asked.succeed(&mut program);
}

#[test(Libtdb)]
fn share_modes_that_stay_the_same_are_stored_without_a_question() {
    let (mut rig, mut program) = Rig::bound(LONG);
    rig.sidecar.page.insert(FilterKey::File(&(1..=24).collect::<Vec<u8>>()));
    rig.sidecar.page.set_locking_prelude(Prelude { fixed_len: 6, item_len: 2 });
    let [empty, opened, locked, changed] =
        ["00000000aaaa00", "00000000aaaaff", "010000007777bbbbff", "00000000aaaafe"];
    let locking = |value| store(Database::Locking, FILE_ID, value);
    assert_eq!(program.call(&locking(empty)), "ok");
    rig.sidecar.proceed(&mut program, &locking(opened));
    assert_eq!(program.call(&locking(locked)), "ok");
    rig.sidecar.proceed(&mut program, &locking(changed));
    rig.sidecar.proceed(&mut program, &locking(empty));
    assert_eq!(program.call(&format!("delete {} {FILE_ID}", Database::Locking)), "ok");
    // Only values of `locking.tdb` are compared in this way. Storing `empty` there needed no request at the
    // start of this test, but storing the same bytes in `brlock.tdb` does.
    rig.sidecar.proceed(&mut program, &store(Database::Brlock, FILE_ID, empty));
}

#[test(Libtdb, Long)]
fn a_store_whose_needed_records_fit_no_frame_is_made_after_the_sidecar_knows_that() {
    let (rig, mut program) = Rig::bound(LONG);
    let half_a_frame = "00".repeat(shim_protocol::frame::MAX_FRAME / 2);
    for (database, key) in [(Database::Locking, FILE_ID), (Database::Leases, &"11".repeat(32))] {
        assert_eq!(program.call(&store(database, key, &half_a_frame)), "ok");
    }
    let asked = rig.sidecar.request_of(&mut program, &store(OPEN, "00000007", &"ab".repeat(100)));
    let keys = vec![
        RecordKey { database: Database::Locking, key: (1..=24).collect() },
        RecordKey { database: Database::Leases, key: vec![0x11; 32] },
    ];
    asked.reply(Reply::Need { keys });
    assert_eq!(rig.sidecar.next().request, Request::Abandon { tdb_error: TdbError::Oom });
    let told = rig.sidecar.next();
    assert_eq!(told.request, Request::Unreported { database: OPEN, key: vec![0, 0, 0, 7] });
    told.reply(Reply::NotDurable);
    assert_eq!(program.answer(), "ok");
}

/// Storing share modes must succeed even if they are too large to send to the sidecar, because `smbd` panics
/// if such a store fails.
#[test(Libtdb, Long)]
fn share_modes_that_fit_no_frame_are_stored_after_the_sidecar_knows_that() {
    let (mut rig, mut program) = Rig::bound(LONG);
    let key: Vec<u8> = (1..=24).collect();
    rig.sidecar.page.insert(FilterKey::File(&key));
    let told = rig.sidecar.request_of(
        &mut program,
        &store(Database::Locking, FILE_ID, &"11".repeat(shim_protocol::frame::MAX_FRAME)),
    );
    assert_eq!(told.request, Request::Unreported { database: Database::Locking, key });
    told.succeed(&mut program);
}

#[test(Libtdb)]
fn a_lost_connection_is_made_again_and_the_request_repeated() {
    let mut rig = Rig::start();
    let (mut program, connection) = rig.bound_program(LONG);
    let first = rig.sidecar.request_of(&mut program, &store(TRACKED, "00000004", "aa"));
    connection.close();
    let hello = rig.sidecar.welcome();
    assert!(!hello.connection.is(&connection));
    let again = rig.sidecar.next();
    assert!(again.connection.is(&hello.connection));
    assert_eq!((again.request_id, &again.request), (first.request_id, &first.request));
    again.succeed(&mut program);
}

#[test(Libtdb)]
fn a_reply_cut_short_or_damaged_is_a_lost_connection() {
    let mut rig = Rig::start();
    let (mut program, connection) = rig.bound_program(LONG);
    let asked = rig.sidecar.request_of(&mut program, &store(TRACKED, "00000004", "aa"));
    let mut proceed = Vec::new();
    Reply::Proceed.encode(asked.request_id, &mut proceed).expect("small enough");
    connection.send(&proceed[..HEADER_LEN - 1]);
    connection.close();

    for damaged in
        [[0xFF; HEADER_LEN], [0; HEADER_LEN], [HEADER_LEN as u8, 0, 0, 0, 0x7F, 0, 0, 0, 0, 0, 0, 0]]
    {
        let hello = rig.sidecar.welcome();
        rig.sidecar.next();
        hello.connection.send(&damaged);
    }

    rig.sidecar.welcome();
    let asked = rig.sidecar.next();
    assert_eq!(program.answer_so_far(), None);
    asked.succeed(&mut program);
}

#[test(Libtdb)]
fn a_reply_to_another_request_is_ignored() {
    let (rig, mut program) = Rig::bound(LONG);
    let asked = rig.sidecar.request_of(&mut program, &store_durable_open("00000004"));
    asked.connection.reply(asked.request_id - 1, Reply::Proceed);
    asked.connection.reply(asked.request_id + 1, Reply::Proceed);
    asked.reply(Reply::Refuse { tdb_error: TdbError::Lock });
    assert_eq!(program.answer(), format!("error {}", TdbError::Lock as u8));
}

#[test(Libtdb)]
fn a_process_that_was_refused_the_hello_refuses_its_stores() {
    let rig = Rig::start();
    let mut program = rig.program();
    program.begin(&store_durable_open("00000004"));
    // The self-fence thread may say hello several times. Refuse each hello until the call fails.
    let answer = loop {
        if let Some(answer) = program.answer_so_far() {
            break answer;
        }
        rig.sidecar.hello().reply(Reply::Refuse { tdb_error: TdbError::RdOnly });
    };
    assert_eq!(answer, format!("error {}", TdbError::RdOnly as u8));
}

#[test(Libtdb)]
fn an_idle_process_finds_a_restarted_sidecar() {
    let (mut rig, mut program) = Rig::bound(LONG);
    rig.sidecar.stop();
    rig.sidecar.listen();
    let hello = rig.sidecar.welcome();
    assert!(matches!(hello.request, Request::Hello { pid, .. } if pid == program.pid()));
    rig.sidecar.proceed(&mut program, &store(TRACKED, "00000002", "bb"));
}

#[test(Libtdb)]
fn a_process_started_before_its_sidecar_finds_it() {
    let mut rig = Rig::start();
    rig.sidecar.stop();
    let mut program = rig.program();
    program.begin(&store(TRACKED, "00000002", "bb"));
    rig.sidecar.listen();
    rig.sidecar.bind(LONG);
    rig.sidecar.next().succeed(&mut program);
}

#[test(Libtdb, Ci)]
fn a_process_that_is_not_bound_gives_up_after_a_while_and_then_at_once() {
    let mut rig = Rig::start();
    rig.sidecar.stop();
    let mut program = rig.program();
    let io = format!("error {}", TdbError::Io as u8);
    assert_eq!(program.call(&store_durable_open("00000002")), io);

    let began = Instant::now();
    assert_eq!(program.call(&store_durable_open("00000002")), io);
    assert!(began.elapsed() < Duration::from_secs(5), "waited again");

    rig.sidecar.listen();
    rig.sidecar.bind(LONG);
    rig.sidecar.proceed(&mut program, &store_durable_open("00000002"));
}

/// Even if a client reconnects at once, the sidecar must already know that the client's old process has
/// ended.
#[test(Libtdb)]
fn the_sidecar_hears_of_the_end_of_a_process_before_its_client() {
    let mut rig = Rig::start();
    for _ in 0..50 {
        let (mut program, mut client) = Program::start_with_client(rig.path());
        rig.open_databases(&mut program);
        let connection = rig.sidecar.bind(LONG);
        assert!(!connection.has_ended());
        program.signal(SIGKILL);
        let read = client.read(&mut [0]).expect("the program never writes there");
        assert_eq!(read, 0, "the client's connection has ended");
        assert!(connection.has_ended(), "the connection to the sidecar still exists");
    }
}

#[test(Libtdb)]
fn a_stopped_process_ends_at_its_deadline() {
    let mut rig = Rig::start();
    let began = Instant::now();
    let (mut program, _connection) = rig.bound_program(SHORT);
    program.signal(SIGSTOP);
    assert_eq!(program.ended_by(), Some(SIGKILL));
    assert!(began.elapsed() >= SHORT, "too early");
}

#[test(Libtdb)]
fn a_process_without_its_sidecar_ends_at_its_deadline() {
    let (mut rig, mut program) = Rig::bound(SHORT);
    rig.sidecar.stop();
    program.begin(&store(TRACKED, "00000002", "bb"));
    assert_eq!(program.ended_by(), Some(SIGKILL));
    assert_eq!(rig.observer().call(&format!("fetch {TRACKED} 00000002")), "-");
}

/// A process that is blocked in a long system call must survive until its service lease expires, and be
/// killed then.
#[test(Libtdb)]
fn a_process_in_a_long_system_call_lives_as_long_as_its_lease_is_extended() {
    let (mut rig, mut program) = Rig::bound(SHORT);
    program.begin(&format!("block {}", (3 * SHORT).as_millis()));
    assert_eq!(rig.answer_while_leased(&mut program, SHORT), "ok");
    assert_eq!(program.ended_by(), Some(SIGKILL));
}

#[test(Libtdb)]
fn a_forked_child_in_a_long_system_call_lives_and_ends_with_its_lease() {
    let (mut rig, mut program) = Rig::bound(SHORT);
    program.begin("fork");
    let child = rig.answer_while_leased(&mut program, SHORT);
    program.begin("reopen");
    assert_eq!(rig.answer_while_leased(&mut program, SHORT), "ok");
    program.begin(&format!("block {}", (3 * SHORT).as_millis()));
    assert_eq!(rig.answer_while_leased(&mut program, SHORT), "ok");
    program.begin(&format!("block {}", LONG.as_millis()));
    wait_until_ended(&child);
}

/// `smbd` may be running as its client's user when it has to reconnect to the sidecar. The reconnect must
/// succeed, although only the user that started `smbd` has access to the sidecar's directory.
#[test(Libtdb, Root)]
fn a_process_that_has_become_another_user_connects_again() {
    const NOBODY: u32 = 65_534;
    let mut rig = Rig::start();
    let private = rig.path().join(shim_protocol::PRIVATE_DIR).join("any.tdb");
    for change_user in ["become", "seteuid"] {
        let (mut program, _connection) = rig.bound_program(LONG);
        assert_eq!(program.call(&format!("{change_user} {NOBODY}")), "ok");
        assert_eq!(program.call(&format!("open {}", private.display())), "failed", "it is still root");
        rig.sidecar.stop();
        rig.sidecar.listen();
        rig.sidecar.welcome();
        rig.sidecar.proceed(&mut program, &store(TRACKED, "00000002", "bb"));
        assert_eq!(program.call(&format!("open {}", private.display())), "failed", "it is root again");
    }
}

#[test(Libtdb)]
fn a_process_ends_when_another_instance_is_bound() {
    let (rig, mut program) = Rig::bound(LONG);
    rig.sidecar.page.lease().bind(&service([0xEE; 16]), u64::MAX);
    assert_eq!(program.ended_by(), Some(SIGKILL));
}

#[test(Libtdb)]
fn a_process_ends_when_its_lease_is_withdrawn() {
    let (rig, mut program) = Rig::bound(LONG);
    rig.sidecar.page.lease().unbind();
    assert_eq!(program.ended_by(), Some(SIGKILL));
}

#[test(Libtdb)]
fn a_process_that_is_told_to_end_stores_nothing_more() {
    let (rig, mut program) = Rig::bound(LONG);
    rig.sidecar.request_of(&mut program, &store(TRACKED, "00000002", "bb")).reply(Reply::Exit);
    assert_eq!(program.ended_by(), Some(SIGKILL));
    assert_eq!(rig.observer().call(&format!("fetch {TRACKED} 00000002")), "-");
}

#[test(Libtdb)]
fn an_idle_process_is_ended_by_the_answer_to_its_hello() {
    let rig = Rig::start();
    let mut program = rig.program();
    rig.sidecar.hello().reply(Reply::Exit);
    assert_eq!(program.ended_by(), Some(SIGKILL));
}

#[test(Libtdb)]
fn the_self_fence_spares_a_process_that_is_not_bound() {
    let rig = Rig::start();
    let mut program = rig.program();
    rig.sidecar.welcome();
    rig.sidecar.page.lease().bind(&service([0xEE; 16]), 1);
    wait::blocking_let_pass("several ticks of the self-fence", 5 * SELF_FENCE_TICK);
    assert_eq!(program.call("pid"), program.pid().to_string());
}

#[test(Libtdb)]
fn a_forked_child_has_its_own_connection_and_the_same_instance() {
    let mut rig = Rig::start();
    let (mut program, parent_connection) = rig.bound_program(LONG);
    let child = program.call("fork");
    assert_eq!(program.call("reopen"), "ok");
    let hello = rig.sidecar.welcome();
    assert!(!hello.connection.is(&parent_connection));
    let Request::Hello { main_pid, pid, .. } = hello.request else { unreachable!("checked in welcome") };
    assert_eq!((main_pid, pid.to_string()), (program.pid(), child));

    let asked = rig.sidecar.request_of(&mut program, &store(TRACKED, "00000002", "bb"));
    assert!(asked.connection.is(&hello.connection));
    asked.succeed(&mut program);
}

#[test(Libtdb)]
fn a_child_has_nothing_until_its_first_step_and_takes_none_after_the_lease() {
    for step in ["reopen".to_owned(), store(TRACKED, "00000002", "bb")] {
        let (mut rig, mut program) = Rig::bound(LONG);
        let child = program.call("fork");
        let entries = |name| std::fs::read_dir(format!("/proc/{child}/{name}")).unwrap().flatten();
        let is_socket = |path| std::fs::read_link(path).unwrap().to_string_lossy().starts_with("socket:");
        assert_eq!(entries("task").count(), 1);
        assert!(!entries("fd").skip(3).any(|entry| is_socket(entry.path())));

        rig.sidecar.stop();
        rig.sidecar.extend_lease(SHORT);
        program.signal(SIGKILL);
        wait::blocking_let_pass("the service lease", SHORT);
        assert_eq!(program.call("pid"), child, "it has no timer");
        program.begin(&step);
        wait_until_ended(&child);
        assert_eq!(program.answer_so_far(), None, "{step}");
    }
}

#[test(Libtdb)]
fn ids_of_other_nodes_and_ids_in_use_look_taken() {
    let (mut rig, mut program) = Rig::bound(LONG);
    let slot = NodeSlot::new(3).expect("slot");
    assert_eq!(program.call(&format!("parse {OPEN} 00000004")), "-");
    rig.sidecar.page.set_allocator(slot, b"\x0a\x0b\x0c");
    rig.sidecar.page.insert(FilterKey::Open(0x13));
    for lookup in ["parse", "fetch"] {
        assert_eq!(program.call(&format!("{lookup} {OPEN} 00000004")), "0a0b0c", "another node's");
        assert_eq!(program.call(&format!("{lookup} {OPEN} 00000003")), "-", "free");
        assert_eq!(program.call(&format!("{lookup} {OPEN} 00000013")), "0a0b0c", "tracked");
        assert_eq!(program.call(&format!("{lookup} {OPEN} {FILE_ID}")), "-", "not an open");
        assert_eq!(program.call(&format!("{lookup} {TRACKED} 00000004")), "-", "not an open");
    }
    assert_eq!(program.call(&store(OPEN, "00000004", "dd")), "ok");
    assert_eq!(program.call(&format!("parse {OPEN} 00000004")), "dd", "what is there is shown");
}

#[test(Libtdb)]
fn the_sidecar_never_gets_the_fake_record_of_an_id_in_use() {
    let (mut rig, mut program) = Rig::bound(LONG);
    rig.sidecar.page.set_allocator(NodeSlot::new(3).expect("slot"), b"in use");
    let asked = rig.sidecar.request_of(&mut program, &store(TRACKED, "00000002", "bb"));
    let key = vec![0, 0, 0, 4];
    let keys = vec![RecordKey { database: OPEN, key: key.clone() }];
    asked.reply(Reply::Need { keys });
    let records = vec![Record { database: OPEN, key, value: None }];
    assert_eq!(rig.sidecar.next().request, Request::Records { records });
}

#[test(Libtdb)]
fn the_ctdb_header_of_a_stored_value_is_not_sent() {
    let (mut rig, mut program) = Rig::bound_clustered(LONG);
    let leases = clustered(Database::Leases);
    let key = "11".repeat(32);
    rig.sidecar.page.insert(FilterKey::Lease(&[0x11; 32]));
    let (header_begins, header_ends) = CTDB_HEADER.split_at(14);
    for pieces in [
        format!("{CTDB_HEADER} aabbcc"),
        format!("{CTDB_HEADER}aa bbcc"),
        format!("- {header_begins} {header_ends}aa bb - cc"),
    ] {
        let asked = rig.sidecar.request_of(&mut program, &format!("storev {leases} {key} {pieces}"));
        let value = vec![0xaa, 0xbb, 0xcc];
        let expected = Request::Store { database: Database::Leases, key: vec![0x11; 32], value };
        assert_eq!(asked.request, expected, "{pieces}");
        asked.succeed(&mut program);
        assert_eq!(program.call(&format!("fetch {leases} {key}")), format!("{CTDB_HEADER}aabbcc"));
    }
}

#[test(Libtdb)]
fn a_store_of_only_the_ctdb_header_is_a_delete() {
    let (mut rig, mut program) = Rig::bound_clustered(LONG);
    let open = clustered(OPEN);
    rig.sidecar.page.insert(FilterKey::Open(5));
    for pieces in [CTDB_HEADER.to_owned(), format!("{CTDB_HEADER} -"), "-".to_owned()] {
        let asked = rig.sidecar.request_of(&mut program, &format!("storev {open} 00000005 {pieces}"));
        assert_eq!(asked.request, Request::Delete { database: OPEN, key: vec![0, 0, 0, 5] }, "{pieces}");
        asked.succeed(&mut program);
    }
}

#[test(Libtdb)]
fn the_length_of_an_open_excludes_the_ctdb_header() {
    let (rig, mut program) = Rig::bound_clustered(LONG);
    let store = |length| format!("store {} 00000006 {CTDB_HEADER}{}", clustered(OPEN), "cc".repeat(length));
    assert_eq!(program.call(&store(support::DURABLE_LEN as usize - 1)), "ok");
    rig.sidecar.proceed(&mut program, &store(support::DURABLE_LEN as usize));
}

#[test(Libtdb)]
fn needed_records_are_sent_without_the_ctdb_header() {
    let (rig, mut program) = Rig::bound_clustered(LONG);
    let open = clustered(OPEN);
    assert_eq!(program.call(&format!("store {open} 00000001 {CTDB_HEADER}dd")), "ok");
    assert_eq!(program.call(&format!("store {open} 00000002 {CTDB_HEADER}")), "ok");
    let asked = rig
        .sidecar
        .request_of(&mut program, &format!("store {} 00000002 {CTDB_HEADER}bb", clustered(TRACKED)));
    let key = |id: u8| RecordKey { database: OPEN, key: vec![0, 0, 0, id] };
    asked.reply(Reply::Need { keys: vec![key(1), key(2), key(3)] });
    let record = |id: u8, value| Record { database: OPEN, key: vec![0, 0, 0, id], value };
    let records = vec![record(1, Some(vec![0xdd])), record(2, None), record(3, None)];
    assert_eq!(rig.sidecar.next().request, Request::Records { records });
}

#[test(Libtdb)]
fn the_record_of_an_open_that_others_may_have_is_locked_only_after_proceed() {
    let (mut rig, mut program) = Rig::bound_clustered(LONG);
    let open = clustered(OPEN);
    let lock = format!("lock {open} 00000007");
    let unlock = format!("unlock {open} 00000007");
    assert_eq!((program.call(&lock), program.call(&unlock)), ("ok".into(), "ok".into()), "not there");
    rig.sidecar.page.insert(FilterKey::Open(7));
    rig.sidecar.page.insert(FilterKey::RemoteOpen(7));
    let mut observer = Program::start_unprotected();
    assert_eq!(observer.call(&format!("open {}", rig.path().join(&open).display())), "ok");
    // Lock the record twice, to check that the shim asks the sidecar each time. It must not reuse a reply,
    // because the answer may change while a process waits for the lock.
    for _ in 0..2 {
        let asked = rig.sidecar.request_of(&mut program, &lock);
        assert_eq!(asked.request, Request::Look { database: OPEN, key: vec![0, 0, 0, 7] });
        assert_eq!((observer.call(&lock), observer.call(&unlock)), ("ok".into(), "ok".into()));
        asked.reply(Reply::Proceed);
        assert_eq!((program.answer(), program.call(&unlock)), ("ok".into(), "ok".into()));
    }
    rig.sidecar.page.remove(FilterKey::RemoteOpen(7));
    assert_eq!((program.call(&lock), program.call(&unlock)), ("ok".into(), "ok".into()), "its own");
}

/// Samba stores a tree connect's record before it checks the client's access. The shim must not report that
/// store, because the sidecar should never hear of clients that Samba refuses.
#[test(Libtdb)]
fn the_record_of_a_tree_connect_is_changed_without_a_request() {
    let (_rig, mut program) = Rig::bound_clustered(LONG);
    let tcon = clustered(Database::TconGlobal);
    for call in ["lock", "store", "delete", "unlock"] {
        let value = if call == "store" { format!(" {CTDB_HEADER}aabb") } else { String::new() };
        assert_eq!(program.call(&format!("{call} {tcon} 00000007{value}")), "ok", "{call}");
    }
}

#[test(Libtdb)]
fn a_refused_read_takes_no_lock_and_an_order_to_exit_ends_the_process() {
    let (mut rig, mut program) = Rig::bound_clustered(LONG);
    let lock = format!("lock {} 00000007", clustered(OPEN));
    rig.sidecar.page.set_ask_before_all_reads(true);
    rig.sidecar.request_of(&mut program, &lock).reply(Reply::Refuse { tdb_error: TdbError::Lock });
    assert_eq!(program.answer(), format!("error {}", TdbError::Lock as u8));
    // Try to lock the record again. The shim never asks the sidecar while the process holds a chain lock. So
    // if this call sends a request, the refused call above cannot have taken the lock.
    rig.sidecar.request_of(&mut program, &lock).reply(Reply::Exit);
    assert_eq!(program.ended_by(), Some(SIGKILL));
}

#[test(Libtdb)]
fn a_process_asks_before_it_locks_the_record_of_an_open_that_another_one_has_made() {
    let (mut rig, mut program) = Rig::bound(LONG);
    let mut another = rig.observer();
    assert_eq!(another.call(&store(OPEN, "00000007", "aa")), "ok");
    let locked = |program: &mut Program, key: &str| {
        assert_eq!(program.call(&format!("lock {OPEN} {key}")), "ok");
        assert_eq!(program.call(&format!("unlock {OPEN} {key}")), "ok");
    };
    locked(&mut program, "00000007");
    (7..=9).for_each(|id| rig.sidecar.page.insert(FilterKey::Open(id)));
    locked(&mut program, "00000009");

    let asked = rig.sidecar.request_of(&mut program, &format!("lock {OPEN} 00000007"));
    assert_eq!(asked.request, Request::Look { database: OPEN, key: vec![0, 0, 0, 7] });
    locked(&mut another, "00000007");
    asked.succeed(&mut program);
    assert_eq!(program.call(&format!("unlock {OPEN} 00000007")), "ok");
}

#[test(Libtdb)]
fn no_look_is_requested_under_a_lock() {
    let (mut rig, mut program) = Rig::bound_clustered(LONG);
    let open = clustered(OPEN);
    let locking = clustered(Database::Locking);
    rig.sidecar.page.insert(FilterKey::RemoteOpen(7));
    assert_eq!(program.call(&format!("lock {locking} {FILE_ID}")), "ok");
    assert_eq!(program.call(&format!("lock {open} 00000007")), "ok", "not asked");
    assert_eq!(program.call(&format!("unlock {open} 00000007")), "ok");
    assert_eq!(program.call(&format!("unlock {locking} {FILE_ID}")), "ok");
    let asked = rig.sidecar.request_of(&mut program, &format!("lock {open} 00000007"));
    assert!(matches!(asked.request, Request::Look { .. }), "{:?}", asked.request);
    asked.succeed(&mut program);
}

#[test(Libtdb)]
fn a_program_that_is_executed_belongs_to_no_instance() {
    let rig = Rig::start();
    let mut program = rig.program();
    for variable in [shim_protocol::RUN_DIR_ENV, "LD_PRELOAD"] {
        assert_eq!(program.call(&format!("printenv {variable}")), "-");
    }
}

#[test(Libtdb)]
fn without_a_run_directory_everything_passes() {
    let rig = Rig::start();
    let mut program = Program::start_unprotected();
    let path = rig.path().join(TRACKED.file_name());
    assert_eq!(program.call(&format!("open {}", path.display())), "ok");
    assert_eq!(program.call(&store(TRACKED, "00000001", "aa")), "ok");
    assert_eq!(program.call(&format!("fetch {TRACKED} 00000001")), "aa");
}

#[test(Libtdb)]
fn with_an_unusable_run_directory_no_client_is_served() {
    let rig = Rig::start();
    for run_dir in ["", "not/absolute", &format!("/{}", "too-long/".repeat(20))] {
        let mut program = Program::start(run_dir.as_ref());
        let path = rig.path().join(Database::TconGlobal.file_name());
        assert_eq!(program.call(&format!("open {}", path.display())), "ok");
        let refused = format!("error {}", TdbError::Io as u8);
        assert_eq!(program.call(&store(Database::TconGlobal, "00000001", "aa")), refused, "{run_dir:?}");
    }
}

/// Returns the command that stores an open's record with a value long enough to count as durable.
fn store_durable_open(key: &str) -> String {
    store(OPEN, key, &"ab".repeat(support::DURABLE_LEN as usize))
}

/// Waits for a process that is not a child of this test to exit. A zombie counts as exited, because init may
/// not reap it.
fn wait_until_ended(pid: &str) {
    wait::blocking_until!(!shim_protocol::proc_stat::lives(pid.parse().unwrap()), "the end of process {pid}");
}
