//! `holdfast databases`: moves Samba's persistent databases into the cluster, and out of it.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use clusterd::transfer;
use daemon::config::Config;
use serde_json::json;

use super::output::{Output, Rows, json_lines, print};

#[derive(Debug, Subcommand)]
pub(super) enum Databases {
    /// Imports users, secrets, the registry and id mappings from standalone Samba or from CTDB. Stop Samba on
    /// all nodes first.
    Import {
        #[command(flatten)]
        common: Common,
        /// Discards the cluster's existing records in the databases that are imported.
        #[arg(long)]
        replace: bool,
        /// The database files to import, such as passdb.tdb or passdb.tdb.0, or directories that contain
        /// them.
        #[arg(value_name = "PATH", required = true)]
        sources: Vec<PathBuf>,
    },
    /// Exports this node's copy of the databases as unencrypted files for standalone Samba. Works without a
    /// quorum.
    Export {
        #[command(flatten)]
        common: Common,
        /// Exports the files for the CTDB node with this number, instead of for standalone Samba.
        #[arg(long, value_name = "PNN")]
        ctdb_node: Option<u32>,
        /// Replaces ctdbd's directory of persistent databases with the export, and keeps the old directory.
        /// Stop ctdbd first.
        #[arg(long, conflicts_with = "ctdb_node")]
        to_ctdb: bool,
        /// The directory to export to. It must not exist yet, unless you use --to-ctdb.
        directory: PathBuf,
    },
    /// Re-encrypts the databases with the last key in the key file. First append the new key to that file on
    /// every file server.
    Rekey(Common),
}

#[derive(Debug, Args)]
pub(super) struct Common {
    /// This node's configuration file.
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
