//! Commands for Ceph's monitors and metadata servers.
//!
//! The `ceph` program takes a third of a second to start, and runs only one command each time. That is too
//! slow if Samba uses its VFS module for Ceph, because each SMB client then has its own CephFS session, and
//! each session has to be fenced. A single Python helper process therefore runs all the commands that a fence
//! needs.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::timeout;

use crate::PROGRAM_TIMEOUT;

/// The interpreter for which the distributions install Ceph's libraries.
const PYTHON: &str = "/usr/bin/python3";

/// The states in which an MDS has loaded its sessions. This includes `reconnect`, in which the MDS may be
/// waiting for the very client that has to be fenced.
const STATES_WITH_SESSIONS: [&str; 5] =
    ["up:reconnect", "up:rejoin", "up:clientreplay", "up:active", "up:stopping"];

const UNKNOWN_FORMAT: &str = "a response of Ceph has an unknown format";

/// A connection to Ceph as the user `client.holdfast`. Dropping it kills the Python helper process.
pub(super) struct Connection {
    _helper: Child,
    requests: ChildStdin,
    responses: BufReader<ChildStdout>,
}

/// A client's session, as an MDS lists it.
#[derive(Debug)]
pub(super) struct Listed {
    pub(super) id: u64,
    /// The client's address, in the form `IP:0/NONCE`.
    pub(super) address: String,
    /// The client's process id, as seen in its own PID namespace. It is `None` for the kernel client.
    pub(super) process: Option<u32>,
    /// The client's mount point, if the client is ceph-fuse.
    pub(super) mount_point: Option<String>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Response {
    Results(Vec<Output>),
    Error(String),
}

#[derive(Deserialize)]
struct Output {
    code: i32,
    text: String,
    message: String,
}

impl Connection {
    /// Starts the helper process. If the helper cannot connect to Ceph, the first command returns the error.
    pub(super) fn open() -> Result<Self> {
        let mut command = Command::new(PYTHON);
        command.args(["-I", "-c", include_str!("commands.py")]).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut helper =
            command.spawn().with_context(|| format!("cannot run {PYTHON}: install ceph-common"))?;
        let requests = helper.stdin.take().expect("it is piped");
        let responses = BufReader::new(helper.stdout.take().expect("it is piped"));
        Ok(Self { _helper: helper, requests, responses })
    }

    /// The id of the cluster.
    pub(super) async fn fsid(&mut self) -> Result<String> {
        Ok(self.ask(json!({"prefix": "fsid"})).await?["fsid"].as_str().context(UNKNOWN_FORMAT)?.to_owned())
    }

    /// Returns the global id of the MDS for each rank of each file system. Commands use this id instead of
    /// the rank, so that they cannot reach a replacement MDS that has not loaded the sessions yet.
    pub(super) async fn servers(&mut self) -> Result<Vec<String>> {
        let dump = self.ask(json!({"prefix": "fs dump"})).await?;
        let mut servers = Vec::new();
        for map in list(&dump["filesystems"])?.iter().map(|file_system| &file_system["mdsmap"]) {
            for rank in list(&map["in"])? {
                let id = &map["up"][format!("mds_{rank}")];
                let state = map["info"][format!("gid_{id}")]["state"].as_str().unwrap_or("failed");
                let name = &map["fs_name"];
                ensure!(STATES_WITH_SESSIONS.contains(&state), "rank {rank} of CephFS {name} is {state}");
                servers.push(id.to_string());
            }
        }
        ensure!(!servers.is_empty(), "Ceph has no file system that is up");
        Ok(servers)
    }

    /// The longest `session_timeout` of all file systems.
    pub(super) async fn session_timeout(&mut self) -> Result<Option<Duration>> {
        let dump = self.ask(json!({"prefix": "fs dump"})).await?;
        let seconds = list(&dump["filesystems"])?.iter().map(|it| it["mdsmap"]["session_timeout"].as_u64());
        Ok(seconds.flatten().max().map(Duration::from_secs))
    }

    /// Lists the open sessions of all ranks. A session that is not in this list has ended.
    pub(super) async fn sessions(&mut self) -> Result<Vec<Listed>> {
        let mut sessions = Vec::new();
        for mds in self.servers().await? {
            let listed = self.ask(json!({"mds": mds, "prefix": "session ls"})).await?;
            for session in list(&listed)?.iter().filter(|session| session["state"] != "closed") {
                sessions.push(Listed::parse(session).context(UNKNOWN_FORMAT)?);
            }
        }
        Ok(sessions)
    }

    /// Runs one command whose output is JSON.
    pub(super) async fn ask(&mut self, command: Value) -> Result<Value> {
        serde_json::from_str(&self.run(&[command]).await?.concat()).context(UNKNOWN_FORMAT)
    }

    /// Runs commands concurrently, and returns their outputs. After a timeout, the error has the source
    /// [`tokio::time::error::Elapsed`].
    pub(super) async fn run(&mut self, commands: &[Value]) -> Result<Vec<String>> {
        let mut line = String::new();
        let exchange = async {
            // The write fails if the helper has exited. Its output, which is read next, then gives the
            // reason.
            let _ = self.requests.write_all(format!("{}\n", json!(commands)).as_bytes()).await;
            self.responses.read_line(&mut line).await
        };
        timeout(PROGRAM_TIMEOUT, exchange).await.context("Ceph does not answer")??;
        let outputs = match serde_json::from_str(&line)
            .context("the helper for Ceph's commands has crashed")?
        {
            Response::Results(outputs) => outputs,
            Response::Error(error) => bail!("cannot use Ceph ({error}): try `ceph --id holdfast fs dump`"),
        };
        for (command, Output { code, message, .. }) in commands.iter().zip(&outputs) {
            ensure!(
                *code == 0,
                "Ceph refuses the command {} with error {code}: {message}",
                command["prefix"]
            );
        }
        Ok(outputs.into_iter().map(|output| output.text).collect())
    }
}

impl Listed {
    fn parse(session: &Value) -> Option<Self> {
        let client = &session["client_metadata"];
        let (_, address) = session["inst"].as_str()?.split_once(' ')?;
        Some(Self {
            id: session["id"].as_u64()?,
            // Strip the protocol prefix, because the monitors reject some addresses that have one.
            address: ["v1:", "v2:", "any:"].into_iter().fold(address, str::trim_start_matches).to_owned(),
            process: client["pid"].as_str().and_then(|pid| pid.parse().ok()),
            mount_point: client["mount_point"].as_str().map(str::to_owned),
        })
    }
}

fn list(value: &Value) -> Result<&Vec<Value>> {
    value.as_array().context(UNKNOWN_FORMAT)
}
