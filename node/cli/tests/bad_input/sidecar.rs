//! Helpers that run the `holdfast` binary, either to completion or in the background.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{self, Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use runner::wait;
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

/// The name of the cluster in every test.
pub(crate) const CLUSTER: &str = "bad-input";

/// The timeouts for a test node without peers. They let the node elect itself at once, and keep its SMB
/// service from being declared down even on a busy machine. If the service were declared down, the sidecar
/// would kill the test process, which poses as `smbd`.
const TIMING: &str = "heartbeat_interval_ms = 20\nleader_lease_ms = 120\n\
                      self_fence_after_ms = 10000\nnode_down_after_ms = 20000\n";

/// The files and addresses of one node.
#[derive(Debug)]
pub(crate) struct Site {
    dir: TempDir,
    /// The addresses of all nodes. This node is the first, with id 1.
    pub(crate) members: Vec<SocketAddr>,
    pub(crate) listen: Option<SocketAddr>,
    pub(crate) data_dir: PathBuf,
    pub(crate) run_dir: PathBuf,
    pub(crate) handle_socket: Option<PathBuf>,
    /// The path of the node's `smbd`, if it has Samba. `smb.conf` is in this site's directory.
    pub(crate) smbd: Option<PathBuf>,
    pub(crate) end_unprotected_smbd: bool,
}

impl Site {
    /// The only node of a cluster, without Samba.
    pub(crate) fn alone() -> Self {
        Self::with_members(1)
    }

