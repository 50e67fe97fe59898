//! The files of release 0.3.0 are refused and left as they are. Only its backups can be used.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use statedb::store::directory::MARKER;

use crate::sidecar::{Sidecar, Site, assert_says, end, files_under, holdfast, refused};

/// A backup that release 0.3.0 has made of a single node with `clusterd`, after `settings set locks_max=77`
/// and the import of a `secrets.tdb`. The node had no `node.toml`, and its configuration has retired keys.
const BACKUP: &[u8] = include_bytes!("backup-0.3.0.tar.gz");

/// The directory with all files of that node, its address, and the id of its cluster.
const BACKUP_DIR: &str = "/tmp/holdfast-0.3.0/";
const BACKUP_ADDRESS: &str = "127.0.3.1:7400";
const BACKUP_CLUSTER: &str = "5f24720ee420098d";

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

/// Restores [`BACKUP`], with the directory and the address of `site` in the place of the original ones.
fn restore(site: &Site) -> String {
    let moved = |text: &str| {
        text.replace(BACKUP_DIR, &site.path("").display().to_string())
            .replace(BACKUP_ADDRESS, &site.address().to_string())
    };
    let file = File::create(site.path("backup.tar.gz")).unwrap();
    let mut copy = tar::Builder::new(GzEncoder::new(file, Compression::fast()));
    for entry in tar::Archive::new(GzDecoder::new(BACKUP)).entries().unwrap() {
        let mut entry = entry.unwrap();
        let name = moved(&format!("{}/", entry.path().unwrap().display()));
        let name = Path::new(name.trim_end_matches('/'));
        let mut content = Vec::new();
        entry.read_to_end(&mut content).unwrap();
        if ["holdfast-backup.json", "holdfast.toml", "smb.conf"].iter().any(|text| name.ends_with(text)) {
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

#[test(Libtdb)]
fn a_backup_of_0_3_0_brings_back_the_cluster_its_settings_and_its_databases() {
    let site = Site::alone();
    assert_says(&restore(&site), &[BACKUP_CLUSTER]);

    let sidecar = Sidecar::spawn(command(&site, "run"));
    wait::blocking_until!(
        end(command(&site, "quorum force --others-are-off")).success,
        "the forced quorum: {}",
        sidecar.log()
    );
    wait::blocking_until!(end(command(&site, "settings show")).success, "the settings: {}", sidecar.log());
    assert_says(&succeed(&site, "settings show --output json"), &["\"locks_max\":77"]);
    assert_eq!(site.status()["cluster_id"], BACKUP_CLUSTER);

    let current = || site.path("databases/current").read_link().unwrap();
    let restored = current();
    let clusterd = Sidecar::spawn(command(&site, "clusterd"));
    wait::blocking_until!(current() != restored, "the databases of the cluster: {}", clusterd.log());
    let secrets = fs::read(site.path("databases/current/secrets.tdb.0")).unwrap();
    assert!(String::from_utf8_lossy(&secrets).contains("a secret of 0.3.0"));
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
    restore(&site);
    let databases = site.path("databases");
    fs::remove_file(databases.join(MARKER)).unwrap();
    for arguments in ["clusterd", "databases import --replace databases/current"] {
        assert_refused_untouched(command(&site, arguments), &databases, "0.3.0 and earlier");
    }
}

#[test]
fn an_old_configuration_is_refused_with_all_its_retired_keys_and_left_untouched() {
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
    let keys = "[cluster] nodes, [cluster.limits] waiting_max, [node] id";
    assert_refused_untouched(command(&site, "run"), &site.path(""), keys);
}
