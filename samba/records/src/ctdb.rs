//! A client of CTDB, which uses the cluster's databases as a clustered smbd does.
//!
//! In a cluster, each volatile database is spread over the nodes. Each node keeps its copies of the records
//! in its own tdb file, called `NAME.tdb.N`. Each record has one *master*, which is the only node that may
//! change it. To change a record, a process first asks the local ctdbd to migrate the record to this node. It
//! then locks the record's hash chain in the local file, and checks that this node is still the master. After
//! that, it reads and writes the file directly. When a node dies, CTDB *recovers*: it collects the newest
//! remaining copy of every record. Records that existed only on the dead node are lost.
//!
//! - [`Connection`]: one connection to ctdbd, with blocking calls and timeouts.
//! - [`RecordHeader`]: what CTDB puts in front of every value in the file.
//! - [`Membership`]: whether this node's copies of records are current.
//! - [`crate::databases::ClusterStore`]: the databases of opens, read and edited by these rules.
//!
//! This client does not support CTDB's messages or public addresses. It can change the cluster's membership
//! in two ways. It can ban this node for a while ([`Connection::ban`]). It can also close the connections to
//! another node, so that CTDB treats the other node as dead ([`close_connections`]).

mod connection;
mod disconnect;
mod membership;
mod node_map;
mod packet;
mod record;
pub mod wire;

pub use connection::{Connection, CtdbError};
pub use disconnect::close_connections;
pub use membership::Membership;
pub use node_map::NodeStatus;
pub use packet::{DatabaseId, Pnn};
pub use record::RecordHeader;
pub use wire::PacketError;

/// The key of the record by which Samba 4.25 knows that the backups of persistent handles have been copied
/// into a volatile database. If the record is missing, Samba copies them all.
pub const MIGRATION_MARKER: &[u8] = b"DBWRAP_PERSISTENT_MIGRATION_MARKER\0";
