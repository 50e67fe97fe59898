//! The parameters of a client's CREATE.

use crate::abi::smbd::{Conn, FileId, Fsp, Name};

/// The values of CreateDisposition that never make a file: FILE_OPEN and FILE_OVERWRITE (MS-SMB2 2.2.13).
pub(crate) const OPEN: u32 = 1;
const OVERWRITE: u32 = 4;

/// FILE_SUPERSEDE, FILE_OVERWRITE and FILE_OVERWRITE_IF.
const OVERWRITING: [u32; 3] = [0, OVERWRITE, 5];

/// What a client's CREATE asks for.
#[derive(Clone, Copy)]
pub(crate) struct Wanted<'a> {
    pub(crate) conn: Conn<'a>,
    pub(crate) directory: Option<Fsp<'a>>,
    pub(crate) name: Name<'a>,
    pub(crate) access: u32,
    pub(crate) disposition: u32,
    /// The key of the lease in `leases.tdb`.
    pub(crate) lease: Option<[u8; 32]>,
    /// Whether it asks for handle caching on something that may be a file.
    pub(crate) may_be_durable: bool,
}

impl Wanted<'_> {
    /// The file that has the name.
    pub(crate) fn file(&self) -> Option<FileId> {
        let stat = self.name.stat();
        (stat.nlink != 0).then(|| self.conn.file_id(&stat))
    }

    pub(crate) fn may_create(&self) -> bool {
        ![OPEN, OVERWRITE].contains(&self.disposition)
    }

    /// The desired access, with each generic right replaced by its rights to the data (MS-SMB2 2.2.13.1.1).
    /// Overwriting needs FILE_WRITE_DATA, whatever the client has asked for.
    pub(crate) fn specific_access(&self) -> u32 {
        /// MAXIMUM_ALLOWED, GENERIC_ALL, GENERIC_EXECUTE, GENERIC_WRITE and GENERIC_READ.
        const GENERIC: [(u32, u32); 5] =
            [(1 << 25, 0x1), (1 << 28, 0x1_0027), (1 << 29, 0x20), (1 << 30, 0x6), (1 << 31, 0x1)];
        let map = |access, (generic, specific)| {
            if access & generic == 0 { access } else { access ^ generic | specific }
        };
        GENERIC.into_iter().fold(self.access, map)
            | if OVERWRITING.contains(&self.disposition) { 0x2 } else { 0 }
    }
}
