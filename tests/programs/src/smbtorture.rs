//! Runs Samba's own protocol tests, unmodified. Each test gets a separate `smbtorture` process.

use std::{fs, net::SocketAddr, process::Command, time::Duration};

use anyhow::Result;

use harness::{
    files::{append_to, prepare},
    process::ProcessGroup,
    samba::{SHARE, SambaSite, SambaTools},
};

/// The result of a test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TestResult {
    /// The test passed.
    Success,
    /// The server did not do what the test expects.
    Failure,
    /// The test does not apply to this server.
    Skip,
    /// The test failed outside its assertions, or gave no result.
    Error,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// Whether the test passed.
    pub result: TestResult,
    /// The output of `smbtorture`.
    pub output: String,
}

/// The error that is returned when a test exceeds its timeout.
#[derive(Debug, thiserror::Error)]
#[error("{test} did not end within {timeout:?}; its output so far:\n{output}")]
pub(crate) struct TimedOut {
    test: String,
    timeout: Duration,
    pub(crate) output: String,
}

/// The names of all tests that begin with `prefix`, in the order of their suites.
pub fn list(tools: &SambaTools, prefix: &str) -> Result<Vec<String>> {
    let program = tools.program("smbtorture")?;
    let output = Command::new(&program).arg("--list").output().map_err(prepare(&program))?;
    let output = String::from_utf8_lossy(&output.stdout).into_owned();
    // `--list` repeats the last component of each test name, as in `suite.test.test`, so strip the
    // repetition.
    let tests = output.lines().filter_map(|line| line.rsplit_once('.')).map(|(test, _)| test);
    Ok(tests.filter(|test| test.starts_with(prefix)).map(str::to_owned).collect())
}

/// Runs one test, such as `smb2.durable-open.reopen2`. `server` is the address of a server that belongs to
/// `site`, or of a proxy in front of that server.
pub async fn run(site: &SambaSite, server: SocketAddr, test: &str, timeout: Duration) -> Result<Report> {
    let program = site.tools().program("smbtorture")?;
    let dir =
        tempfile::Builder::new().prefix("smbtorture-").tempdir_in(site.dir()).map_err(prepare(site.dir()))?;
    let config = dir.path().join("smb.conf");
    let path = dir.path().display();
    // Give `smbtorture` its own directories, because the system's directories belong to root.
    let settings = ["private dir", "lock directory", "state directory", "cache directory", "pid directory"]
        .map(|setting| format!("\t{setting} = {path}\n"))
        .concat();
    fs::write(&config, format!("[global]\n{settings}")).map_err(prepare(&config))?;

    let output_file = dir.path().join("output");
    let credentials = site.credentials();
    let mut command = Command::new(program);
    command
        .arg(format!("//{}/{SHARE}", server.ip()))
        .arg(format!("--smb-ports={}", server.port()))
        .arg(format!("--user={}%{}", credentials.user, credentials.password))
        .arg(format!("--configfile={}", config.display()))
        .arg(format!("--basedir={path}"))
        // The lock tests depend on how the server treats unacknowledged breaks. Tell them to expect Samba's
        // behaviour.
        .arg("--option=torture:use_unacked_timeout=yes")
        .arg(test)
        .stdout(append_to(&output_file)?)
        .stderr(append_to(&output_file)?);
    let mut process = ProcessGroup::spawn(command)?;
    let ended = process.wait(timeout).await.is_some();
    process.kill()?;

    let output = fs::read(&output_file).map_err(prepare(&output_file))?;
    let output = String::from_utf8_lossy(&output).into_owned();
    if !ended {
        return Err(TimedOut { test: test.to_owned(), timeout, output }.into());
    }
    Ok(Report { result: result_in(&output), output })
}

/// Extracts the test's result from the output of `smbtorture`. If there are several results, the worst
/// counts. If there is none, the run was aborted, which counts as an error.
fn result_in(output: &str) -> TestResult {
    let said = |keyword: &str| output.lines().any(|line| line.starts_with(keyword));
    if said("error: ") {
        TestResult::Error
    } else if said("failure: ") {
        TestResult::Failure
    } else if said("skip: ") {
        TestResult::Skip
    } else if said("success: ") {
        TestResult::Success
    } else {
        TestResult::Error
    }
}

/// Extracts the reason why a test did not pass. `smbtorture` prints it in brackets after the result.
pub fn explanation(output: &str) -> Option<String> {
    let mut lines = output.lines().skip_while(|line| {
        !["failure: ", "error: ", "skip: "].iter().any(|keyword| line.starts_with(keyword))
    });
    lines.next()?;
    let text: Vec<&str> = lines.take_while(|line| *line != "]").collect();
    Some(text.join(" ").trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_read_from_the_beginnings_of_lines() {
        let cases = [
            ("test: a\nsuccess: a\n", TestResult::Success),
            ("test: a\nfailure: a [\nexpected success: no\n]\n", TestResult::Failure),
            ("test: a\nskip: a [\nno leases\n]\n", TestResult::Skip),
            ("test: a\nerror: a [\nException\n]\n", TestResult::Error),
            ("Failed to connect\n", TestResult::Error),
        ];
        for (output, expected) in cases {
            assert_eq!(result_in(output), expected, "{output}");
        }
    }
}
