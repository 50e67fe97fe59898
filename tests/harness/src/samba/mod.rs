//! Runs real, unmodified `smbd`s. They all serve the same directory, but each has its own directories for its
//! state.
//!
//! [`SambaTools`] locates the programs of one Samba version. They are installed either on this machine or in
//! a chroot made by `tests/roots/make`. A [`SambaSite`] holds everything that the nodes of one cluster have
//! in common: the served directory, the users, the machine's SID and the NetBIOS name. An [`Smbd`] is one
//! node. The harness can run them as root or as an ordinary user. If it runs as root, the SMB user is an
//! unprivileged account, so that `smbd` switches its effective user as in production. If it runs as an
//! ordinary user, `smbd` serves only that user.

mod databases;
mod libraries;
mod tools;

use std::{
    env, fs, io, iter,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::Arc,
};

pub use databases::images_of_opens;
pub use tools::{SAMBA_ROOTS, SambaTools};

use anyhow::{Context, Result, anyhow, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::{Pid, Uid, User},
};
use runner::wait;
use tempfile::TempDir;
use tokio::net::TcpStream;

use crate::{
    files::{append_to, prepare, set_mode},
    machines::Machine,
    net,
    preload::{LD_PRELOAD, Preload},
    process::{ProcessGroup, last_lines},
    smb_client::{Client, Credentials, Session, SmbError, Tree},
};

/// The share that every node serves.
pub const SHARE: &str = "share";

/// The standard SMB port. An `smbd` uses this port if it runs on its own simulated `Machine`.
pub const SMB_PORT: u16 = 445;

/// The NetBIOS name. All nodes must use the same name, because Samba stores the machine's SID under it.
const NETBIOS_NAME: &str = "HOLDFAST";

/// The Unix accounts of the SMB users when `smbd` runs as root. These accounts exist on every Linux system,
/// and by default only the first is used. `nobody` would not work, because Samba treats it as a guest.
const ACCOUNTS_FOR_ROOT: [&str; 3] = ["daemon", "bin", "mail"];

const PASSWORD: &str = "holdfast-secret";

/// The resources that all `smbd`s of a test cluster share, such as the served directory and the users.
/// Dropping this value deletes their files, so the `smbd`s must be dropped first.
#[derive(Debug)]
pub struct SambaSite {
    tools: SambaTools,
    dir: TempDir,
    /// The accounts of the SMB users. There is always at least one.
    accounts: Vec<User>,
}

impl SambaSite {
    /// Creates the served directory, and a user database with one user.
    pub fn new(tools: SambaTools) -> Result<Self> {
        Self::with_users(tools, 1)
    }

    /// Like [`Self::new`], but with `count` users. Without root privileges, only one user is created.
    ///
    /// # Panics
    /// If `count` is 0 or more than three.
    pub fn with_users(tools: SambaTools, count: usize) -> Result<Self> {
        let accounts = smb_accounts(count)?;
        let dir =
            tempfile::Builder::new().prefix("holdfast-").tempdir().map_err(prepare(&env::temp_dir()))?;
        let site = Self { tools, dir, accounts };
        // Let all users enter the site's directory, so that the SMB user can reach the share. Private files
        // are kept in subdirectories with stricter permissions.
        set_mode(site.dir.path(), 0o755)?;
        make_share_dir(&site.share_dir())?;
        site.make_user_database()?;
        Ok(site)
    }

    /// The programs of this Samba.
    pub fn tools(&self) -> &SambaTools {
        &self.tools
    }

    /// The directory that every node serves as [`SHARE`].
    pub fn share_dir(&self) -> PathBuf {
        self.dir.path().join(SHARE)
    }

    /// Returns the directory of the share `name`. The share must be listed in `shares_apart`, which gives it
    /// a directory of its own.
    pub fn dir_of_share_apart(&self, name: &str) -> PathBuf {
        self.dir.path().join("apart").join(name)
    }

