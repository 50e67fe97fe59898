//! `holdfast volume`: DRBD's fence handler, and the way out if the current replica is lost.

use std::time::Duration;

use anyhow::Context;
use clap::Subcommand;
use daemon::config::Config;
use proto::pb::ops::v1::{ForceVolumeRequest, OutdateReplicaRequest};
use serde_json::json;
use tokio::time::sleep;
use tonic::Code;

use super::connect::{Target, ask};
use super::prompt;
use super::query::Query;

/// The exit code by which DRBD learns that its peer is outdated. Any unknown code keeps its I/O frozen.
const PEER_IS_OUTDATED: i32 = 4;

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

const CONDITIONS: &str = "\
Do this only if the other file server is lost, and stays off until you have repaired its replica.
With DRBD, all writes that only the other server has are lost.";

#[derive(Debug, Subcommand)]
pub(super) enum Volume {
    /// DRBD's fence-peer handler. Waits until a quorum has recorded that the other replica is outdated, and
    /// then exits with 4. Fails if this node must not write.
    FencePeer(Target),
    /// Gives the volume to this file server, although its replica is outdated or the disk is reserved with an
    /// unknown key. The command asks for confirmation.
    Force {
        #[command(flatten)]
        query: Query,
        /// Confirms that the other file server is off, and skips the prompt.
        #[arg(long)]
        other_is_off: bool,
    },
}

pub(super) fn run(volume: &Volume) -> anyhow::Result<()> {
    match volume {
        Volume::FencePeer(target) => {
            // Before `init` or `join`, no sidecar will ever answer.
            Config::load(&target.config).context("this machine is no node yet")?;
            ask(until_outdated(target))?;
            std::process::exit(PEER_IS_OUTDATED)
        }
        Volume::Force { query, other_is_off } => {
            eprintln!("{CONDITIONS}");
            if !other_is_off {
                prompt::confirm_force("give the volume to this server")?;
            }
            query.ask(async |node| node.answer(node.ops().force_volume(ForceVolumeRequest {}).await))?;
            query.print([json!({ "forced": true })], "this server has the volume: see `holdfast status`")
        }
    }
}

/// DRBD calls its handler only once, so this outlasts a restart of the sidecar and an outage of the network.
async fn until_outdated(target: &Target) -> anyhow::Result<()> {
    loop {
        if let Ok(node) = target.connect().await {
            match node.ops().outdate_replica(OutdateReplicaRequest {}).await {
                Ok(_) => return Ok(()),
                Err(status) if status.code() == Code::FailedPrecondition => return Err(node.failure(&status)),
                Err(_) => {}
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}
