//! Import and export of persistent databases.

pub(crate) mod due_import;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use ring::digest;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use samba::CtdbError;
use samba::ctdb::Connection;
use samba::tdb::{OpenFlags, RawRecord, Tdb, TdbFile};

use crate::persistent::{self, Contents};
use crate::{Paths, numbering, packet};

/// How long to wait for one transaction. The timeout is long because a transaction may be blocked until an
/// unresponsive member has been expelled.
const TIMEOUT: Duration = Duration::from_secs(150);

/// How long an import waits for a `clusterd` that is starting, and the pause between two attempts.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How long to wait for every member to reload its key file and report its newest key to the other members.
const KEY_KNOWN_WITHIN: Duration = Duration::from_millis(500);

/// The prefix of the directory name of an imported copy.
pub(crate) const IMPORTED: &str = "import-";

const NOT_SERVING: &str = "clusterd does not serve: start holdfast-clusterd, and see `holdfast status`";

/// The persistent databases that Samba shares in a cluster. The other files in Samba's directories are local
/// to a node, and are not imported.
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

type Databases = BTreeMap<String, Contents>;

fn counted(databases: &Databases) -> Vec<Transferred> {
    databases.iter().map(|(name, contents)| (name.clone(), contents.records.len())).collect()
}

/// Imports tdb files from a plain Samba or from CTDB, with one transaction for each file. Each of `sources`
/// is a file or a directory. From a directory, only the databases that Samba shares between cluster nodes are
/// imported.
///
/// Normally the import waits for `clusterd` to serve, and commits the files through it. On a new node, it
/// only stores them as the local copy; the first member to join the cluster later commits its local copy. A
/// node counts as new in two cases:
///
/// - It has CTDB's databases, but no copy of its own yet.
/// - `clusterd` has never served Samba on it, and the attempt to connect to `clusterd` fails.
///
/// # Errors
///
/// Fails before changing anything if a file cannot be read, or if `replaces` is false and a target database
/// already has records. Also fails if a transaction fails. In that case, the databases that were imported
/// before the failure stay imported.
pub fn import(paths: &Paths, sources: &[PathBuf], replaces: bool) -> anyhow::Result<Vec<Transferred>> {
    paths.check_format()?;
    let libtdb = Tdb::load()?;
    let mut databases = read(sources)?;
    let imported = counted(&databases);
    if due_import::reason(paths).is_some() {
        return write_first_copy(&libtdb, paths, databases, replaces).map(|()| imported);
    }
    let is_new = paths.has_never_served();
    let began_at = Instant::now();
    let mut clusterd = loop {
        match Connection::open(&paths.samba_socket(), TIMEOUT) {
            Err(CtdbError::Connect { .. }) if is_new => {
                return write_first_copy(&libtdb, paths, databases, replaces).map(|()| imported);
            }
            Err(_) if began_at.elapsed() < START_TIMEOUT => std::thread::sleep(RETRY_INTERVAL),
            opened => break opened.context(NOT_SERVING)?,
        }
    };
    for (name, new) in &mut databases {
        let old = read_live(&libtdb, &mut clusterd, name)?;
        ensure!(
            replaces || old.records.is_empty(),
            "the cluster's {name} has records: --replace discards them"
        );
        // Begin the transaction with a deletion of every old record. If the import has a record with the same
        // key, that record comes later and survives, because only the last value of a key in a transaction
        // counts.
        new.records
            .splice(..0, old.records.into_iter().map(|record| RawRecord { value: Vec::new(), ..record }));
        new.sequence = old.sequence;
    }
    for (name, contents) in databases {
        commit(&mut clusterd, &name, contents)
            .context("the import is incomplete: see `holdfast status` and clusterd's log, and repeat it with --replace")?;
    }
    Ok(imported)
}

/// Lists the databases that [`import`] would import, without changing anything. The files may be in use.
///
/// # Errors
///
/// Fails if a file cannot be read, or if the databases exceed the total size limit.
pub fn check(sources: &[PathBuf]) -> anyhow::Result<Vec<Transferred>> {
    Ok(counted(&read(sources)?))
}

fn read(sources: &[PathBuf]) -> anyhow::Result<Databases> {
    /// What encryption and the replicated state add to a record, in bytes.
    const OVERHEAD: usize = 128;
    let libtdb = Tdb::load()?;
    let mut files = BTreeSet::new();
    let mut databases = Databases::new();
    for source in sources {
        files.extend(files_in(source).with_context(|| format!("cannot read {}", source.display()))?);
    }
    ensure!(!files.is_empty(), "these directories have none of {}", SHARED.join(", "));
    for file in files {
        ensure!(file.is_file(), "{} is not a regular file", file.display());
        let (name, contents) =
            Contents::read(&libtdb, &file).context("nothing is imported; use another copy")?;
        let other = databases.insert(packet::check_name(&name)?.to_owned(), contents);
        ensure!(other.is_none(), "there are two files for {name}: name only one");
    }
    let records = databases.values().flat_map(|contents| &contents.records);
    let len = records.map(|record| (record.key.len() + record.value.len() + OVERHEAD) as u64).sum::<u64>();
    let max = statedb::DATABASE_BYTES_MAX;
    ensure!(len <= max, "the databases would take {} MiB, and may have {} MiB", len >> 20, max >> 20);
    Ok(databases)
}

