//! A handle comes back only with its data: what happens to files, and to what clients know about them, when
//! a node dies.
//!
//! The control of these tests is [`scene::Mode::Plain`]: the same steps on Samba without Holdfast, where the
//! failure is a lost connection.

mod deferred_opens;
mod deletions;
mod devices;
mod power_cut;
mod refused_reclaims;
mod relaxed;
pub(crate) mod scene;
mod stale_caches;
mod syncs;
mod write_time;
