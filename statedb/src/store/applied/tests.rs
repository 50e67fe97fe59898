use std::process::{Command, Stdio};

use super::*;

const TABLE: Table = Table::new(1);
const OTHER: Table = Table::new(2);

/// The environment variable that passes the data directory to a child process. The child is another run of
/// this test binary.
const CHILD_DIR: &str = "HOLDFAST_TEST_APPLIED_DIR";

/// The environment variable that overrides the number of the child's first checkpoint.
const CHILD_START: &str = "HOLDFAST_TEST_APPLIED_START";

fn record(table: Table, key: u64, value: &[u8]) -> StoredRecord {
    StoredRecord { table, key: key.to_be_bytes().to_vec(), value: value.to_vec() }
}

fn open(dir: &Path) -> (AppliedStore, Option<Applied>) {
    let store = AppliedStore::open(dir).expect("opens");
    let applied = store.load().expect("sound");
    (store, applied)
}

/// Generates the test data for checkpoint number `n`.
fn state_after(n: u64) -> Applied {
    let small = (0..20).map(|key| record(TABLE, key, &n.to_be_bytes()));
    let large = (n..2 * n).map(|key| record(OTHER, key, &[n as u8; 1500]));
    Applied { meta: n.to_be_bytes().to_vec(), records: small.chain(large).collect() }
}

fn write(store: &mut AppliedStore, n: u64) -> Result<(), StoreError> {
    store.replace(&n.to_be_bytes(), state_after(n).records)
}

/// A data directory with checkpoint `n`.
fn written(n: u64) -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    let (mut store, before) = open(dir.path());
    assert_eq!(before, None);
    write(&mut store, n).expect("written");
    dir
}

#[test]
fn a_checkpoint_has_nothing_of_the_one_before() {
    let dir = written(100);
    let (mut store, first) = open(dir.path());
    assert_eq!(first, Some(state_after(100)));
    write(&mut store, 3).expect("written");
    assert_eq!(store.load().expect("sound"), Some(state_after(3)));
}

#[test]
fn a_replacement_counts_from_its_first_rename() {
    for (left_as, expected) in [(DIRECTORIES[2], 1), (DIRECTORIES[1], 2)] {
        let dir = written(1);
        let newer = written(2);
        fs::rename(newer.path().join(DIRECTORIES[0]), dir.path().join(left_as)).expect("moved");
        assert_eq!(open(dir.path()).1, Some(state_after(expected)));
        assert!(!dir.path().join(left_as).exists());
    }
}

#[test]
fn a_lost_or_foreign_record_is_noticed() {
    let harm: [fn(&Tree); 4] = [
        |tree| drop(tree.remove(TABLE.key(&3_u64.to_be_bytes()))),
        |tree| drop(tree.insert(TABLE.key(&999_u64.to_be_bytes()), b"foreign")),
        |tree| {
            // Copy an intact value to the key of a different record.
            let other = tree.get(TABLE.key(&4_u64.to_be_bytes())).expect("readable").expect("there");
            drop(tree.insert(TABLE.key(&5_u64.to_be_bytes()), other));
        },
        |tree| drop(tree.remove(META_KEY)),
    ];
    for harm in harm {
        let dir = written(20);
        let (store, _) = open(dir.path());
        let harmed =
            with_database(store.dir(), "harm", |db| Ok(db.open_tree(super::TREE).map(|tree| harm(&tree))));
        harmed.expect("it opens").expect("it has the tree");
        assert!(matches!(store.load(), Err(StoreError::Damaged { .. })));
    }
}

