//! `holdfast shares`: lists the shares, moves them, and excludes some from protection.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use daemon::config::Config;
use serde::Deserialize;
use statedb::ShareName;
use toml::{Spanned, Value};

use super::output::print;
use super::query::Query;
use super::share_moves::{self, Move, Sync};
use super::status;

/// The arguments of `holdfast shares`. The subcommand is optional.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct Shares {
    #[command(subcommand)]
    verb: Option<Verb>,
    #[command(flatten)]
    list: Query,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Moves one share to another node, which may be a remote one. It checks first, and shows each step.
    Move(Move),
    /// Updates a node's delayed copy of a share with its `sync` hooks. Does nothing if that node has the
    /// current copy, so it can run on a schedule at both sites.
    Sync(Sync),
    /// Ends the move or the synchronisation of a share, or dismisses the warning about one that has failed.
    Cancel {
        #[command(flatten)]
        query: Query,
        /// The name of the share.
        share: String,
    },
    /// Excludes shares from protection, for example shares on a local disk. Run this command on each file
    /// server.
    Unprotect {
        /// This node's configuration file, which the command edits.
        #[arg(long, value_name = "FILE", env = "HOLDFAST_CONFIG")]
        #[arg(default_value = "/etc/holdfast/holdfast.toml")]
        config: PathBuf,
        /// The names of the shares, as in smb.conf.
        #[arg(value_name = "NAME", required = true)]
        names: Vec<String>,
    },
}

pub(super) fn run(shares: &Shares) -> anyhow::Result<()> {
    match &shares.verb {
        None => status::shares(&shares.list),
        Some(Verb::Move(arguments)) => share_moves::move_share(arguments),
        Some(Verb::Sync(arguments)) => share_moves::sync(arguments),
        Some(Verb::Cancel { query, share }) => share_moves::cancel(query, share),
        Some(Verb::Unprotect { config, names }) => unprotect(config, names),
    }
}

fn unprotect(path: &Path, names: &[String]) -> anyhow::Result<()> {
    let file = path.display();
    let samba = Config::load(path)?.samba;
    let samba =
        samba.with_context(|| format!("{file} has no [samba]: run this command on the file servers"))?;
    let mut text = fs::read_to_string(path).with_context(|| format!("cannot read {file}"))?;
    let conf = samba::config::SambaConfig::read(&samba.testparm, &samba.smb_conf).ok();
    let mut message = String::new();
    for name in names.iter().map(|name| ShareName::new(name)) {
        text = with_unprotected(&text, &name)
            .with_context(|| format!("cannot change {file}: edit [samba] unprotected_shares by hand"))?;
        message += &format!("[{name}] is in unprotected_shares of {file}.\n");
        // An unknown share is not an error, because it may exist only on another file server.
        if conf.as_ref().is_some_and(|conf| conf.shares.iter().all(|share| share.name != name)) {
            message += &format!("This machine's smb.conf has no section [{name}]. Check the spelling.\n");
        }
    }
    support::files::rewrite(path, text.as_bytes()).with_context(|| format!("cannot write {file}"))?;
    message += "\nRun this command on each file server. It takes effect when the sidecar restarts. Restart one at a time:\n\n    systemctl restart holdfast\n";
    print(&message).map(drop)
}

/// The byte positions in the text of a configuration file that are needed to insert a share into
/// `unprotected_shares`.
#[derive(Deserialize)]
struct Positions {
    samba: SambaPositions,
}

#[derive(Deserialize)]
struct SambaPositions {
    smb_conf: Spanned<String>,
    unprotected_shares: Option<Spanned<Vec<String>>>,
}

/// Adds a share to `unprotected_shares` unless it is already listed. The function only inserts text, so all
/// comments are preserved.
fn with_unprotected(text: &str, name: &ShareName) -> anyhow::Result<String> {
    let samba = toml::from_str::<Positions>(text)?.samba;
    let quoted = Value::from(name.as_str());
    let mut text = text.to_owned();
    match samba.unprotected_shares {
        Some(list) if list.get_ref().iter().any(|listed| ShareName::new(listed) == *name) => {}
        Some(list) => {
            let separator = if list.get_ref().is_empty() { "" } else { ", " };
            text.insert_str(list.span().start + 1, &format!("{quoted}{separator}"));
        }
        None => {
            let value_end = samba.smb_conf.span().end;
            let line_end = text[value_end..].find(['\r', '\n']).map_or(text.len(), |rest| value_end + rest);
            text.insert_str(line_end, &format!("\nunprotected_shares = [{quoted}]"));
        }
    }
    let changed = toml::from_str::<Config>(&text)?.samba;
    ensure!(changed.is_some_and(|samba| samba.unprotected().contains(name)), "[samba] has an unusual form");
    Ok(text)
}

#[cfg(test)]
mod tests {
    use daemon::setup::founding::SAMPLE;

    use super::*;

    #[test]
    fn a_share_is_added_once_and_all_other_text_stays() {
        let config = |line: &str| SAMPLE.replace("/smb.conf\"\n", &format!("/smb.conf\" # ours\n{line}"));
        for (before, after) in [
            ("", "unprotected_shares = [\"new\"]\n"),
            ("unprotected_shares = [] # none\n", "unprotected_shares = [\"new\"] # none\n"),
            ("unprotected_shares = ['a', # why\n]\n", "unprotected_shares = [\"new\", 'a', # why\n]\n"),
            ("unprotected_shares = ['NEW']\n", "unprotected_shares = ['NEW']\n"),
        ] {
            assert_eq!(with_unprotected(&config(before), &ShareName::new("New")).unwrap(), config(after));
        }
    }
}
