//! The arguments that all commands share which query a node.

use clap::Args;

use super::output::Output;
use crate::cli::connect::Target;

/// The node to query, and the output format.
#[derive(Debug, Args)]
pub(super) struct Query {
    #[command(flatten)]
    pub(super) target: Target,
    /// The output format.
    #[arg(long, value_enum, default_value_t)]
    pub(super) output: Output,
}
