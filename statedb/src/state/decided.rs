//! SMB servers that let the cluster decide ([`Arbiter::Cluster`](super::Arbiter::Cluster)): which opens are
//! granted and reclaimed, and what they may cache. The rules are in `SEMANTICS.md`.
//!
//! - [`create`] decides a CREATE, with the help of [`contexts`], [`durability`], [`reconnect`], [`replay`]
//!   and [`app_instance`].
//! - [`caching`] says which oplocks and leases can exist together. [`breaks`] has the breaks in progress, and
//!   [`waiting`] the requests that wait for them.
//! - [`lock`], [`operate`], [`resiliency`] and [`session`] handle the client's requests after the CREATE.

mod app_instance;
pub(super) mod breaks;
mod caching;
pub(super) mod channel_sequence;
mod contexts;
mod create;
mod durability;
mod lock;
mod operate;
mod reconnect;
mod replay;
mod resiliency;
mod session;
pub(super) mod waiting;
