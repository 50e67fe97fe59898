//! Remembers the files of a machine before it becomes a node, so that a failed setup can be taken back.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use anyhow::Context;
use pki::Authority;
use shim_protocol::mark::mounted;

use super::founding;
use crate::config::Config;
use crate::node_file::NodeFile;

/// The state of the paths that a setup and the first start of its daemons write to.
#[derive(Debug)]
pub struct Snapshot(Vec<(PathBuf, Before)>);

#[derive(Debug)]
enum Before {
    Missing,
    EmptyDirectory,
    File(Vec<u8>),
    /// A directory with entries. They may be another program's, so it is left alone.
    Used,
    /// The root of a share, with the mark that it had.
    Root(Option<Vec<u8>>),
}

impl Snapshot {
    /// Looks at the paths that `config` names.
    ///
    /// # Errors
    ///
    /// Fails if one of them cannot be read.
    pub fn take(config: &Config) -> anyhow::Result<Self> {
        let mut paths = vec![
            NodeFile::beside(&config.path),
            config.path.clone(),
            founding::note(&config.path),
            config.key_file(),
            config.node.tls.clone(),
            Authority::beside(&config.node.tls).dir().to_owned(),
            config.node.data_dir.clone(),
        ];
        paths.extend(config.clusterd().ok().map(|(paths, _)| paths.data_dir));
        paths.extend(config.samba.as_ref().map(|samba| samba.run_dir.clone()));
        let with_state = |path: PathBuf| {
            let before = Before::of(&path).with_context(|| format!("cannot read {}", path.display()))?;
            Ok((path, before))
        };
        paths.into_iter().map(with_state).collect::<anyhow::Result<_>>().map(Self)
    }

    /// Also looks at the marks on the roots of shares. The mark of a cluster whose founding has failed would
    /// keep the next one out.
    #[must_use]
    pub fn with_marks(mut self, roots: impl IntoIterator<Item = PathBuf>) -> Self {
        self.0.extend(roots.into_iter().map(|root| (root.clone(), Before::Root(mark_of(&root)))));
        self
    }

    /// Removes what has been created since, and restores the files that have changed. Stop the daemons first.
    ///
    /// # Errors
    ///
    /// Fails at the first path that cannot be restored.
    pub fn restore(&self) -> anyhow::Result<()> {
        self.0.iter().try_for_each(|(path, before)| {
            before.restore(path).with_context(|| format!("cannot restore {}", path.display()))
        })
    }
}

impl Before {
    fn of(path: &Path) -> io::Result<Self> {
        match path.metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::Missing),
            Err(error) => Err(error),
            Ok(found) if !found.is_dir() => fs::read(path).map(Self::File),
            Ok(_) => Ok(if entries(path)?.is_empty() { Self::EmptyDirectory } else { Self::Used }),
        }
    }

    fn restore(&self, path: &Path) -> io::Result<()> {
        match self {
            Self::Missing if path.exists() => remove(path),
            Self::EmptyDirectory if path.exists() => {
                entries(path)?.iter().try_for_each(|entry| remove(entry))
            }
            Self::File(content) if fs::read(path)? != *content => support::files::rewrite(path, content),
            Self::Root(before) if mark_of(path) != *before => match before {
                Some(before) => mounted::write(path, before, false),
                None => mounted::remove(path),
            },
            _ => Ok(()),
        }
    }
}

pub(super) fn mark_of(root: &Path) -> Option<Vec<u8>> {
    mounted::read(root).ok().flatten()
}

/// A data directory may be a file system of its own, whose `lost+found` does not count.
fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut entries = dir.read_dir()?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    entries.retain(|entry| !entry.ends_with("lost+found"));
    Ok(entries)
}

fn remove(path: &Path) -> io::Result<()> {
    if path.symlink_metadata()?.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
}

#[test]
fn only_what_the_setup_has_made_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    ["data/lost+found", "pki/of-the-site"].iter().for_each(|name| fs::create_dir_all(path(name)).unwrap());
    let text =
        format!("cluster.name = 'a'\nnode.data_dir = {:?}\nnode.tls = {:?}", path("data"), path("tls"));
    fs::write(path("holdfast.toml"), &text).unwrap();
    let snapshot = Snapshot::take(&Config::without_node(&path("holdfast.toml"), &text).unwrap()).unwrap();

    ["data/log", "tls"].iter().for_each(|name| fs::create_dir(path(name)).unwrap());
    let files = ["holdfast.toml", "node.toml", "tls/key.pem", "clusterd.key"];
    files.iter().for_each(|name| fs::write(path(name), "new").unwrap());
    snapshot.restore().unwrap();

    assert_eq!(fs::read_to_string(path("holdfast.toml")).unwrap(), text);
    assert!(["data/lost+found", "pki/of-the-site"].iter().all(|name| path(name).exists()));
    assert!(["data/log", "tls", "node.toml", "clusterd.key"].iter().all(|name| !path(name).exists()));
}

#[test]
fn the_mark_of_a_failed_founding_is_taken_back() {
    let dir = tempfile::tempdir().unwrap();
    let [unmarked, marked, missing] = ["unmarked", "marked", "missing"].map(|name| dir.path().join(name));
    let set = |root: &Path, mark: &str| mounted::write(root, mark.as_bytes(), false);
    [&unmarked, &marked].iter().for_each(|root| fs::create_dir(root).unwrap());
    set(&marked, "old").unwrap();
    let snapshot = Snapshot(Vec::new()).with_marks([unmarked.clone(), marked.clone(), missing]);

    [&unmarked, &marked].iter().for_each(|root| set(root, "new").unwrap());
    snapshot.restore().unwrap();

    assert_eq!([mark_of(&unmarked), mark_of(&marked)], [None, Some(b"old".to_vec())]);
}
