//! Power cuts, in which the disks of the nodes lose what they have not synced.

use std::{fs, io, os::unix::fs::symlink, path::Path};

use anyhow::{Context, Result};

use super::{Cluster, node_name};
use crate::volume::{FileSystem, Volume};

/// Puts the data directories of the sidecar and of `clusterd` in `dir` on a new volume.
pub(super) fn mount_disk(dir: &Path) -> io::Result<Volume> {
    let disk = Volume::mount(FileSystem::Ext4, &dir.join("disk"))?;
    for name in ["data", "databases"] {
        fs::create_dir(disk.dir().join(name))?;
        symlink(disk.dir().join(name), dir.join(name))?;
    }
    disk.sync()?;
    Ok(disk)
}

impl Cluster {
    /// Kills a node, and empties its `memory_dir`, as a reboot would.
    pub fn crash(&mut self, node: usize) -> Result<()> {
        self.kill(node)?;
        self.lose_memory_dir(node)
    }

    fn lose_memory_dir(&self, node: usize) -> Result<()> {
        empty(&self.memory.path().join(format!("node{node}")))
    }

    /// Kills all nodes at once. Their disks and the shares lose all that is not synced, and their directories
    /// in memory are emptied.
    ///
    /// # Panics
    /// Unless the [disks](super::Disks::lose_power) and the [shares](super::ClusterOptions::volumes) are
    /// volumes.
    pub fn cut_power_of_site(&mut self) -> Result<()> {
        self.kill_all()?;
        for (index, node) in self.nodes.iter().enumerate() {
            let disk = node.disk.as_ref().expect("this cluster was started with disks that keep their power");
            disk.cut_power().with_context(|| format!("cannot cut the power of {}", node_name(index)))?;
            empty(&node.config.with_file_name("run"))?;
            self.lose_memory_dir(index)?;
        }
        self.lose_page_cache()
    }
}

fn empty(dir: &Path) -> Result<()> {
    for entry in fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())
        } else {
            fs::remove_file(entry.path())
        }?;
    }
    Ok(())
}
