//! The gRPC services of this node. They decode requests, pass them on, and encode the responses. The service
//! for Raft is in [`cluster::raft`].

pub mod events;
pub mod handles;
mod listing;
pub(crate) mod ops;
mod share_listing;

#[cfg(test)]
mod tests;

use tonic_reflection::server::Builder;
use tonic_reflection::server::v1::{ServerReflection, ServerReflectionServer};

/// Maximum size in bytes of a request from an operator, a viewer or a tool. The largest field is a file path.
pub(crate) const REQUEST_LEN_MAX: usize = 16 * 1024;

/// The gRPC reflection service, for tools such as `grpcurl`.
///
/// # Panics
///
/// Panics only if the compiled-in descriptors are invalid, which would be a bug.
#[must_use]
pub fn reflection() -> ServerReflectionServer<impl ServerReflection> {
    let described = Builder::configure()
        .register_encoded_file_descriptor_set(proto::FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET);
    let server = described.build_v1().expect("the compiled-in descriptors are valid");
    server.max_decoding_message_size(REQUEST_LEN_MAX)
}