    /// The directory of [`SHARE`], or of a share that has its own directory.
    pub fn dir_of(&self, share: &str) -> PathBuf {
        if share == SHARE { self.share_dir() } else { self.dir_of_share_apart(share) }
    }

    /// The directory for all files of the site, such as configurations and logs. It is removed with the site.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the credentials of the first SMB user. They are valid on every node.
    pub fn credentials(&self) -> Credentials {
        Credentials::new(&self.accounts[0].name, PASSWORD)
    }

    /// Returns the credentials of all SMB users.
    pub fn users(&self) -> impl ExactSizeIterator<Item = Credentials> {
        self.accounts.iter().map(|account| Credentials::new(&account.name, PASSWORD))
    }

    /// Configures a node with this name, without starting it.
    pub fn smbd(&self, name: &str, options: SmbdOptions) -> Result<Smbd> {
        let dir = self.dir.path().join(name);
        let address = match (&options.machine, options.port) {
            (Some(machine), _) => machine.endpoint(SMB_PORT),
            (None, Some(port)) => SocketAddr::from((net::free_address(port), port)),
            (None, None) => net::free_endpoint(),
        };
        write_config(&dir, &self.config(&dir, address, &options))?;
        for share in &options.shares_apart {
            make_share_dir(&self.dir_of_share_apart(share))?;
        }
        // Only a standalone `smbd` needs a copy of the user database. In a Samba cluster, the nodes share it.
        if options.ctdbd_socket.is_none() {
            copy_files(&self.user_database(), &dir.join("private"))?;
        }
        let SmbdOptions { env, machine, .. } = options;
        let unprivileged = (!Uid::effective().is_root()).then(Preload::unprivileged).transpose()?;
        Ok(Smbd { tools: self.tools.clone(), dir, address, env, unprivileged, machine, process: None })
    }

    /// The directory with `passdb.tdb` and `secrets.tdb`: the users and the machine's SID.
    fn user_database(&self) -> PathBuf {
        self.dir.path().join("users").join("private")
    }

    /// Creates the user database, which holds the machine's SID and the users. Every node gets a copy of it,
    /// so that a user has the same SID on all nodes. This is needed because Samba lets a client reclaim an
    /// open only if its user has the same SID as the user who opened the file.
    fn make_user_database(&self) -> Result<()> {
        let dir = self.dir.path().join("users");
        let nowhere = SocketAddr::from(([127, 0, 0, 1], 445));
        let config = write_config(&dir, &self.config(&dir, nowhere, &SmbdOptions::default()))?;
        self.create_users(&config)
    }

    /// Creates the users of a CTDB cluster through one of its nodes, whose `ctdbd` must be healthy. Call this
    /// only once per cluster.
    pub fn create_clustered_users(&self, node: &Smbd) -> Result<()> {
        self.create_users(&node.config_file())
    }

    fn create_users(&self, config: &Path) -> Result<()> {
        self.accounts.iter().try_for_each(|account| self.create_user(config, account))
    }

    /// Creates a user with `pdbedit`. `config` is the `smb.conf` that determines which user database is used.
    fn create_user(&self, config: &Path, account: &User) -> Result<()> {
        let program = self.tools.pdbedit();
        let mut child = Command::new(program)
            // Use `pdbedit` because it also works without root privileges, unlike `smbpasswd`.
            .args(["--create", "--password-from-stdin", "--configfile"])
            .arg(config)
            .arg("--user")
            .arg(&account.name)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(prepare(program))?;
        let mut stdin = child.stdin.take().expect("it was asked for");
        // Ignore a write error. If `pdbedit` has exited early, its own output is reported below.
        let _ = io::Write::write_all(&mut stdin, format!("{PASSWORD}\n{PASSWORD}\n").as_bytes());
        drop(stdin);
        let output = child.wait_with_output().map_err(prepare(program))?;
        let printed = [output.stdout, output.stderr].concat();
        ensure!(
            output.status.success(),
            "`pdbedit --create` failed: {}",
            String::from_utf8_lossy(&printed).trim()
        );
        Ok(())
    }