/// Stores imported databases as this node's local copy. The directory name includes a hash of the contents,
/// so that the node can warn later if the cluster was initialised from a different import.
fn write_first_copy(libtdb: &Tdb, paths: &Paths, new: Databases, replaces: bool) -> anyhow::Result<()> {
    let mut databases = persistent::read_current(libtdb, paths)?;
    let mut hash = digest::Context::new(&digest::SHA256);
    if let Some(name) = new.keys().find(|name| databases.contains_key(*name) && !replaces) {
        anyhow::bail!("{name} was imported before: --replace discards that");
    }
    databases.extend(new);
    databases.retain(|_, contents| !contents.records.is_empty());
    for (name, contents) in &mut databases {
        contents.sequence = 1;
        contents.records.sort_by(|one, other| one.key.cmp(&other.key));
        hash.update(name.as_bytes());
        contents
            .records
            .iter()
            .for_each(|record| hash.update(&packet::record(0, &record.key, &record.value)));
    }
    let origin: String = hash.finish().as_ref()[..8].iter().map(|byte| format!("{byte:02x}")).collect();
    let directory = paths.data_dir.join(format!("{IMPORTED}{origin}.{:016x}", rand::random::<u64>()));
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&paths.data_dir);
    created.with_context(|| format!("cannot create {}", paths.data_dir.display()))?;
    let _lock = persistent::lock_current(paths)?;
    ensure!(paths.has_never_served(), "nothing is imported: this node has just got the cluster's databases");
    write(libtdb, databases, &directory, Some(0))?;
    Ok(persistent::make_current(paths, &directory)?)
}

fn read_live(libtdb: &Tdb, clusterd: &mut Connection, name: &str) -> anyhow::Result<Contents> {
    let id = clusterd.attach_persistent(name)?;
    Ok(Contents::read(libtdb, &clusterd.database_path(id)?)?.1)
}

/// Commits the records. The commit fails if the database is no longer at the sequence number in `contents`.
fn commit(clusterd: &mut Connection, name: &str, contents: Contents) -> Result<(), CtdbError> {
    let stored = Contents { sequence: contents.sequence + 1, ..contents }.stored();
    let records = packet::list(stored.iter().map(|record| packet::record(0, &record.key, &record.value)));
    clusterd.commit(&packet::joined(&[packet::database_id(name)], &[&records]))
}

/// Makes the cluster switch to the newest key version in the members' key files, and re-encrypts all
/// databases with that version.
///
/// # Errors
///
/// Fails if a member lacks that key, or a transaction fails. The call may be repeated.
pub fn rekey(paths: &Paths, key: &crate::Key) -> anyhow::Result<Vec<Transferred>> {
    let libtdb = Tdb::load()?;
    let mut clusterd = Connection::open(&paths.samba_socket(), TIMEOUT).context(NOT_SERVING)?;
    std::thread::sleep(KEY_KNOWN_WITHIN);
    clusterd
        .change_key(&key.id())
        .context("the key is unchanged: append the same bytes to the key file of all file servers")?;
    let databases = counted(&persistent::read_current(&libtdb, paths)?);
    for (name, _) in &databases {
        let contents = read_live(&libtdb, &mut clusterd, name)?;
        commit(&mut clusterd, name, contents)
            .context("some rows still have the old key: see `holdfast status`, and repeat this command")?;
    }
    Ok(databases)
}

/// The name of the database and the number of the node, for a file such as `passdb.tdb.0`.
fn numbered(file: &Path) -> Option<(&str, u32)> {
    let (name, number) = file.file_name()?.to_str()?.rsplit_once('.')?;
    let number = number.parse().ok()?;
    name.ends_with(".tdb").then_some((name, number))
}

pub(crate) fn files_in(source: &Path) -> std::io::Result<Vec<PathBuf>> {
    if !source.metadata()?.is_dir() {
        return Ok(vec![source.to_owned()]);
    }
    let mut files = source.read_dir()?.map(|file| Ok(file?.path())).collect::<std::io::Result<Vec<_>>>()?;
    files.retain(|file| match numbered(file) {
        // A file whose name ends in a node number comes from a cluster, so its database is shared between
        // nodes. Import it, unless it is internal to CTDB or Holdfast, or is a backup of persistent handles.
        Some((name, _)) => {
            !["ctdb.tdb", persistent::RESTORED].contains(&name) && persistent::backed_up(name).is_none()
        }
        None => SHARED.iter().any(|name| file.ends_with(name)),
    });
    Ok(files)
}

