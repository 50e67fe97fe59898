//! Real `ctdbd`s, one for each node of a cluster. They all run on this machine, each with its own address and
//! directory.
//!
//! The daemons run in test mode (`CTDB_TEST_MODE`), as in CTDB's own tests. In this mode all files are below
//! one directory, and there are no event scripts. The timeouts keep CTDB's default values, because the tests
//! also measure how long CTDB takes to recover. Killing a [`Ctdbd`] also kills its recovery daemon and its
//! helper processes, including the helper that holds the cluster lock.

use std::{
    collections::BTreeSet,
    env,
    ffi::OsString,
    fs, io,
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use anyhow::{Context, Result, bail};
use tokio::task;

use crate::{
    files::{append_to, prepare},
    machines::Machine,
    net,
    process::{ProcessGroup, last_lines},
    relay::{Caller, Callers, RelayNetwork},
    samba::SambaTools,
};

/// The directory in which distributions install the helper programs of `ctdbd`. In test mode, CTDB 4.25 must
/// be given this path explicitly.
const HELPER_DIR: &str = "/usr/libexec/ctdb";

/// The `ctdb.conf` that the distribution ships. Each node gets a copy with its own settings appended.
const SHIPPED_CONFIG: &str = "/etc/ctdb/ctdb.conf";

/// The name of a per-node directory that comes first in the sidecar's PATH. Tests put a script there to
/// replace the `ctdb` command.
const PROGRAM_DIR: &str = "programs";

/// The port of every `ctdbd`. It is not configurable.
const PORT: u16 = 4379;

/// Time limit for one call of `ctdb`, in seconds.
const QUESTION_TIMEOUT_S: u32 = 5;

/// The addresses of the `ctdbd`s of a cluster.
#[derive(Clone, Debug)]
pub struct CtdbAddresses {
    /// The address at which each `ctdbd` listens. It is also the source address of that daemon's connections.
    own: Vec<Ipv4Addr>,
    /// For each `ctdbd`, the address that the other nodes use to reach it. This is the daemon's own address,
    /// or the address of the relay in front of it.
    seen: Vec<Ipv4Addr>,
    /// The machine of each `ctdbd`. The list is empty if all run on the local machine.
    machines: Vec<Arc<Machine>>,
}

impl CtdbAddresses {
    /// Returns addresses for nodes that reach each other directly.
    pub fn direct(nodes: usize) -> Self {
        let own: Vec<_> = (0..nodes).map(|_| net::free_address(PORT)).collect();
        Self { seen: own.clone(), own, machines: Vec::new() }
    }

    /// Returns addresses for nodes on machines of their own.
    pub(crate) fn on(machines: &[Arc<Machine>]) -> Self {
        let own: Vec<_> =
            machines.iter().filter_map(|machine| machine.address().to_string().parse().ok()).collect();
        Self { seen: own.clone(), own, machines: machines.to_vec() }
    }

    /// Returns addresses for nodes that reach each other through relays. Call it in a Tokio runtime.
    pub fn over(wires: &mut RelayNetwork, nodes: usize) -> Result<Self> {
        let Self { own, .. } = Self::direct(nodes);
        let seen: Vec<_> = (0..nodes).map(|_| net::free_address(PORT)).collect();
        // `ctdbd` accepts a connection only if its source address is in the `nodes` file. That file lists
        // each peer under its address in `seen`. A relay must therefore use the calling node's `seen` address
        // as the source address when it forwards a connection.
        let callers = own.iter().zip(&seen).enumerate();
        let callers = callers
            .map(|(node, (&own, &shown_as))| (own.into(), Caller { node, shown_as: shown_as.into() }))
            .collect();
        let callers = Callers::Addresses(callers);
        for (node, (&own, &seen)) in own.iter().zip(&seen).enumerate() {
            let address = SocketAddr::from((seen, PORT));
            wires
                .lead_to(node, address, SocketAddr::from((own, PORT)), callers.clone())
                .with_context(|| format!("cannot listen at {address} for a ctdbd"))?;
        }
        Ok(Self { own, seen, machines: Vec::new() })
    }

    /// Returns the contents of the `nodes` file for the `ctdbd` with node number `pnn`. The file lists that
    /// daemon under its listening address (`own`). It lists each other daemon under the address at which that
    /// one can be reached (`seen`).
    fn list_of(&self, pnn: usize) -> String {
        let mut addresses = self.seen.clone();
        addresses[pnn] = self.own[pnn];
        addresses.iter().map(|address| format!("{address}\n")).collect()
    }
}

/// The state of a cluster as one `ctdbd` knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CtdbStatus {
    /// For each node, whether it is connected and healthy. A disabled node can still be healthy.
    pub healthy: Vec<bool>,
    /// For each node, whether an operator has disabled it. A disabled node stays in the cluster, but gets no
    /// public addresses.
    pub disabled: Vec<bool>,
    /// The generation id that CTDB assigned in its latest recovery, or `None` if there has been no recovery
    /// yet.
    pub generation: Option<u32>,
    /// True if CTDB has finished recovering, which means that a recovery is neither in progress nor pending.
    /// A recovery is pending if the healthy nodes differ from the nodes that took part in the last recovery.
    /// After a node dies, `ctdbd` can take seconds to start the recovery. During that time, requests for
    /// database records block.
    pub recovered: bool,
    /// The node that leads recoveries, if there is one.
    pub leader: Option<usize>,
}

