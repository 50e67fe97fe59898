//! What all commands that query a node have in common.

use clap::Args;

use super::output::Output;
use crate::cli::connect::Target;

/// The node to query, and the format of its answer.
#[derive(Debug, Args)]
pub(super) struct Query {
    #[command(flatten)]
    pub(super) target: Target,
    /// The format of the answer.
    #[arg(long, value_enum, default_value_t)]
    pub(super) output: Output,
}
