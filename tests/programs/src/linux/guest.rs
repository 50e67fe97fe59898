//! Runs a User Mode Linux guest, whose kernel acts as the SMB client. The guest is attached to the bridge in
//! the calling thread's network namespace.

use std::{
    env, fs,
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use derive_more::Display;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
    time::timeout,
};

use super::wire::{self, Exchange};
use harness::{
    files::append_to,
    process::{ProcessGroup, last_lines, stdout_of},
    samba::SHARE,
    smb_client::Credentials,
};

/// The guest's main address. Each mount gets its own address, counting up from this one.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 230);

/// Where `tests/linux/agent.py` listens.
const AGENT_PORT: u16 = 7000;

/// A request to the guest counts as hung after this time. The time must be longer than three minutes, because
/// Linux needs that long to notice that a server has stopped responding. A test that runs in the guest, and
/// waits for an NFS lease to end, takes nearly four.
const HANGS_AFTER: Duration = Duration::from_mins(8);

/// A guest kernel that `tests/linux/make` installs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Display, clap::ValueEnum)]
#[display(rename_all = "kebab-case")]
pub enum Kernel {
    /// The kernel of Debian 12. It retries only a few kinds of request after a reconnect.
    Old,
    /// The kernel of Debian unstable.
    #[default]
    Current,
}

impl Kernel {
    fn dir(self) -> PathBuf {
        let all = env::var_os("HOLDFAST_LINUX_CLIENT").unwrap_or("/var/cache/holdfast/linux-client".into());
        Path::new(&all).join(self.to_string())
    }
}

/// A running guest, whose SMB traffic is captured. Dropping this value kills the guest.
#[derive(Debug)]
pub struct Guest {
    _linux: ProcessGroup,
    _tcpdump: ProcessGroup,
    dir: TempDir,
    mounts: u32,
}

/// An SMB mount in the guest. Each mount has its own IP address, `ClientGuid` and cache, so it behaves like a
/// separate PC.
#[derive(Clone, Debug)]
pub struct Mount {
    /// The mount point in the guest.
    pub path: String,
    /// The source address of the mount's connections.
    pub address: Ipv4Addr,
}

impl Guest {
    /// Boots a guest. Each network namespace can hold only one running guest.
    pub async fn boot(kernel: Kernel) -> Result<Self> {
        let kernel_dir = kernel.dir();
        ensure!(kernel_dir.exists(), "the {kernel} kernel is missing: run `tests/linux/make {kernel}`");
        let dir = tempfile::tempdir()?;
        let console = dir.path().join("console");
        let connect = "ip tuntap add guest mode tap vnet_hdr; ip link set guest master bridge up";
        stdout_of(Command::new("sh").args(["-ec", connect]))?;

        let mut tcpdump = Command::new("tcpdump");
        tcpdump.args(["-i", "guest", "-B", "65536", "-U", "--immediate-mode", "-w", "-", "tcp port 445"]);
        tcpdump.stdout(append_to(&dir.path().join("capture"))?).stderr(append_to(&console)?);
        let tcpdump = ProcessGroup::spawn(tcpdump)?;

        let mut linux = Command::new("setarch");
        linux.current_dir(&kernel_dir).env("TMPDIR", dir.path());
        linux.args(["--addr-no-randomize", "env", "LD_LIBRARY_PATH=libs", "./linux"]);
        linux.args(["mem=1500M", "seccomp=auto", "quiet", "ro"]);
        linux.args(["root=/dev/root", "rootfstype=hostfs", "rootflags=/"]);
        linux.args(["con=null", "con0=null,fd:1", "ssl=null"]);
        linux.args([
            "vec0:transport=tap,ifname=guest,depth=128,gro=1".to_owned(),
            format!("init={}/../linux/init", env!("CARGO_MANIFEST_DIR")),
            format!("uml_dir={}", dir.path().display()),
            format!("kernel={}", kernel_dir.display()),
            format!("address={ADDRESS}"),
        ]);
        linux.stdout(append_to(&console)?).stderr(append_to(&console)?);
        let mut linux = ProcessGroup::spawn(linux)?;
        let is_up = async || TcpStream::connect((ADDRESS, AGENT_PORT)).await.is_ok();
        let booted = runner::wait::try_until!(!linux.is_running() || is_up().await, "the guest");
        ensure!(
            booted.is_ok() && linux.is_running(),
            "the guest has not booted:\n{}",
            last_lines(&[&console])
        );
        Ok(Self { _linux: linux, _tcpdump: tcpdump, dir, mounts: 0 })
    }

    /// Starts a Python process in the guest.
    pub async fn process(&self) -> Result<Process> {
        Ok(Process(BufReader::new(TcpStream::connect((ADDRESS, AGENT_PORT)).await?)))
    }

    /// Runs a script in the guest, and returns its output.
    pub async fn sh(&self, script: &str) -> Result<String> {
        let output = self.process().await?.run(&format!("sh({})", json!(script))).await?;
        Ok(output.as_str().unwrap_or_default().to_owned())
    }

    /// Mounts the share of a server.
    pub async fn mount(&mut self, server: IpAddr, credentials: &Credentials, options: &str) -> Result<Mount> {
        self.mount_share(&format!("//{server}/{SHARE}"), credentials, options).await
    }

    /// Mounts the share `//server/name`.
    pub async fn mount_share(
        &mut self,
        share: &str,
        credentials: &Credentials,
        options: &str,
    ) -> Result<Mount> {
        self.mounts += 1;
        let path = format!("/mnt/{}", self.mounts);
        let address = Ipv4Addr::from_bits(ADDRESS.to_bits() + self.mounts);
        let Credentials { user, password, .. } = credentials;
        let options = format!("username={user},password={password},nosharesock,srcaddr={address},{options}");
        self.sh(&format!(
            "ip address add {address}/24 dev vec0; mkdir {path}; mount.cifs {share} {path} -o {options}"
        ))
        .await?;
        Ok(Mount { path, address })
    }

    /// Returns all SMB requests that the guest has sent so far, with their results. They are read from the
    /// packet capture.
    pub fn wire(&self) -> Result<Vec<Exchange>> {
        Ok(wire::exchanges(&fs::read(self.dir.path().join("capture"))?))
    }

    /// The messages of the guest's kernel.
    pub fn console(&self) -> String {
        fs::read_to_string(self.dir.path().join("console")).unwrap_or_default()
    }
}

/// A Python process in the guest. It can use the definitions in `tests/linux/programs.py`, and exits when
/// this is dropped.
#[derive(Debug)]
pub struct Process(BufReader<TcpStream>);

impl Process {
    /// Runs Python statements in this process. If the last statement is an expression, returns its value.
    pub async fn run(&mut self, statements: &str) -> Result<Value> {
        self.attempt(statements).await?.map_err(|error| anyhow!("{statements}: {error}"))
    }

    /// Like [`Self::run`], but returns a Python exception as the inner error. For a failed system call, the
    /// error is a name such as `EIO`.
    pub async fn attempt(&mut self, statements: &str) -> Result<Result<Value, String>> {
        self.0.write_all(format!("{}\n", json!(statements)).as_bytes()).await?;
        let mut line = String::new();
        let read = timeout(HANGS_AFTER, self.0.read_line(&mut line)).await;
        read.with_context(|| format!("{statements} hangs in the guest"))??;
        let mut response: Value = serde_json::from_str(&line).context("a process of the guest has died")?;
        Ok(match response["error"].as_str() {
            Some(error) => Err(error.to_owned()),
            None => Ok(response["value"].take()),
        })
    }
}
