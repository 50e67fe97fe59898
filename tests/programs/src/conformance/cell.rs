//! Runs one cell of the conformance matrix: one test in one mode, on freshly started servers.

use std::{
    fmt, fs,
    time::{Duration, Instant},
};

use tokio::time;

use super::{
    Options,
    continuous_writer::ContinuousWriter,
    nodes::{Nodes, Servers},
    path::Path,
};
use crate::{
    proxy::{Mode, Proxy},
    smbtorture::{self, TestResult},
};

/// Time limit for one test. The slowest takes 20 s on an idle machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(120);

/// The time limit for a test, including the start and shutdown of its servers. Each of these steps has its
/// own limit, so this overall limit only catches bugs in the harness.
const CELL_TIMEOUT: Duration = Duration::from_secs(300);

/// How long the harness keeps watching an isolated node after the time by which that node must have
/// self-fenced.
const OBSERVED_LONGER: Duration = Duration::from_secs(2);

/// The reason that is reported if a test fails and `smbtorture` gives no explanation.
const NO_RESULT: &str = "smbtorture gave no result";

/// A column of the conformance matrix: a combination of servers and proxy mode in which every test is run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Column {
    /// The servers under test.
    pub servers: Servers,
    /// The mode of the proxy.
    pub mode: Mode,
}

impl fmt::Display for Column {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.servers {
            Servers::Alone => f.write_str("alone"),
            Servers::Unprotected => write!(f, "unprotected-{}", self.mode),
            Servers::Protected => write!(f, "{}", self.mode),
        }
    }
}

/// The result of a test.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub enum TestOutcome {
    /// The server did what the test expects.
    Pass,
    /// The server did not do what the test expects.
    Fail,
    /// The test does not apply to this server.
    Skip,
    /// The test did not end in time.
    #[display("HANG")]
    Hang,
    /// No result: the harness failed.
    Broken,
}

/// One test in one mode, and its result.
#[derive(Clone, Debug)]
pub struct Cell {
    /// The name of the `smbtorture` test.
    pub test: String,
    /// The servers and the proxy mode with which the test ran.
    pub column: Column,
    /// The result.
    pub outcome: TestOutcome,
    /// Why the test did not pass, according to `smbtorture` or the harness. Empty if it passed.
    pub reason: String,
    /// The duration of the test, not counting the time needed to start and stop its servers.
    pub took: Duration,
    /// What happened to the test's connections.
    pub path: Path,
    /// How long a node that was cut off continued to serve.
    pub self_fence: Option<SelfFence>,
}

/// How long a node kept serving clients after it was cut off from the cluster, and how long it was allowed
/// to.
#[derive(Clone, Copy, Debug)]
pub struct SelfFence {
    /// The time from the start of the partition until the last request that the isolated node served.
    pub served_for: Duration,
    /// The longest time for which the node was allowed to keep serving.
    pub allowed: Duration,
}

impl Cell {
    /// Whether the test passed and really went through the failover that the cell's proxy mode is meant to
    /// cause.
    pub fn proves(&self) -> bool {
        self.outcome == TestOutcome::Pass && self.path.shows(self.column.mode)
    }

    fn break_off(&mut self, reason: String) {
        self.outcome = TestOutcome::Broken;
        self.reason = reason;
    }
}

/// Runs one test under a time limit. Any error is recorded in the returned cell.
pub(super) async fn run(test: String, column: Column, options: &Options) -> Cell {
    let mut cell = Cell {
        test,
        column,
        outcome: TestOutcome::Broken,
        reason: String::new(),
        took: Duration::ZERO,
        path: Path::default(),
        self_fence: None,
    };
    match time::timeout(CELL_TIMEOUT, try_run(&mut cell, options)).await {
        Ok(Ok(())) => {}
        Ok(Err(err)) => cell.break_off(daemon::telemetry::chain(err.as_ref()).to_string()),
        Err(_) => cell.break_off(format!("servers and test together did not end within {CELL_TIMEOUT:?}")),
    }
    cell
}

async fn try_run(cell: &mut Cell, options: &Options) -> Result<(), Box<dyn std::error::Error>> {
    let is_partition = cell.column.mode == Mode::Partition;
    let nodes = Nodes::start(cell.column.servers, is_partition, options).await?;
    let cluster = nodes.cluster.lock().await;
    let site = cluster.site();
    let share = cluster.share(0);
    let addresses: Vec<_> = cluster.file_servers().map(|node| cluster.smb_address(node)).collect();
    drop(cluster);
    let writer = match is_partition {
        true => Some(ContinuousWriter::start(site.credentials(), addresses[0], share).await?),
        false => None,
    };
    // Inject only one partition. A partition lasts until the end of the test, so cutting off a second node
    // would leave the cluster without a quorum.
    let faults_max = if is_partition { 1 } else { options.kills };
    let proxy = Proxy::start(cell.column.mode, faults_max, addresses, nodes.fault_injector()).await?;

    let began = Instant::now();
    let said = smbtorture::run(&site, proxy.address(), &cell.test, TEST_TIMEOUT).await;
    cell.took = began.elapsed();
    cell.path = Path(proxy.log());
    if let Some((writer, cut_off_at)) = writer.zip(nodes.cut_off_at()) {
        let allowed = Duration::from_millis(options.cluster.timing.self_fence_after_ms);
        // Wait until after the time by which the isolated node must have self-fenced, to see when it really
        // stops serving. Do this before dropping the proxy, so that the client's connection to that node
        // stays open during the wait.
        time::sleep_until((cut_off_at + allowed + OBSERVED_LONGER).into()).await;
        let served_for = writer.newest_served().saturating_duration_since(cut_off_at);
        cell.self_fence = Some(SelfFence { served_for, allowed });
    }
    drop(proxy);
    let output;
    (cell.outcome, output) = match said {
        Ok(report) => (report.result.into(), report.output),
        Err(err) => (TestOutcome::Hang, err.downcast::<smbtorture::TimedOut>()?.output),
    };
    cell.reason = match cell.outcome {
        TestOutcome::Pass => String::new(),
        _ => smbtorture::explanation(&output).unwrap_or_else(|| NO_RESULT.to_owned()),
    };
    if let Some(problem) = cell.path.failed_fault() {
        let problem = problem.to_owned();
        cell.break_off(problem);
    }
    if let Some(logs) = &options.logs {
        let dir = logs.join(format!("{}.{}", cell.test, cell.column));
        nodes.cluster.lock().await.keep_logs(&dir)?;
        fs::write(dir.join("smbtorture"), &output)?;
        let events: String = cell.path.0.iter().map(|event| format!("{event}\n")).collect();
        fs::write(dir.join("proxy"), events)?;
    }
    Ok(nodes.end().await?)
}

impl From<TestResult> for TestOutcome {
    fn from(result: TestResult) -> Self {
        match result {
            TestResult::Success => Self::Pass,
            // `smbtorture` reports `Error` if a test fails for a reason other than an assertion, so count
            // that as a failure too.
            TestResult::Failure | TestResult::Error => Self::Fail,
            TestResult::Skip => Self::Skip,
        }
    }
}