    /// A node of a cluster with this many nodes. The others do not run.
    pub(crate) fn with_members(members: usize) -> Self {
        let dir = tempfile::Builder::new().prefix("holdfast-bad-input-").tempdir().expect("a directory");
        // Open the directory to other users, because one test connects to the sidecar's socket as `nobody`.
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).expect("it is ours");
        let data_dir = dir.path().join("data");
        let run_dir = dir.path().join("run");
        let members = (0..members).map(|_| free_endpoint()).collect();
        Self {
            dir,
            members,
            listen: None,
            data_dir,
            run_dir,
            handle_socket: None,
            smbd: None,
            end_unprotected_smbd: true,
        }
    }

    /// The only node of a cluster, beside a script that imitates Samba.
    pub(crate) fn with_scripted_samba() -> Self {
        let mut site = Self::alone();
        site.smbd = Some(site.script("smbd", "echo Version 4.17.12-Test"));
        // The fake `testparm` prints only what the sidecar needs in order to start: the directory of the
        // databases.
        let lock_directory = site.path("");
        let printed = format!("printf '[global]\\n\\tlock directory = {}\\n'", lock_directory.display());
        site.script("testparm", &printed);
        site
    }

    /// The only node of a cluster, beside the real Samba of this machine.
    pub(crate) fn with_real_samba() -> Self {
        let script = "PATH=$PATH:/usr/sbin:/usr/local/sbin:/usr/local/samba/sbin; command -v smbd";
        let found = Command::new("sh").args(["-c", script]).output().expect("there is a shell");
        Self { smbd: Some(String::from_utf8_lossy(&found.stdout).trim().into()), ..Self::alone() }
    }

    /// A path in this site's directory.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Creates a shell script.
    pub(crate) fn script(&self, name: &str, body: &str) -> PathBuf {
        let path = self.path(name);
        fs::write(&path, format!("#!/bin/sh\n{body}\n")).expect("a script");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("it is ours");
        path
    }

    /// Writes the configuration of this site, and returns its path.
    pub(crate) fn config(&self) -> PathBuf {
        self.write_node_file(&self.members);
        let mut text = format!("[cluster]\nname = \"{CLUSTER}\"\n");
        text += &format!("[cluster.timing]\n{TIMING}");
        text += &format!(
            "[node]\nplain_text = true\ndata_dir = \"{}\"\noperator_socket = \"{}\"\n",
            self.data_dir.display(),
            self.path("operator.sock").display(),
        );
        if let Some(listen) = self.listen {
            text += &format!("listen = \"{listen}\"\n");
        }
        if let Some(path) = &self.handle_socket {
            text += &format!("handle_socket = \"{}\"\n", path.display());
        }
        if let Some(smbd) = &self.smbd {
            // The file servers' key is expected beside the directory `tls`.
            text += &format!("tls = {:?}\n", self.path("tls"));
            support::files::replace(&self.path("clusterd.key"), &[7; 32], 0o600).expect("a key");
            text += &format!(
                "[samba]\nrun_dir = \"{}\"\nsmbd = \"{}\"\nsmb_conf = \"{}\"\nend_unprotected_smbd = {}\n",
                self.run_dir.display(),
                smbd.display(),
                self.path("smb.conf").display(),
                self.end_unprotected_smbd,
            );
        }
        self.write_config(&text)
    }

    /// Writes the `node.toml` of the first of the nodes with these addresses.
    pub(crate) fn write_node_file(&self, addresses: &[impl std::fmt::Display]) {
        let mut text = String::from("id = 1\nrole = \"file-server\"\n");
        for (index, address) in addresses.iter().enumerate() {
            text += &format!("[[nodes]]\nid = {}\naddress = \"{address}\"\n", index + 1);
        }
        fs::write(self.path("node.toml"), text).expect("a node file");
    }

    /// Writes `text` to the node's configuration file, and returns the file's path.
    pub(crate) fn write_config(&self, text: &str) -> PathBuf {
        let path = self.path("holdfast.toml");
        fs::write(&path, text).expect("a configuration");
        path
    }

    /// The address of the node.
    pub(crate) fn address(&self) -> SocketAddr {
        self.members[0]
    }

    /// A command that runs this node.
    pub(crate) fn run(&self) -> Command {
        let mut command = holdfast(["run", "--config"]);
        command.arg(self.config());
        self.prefer_scripts(&mut command);
        command
    }

    /// A command that runs this node after a shell command, such as `ulimit`.
    pub(crate) fn run_after(&self, shell: &str) -> Command {
        let mut command = Command::new("sh");
        command.arg("-c").arg(format!("{shell}; exec \"$0\" run --config \"$1\""));
        command.arg(env!("CARGO_BIN_EXE_holdfast")).arg(self.config());
        self.prefer_scripts(&mut command);
        command
    }

    /// Puts the scripts of this site first in the PATH of a command.
    fn prefer_scripts(&self, command: &mut Command) {
        let path = std::env::var("PATH").unwrap_or_default();
        command.env("PATH", format!("{}:{path}", self.dir.path().display()));
    }

    /// Starts this node, and waits until it is ready for connections from `smbd`.
    pub(crate) fn start(&self) -> Sidecar {
        Sidecar::spawn_until(self.run(), "waiting for smbd")
    }

    /// Starts this node, and waits until it has formed its cluster.
    pub(crate) fn form_cluster(&self) -> Sidecar {
        Sidecar::spawn_until(self.run(), "a new cluster is formed")
    }

    /// A gRPC connection to this node.
    pub(crate) async fn connect(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address())).expect("an address");
        endpoint.timeout(wait::LIMIT).connect().await.expect("it listens")
    }

    /// The output of `holdfast status` for this node.
    #[track_caller]
    pub(crate) fn status(&self) -> serde_json::Value {
        self.try_status().unwrap_or_else(|error| panic!("no status: {error}"))
    }

    /// Like [`Self::status`], but returns an error if the node is not running.
    pub(crate) fn try_status(&self) -> Result<serde_json::Value, String> {
        let address = self.address().to_string();
        let ended = end(holdfast(["status", "--output", "json", "--address", &address]));
        if ended.stdout.is_empty() {
            return Err(ended.stderr);
        }
        let status: serde_json::Value = serde_json::from_str(&ended.stdout).expect("what is printed is JSON");
        let exit_code = match status["condition"].as_str() {
            Some("would-fail" | "not-serving" | "partly-serving") => 2,
            Some("protected") if status["warnings"] == serde_json::json!([]) => 0,
            _ => 1,
        };
        assert_eq!(ended.exit_code, Some(exit_code), "{status:#}");
        Ok(status)
    }
}

/// The binary under test.
pub(crate) fn holdfast(arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_holdfast"));
    for variable in ["HOLDFAST_CONFIG", "HOLDFAST_ADDRESS", "INVOCATION_ID"] {
        command.env_remove(variable);
    }
    command.args(arguments);
    command
}

/// Runs a command to completion, and returns its exit status and output.
pub(crate) fn end(command: Command) -> Ended {
    Sidecar::spawn(command).wait_for_end()
}

/// Runs a command that must fail, and returns its standard error.
pub(crate) fn refused(command: Command) -> String {
    Sidecar::spawn(command).wait_for_failure()
}

/// Asserts that a text contains all these parts.
#[track_caller]
pub(crate) fn assert_says(text: &str, expected: &[&str]) {
    for expected in expected {
        assert!(text.contains(expected), "does not say {expected:?}:\n{text}");
    }
}