    fn config(&self, dir: &Path, address: SocketAddr, options: &SmbdOptions) -> String {
        let dir = dir.display();
        let ip = address.ip();
        let port = address.port();
        let mut config = format!(
            "[global]\n\
             \tnetbios name = {NETBIOS_NAME}\n\
             \tserver role = standalone server\n\
             \tpassdb backend = tdbsam\n\
             \tprivate dir = {dir}/private\n\
             \tlock directory = {dir}/lock\n\
             \tstate directory = {dir}/state\n\
             \tcache directory = {dir}/cache\n\
             \tpid directory = {dir}/pid\n\
             \tncalrpc dir = {dir}/ncalrpc\n\
             \tlog file = {dir}/log\n\
             \tlog level = {log_level}\n\
             \tmax log size = 0\n\
             \tinterfaces = {ip}/8\n\
             \tbind interfaces only = yes\n\
             \tsmb ports = {port}\n\
             \tdisable netbios = yes\n\
             \tload printers = no\n\
             \tprintcap name = /dev/null\n\
             \tdisable spoolss = yes\n\
             \tusershare max shares = 0\n\
             \tsmbd:FSCTL_SMBTORTURE = yes\n",
            log_level = options.log_level,
        );
        if let Some(socket) = &options.ctdbd_socket {
            config += &format!("\tclustering = yes\n\tctdbd socket = {}\n", socket.display());
        }
        for (name, value) in &options.global_options {
            config += &format!("\t{name} = {value}\n");
        }
        let shared = self.share_dir();
        let shares = iter::once(SHARE).chain(options.more_shares.iter().map(String::as_str));
        let shares = shares.map(|name| (name, shared.clone()));
        let apart = options.shares_apart.iter().map(|name| (name.as_str(), self.dir_of_share_apart(name)));
        for (name, folder) in shares.chain(apart) {
            config += &format!(
                "[{name}]\n\
                 \tpath = {folder}\n\
                 \tread only = no\n\
                 \tdurable handles = yes\n",
                folder = folder.display(),
            );
            for (name, value) in &options.share_options {
                config += &format!("\t{name} = {value}\n");
            }
        }
        options.first_lines.clone() + &config + &options.more_lines
    }
}

/// Whether a child of `smbd` is the process of a client. Samba's helpers have other names.
pub fn serves_a_client(pid: i32) -> bool {
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    let is_main = nix::unistd::getpgid(Some(Pid::from_raw(pid))) == Ok(Pid::from_raw(pid));
    !is_main && (name.trim_end() == "smbd" || name.starts_with("smbd["))
}

/// Options that differ between nodes or between tests.
#[derive(Clone, Debug, Default)]
pub struct SmbdOptions {
    /// Environment variables, such as `LD_PRELOAD`.
    pub env: Vec<(String, String)>,
    /// A fixed port to listen on. If it is set, each node gets its own IP address.
    pub port: Option<u16>,
    /// The socket of the `ctdbd` to use. Setting it turns on `clustering = yes`.
    pub ctdbd_socket: Option<PathBuf>,
    /// Additional options for the `[global]` section of `smb.conf`. They are written after the default
    /// options.
    pub global_options: Vec<(String, String)>,
    /// Additional options for every share in `smb.conf`. They are written after the default options.
    pub share_options: Vec<(String, String)>,
    /// The names of additional shares that serve the same directory as the default share.
    pub more_shares: Vec<String>,
    /// Names of further shares, each with its own directory.
    pub shares_apart: Vec<String>,
    /// Lines at the start of the configuration.
    pub first_lines: String,
    /// Additional lines for the end of `smb.conf`. They may repeat the name of an earlier section, to add
    /// options to it.
    pub more_lines: String,
    /// Samba's log level.
    pub log_level: u8,
    /// The simulated machine on which `smbd` runs. There it listens on port 445. If this is `None`, `smbd`
    /// uses a free address of the local machine.
    pub machine: Option<Arc<Machine>>,
}

