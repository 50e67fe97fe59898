//! Tests that a client gets its handle back after a node's death only if the file's data and the client's
//! cache are intact.
//!
//! The control of these tests is [`scene::Mode::Plain`]: the same steps on Samba without Holdfast, where the
//! failure is a lost connection.

mod busy_at_death;
mod deferred_opens;
mod deletions;
mod devices;
mod held_by_default;
pub(crate) mod held_responses;
mod power_cut;
mod refused_reclaims;
mod relaxed;
pub(crate) mod scene;
pub(crate) mod slow_changes;
mod stale_caches;
mod streams;
mod syncs;
mod write_time;
