//! Whether several machines can use a mount at once. That needs *coherence*: each machine reads what the
//! others have written, even through a file that it already has open.

use std::path::Path;

use crate::mounts::{KERNEL_FILE_SYSTEMS, Mount, Mounts};

/// The cluster file systems that are known to be coherent.
const COHERENT: &[&str] = &["ceph", "fuse.ceph-fuse", "fuse.glusterfs", "gfs2", "gpfs", "lustre", "ocfs2"];

/// The file systems that are known not to be. Their clients check their caches when a file is opened.
const INCOHERENT: &[&str] = &["nfs", "nfs4"];

impl Mounts {
    /// Returns a mount with files of `directory` on which two active nodes could lose each other's updates.
    /// An unknown file system counts as such a mount, unless the administrator has declared it coherent.
    pub fn incoherent_in(&self, directory: &Path, is_declared_coherent: bool) -> Option<&Mount> {
        self.with_files_of(directory).find(|mount| {
            let kind = mount.file_system.as_str();
            // One kernel has all the caches of a local disk.
            let is_coherent = mount.is_local_disk()
                || COHERENT.contains(&kind)
                || (is_declared_coherent && !INCOHERENT.contains(&kind));
            let takes_writes =
                !(mount.is_read_only || mount.is_private || KERNEL_FILE_SYSTEMS.contains(&kind));
            // `at` skips the triggers of the automounter, and the mounts that a later one hides.
            !is_coherent && takes_writes && self.at(mount.point.as_str().as_ref()) == Some(*mount)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_writable_mount_that_is_not_known_to_be_coherent_counts() {
        let mounts = Mounts::parse(
            b"1 0 8:1 / / rw - ext4 /dev/sda1 rw\n\
              2 1 0:2 / /nas rw - nfs4 nas:/a rw\n\
              3 1 0:3 / /ceph rw - ceph :/ rw\n\
              4 3 0:4 / /ceph/team/bucket rw - fuse.s3fs s3fs rw,user_id=0,allow_other\n\
              5 3 0:5 / /ceph/calm/archive ro - nfs4 nas:/b ro\n\
              6 3 0:6 / /ceph/calm/personal rw - fuse.sshfs host: rw,user_id=1000\n\
              7 3 0:7 / /ceph/calm/chroot/proc rw - proc proc rw\n\
              8 3 0:8 / /ceph/calm/trigger rw - autofs systemd-1 rw\n\
              9 3 0:9 / /ceph/calm/covered rw - virtiofs tag rw\n\
              10 9 8:2 / /ceph/calm/covered rw - xfs /dev/sda2 rw",
        );
        for (directory, is_declared, expected) in [
            ("/srv", false, None),
            ("/ceph/calm", false, None),
            ("/nas/data", false, Some("/nas")),
            ("/nas/data", true, Some("/nas")),
            ("/ceph/team", false, Some("/ceph/team/bucket")),
            ("/ceph/team", true, None),
        ] {
            let found = mounts.incoherent_in(directory.as_ref(), is_declared);
            assert_eq!(found.map(|mount| mount.point.as_str()), expected, "{directory}, {is_declared}");
        }
    }
}
