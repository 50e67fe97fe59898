//! Runs Samba's own tests of durable handles against nodes that fail, and compares the results with the
//! promises of Holdfast: see [`crate::conformance`].

#![expect(clippy::print_stdout, reason = "a table for people is what this program is for")]

use std::{error::Error, fs, path::PathBuf, process::ExitCode, time::Instant};

use clap::{Parser, ValueEnum};
use wildmatch::WildMatch;

use super::ClusterArguments;
use crate::{
    conformance::{self, Options, RECLAIM_TESTS, SUITES},
    proxy::Mode,
    smbtorture,
};

/// Runs smbtorture's durable handle tests while the client is moved from one node to another, and while nodes
/// are cut off or killed.
///
/// The exit code is 0 if every checked promise was kept, and 1 otherwise.
#[derive(Debug, Parser)]
#[command(name = "conformance")]
struct Arguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Run smbd as if it were linked with -Bsymbolic-functions, as Ubuntu's build is. This uses patched
    /// copies of Samba's libraries.
    #[arg(long)]
    symbolic: bool,
    /// What happens to the nodes.
    #[arg(long, value_delimiter = ',', default_values_t = Mode::value_variants().to_vec())]
    modes: Vec<Mode>,
    /// Run only tests whose names match.
    #[arg(long, value_name = "GLOB", default_value = "*")]
    tests: String,
    /// Run only the tests that have to survive the death of their node, as continuous integration does.
    #[arg(long)]
    short: bool,
    /// Kill a node at each reconnect of a test, up to this many times. Killed nodes are started again.
    #[arg(long, value_name = "N", default_value_t = 1)]
    kills: usize,
    /// Number of tests that run at the same time.
    #[arg(long, value_name = "N", default_value_t = 2)]
    jobs: usize,
    /// Also write the results to this file as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Directory for the output and logs of each test: smbtorture, the proxy, the smbds and the sidecars.
    #[arg(long, value_name = "DIRECTORY")]
    logs: Option<PathBuf>,
}

/// Runs the program with the arguments of this process.
pub fn main() -> ExitCode {
    super::main(super::Network::IfPossible, run)
}

async fn run(arguments: Arguments) -> Result<ExitCode, Box<dyn Error>> {
    let tools = arguments.cluster.tools()?;
    let tools = if arguments.symbolic { tools.symbolic()? } else { tools };
    let mut tests = smbtorture::list(&tools, SUITES)?;
    let wanted = WildMatch::new(&arguments.tests);
    tests.retain(|test| wanted.matches(test));
    let mut modes = arguments.modes.clone();
    if arguments.short {
        tests.retain(|test| RECLAIM_TESTS.contains(&test.as_str()));
        modes = vec![Mode::Kill];
    }
    let options = Options {
        cluster: arguments.cluster.options(tools)?,
        kills: arguments.kills,
        tests,
        modes,
        jobs: arguments.jobs,
        logs: arguments.logs.clone(),
    };

    let began = Instant::now();
    let mut done = 0;
    let matrix = conformance::run(&options, |cell, all| {
        done += 1;
        let column = cell.column.to_string();
        let test = &cell.test;
        let short = conformance::in_short(cell);
        let elapsed = began.elapsed().as_secs_f64();
        eprintln!("[{done:>3}/{all}] {elapsed:>5.0} s  {column:<16} {test:<55} {short}");
    })
    .await;

    let linked = if arguments.symbolic { ", as if linked with -Bsymbolic-functions" } else { "" };
    println!(
        "Samba {}{linked}. {}\n\n{}\n",
        matrix.smbd,
        arguments.cluster.heading(),
        conformance::table(&matrix)
    );
    for promise in &matrix.promises {
        let label = if promise.held() { "held  " } else { "BROKEN" };
        println!("{label}  {} ({})", promise.text, promise.seen);
        for broken in &promise.broken {
            println!("          {broken}");
        }
    }
    if let Some(path) = &arguments.json {
        let mut document = conformance::document(&matrix);
        document["timing"] = serde_json::json!(arguments.cluster.profile.timing());
        fs::write(path, format!("{document:#}\n"))?;
    }
    let held = matrix.promises.iter().all(conformance::Promise::held);
    Ok(if held { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
