//! Import and export of persistent databases.

use std::collections::BTreeSet;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use samba::ctdb::Connection;
use samba::tdb::{OpenFlags, RawRecord, Tdb, TdbFile};

use crate::persistent::{self, Contents};
use crate::{Paths, packet};

/// The timeout of one transaction. It may have to wait for the eviction of a member.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The persistent databases that Samba shares in a cluster. Its directories also contain local caches.
const SHARED: [&str; 10] = [
    "account_policy.tdb",
    "autorid.tdb",
    "group_mapping.tdb",
    "idmap2.tdb",
    "passdb.tdb",
    "registry.tdb",
    "secrets.tdb",
    "share_info.tdb",
    "winbindd_idmap.tdb",
    "xattr.tdb",
];

/// The name of a database, and its number of records.
pub type Transferred = (String, usize);

/// Imports tdb files of a plain Samba or of CTDB, through the running `clusterd`. A directory stands for the
/// files of Samba's shared databases in it. Samba should not run meanwhile: a large database takes several
/// transactions.
///
/// # Errors
///
/// If a file cannot be read, or its database has records and `replaces` is false: then nothing is changed.
/// Also if a transaction fails.
pub fn import(paths: &Paths, sources: &[PathBuf], replaces: bool) -> anyhow::Result<Vec<Transferred>> {
    let (libtdb, mut files) = (Tdb::load()?, BTreeSet::new());
    for source in sources {
        files.extend(files_in(source).with_context(|| format!("cannot read {}", source.display()))?);
    }
    ensure!(!files.is_empty(), "these directories have none of {}", SHARED.join(", "));
    let mut clusterd = Connection::open(&paths.samba_socket(), TIMEOUT)
        .context("clusterd does not serve: start holdfast-clusterd, and see `holdfast status`")?;
    let (mut imported, mut transactions) = (Vec::<Transferred>::new(), Vec::new());
    for file in files {
        ensure!(file.is_file(), "{} is not a regular file", file.display());
        let (name, mut new) =
            Contents::read(&libtdb, &file).context("nothing is imported; use another copy")?;
        ensure!(
            imported.iter().all(|(other, _)| *other != name),
            "there are two files for {name}: name only one"
        );
        let id = clusterd.attach_persistent(packet::check_name(&name)?)?;
        let (_, old) = Contents::read(&libtdb, &clusterd.database_path(id)?)?;
        ensure!(
            replaces || old.records.is_empty(),
            "the cluster's {name} has records: --replace discards them"
        );
        imported.push((name, new.records.len()));
        let kept: BTreeSet<_> = new.records.iter().map(|record| record.key.clone()).collect();
        let deleted = old.records.into_iter().filter(|record| !kept.contains(&record.key));
        new.records.extend(deleted.map(|record| RawRecord { value: Vec::new(), ..record }));
        transactions.extend(new.parts(old.sequence).into_iter().map(|part| (id, part)));
    }
    for (id, part) in transactions {
        let records = packet::list(part.stored().iter().map(|it| packet::record(0, &it.key, &it.value)));
        let committed = clusterd.commit(&packet::joined(&[id.0], &[&records]));
        committed
            .context("the import is incomplete: see `holdfast status` and clusterd's log, and repeat it with --replace")?;
    }
    Ok(imported)
}

fn files_in(source: &Path) -> std::io::Result<Vec<PathBuf>> {
    if !source.metadata()?.is_dir() {
        return Ok(vec![source.to_owned()]);
    }
    let mut files = source.read_dir()?.map(|file| Ok(file?.path())).collect::<std::io::Result<Vec<_>>>()?;
    files.retain(|file| {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        SHARED.contains(&name.trim_end_matches(|char: char| char.is_ascii_digit()).trim_end_matches('.'))
    });
    Ok(files)
}

/// Whether this node's `clusterd` has joined. If not, its copies may lack changes. Blocks for up to 2 s.
#[must_use]
pub fn has_joined(paths: &Paths) -> bool {
    Connection::open(&paths.samba_socket(), Duration::from_secs(2)).is_ok()
}

/// Writes this node's copies of the databases into a new directory: for a plain Samba, or for the CTDB node
/// with the number `ctdb_node`. Needs no running process.
///
/// # Errors
///
/// If this node has no copies, the directory exists, or a file cannot be read or written.
pub fn export(paths: &Paths, directory: &Path, ctdb_node: Option<u32>) -> anyhow::Result<Vec<Transferred>> {
    let libtdb = Tdb::load()?;
    // Empty ones too, so that a restore removes later records.
    let databases = persistent::read_current(&libtdb, paths)?;
    ensure!(!databases.is_empty(), "{} has no databases", paths.current().display());
    let created = DirBuilder::new().mode(0o700).create(directory);
    created.with_context(|| format!("cannot create the new directory {}", directory.display()))?;
    let write = |(name, contents): (String, Contents)| {
        let count = contents.records.len();
        let (file, records) = match ctdb_node {
            Some(node) => (format!("{name}.{node}"), contents.stored()),
            None => (name.clone(), contents.records),
        };
        TdbFile::create(&libtdb, &directory.join(file), OpenFlags::PERSISTENT)?.commit(&records, false)?;
        Ok((name, count))
    };
    databases.into_iter().map(write).collect()
}
