//! Runs a real CephFS or GlusterFS from the installed packages. The storage daemons run on one simulated
//! [`Machine`]. Each file server has its own machine and its own storage client. The harness also mounts the
//! storage for itself. The harness reads the mount options and several setup commands from the guides in
//! `docs/operating`. Call [`crate::machines::enter_network`] before using this module.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt, PermissionsExt, symlink},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::Arc,
    time::Duration,
};

use nix::sys::signal::Signal;
use runner::wait;

use crate::{
    machines::Machine,
    preload::Preload,
    process::ProcessGroup,
    samba::{SHARE, SambaSite},
    storage::Mounted,
};

/// The guides are read at run time, so that a change of a document compiles nothing.
const GUIDES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operating");

/// The storage, and how Samba reaches it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum FsKind {
    /// CephFS through ceph-fuse.
    Cephfs,
    /// CephFS through Samba's VFS module. The module is `ceph_new` with Samba 4.21 or later, and `ceph` with
    /// older versions.
    CephfsModule,
    /// GlusterFS through FUSE.
    Glusterfs,
    /// GlusterFS through Samba's module.
    GlusterfsModule,
}

impl FsKind {
    /// Whether the storage is CephFS.
    pub fn is_ceph(self) -> bool {
        matches!(self, Self::Cephfs | Self::CephfsModule)
    }

    /// Whether the file servers mount the storage.
    pub fn is_mounted(self) -> bool {
        matches!(self, Self::Cephfs | Self::Glusterfs)
    }
}

/// The parameters of a [`ClusterFs`].
#[derive(Clone, Copy, Debug)]
pub struct FsOptions {
    /// Which cluster file system to run, and how Samba accesses it.
    pub kind: FsKind,
    /// The type of the GlusterFS volume, which has three bricks. An empty string selects a distributed
    /// volume.
    pub volume_type: &'static str,
    /// Whether the GlusterFS bricks run on the file servers instead of a separate storage machine. When a
    /// test kills a node, the node's brick is disconnected but keeps running.
    pub has_local_bricks: bool,
    /// Whether GlusterFS uses the options from `docs/operating/glusterfs.md` instead of its defaults.
    pub is_tuned: bool,
    /// Whether the sidecars' configuration has a `[storage]` section.
    pub is_declared: bool,
    /// Whether that section says that only Samba uses the mount, as the guide for CephFS advises.
    pub is_dedicated: bool,
}

impl From<FsKind> for FsOptions {
    fn from(kind: FsKind) -> Self {
        Self {
            kind,
            volume_type: "replica 3",
            has_local_bricks: false,
            is_tuned: true,
            is_declared: true,
            is_dedicated: true,
        }
    }
}

/// A running cluster file system. The methods of this type panic if a command that they run fails.
#[derive(Debug)]
pub struct ClusterFs {
    options: FsOptions,
    ceph_module: &'static str,
    _own_client: (ProcessGroup, Mounted),
    /// The machines of the file servers.
    pub machines: Vec<Arc<Machine>>,
    /// The machine of the storage's daemons.
    pub server: Machine,
    /// The mount point of the storage. It is the same path on all machines.
    pub point: PathBuf,
    _unsealed: Unsealed,
}

/// When dropped, clears the immutable flag that the sidecars set on the mount point, so that the directory
/// can be removed.
#[derive(Debug)]
struct Unsealed(PathBuf);

impl Drop for Unsealed {
    fn drop(&mut self) {
        let _ = Command::new("chattr").arg("-i").arg(&self.0).output();
    }
}

