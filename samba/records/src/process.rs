//! Runs Samba's own programs, with a timeout.

use std::io::{self, Read};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use thiserror::Error;

/// The maximum number of bytes to read from a program's output. The longest output seen so far is 9 MB, from
/// the dynamic loader listing smbd's symbol bindings.
const OUTPUT_MAX: u64 = 64 << 20;

/// How often to check whether the process has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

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

/// Runs `program` and returns its standard output. The program is killed at the timeout.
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
    let deadline = Instant::now() + timeout;
    let spawned = program.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let command = || {
        let words = std::iter::once(program.get_program()).chain(program.get_args());
        words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
    };
    let mut child = spawned.map_err(|source| CommandError::Spawn { command: command(), source })?;
    let stdout = read_to_end(child.stdout.take().expect("it is piped"));
    let stderr = read_to_end(child.stderr.take().expect("it is piped"));

    let read = |output: mpsc::Receiver<io::Result<Vec<u8>>>| {
        let left = deadline.saturating_duration_since(Instant::now());
        match output.recv_timeout(left) {
            Ok(Ok(bytes)) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
            Ok(Err(source)) => Err(CommandError::Read { command: command(), source }),
            Err(_) => Err(CommandError::Timeout { command: command(), timeout }),
        }
    };
    let both = read(stdout).and_then(|stdout| Ok((stdout, read(stderr)?)));
    let ended = wait_until(child, deadline);
    let (stdout, stderr) = both?;
    match ended {
        Ok(Ended::Succeeded) => Ok(Printed { stdout, stderr }),
        Ok(Ended::Failed) => {
            Err(CommandError::Failed { command: command(), stderr: stderr.trim().to_owned() })
        }
        Err(source) => Err(CommandError::Read { command: command(), source }),
        Ok(Ended::KilledAtDeadline) => Err(CommandError::Timeout { command: command(), timeout }),
    }
}

/// Reads a pipe to its end on a separate thread. A child's stdout and stderr must be read concurrently, or
/// the child could block on one full pipe while we wait on the other.
fn read_to_end(pipe: impl Read + Send + 'static) -> mpsc::Receiver<io::Result<Vec<u8>>> {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        let mut bytes = Vec::new();
        let result = pipe.take(OUTPUT_MAX).read_to_end(&mut bytes).map(|_| bytes);
        // After a timeout the receiver is gone, so the error is ignored.
        let _ = sender.send(result);
    });
    receiver
}

enum Ended {
    Succeeded,
    Failed,
    KilledAtDeadline,
}

/// Waits for the process to exit, and kills it at the deadline.
fn wait_until(mut child: Child, deadline: Instant) -> io::Result<Ended> {
    loop {
        match child.try_wait() {
            Ok(Some(status)) if status.success() => return Ok(Ended::Succeeded),
            Ok(Some(_)) => return Ok(Ended::Failed),
            Ok(None) if Instant::now() < deadline => thread::sleep(POLL_INTERVAL),
            Ok(None) => {
                // Errors are ignored, because the process may have just exited.
                let _ = child.kill();
                // Reap the process in the background, because it may be stuck in I/O on the storage for a
                // long time.
                thread::spawn(move || child.wait());
                return Ok(Ended::KilledAtDeadline);
            }
            Err(error) => return Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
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
