//! `holdfast restore`: recreates a node from its backup on an empty machine.
//!
//! Paths in the archive are not trusted, and all checks run before the first write. No file is ever replaced.
//! The configuration is written last, because no service starts without it. So if a restore is interrupted,
//! the node cannot start while its record of the cluster's membership is still missing. Repeating the command
//! completes the restore.

mod old_hooks;

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf, absolute};

use anyhow::{Context, ensure};
use clap::Args;
use cluster::raft::backup as state;
use daemon::config::{Config, retired};
use daemon::node_file::NodeFile;
use pki::tls::Tls;
use statedb::store::directory::MARKER;

use super::archive::{Archive, Entry, LEN_MAX, TEMPORARY, create_file};
use super::backup::{Backup, FILES, FORMAT, KEPT_BESIDE_THE_LOG, MANIFEST, Manifest};

/// The directories into which a restore may write by default, in addition to the directory that contains the
/// configuration file.
const USUAL_DIRS: [&str; 2] = ["/var/lib/holdfast", "/var/lib/holdfast-clusterd"];

/// The format of the backups of release 0.3.0. Only their configuration and their hooks differ from
/// [`FORMAT`].
const FORMAT_OF_0_3_0: u32 = 1;

/// The maximum number of unexpected paths that the error message lists.
const NAMED_MAX: usize = 20;

const NEXT: &str = "\
Next, start the sidecar, and on a file server restart Samba:

    systemctl enable --now holdfast
    systemctl restart smbd

The node waits for its cluster, and never forms a new one. If all machines were lost, or if keys or
certificates have changed since the backup, see /usr/share/doc/holdfast/docs/operating/backup.md.";

#[derive(Debug, Args)]
pub(super) struct Restore {
    #[command(flatten)]
    backup: Backup,
    /// Allows files to be restored at or below this path. Use it if the backup contains files from outside
    /// the usual directories.
    #[arg(long, value_name = "PATH")]
    allow: Vec<PathBuf>,
}

/// The files and directories that restoring a backup would write.
struct Plan {
    manifest: Manifest,
    cluster_id: u64,
    /// The entries, keyed by absolute paths that contain no `..`.
    entries: BTreeMap<PathBuf, Entry>,
}

pub(super) fn run(restore: &Restore) -> anyhow::Result<()> {
    let file = restore.backup.file.display();
    let opened = File::open(&restore.backup.file).with_context(|| format!("cannot open {file}"))?;
    let plan = Archive::decode(opened, LEN_MAX).and_then(Plan::of);
    let mut plan = plan.with_context(|| format!("nothing was restored: {file} is not a usable backup"))?;
    plan.check_paths(restore).and_then(|()| plan.check_machine()).context("nothing was restored")?;
    plan.write().context("the restore is incomplete: remove the cause, and repeat the command")?;
    if let Err(error) = check_node(&plan.manifest.config) {
        plan.manifest.warnings.push(format!("the sidecar will not start until this is corrected: {error:#}"));
    }
    let storage = Config::load(&plan.manifest.config).ok().and_then(|config| config.storage);
    if let Some(Err(error)) = storage.as_ref().map(storage::check_own_fence) {
        plan.manifest.warnings.push(format!("this machine cannot be fenced: {error:#}"));
    }
    let advice = format!("It is restored, as a node of the cluster {:016x}.\n\n{NEXT}", plan.cluster_id);
    restore.backup.print(&plan.manifest, &advice)
}

/// Checks the restored node, whose certificate may have expired since the backup.
fn check_node(config: &Path) -> anyhow::Result<()> {
    let node = Config::load(config)?.node;
    if node.plain_text { Ok(()) } else { Tls::load(&node.tls).map(drop) }
}

impl Plan {
    fn of(Archive(mut all): Archive) -> anyhow::Result<Self> {
        let manifest = all.remove(Path::new(MANIFEST)).and_then(|entry| entry.content);
        let manifest: serde_json::Value = serde_json::from_slice(&manifest.context("it has no manifest")?)?;
        ensure!(
            manifest["format"] == FORMAT || manifest["format"] == FORMAT_OF_0_3_0,
            "its format is unknown: install the release that has made it"
        );
        let manifest: Manifest = serde_json::from_value(manifest).context("its manifest is invalid")?;
        let entries: BTreeMap<_, _> = all
            .into_iter()
            .filter_map(|(name, entry)| Some((Path::new("/").join(name.strip_prefix(FILES).ok()?), entry)))
            .collect();
        // Require the manifest's `config` and `databases` paths to be entries of the archive. This ensures
        // that they are validated like all other entries.
        let is_file = |path| entries.get(path).map(|entry| entry.content.is_some());
        ensure!(is_file(&manifest.config) == Some(true), "it has no configuration");
        ensure!(manifest.databases.iter().all(|dir| is_file(dir) == Some(false)), "it lacks its databases");
        let of_state = entries.iter().filter_map(|(path, entry)| {
            let name = path.strip_prefix(&manifest.data_dir).ok()?;
            Some((name.display().to_string(), entry.content.clone()?))
        });
        let cluster_id =
            state::check(of_state.filter(|(name, _)| !KEPT_BESIDE_THE_LOG.contains(&&**name)).collect())?;
        let mut plan = Self { manifest, cluster_id, entries };
        if plan.manifest.format == FORMAT_OF_0_3_0 {
            plan.convert_configuration().context("its configuration is invalid")?;
        }
        if let Some(databases) = &plan.manifest.databases {
            plan.entries.insert(databases.with_file_name(MARKER), Entry::private(""));
        }
        Ok(plan)
    }

