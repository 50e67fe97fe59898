//! Mends what Samba itself gets wrong in a failover, or cannot know.
//!
//! | module | contents |
//! |---|---|
//! | `interfaces` | the addresses that a multichannel client is offered |
//! | `previous_session` | a session setup that waits for a process that has been killed |
//! | `stale_leases` | the leases that Samba leaves behind for disconnected opens |
//! | `lock_view` | the locks that a reclaim sees |
//! | `persistent_locks` | the byte-range locks of persistent handles whose clients are away |
//! | `sticky_time` | a write time that a client has set, when a write is interrupted |
//! | `public_addresses` | the sockets at the public addresses, with `bind interfaces only` |

pub(crate) mod interfaces;
pub(crate) mod lock_view;
pub(crate) mod persistent_locks;
pub(crate) mod previous_session;
pub(crate) mod public_addresses;
pub(crate) mod stale_leases;
pub(crate) mod sticky_time;
