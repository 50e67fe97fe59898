//! Connections between machines: transports, roles, connection limits and the audit log.

pub mod access;
pub mod audit;
mod authorize;
pub mod connection_limits;
pub mod hand_off;
pub(crate) mod host_names;
pub mod listen;
pub(crate) mod peer_stream;
pub mod transport;

/// What a gRPC method returns.
pub type RpcResult<T> = Result<tonic::Response<T>, tonic::Status>;