impl ClusterFs {
    /// Starts the cluster file system, and replaces the share directories of `site` with symbolic links into
    /// it.
    pub async fn start(options: FsOptions, site: &SambaSite, nodes: usize) -> io::Result<Self> {
        let [point, etc, fstab] = ["storage", "etc-ceph", "fstab"].map(|name| site.dir().join(name));
        [&point, &etc].into_iter().try_for_each(fs::create_dir)?;
        let server = Machine::separate();
        let is_ceph = options.kind.is_ceph();
        let machines: Vec<_> = (0..nodes).map(|_| Arc::new(Machine::separate())).collect();
        let address = server.address().to_string();
        let at = point.display().to_string();
        let guide = std::fs::read_to_string(Path::new(GUIDES).join(if is_ceph {
            "cephfs.md"
        } else {
            "glusterfs.md"
        }))?;
        let guide = guide.replace("\\\n", "").replace("/srv/data", &at).replace("gluster1", &address);
        let lines = |start: &str| {
            let lines = guide.lines().filter_map(|line| line.strip_prefix("    "));
            lines.filter(|line| line.starts_with(start)).map(|line| format!("{line}\n")).collect::<String>()
        };
        let entry = match (is_ceph, options.is_tuned) {
            (true, _) => lines("none "),
            (false, true) => lines(&address),
            (false, false) => format!("{address}:/data {at} glusterfs acl\n"),
        };
        fs::write(&fstab, entry)?;
        for machine in machines.iter().map(|machine| &**machine).chain([&server]) {
            machine.sh(&format!(
                "mount -t tmpfs none /var/log; mkdir /var/log/ceph /var/log/glusterfs /var/log/samba
                 mount -t tmpfs none /run; mkdir /run/ceph /run/gluster /run/samba
                 mount --bind {fstab:?} /etc/fstab; if {is_ceph}; then mount --bind {etc:?} /etc/ceph; fi"
            ));
        }
        let mut client = Command::new(if is_ceph { "ceph-fuse" } else { "glusterfs" });
        if is_ceph {
            server.sh(&format!(
                "set {address}\n{}{}",
                include_str!("cluster_fs/ceph.sh"),
                lines("ceph auth")
            ));
            client
                .args(["-f", "--fuse_disable_pagecache=true", "-c"])
                .arg(etc.join("ceph.conf"))
                .arg("-k")
                .arg(etc.join("keyring"));
        } else {
            // Mounting a tmpfs over glusterd's directory also hides its packaged hooks, which would otherwise
            // edit /etc/samba/smb.conf.
            let start = "cp -r /var/lib/glusterd/groups /run; mount -t tmpfs none /var/lib/glusterd
                mv /run/groups /var/lib/glusterd; glusterd";
            server.sh(start);
            let mut bricks = format!("$(seq -f {address}:/run/brick%g 3)");
            if options.has_local_bricks {
                bricks =
                    machines.iter().map(|machine| format!("{}:/run/brick ", machine.address())).collect();
                for (peers, machine) in (1..).zip(&machines) {
                    machine.sh(start);
                    server.sh(&format!("gluster peer probe {}", machine.address()));
                    for member in machines.iter().take(peers).map(Arc::as_ref).chain([&server]) {
                        let joined =
                            || member.sh("gluster peer status").matches("in Cluster (Connected)").count();
                        wait::until!(joined() == peers, "the new peer");
                    }
                }
            }
            server.sh(&format!(
                "gluster() {{ command gluster --mode=script \"$@\"; }}
                 gluster volume create data {} {bricks} force
                 {}gluster volume start data",
                options.volume_type,
                if options.is_tuned {
                    lines("gluster volume set")
                } else {
                    "gluster volume set data group samba\n".to_owned()
                },
            ));
            client.args(["--no-daemon", "--log-file=/dev/null", "--volfile-id=data", "-s", &address]);
            client.args(["--attribute-timeout=0", "--entry-timeout=0", "--fopen-keep-cache=off"]);
            client.arg("--xlator-option=*-md-cache.md-cache-timeout=0");
        }
        client.arg(&point).stdout(Stdio::null()).stderr(Stdio::null());
        let below = point.metadata()?.dev();
        let _own_client =
            (ProcessGroup::spawn(client).map_err(io::Error::other)?, Mounted::over(point.clone()));
        wait::until!(
            point.metadata().is_ok_and(|metadata| metadata.dev() != below),
            "the mount of the harness"
        );
        fs::remove_dir(site.share_dir())?;
        for name in [SHARE, "apart"] {
            fs::create_dir(point.join(name))?;
            fs::set_permissions(point.join(name), fs::Permissions::from_mode(0o777))?;
            symlink(point.join(name), site.dir().join(name))?;
        }
        let ceph_module = if site.tools().release() < (21, 0) { "ceph" } else { "ceph_new" };
        let this = Self {
            options,
            ceph_module,
            _own_client,
            machines,
            server,
            _unsealed: Unsealed(point.clone()),
            point,
        };
        (0..nodes).for_each(|node| this.boot(node));
        Ok(this)
    }

