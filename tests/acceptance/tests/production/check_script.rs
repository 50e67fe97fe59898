//! Runs the scripts in `deploy/clients` on Linux's client, as `clients.md` says.

use std::process::Stdio;

use harness::machines::Machine;
use programs::linux::{Guest, Kernel};
use tokio::io::{AsyncBufReadExt, BufReader};

use crate::guide;
use crate::prelude::*;

const SH: &str = "sh /run/check-failover.sh";
const POWERSHELL: &str = "/var/cache/holdfast/powershell/bin/pwsh -File /run/check-failover.ps1";
const UNCONFIRMED: &str = "result: FAILED: the server has not confirmed";

struct Trial {
    cluster: Cluster,
    guest: Guest,
    machines: Vec<std::sync::Arc<Machine>>,
}

impl Trial {
    async fn start() -> Self {
        let machines = Vec::from_iter((0..3).map(|_| Machine::separate().into()));
        let cluster = Cluster::start(pair().on(&machines).with_public_address()).await.unwrap();
        let guest = Guest::boot(Kernel::Current).await.unwrap();
        guest.sh(concat!("cp ", env!("CARGO_MANIFEST_DIR"), "/../../deploy/clients/* /run")).await.unwrap();
        Self { cluster, guest, machines }
    }

    /// Starts a script in a new mount. Returns the node that serves it.
    async fn run(&mut self, script: &str, options: &str) -> usize {
        self.cluster.wait_for_protection(2).await.unwrap();
        let credentials = self.cluster.credentials();
        let mount = self.guest.mount(Machine::free_address(), &credentials, options).await.unwrap().path;
        let start = format!(
            "cd /run; rm -f input output; mkfifo input
             DOTNET_SYSTEM_GLOBALIZATION_INVARIANT=1 {script} {mount} <>input >output 2>&1 &"
        );
        self.guest.sh(&start).await.unwrap();
        wait::until!(self.output_with("The files are open").await, "the script's files");
        self.machines.iter().position(|machine| machine.has_address(Machine::free_address())).unwrap()
    }

    async fn output_with(&self, text: &str) -> Result<String, String> {
        let output = self.guest.sh("cat /run/output").await.unwrap_or_default();
        if output.contains(text) { Ok(output) } else { Err(output) }
    }

    /// Enters the code that a drill has printed, if there is one. Returns the script's output.
    async fn finish(&self, drill: &str) -> String {
        let code = drill.split_once("enter: ").map_or("", |(_, code)| code.trim());
        self.guest.sh(&format!("echo {code} >/run/input")).await.unwrap();
        let output = wait::until!(self.output_with("result: ").await, "the script's result");
        eprintln!("{drill}{output}");
        output
    }

    /// Runs a drill in which `node` loses its power. `meanwhile` runs in the share before the failover.
    async fn pull_the_plug(&mut self, node: usize, meanwhile: &str) -> String {
        let command = self.cluster.holdfast(2, &["drill", &node_id(node).to_string(), "--wait"]);
        let mut command = tokio::process::Command::from(command);
        let mut drill =
            command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let mut errors = BufReader::new(drill.stderr.take().unwrap()).lines();
        let said = errors.next_line().await.unwrap().unwrap();
        assert!(said.ends_with("off now."), "{said}");
        self.machines[node].unplug();
        self.cluster.kill(node).unwrap();
        self.machines[2].sh(&format!("cd {:?}; {meanwhile}", self.cluster.site().share_dir()));
        let printed = String::from_utf8(drill.wait_with_output().await.unwrap().stdout).unwrap();
        self.machines[node].plug_in();
        self.cluster.start_all().await.unwrap();
        printed
    }
}

async fn try_script(script: &str) {
    let options = "sloppy,persistenthandles,retrans=12,closetimeo=0";
    let mut trial = Trial::start().await;
    trial.run(script, options).await;
    assert!(trial.finish("").await.contains(UNCONFIRMED));

    let node = trial.run(script, options).await;
    let drill = trial.pull_the_plug(node, "true").await;
    let took_over_at = trial.cluster.status(2).await.unwrap().nodes[1 - node].took_over_unix_ms;
    assert!(
        took_over_at.is_some(),
        "{drill}{}",
        trial.cluster.run(2, &["failovers", "--output", "json"]).await.unwrap()
    );
    let shown = &guide::steps("clients.md", "Check a failover")[2].output;
    assert!(trial.finish(&drill).await.contains("result: passed") && guide::shows(shown, &drill));

    let node = trial.run(script, options).await;
    let drill = trial.cluster.run(2, &["drill", &node_id(node).to_string()]).await.unwrap();
    assert!(trial.finish(&drill).await.contains("result: passed"));

    // A local change costs the handle. The client opens the file again, and the script notices nothing.
    let node = trial.run(script, options).await;
    trial.cluster.wait_until("files at rest", node, |status| status.opens > 0).await.unwrap();
    wait::let_pass("the reports of the files", Duration::from_secs(3)).await;
    let drill = trial.pull_the_plug(node, "touch holdfast-check-*/idle/file").await;
    assert!(trial.finish(&drill).await.contains(UNCONFIRMED));
    assert!(guide::shows("… idle 1 opened again\nThe drill has failed.", &drill));
}

#[test(Samba, Networks, Linux("current"), Packages(&["perl"]), Long)]
fn the_shell_script_passes_only_if_a_failover_has_kept_its_handles() {
    in_network(try_script(SH));
}

#[test(Samba, Networks, Linux("current"), Manual)]
fn the_powershell_script_passes_only_if_a_failover_has_kept_its_handles() {
    in_network(try_script(POWERSHELL));
}
