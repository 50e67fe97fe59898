//! Finds volumes that Holdfast cannot fence: unknown file systems, and mounts that were passed into a
//! container.

use rustix::thread::{CapabilitySet, capabilities};
use support::mounts::Mount;

use crate::config::{StorageKind, kind_of};

/// Whether this sidecar could replace a mount. In an unprivileged container, it cannot.
pub(crate) fn may_mount() -> bool {
    capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_ADMIN))
}

/// If Holdfast cannot fence `mount`, returns a message that says why and what to do about it. `mount` holds
/// files of a share. `declared` is the value of `[storage] kind`.
///
/// A local disk needs no fence, because one kernel orders all writes to it. A separate check, which compares
/// the roots of the shares, finds out whether all nodes see the same disk.
pub(crate) fn why(mount: &Mount, declared: Option<StorageKind>, may_mount: bool) -> Option<String> {
    let rest = match kind_of(mount) {
        // A sidecar that is not allowed to mount, as in a container, could not replace this mount after a
        // fence. Other containers may also share the mount. Report the problem whatever `[storage] kind`
        // says. Even the kind `self-fencing` does not help, because a container engine does not fence the
        // machine before Holdfast moves the handles to another node.
        Some(kind) if kind.needs_fence() && !may_mount => {
            let advice = kind.alternative_to_mounting();
            format!("it may not mount here, as in an unprivileged container: {advice}")
        }
        None if !mount.is_local_disk() && !declared.is_some_and(StorageKind::covers_any_file_system) => {
            "it does not know that file system: run `holdfast shares unprotect` for its shares, or set the storage kind fence-agent, or self-fencing if no write of a dead node can arrive late in any share".to_owned()
        }
        _ => return None,
    };
    let Mount { point, file_system, .. } = mount;
    Some(format!(
        "Holdfast cannot fence the volume at {point} ({file_system}), because {rest}; see docs/operating/storage.md"
    ))
}

#[cfg(test)]
mod tests {
    use support::mounts::Mounts;

    use super::StorageKind::{Cephfs, FenceAgent, Glusterfs, SelfFencing};
    use super::*;

    #[test]
    fn a_volume_that_no_fence_covers_is_named_with_its_remedy() {
        for (file_system, declared, may_mount, remedy) in [
            ("ext4", None, false, None),
            ("gfs2", Some(SelfFencing), false, None),
            ("ceph", Some(Cephfs), true, None),
            ("ceph", None, false, Some("module ceph_new")),
            ("ceph", Some(Cephfs), false, Some("module ceph_new")),
            ("fuse.glusterfs", Some(Glusterfs), false, Some("module glusterfs")),
            ("nfs4", Some(FenceAgent), false, Some("on machines")),
            ("nfs4", Some(SelfFencing), false, Some("on machines")),
            ("nfs4", Some(SelfFencing), true, None),
            ("cifs", None, false, Some("kind fence-agent")),
            ("fuse.juicefs", Some(Cephfs), true, Some("kind fence-agent")),
            ("beegfs", Some(FenceAgent), true, None),
            ("virtiofs", Some(SelfFencing), false, None),
        ] {
            let mounts = Mounts::parse(format!("1 0 0:1 / /data rw - {file_system} source rw").as_bytes());
            let found = why(mounts.at("/data".as_ref()).unwrap(), declared, may_mount);
            let case = format!("{file_system} as {declared:?}: {found:?}");
            assert_eq!(found.is_some(), remedy.is_some(), "{case}");
            assert!(found.unwrap_or_default().contains(remedy.unwrap_or_default()), "{case}");
        }
    }
}
