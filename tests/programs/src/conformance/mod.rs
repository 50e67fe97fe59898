//! The conformance tests. They run the unmodified durable handle tests of `smbtorture` through a proxy. The
//! proxy routes connections to different nodes, and cuts off or kills nodes. The results are then compared
//! with the guarantees that Holdfast gives.
//!
//! Every test runs in every proxy mode, each time on freshly started servers. For comparison, each test also
//! runs on two control setups. The first is a single `smbd`, which shows whether the test passes at all on
//! this version of Samba. The second is the same cluster without Holdfast, which shows that the test survives
//! a failover only because of Holdfast.
//!
//! What must stay true:
//! - A passed test counts only if the proxy really caused the failover that its mode is meant to cause.
//! - Every test ends. A test that hangs is reported as a failure, and none of its processes remain.

mod cell;
mod continuous_writer;
mod nodes;
mod path;
mod promises;
mod report;
mod suite;

use std::path::PathBuf;

use futures::{StreamExt, stream};

pub use self::{
    cell::{Cell, Column, SelfFence, TestOutcome},
    nodes::Servers,
    path::{Path, TreeConnectBeside},
    promises::Promise,
    report::{document, in_short, table},
    suite::{INTRUDER_TESTS, RECLAIM_TESTS, SUITES, TAKEOVER_TESTS},
};
use crate::proxy::Mode;
use harness::{cluster::ClusterOptions, samba::SambaTools};

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The options of the cluster that runs Holdfast. The control runs use servers without Holdfast, whose
    /// options are derived from these.
    pub cluster: ClusterOptions,
    /// The maximum number of faults to inject during one test. If it is greater than one, killed nodes are
    /// restarted.
    pub kills: usize,
    /// The names of the tests.
    pub tests: Vec<String>,
    /// The proxy modes in which each test is run against the cluster with Holdfast.
    pub modes: Vec<Mode>,
    /// Number of tests that run at the same time.
    pub jobs: usize,
    /// Where to keep logs.
    pub logs: Option<PathBuf>,
}

/// The results of a run.
#[derive(Clone, Debug)]
pub struct Matrix {
    /// Samba's version.
    pub smbd: String,
    /// The result of each test in each mode.
    pub cells: Vec<Cell>,
    /// The guarantees of Holdfast that this run checked, and whether each of them held.
    pub promises: Vec<Promise>,
}

/// Runs all tests. Each time a test has finished in one mode, calls `progress` with the resulting `Cell` and
/// the total number of cells.
pub async fn run(options: &Options, mut progress: impl FnMut(&Cell, usize)) -> Matrix {
    let plan: Vec<(String, Column)> = columns(&options.modes)
        .into_iter()
        .flat_map(|column| options.tests.iter().map(move |test| (test.clone(), column)))
        .collect();
    let all = plan.len();
    let mut running = stream::iter(plan.clone())
        .map(|(test, column)| cell::run(test, column, options))
        .buffer_unordered(options.jobs.max(1));
    let mut cells = Vec::new();
    while let Some(cell) = running.next().await {
        progress(&cell, all);
        cells.push(cell);
    }
    let position =
        |cell: &Cell| plan.iter().position(|(test, column)| (test, column) == (&cell.test, &cell.column));
    cells.sort_by_key(position);
    let promises = promises::check(&cells, options.cluster.clustering);
    let smbd = options.cluster.samba.as_ref().and_then(SambaTools::version).unwrap_or_default();
    Matrix { smbd, cells, promises }
}

/// Returns the columns of the result matrix. The control runs without Holdfast come first, followed by one
/// column with Holdfast for each of `modes`.
fn columns(modes: &[Mode]) -> Vec<Column> {
    let mut columns = vec![Column { servers: Servers::Alone, mode: Mode::Pin }];
    if modes.contains(&Mode::Kill) {
        columns.push(Column { servers: Servers::Unprotected, mode: Mode::Kill });
    }
    columns.extend(modes.iter().map(|&mode| Column { servers: Servers::Protected, mode }));
    columns
}
