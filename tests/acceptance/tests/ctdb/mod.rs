//! Samba clusters with CTDB: three real `ctdbd`s, each with an `smbd`.

mod ctdbds;
mod drain;
pub(crate) mod failover;
mod placing;
mod records;
mod without_holdfast;