/// The result of a command.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) success: bool,
    /// The exit code, or `None` if the command was killed by a signal.
    pub(crate) exit_code: Option<i32>,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

/// A running command. Killed when it is dropped.
#[derive(Debug)]
pub(crate) struct Sidecar {
    child: Child,
    output: TempDir,
}

impl Sidecar {
    pub(crate) fn spawn(command: Command) -> Self {
        Self::spawn_logging_to(command, None)
    }

    /// Starts a command, and waits until it has logged this text.
    #[track_caller]
    pub(crate) fn spawn_until(command: Command, text: &str) -> Self {
        let sidecar = Self::spawn(command);
        sidecar.wait_for_log(text);
        sidecar
    }

    /// Starts a command. If `log` is given, the command logs there, and [`Self::log`] stays empty.
    pub(crate) fn spawn_logging_to(mut command: Command, log: Option<Stdio>) -> Self {
        let output = tempfile::tempdir().expect("a directory");
        // Files instead of pipes, so that the command never blocks on its output.
        let file = |name: &str| File::create(output.path().join(name)).expect("a file");
        command.stdin(Stdio::null()).stdout(file("stdout")).stderr(log.unwrap_or(file("stderr").into()));
        let child = command.spawn().unwrap_or_else(|error| panic!("cannot run {command:?}: {error}"));
        Self { child, output }
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid::from_raw(i32::try_from(self.child.id()).expect("a process id"))
    }

    /// What the command has written to standard error so far.
    pub(crate) fn log(&self) -> String {
        self.read("stderr")
    }

    /// What the command has written to standard output so far.
    pub(crate) fn output(&self) -> String {
        self.read("stdout")
    }

    #[track_caller]
    pub(crate) fn wait_for_log(&self, text: &str) {
        wait::blocking_until!(self.log().contains(text), "{text:?} in {}", self.log());
    }

    /// Waits for the command to exit, and asserts that it has not panicked.
    #[track_caller]
    pub(crate) fn wait_for_end(mut self) -> Ended {
        let status =
            wait::blocking_until!(self.child.try_wait().expect("it is our child"), "its end: {}", self.log());
        let stdout = self.output();
        let stderr = self.log();
        assert!(!stderr.contains("panicked"), "it panicked: {stderr}");
        Ended { success: status.success(), exit_code: status.code(), stdout, stderr }
    }

    /// Waits for the command to fail, and returns its standard error.
    #[track_caller]
    pub(crate) fn wait_for_failure(self) -> String {
        let ended = self.wait_for_end();
        assert!(!ended.success, "it has succeeded: {}", ended.stderr);
        ended.stderr
    }

    pub(crate) fn has_ended(&mut self) -> bool {
        self.child.try_wait().expect("it is our child").is_some()
    }

    /// Stops the command with SIGTERM, as systemd does, and asserts that it exits cleanly.
    #[track_caller]
    pub(crate) fn stop(self) {
        kill(self.pid(), Signal::SIGTERM).expect("it is our child");
        let ended = self.wait_for_end();
        assert!(ended.success, "it does not end cleanly: {}", ended.stderr);
    }

    /// Asserts that the command is still running and has not panicked.
    #[track_caller]
    pub(crate) fn assert_lives(&mut self) {
        let ended = self.child.try_wait().expect("it is our child");
        let log = self.log();
        assert!(ended.is_none() && !log.contains("panicked"), "it has {ended:?}: {log}");
    }

    fn read(&self, name: &str) -> String {
        let bytes = fs::read(self.output.path().join(name)).expect("it was made before the command");
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

impl Drop for Sidecar {
    fn drop(&mut self) {
        // Errors are ignored, because the process may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A free port on a loopback address that only this process uses.
pub(crate) fn free_endpoint() -> SocketAddr {
    static NEXT_PORT: AtomicU16 = AtomicU16::new(7400);
    // Make the address unique by adding the process id to 127.128.0.0. A process id has at most 22 bits, so
    // the result is still a loopback address.
    let address = Ipv4Addr::from(u32::from_be_bytes([127, 128, 0, 0]) | (process::id() & 0x3f_ffff));
    SocketAddr::new(IpAddr::V4(address), NEXT_PORT.fetch_add(1, Ordering::Relaxed))
}

/// Every file under a directory.
pub(crate) fn files_under(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    let mut files = Vec::new();
    for entry in entries {
        let path = entry.expect("it can be listed").path();
        if path.is_dir() { files.extend(files_under(&path)) } else { files.push(path) }
    }
    files.sort();
    files
}