/// Whether this node's `clusterd` has joined the cluster. If not, the node's copies of the databases may be
/// out of date. Blocks for up to 2 s.
#[must_use]
pub fn has_joined(paths: &Paths) -> bool {
    Connection::open(&paths.samba_socket(), Duration::from_secs(2)).is_ok()
}

/// Returns the ids of the nodes whose `smbd` is serving. The list is empty if `clusterd` does not answer
/// within 2 s.
#[must_use]
pub fn serving_nodes(paths: &Paths) -> Vec<u64> {
    let nodes = Connection::open(&paths.samba_socket(), Duration::from_secs(2))
        .and_then(|mut clusterd| clusterd.node_map());
    let healthy = nodes.into_iter().flatten().filter(|node| node.is_healthy());
    healthy.map(|node| numbering::node(node.pnn.0).0).collect()
}

/// Writes this node's copies of the persistent databases into the new `directory`. If `ctdb_node` is `None`,
/// the files are in the format of a plain Samba. Otherwise they are for the CTDB node with that number.
/// `clusterd` need not be running.
///
/// # Errors
///
/// Fails if this node has no copies, the directory exists, or a file cannot be read or written.
pub fn export(paths: &Paths, directory: &Path, ctdb_node: Option<u32>) -> anyhow::Result<Vec<Transferred>> {
    let (libtdb, databases) = to_export(paths)?;
    write(&libtdb, databases, directory, ctdb_node)
}

/// Reads the databases to export. Empty databases are included, so that restoring the export removes records
/// that were added later.
fn to_export(paths: &Paths) -> anyhow::Result<(Tdb, Databases)> {
    let libtdb = Tdb::load()?;
    let mut databases = persistent::read_current(&libtdb, paths)?;
    databases.remove(persistent::RESTORED);
    ensure!(!databases.is_empty(), "{} has no databases", paths.current().display());
    Ok((libtdb, databases))
}

/// Replaces the persistent databases of a stopped ctdbd. The old ones move into a subdirectory.
///
/// # Errors
///
/// Fails like [`export`], and also if the file names in the directory do not show exactly one CTDB node
/// number.
pub fn export_to_ctdb(paths: &Paths, directory: &Path) -> anyhow::Result<Vec<Transferred>> {
    let cannot_read = || format!("cannot read {}", directory.display());
    let files = files_in(directory).with_context(cannot_read)?;
    let nodes = BTreeSet::from_iter(files.iter().filter_map(|file| Some(numbered(file)?.1)));
    ensure!(
        nodes.len() == 1,
        "{} does not show the number of this node: use --ctdb-node",
        directory.display()
    );
    let other = directory.join(format!("before-{}", std::time::UNIX_EPOCH.elapsed()?.as_secs()));
    let (libtdb, mut databases) = to_export(paths)?;
    // CTDB's recovery uses the copy of a database that has the highest sequence number. Add the old file's
    // sequence number to that of the exported database, so that CTDB prefers the export to the old files that
    // other nodes may still have.
    for (name, old) in files.iter().filter_map(|file| Contents::read(&libtdb, file).ok()) {
        databases.entry(name).and_modify(|new| new.sequence += old.sequence);
    }
    let exported = write(&libtdb, databases, &other, nodes.first().copied())?;
    for file in other.read_dir()?.collect::<Result<Vec<_>, _>>()? {
        let target = directory.join(file.file_name());
        let flags = if target.exists() { RenameFlags::EXCHANGE } else { RenameFlags::empty() };
        let moved = renameat_with(CWD, file.path(), CWD, &target, flags);
        moved.with_context(|| {
            format!("cannot replace {}: use --ctdb-node, and copy the files", target.display())
        })?;
    }
    File::open(directory)?.sync_all()?;
    Ok(exported)
}

pub(crate) fn write(
    libtdb: &Tdb,
    databases: Databases,
    directory: &Path,
    node: Option<u32>,
) -> anyhow::Result<Vec<Transferred>> {
    let written = counted(&databases);
    let created = DirBuilder::new().mode(0o700).create(directory);
    created.with_context(|| format!("cannot create the new directory {}", directory.display()))?;
    for (name, contents) in databases {
        let (file, records) = match node {
            Some(node) => (format!("{name}.{node}"), contents.stored()),
            None => (name, contents.records),
        };
        TdbFile::create(libtdb, &directory.join(file), OpenFlags::PERSISTENT)?.commit(&records, false)?;
    }
    File::open(directory)?.sync_all()?;
    Ok(written)
}
