//! Demonstrates a failover in a few seconds. It starts two real `smbd`s and a voter on loopback, and a
//! client opens files on the leader. The leader is then killed with SIGKILL.

use std::{error::Error, fs, path::PathBuf, process::ExitCode};

use clap::Parser;
use cluster::config::Profile;
use serde_json::json;

use crate::{DemoResult, FailoverDemo, ReclaimedFile, Transcript, keep_running};
use harness::{cluster::node_id, cluster_fs::FsKind, samba::SambaTools};

/// Kills the node that serves a client with open files, and shows that the client gets them back on another
/// node.
#[derive(Debug, Parser)]
#[command(name = "demo")]
struct Arguments {
    /// Keep the cluster running until Ctrl-C, and print commands to try.
    #[arg(long)]
    keep: bool,
    /// Use simulated SMB servers even if Samba is installed.
    #[arg(long)]
    without_samba: bool,
    /// Put the shares on a real cluster file system. Needs root, and the packages of that file system.
    #[arg(long, value_enum, conflicts_with_all = ["without_samba", "keep"])]
    storage: Option<FsKind>,
    /// The profile that sets the cluster's timeout, as for `holdfast init`.
    #[arg(long, value_enum, default_value_t)]
    profile: Profile,
    /// Also write the events and their times to this file as JSON.
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    /// Also write a recording to this file, as an animated SVG.
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
}

/// Runs the program with the arguments of this process.
pub fn main() -> ExitCode {
    harness::program::main(harness::program::Network::IfNeeded, show)
}

async fn show(arguments: Arguments) -> Result<ExitCode, Box<dyn Error>> {
    let mut transcript = Transcript::of_command("cargo run --bin demo");
    let samba = match SambaTools::find() {
        _ if arguments.without_samba => None,
        Ok(tools) => Some(tools),
        Err(missing) if arguments.storage.is_some() => return Err(missing.into()),
        Err(missing) => {
            transcript.say("Samba is not installed, so simulated SMB servers show the same over gRPC.");
            transcript.say(&format!("To run a real smbd: {missing}.\n"));
            None
        }
    };
    let server = match &samba {
        Some(tools) => format!("a real smbd {}", tools.version().unwrap_or_default()),
        None => "a simulated SMB server".to_owned(),
    };
    let place =
        arguments.storage.map_or("loopback", |kind| if kind.is_ceph() { "CephFS" } else { "GlusterFS" });
    transcript.say(&format!("Two file servers and a voter on {place}. Each server runs {server}."));
    transcript.say(&format!("Timeout: {}. A node that is silent for so long is down.", arguments.profile));
    let mut demo = FailoverDemo::start(
        std::env::current_exe()?,
        samba,
        arguments.profile,
        arguments.storage.map(Into::into),
    )
    .await?;
    transcript.open_files(&demo);
    let result = demo.kill_and_reclaim().await?;
    transcript.failover(&result);

    if let Some(path) = &arguments.json {
        fs::write(path, format!("{:#}\n", document(&result, arguments.profile)))?;
    }
    if let Some(path) = &arguments.svg {
        fs::write(path, transcript.svg())?;
    }
    if arguments.keep {
        keep_running(demo).await?;
    }
    let all_kept = result.files.iter().all(|file| file.difference.is_none());
    Ok(if all_kept { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn document(result: &DemoResult, profile: Profile) -> serde_json::Value {
    let phases =
        result.phases.iter().map(|&(phase, after)| (phase.to_owned(), json!(after.as_secs_f64() * 1e3)));
    let file = |ReclaimedFile { path, id, difference }: &ReclaimedFile| json!({ "path": path, "persistent_id": id, "kept": difference.is_none(), "broken": difference });
    json!({
        "timing": profile.timing(),
        "victim": node_id(result.victim),
        "survivor": node_id(result.survivor),
        "milliseconds_after_kill": phases.collect::<serde_json::Map<_, _>>(),
        "files": result.files.iter().map(file).collect::<Vec<_>>(),
    })
}
