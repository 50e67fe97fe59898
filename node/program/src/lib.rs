//! Runs other programs, which may fail or hang.

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]

use std::collections::VecDeque;
use std::process::{Output, Stdio};
use std::time::Duration;
use std::{io, panic, thread};

use rustix::process::{Pid, Signal, kill_process_group};
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;

/// How many bytes of a program's output are reported.
pub const OUTPUT_MAX: usize = 1000;

/// How many bytes of each of a program's two outputs are kept. The longest that is parsed has 9 MB: the
/// dynamic loader's list of smbd's symbol bindings.
const KEPT_MAX: usize = 64 << 20;

/// Why a program has no result.
#[derive(Debug, Error)]
pub enum RunError {
    /// The program cannot be started.
    #[error(transparent)]
    Spawn(io::Error),
    /// Its output or its exit status cannot be read.
    #[error(transparent)]
    Read(io::Error),
    /// The timeout has passed.
    #[error("it has not ended in time, and was killed")]
    Timeout,
}

/// Kills a process group when it is dropped.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            _ = kill_process_group(group, Signal::KILL);
        }
    }
}

/// Runs a program with `input` as its standard input. After `timeout`, or if the future is dropped, the
/// program and its children are killed, so that they cannot keep running while another node takes over.
///
/// Of a huge output, only the end is kept. Call [`check_complete`] before parsing it.
///
/// # Errors
///
/// Fails if the program cannot be started, or times out.
pub async fn run(command: &mut Command, input: &str, timeout: Duration) -> Result<Output, RunError> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
    let mut child = command.spawn().map_err(RunError::Spawn)?;
    let mut group = Group(child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)));
    let mut stdin = child.stdin.take().expect("it is piped");
    let stdout = read_end(child.stdout.take().expect("it is piped"));
    let stderr = read_end(child.stderr.take().expect("it is piped"));
    let write = async move {
        // Ignore a write error, because the program may exit without reading its input.
        _ = stdin.write_all(input.as_bytes()).await;
        Ok(())
    };
    let ended = tokio::time::timeout(timeout, async {
        // Serve the pipes together, or the program could block on one while we wait on another.
        let ((), stdout, stderr) = tokio::try_join!(write, stdout, stderr)?;
        Ok(Output { status: child.wait().await?, stdout, stderr })
    });
    let output = ended.await.map_err(|_| RunError::Timeout)?.map_err(RunError::Read)?;
    group.0 = None;
    Ok(output)
}

/// Like [`run`] without input, for a caller that may block.
///
/// # Errors
///
/// Fails like [`run`].
pub fn run_blocking(command: std::process::Command, timeout: Duration) -> Result<Output, RunError> {
    // Use a new thread, because the caller's may belong to a runtime already.
    let thread = thread::Builder::new().spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(RunError::Spawn)?.block_on(run(&mut command.into(), "", timeout))
    });
    thread.map_err(RunError::Spawn)?.join().unwrap_or_else(|panic| panic::resume_unwind(panic))
}

/// Reads a pipe until it is closed, and returns its last [`KEPT_MAX`] bytes. A longer output is no error,
/// because a hook may list each file that it copies.
async fn read_end(mut pipe: impl AsyncRead + Unpin) -> io::Result<Vec<u8>> {
    let mut kept = VecDeque::new();
    let mut piece = vec![0; 64 << 10];
    loop {
        let len = pipe.read(&mut piece).await?;
        if len == 0 {
            return Ok(kept.into());
        }
        kept.drain(..(kept.len() + len).saturating_sub(KEPT_MAX));
        kept.extend(&piece[..len]);
    }
}

/// Checks that [`run`] has kept all of a program's output.
///
/// # Errors
///
/// Fails if the beginning may be missing.
pub fn check_complete(output: &Output) -> io::Result<()> {
    if output.stdout.len().max(output.stderr.len()) >= KEPT_MAX {
        return Err(io::Error::other(format!("it has printed {} MiB or more", KEPT_MAX >> 20)));
    }
    Ok(())
}

/// Like [`run`], but takes the program and its arguments as `words`, and returns the standard output. An
/// error names the command and includes the last lines of its output.
///
/// # Errors
///
/// Fails if the program cannot be started, exits with an error, prints too much, or times out.
pub async fn stdout_of(words: &[&str], input: &str, timeout: Duration) -> anyhow::Result<String> {
    let mut command = Command::new(words[0]);
    let why = match run(command.args(&words[1..]).env("LC_ALL", "C"), input, timeout).await {
        Ok(output) if output.status.success() => match check_complete(&output) {
            Ok(()) => return Ok(String::from_utf8_lossy(&output.stdout).into()),
            Err(error) => error.to_string(),
        },
        Ok(output) => last_lines(output),
        Err(error) => error.to_string(),
    };
    anyhow::bail!("`{}` has failed ({why})", words.join(" "))
}

/// Why a program has failed, on one line.
pub fn last_lines(Output { status, stdout, stderr }: Output) -> String {
    let text = end_of(&[stdout, stderr].concat());
    let lines = Vec::from_iter(text.lines().filter(|line| !line.is_empty()));
    if lines.is_empty() { status.to_string() } else { lines[lines.len().saturating_sub(2)..].join(" ") }
}

/// The last [`OUTPUT_MAX`] bytes of a program's output, as text.
pub fn end_of(output: &[u8]) -> String {
    let end = &output[output.len().saturating_sub(OUTPUT_MAX)..];
    String::from_utf8_lossy(end).trim().to_owned()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::io::Read;

    use super::*;

    const PATIENCE: Duration = Duration::from_mins(1);

    #[tokio::test]
    async fn an_input_that_is_larger_than_a_pipe_comes_back() {
        let input = "x".repeat(1 << 20);
        assert!(stdout_of(&["cat"], &input, PATIENCE).await.unwrap() == input);
    }

    #[tokio::test]
    async fn a_huge_output_keeps_its_end_and_is_not_parsed() {
        let script = format!("head -c {KEPT_MAX} /dev/zero; echo end");
        let output = run(Command::new("sh").args(["-c", &script]), "", PATIENCE).await.unwrap();
        assert!(output.status.success() && output.stdout.ends_with(b"\0end\n"));
        assert_eq!(output.stdout.len(), KEPT_MAX);
        let error = stdout_of(&["sh", "-c", &script], "", PATIENCE).await.unwrap_err();
        assert!(error.to_string().contains("64 MiB or more"), "{error}");
    }

    /// The child of the shell holds a pipe open for as long as it lives.
    #[tokio::test]
    async fn a_timeout_kills_the_children_too_even_if_a_task_blocks_for_it() {
        let (mut reader, writer) = io::pipe().unwrap();
        let pipe = format!("/proc/{}/fd/{}", std::process::id(), std::os::fd::AsRawFd::as_raw_fd(&writer));
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", "(echo started; sleep 30; echo survived) >$0 & wait", &pipe]);
        assert_matches!(run_blocking(shell, Duration::from_secs(2)), Err(RunError::Timeout));
        drop(writer);
        let mut written = String::new();
        reader.read_to_string(&mut written).unwrap();
        assert_eq!(written, "started\n");
    }
}
