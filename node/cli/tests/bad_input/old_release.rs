//! The files of earlier releases. Those of 0.4.0 stay usable. Those of 0.3.0 are refused and left as they
//! are, and only its backups can be used.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use runner::wait;
use statedb::store::directory::MARKER;

use crate::sidecar::{Sidecar, Site, assert_says, end, files_under, holdfast, refused};

/// A backup that release 0.3.0 has made of a single node with `clusterd`, after `settings set locks_max=77`
/// and the import of a `secrets.tdb`. The node had no `node.toml`, and its configuration has retired keys.
const BACKUP: &[u8] = include_bytes!("backup-0.3.0.tar.gz");

/// All files of the same node under release 0.4.0, after `settings set locks_max=88`, `addresses add
/// 192.0.2.10` and `backup backup.tar.gz`. Never make this file again: a change of a format has to read it.
const NODE: &[u8] = include_bytes!("node-0.4.0.tar.gz");

/// The directory and the address that the node had under each release, and the id of its cluster.
const DIRS: [&str; 2] = ["/tmp/holdfast-0.3.0/", "/tmp/holdfast-0.4.0/"];
const ADDRESSES: [&str; 2] = ["127.0.3.1:7400", "127.0.4.1:7400"];
const CLUSTER: &str = "5f24720ee420098d";

const ADVICE: &str = "\"From 0.3.0 or earlier\" in docs/operating/upgrade.md";

fn command(site: &Site, arguments: &str) -> Command {
    let mut command = holdfast(arguments.split(' '));
    command.arg("--config").arg(site.path("holdfast.toml")).current_dir(site.path(""));
    command
}

#[track_caller]
fn succeed(site: &Site, arguments: &str) -> String {
    let ended = end(command(site, arguments));
    assert!(ended.success, "{arguments}: {ended:?}");
    ended.stdout
}

/// Puts the directory and the address of `site` in the place of the original ones.
fn moved_to(site: &Site, text: &str) -> String {
    let text =
        DIRS.iter().fold(text.to_owned(), |text, dir| text.replace(dir, site.path("").to_str().unwrap()));
    ADDRESSES.iter().fold(text, |text, address| text.replace(address, &site.address().to_string()))
}

fn restore(site: &Site, backup: &[u8]) -> String {
    let moved = |text: &str| moved_to(site, text);
    let file = File::create(site.path("backup.tar.gz")).unwrap();
    let mut copy = tar::Builder::new(GzEncoder::new(file, Compression::fast()));
    for entry in tar::Archive::new(GzDecoder::new(backup)).entries().unwrap() {
        let mut entry = entry.unwrap();
        let name = moved(&format!("{}/", entry.path().unwrap().display()));
        let name = Path::new(name.trim_end_matches('/'));
        let mut content = Vec::new();
        entry.read_to_end(&mut content).unwrap();
        if name.extension().is_some_and(|kind| kind == "json" || kind == "toml" || kind == "conf") {
            content = moved(str::from_utf8(&content).unwrap()).into();
        }
        let mut header = entry.header().clone();
        header.set_size(content.len() as u64);
        copy.append_data(&mut header, name, content.as_slice()).unwrap();
    }
    copy.into_inner().unwrap().finish().unwrap();
    succeed(site, "restore backup.tar.gz")
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    files_under(dir).into_iter().map(|file| (file.clone(), fs::read(file).unwrap())).collect()
}

/// Asserts that a command fails with the advice and the names of `dir` and `what`, and leaves `dir` alone.
#[track_caller]
fn assert_refused_untouched(command: Command, dir: &Path, what: &str) {
    let before = contents(dir);
    assert_says(&refused(command), &[&dir.display().to_string(), what, ADVICE]);
    assert!(contents(dir) == before, "{dir:?} has changed");
}

/// Asserts that the node comes up in its cluster, with its setting and its databases.
fn assert_comes_back(site: &Site, is_restored: bool, locks_max: u32) -> Sidecar {
    let sidecar = Sidecar::spawn(command(site, "run"));
    let first = if is_restored { "quorum force --others-are-off" } else { "quorum check" };
    for arguments in [first, "settings show"] {
        wait::blocking_until!(end(command(site, arguments)).success, "{arguments}: {}", sidecar.log());
    }
    assert_says(&succeed(site, "settings show --output json"), &[&format!("\"locks_max\":{locks_max}")]);
    assert_eq!(site.status()["cluster_id"], CLUSTER);

    let current = || site.path("databases/current").read_link().unwrap();
    let before = current();
    let clusterd = Sidecar::spawn(command(site, "clusterd"));
    wait::blocking_until!(
        end(command(site, "status")).stdout.contains("shared by node 1") && current() != before,
        "the databases of the cluster: {}",
        clusterd.log()
    );
    let secrets = fs::read(site.path("databases/current/secrets.tdb.0")).unwrap();
    assert!(String::from_utf8_lossy(&secrets).contains("a secret of 0.3.0"));
    sidecar
}

#[test(Libtdb)]
fn a_backup_of_0_3_0_brings_back_the_cluster_its_settings_and_its_databases() {
    let site = Site::alone();
    assert_says(&restore(&site, BACKUP), &[CLUSTER]);
    assert_comes_back(&site, true, 77);
}

#[test(Libtdb)]
fn a_node_of_0_4_0_goes_on_from_its_files_or_from_its_backup() {
    let mut site = Site::alone();
    // The address is in the log, so it cannot be replaced.
    site.members[0] = ADDRESSES[1].parse().unwrap();
    tar::Archive::new(GzDecoder::new(NODE)).unpack(site.path("")).unwrap();
    for file in ["holdfast.toml", "smb.conf"].map(|name| site.path(name)) {
        fs::write(&file, moved_to(&site, &fs::read_to_string(&file).unwrap())).unwrap();
    }
    let other = Site::alone();
    restore(&other, &fs::read(site.path("backup.tar.gz")).unwrap());

    for (site, is_restored) in [(site, false), (other, true)] {
        let _sidecar = assert_comes_back(&site, is_restored, 88);
        assert_says(&succeed(&site, "addresses list"), &["192.0.2.10"]);
    }
}

#[test]
fn an_old_data_directory_is_refused_and_left_untouched() {
    let site = Site::alone();
    site.form_cluster().stop();
    fs::remove_file(site.data_dir.join(MARKER)).unwrap();
    assert_refused_untouched(site.run(), &site.data_dir, "0.3.0 and earlier");
}

#[test]
fn old_databases_of_clusterd_are_refused_and_left_untouched() {
    let site = Site::alone();
    restore(&site, BACKUP);
    let databases = site.path("databases");
    fs::remove_file(databases.join(MARKER)).unwrap();
    for arguments in ["clusterd", "databases import --replace databases/current"] {
        assert_refused_untouched(command(&site, arguments), &databases, "0.3.0 and earlier");
    }
}

#[test]
fn an_old_configuration_is_refused_and_left_untouched() {
    let site = Site::alone();
    site.write_config(
        r#"
        [cluster]
        name = "files"
        nodes = [{ id = 1, address = "127.0.0.1:7400" }]
        limits.waiting_max = 2
        [node]
        id = 1
        data_dir = "data"
        "#,
    );
    let dir = site.path("");
    let before = contents(&dir);
    assert_says(&refused(command(&site, "run")), &[&dir.display().to_string(), "unknown field"]);
    assert!(contents(&dir) == before, "{dir:?} has changed");
}
