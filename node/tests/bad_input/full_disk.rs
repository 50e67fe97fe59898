//! A disk stays full: the node ends and names the full directory. After a
//! restart with free space, it still has all acknowledged entries.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use frame::Reply;

use crate::sidecar::{Ended, Sidecar, Site, assert_says};
use crate::smbd::Smbd;

/// More entries than fit on the small disks of these tests.
const ENTRIES_MAX: usize = 100_000;

/// A node with a full disk must report it and end within this time.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// Makes entries until the node accepts no more. Returns the shares of the acknowledged entries.
fn fill_log(site: &Site, name_len: usize) -> BTreeSet<String> {
    let mut smbd = Smbd::welcome(&site.run_dir);
    let mut acknowledged = BTreeSet::new();
    for number in 0..ENTRIES_MAX {
        let share = format!("{number:0name_len$}");
        match smbd.tree_connect(&share) {
            Ok(Some(Reply::Proceed)) => assert!(acknowledged.insert(share)),
            // Refused, or the connection was closed: this entry is not acknowledged.
            Ok(_) | Err(_) => return acknowledged,
        }
    }
    panic!("the disk does not get full")
}

fn assert_says_full(site: &Site, ended: &Ended, cause: &str) {
    assert!(!ended.success);
    ended.assert_no_panic();
    let data_dir = site.data_dir.display().to_string();
    // Not always the last line, because sled may log an error of its own later.
    let error = ended.stderr.lines().rfind(|line| line.starts_with("holdfast: ")).unwrap_or_default();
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
    let disk = Disk::mount(&site.data_dir, "16m");
    let run = || Sidecar::spawn(disk.enter(&site.run()));

    let sidecar = run();
    sidecar.wait_for_log("waiting for smbd");
    // The SMB service registers first, so that the disk gets full during the later entries.
    assert_eq!(Smbd::welcome(&site.run_dir).tree_connect("first").expect("an answer"), Some(Reply::Proceed));
    disk.fill();
    let began = Instant::now();
    let acknowledged = fill_log(&site, 8000);
    assert_says_full(&site, &sidecar.wait_for_end(), "No space left on device");
    assert!(began.elapsed() < EXIT_TIMEOUT, "it took {:?}", began.elapsed());

    // The disk is still full, so the node reports it at the start.
    let sidecar = run();
    wait::blocking_until!(sidecar.log().contains("No space left on device"), "{}", sidecar.log());
    let ended = sidecar.wait_for_end();
    assert!(!ended.success);
    ended.assert_no_panic();
    let data_dir = site.data_dir.display().to_string();
    assert_says(
        &ended.stderr,
        &["cannot start on", &data_dir, "make space there", "No space left on device"],
    );

    disk.make_space();
    let sidecar = run();
    sidecar.wait_for_log("waiting for smbd");
    assert_all_there(&site, &acknowledged);
    assert_eq!(Smbd::welcome(&site.run_dir).tree_connect("last").expect("an answer"), Some(Reply::Proceed));
    sidecar.stop();
}

#[test(Libtdb)]
fn a_limit_of_the_file_size_ends_the_node_and_loses_no_acknowledged_entry() {
    let site = Site::with_scripted_samba();
    // The unit is 512 bytes. SIGXFSZ is ignored, so that the node gets an error instead of being killed.
    // The shared page of 2 MiB has to fit.
    let sidecar = Sidecar::spawn(site.run_after("trap '' XFSZ; ulimit -f 5120"));
    sidecar.wait_for_log("waiting for smbd");
    let acknowledged = fill_log(&site, 8000);
    assert_says_full(&site, &sidecar.wait_for_end(), "File too large");

    let sidecar = site.start();
    assert_all_there(&site, &acknowledged);
    sidecar.stop();
}

/// A small disk in a separate mount namespace. Removed when this is dropped.
struct Disk {
    /// The process that keeps the namespace.
    keeper: Sidecar,
    path: std::path::PathBuf,
}

impl Disk {
    fn mount(path: &Path, size: &str) -> Self {
        fs::create_dir_all(path).expect("a directory");
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c"]);
        command
            .arg("mount -t tmpfs -o size=\"$0\" holdfast-test \"$1\" && echo mounted >&2 && exec sleep 600");
        command.arg(size).arg(path);
        let mut keeper = Sidecar::spawn(command);
        let is_mounted = |keeper: &Sidecar| keeper.log().lines().any(|line| line == "mounted");
        wait::blocking_until!(is_mounted(&keeper) || keeper.has_ended(), "the mount");
        assert!(is_mounted(&keeper), "{}", keeper.log());
        Self { keeper, path: path.to_owned() }
    }

    /// The same command, run in the namespace of this disk.
    fn enter(&self, command: &Command) -> Command {
        let mut inside = Command::new("nsenter");
        // nsenter replaces itself by the command, so signals and exit codes are those of the command.
        inside.arg(format!("--mount=/proc/{}/ns/mnt", self.keeper.pid()));
        inside.arg(command.get_program()).args(command.get_args());
        inside.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        inside
    }

    /// The path of the file that fills the disk, as this process sees it.
    fn ballast(&self) -> std::path::PathBuf {
        let root = Path::new("/proc").join(self.keeper.pid().to_string()).join("root");
        root.join(self.path.strip_prefix("/").expect("an absolute path")).join("ballast")
    }

    fn fill(&self) {
        let mut ballast = File::create(self.ballast()).expect("a file");
        while ballast.write_all(&[0; 4096]).is_ok() {}
    }

    fn make_space(&self) {
        fs::remove_file(self.ballast()).expect("it is there");
    }
}
