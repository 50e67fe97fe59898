//! Databases and error codes, with the names of libtdb and Samba.

/// One of the volatile databases in which Samba keeps the state of open files.
///
/// The numbers are part of the protocol, and are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Database {
    /// `smbXsrv_open_global.tdb`, which has one record for each SMB open. The key is the open's global id
    /// (four bytes, big endian).
    OpenGlobal = 0,
    /// `locking.tdb`: the share modes of a file, by file id (24 bytes).
    Locking = 1,
    /// `leases.tdb`: a lease, by client guid and lease key (32 bytes).
    Leases = 2,
    /// `brlock.tdb`: the byte-range locks of a file, by file id (24 bytes).
    Brlock = 3,
    /// `smbXsrv_tcon_global.tdb`: a tree connect by its global id (four bytes, big endian).
    TconGlobal = 4,
}

impl Database {
    /// All databases, in numerical order.
    pub const ALL: [Self; 5] =
        [Self::OpenGlobal, Self::Locking, Self::Leases, Self::Brlock, Self::TconGlobal];

    /// The name of the database's file in Samba's `lock directory`.
    pub const fn file_name(self) -> &'static str {
        match self {
            Self::OpenGlobal => "smbXsrv_open_global.tdb",
            Self::Locking => "locking.tdb",
            Self::Leases => "leases.tdb",
            Self::Brlock => "brlock.tdb",
            Self::TconGlobal => "smbXsrv_tcon_global.tdb",
        }
    }

    /// The database with this file name in Samba's `lock directory`; `None` for any other file. For the files
    /// of CTDB, see [`DatabaseFile`].
    pub fn from_file_name(file_name: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|database| database.file_name().as_bytes() == file_name)
    }

    /// The database with this number in the protocol.
    pub fn from_wire(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|database| *database as u8 == number)
    }
}

impl std::fmt::Display for Database {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.file_name())
    }
}

/// A file of one of the databases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DatabaseFile {
    /// The database.
    pub database: Database,
    /// Whether it belongs to CTDB. Its name is then `NAME.tdb.N`, where N is the number of the CTDB node, and
    /// each value begins with a header of [`CTDB_HEADER_LEN`] bytes.
    pub is_clustered: bool,
}

/// Length of CTDB's header in front of each value. The header says which node has the record, and how often
/// the record has moved. A value that consists only of the header means that there is no record.
pub const CTDB_HEADER_LEN: usize = 24;

/// The flags in CTDB's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CtdbFlags(pub u32);

impl CtdbFlags {
    /// Samba also keeps the record in a persistent database, for a persistent handle (since Samba 4.25).
    pub const PERSISTENT: u32 = 1;
    /// A process is copying the record to Samba's persistent database. While this flag is set, the server id
    /// of that process is stored between the header and the value.
    pub const IN_PROGRESS: u32 = 2;
    /// Other nodes have copies of the record.
    pub const HAS_COPIES: u32 = 0x0001_0000;
    /// At least one other node has a non-empty copy of the record, so changes to the record are mirrored to
    /// the other nodes' copies. Only Holdfast sets this flag.
    pub const IS_SHARED: u32 = 0x0080_0000;
    /// CTDB_REC_RO_HAVE_READONLY: this copy is current, so Samba reads it without asking the cluster daemon.
    pub const IS_READABLE: u32 = 0x0200_0000;

    /// Reads the flags from the header of a stored record. If the record is too short, no flag is set.
    pub fn of(stored: &[u8]) -> Self {
        Self(stored.get(16..).and_then(<[u8]>::first_chunk).map_or(0, |flags| u32::from_ne_bytes(*flags)))
    }

    /// Whether one of these flags is set.
    pub fn has(self, flags: u32) -> bool {
        self.0 & flags != 0
    }

    /// Where the value begins in the stored record.
    pub fn value_offset(self) -> usize {
        const SERVER_ID_LEN: usize = 24;
        CTDB_HEADER_LEN + if self.has(Self::IN_PROGRESS) { SERVER_ID_LEN } else { 0 }
    }
}