impl SmbdOptions {
    /// Adds the options for Samba's own persistent handles, which Samba 4.25 has.
    #[must_use]
    pub fn continuously_available(mut self) -> Self {
        let yes = |name: &str| (name.to_owned(), "yes".to_owned());
        self.global_options.push(yes("persistent handles"));
        self.share_options.push(yes("continuous availability"));
        // Samba grants no persistent handle in a share whose locks are the kernel's.
        self.without_posix_locking()
    }

    /// Keeps the byte-range locks of clients out of the kernel. Only then does an `smbd` without Holdfast
    /// give a handle with locks back.
    #[must_use]
    pub fn without_posix_locking(mut self) -> Self {
        self.share_options.push(("posix locking".to_owned(), "no".to_owned()));
        self
    }
}

/// The values of the share option `holdfast:durability`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub enum DurabilityMode {
    /// When a client changes a file through a durable open, the server puts the change on stable storage
    /// before acknowledging it.
    Strict,
    /// The server acknowledges a change at once. If the node dies while an open has unsynced changes, the
    /// client cannot reclaim that open.
    Relaxed,
}

impl DurabilityMode {
    /// Returns the `smb.conf` section that sets this durability mode for `share`, for use in
    /// [`SmbdOptions::more_lines`].
    pub fn section(self, share: &str) -> String {
        format!("[{share}]\n\tholdfast:durability = {self}\n")
    }
}

/// One `smbd`. Dropping this value kills the server.
#[derive(Debug)]
pub struct Smbd {
    tools: SambaTools,
    dir: PathBuf,
    address: SocketAddr,
    env: Vec<(String, String)>,
    /// The library that `smbd` needs if the harness is not root.
    unprivileged: Option<Preload>,
    machine: Option<Arc<Machine>>,
    pub(crate) process: Option<ProcessGroup>,
}

impl Smbd {
    /// The address at which this `smbd` listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// `\\ADDRESS\share`, for tree connects.
    pub fn share(&self) -> String {
        self.share_called(SHARE)
    }

    /// The UNC path of the share with this name.
    pub fn share_called(&self, name: &str) -> String {
        format!(r"\\{}\{name}", self.address.ip())
    }

    /// Samba's lock directory, with the volatile databases.
    pub fn lock_dir(&self) -> PathBuf {
        self.dir.join("lock")
    }

    /// The path of this `smbd`'s configuration file.
    pub fn config_file(&self) -> PathBuf {
        self.dir.join(CONFIG_FILE)
    }

    /// Appends `lines` to `smb.conf`. If `smbd` is running, signals it to reload the file.
    pub fn configure(&self, lines: &str) -> Result<()> {
        let file = self.config_file();
        // Append to the file instead of rewriting it, because the sidecar and `smbd` may read it at any time.
        io::Write::write_all(&mut append_to(&file)?, lines.as_bytes()).map_err(prepare(&file))?;
        if let Some(pid) = self.pid() {
            // An error is harmless: an `smbd` that has just exited reads the configuration at its next start.
            let _ = kill(Pid::from_raw(pid), Signal::SIGHUP);
        }
        Ok(())
    }

    /// Returns the process id of the parent `smbd`. Returns `None` before the first start, and after `kill`
    /// or `stop` has been called.
    pub fn pid(&self) -> Option<i32> {
        self.process.as_ref().map(ProcessGroup::pid)
    }

    /// All processes of this `smbd`, including helpers and zombies.
    pub fn processes(&self) -> Vec<i32> {
        self.process.as_ref().map(ProcessGroup::members).unwrap_or_default()
    }

    /// Sets the environment variables for future starts of `smbd`, and returns the previous variables.
    pub fn replace_env(&mut self, env: Vec<(String, String)>) -> Vec<(String, String)> {
        std::mem::replace(&mut self.env, env)
    }

