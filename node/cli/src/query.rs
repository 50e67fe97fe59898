//! The common arguments of the commands that query a node.

use clap::Args;
use serde_json::Value;

use super::names;
use super::output::{Output, json_lines, print};
use crate::connect::{Connection, Target, ask};

/// The node to query, and the output format.
#[derive(Debug, Args)]
pub(super) struct Query {
    #[command(flatten)]
    pub(super) target: Target,
    /// The output format.
    #[arg(long, value_enum, default_value_t)]
    pub(super) output: Output,
}

impl Query {
    /// Connects to the node, learns the names of all nodes, and runs `question` to completion.
    pub(super) fn ask<T>(
        &self,
        question: impl AsyncFnOnce(&Connection) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        ask(async {
            let node = self.target.connect().await?;
            names::learn(&node.status().await?);
            question(&node).await
        })
    }

    /// Prints the result of a command in the chosen format.
    pub(super) fn print(&self, documents: impl IntoIterator<Item = Value>, text: &str) -> anyhow::Result<()> {
        match self.output {
            Output::Json => print(&json_lines(documents)).map(drop),
            Output::Table => print(text).map(drop),
        }
    }
}
