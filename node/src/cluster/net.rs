//! Connections between machines: mutual TLS, roles, connection limits and the audit log.

pub mod access;
pub(crate) mod audit;
pub mod connection_limits;
pub(crate) mod hand_off;
pub(crate) mod host_names;
pub(crate) mod peer_stream;
pub mod pki;
pub mod tls;
pub mod transport;
