//! Runs other programs, which may fail or hang.

use std::process::{Output, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// How many bytes of a program's output are reported.
pub const OUTPUT_MAX: usize = 1000;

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
/// # Errors
///
/// Fails if the program cannot be started, or times out.
pub async fn run(command: &mut Command, input: &str, timeout: Duration) -> Result<Output, String> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
    let mut child = command.spawn().map_err(|error| error.to_string())?;
    let mut group = Group(child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)));
    let ended = tokio::time::timeout(timeout, async {
        if let Some(mut stdin) = child.stdin.take() {
            // Ignore a write error, because the program may exit without reading its input.
            let _ = stdin.write_all(input.as_bytes()).await;
        }
        child.wait_with_output().await
    });
    let output = ended.await.map_err(|_| "it has not ended in time, and was killed")?;
    group.0 = None;
    output.map_err(|error| error.to_string())
}

/// Like [`run`], but takes the program and its arguments as `words`, and returns the standard output. An
/// error names the command and includes the last lines of its output.
///
/// # Errors
///
/// Fails if the program cannot be started, exits with an error, or times out.
pub async fn stdout_of(words: &[&str], input: &str, timeout: Duration) -> anyhow::Result<String> {
    let mut command = Command::new(words[0]);
    let why = match run(command.args(&words[1..]).env("LC_ALL", "C"), input, timeout).await {
        Ok(output) if output.status.success() => return Ok(String::from_utf8_lossy(&output.stdout).into()),
        Ok(output) => last_lines(output),
        Err(why) => why,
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
