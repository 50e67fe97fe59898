//! Nodes with separate `smbd`s: what happens to the handles of SMB clients when something fails.

mod byte_range_locks;
mod changed_files;
mod closes;
mod dfs;
mod drain;
mod fence;
mod files_in_several_shares;
mod kinds_of_shares;
mod node_failures;
mod orphans;
mod placing;
mod reclaim;
mod samba_versions;
mod settings;
mod share_access;
mod slow_disks;
mod smb_conf;
mod smbd_failures;
mod symbolic;
mod upgrade;

use harness::{
    cluster::{Cluster, ClusterOptions},
    samba::samba_or_skip,
};

/// A program that can run as `holdfast`.
const PROGRAM: &str = env!("CARGO_BIN_EXE_demo");

/// Three nodes, or `None` with a message if Samba is missing.
async fn cluster() -> Option<Cluster> {
    let options = ClusterOptions::with_samba(PROGRAM, samba_or_skip()?).patient();
    Some(Cluster::start(options).await.unwrap())
}
