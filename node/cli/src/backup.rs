//! `holdfast backup`: archives everything that this node cannot recover from the other nodes.
//!
//! ```text
//!   holdfast-backup.json   the manifest
//!   files/PATH             what `holdfast restore` writes to /PATH
//!   smb.conf               for the administrator, who sets up Samba
//! ```

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf, absolute};

use anyhow::{Context, ensure};
use clap::Args;
use cluster::net::access::Role;
use cluster::raft::backup as state;
use daemon::config::Config;
use pki::tls::Tls;
use pki::tokens;
use pki::{Authority, Issued, PKI_DIR, node_certificate};
use proto::pb::ops::v1::BackupRequest;
use serde::{Deserialize, Serialize};
use serde_json::json;
use walkdir::WalkDir;

use super::archive::{Archive, Entry, LEN_MAX, TEMPORARY, is_plain};
use super::connect::{ask, connect_to_socket};
use super::findings::NeedsAttention;
use super::output::{Output, print, printable, rfc3339};

pub(super) const MANIFEST: &str = "holdfast-backup.json";
pub(super) const FILES: &str = "files";

/// The files of the data directory that outlast a generation of the log. The sidecar validates them whenever
/// it reads them.
pub(super) const KEPT_BESIDE_THE_LOG: [&str; 2] =
    [steering::public_addresses::list::FILE, daemon::placements::FILE];

/// The version of the archive's layout.
pub(super) const FORMAT: u32 = 2;

/// The arguments of both `backup` and `restore`.
#[derive(Debug, Args)]
pub(super) struct Backup {
    /// The path of the backup archive, such as /root/files1.tar.gz.
    pub(super) file: PathBuf,
    /// This node's configuration file.
    #[arg(long, value_name = "FILE", env = "HOLDFAST_CONFIG", default_value = "/etc/holdfast/holdfast.toml")]
    pub(super) config: PathBuf,
    /// The output format.
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

/// Describes the contents of a backup. All paths in it are absolute.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Manifest {
    pub(super) format: u32,
    pub(super) unix_ms: u64,
    pub(super) node_id: u64,
    pub(super) config: PathBuf,
    pub(super) data_dir: PathBuf,
    pub(super) operator_socket: PathBuf,
    /// The directory to which Samba's persistent databases are restored, inside the data directory of
    /// `clusterd`. It is `None` if the backup has no databases.
    pub(super) databases: Option<PathBuf>,
    pub(super) has_ca: bool,
    pub(super) has_key: bool,
    pub(super) has_settings: bool,
    /// Warnings about parts that are missing or may be outdated. `holdfast restore` prints them again.
    pub(super) warnings: Vec<String>,
    /// What a restore has changed in the files of an earlier release.
    #[serde(skip)]
    pub(super) notes: Vec<String>,
}

/// The contents of a backup while it is being collected.
#[derive(Default)]
struct Collected {
    archive: Archive,
    /// The total size of the files collected so far, in bytes.
    len: u64,
    warnings: Vec<String>,
}

pub(super) fn run(backup: &Backup) -> anyhow::Result<()> {
    let file = backup.file.display();
    ensure!(!backup.file.exists(), "{file} exists: give the name of a new file");
    let config = Config::load(&backup.config)?;
    let config_file = absolute(&backup.config)?;
    let mut collected = Collected::default();
    collected.add_configuration(&config_file, &config)?;
    let has_settings = collected.add_state(&config)?;
    let databases = collected.add_databases(&config)?;
    let authority = Authority::beside(&config.node.tls);
    let has_ca = !config.node.plain_text && authority.has_key();
    // Warn if a key is damaged, so that the administrator keeps the older backups. Otherwise backup rotation
    // would silently discard the last good copy of the key.
    let checks = [
        has_ca.then(|| authority.check_key()),
        config.key_file().exists().then(|| clusterd::Key::load(&config.key_file()).map(drop)),
        (!config.node.plain_text).then(|| Tls::load(&config.node.tls).map(drop)),
    ];
    for error in checks.into_iter().flatten().filter_map(Result::err) {
        collected.warnings.push(format!("a key is not usable, so keep the older backups: {error:#}"));
    }
    let own = node_certificate(config.node.id);
    let is_of_other_node = |issued: &Issued| issued.name.role == Role::Node && issued.name != own;
    // Warn if the CA has not issued a certificate to any other node, because this backup then dates from
    // before the other nodes joined. Skip the warning in a container, where each node issues its own
    // certificate.
    if has_ca
        && !super::in_container::is_inside()
        && authority.list().is_ok_and(|issued| !issued.iter().any(is_of_other_node))
    {
        let warning = "no other node had joined: only a backup from after the last join knows all nodes";
        collected.warnings.push(warning.to_owned());
    }
    let manifest = Manifest {
        format: FORMAT,
        unix_ms: support::os::unix_ms(),
        node_id: config.node.id,
        config: config_file,
        data_dir: absolute(&config.node.data_dir)?,
        operator_socket: absolute(&config.node.operator_socket)?,
        databases,
        has_ca,
        has_key: config.key_file().exists(),
        has_settings,
        warnings: collected.warnings,
        notes: Vec::new(),
    };
    collected.archive.0.insert(MANIFEST.into(), Entry::private(serde_json::to_vec_pretty(&manifest)?));
    collected.archive.save(&backup.file)?;
    let advice =
        format!("Wrote {file}. It is not encrypted: keep it on another machine, as safe as root's password.");
    backup.print(&manifest, &advice)
}

