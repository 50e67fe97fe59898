//! The command line: `holdfast run`, and the commands of operators.
//!
//! Each subcommand has its own module, which defines its arguments and its output. This file contains only
//! the list of subcommands and the exit codes. Subcommands reach a node through [`connect`]. On that node,
//! `api/rpc/ops.rs` handles their calls.

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]
#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test waits for its tasks"))]

mod activation;
mod addresses;
mod archive;
mod backup;
mod check_scripts;
mod client_check;
mod close_reasons;
mod config;
pub mod connect;
mod container;
mod databases;
mod dfs;
mod doctor;
mod drill;
mod events;
mod failovers;
mod findings;
mod from_ctdb;
mod handles;
mod in_container;
mod init;
mod join;
mod last_exit;
mod leader;
mod local_shares;
mod machine;
mod membership;
mod names;
mod nodes;
mod output;
mod pki;
mod preflight;
mod prompt;
mod query;
mod quorum;
mod ready;
mod report;
mod restore;
mod samba_check;
mod settings;
mod share_moves;
mod shares;
mod status;
mod token;
mod ui;
mod volume;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{env, io, thread};

use anyhow::Context;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;
use daemon::telemetry;
use statedb::ClusterVersion;
use support::error_chain::chain;
use support::log_queue::LOG;

use self::findings::{NeedsAttention, Severity};

/// The list of exit codes, printed after the help of every command.
const EXIT_CODES: &str = "\
Exit codes:
  0  The command succeeded, and nothing needs attention.
  1  The command failed. The reason is printed to standard error.
  2  The command line is invalid.
  3  The command succeeded, but found something that needs attention.
  4  `init` or `join` failed, and could not put everything back.
`status`, `doctor` and `ready` use Nagios exit codes: 0 OK, 1 warning, 2 critical, 3 unknown.";

/// Keeps the durable handles of SMB clients alive when their file server node dies.
#[derive(Debug, Parser)]
#[command(name = "holdfast", version = daemon::version(), about)]
#[command(max_term_width = 100, after_help = EXIT_CODES)]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Creates a cluster with this file server as its first node, and prints the commands for adding other
    /// machines.
    #[command(after_help = init::EXAMPLE)]
    Init(init::Init),
    /// Adds this machine to the cluster that issued the token. If the command fails, you can run it again.
    Join(join::Join),
    /// Creates, lists and revokes join tokens. Run this command on a file server.
    #[command(subcommand)]
    Token(token::Token),
    /// Runs the sidecar of this node until it receives SIGTERM or SIGINT.
    Run {
        /// The configuration file.
        #[arg(long, value_name = "FILE", env = "HOLDFAST_CONFIG")]
        config: PathBuf,
    },
    /// Runs clusterd, which replaces ctdbd as Samba's clustering daemon. Samba exits if clusterd stops.
    Clusterd {
        /// The configuration file.
        #[arg(long, value_name = "FILE", env = "HOLDFAST_CONFIG")]
        config: PathBuf,
    },
    /// Runs the sidecar, clusterd and Samba without systemd. Drains the node when it receives SIGTERM.
    #[command(after_help = container::VARIABLES)]
    Container,
    /// Shows whether every durable handle is protected and how many node failures the cluster can tolerate,
    /// followed by the nodes, shares and warnings.
    Status(status::Status),
    /// Tests a failover by moving a node's clients away and back, and reports what happened to each handle.
    Drill(drill::Arguments),
    /// Lists, drains and removes nodes. The list shows each node's health and replication lag.
    #[command(visible_alias = "node")]
    Nodes(nodes::Nodes),
    /// Lists the shares and the nodes that serve them, moves shares, or excludes them from protection.
    Shares(shares::Shares),
    /// Lists, inspects and closes the file handles that the cluster protects.
    Handles(Box<handles::Handles>),
    /// Shows the event log: handles that were reclaimed, refused or closed, nodes that went up or down,
    /// oplock and lease breaks.
    Events(events::Events),
    /// Shows past failovers and drains, including their steps and how close the handles came to expiring.
    Failovers(failovers::Failovers),
    /// Shows the cluster in a browser, until Ctrl-C is pressed.
    Ui(ui::Ui),
    /// Shows or changes the timeouts and limits of the cluster.
    #[command(subcommand)]
    Settings(settings::Settings),
    /// Manages the DFS links, which refer clients to the node that serves a share.
    #[command(subcommand)]
    Dfs(dfs::Dfs),
    /// Lists, adds, removes and moves the public addresses, to which clients connect.
    #[command(subcommand)]
    Addresses(addresses::Addresses),
    /// Imports and exports the persistent databases that the nodes share through clusterd.
    #[command(subcommand)]
    Databases(databases::Databases),
    /// Shows the configuration of this node.
    #[command(subcommand)]
    Config(config::Config),
    /// Transfers the leadership of the cluster.
    #[command(subcommand)]
    Leader(leader::Leader),
    /// Checks the quorum, forces this node to serve alone without one, or restores normal operation.
    #[command(subcommand)]
    Quorum(quorum::Quorum),
    /// Repairs the volume that Holdfast moves, and acts as DRBD's fence handler.
    #[command(subcommand)]
    Volume(volume::Volume),
    /// Lists the supported Samba versions.
    #[command(subcommand)]
    Samba(samba_check::Samba),
    /// Issues, renews and revokes the certificates of nodes and operators.
    #[command(subcommand)]
    Pki(pki::Pki),
    /// Checks this node's configuration, its Samba and the cluster. Works even if the sidecar is down.
    Doctor(doctor::Doctor),
    /// Reports through its exit code whether clients should be sent to this node. This check is intended for
    /// Pacemaker and keepalived.
    Ready(ready::Ready),
    /// Backs up the configuration, keys, settings and Samba's shared databases, without interrupting clients.
    Backup(backup::Backup),
    /// Restores a node from a backup onto this machine. Does not overwrite files or start services.
    Restore(restore::Restore),
    /// Collects diagnostics for a bug report, omitting secrets and names. Works even if the sidecar is down.
    Report(report::Report),
    /// Prints a shell completion script.
    Completions {
        /// The shell to generate the script for.
        shell: Shell,
    },
    /// Writes the manual pages.
    Man {
        /// An existing directory, such as /usr/local/share/man/man1.
        directory: PathBuf,
    },
}

