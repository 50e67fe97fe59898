//! The common `main` of all programs of the harness.

use std::{error::Error, process::ExitCode};

use clap::Parser;
use tokio::{runtime::Runtime, select, signal};

/// The conventional exit code after SIGINT.
const INTERRUPTED: u8 = 130;

/// Runs this process as `holdfast` if the harness started it for that. Otherwise parses the arguments and
/// runs `work`.
///
/// SIGINT drops `work`, which ends all servers that it has started and removes their files.
pub fn main<A, W>(work: impl FnOnce(A) -> W) -> ExitCode
where
    A: Parser,
    W: Future<Output = Result<ExitCode, Box<dyn Error>>>,
{
    if let Some(code) = crate::sidecar_main_if_asked() {
        return code;
    }
    let arguments = A::parse();
    // Before the runtime starts its threads.
    if A::command().get_matches().try_contains_id("storage").is_ok_and(|is_given| is_given)
        && let Err(error) = crate::machines::enter_network()
    {
        eprintln!("--storage needs root: {error}");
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
        eprintln!("{}: {}", A::command().get_name(), node::telemetry::chain(err.as_ref()));
        ExitCode::FAILURE
    })
}
