//! The tree connects of the local smbd, from `smbXsrv_tcon_global.tdb`.
//!
//! The database is read without locks. A CTDB recovery locks all of it, and may wait for a process of smbd
//! that waits for the caller.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{io, thread};

use frame::{CTDB_HEADER_LEN, Database};

use crate::ctdb::{Connection, CtdbError};
use crate::databases::{Location, PlaceError, StoreError};
use crate::records::TconGlobal;
use crate::tdb::{LibtdbError, Tdb, TdbFile};
use crate::version::Layout;

/// How long the records may be unreadable.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The pause between two reads.
const READ_INTERVAL: Duration = Duration::from_millis(2);

/// The records of this node's tree connects, including those that dead processes have left. Blocks until two
/// reads agree. They soon do while no sidecar responds, because each process waits at its next tree connect.
///
/// # Errors
///
/// [`PlaceError::Store`] if the database cannot be read, [`PlaceError::Record`] if a record is damaged.
pub fn read(libtdb: &Tdb, location: &Location, layout: Layout) -> Result<Vec<TconGlobal>, PlaceError> {
    let (began_at, mut before) = (Instant::now(), None);
    loop {
        let read = read_once(libtdb, location, layout);
        let is_stable = before.is_some() && read.as_ref().ok() == before.as_ref();
        if is_stable || began_at.elapsed() >= TIMEOUT {
            return read;
        }
        before = read.ok();
        thread::sleep(READ_INTERVAL);
    }
}

fn read_once(libtdb: &Tdb, location: &Location, layout: Layout) -> Result<Vec<TconGlobal>, PlaceError> {
    let (path, node) = match location {
        Location::Plain { lock_directory } => (lock_directory.join(Database::TconGlobal.file_name()), None),
        Location::Clustered { socket } => local_copy(socket).map_err(StoreError::Ctdb)?,
    };
    let stored = match TdbFile::peek(libtdb, &path) {
        Err(LibtdbError::Open { source, .. }) if source.kind() == io::ErrorKind::NotFound => Vec::new(),
        stored => stored.map_err(StoreError::Tdb)?,
    };
    let header_len = if node.is_some() { CTDB_HEADER_LEN } else { 0 };
    let values = stored.iter().filter_map(|record| record.value.get(header_len..));
    let mut records = Vec::new();
    for value in values.filter(|value| !value.is_empty()) {
        let record = TconGlobal::decode(layout, value)?;
        records.extend(node.is_none_or(|node| record.server_id.vnn == node).then_some(record));
    }
    Ok(records)
}

/// The file with this node's copy of the database, and the number of this node. Only the process of a tree
/// connect changes its record, so the copy is current even if a recovery has made another node the master.
fn local_copy(socket: &Path) -> Result<(PathBuf, Option<u32>), CtdbError> {
    let name = Database::TconGlobal.file_name();
    let mut connection = Connection::open(socket, TIMEOUT)?;
    let found = connection.find_databases(&[name])?;
    let id = *found.get(name).ok_or_else(|| CtdbError::NoSuchDatabase { name: name.to_owned() })?;
    Ok((connection.database_path(id)?, Some(connection.pnn().0)))
}