impl Backup {
    /// Prints a summary of the archive. Fails with [`NeedsAttention`] if there are warnings.
    pub(super) fn print(&self, manifest: &Manifest, advice: &str) -> anyhow::Result<()> {
        let Manifest { node_id, has_ca, has_key, has_settings, warnings, notes, .. } = manifest;
        let time = rfc3339(manifest.unix_ms).unwrap_or_default();
        let has_databases = manifest.databases.is_some();
        let mut text = format!("The backup of node {node_id} from {time} has its configuration, and:\n");
        for (what, is_there, otherwise) in [
            ("the cluster's settings", *has_settings, "no"),
            ("the certificate authority", *has_ca, "no, its key is not on this node"),
            ("the file servers' key", *has_key, "no, it is not on this node"),
            ("Samba's databases", has_databases, "no, Holdfast does not keep them on this node"),
        ] {
            text += &format!("  {what:27}{}\n", if is_there { "yes" } else { otherwise });
        }
        text.extend(notes.iter().map(|note| format!("note: {}\n", printable(note))));
        text.extend(warnings.iter().map(|warning| format!("warning: {}\n", printable(warning))));
        let document = json!({
            "file": self.file.to_string_lossy(), "node_id": node_id, "time": time, "ca": has_ca, "key": has_key,
            "settings": has_settings, "databases": has_databases, "warnings": warnings, "notes": notes,
        });
        print(&if self.output == Output::Json { document.to_string() } else { text + advice })?;
        if warnings.is_empty() { Ok(()) } else { Err(NeedsAttention::as_printed().into()) }
    }
}

impl Collected {
    /// Adds the whole configuration directory to the archive. If the configuration refers to files outside
    /// that directory, adds those too.
    fn add_configuration(&mut self, file: &Path, config: &Config) -> anyhow::Result<()> {
        let Config { node, samba, storage, .. } = config;
        let mut wanted = vec![file.with_file_name(""), node.hooks_dir.clone(), config.key_file()];
        wanted.extend(storage.as_ref().map(|storage| storage.agents_dir.clone()));
        if !node.plain_text {
            wanted.extend([node.tls.clone(), node.tls.with_file_name(PKI_DIR)]);
        }
        // Skip the data directory even if it is inside the configuration directory. Old Raft state must never
        // be restored.
        let mut skipped = vec![node.data_dir.clone()];
        skipped.extend(node.memory_dir.clone());
        skipped.extend(config.lease_page());
        // Skip the join tokens. A restore would revive tokens that were used or revoked after the backup.
        skipped.push(node.tls.with_file_name(PKI_DIR).join(tokens::DIR));
        skipped.extend(samba.as_ref().map(|samba| samba.run_dir.clone()));
        skipped.extend(config.clusterd().ok().map(|(paths, _)| paths.data_dir));
        let skipped = skipped.iter().map(absolute).collect::<Result<Vec<_>, _>>()?;
        for path in wanted {
            let path = absolute(path)?;
            ensure!(
                !path.starts_with(absolute(&node.data_dir)?) && !skipped.contains(&path),
                "{} is among the state of this node, which no backup may have: give it a directory of its own",
                path.display()
            );
            let exists = path.try_exists().with_context(|| format!("cannot read {}", path.display()))?;
            if exists && !self.archive.0.contains_key(&name_of(&path)?) {
                self.add_tree(&path, &path, &skipped)?;
            }
        }
        if let Some(samba) = samba {
            match fs::read(&samba.smb_conf) {
                Ok(content) => _ = self.archive.0.insert("smb.conf".into(), Entry::private(content)),
                Err(error) => {
                    self.warnings.push(format!("{} is left out: {error}", samba.smb_conf.display()))
                }
            }
        }
        Ok(())
    }

