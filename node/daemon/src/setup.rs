//! How a machine becomes a node. These modules do not print anything, prompt the user or start services.
//!
//! [`founding`] writes the files for a cluster with a single node. This first node holds the certificate
//! authority (CA) and the join [`pki::tokens`]. To join, another machine presents a token ([`joining`]), and
//! the first node's sidecar admits that machine. The files of the nodes are identical, except for the
//! [`crate::node_file`] and the certificate.
//!
//! A cluster of containers has no first node. Each container derives its files from a shared secret
//! ([`from_secret`]).

pub(crate) mod admission;
pub mod founding;
pub mod from_secret;
pub mod inspection;
pub mod invitation;
pub mod joining;
pub mod smb_conf;
pub mod snapshot;