    /// Switches to another version of Samba. This takes effect when `smbd` is next started.
    pub fn install(&mut self, tools: SambaTools) {
        self.tools = tools;
    }

    /// Connects a client to the default share of this `smbd`.
    pub async fn connect(&self, client: &Client) -> Result<(Session, Tree), SmbError> {
        let session = client.connect(self.address()).await?;
        let share = session.tree_connect(&self.share()).await?;
        Ok((session, share))
    }

    /// Starts `smbd` unless it is running, and returns when it accepts connections.
    pub async fn start(&mut self) -> Result<()> {
        if self.is_running() {
            return Ok(());
        }
        self.kill()?;
        let output = fs::File::create(self.dir.join("output")).map_err(prepare(&self.dir))?;
        let errors = output.try_clone().map_err(prepare(&self.dir))?;
        let mut command = Machine::command(self.machine.as_ref(), self.tools.smbd());
        command
            .args(["-F", "--no-process-group", "-s"])
            .arg(self.config_file())
            .envs(self.env.iter().map(|(name, value)| (name, value)))
            .envs(self.tools.smbd_environment())
            .stdout(output)
            .stderr(errors);
        let unprivileged = self.unprivileged.as_ref().map(Preload::variable);
        let preloads = self.env.iter().chain(&unprivileged).filter(|(name, _)| name == LD_PRELOAD);
        let preloads: Vec<_> = preloads.map(|(_, library)| library.as_str()).collect();
        if !preloads.is_empty() {
            command.env(LD_PRELOAD, preloads.join(":"));
        }
        self.process = Some(ProcessGroup::spawn(command)?);

        wait::try_until!(
            match TcpStream::connect(self.address).await {
                Err(_) if !self.is_running() => return Err(self.not_serving("ended while it was starting")),
                connected => connected.map(drop),
            },
            "its first connection"
        )
        .map_err(|wait| self.not_serving(&format!("does not listen: {wait}")))?;

        // Wait until notifyd has registered itself in `names.tdb`. Before that, Samba refuses tree connects
        // with NO_MEMORY.
        let names = self.lock_dir().join("names.tdb");
        let has_notifyd = |names: Vec<u8>| memchr::memmem::find(&names, b"notify-daemon").is_some();
        wait::try_until!(fs::read(&names).is_ok_and(has_notifyd) || !self.is_running(), "its notifyd")
            .map_err(|wait| self.not_serving(&wait.to_string()))
    }

    /// Whether the parent `smbd` is running.
    pub fn is_running(&mut self) -> bool {
        self.process.as_mut().is_some_and(ProcessGroup::is_running)
    }

    /// Whether the parent `smbd` has ended by itself, not through [`Smbd::kill`] or [`Smbd::stop`].
    pub fn has_ended(&mut self) -> bool {
        self.process.as_mut().is_some_and(|process| !process.is_running())
    }

    /// Kills the parent and all children with SIGKILL at the same moment, and reaps them.
    pub fn kill(&mut self) -> Result<()> {
        self.process.take().map_or(Ok(()), |mut process| process.kill())
    }

    /// See [`ProcessGroup::try_kill`].
    pub fn try_kill(&mut self) -> bool {
        self.process.as_mut().is_none_or(ProcessGroup::try_kill)
    }

    /// Stops `smbd` as an administrator would, by sending SIGTERM to the parent process. Returns when all
    /// processes of this `smbd` have ended. If they do not end in time, kills them and returns an error.
    pub async fn stop(&mut self) -> Result<()> {
        match self.process.take() {
            Some(mut process) => process.terminate(wait::LIMIT).await,
            None => Ok(()),
        }
    }

