//! Tests failovers with the SMB client of the Linux kernel and real programs.
//!
//! The unmodified `cifs.ko` runs in User Mode Linux, which needs no KVM. `tests/linux/make` installs it.

mod guest;
mod program;
pub mod programs;
mod report;
mod service;
pub mod wire;

pub use self::guest::{Guest, Kernel, Mount, Process};
pub use self::service::{Fault, Service};

/// The mount options that `docs/operating/clients.md` recommends.
pub const MOUNT_OPTIONS: &str = "sloppy,retrans=12,closetimeo=0";
