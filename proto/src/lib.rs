//! The wire and disk formats of Holdfast. This crate makes no decisions.
//!
//! - [`pb`] has the types that are generated from `proto/*.proto`. Their values are not checked.
//! - [`convert`] converts between these types and the checked types of `statedb`. `From` encodes and cannot
//!   fail. `TryFrom` decodes, and its error names the invalid field.
//!
//! # What must stay true
//!
//! - `TryFrom` restores exactly what `From` has encoded. Otherwise a node could commit an entry that its
//!   peers cannot read.
//! - Bytes that a release has written stay readable. `testdata` has samples, and a test decodes them.
//! - Values that a checked type cannot have, or that SMB2 does not allow, are refused here: lengths of ids,
//!   and values of enumerations. The receiver limits the size of whole messages.

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]

pub mod convert;
mod error;

pub use error::WireError;

/// The encoded descriptions of all services and messages, for gRPC reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = tonic::include_file_descriptor_set!("holdfast");

/// Types generated from the `.proto` files.
#[allow(
    missing_docs,
    clippy::all,
    clippy::pedantic,
    reason = "generated; the .proto files have the documentation"
)]
pub mod pb {
    /// Messages that SMB servers and the cluster share (`smb.proto`).
    pub mod smb {
        /// The first format.
        pub mod v1 {
            tonic::include_proto!("holdfast.smb.v1");
        }
    }
    /// Stored data (`storage.proto`, `history.proto`).
    pub mod storage {
        /// The first format.
        pub mod v1 {
            tonic::include_proto!("holdfast.storage.v1");
        }
    }
    /// Node to node (`raft.proto`).
    pub mod raft {
        /// The first format.
        pub mod v1 {
            tonic::include_proto!("holdfast.raft.v1");
        }
    }
    /// SMB server to sidecar (`handles.proto`).
    pub mod handles {
        /// The first format.
        pub mod v1 {
            tonic::include_proto!("holdfast.handles.v1");
        }
    }
    /// Sidecar to SMB server and to operators (`events.proto`).
    pub mod events {
        /// The first format.
        pub mod v1 {
            tonic::include_proto!("holdfast.events.v1");
        }
    }
    /// `clusterd` to its sidecar and to other members (`clusterd.proto`).
    pub mod clusterd {
        /// The first format.
        pub mod v1 {
            tonic::include_proto!("holdfast.clusterd.v1");
        }
    }
    /// Operator to node (`ops.proto`).
    pub mod ops {
        /// The first format.
        pub mod v1 {
            tonic::include_proto!("holdfast.ops.v1");
        }
    }
}