/// The subcommands by task, as the help lists them.
const GROUPS: &[(&str, &[&str])] = &[
    ("Set up", &["init", "join", "token", "addresses", "dfs"]),
    ("Look", &["status", "handles", "failovers", "events", "ui"]),
    ("Maintain", &["nodes", "shares", "drill", "settings", "config", "backup", "pki", "leader"]),
    ("Repair", &["doctor", "quorum", "volume", "restore", "databases", "samba", "report"]),
    ("For services and packages", &["run", "clusterd", "container", "ready", "completions", "man"]),
];

/// The exit code when something needs attention.
const NEEDS_ATTENTION: u8 = 3;

/// The exit code when a failed setup has left changes behind.
const NOT_PUT_BACK: u8 = 4;

/// systemd sets this environment variable for each start of a service (systemd.exec(5)).
const SET_BY_SYSTEMD: &str = "INVOCATION_ID";

/// Under systemd, a failing sidecar waits until it has run for this long before it exits. The unit restarts
/// the sidecar without delay, so a tight crash loop would otherwise flood the log and hide the cause.
const FAILS_AFTER: Duration = Duration::from_secs(1);

/// The definition of the command line.
#[must_use]
pub fn command() -> clap::Command {
    let command = Cli::command();
    // clap lists all subcommands under one heading.
    let list = |(heading, names): &(&str, &[&str])| {
        let listed = names.iter().filter_map(|name| command.find_subcommand(name)).cloned();
        let group =
            clap::Command::new("").subcommands((0..).zip(listed).map(|(place, it)| it.display_order(place)));
        let mut group =
            group.disable_help_subcommand(true).max_term_width(100).help_template("{subcommands}");
        format!("{heading}:\n{}\n", group.render_help())
    };
    let groups = String::from_iter(GROUPS.iter().map(list));
    command.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{groups}Options:\n{{options}}{{after-help}}"
    ))
}