    fn convert_configuration(&mut self) -> anyhow::Result<()> {
        let config = self.manifest.config.clone();
        let node_file = NodeFile::beside(&config);
        let text = |path: &Path| {
            self.entries.get(path).and_then(|entry| entry.content.as_deref()).map(str::from_utf8).transpose()
        };
        let converted =
            retired::convert(text(&config)?.unwrap_or_default(), text(&node_file)?, self.cluster_id)?;
        let mode = self.entries[&config].mode;
        // The check of the restored node reports a configuration that cannot be parsed.
        if let Ok(parsed) = toml::from_str::<Config>(&converted.config) {
            self.convert_hooks(&parsed.node.hooks_dir);
        }
        self.manifest.notes.extend(converted.notes);
        self.entries.insert(config, Entry { mode, content: Some(converted.config.into()) });
        self.entries.insert(node_file, Entry { mode, content: Some(converted.node_file.into()) });
        Ok(())
    }

    fn convert_hooks(&mut self, dir: &Path) {
        let Manifest { notes, warnings, .. } = &mut self.manifest;
        for (path, entry) in self.entries.iter_mut().filter(|(path, _)| path.parent() == Some(dir)) {
            let Some(content) = &mut entry.content else { continue };
            // As Latin-1, so that the bytes of any encoding come back as they were.
            let review = old_hooks::review(&String::from_iter(content.iter().copied().map(char::from)));
            let about = |text: &str| format!("the hook {} {text}", path.display());
            warnings.extend(review.warnings.iter().map(|text| about(text)));
            if let Some((new, what)) = review.change {
                *content = new.chars().filter_map(|it| u8::try_from(it).ok()).collect();
                notes.push(about(what));
            }
        }
    }

    fn database_link(&self) -> Option<PathBuf> {
        self.manifest.databases.as_deref().map(clusterd::backup::link_to)
    }

    fn check_paths(&self, restore: &Restore) -> anyhow::Result<()> {
        let config = &self.manifest.config;
        ensure!(
            *config == absolute(&restore.backup.config)?,
            "the backup has its configuration at {config:?}: if that is right, give this path with --config"
        );
        let mut allowed = restore.allow.iter().map(absolute).collect::<Result<Vec<_>, _>>()?;
        allowed.extend(USUAL_DIRS.map(PathBuf::from));
        allowed.push(config.with_file_name(""));
        let mut outside = Vec::new();
        for path in self.entries.keys().chain(&self.database_link()) {
            if !allowed.iter().chain(&outside).any(|dir| path.starts_with(dir)) {
                outside.push(path.clone());
            }
            if outside.len() == NAMED_MAX {
                break;
            }
        }
        ensure!(
            outside.is_empty(),
            "the backup would also write {outside:?}: if that is right, give these paths or their directories with --allow"
        );
        Ok(())
    }

    /// Fails if a Holdfast node is already set up on this machine, whether or not it is running. Files that
    /// an interrupted restore has left behind do not count as a node.
    fn check_machine(&self) -> anyhow::Result<()> {
        let socket = &self.manifest.operator_socket;
        ensure!(
            UnixStream::connect(socket).is_err(),
            "a sidecar runs on this machine, at {socket:?}: a restore is only for a machine without a node"
        );
        let link = self.database_link();
        let of_databases = self.manifest.databases.as_deref().and_then(Path::parent);
        for dir in of_databases.into_iter().chain([&*self.manifest.data_dir]).filter(|dir| dir.exists()) {
            for found in fs::read_dir(dir).with_context(|| format!("cannot read {dir:?}; are you root?"))? {
                let found = found?;
                let path = found.path();
                let is_restored = self.entries.contains_key(&path)
                    || (link.as_ref() == Some(&path)
                        && Some(dir.join(path.read_link()?)) == self.manifest.databases);
                let is_unused = path.ends_with("lost+found")
                    || found.file_name().to_string_lossy().starts_with(TEMPORARY);
                ensure!(
                    is_restored || is_unused,
                    "{dir:?} has the data of a node, which may be newer than the backup: to give them up, move the directory away"
                );
            }
        }
        for (path, entry) in self.entries.iter().filter(|(path, _)| path.symlink_metadata().is_ok()) {
            let is_same = match &entry.content {
                Some(content) => path.is_file() && fs::read(path).is_ok_and(|found| found == *content),
                None => path.is_dir(),
            };
            ensure!(is_same, "{path:?} exists, and differs from the backup: move it away");
        }
        Ok(())
    }

    fn write(&self) -> anyhow::Result<()> {
        let config = &self.manifest.config;
        for (path, entry) in self.entries.iter().filter(|(path, _)| *path != config) {
            create(path, entry)?;
        }
        if let Some((link, dir)) = self.database_link().zip(self.manifest.databases.as_ref())
            && !link.is_symlink()
        {
            symlink(dir.file_name().unwrap_or_default(), &link)
                .with_context(|| format!("cannot create {link:?}"))?;
            File::open(link.with_file_name(""))?.sync_all()?;
        }
        create(config, &self.entries[config])
    }
}

/// Creates the file or directory `path` and its parent directories, and syncs them. Does nothing if `path`
/// already exists.
fn create(path: &Path, entry: &Entry) -> anyhow::Result<()> {
    let Some(parent) = path.parent() else { return Ok(()) };
    if path.try_exists().with_context(|| format!("cannot read {path:?}"))? {
        return Ok(());
    }
    create(parent, &Entry { mode: 0o700, content: None })?;
    if let Some(content) = &entry.content {
        return create_file(path, content, entry.mode);
    }
    let created = DirBuilder::new().mode(entry.mode | 0o700).create(path);
    created.and_then(|()| File::open(parent)?.sync_all()).with_context(|| format!("cannot create {path:?}"))
}
