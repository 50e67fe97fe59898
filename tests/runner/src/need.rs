//! What a test can need, and whether this machine has it.

use std::{
    collections::BTreeMap,
    env,
    process::Command,
    sync::{LazyLock, Mutex},
};

use crate::report::LeftOut;

/// The additional Samba versions that tests can use. Each is installed in a separate root directory. The list
/// has every known version except the oldest, because CI installs the oldest directly on the machine.
pub fn root_versions() -> impl Iterator<Item = &'static str> {
    static VERSIONS: LazyLock<Vec<String>> =
        LazyLock::new(|| shim_protocol::Release::ALL.iter().skip(1).map(ToString::to_string).collect());
    VERSIONS.iter().map(String::as_str)
}

/// The name of an environment variable. Normally a test is ignored if it lacks a privilege, or lacks software
/// that `.ci/install` installs. If this variable is 1, such a test fails instead.
const REQUIRE_SAMBA: &str = "HOLDFAST_REQUIRE_SAMBA";

/// If this variable is 1, a test fails instead of being ignored when it lacks one of the [`root_versions`].
const REQUIRE_SAMBA_ROOTS: &str = "HOLDFAST_REQUIRE_SAMBA_ROOTS";

/// An argument of `#[test(…)]`. A plain `cargo test` skips tests that are marked `Ci`, `Long`, `Manual` or
/// `Alone`, or that need privileges. CI runs everything that a plain `cargo test` runs, plus the tests marked
/// `Ci`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// CI runs the test. Use this if no other CI test covers the same central promise.
    Ci,
    /// The test runs in `make release-check`. Use this if the test takes more than about ten seconds, or
    /// starts a cluster just to cover a special case. A test that needs privileges or is marked `Alone` is
    /// treated as `Long` automatically, unless it is marked `Ci` or `Manual`.
    Long,
    /// The test runs in `make search`. With `cargo test`, it runs only if the command line has both
    /// `--ignored` and a filter that names the test.
    Manual,
    /// No other test may run at the same time. Use this for a test that loads all processors or relies on
    /// very short timeouts.
    Alone,
    /// The installed Samba.
    Samba,
    /// One of the [`root_versions`], with its CTDB, tools and modules. This needs privileges.
    SambaVersion(&'static str),
    /// The test runs once with the installed Samba, and once with each of the [`root_versions`].
    EverySamba,
    /// The test runs once with each of the [`root_versions`].
    OtherSambas,
    /// `ctdbd`.
    Ctdb,
    /// `smbtorture`.
    Smbtorture,
    /// `smbclient`.
    Smbclient,
    /// Samba's optional VFS modules.
    VfsModules,
    /// `libtdb.so.1`.
    Libtdb,
    /// `git`.
    Git,
    /// The listed Debian packages, which `tests/production/install` installs.
    Packages(&'static [&'static str]),
    /// The test must run as root. This need and all the following ones count as privileged.
    Root,
    /// Mount namespaces, bind mounts and tmpfs.
    Mounts,
    /// ext4 on a loop device.
    Ext4,
    /// XFS on a loop device.
    Xfs,
    /// btrfs on a loop device.
    Btrfs,
    /// FUSE mounts.
    Fuse,
    /// Control groups (v1 or v2) that support a CPU quota.
    CpuLimits,
    /// Network namespaces.
    Networks,
    /// The daemons of CephFS, its clients, FUSE and network namespaces.
    Ceph,
    /// The daemons of GlusterFS, its clients, FUSE and network namespaces.
    Gluster,
    /// debhelper, and the ability to boot copies of this machine with systemd.
    Systemd,
    /// The kernel with this name, as provided by `tests/linux/make`, and the programs that are needed to boot
    /// it in a networked guest.
    Linux(&'static str),
}

/// Software that has to be installed.
struct Software {
    /// A shell command that succeeds if the software is installed. It changes nothing.
    probe: String,
    /// The Debian packages that provide the software. Empty if a script in this repository installs it
    /// instead.
    packages: &'static [&'static str],
    name: String,
}

