//! `holdfast token`: manages the tokens that new machines use to join the cluster.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use daemon::config::Config;
use daemon::node_file::Role;
use daemon::setup::invitation::invite;
use pki::tokens::{Record, Terms, Tokens, VALID_FOR};
use proto::join;
use serde_json::{Value, json};

use super::connect::{ask, connect_to_socket};
use super::machine::PACKAGED_CONFIG;
use super::output::{Output, Rows, json_lines, local_time, print, rfc3339};

#[derive(Debug, Subcommand)]
pub(super) enum Token {
    /// Creates a join token, and prints it.
    Create(Create),
    /// Lists the tokens, without their secrets.
    List(Common),
    /// Revokes a token. Machines that have already joined with it remain in the cluster.
    Revoke {
        #[command(flatten)]
        common: Common,
        /// The id that `holdfast token list` shows.
        id: String,
    },
}

#[derive(Debug, Args)]
pub(super) struct Create {
    #[command(flatten)]
    common: Common,
    /// The role of the machine that joins with this token.
    #[arg(value_enum)]
    role: Role,
    /// How long the token is valid, such as 90s, 30m, 12h or 7d. Defaults to one day.
    #[arg(long, value_name = "TIME", value_parser = duration)]
    valid_for: Option<Duration>,
    /// The number of machines that may join with this token.
    #[arg(long, value_name = "NUMBER", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    uses: u32,
    /// The name or id of a lost node that the new machine will replace.
    #[arg(long, value_name = "NODE", conflicts_with = "uses")]
    replace: Option<String>,
}

#[derive(Debug, Args)]
pub(super) struct Common {
    /// This node's configuration file.
    #[arg(long, value_name = "FILE", env = "HOLDFAST_CONFIG", default_value = PACKAGED_CONFIG)]
    config: PathBuf,
    /// The output format.
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

fn duration(text: &str) -> anyhow::Result<Duration> {
    let units = [('s', 1), ('m', 60), ('h', 60 * 60), ('d', 24 * 60 * 60)];
    let in_unit =
        |(unit, seconds): (char, u32)| text.strip_suffix(unit)?.parse::<u32>().ok()?.checked_mul(seconds);
    let seconds = units.into_iter().find_map(in_unit).context("write it like 90s, 30m, 12h or 7d")?;
    ensure!(seconds > 0, "the token would never be valid");
    Ok(Duration::from_secs(seconds.into()))
}

/// The end of a sentence that says how a machine joins with `token`. The token is no argument, because all
/// users of a machine can read the arguments of its processes.
pub(super) fn instruction(token: &join::Token) -> String {
    format!("run `holdfast join`, and enter this token:\n\n    {token}")
}

pub(super) fn run(verb: &Token) -> anyhow::Result<()> {
    let (Token::Create(Create { common, .. }) | Token::List(common) | Token::Revoke { common, .. }) = verb;
    let config = Config::load(&common.config)?;
    let tokens = Tokens::beside(&config.node.tls)?;
    let (documents, text) = match verb {
        Token::Create(wanted) => create(&config, wanted)?,
        Token::List(_) => {
            let records = tokens.list()?;
            let mut table = Rows::whole(["ID", "ROLE", "USED", "EXPIRES", "STATE"]);
            (records.iter().map(document).collect(), table.page(records.iter().map(row)))
        }
        Token::Revoke { id, .. } => {
            tokens.revoke(id)?;
            (vec![json!({ "id": id })], format!("The token {id} is revoked."))
        }
    };
    match common.output {
        Output::Json => print(&json_lines(documents)).map(drop),
        Output::Table => print(&text).map(drop),
    }
}

fn create(config: &Config, wanted: &Create) -> anyhow::Result<(Vec<Value>, String)> {
    let replaces = wanted.replace.as_deref().map(|node| id_of(config, node)).transpose()?;
    let terms = Terms { role: wanted.role, uses: wanted.uses, replaces };
    let had_key = config.key_file().exists();
    let (token, record) = invite(config, terms, wanted.valid_for.unwrap_or(VALID_FOR))?;
    if !had_key && config.key_file().exists() {
        eprintln!(
            "Made {}. Each other file server fetches it with `holdfast join`.",
            config.key_file().display()
        );
    }
    let text = format!(
        "The token {} is valid until {}. Keep it secret. On the {}{}, {}",
        record.id(),
        local_time(record.expires_at_ms),
        terms.role,
        replaces.map(|id| format!(" that replaces node {id}")).unwrap_or_default(),
        instruction(&token)
    );
    let expires_at = rfc3339(record.expires_at_ms);
    Ok((vec![json!({ "id": record.id(), "token": token.to_string(), "expires_at": expires_at })], text))
}

fn id_of(config: &Config, wanted: &str) -> anyhow::Result<u64> {
    let status = ask(async { connect_to_socket(&config.node.operator_socket).await?.status().await })?;
    let node = status.nodes.iter().find(|node| node.name == wanted || wanted.parse() == Ok(node.node_id));
    Ok(node.with_context(|| format!("the cluster has no node {wanted:?}: see `holdfast nodes`"))?.node_id)
}

fn document(record: &Record) -> Value {
    json!({
        "id": record.id(),
        "role": record.terms.role,
        "replaces": record.terms.replaces,
        "uses": record.terms.uses,
        "used": record.used(),
        "expires_at": rfc3339(record.expires_at_ms),
        "state": record.state().to_string(),
    })
}

fn row(record: &Record) -> [String; 5] {
    let Terms { role, uses, replaces } = record.terms;
    [
        record.id().to_owned(),
        replaces.map_or_else(|| role.to_string(), |id| format!("{role}, replaces node {id}")),
        format!("{} of {uses}", record.used()),
        local_time(record.expires_at_ms),
        record.state().to_string(),
    ]
}
