//! Reads the CPU limit of a process from cgroup v1 or v2. See cgroups(7).

use std::fs;
use std::path::Path;

use crate::mounts::Mounts;

/// Returns how many cores a process may use, which is the lowest quota of its cgroup and that cgroup's
/// ancestors. Returns `None` if there is no quota. Inside a container, quotas above the container's own
/// cgroup cannot be seen. The call blocks.
#[must_use]
pub fn cpu_limit(pid: u32) -> Option<f64> {
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    // If our own mount table leads to no limit, fall back to the mount table of the process `pid`. If that
    // process runs in another container, its cgroup is visible only through its own mounts.
    let in_its_mounts =
        || limit_in(&groups, &Mounts::of_process(pid).ok()?, format!("/proc/{pid}/root").as_ref());
    limit_in(&groups, &Mounts::read().ok()?, "/".as_ref()).or_else(in_its_mounts)
}

/// Finds the lowest CPU quota for `groups`, which is the text of `/proc/PID/cgroup`. The mount points in
/// `mounts` are taken relative to `root`.
fn limit_in(groups: &str, mounts: &Mounts, root: &Path) -> Option<f64> {
    let group_with = |controller: &str| {
        groups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            controllers.split(',').any(|name| name == controller).then_some(Path::new(path))
        })
    };
    let (file_system, group) = match group_with("cpu") {
        Some(group) => ("cgroup", group),
        None => ("cgroup2", group_with("")?),
    };
    let limits = mounts.of_type(file_system).filter_map(|mount| {
        let below = group.strip_prefix(mount.root.as_str()).ok().filter(|below| !below.starts_with(".."))?;
        let top = root.join(mount.point.as_str().trim_start_matches('/'));
        Some(below.ancestors().filter_map(move |group| quota_of(&top.join(group))))
    });
    limits.flatten().reduce(f64::min)
}

fn quota_of(group: &Path) -> Option<f64> {
    let read = |name| fs::read_to_string(group.join(name)).ok();
    let text = read("cpu.max")
        .or_else(|| Some(format!("{} {}", read("cpu.cfs_quota_us")?, read("cpu.cfs_period_us")?)))?;
    // A cgroup without a quota shows "max" or -1. Neither parses as `u32`, so the result is `None`.
    let mut numbers = text.split_whitespace().map(|number| number.parse::<u32>().ok().map(f64::from));
    Some(numbers.next()?? / numbers.next()??)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_the_lowest_quota_at_or_above_the_group_of_the_process() {
        let root = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("one/cpu.cfs_quota_us", "-1"),
            ("one/cpu.cfs_period_us", "100000"),
            ("one/pod/cpu.cfs_quota_us", "25000"),
            ("one/pod/cpu.cfs_period_us", "100000"),
            ("two/free/cpu.max", "max 100000"),
            ("two/pod/cpu.max", "50000 100000"),
            ("two/pod/smbd/cpu.max", "200000 100000"),
        ] {
            let file = root.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, format!("{text}\n")).unwrap();
        }
        for (groups, mount, expected) in [
            ("3:cpuset:/\n2:cpu,cpuacct:/pod\n0::/", "/ /one rw - cgroup", Some(0.25)),
            ("3:cpuset:/pod\n2:cpu:/", "/ /one rw - cgroup", None),
            ("2:cpu:/docker/a", "/docker/a /one/pod rw - cgroup", Some(0.25)),
            ("0::/pod/smbd", "/ /two rw - cgroup2", Some(0.5)),
            ("0::/free", "/ /two rw - cgroup2", None),
            ("0::/", "/ /two/pod/smbd rw - cgroup2", Some(2.0)),
            ("0::/../other", "/ /two/pod rw - cgroup2", None),
            ("0::/../other", "/../other /two/pod rw - cgroup2", Some(0.5)),
        ] {
            let mounts = Mounts::parse(format!("1 0 0:1 {mount} none rw").as_bytes());
            assert_eq!(limit_in(groups, &mounts, root.path()), expected, "{groups} in {mount}");
        }
    }
}
