//! `clusterd` serves Samba's clustering socket in the place of ctdbd. `docs/internals/clusterd.md` explains
//! the design.
//!
//! `clusterd` runs as a separate process from the sidecar, because every Samba process exits when the
//! clustering socket closes. `clusterd` does not run Raft, and takes no decisions about membership. Instead,
//! the sidecar on the same node sends it the replicated state, and commits the changes that `clusterd`
//! proposes. Each time `clusterd` starts, it joins the cluster as a new *member*. It exits when that member
//! is removed.
//!
//! | module | what |
//! |---|---|
//! | `server` | one event loop: Samba's requests, the messages of members, the sidecar's updates |
//! | `records` | runs `protocol` for each volatile record, under its chain lock |
//! | `protocol` | who owns a volatile record. Pure, and checked by `tests/models/src/records.rs` |
//! | `persistent`, [`transfer`] | the files of the persistent databases; import and export |
//! | `numbering` | the numbers by which Samba knows the nodes |
//! | `tool`, `refusal` | the commands of `ctdb`; telling a process why it is refused |
//! | `link`, `handshake` | ordered, lossless channels between members |
//! | `connection`, `packet`, `key` | frames; Samba's packets; encryption |
//!
//! Unlike ctdbd, it has no recoveries, bans or event scripts, and the `ctdb` command cannot change anything.

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]

pub mod backup;
mod connection;
mod handshake;
mod key;
mod link;
mod numbering;
mod packet;
mod persistent;
mod protocol;
mod records;
mod refusal;
mod server;
mod tool;
pub mod transfer;

use std::path::PathBuf;

pub use connection::{Stream, codec};
pub use handshake::Network;
pub use key::Key;
pub use server::Server;

/// The highest allowed node id. Samba's node number is derived from the id, and CTDB's protocol reserves
/// higher numbers for special destinations.
pub const NODE_ID_MAX: u64 = 0xEFFF_FFFF;

/// Returns the free disk space, in bytes, that a transaction may need on a database of `database_len` bytes.
/// The estimate is generous, for two reasons. libtdb extends a file in large steps, by a quarter of its size
/// or by room for a hundred records. It also keeps the old contents until the commit.
fn space_for(database_len: u64) -> u64 {
    3 * database_len + (16 << 20)
}

/// Where a `clusterd` keeps its files.
#[derive(Clone, Debug)]
pub struct Paths {
    /// The sidecar's run directory, which is on an in-memory file system.
    pub run_dir: PathBuf,
    /// The directory for this node's copies of the persistent databases, on a local disk.
    pub data_dir: PathBuf,
}

impl Paths {
    /// The value of `ctdbd socket` in `smb.conf`.
    #[must_use]
    pub fn samba_socket(&self) -> PathBuf {
        self.run_dir.join("ctdbd.socket")
    }

    /// The socket to which the sidecar connects.
    #[must_use]
    pub fn control_socket(&self) -> PathBuf {
        self.volatile().join("control")
    }

    /// The datagram socket through which the sidecar passes other members' incoming connections to
    /// `clusterd`.
    #[must_use]
    pub fn peers_socket(&self) -> PathBuf {
        self.volatile().join("peers")
    }

    /// The directory of the volatile databases, which is emptied at each start. It is in memory, so that a
    /// stalled disk does not block opens.
    fn volatile(&self) -> PathBuf {
        self.run_dir.join("clusterd")
    }

    /// A symbolic link to the newest complete copy of the persistent databases.
    fn current(&self) -> PathBuf {
        self.data_dir.join("current")
    }

    /// Fails if the persistent databases were written by a release with another format.
    ///
    /// # Errors
    ///
    /// Fails if this release cannot read the data.
    pub fn check_format(&self) -> anyhow::Result<()> {
        Ok(statedb::store::directory::check(&self.data_dir, "current")?)
    }

    /// Returns true if this node has never received the cluster's persistent databases. In that case it has
    /// either no local copy of them, or only a copy that was written by an import.
    fn has_never_served(&self) -> bool {
        let current = self.current().read_link().ok();
        current.is_none_or(|name| name.to_string_lossy().starts_with(transfer::IMPORTED))
    }
}
