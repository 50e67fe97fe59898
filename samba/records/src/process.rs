//! Runs Samba's own programs, and names the command in each error.

use std::process::Command;
use std::time::Duration;
use std::{io, iter, mem};

use program::RunError;
use thiserror::Error;

/// A program could not be run, or has failed.
#[derive(Debug, Error)]
pub enum CommandError {
    /// The program could not be started.
    #[error("cannot run {command}")]
    Spawn {
        /// The program and its arguments.
        command: String,
        /// The cause.
        source: io::Error,
    },
    /// The program's output cannot be read.
    #[error("cannot read the output of {command}")]
    Read {
        /// The program and its arguments.
        command: String,
        /// The cause.
        source: io::Error,
    },
    /// The program did not exit in time and was killed.
    #[error("{command} has not ended within {timeout:?}")]
    Timeout {
        /// The program and its arguments.
        command: String,
        /// The timeout.
        timeout: Duration,
    },
    /// The program exited with a failure status.
    #[error("{command} failed: {stderr}")]
    Failed {
        /// The program and its arguments.
        command: String,
        /// Its error output.
        stderr: String,
    },
}

/// Runs `program` and returns its standard output. At the timeout, the program and its children are killed.
/// `program` cannot be run again.
pub(crate) fn output(program: &mut Command, timeout: Duration) -> Result<String, CommandError> {
    printed(program, timeout).map(|printed| printed.stdout)
}

/// The output of a successful program.
pub(crate) struct Printed {
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

/// Like [`output`], but also returns the error output.
pub(crate) fn printed(program: &mut Command, timeout: Duration) -> Result<Printed, CommandError> {
    let words = iter::once(program.get_program()).chain(program.get_args());
    let command = Vec::from_iter(words.map(|word| word.to_string_lossy())).join(" ");
    let ended = program::run_blocking(mem::replace(program, Command::new("")), timeout)
        .and_then(|output| program::check_complete(&output).map(|()| output).map_err(RunError::Read));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    match ended {
        Ok(output) if output.status.success() => {
            Ok(Printed { stdout: text(&output.stdout), stderr: text(&output.stderr) })
        }
        Ok(output) => Err(CommandError::Failed { command, stderr: text(&output.stderr).trim().to_owned() }),
        Err(RunError::Spawn(source)) => Err(CommandError::Spawn { command, source }),
        Err(RunError::Read(source)) => Err(CommandError::Read { command, source }),
        Err(RunError::Timeout) => Err(CommandError::Timeout { command, timeout }),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use super::*;

    fn run(program: &str, arguments: &[&str], timeout: Duration) -> Result<String, CommandError> {
        output(Command::new(program).args(arguments), timeout)
    }

    #[test]
    fn the_standard_output_of_a_program_is_returned() {
        assert_eq!(run("echo", &["hello"], Duration::from_secs(10)).unwrap(), "hello\n");
    }

    #[test]
    fn failure_includes_the_error_output() {
        let error = run("sh", &["-c", "echo no >&2; exit 3"], Duration::from_secs(10)).unwrap_err();
        assert!(matches!(error, CommandError::Failed { stderr, .. } if stderr == "no"));
    }

    #[test]
    fn missing_program_is_named() {
        let error = run("/nonexistent/smbd", &[], Duration::from_secs(10)).unwrap_err();
        assert_eq!(error.to_string(), "cannot run /nonexistent/smbd");
    }

    #[test]
    fn slow_program_is_killed() {
        let started = Instant::now();
        let error = run("sleep", &["60"], Duration::from_millis(50)).unwrap_err();
        assert!(matches!(error, CommandError::Timeout { .. }));
        assert!(started.elapsed() < Duration::from_secs(30));
    }
}