    /// Returns the process id of the `smbd` child that serves a client. `client` is the source address of
    /// that client's connection.
    pub fn child_of(&self, client: SocketAddr) -> Result<i32> {
        let public = SocketAddr::new(Machine::free_address(), self.address.port());
        let socket = [self.address, public]
            .into_iter()
            .find_map(|local| net::socket_of_connection(self.pid()?.cast_unsigned(), local, client).ok()?);
        let child =
            self.process.as_ref().zip(socket).and_then(|(smbd, socket)| smbd.holder_of_socket(socket));
        child.with_context(|| format!("no process of the smbd on {} serves {client}", self.address))
    }

    /// Sends SIGKILL to the `smbd` child that serves `client`, and leaves all other processes running.
    /// Returns the child's process id once the parent has reaped it.
    pub async fn kill_child(&self, client: SocketAddr) -> Result<i32> {
        let child = self.child_of(client)?;
        if let Some(process) = &self.process {
            process.kill_member(child).await?;
        }
        Ok(child)
    }

    /// Sends SIGKILL to each child that `is_victim` selects, without waiting for it to exit.
    pub fn kill_children(&self, is_victim: impl Fn(i32) -> bool) {
        for child in self.processes().into_iter().filter(|&pid| Some(pid) != self.pid() && is_victim(pid)) {
            // Ignore an error, because the child may have exited already.
            let _ = kill(Pid::from_raw(child), Signal::SIGKILL);
        }
    }

    /// Drops a client's connection, and waits until the `smbd` process that served it has exited. By then,
    /// the client's opens are marked as disconnected.
    pub async fn lose_client(&self, session: &Session) -> Result<()> {
        let process = self.child_of(session.client_address())?;
        session.drop_connection().await;
        wait::try_until!(kill(Pid::from_raw(process), None).is_err(), "its end")
            .map_err(|_| self.not_serving("does not end the process of a client that is gone"))
    }

    /// Continues the parent and all children (SIGCONT).
    pub fn resume(&self) {
        self.process.iter().for_each(ProcessGroup::resume);
    }

    fn not_serving(&self, problem: &str) -> anyhow::Error {
        let log = last_lines(&[&self.dir.join("output"), &self.dir.join("log")]);
        anyhow!("smbd on {} {problem}; the end of its log:\n{log}", self.address)
    }
}

const CONFIG_FILE: &str = "smb.conf";

/// Creates a node's directories and its configuration.
fn write_config(dir: &Path, config: &str) -> Result<PathBuf> {
    for name in ["private", "lock", "state", "cache", "pid", "ncalrpc"] {
        let dir = dir.join(name);
        fs::create_dir_all(&dir).map_err(prepare(&dir))?;
        set_mode(&dir, if name == "private" { 0o700 } else { 0o755 })?;
    }
    let file = dir.join(CONFIG_FILE);
    fs::write(&file, config).map_err(prepare(&file))?;
    Ok(file)
}

fn copy_files(from: &Path, to: &Path) -> Result<()> {
    let entries = fs::read_dir(from).map_err(prepare(from))?;
    for entry in entries {
        let entry = entry.map_err(prepare(from))?;
        if entry.path().is_file() {
            fs::copy(entry.path(), to.join(entry.file_name())).map_err(prepare(to))?;
        }
    }
    Ok(())
}

fn smb_accounts(count: usize) -> Result<Vec<User>> {
    assert!((1..=ACCOUNTS_FOR_ROOT.len()).contains(&count), "{count} users");
    let uid = Uid::effective();
    let found = |account: String, found: nix::Result<Option<User>>| {
        found.ok().flatten().with_context(|| format!("no Unix account {account} for the SMB user"))
    };
    if !uid.is_root() {
        return Ok(vec![found(uid.to_string(), User::from_uid(uid))?]);
    }
    ACCOUNTS_FOR_ROOT[..count].iter().map(|name| found((*name).to_owned(), User::from_name(name))).collect()
}

/// Creates the directory `dir` if it does not exist, and makes it writable for every user.
fn make_share_dir(dir: &Path) -> Result<()> {
    fs::create_dir_all(dir).map_err(prepare(dir))?;
    set_mode(dir, 0o777)
}
