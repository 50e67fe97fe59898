//! How a machine becomes a node. These modules do not print anything, prompt the user or start services.
//!
//! [`founding`] writes the files for a cluster with a single node. This first node holds the certificate
//! authority (CA) and the join [`tokens`]. Another machine presents a token ([`joining`]), and the first
//! node's sidecar admits it. Nodes differ only in their [`crate::node_file`] and their certificate.
//!
//! A cluster of containers has no first node. Each container derives its files from a shared secret
//! ([`from_secret`]).

pub(crate) mod admission;
pub mod founding;
pub mod from_secret;
pub mod joining;
pub mod smb_conf;
pub mod tokens;
