//! Follows each run of `smbd` from its registration until it is drained or dies.

pub(crate) mod departed_addresses;
pub(crate) mod drain;
pub(crate) mod incarnation;
pub(crate) mod later_generation;
pub(crate) mod missed_examinations;
pub(crate) mod moves;
pub(crate) mod moving_addresses;
pub(crate) mod registrar;
pub(crate) mod server_addresses;
pub(crate) mod storage;
pub(crate) mod unsafe_shares;