    /// Adds the directory tree at `source`, to be restored at `target`. Symbolic links are followed, because
    /// the files that they point to would also be lost with the machine.
    fn add_tree(&mut self, source: &Path, target: &Path, skipped: &[PathBuf]) -> anyhow::Result<()> {
        let entries = WalkDir::new(source).follow_links(true).into_iter();
        for entry in entries.filter_entry(|entry| !skipped.iter().any(|path| path == entry.path())) {
            let entry = match entry {
                Err(error) if error.path().is_some_and(Path::is_symlink) => {
                    self.warnings.push(format!("a broken symbolic link is left out: {error}"));
                    continue;
                }
                entry => entry?,
            };
            let path = entry.path();
            let metadata = path.metadata().with_context(|| format!("cannot read {}", path.display()))?;
            if !metadata.is_file() && !metadata.is_dir() {
                continue;
            }
            self.len += if metadata.is_file() { metadata.len() } else { 0 };
            ensure!(
                self.len <= LEN_MAX,
                "with {}, the backup would exceed {} MiB",
                path.display(),
                LEN_MAX >> 20
            );
            let content = metadata.is_file().then(|| fs::read(path)).transpose();
            let content =
                content.with_context(|| format!("cannot read {}; are you root?", path.display()))?;
            let name = name_of(&target.join(path.strip_prefix(source)?))?;
            self.archive.0.insert(name, Entry { mode: metadata.permissions().mode(), content });
        }
        Ok(())
    }

    /// Adds the membership and the settings. Returns whether the settings were available.
    fn add_state(&mut self, config: &Config) -> anyhow::Result<bool> {
        let data_dir = &config.node.data_dir;
        let answer = ask(async {
            let node = connect_to_socket(&config.node.operator_socket).await?;
            let files = node.answer(node.ops().backup(BackupRequest {}).await)?.files;
            if !node.status().await?.has_quorum {
                self.warnings.push("the node had no quorum, so the settings may be outdated".to_owned());
            }
            Ok(files)
        });
        let has_settings = answer.is_ok();
        let files = answer.or_else(|error| {
            self.warnings.push(format!("the cluster's settings are left out: {error:#}"));
            state::of_directory(data_dir).context("no backup is possible yet: see `holdfast status`")
        })?;
        for (name, content) in files {
            self.archive.0.insert(name_of(&data_dir.join(name))?, Entry::private(content));
        }
        for file in KEPT_BESIDE_THE_LOG.map(|name| data_dir.join(name)) {
            if file.try_exists().with_context(|| format!("cannot read {}", file.display()))? {
                self.add_tree(&file, &file, &[])?;
            }
        }
        Ok(has_settings)
    }

    /// Adds the persistent databases of `clusterd`, and returns their directory.
    fn add_databases(&mut self, config: &Config) -> anyhow::Result<Option<PathBuf>> {
        let Ok((paths, _)) = config.clusterd() else { return Ok(None) };
        if !clusterd::transfer::has_joined(&paths) {
            self.warnings
                .push("clusterd did not serve, so other nodes may have had newer databases".to_owned());
        }
        let Some(current) = clusterd::backup::current(&paths)? else { return Ok(None) };
        // Make the temporary copy in the data directory of `clusterd`, so that password hashes are written
        // nowhere else.
        let temporary = tempfile::Builder::new().prefix(TEMPORARY).tempdir_in(&paths.data_dir)?;
        let copy = temporary.path().join("copy");
        clusterd::backup::copy(&paths, &copy).context("cannot copy Samba's databases")?;
        self.add_tree(&copy, &current, &[])?;
        Ok(Some(absolute(current)?))
    }
}

/// Returns the name under which the file at `path` is stored in the archive.
fn name_of(path: &Path) -> anyhow::Result<PathBuf> {
    let mut name = PathBuf::from(FILES);
    name.extend(absolute(path)?.components().skip(1));
    ensure!(is_plain(&name), "{} could not be restored: write this path without `..`", path.display());
    Ok(name)
}
