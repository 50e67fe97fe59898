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
//! - Decoding refuses values that the validated type cannot represent, or that SMB2 does not allow: ids of
//!   the wrong length, and invalid values of enumerations. The size of a whole message is not checked in this
//!   crate, but by the code that receives the message.

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]

pub mod convert;
mod error;
pub mod join;

pub use error::WireError;
/// Types generated from the `.proto` files, with one module for each package, such as `smb::v1`.
pub use packages::holdfast as pb;

/// The encoded descriptions of all services and messages, for gRPC reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = tonic::include_file_descriptor_set!("holdfast");

#[allow(
    missing_docs,
    clippy::all,
    clippy::pedantic,
    reason = "generated; the .proto files have the documentation"
)]
mod packages {
    tonic::include_proto!("packages");
}
