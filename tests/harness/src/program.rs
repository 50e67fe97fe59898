//! The `main` that the demo and the test programs have in common.

use std::{error::Error, process::ExitCode};

use clap::Parser;
use tokio::{runtime::Runtime, select, signal};

use crate::machines;

/// The conventional exit code after SIGINT.
const INTERRUPTED: u8 = 130;

/// When a program enters a private network namespace, in which it can make machines.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Network {
    /// Only if an option needs it.
    IfNeeded,
    /// Whenever it has the privileges.
    IfPossible,
}

/// If the harness started this process to act as `holdfast`, runs `holdfast`. Otherwise parses the arguments
/// and runs `work`.
///
/// On SIGINT, the future that `work` returned is dropped. Dropping it stops all servers that it has started,
/// and removes their files.
pub fn main<A, W>(network: Network, work: impl FnOnce(A) -> W) -> ExitCode
where
    A: Parser,
    W: Future<Output = Result<ExitCode, Box<dyn Error>>>,
{
    if let Some(code) = crate::sidecar_main_if_asked() {
        return code;
    }
    let arguments = A::parse();
    // Enter the namespace before the runtime starts its threads, so that they all inherit it.
    let matches = A::command().get_matches();
    let is_given = |option: &&str| matches.try_contains_id(option).is_ok_and(|is_given| is_given);
    let needed_by = ["storage", "programs"].into_iter().find(is_given);
    if (network == Network::IfPossible || needed_by.is_some())
        && let Err(error) = machines::enter_network()
        && let Some(option) = needed_by
    {
        eprintln!("--{option} needs root: {error}");
        return ExitCode::FAILURE;
    }
    let runtime = Runtime::new().expect("a process can start its threads");
    let ended = runtime.block_on(async {
        select! {
            ended = work(arguments) => ended,
            _ = signal::ctrl_c() => Ok(ExitCode::from(INTERRUPTED)),
        }
    });
    ended.unwrap_or_else(|err| {
        eprintln!("{}: {}", A::command().get_name(), daemon::telemetry::chain(err.as_ref()));
        ExitCode::FAILURE
    })
}
