//! The tree connects of the local smbd, from `smbXsrv_tcon_global.tdb`.
//!
//! The database is read without locks, to avoid a deadlock. A CTDB recovery locks the whole database, so a
//! caller that took a lock would have to wait for the recovery. The recovery may be waiting for an smbd
//! process, which may in turn be waiting for the caller.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{io, thread};

use shim_protocol::{CTDB_HEADER_LEN, Database};

use crate::Layout;
use crate::ctdb::{Connection, CtdbError};
use crate::databases::{Location, StoreError};
use crate::records::TconGlobal;
use crate::tdb::{LibtdbError, Tdb, TdbFile};

/// How long failed reads of the database are retried.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The pause between two reads.
const READ_INTERVAL: Duration = Duration::from_millis(2);

/// How many times the database is read. A single read can miss records if another record changes
/// concurrently.
const READS: usize = 5;

/// The database is read several times without locks, and a record counts only if at least this many reads
/// return it. A record that appears less often was read in the middle of a write, or existed only briefly.
const SEEN_MIN: usize = 2;

/// Returns the records of this node's tree connects, including those left by dead processes. A record that
/// changes during the call may be returned twice. The call returns after `READS` successful reads of the
/// database, even if the database keeps changing.
///
/// # Errors
///
/// [`StoreError`] if the database stays unreadable.
pub fn read(libtdb: &Tdb, location: &Location, layout: Layout) -> Result<Vec<TconGlobal>, StoreError> {
    let began_at = Instant::now();
    let mut node = None;
    let mut reads = Vec::new();
    while reads.len() < READS {
        match read_once(libtdb, location) {
            Ok((of_node, values)) => {
                node = of_node;
                reads.push(values);
            }
            Err(error) if began_at.elapsed() >= TIMEOUT => return Err(error),
            Err(_) => {}
        }
        thread::sleep(READ_INTERVAL);
    }
    let records = lasting(&reads).filter_map(|value| TconGlobal::decode(layout, value).ok());
    Ok(records.filter(|record| node.is_none_or(|node| record.server_id.vnn == node)).collect())
}

/// Returns the record values that appear in at least [`SEEN_MIN`] of the `reads`.
fn lasting(reads: &[Values]) -> impl Iterator<Item = &Vec<u8>> {
    let mut seen: BTreeMap<_, usize> = BTreeMap::new();
    for value in reads.iter().flatten() {
        *seen.entry(value).or_default() += 1;
    }
    seen.into_iter().filter(|(_, times)| *times >= SEEN_MIN).map(|(value, _)| value)
}

/// The record values that one pass over the database has returned, without their CTDB headers.
type Values = BTreeSet<Vec<u8>>;

/// Reads the database once. Returns this node's CTDB number (`None` outside a cluster) and the stored values.
fn read_once(libtdb: &Tdb, location: &Location) -> Result<(Option<u32>, Values), StoreError> {
    let (path, node) = match location {
        Location::Plain { lock_directory } => (lock_directory.join(Database::TconGlobal.file_name()), None),
        Location::Clustered { socket } => local_copy(socket)?,
    };
    let stored = match TdbFile::peek(libtdb, &path) {
        Err(LibtdbError::Open { source, .. }) if source.kind() == io::ErrorKind::NotFound => Vec::new(),
        stored => stored?,
    };
    let header_len = if node.is_some() { CTDB_HEADER_LEN } else { 0 };
    Ok((node, stored.iter().filter_map(|record| Some(record.value.get(header_len..)?.to_vec())).collect()))
}

/// Returns the path of this node's copy of the database, and this node's CTDB number. For this node's own
/// tree connects, that copy is always current, even if a recovery has made another node the master of their
/// records. The reason is that only the process that serves a tree connect changes its record.
fn local_copy(socket: &Path) -> Result<(PathBuf, Option<u32>), CtdbError> {
    let name = Database::TconGlobal.file_name();
    let mut connection = Connection::open(socket, TIMEOUT)?;
    let found = connection.find_databases(&[name])?;
    let id = *found.get(name).ok_or_else(|| CtdbError::NoSuchDatabase { name: name.to_owned() })?;
    Ok((connection.database_path(id)?, Some(connection.pnn().0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_counts_although_some_reads_miss_it_and_a_passing_one_does_not() {
        let reads =
            ["ab", "c", "ad", "", "ae"].map(|read| read.bytes().map(|value| vec![value]).collect::<Values>());
        assert_eq!(lasting(&reads).collect::<Vec<_>>(), [&vec![b'a']]);
    }
}
