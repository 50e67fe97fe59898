//! One start of `smbd`, from its registration to its drain or its death.

pub(crate) mod departed_addresses;
pub(crate) mod drain;
pub(crate) mod incarnation;
pub mod mode;
pub(crate) mod observer;
pub(crate) mod registrar;
pub(crate) mod storage;
