//! Directs clients to a node that serves their share.

pub mod dfs;
pub mod idle_clients;
pub mod public_addresses;
