//! The processes of `smbd`: which ones belong to this node, and the connection to each.

pub(crate) mod admission;
pub(crate) mod connection;
pub(crate) mod file_state;
pub mod processes;
pub(crate) mod refused;
pub(crate) mod strangers;
pub(crate) mod unconnected_processes;
pub mod unprotected;
