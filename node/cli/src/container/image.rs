//! Checks the Samba installation in the container image, and creates the directories and links that are
//! needed outside the volume.

use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

use anyhow::{Context, ensure};
use daemon::config::Config;
use daemon::node_file::NodeFile;
use daemon::setup::founding::{SAMPLE, Topology};
use daemon::setup::smb_conf;
use proto::pb::join::v1::Site;
use samba::config::{ConfigError, SambaConfig as SmbConf};
use smb_service::config::{ClusterdConfig, SambaConfig};
use storage::config::{StorageKind, decisive, recognise};
use support::mounts::Mounts;
use support::program::last_lines;
use tracing::warn;

use super::environment::Environment;
use crate::findings::{Findings, Grade};
use crate::in_container::default_shim;
use crate::machine::PACKAGED_CONFIG;

/// Samba's default directory for CTDB's socket. The `ctdb` command looks only there.
const CTDB_DIR: &str = "/run/ctdb";

/// The paths of the programs in a container image that has passed the checks.
pub(super) struct Image {
    pub(super) holdfast: PathBuf,
    pub(super) shim: PathBuf,
    pub(super) smbd: PathBuf,
    /// The path of `winbindd`, or `None` if it should not run.
    pub(super) winbindd: Option<PathBuf>,
    /// The kind of storage that holds the shares, or `None` if it could not be detected before the node
    /// starts.
    pub(super) storage: Option<StorageKind>,
}

impl Image {
    /// Checks the image without changing anything. This call blocks.
    pub(super) fn examine(environment: &Environment) -> anyhow::Result<Self> {
        let has_clusterd = environment.topology.has_clusterd();
        let smbd = program("smbd")?;
        let build = Command::new(&smbd).arg("-b").output();
        let build = build.with_context(|| format!("cannot run {}", smbd.display()))?;
        ensure!(build.status.success(), "`{} -b` has failed: {}", smbd.display(), last_lines(build));
        ensure!(
            !has_clusterd || String::from_utf8_lossy(&build.stdout).contains("CLUSTER_SUPPORT"),
            "{} was built without cluster support: use another image, or set HOLDFAST_TOPOLOGY=separate",
            smbd.display()
        );
        let shim = environment.shim.clone().unwrap_or_else(default_shim);
        check_libraries(&smbd, &shim)?;
        program("testparm")?;
        let winbindd = environment.has_winbindd.then(|| program("winbindd")).transpose()?;
        ensure!(
            !fs::symlink_metadata(PACKAGED_CONFIG).is_ok_and(|file| file.is_file()),
            "{PACKAGED_CONFIG} exists, but a container is configured by its environment: remove the file, or use `holdfast run`"
        );

        let sample = toml::from_str::<Config>(SAMPLE)?.samba.context("the sample has no [samba]")?;
        let samba = SambaConfig {
            smbd: smbd.clone(),
            clusterd: has_clusterd.then(ClusterdConfig::default),
            ..sample
        };
        // Ignore a failure to read the Samba configuration. It may be stored in Samba's registry, which
        // cannot be read yet. The configuration is checked again before Samba starts.
        let conf = read_smb_conf(&samba).ok();
        // Skip this check if there is a `HOLDFAST_PREPARE` command, which may still write `smb.conf`.
        if environment.prepare.is_none() {
            ensure!(samba.smb_conf.exists(), "{} is missing: mount it there", samba.smb_conf.display());
            conf.iter().try_for_each(|conf| check_smb_conf(&samba, conf, environment.topology))?;
        }
        let mounts = Mounts::read().context("cannot read the mounts; is /proc mounted?")?;
        let storage = conf
            .and_then(|conf| Some(decisive(&recognise(&conf.shares, &Default::default(), &mounts))?.kind));
        Ok(Self { holdfast: env::current_exe()?, shim, smbd, winbindd, storage })
    }
}

fn program(name: &str) -> anyhow::Result<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let found = env::split_paths(&path).map(|dir| dir.join(name)).find(|file| file.is_file());
    found.with_context(|| {
        format!(
            "this image has no {name} in PATH ({}): install it, or use an image with Samba",
            path.display()
        )
    })
}

