//! A small SMB2 client for tests and load generators. It supports only the features that they need in order
//! to behave like a Windows machine with durable handles.
//!
//! ```no_run
//! # async fn example() -> Result<(), harness::smb_client::SmbError> {
//! use harness::smb_client::{Client, Credentials, CreateRequest};
//!
//! let client = Client::new(Credentials::new("alice", "secret"));
//! let session = client.connect("127.0.0.1:445".parse().unwrap()).await?;
//! let share = session.tree_connect(r"\\127.0.0.1\share").await?;
//! let file = share.create(CreateRequest::durable_v2_with_lease("a.txt")).await?;
//! session.drop_connection().await;
//!
//! let session = client.reconnect("127.0.0.2:445".parse().unwrap(), session.id()).await?;
//! let share = session.tree_connect(r"\\127.0.0.2\share").await?;
//! let same_file = share.create(file.reconnect_request()).await?;
//! assert_eq!(same_file.file_id().persistent, file.file_id().persistent);
//! # Ok(()) }
//! ```
//!
//! The client speaks dialect 3.0.2, which has durable handles v2 and leases v2 but is simpler than 3.1.1: it
//! needs neither a pre-authentication hash nor signed tree connects. Requests are never signed, so a server
//! that requires signing causes [`SmbError::Protocol`]. There is no encryption, channel binding or DFS.
//!
//! What must stay true:
//! - Every request is answered, refused or timed out within [`Client::request_timeout`]. The server may still
//!   have carried out a request that timed out.
//! - Requests on one connection are multiplexed by MessageId. All handles are cheap to clone, and any number
//!   of tasks may use them at the same time, limited by the credits that the server grants.
//! - Malformed data results in an error that names the structure and the problem, never in a panic.
//!
//! This client shares no code with the SMB server or with Holdfast. With shared code, both sides could have
//! the same encoding bug, and the tests would not notice it.

mod client;
mod connection;
mod error;
mod ntlm;
mod operations;
mod types;
mod wire;

pub use client::{Client, Opened, Session, Tree};
pub use connection::Breaks;
pub use connection::transport_codec;
pub use error::{NtStatus, SmbError};
pub use operations::Visit;
pub use types::{
    AccessMask, Break, ClientGuid, ClientSystem, Command, CreateAction, CreateDisposition, CreateGuid,
    CreateOptions, CreateRequest, CreateResponse, Credentials, Durability, DurableV2Response, FileAttributes,
    FileId, Lease, LeaseKey, LeaseState, LeaseVersion, LockElement, LockSequence, OplockLevel, ShareAccess,
};
