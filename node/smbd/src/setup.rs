//! What all other parts work with: the configuration, the installed Samba, the hooks, the shared page.

pub mod clusterd;
pub mod config;
pub(crate) mod context;
pub(crate) mod degraded;
pub mod hooks;
pub(crate) mod host;
pub mod installation;
pub(crate) mod key_filter;
pub mod observed;
pub(crate) mod problems;
mod saved_options;
pub(crate) mod shares;
pub mod timer_kills;
pub(crate) mod topology;