/// One `ctdbd`. Dropping this value kills the daemon.
#[derive(Debug)]
pub struct Ctdbd {
    ctdbd: PathBuf,
    ctdb: PathBuf,
    base: PathBuf,
    pnn: usize,
    pub(crate) process: Option<ProcessGroup>,
    machine: Option<Arc<Machine>>,
}

impl Ctdbd {
    /// Configures a node's `ctdbd` in the directory `base`, without starting it. `cluster_lock` is the path
    /// of the lock file, which `ctdbd` creates. All nodes of a cluster must be given the same `cluster_lock`.
    /// `tunables` are written to `ctdb.tunables`.
    pub fn prepare(
        tools: &SambaTools,
        base: &Path,
        pnn: usize,
        addresses: &CtdbAddresses,
        cluster_lock: Option<&Path>,
        tunables: &[(&'static str, u32)],
    ) -> Result<Self> {
        for dir in ["run", "var", "volatile", "persistent", "state", "events/legacy", "events/notification"] {
            let dir = base.join(dir);
            fs::create_dir_all(&dir).map_err(prepare(&dir))?;
        }
        let lock = cluster_lock.map(|lock| format!("\tcluster lock = {}\n", lock.display()));
        let shipped = fs::read_to_string(SHIPPED_CONFIG).map_err(prepare(Path::new(SHIPPED_CONFIG)))?;
        let config = format!(
            "{shipped}\n[cluster]\n\
             \tnode address = {address}\n\
             {lock}\
             [database]\n\
             \tvolatile database directory = {base}/volatile\n\
             \tpersistent database directory = {base}/persistent\n\
             \tstate database directory = {base}/state\n\
             [legacy]\n\
             \trealtime scheduling = false\n\
             [failover]\n\
             \tdisabled = true\n",
            address = addresses.own[pnn],
            lock = lock.unwrap_or_default(),
            base = base.display(),
        );
        let tunables: String = tunables.iter().map(|(name, value)| format!("{name}={value}\n")).collect();
        let files = [("ctdb.conf", config), ("nodes", addresses.list_of(pnn)), ("ctdb.tunables", tunables)];
        for (name, text) in files {
            let file = base.join(name);
            fs::write(&file, text).map_err(prepare(&file))?;
        }
        Ok(Self {
            ctdbd: tools.program("ctdbd")?,
            ctdb: tools.program("ctdb")?,
            base: base.to_owned(),
            pnn,
            process: None,
            machine: addresses.machines.get(pnn).cloned(),
        })
    }

    /// Configures `ctdbd` to manage a public address with CTDB's own event script. This takes effect when
    /// `ctdbd` is next started.
    pub(crate) fn add_public_address(&self, address: std::net::IpAddr, interface: &str) -> io::Result<()> {
        fs::write(self.base.join("rc.local"), include_str!("ctdb-rc.local"))?;
        let script = format!(
            "sed -i /disabled/d ctdb.conf; echo {address}/24 {interface} >public_addresses
            ln -s /etc/ctdb/functions .; ln -s /usr/share/ctdb/events/legacy/10.interface.script events/legacy
            echo CTDB_SCRIPT_VARDIR=$PWD/var >>rc.local; chmod +x rc.local"
        );
        crate::process::stdout_of(Command::new("sh").args(["-ec", &script]).current_dir(&self.base)).map(drop)
    }

    /// The socket for `smbd` and other local clients.
    pub fn socket(&self) -> PathBuf {
        self.base.join("run/ctdbd.socket")
    }

    /// The directory of the volatile databases, whose files are named `NAME.tdb.PNN`.
    pub fn volatile_dir(&self) -> PathBuf {
        self.base.join("volatile")
    }

    /// The daemon's log so far.
    pub fn log(&self) -> String {
        fs::read_to_string(self.log_file()).unwrap_or_default()
    }

    /// Starts `ctdbd` unless it is running, and does not wait until it is ready.
    pub fn start(&mut self) -> Result<()> {
        if self.is_running() {
            return Ok(());
        }
        self.kill()?;
        let log = self.log_file();
        let mut command = self.command(&self.ctdbd);
        command.arg("--interactive").stdout(append_to(&log)?).stderr(append_to(&log)?);
        self.process = Some(ProcessGroup::spawn(command)?);
        Ok(())
    }

    /// Waits until `ctdbd` has finished its recovery and its status shows exactly the nodes in `nodes` as
    /// healthy.
    pub async fn wait_until_healthy(&mut self, nodes: &[usize]) -> Result<CtdbStatus> {
        let mut text;
        let is_healthy = |status: &CtdbStatus| status.recovered && healthy(status) == nodes;
        let waited = runner::wait::try_until!(
            {
                text = self.ask("status").await;
                let status = parse_status(&text).filter(is_healthy);
                if text.contains("UNHEALTHY") && self.has_missed_first_recovery().await {
                    self.ask("recover").await;
                }
                (status.is_some() || !self.is_running()).then_some(status)
            },
            "the nodes {nodes:?} to be recovered and healthy"
        );
        let problem = match waited {
            Ok(Some(status)) => return Ok(status),
            Ok(None) => "has ended".to_owned(),
            Err(wait) => wait.to_string(),
        };
        let log = last_lines(&[&self.log_file()]);
        bail!("ctdbd {} {problem}; `ctdb status` says:\n{text}\nand the end of its log:\n{log}", self.pnn)
    }

    /// Whether the first recovery has ended without `ctdbd` noticing, as happens rarely on a busy machine.
    /// Only the end of another recovery lets it start up.
    async fn has_missed_first_recovery(&self) -> bool {
        /// Every start passes through this state, in less than this time.
        const PASSES_WITHIN: std::time::Duration = std::time::Duration::from_secs(3);
        let is_between = async || {
            self.ask("runstate").await.trim() == "FIRST_RECOVERY"
                && self.ask("status").await.contains("Recovery mode:NORMAL")
        };
        is_between().await && {
            tokio::time::sleep(PASSES_WITHIN).await;
            is_between().await
        }
    }

    /// The daemon's current status, or `None` if it does not answer.
    pub async fn status(&self) -> Option<CtdbStatus> {
        parse_status(&self.ask("status").await)
    }

    /// Whether `ctdbd` is running.
    pub fn is_running(&mut self) -> bool {
        self.process.as_mut().is_some_and(ProcessGroup::is_running)
    }

    /// Kills `ctdbd` and its helpers with SIGKILL, and reaps them.
    pub fn kill(&mut self) -> Result<()> {
        self.process.take().map_or(Ok(()), |mut process| process.kill())
    }

    /// Stops `ctdbd` (SIGSTOP).
    pub fn pause(&self) {
        self.process.iter().for_each(ProcessGroup::pause);
    }

    /// Continues `ctdbd` (SIGCONT).
    pub fn resume(&self) {
        self.process.iter().for_each(ProcessGroup::resume);
    }

    /// The output of a `ctdb` command, or its error.
    pub async fn ask(&self, question: &'static str) -> String {
        let mut command = self.command(&self.ctdb);
        command.arg(format!("--timelimit={QUESTION_TIMEOUT_S}")).arg(question);
        let answer = task::spawn_blocking(move || command.output()).await.expect("nothing in it panics");
        match answer {
            Ok(output) => String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
            Err(err) => err.to_string(),
        }
    }

    fn command(&self, program: &Path) -> Command {
        let mut command = Machine::command(self.machine.as_ref(), program);
        command.envs(self.environment());
        command
    }

    /// Returns the environment variables that let CTDB's programs find this `ctdbd`, and let a sidecar find
    /// the `ctdb` command.
    pub(crate) fn environment(&self) -> [(&'static str, OsString); 4] {
        let mut path = self.base.join(PROGRAM_DIR).into_os_string();
        path.push(":");
        path.push(env::var_os("PATH").unwrap_or_default());
        [
            ("CTDB_TEST_MODE", "yes".into()),
            ("CTDB_TEST_HELPER_BINDIR", HELPER_DIR.into()),
            ("CTDB_BASE", self.base.clone().into()),
            ("PATH", path),
        ]
    }

    /// Makes `ctdb VERB` fail the next time that this node's sidecar runs it.
    pub fn fail_once(&self, verb: &str) -> io::Result<()> {
        let program = self.base.join(PROGRAM_DIR).join("ctdb");
        fs::create_dir_all(self.base.join(PROGRAM_DIR))?;
        let script = format!(
            "#!/bin/sh\nif test $1 = {verb}; then rm $0; exit 1; fi\nexec {} \"$@\"\n",
            self.ctdb.display()
        );
        fs::write(&program, script)?;
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755))
    }

    fn log_file(&self) -> PathBuf {
        self.base.join("log")
    }
}

/// The numbers of the healthy nodes.
fn healthy(status: &CtdbStatus) -> Vec<usize> {
    let nodes = status.healthy.iter().enumerate();
    nodes.filter(|&(_, &healthy)| healthy).map(|(node, _)| node).collect()
}

/// Parses the output of `ctdb status`. Returns `None` if `text` is not a status, such as an error message.
fn parse_status(text: &str) -> Option<CtdbStatus> {
    let after = |prefix: &str| text.lines().find_map(|line| line.strip_prefix(prefix)).map(str::trim);
    let state_of = |line| str::split_whitespace(str::strip_prefix(line, "pnn:")?).nth(2);
    let states: Vec<&str> = text.lines().filter_map(state_of).collect();
    let healthy: Vec<bool> = states.iter().map(|state| ["OK", "DISABLED"].contains(state)).collect();
    // A recovery distributes the database records among the nodes that take part in it. The `lmaster` lines
    // show this distribution, so they tell us which nodes took part in the last recovery.
    let divided_among = text.lines().filter_map(|line| line.strip_prefix("hash:")?.split_once("lmaster:"));
    let took_part: BTreeSet<usize> = divided_among.filter_map(|(_, node)| node.trim().parse().ok()).collect();
    let recovered_all = (0..healthy.len()).all(|node| healthy[node] == took_part.contains(&node));
    Some(CtdbStatus {
        healthy,
        disabled: states.iter().map(|state| state.contains("DISABLED")).collect(),
        generation: after("Generation:")?.parse().ok(),
        recovered: after("Recovery mode:")?.starts_with("NORMAL") && recovered_all,
        leader: after("Leader:").and_then(|leader| leader.parse().ok()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_is_read_whether_or_not_there_is_a_leader() {
        let text = "Number of nodes:3\n\
                    pnn:0 127.200.7.1      OK (THIS NODE)\n\
                    pnn:1 127.200.7.2      DISCONNECTED|UNHEALTHY|INACTIVE\n\
                    pnn:2 127.200.7.3      OK\n\
                    Generation:1667666202\n\
                    Size:2\n\
                    hash:0 lmaster:0\n\
                    hash:1 lmaster:2\n\
                    Recovery mode:NORMAL (0)\n\
                    Leader:2\n";
        let status = parse_status(text).unwrap();
        assert_eq!(healthy(&status), [0, 2]);
        assert_eq!(
            (status.generation, status.recovered, status.leader),
            (Some(1_667_666_202), true, Some(2))
        );

        let starting = text.replace("1667666202", "INVALID").replace("NORMAL (0)", "RECOVERY (1)");
        let status = parse_status(&starting.replace("Leader:2", "Leader:UNKNOWN")).unwrap();
        assert_eq!((status.generation, status.recovered, status.leader), (None, false, None));
        let not_noticed_yet = text.replace("Size:2", "Size:3\nhash:2 lmaster:1");
        assert!(!parse_status(&not_noticed_yet).unwrap().recovered);
        let disabled = parse_status(&text.replace("OK\n", "DISABLED\n")).unwrap();
        assert_eq!((disabled.disabled, disabled.recovered), (vec![false, false, true], true));
        assert_eq!(parse_status("connect() failed, errno=2\nFailed to connect to CTDB daemon"), None);
    }

    #[test]
    fn a_node_behind_relays_lists_itself_where_it_listens() {
        let address = |last| Ipv4Addr::new(127, 200, 0, last);
        let addresses = CtdbAddresses {
            own: vec![address(1), address(2)],
            seen: vec![address(11), address(12)],
            machines: Vec::new(),
        };
        assert_eq!(addresses.list_of(0), "127.200.0.1\n127.200.0.12\n");
        assert_eq!(addresses.list_of(1), "127.200.0.11\n127.200.0.2\n");
    }
}
