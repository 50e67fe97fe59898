//! `holdfast databases`: moves Samba's persistent databases into the cluster, and out of it.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use clusterd::transfer;
use daemon::config::Config;
use serde_json::json;

use super::output::{Output, Rows, json_lines, print};

#[derive(Debug, Subcommand)]
pub(super) enum Databases {
    /// Imports the users, secrets, registry and id mappings of a plain Samba or of CTDB. Stop Samba on all
    /// nodes first.
    Import {
        #[command(flatten)]
        common: Common,
        /// Discards the records that the cluster has in these databases.
        #[arg(long)]
        replace: bool,
        /// Files such as passdb.tdb or passdb.tdb.0, or their directories.
        #[arg(value_name = "PATH", required = true)]
        sources: Vec<PathBuf>,
    },
    /// Writes this node's copies as files for a plain Samba. They are not encrypted. Needs no quorum.
    Export {
        #[command(flatten)]
        common: Common,
        /// Writes files for the CTDB node with this number instead.
        #[arg(long, value_name = "PNN")]
        ctdb_node: Option<u32>,
        /// Replaces the directory of a stopped ctdbd's persistent databases instead, and keeps the old one.
        #[arg(long, conflicts_with = "ctdb_node")]
        to_ctdb: bool,
        /// A directory that does not exist yet.
        directory: PathBuf,
    },
    /// Encrypts the databases with the key that was last appended to the key file of all file servers.
    Rekey(Common),
}

#[derive(Debug, Args)]
pub(super) struct Common {
    /// The configuration of this node.
    #[arg(long, value_name = "FILE", env = "HOLDFAST_CONFIG", default_value = "/etc/holdfast/holdfast.toml")]
    config: PathBuf,
    /// The output format.
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

pub(super) fn run(command: &Databases) -> anyhow::Result<()> {
    let (Databases::Import { common, .. } | Databases::Export { common, .. } | Databases::Rekey(common)) =
        command;
    let (paths, key) = Config::load(&common.config)?.clusterd()?;
    let databases = match command {
        Databases::Import { replace, sources, .. } => {
            let imported = transfer::import(&paths, sources, *replace)?;
            for node in transfer::serving_nodes(&paths) {
                eprintln!(
                    "warning: Samba runs on node {node}, and may have cached the old records: restart it"
                );
            }
            imported
        }
        Databases::Rekey(_) => clusterd::Key::load(&key).and_then(|key| transfer::rekey(&paths, &key))?,
        Databases::Export { ctdb_node, to_ctdb, directory, .. } => {
            if !transfer::has_joined(&paths) {
                eprintln!("warning: clusterd does not serve here, so other nodes may have newer databases");
            }
            match to_ctdb {
                true => transfer::export_to_ctdb(&paths, directory)?,
                false => transfer::export(&paths, directory, *ctdb_node)?,
            }
        }
    };
    let databases = databases.into_iter();
    let text = match common.output {
        Output::Json => {
            json_lines(databases.map(|(name, records)| json!({ "database": name, "records": records })))
        }
        Output::Table => Rows::new(["DATABASE", "RECORDS"], 0)
            .page(databases.map(|(name, records)| [name, records.to_string()])),
    };
    print(&text).map(drop)
}