    /// Returns the `smb.conf` section for a share that serves `directory`, a path relative to the root of the
    /// cluster file system.
    pub(crate) fn share_section(&self, share: &str, directory: &Path) -> String {
        let path = if self.options.kind.is_mounted() { &self.point } else { Path::new("/") }.join(directory);
        let module = match self.options.kind {
            FsKind::Cephfs => "fileid".to_owned(),
            FsKind::CephfsModule => {
                format!("{0}\n{0}:user_id = samba\n{0}:config_file = /etc/ceph/ceph.conf", self.ceph_module)
            }
            FsKind::Glusterfs => "glusterfs_fuse".to_owned(),
            FsKind::GlusterfsModule => {
                format!(
                    "glusterfs\nglusterfs:volume = data\nglusterfs:volfile_server = {}",
                    self.server.address()
                )
            }
        };
        format!("[{share}]\npath = {}\nvfs objects = {module}\n", path.display())
    }

    /// The contents of the sidecars' `[storage]` section, if they have one.
    pub(crate) fn storage_section(&self) -> Option<String> {
        let FsOptions { kind, is_declared, is_dedicated, .. } = self.options;
        let dedicated = if is_dedicated && kind.is_ceph() { "\ndedicated = true" } else { "" };
        let mounts = Vec::from_iter(kind.is_mounted().then_some(&self.point));
        let kind = if kind.is_ceph() { "cephfs" } else { "glusterfs" };
        is_declared.then(|| format!("kind = {kind:?}\nmounts = {mounts:?}{dedicated}"))
    }

    /// Drops all packets between `node` and the storage machine if `is_cut` is true, and restores the link
    /// otherwise.
    pub fn cut_storage_link(&self, node: usize, is_cut: bool) {
        self.machines[node].cut_from(&self.server, is_cut);
    }

    /// Drops all packets between `node` and the other servers if `is_cut` is true, and restores the links
    /// otherwise. The node's link to the SMB clients stays up, so that the clients receive TCP resets from
    /// the node. In production, the clients would get these resets from whichever node takes over the public
    /// address.
    pub fn cut_off(&self, node: usize, is_cut: bool) {
        self.cut_storage_link(node, is_cut);
        for (_, other) in self.machines.iter().enumerate().filter(|(other, _)| *other != node) {
            self.machines[node].cut_from(other, is_cut);
        }
    }

    /// The FUSE client processes that serve a node's mount.
    pub fn clients(&self, node: usize) -> Vec<i32> {
        self.machines[node].processes(|name| ["ceph-fuse", "glusterfs"].contains(&name))
    }

    /// Sends a signal to the FUSE client processes that serve a node's mount.
    pub fn signal_client(&self, node: usize, signal: Signal) {
        for pid in self.clients(node) {
            let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), signal);
        }
    }

    /// Sets the clock of a node's machine `ahead_s` seconds ahead. Only processes that start after this call
    /// see the changed clock. If Samba runs in a chroot, it is not affected.
    pub fn set_clock(&self, node: usize, ahead_s: i32) {
        let clock = Preload::clock(ahead_s).expect("the library compiles");
        self.machines[node].sh(&format!(
            "test -e /run/etc || (cp -a /etc /run; mount --bind /run/etc /etc)
             install {:?} /run/clock.so; echo /run/clock.so >/etc/ld.so.preload",
            clock.variable().1
        ));
    }

    /// Pauses the storage daemons (Ceph's OSD or the GlusterFS bricks) for `time`. Returns without waiting
    /// for them to resume.
    pub fn stall(&self, time: Duration) {
        let daemons = self.server.processes(|name| ["ceph-osd", "glusterfsd"].contains(&name));
        let pids: String = daemons.iter().map(|pid| format!(" {pid}")).collect();
        self.server.sh(&format!("kill -STOP{pids}; (sleep {}; kill -CONT{pids}) >&- 2>&- &", time.as_secs()));
    }

    /// Marks Ceph's active metadata server (MDS) as failed, so that the standby MDS takes over. The failed
    /// MDS restarts and becomes the new standby.
    pub fn fail_mds(&self) {
        self.server.sh("ceph mds fail 0");
    }

    /// Simulates the boot of a node's machine: restores its network links, and remounts the storage if the
    /// node uses a mount.
    pub(crate) fn boot(&self, node: usize) {
        self.cut_off(node, false);
        if self.options.kind.is_mounted() {
            self.machines[node]
                .sh(&format!("umount -cl {0:?} || true; mount {0:?}; mountpoint {0:?}", self.point));
        }
    }
}
