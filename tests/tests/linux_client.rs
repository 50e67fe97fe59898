//! The SMB client of the Linux kernel keeps its handles when its node dies. It runs in a virtual machine,
//! made by `tests/linux/make`.

use std::{collections::BTreeSet, iter, process::Stdio};

use harness::workload::idle_time;
use statedb::OpenDescription;
use tokio::{
    io::{AsyncBufReadExt, BufReader, Lines},
    process::{Child, ChildStdout, Command},
};

use crate::prelude::*;

/// The limit for the boot and for each step. The boot takes seconds, and a step takes a fraction of one.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The number of lines that `tests/linux/init` writes, and the line after which it is idle.
const LINES: usize = 60;
const IDLE_AFTER: usize = 20;

/// A virtual machine that writes its progress to the console.
struct Machine {
    console: Lines<BufReader<ChildStdout>>,
    _process: Child,
}

impl Machine {
    fn start(directory: &Path, arguments: &str) -> Self {
        let mut process = Command::new("qemu-system-x86_64")
            .args(["-m", "256", "-nodefaults", "-no-reboot", "-nographic", "-serial", "stdio"])
            .args(["-netdev", "user,id=net", "-device", "virtio-net-pci,netdev=net,romfile="])
            .arg("-kernel")
            .arg(directory.join("vmlinuz"))
            .arg("-initrd")
            .arg(directory.join("initramfs"))
            .args(["-append", &format!("console=ttyS0 quiet panic=-1 {arguments}")])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("qemu-system-x86_64 is installed by tests/linux/make");
        let console = BufReader::new(process.stdout.take().expect("it is piped")).lines();
        Self { console, _process: process }
    }

    /// Waits until the client writes this message.
    async fn says(&mut self, wanted: &str, timeout: Duration) {
        let mut said = Vec::new();
        let found = tokio::time::timeout(timeout, async {
            while let Ok(Some(line)) = self.console.next_line().await {
                said.push(line);
                let line = said.last().map(|line| line.trim_end()).unwrap_or_default();
                assert!(!line.contains("client: FAILED"), "{said:#?}");
                if line.ends_with(wanted) {
                    return true;
                }
            }
            false
        });
        assert_eq!(found.await, Ok(true), "the client does not say {wanted:?}: {said:#?}");
    }
}

#[test(EverySamba, LinuxClient)]
async fn the_kernels_client_keeps_its_handles() {
    let machine = runner::linux_client_dir();
    let idle = idle_time(Duration::ZERO);
    let tools = samba();
    let (version, release) = (tools.version().unwrap(), tools.release());
    let options = ClusterOptions::with_samba(PROGRAM, tools);
    let mut cluster = Cluster::start(options).await.unwrap();
    // The machine reaches only 127.0.0.1 of this host.
    let nodes = iter::once(cluster.smb_address(0)).chain(iter::repeat(cluster.smb_address(1)));
    let port = forward(([127, 0, 0, 1], 0).into(), nodes).await.port();
    let credentials = cluster.credentials();
    let (user, password) = (credentials.user, credentials.password);
    let arguments =
        format!("share={SHARE} port={port} user={user} password={password} idle={}", idle.as_secs());
    let mut client = Machine::start(&machine, &arguments);
    client.says(&format!("client: wrote {IDLE_AFTER}"), TIMEOUT).await;
    wait::let_pass("the idle time of the client", idle).await;

    // Newer versions break the handle caching of a file that is unlinked. Then its open is not kept for
    // the client, and the client opens the file again.
    let keeps_unlinked = release < (22, 0);
    let before = handles(&cluster, 1).await;
    assert_eq!(before.len(), if keeps_unlinked { 2 } else { 1 }, "Samba {version}: {before:?}");
    cluster.kill(0).unwrap();
    client.says(&format!("client: wrote {}", IDLE_AFTER + 20), TIMEOUT).await;
    let after = handles(&cluster, 1).await;
    assert!(before.is_subset(&after), "Samba {version}: {before:?} became {after:?}");
    client.says("client: done", TIMEOUT).await;

    let written = fs::read_to_string(cluster.site().share_dir().join("log")).unwrap();
    let expected: String = (1..=LINES).map(|line| format!("line {line}\n")).collect();
    assert_eq!(written, expected);
    assert!(!keeps_unlinked || !cluster.site().share_dir().join("temporary").exists());
    assert_no_contradiction(&cluster, 1).await;
}

/// The paths and ids of all opens that outlive their connections.
async fn handles(cluster: &Cluster, node: usize) -> BTreeSet<(String, u64)> {
    let opens = cluster.opens(node).await.unwrap().into_iter().map(|open| open.description);
    let kept = opens.filter(OpenDescription::outlives_its_connection);
    kept.map(|open| (open.path.to_string(), open.durable_file_id.0)).collect()
}
