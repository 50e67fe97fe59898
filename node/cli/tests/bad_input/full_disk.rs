//! If its disk stays full, a node exits with an error that names the directory. After a restart with free
//! space, the node still has all acknowledged log entries.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use nix::sched::{CloneFlags, unshare};
use shim_protocol::Reply;

use crate::sidecar::{Sidecar, Site, assert_says, refused};
use crate::smbd::Smbd;

/// An upper bound on the number of log entries needed to fill the small disks of these tests.
const ENTRIES_MAX: usize = 100_000;

/// A node whose log cannot take another entry must report that and end within this time.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Fills the Raft log by connecting to new shares until the node accepts no more. Returns the shares whose
/// log entries were acknowledged, and when the request that failed was sent.
fn fill_log(site: &Site, name_len: usize) -> (BTreeSet<String>, Instant) {
    let mut smbd = Smbd::welcome(&site.run_dir);
    let mut acknowledged = BTreeSet::new();
    for number in 0..ENTRIES_MAX {
        let share = format!("{number:0name_len$}");
        let sent_at = Instant::now();
        match smbd.tree_connect(&share) {
            Ok(Some(Reply::Proceed)) => assert!(acknowledged.insert(share)),
            // The sidecar has refused the request or closed the connection, so the log entry for this share
            // is not acknowledged.
            Ok(_) | Err(_) => return (acknowledged, sent_at),
        }
    }
    panic!("the disk does not get full")
}

fn assert_says_full(site: &Site, log: &str, cause: &str) {
    let data_dir = site.data_dir.display().to_string();
    // Search for the error. It is not always the last line, because sled may log its own error later.
    let error = log.lines().rfind(|line| line.starts_with("holdfast: ")).unwrap_or_default();
    assert_says(
        error,
        &["this node cannot continue", &data_dir, "make space there and start the node again", cause],
    );
}

fn assert_all_there(site: &Site, acknowledged: &BTreeSet<String>) {
    let status = site.status();
    let shares = status["shares"].as_array().expect("a list");
    let known: BTreeSet<_> = shares.iter().filter_map(|share| share["share"].as_str()).collect();
    let lost: Vec<_> = acknowledged.iter().filter(|share| !known.contains(share.as_str())).collect();
    assert!(lost.is_empty(), "{} of {} acknowledged entries are lost", lost.len(), acknowledged.len());
}

#[test(Libtdb, Mounts)]
fn a_full_disk_ends_the_node_and_loses_no_acknowledged_entry() {
    let site = Site::with_scripted_samba();
    mount_small_disk(&site.data_dir);

    let sidecar = site.start();
    // Connect once before filling the disk, so that the SMB service registers with the cluster while there is
    // still space.
    assert_eq!(Smbd::welcome(&site.run_dir).tree_connect("first").expect("an answer"), Some(Reply::Proceed));
    let ballast = site.data_dir.join("ballast");
    fs::write(&ballast, vec![0; 16 << 20]).expect_err("it is as large as the disk");
    let (acknowledged, began) = fill_log(&site, 8000);
    assert_says_full(&site, &sidecar.wait_for_failure(), "No space left on device");
    assert!(began.elapsed() < EXIT_TIMEOUT, "it took {:?}", began.elapsed());

    // The disk is still full, so a restart must fail with an error that says so.
    let error = refused(site.run());
    let data_dir = site.data_dir.display().to_string();
    assert_says(&error, &["cannot start on", &data_dir, "make space there", "No space left on device"]);

    fs::remove_file(ballast).expect("it is there");
    let sidecar = site.start();
    assert_all_there(&site, &acknowledged);
    assert_eq!(Smbd::welcome(&site.run_dir).tree_connect("last").expect("an answer"), Some(Reply::Proceed));
    sidecar.stop();
    Command::new("umount").arg("--lazy").arg(&site.data_dir).status().expect("umount");
}

#[test(Libtdb)]
fn a_limit_of_the_file_size_ends_the_node_and_loses_no_acknowledged_entry() {
    let site = Site::with_scripted_samba();
    // Limit the size of the node's files. `ulimit -f` counts 512-byte blocks. The limit must be large enough
    // for the 2 MiB file that the sidecar shares with `smbd` (the shared page). Ignore SIGXFSZ, so that the
    // node gets an error at the limit instead of being killed.
    let sidecar = Sidecar::spawn_until(site.run_after("trap '' XFSZ; ulimit -f 5120"), "waiting for smbd");
    let (acknowledged, _) = fill_log(&site, 8000);
    assert_says_full(&site, &sidecar.wait_for_failure(), "File too large");

    let sidecar = site.start();
    assert_all_there(&site, &acknowledged);
    sidecar.stop();
}

/// Mounts a small disk that only this thread and its children see.
fn mount_small_disk(path: &Path) {
    fs::create_dir_all(path).expect("a directory");
    unshare(CloneFlags::CLONE_NEWNS).expect("it may mount");
    let script = r#"mount --make-rprivate / && mount -t tmpfs -o size=16m holdfast-test "$0""#;
    assert!(Command::new("sh").args(["-c", script]).arg(path).status().expect("a shell").success());
}