impl DatabaseFile {
    /// Parses the name of a database file; `None` unless it belongs to a [`Database`].
    pub fn from_name(file_name: &[u8]) -> Option<Self> {
        if let Some(database) = Database::from_file_name(file_name) {
            return Some(Self { database, is_clustered: false });
        }
        let dot = file_name.iter().rposition(|byte| *byte == b'.')?;
        let name = file_name.get(..dot)?;
        let number = file_name.get(dot + 1..)?;
        if number.is_empty() || !number.iter().all(u8::is_ascii_digit) {
            return None;
        }
        Some(Self { database: Database::from_file_name(name)?, is_clustered: true })
    }

    /// Where the value begins in a record of this file. `stored` must contain at least the record's header.
    pub fn value_offset(self, stored: &[u8]) -> usize {
        if self.is_clustered { CtdbFlags::of(stored).value_offset() } else { 0 }
    }
}

/// libtdb's `enum TDB_ERROR`: the result of `tdb_error()` after a failed call.
///
/// `smbd` maps this error to the NTSTATUS that it sends to its client. So when Holdfast refuses an operation,
/// it picks the error that yields the intended status. The comment on each variant names the status that
/// Samba 4.17 sends if that error keeps it from storing the record of a tree connect or of a durable open.
/// There is no variant for `TDB_SUCCESS`, because Samba would map it to `STATUS_OK` even though the record
/// was not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum TdbError {
    /// `STATUS_INTERNAL_DB_CORRUPTION`.
    Corrupt = 1,
    /// `STATUS_UNEXPECTED_IO_ERROR`.
    Io = 2,
    /// `STATUS_FILE_LOCK_CONFLICT`.
    Lock = 3,
    /// `STATUS_NO_MEMORY`.
    Oom = 4,
    /// `STATUS_OBJECT_NAME_COLLISION`.
    Exists = 5,
    /// A required lock is not held.
    NoLock = 6,
    /// A wait for a lock has timed out.
    LockTimeout = 7,
    /// `STATUS_NOT_FOUND`. If this error kept `smbd` from storing an open's record, the shim changes the
    /// status to `STATUS_OBJECT_NAME_NOT_FOUND`.
    NoExist = 8,
    /// `STATUS_INVALID_PARAMETER`.
    Einval = 9,
    /// `STATUS_ACCESS_DENIED`.
    RdOnly = 10,
    /// `STATUS_INTERNAL_ERROR`.
    Nesting = 11,
}

impl TdbError {
    /// All errors, in numerical order.
    pub const ALL: [Self; 11] = [
        Self::Corrupt,
        Self::Io,
        Self::Lock,
        Self::Oom,
        Self::Exists,
        Self::NoLock,
        Self::LockTimeout,
        Self::NoExist,
        Self::Einval,
        Self::RdOnly,
        Self::Nesting,
    ];

    /// The error with this number, which is the same in libtdb and in the protocol.
    pub fn from_wire(number: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|error| *error as u8 == number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_known_by_its_name_and_by_whether_ctdb_has_numbered_it() {
        for database in Database::ALL {
            let name = database.file_name();
            let file = |name: &str| DatabaseFile::from_name(name.as_bytes());
            assert_eq!(file(name), Some(DatabaseFile { database, is_clustered: false }));
            for number in ["0", "2", "31", "4294967295"] {
                let clustered = Some(DatabaseFile { database, is_clustered: true });
                assert_eq!(file(&format!("{name}.{number}")), clustered, "{number}");
            }
            for other in [".", ".x", ".1x", ".-1", "0", ".0.", ".0.1", ".bak"] {
                assert_eq!(file(&format!("{name}{other}")), None, "{other}");
            }
        }
        for other in ["", ".", ".0", "locking", "notify.tdb.0"] {
            assert_eq!(DatabaseFile::from_name(other.as_bytes()), None, "{other:?}");
        }
    }
}