/// A damaged checkpoint must never load as a wrong state. It may load as empty, however, because sled rolls
/// back when it finds damage. A real node would notice the missing checkpoint later, if entries had already
/// been purged from its log.
#[test]
fn a_damaged_byte_leads_to_no_other_state() {
    // The distance between damaged bytes. It is a prime, so that the damage hits different parts of the
    // records.
    const STEP: usize = 81_929;
    // Write enough to fill more than one of sled's half-megabyte segments.
    let dir = written(300);
    let sound = fs::read(dir.path().join("applied/db")).expect("readable");
    let mut damaged = 0;
    for position in (0..sound.len()).step_by(STEP) {
        let copy = tempfile::tempdir().expect("a directory");
        let copied = Command::new("cp").arg("-r").arg(dir.path().join("applied")).arg(copy.path()).status();
        assert!(copied.expect("cp runs").success());
        let mut changed = sound.clone();
        changed[position] ^= 0x24;
        fs::write(copy.path().join("applied/db"), changed).expect("writable");
        match AppliedStore::open(copy.path()).and_then(|store| store.load()) {
            Err(StoreError::Damaged { .. }) => damaged += 1,
            Err(error) => panic!("byte {position}: {error}"),
            Ok(applied) => assert!(applied.is_none_or(|state| state == state_after(300)), "byte {position}"),
        }
    }
    assert!(damaged > 0, "none of the bytes counts");
}

/// This is a helper, not a test. [`sigkill_leaves_an_earlier_state`] and [`a_full_disk_is_an_error`] run it
/// as a child process, which writes checkpoints until it fails or is killed.
#[test]
#[ignore = "run by other tests"]
fn child_that_writes_until_it_cannot() {
    let dir = std::env::var_os(CHILD_DIR).expect("the parent names a directory");
    let (mut store, applied) = open(Path::new(&dir));
    let start =
        applied.map_or(0, |applied| u64::from_be_bytes(applied.meta.try_into().expect("eight bytes")) + 1);
    for n in std::env::var(CHILD_START).map_or(start, |text| text.parse().expect("a number")).. {
        if let Err(error) = write(&mut store, n) {
            eprintln!("failed {error}");
            // Exit at once, because sled may be unable to shut down cleanly after a failed write.
            std::process::exit(0);
        }
        if n == start {
            eprintln!("synced");
        }
    }
}

fn child(dir: &Path, limit: &str) -> Command {
    let mut command = Command::new("sh");
    let test = "store::applied::tests::child_that_writes_until_it_cannot";
    command
        .arg("-c")
        .arg(format!("{limit} exec \"$0\" --ignored --exact --nocapture {test}"))
        .arg(std::env::current_exe().expect("this test binary"))
        .env(CHILD_DIR, dir)
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    command
}

#[test]
fn sigkill_leaves_an_earlier_state() {
    use std::io::{BufRead, BufReader};
    let dir = tempfile::tempdir().expect("a directory");
    let mut newest = None;
    for round in 0..8 {
        let mut child = child(dir.path(), "").spawn().expect("a child");
        let mut lines = BufReader::new(child.stderr.take().expect("piped")).lines();
        assert_eq!(lines.next().expect("it writes").expect("text"), "synced");
        std::thread::sleep(std::time::Duration::from_millis(5 + 9 * round));
        child.kill().expect("it lives");
        child.wait().expect("it ends");
        let (_, applied) = open(dir.path());
        let applied = applied.map(|applied| {
            let n = u64::from_be_bytes(applied.meta.as_slice().try_into().expect("eight bytes"));
            assert_eq!(applied, state_after(n));
            n
        });
        assert!(applied > newest, "{applied:?} after {newest:?}");
        newest = applied;
    }
}

#[test]
fn a_full_disk_is_an_error() {
    let dir = written(1);
    // Simulate a full disk by limiting files to 2 MiB, which is too small for the records.
    let limit = format!("trap '' XFSZ; ulimit -f 4096; export {CHILD_START}=3000;");
    let output = child(dir.path(), &limit).output().expect("it ends by itself");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(text.lines().any(|line| line.starts_with("failed ")), "{text}");
    assert_eq!(open(dir.path()).1, Some(state_after(1)));
}

#[test]
fn a_second_process_is_told_that_the_directory_is_in_use() {
    let dir = tempfile::tempdir().expect("a directory");
    let _first = AppliedStore::open(dir.path()).expect("opens");
    assert!(matches!(AppliedStore::open(dir.path()), Err(StoreError::Locked { .. })));
}