/// Checks that `smbd` can load the shim. The dynamic loader skips a library that it cannot preload, so `smbd`
/// would otherwise run without protection.
fn check_libraries(smbd: &Path, shim: &Path) -> anyhow::Result<()> {
    let mut findings = Findings::default();
    findings.libraries(smbd, shim);
    let problems = findings.0.iter().filter(|finding| finding.grade == Grade::Problem);
    let problems = Vec::from_iter(problems.map(|problem| problem.found.as_str()));
    ensure!(
        problems.is_empty(),
        "the Samba of this image cannot load Holdfast's library: {}. Put libholdfast_tdb.so beside this program, and use an image with glibc (not Alpine) and a distribution's Samba",
        problems.join("; ")
    );
    Ok(())
}

/// Reads `smb.conf`. This call blocks.
pub(super) fn read_smb_conf(samba: &SambaConfig) -> Result<SmbConf, ConfigError> {
    SmbConf::read_quickly(&samba.testparm, &samba.smb_conf)?.with_defaults_of(&samba.smbd)
}

/// Fails if `conf` lacks required lines. The error lists them.
pub(super) fn check_smb_conf(samba: &SambaConfig, conf: &SmbConf, topology: Topology) -> anyhow::Result<()> {
    let file = samba.smb_conf.display();
    let site = Site { shares_opens: topology != Topology::ActivePassive, ..Site::default() };
    let mut lines = smb_conf::missing(samba, conf, &site, false);
    // Also accept Samba's default socket path, which `arrange` links to the socket of `clusterd`. Compare
    // only the end of the path, because some distributions use /var/run.
    if conf
        .clustering
        .as_ref()
        .is_some_and(|clustering| clustering.ctdbd_socket.ends_with("run/ctdb/ctdbd.socket"))
    {
        lines.retain(|line| line.option != "ctdbd socket");
    }
    let lines = String::from_iter(lines.iter().map(|line| format!("\n    {line}")));
    ensure!(lines.is_empty(), "{file} needs these lines in [global]:{lines}");
    ensure!(
        topology != Topology::AllActive || conf.shares_opens(),
        "{file} has lines such as \"ctdb:locking.tdb = no\": remove them, or set HOLDFAST_TOPOLOGY=active-passive"
    );
    Ok(())
}

/// Creates the directories and links that systemd would provide at boot. Call it only while no daemon runs.
pub(super) fn arrange(config: &Config) -> anyhow::Result<()> {
    let run_dir = &config.samba.as_ref().context("the configuration has no [samba]")?.run_dir;
    let in_run = || {
        fs::create_dir_all(run_dir)?;
        fs::create_dir_all("/run/samba")?;
        // Remove any service lease file that an earlier container has left in /run. The file names a process
        // id, which may now belong to an unrelated process.
        config.lease_page().iter().try_for_each(|page| remove(page))?;
        if config.clusterd().is_ok() {
            for socket in ["ctdbd.socket", "eventd.socket"] {
                link(&run_dir.join(socket), &Path::new(CTDB_DIR).join(socket))?;
            }
        }
        io::Result::Ok(())
    };
    in_run().context("cannot write below /run; mount a tmpfs there")?;
    // Create Samba's private directory, because an empty volume may hide the one in the image. An error is
    // ignored, because Samba reports a missing directory itself.
    let _ = fs::create_dir_all("/var/lib/samba/private");

    let usual = Path::new(PACKAGED_CONFIG);
    let linked = link(&NodeFile::beside(&config.path), &NodeFile::beside(usual));
    if let Err(error) = linked.and_then(|()| link(&config.path, usual)) {
        warn!(%error, config = %config.path.display(), "cannot write to /etc/holdfast; commands need HOLDFAST_CONFIG");
    }
    Ok(())
}

fn link(target: &Path, name: &Path) -> io::Result<()> {
    name.parent().into_iter().try_for_each(fs::create_dir_all)?;
    remove(name)?;
    symlink(target, name)
}

fn remove(file: &Path) -> io::Result<()> {
    fs::remove_file(file)
        .or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
