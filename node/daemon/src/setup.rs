//! How a machine becomes a node. Nothing here prints, asks or starts a service.
//!
//! [`founding`] writes the files of a cluster of one node. That node has the certificate authority (CA), and
//! beside it the [`tokens`]. Another machine presents a token ([`joining`]), and the sidecar of the first
//! node admits it. All that tells one node from another is in its [`crate::node_file`] and its
//! certificate.
//!
//! Containers have no first node. Each makes its own files [`from_secret`].

pub(crate) mod admission;
pub mod founding;
pub mod from_secret;
pub mod joining;
pub mod smb_conf;
pub mod tokens;