/// The label of a test with these needs. Empty if a plain `cargo test` runs the test.
pub(crate) fn label(needs: &[Need]) -> String {
    let is_long = |need: &Need| matches!(need, Need::Long | Need::Alone) || need.privilege().is_some();
    let is_other_samba = needs.iter().any(|need| matches!(need, Need::SambaVersion(_)));
    let suite = match needs {
        _ if needs.contains(&Need::Manual) => "manual",
        _ if needs.contains(&Need::Ci) && !is_other_samba => "ci",
        _ if needs.iter().any(is_long) => "long",
        _ => "",
    };
    if needs.contains(&Need::Alone) { format!("{suite}, alone") } else { suite.to_owned() }
}

impl Need {
    /// Whether this need is for software that comes with the root directory of every [`Need::SambaVersion`].
    fn is_part_of_samba(self) -> bool {
        matches!(self, Self::Ctdb | Self::Smbtorture | Self::VfsModules)
    }

    fn software(self) -> Option<Software> {
        let has = |programs: &str| format!("for program in {programs}; do command -v $program; done");
        let scripted = |probe, name| Some(Software { probe, packages: &[], name });
        let (probe, packages): (_, &[_]) = match self {
            Self::Samba => (has("smbd testparm pdbedit"), &["samba"]),
            Self::Ctdb => (has("ctdbd ctdb"), &["ctdb"]),
            Self::Smbtorture => (has("smbtorture"), &["samba-testsuite"]),
            Self::Smbclient => (has("smbclient"), &["smbclient"]),
            Self::VfsModules => {
                let probe = r#"test -f "$(smbd -b | sed -n 's/ *MODULESDIR: //p')/vfs/fruit.so""#;
                (probe.to_owned(), &["samba-vfs-modules"])
            }
            Self::Libtdb => {
                ("LD_PRELOAD=libtdb.so.1 grep libtdb.so /proc/self/maps".to_owned(), &["libtdb1"])
            }
            Self::Git => (has("git"), &["git"]),
            Self::Packages(packages) => {
                let is_installed = |name| format!("dpkg-query --status {name} | grep 'ok installed'\n");
                (packages.iter().map(is_installed).collect(), packages)
            }
            Self::Ext4 => (has("mkfs.ext4"), &["e2fsprogs"]),
            Self::Xfs => (has("mkfs.xfs"), &["xfsprogs"]),
            Self::Btrfs => (has("mkfs.btrfs"), &["btrfs-progs"]),
            Self::Networks => (has("ip ss"), &["iproute2"]),
            Self::Ceph => (
                has("ceph ceph-mon ceph-osd ceph-mds ceph-fuse"),
                &["ceph-mon", "ceph-osd", "ceph-mds", "ceph-fuse"],
            ),
            Self::Gluster => (has("gluster glusterd glusterfs"), &["glusterfs-server"]),
            Self::Systemd => (has("dh make systemctl"), &["debhelper", "systemd"]),
            Self::SambaVersion(version) => {
                let roots = "${HOLDFAST_SAMBA_ROOTS:-/var/cache/holdfast/samba-roots}";
                let name = "another version of Samba, in a root directory (docs/internals/samba-versions.md)";
                return scripted(format!(r#"test -d "{roots}/{version}""#), name.to_owned());
            }
            Self::Linux(kernel) => {
                let kernels = "${HOLDFAST_LINUX_CLIENT:-/var/cache/holdfast/linux-client}";
                let name = "the Linux client, which `.ci/install release-check` installs";
                return scripted(format!(r#"test -d "{kernels}/{kernel}""#), name.to_owned());
            }
            _ => return None,
        };
        Some(Software { probe, packages, name: packages.join(" and ") })
    }

    /// Returns the name of the required privilege, and a shell command that tests for it. Being root is not
    /// enough, because a container may withhold privileges.
    fn privilege(self) -> Option<(&'static str, String)> {
        let mounting = |commands: &str| {
            let script = format!("mount -t tmpfs none /mnt; cd /mnt; mkdir at; {commands}");
            format!("unshare --mount sh -ec '{script}'")
        };
        let on_loop_device = |file_system: &str| {
            mounting(&format!("truncate -s 300M image; mkfs.{file_system} -q image; mount -o loop image at"))
        };
        Some(match self {
            Self::Root => ("root", "true".to_owned()),
            Self::Mounts | Self::SambaVersion(_) => ("permission to mount", mounting("")),
            Self::Ext4 => ("ext4 on a loop device", on_loop_device("ext4")),
            Self::Xfs => ("XFS on a loop device", on_loop_device("xfs")),
            Self::Btrfs => ("btrfs on a loop device", on_loop_device("btrfs")),
            Self::Fuse => ("FUSE", mounting("exec 3<>/dev/fuse")),
            Self::Ceph | Self::Gluster => {
                ("FUSE and network namespaces", mounting("unshare --net true <>/dev/fuse"))
            }
            Self::Linux(_) => ("tap devices", "unshare --net ip tuntap add probe mode tap".to_owned()),
            Self::CpuLimits => {
                let probe = "cd /sys/fs/cgroup; test -w cpu/cpu.cfs_quota_us || { test -w . && grep -w cpu cgroup.subtree_control; }";
                ("control groups with a CPU quota", probe.to_owned())
            }
            Self::Networks => ("network namespaces", "unshare --net true".to_owned()),
            Self::Systemd => {
                let cgroups = "unshare --cgroup mount -t cgroup2 none at";
                let overlay =
                    "mkdir upper work; mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work none at";
                ("overlayfs and cgroups", mounting(&format!("{overlay}; {cgroups}")))
            }
            _ => return None,
        })
    }

    /// The environment variable that makes a test fail, instead of being ignored, if this need is not met.
    fn required_by(self) -> Option<&'static str> {
        match self {
            Self::SambaVersion(_) => Some(REQUIRE_SAMBA_ROOTS),
            _ => Some(REQUIRE_SAMBA),
        }
    }
}

/// Which tests the command line asks for.
#[derive(Clone, Copy)]
pub(crate) struct Selection {
    /// Whether to include the tests that have a [`label`], which a plain `cargo test` skips.
    pub(crate) labelled: bool,
    /// Whether the command line selects tests by name.
    pub(crate) by_name: bool,
}

pub(crate) trait Machine {
    /// Whether a shell command succeeds.
    fn succeeds(&self, probe: &str) -> bool;
    /// Whether an environment variable is 1.
    fn is_set(&self, variable: &str) -> bool;
}

pub(crate) struct ThisMachine;

impl Machine for ThisMachine {
    fn succeeds(&self, probe: &str) -> bool {
        static RESULTS: Mutex<BTreeMap<String, bool>> = Mutex::new(BTreeMap::new());
        // Servers are installed in `sbin` directories, which are not in an ordinary user's PATH.
        let script = format!("PATH=$PATH:/usr/sbin:/usr/local/sbin:/usr/local/samba/sbin; {probe}");
        let run = || {
            Command::new("/bin/sh")
                .args(["-ec", &script])
                .output()
                .is_ok_and(|output| output.status.success())
        };
        *RESULTS.lock().expect("no holder panics").entry(probe.to_owned()).or_insert_with(run)
    }

    fn is_set(&self, variable: &str) -> bool {
        env::var_os(variable).is_some_and(|value| value == "1")
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    Run,
    Ignore(LeftOut),
    Fail(String),
}

const IS_ROOT: &str = r#"test "$(id -u)" = 0"#;

/// Decides whether a test runs. Privileges are probed only for selected tests, because some probes mount file
/// systems.
pub(crate) fn decide(needs: &[Need], selection: Selection, machine: &impl Machine) -> Decision {
    let label = label(needs);
    let has_version = needs.iter().any(|need| matches!(need, Need::SambaVersion(_)));
    let needs = || needs.iter().copied().filter(|need| !(has_version && need.is_part_of_samba()));
    let software = needs().filter_map(|need| Some((need, need.software()?)));
    let missing: Vec<_> = software.filter(|(_, software)| !machine.succeeds(&software.probe)).collect();
    let packages = missing.iter().flat_map(|(_, software)| software.packages);
    let ignore = |reason: String| {
        Decision::Ignore(LeftOut {
            reason,
            packages: packages.clone().map(|package| (*package).to_owned()).collect(),
        })
    };

    let not_selected = match label.split(',').next() {
        Some("manual") if !(selection.labelled && selection.by_name) => {
            Some("takes minutes: name it, and add `-- --ignored`")
        }
        Some("long") if !selection.labelled => {
            Some("long or privileged: `make release-check` runs it, as root")
        }
        Some("ci") if !selection.labelled => Some("long or privileged: `make check` runs it, as root"),
        _ => None,
    };
    let lacks_privilege = |need: Need| {
        let (name, probe) = need.privilege()?;
        let lacking =
            if machine.succeeds(IS_ROOT) { (!machine.succeeds(&probe)).then_some(name)? } else { "root" };
        Some((need, lacking))
    };
    let lacking = match (missing.first(), not_selected) {
        (Some((_, software)), Some(_)) => return ignore(format!("needs {}", software.name)),
        (None, Some(reason)) => return ignore(reason.to_owned()),
        (Some((need, software)), None) => Some((*need, &*software.name)),
        (None, None) => needs().find_map(lacks_privilege),
    };
    let Some((need, name)) = lacking else { return Decision::Run };
    match need.required_by().filter(|variable| machine.is_set(variable)) {
        Some(variable) => Decision::Fail(format!("{variable}=1 is set, but the test needs {name}")),
        None => ignore(format!("needs {name}")),
    }
}

#[cfg(test)]
mod tests {
    use super::{Need::*, *};

    /// A fake machine. A probe fails on it if the probe's shell command contains the string that is given in
    /// `lacks`. A probe that mounts something causes a panic, unless `may_mount` is set.
    struct Fake {
        lacks: &'static str,
        set: &'static str,
        may_mount: bool,
    }

    impl Machine for Fake {
        fn succeeds(&self, probe: &str) -> bool {
            assert!(self.may_mount || !probe.contains("mount"), "{probe}");
            !probe.contains(self.lacks)
        }

        fn is_set(&self, variable: &str) -> bool {
            variable == self.set
        }
    }

    #[test]
    fn a_test_runs_only_if_it_is_selected_and_has_all_that_it_needs() {
        let short = false;
        let long = true;
        let all = "nothing is lacking";
        let old = SambaVersion("4.19");
        let table: [(&[Need], _, _, _, _); 17] = [
            (&[Samba], short, all, "", "runs"),
            (&[Samba, Alone], short, all, "", "ignored, long or privileged: `make release-check`"),
            (&[Samba, Ext4, Ci], short, all, "", "ignored, long or privileged: `make check` "),
            (&[old, Ci], short, all, "", "ignored, long or privileged: `make release-check`"),
            (&[Samba], short, "smbd", "", "ignored, needs samba"),
            (&[Samba], short, "smbd", REQUIRE_SAMBA, "fails"),
            (&[Samba, Long], short, all, REQUIRE_SAMBA, "ignored, long"),
            (&[Samba, Long], short, "smbd", "", "ignored, needs samba"),
            (&[Samba, Long], long, all, "", "runs"),
            (&[Manual], long, all, "", "ignored, takes minutes"),
            (&[Xfs], short, all, "", "ignored, long or privileged"),
            (&[Xfs], long, "id -u", "", "ignored, needs root"),
            (&[Xfs], long, "loop", REQUIRE_SAMBA, "fails"),
            (&[old, Ctdb], long, "ctdbd", "", "runs"),
            (&[old], long, "4.19", REQUIRE_SAMBA, "ignored, needs another version"),
            (&[old], long, "4.19", REQUIRE_SAMBA_ROOTS, "fails"),
            (&[Linux("current")], long, "linux-client", REQUIRE_SAMBA, "fails"),
        ];
        for (needs, long, lacks, set, expected) in table {
            let machine = Fake { lacks, set, may_mount: long };
            let found = match decide(needs, Selection { labelled: long, by_name: false }, &machine) {
                Decision::Run => "runs".to_owned(),
                Decision::Ignore(left_out) => format!("ignored, {}", left_out.reason),
                Decision::Fail(_) => "fails".to_owned(),
            };
            assert!(found.starts_with(expected), "{needs:?} without {lacks}: {found}");
        }
    }
}
