//! Makes a join token, if this node could admit the machine that presents it.

use std::time::Duration;

use anyhow::{Context, ensure};
use pki::Authority;
use pki::tokens::{Record, Role, Terms, Tokens};
use proto::join::Token;

use crate::config::Config;

/// Creates a token for a join through this node. The call blocks.
///
/// # Errors
///
/// Fails if this node would be unable to admit a machine on these `terms`, or if a file cannot be written.
pub fn invite(config: &Config, terms: Terms, valid_for: Duration) -> anyhow::Result<(Token, Record)> {
    let tokens = Tokens::beside(&config.node.tls)?;
    let own = config.own_entry().context("the configuration has no entry for this node")?;
    ensure!(terms.replaces != Some(own.id), "a node cannot admit its own replacement");
    if terms.role == Role::FileServer {
        ensure!(
            config.role() == Role::FileServer,
            "this node only votes, so it cannot give out the key of the file servers: move {} to a file server",
            Authority::beside(&config.node.tls).dir().display()
        );
        clusterd::Key::load(&config.key_file())?;
    }
    tokens.create(terms, valid_for, &own.address)
}
