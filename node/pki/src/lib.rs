//! How machines and people prove who they are. Nothing here knows Raft, Samba or a node's configuration.
//!
//! A cluster has its own certificate [`Authority`]. A machine presents one of its [`tokens`] in a [`join`],
//! and gets a certificate. From then on, it authenticates each connection with mutual [`tls`].

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]

mod authority;
pub mod join;
mod name;
pub mod tls;
pub mod tokens;

pub use authority::{
    Authority, DAY, Holder, Issued, PKI_DIR, RESERVED_DIR, VALID_FOR, VALID_FOR_DAYS, new_private_key,
    node_certificate, public_key,
};
pub use name::{CertificateName, Role};
