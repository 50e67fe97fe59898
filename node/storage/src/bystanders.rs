//! Finds other programs that use the same mount as `smbd`. A fence of this node would affect those programs
//! too. The search reads only `/proc`, so a hung mount cannot block it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use support::mounts::{Mount, Mounts};

/// Name prefixes of Samba's programs and of the storage clients. These processes are not reported.
const OWN_PROGRAMS: [&str; 7] = ["smbd", "cleanupd", "samba-", "rpcd_", "ctdb", "ceph-fuse", "glusterfs"];

/// For each mount point, returns the names of the programs that use the mount, apart from those in
/// `OWN_PROGRAMS`. A program uses a mount if it has an open file or its working directory there. Access
/// through a bind mount or from a container counts too, because it goes through the same storage client. The
/// call blocks.
pub(crate) fn of(mounts: &[Mount]) -> BTreeMap<String, BTreeSet<String>> {
    let mut found = BTreeMap::<_, BTreeSet<_>>::new();
    let mut namespaces = BTreeMap::new();
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    for pid in entries.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok()) {
        let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        let Ok(namespace) = fs::read_link(format!("/proc/{pid}/ns/mnt")) else { continue };
        if OWN_PROGRAMS.iter().any(|own| name.starts_with(own)) {
            continue;
        }
        let table =
            namespaces.entry(namespace).or_insert_with(|| Mounts::of_process(pid).unwrap_or_default());
        for path in paths_in_use(pid) {
            let device = path.ancestors().find_map(|above| table.at(above)).map(|mount| mount.device);
            for mount in mounts.iter().filter(|mount| Some(mount.device) == device) {
                found.entry(mount.point.to_string()).or_default().insert(name.trim_end().to_owned());
            }
        }
    }
    found
}

fn paths_in_use(pid: u32) -> impl Iterator<Item = PathBuf> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let links = descriptors.map(|entry| entry.path()).chain([format!("/proc/{pid}/cwd").into()]);
    links.filter_map(|link| link.read_link().ok()).filter(|path| path.is_absolute())
}