/// Runs the command line of this process. `newest_version` is the newest cluster version that its sidecar
/// supports.
pub fn main(newest_version: ClusterVersion) -> ExitCode {
    let result = match Cli::from_arg_matches(&command().get_matches())
        .unwrap_or_else(|error| error.exit())
        .verb
    {
        Verb::Init(init) => init::run(init),
        Verb::Join(join) => join::run(&join),
        Verb::Token(token) => token::run(&token),
        Verb::Run { config } => {
            return run(&config, |mut config| {
                container::Overrides::read()?.apply(&mut config);
                last_exit::noted(&config.node.operator_socket.clone(), || daemon::run(config, newest_version))
            });
        }
        Verb::Clusterd { config } => return run(&config, |config| daemon::run_clusterd(&config)),
        Verb::Container => container::run(),
        Verb::Addresses(addresses) => addresses::run(&addresses),
        Verb::Databases(databases) => databases::run(&databases),
        Verb::Status(status) => return as_check(status::status(&status)),
        Verb::Drill(node) => drill::run(&node),
        Verb::Nodes(nodes) => nodes::run(&nodes),
        Verb::Shares(shares) => shares::run(&shares),
        Verb::Handles(handles) => handles::run(*handles),
        Verb::Events(events) => events::run(&events),
        Verb::Failovers(failovers) => failovers::run(&failovers),
        Verb::Ui(ui) => ui::run(&ui),
        Verb::Settings(settings) => settings::run(&settings),
        Verb::Dfs(dfs) => dfs::run(&dfs),
        Verb::Config(config) => config::run(&config),
        Verb::Leader(leader) => leader::run(&leader),
        Verb::Quorum(quorum) => quorum::run(&quorum),
        Verb::Volume(volume) => volume::run(&volume),
        Verb::Samba(command) => samba_check::run(&command),
        Verb::Pki(pki) => pki::run(&pki),
        Verb::Doctor(doctor) => return as_check(doctor::run(&doctor)),
        Verb::Ready(ready) => return as_check(ready::run(&ready)),
        Verb::Backup(backup) => backup::run(&backup),
        Verb::Restore(restore) => restore::run(&restore),
        Verb::Report(report) => report::run(&report),
        Verb::Completions { shell } => {
            clap_complete::generate(shell, &mut command(), "holdfast", &mut io::stdout());
            Ok(())
        }
        Verb::Man { directory } => clap_mangen::generate_to(command(), &directory)
            .with_context(|| format!("cannot write manual pages to {}", directory.display())),
    };
    let Err(error) = result else { return ExitCode::SUCCESS };
    let message = output::without_controls(&chain(error.as_ref()).to_string());
    if !message.is_empty() {
        eprintln!("holdfast: {message}");
    }
    if error.is::<activation::NotPutBack>() {
        return ExitCode::from(NOT_PUT_BACK);
    }
    if error.is::<NeedsAttention>() { ExitCode::from(NEEDS_ATTENTION) } else { ExitCode::FAILURE }
}

fn as_check(result: anyhow::Result<Severity>) -> ExitCode {
    let result = result.inspect_err(|error| {
        eprintln!("holdfast: {}", output::without_controls(&chain(error.as_ref()).to_string()))
    });
    ExitCode::from(result.unwrap_or(Severity::Unknown) as u8)
}

/// Runs a daemon. A fatal error is written through the log queue, because standard error may be blocked.
fn run(path: &Path, daemon: impl FnOnce(daemon::config::Config) -> anyhow::Result<()>) -> ExitCode {
    let started_at = Instant::now();
    if let Err(error) = telemetry::start_writer(io::stderr()) {
        eprintln!("holdfast: cannot start the thread that writes the log: {error}");
        return ExitCode::FAILURE;
    }
    let error = configure(path).and_then(daemon).err();
    LOG.finish(error.as_ref().map(|error| format!("holdfast: {}\n", chain(error.as_ref()))));
    if error.is_none() {
        return ExitCode::SUCCESS;
    }
    if env::var_os(SET_BY_SYSTEMD).is_some() {
        thread::sleep(FAILS_AFTER.saturating_sub(started_at.elapsed()));
    }
    ExitCode::FAILURE
}

fn configure(path: &Path) -> anyhow::Result<daemon::config::Config> {
    let config = daemon::config::Config::load(path)?;
    telemetry::init(&config.node.log, config.node.log_format, || &LOG)?;
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_definition_of_the_command_line_is_sound() {
        command().debug_assert();
    }

    #[test]
    fn the_help_lists_each_command_once() {
        let help = command().render_help().to_string();
        for verb in command().get_subcommands().map(clap::Command::get_name) {
            assert_eq!(help.matches(&format!("\n  {verb} ")).count(), 1, "{verb} in:\n{help}");
        }
    }
}
