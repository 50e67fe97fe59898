//! A fence counts only if it is true. The agents are the real ones, and their devices are files.

use std::sync::Arc;

use harness::machines::Machine;
use harness::smb_client::Credentials;
use programs::benchmark::TenFiles;
use tempfile::TempDir;

use crate::moved_addresses::started_by;
use crate::prelude::*;
use crate::real_storage::Logged;

/// The controllers. Each has a file with its address as the name, and is off without that file.
const IPMITOOL: &str = r#"cd "${0%/*}"
while [ "$1" != -H ]; do shift; done
controller=$2
shift $(($# - 1))
[ ! -e slow ] || sleep 4
if [ "$1" = status ]; then echo "Chassis Power is $(cat "$controller" || echo off)"; exit; fi
echo "$1" >"$controller"; echo "$controller $1" >>log"#;

/// Runs `fence_dummy`, and then notes if both outlets of a machine are off.
const OUTLET: &str = r#"fence_dummy; code=$?
cd "${0%/*}"
for left in *.left; do
    [ "$(cat "$left" "${left%left}right")" != offoff ] || echo "${left%.left} dark" >>log
done
exit $code"#;

struct Site {
    cluster: Logged,
    machines: Vec<Arc<Machine>>,
    dir: TempDir,
}

impl Site {
    /// In `fences`, `DIR` and `HOST` stand for the directory of the devices and for the host name.
    async fn start(fences: &str) -> Self {
        Self::start_on("kvm", fences).await
    }

    /// `hypervisor` is what `systemd-detect-virt` prints on the machines.
    async fn start_on(hypervisor: &str, fences: &str) -> Self {
        let machines = Vec::from_iter((0..3).map(|_| Arc::new(Machine::separate())));
        let dir = tempfile::tempdir().unwrap();
        write_program(&dir.path().join("ipmitool"), IPMITOOL);
        write_program(&dir.path().join("outlet"), OUTLET);
        fs::write(dir.path().join("log"), "").unwrap();
        for host in machines.iter().map(|machine| machine.sh("hostname")) {
            for device in ["bmc", "left", "right"] {
                fs::write(dir.path().join(format!("{host}.{device}")), "on").unwrap();
            }
            let text = fences.replace("HOST", &host).replace("DIR", dir.path().to_str().unwrap());
            fs::write(dir.path().join(&host), text).unwrap();
            set_mode(&dir.path().join(&host), 0o600);
        }
        let storage =
            format!("kind = 'fence-agent'\nagents_dir = {:?}\nfence_timeout_ms = 25000", dir.path());
        write_program(&dir.path().join("systemd-detect-virt"), &format!("echo {hypervisor}"));
        let release = started_by(&format!("env PATH={:?}:\"$PATH\"", dir.path()), dir.path());
        let options = ClusterOptions { storage: Some(storage), release, ..pair().on(&machines) };
        Self { cluster: Logged(Cluster::start(options).await.unwrap()), machines, dir }
    }

    async fn until_switched_off_and_on_once(&self) {
        let log = || fs::read_to_string(self.dir.path().join("log")).unwrap();
        wait::until!(log().ends_with(" on\n"), "power for the machine");
        assert_eq!(log().lines().count(), 2, "{}", log());
    }

    /// Cuts the serving node off. Returns how many handles come back, and what has been switched by then.
    async fn cut_off(&mut self) -> (usize, String) {
        let cluster = &self.cluster.0;
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
        self.machines[0].drop_packets(true);
        let (reclaimed, _) = files.move_to(cluster, 1).await.unwrap();
        let log = fs::read_to_string(self.dir.path().join("log")).unwrap();
        (reclaimed, log.replace(&self.machines[0].sh("hostname"), "HOST"))
    }
}

fn controller(address: &str) -> String {
    format!("agent=fence_ipmilan\nipmitool_path=DIR/ipmitool\npower_wait=0\nip={address}\n")
}

#[test(Samba, Packages(&["fence-agents"]), Networks, Long)]
fn a_controller_that_says_off_for_a_running_node_is_red_and_moves_no_handle() {
    in_network(async {
        let mut site = Site::start(&controller("HOST.typo")).await;
        let status = site.cluster.0.wait_for_warning(1, "is off while that machine runs").await.unwrap();
        assert!(!status.is_protected, "{status:?}");
        assert_eq!(site.cut_off().await, (0, String::new()));
    });
}

/// The control.
#[test(Samba, Packages(&["fence-agents"]), Networks, Long)]
fn the_right_controller_is_green_and_saves_the_handles() {
    in_network(async {
        let mut site = Site::start(&controller("HOST.bmc")).await;
        site.cluster.0.wait_for_protection(1).await.unwrap();
        let (reclaimed, log) = site.cut_off().await;
        assert!(reclaimed == 10 && log.starts_with("HOST.bmc off\n"), "{reclaimed} after {log:?}");
        site.until_switched_off_and_on_once().await;
    });
}

/// Half of the fence's timeout passes before the agent has confirmed that the power is off.
#[test(Samba, Packages(&["fence-agents"]), Networks, Long)]
fn a_slow_controller_is_not_started_over_and_the_status_shows_its_time() {
    in_network(async {
        let mut site = Site::start(&controller("HOST.bmc").replace("wait=0", "wait=2")).await;
        fs::write(site.dir.path().join("slow"), "").unwrap();
        site.cluster.0.kill_sidecar(1).unwrap();
        site.cluster.0.start_sidecar(1).unwrap();
        // The timeout, the wait for a virtual machine, and three calls of the controller with a pause.
        let is_shown = |status: &StatusResponse| {
            status.nodes[1].report.as_ref().is_some_and(|it| it.failover_ms >= Some(3000 + 14_000))
        };
        site.cluster.0.wait_until("the time of the fence", 1, is_shown).await.unwrap();
        assert_eq!(site.cut_off().await.0, 10);
        site.until_switched_off_and_on_once().await;
    });
}

#[test(Samba, Packages(&["fence-agents"]), Networks, Long)]
fn both_power_supplies_are_off_at_once_with_a_file_from_windows() {
    in_network(async {
        let outlet = |side| format!("Agent = DIR/outlet\r\nstatus_file = DIR/HOST.{side}\r\n");
        let mut site = Site::start(&format!("\u{feff}{}{}", outlet("left"), outlet("right"))).await;
        site.cluster.0.wait_for_protection(1).await.unwrap();
        let (reclaimed, log) = site.cut_off().await;
        assert!(reclaimed == 10 && log.starts_with("HOST dark"), "{reclaimed} after {log:?}");
        let state = format!("cat {:?}/$(hostname).left {0:?}/$(hostname).right", site.dir.path());
        wait::until!(site.machines[0].sh(&state) == "onon", "power for the machine");
    });
}

/// Cuts the serving node off for 6 s longer than the cluster's timeout, and returns what has been switched.
/// With `outage`, that time follows an outage of the whole network, and the wait for late nodes.
async fn switched_after_silence(hypervisor: &str, outage: bool) -> String {
    let mut site = Site::start_on(hypervisor, &controller("HOST.bmc")).await;
    site.cluster.0.wait_for_protection(1).await.unwrap();
    let is_known = |status: &StatusResponse| {
        let time = status.nodes[1].report.as_ref().and_then(|report| report.failover_ms);
        time.is_some_and(|ms| (ms < 15_000) == (hypervisor == "none"))
    };
    site.cluster.0.wait_until("the time of the fence", 1, is_known).await.unwrap();
    if outage {
        site.machines.iter().for_each(|machine| machine.drop_packets(true));
        wait::let_pass("the outage", Duration::from_secs(5)).await;
        site.machines[1..].iter().for_each(|machine| machine.drop_packets(false));
    }
    site.machines[0].drop_packets(true);
    site.cluster.0.wait_until("the declaration", 1, |status| !status.nodes[0].up).await.unwrap();
    wait::let_pass("the rest of the silence", Duration::from_secs(6)).await;
    fs::read_to_string(site.dir.path().join("log")).unwrap()
}

#[test(Samba, Packages(&["fence-agents"]), Networks, Long)]
fn a_physical_machine_is_switched_off_at_once() {
    in_network(async { assert!(switched_after_silence("none", false).await.contains(".bmc off")) });
}

#[test(Samba, Packages(&["fence-agents"]), Networks, Long)]
fn a_virtual_machine_that_may_be_paused_is_spared() {
    in_network(async { assert_eq!(switched_after_silence("kvm", false).await, "") });
}

#[test(Samba, Packages(&["fence-agents"]), Networks, Long)]
fn a_physical_machine_that_is_late_after_an_outage_is_spared() {
    in_network(async { assert_eq!(switched_after_silence("none", true).await, "") });
}

#[test(Samba, Packages(&["fence-agents"]), Networks, Long)]
fn only_the_clients_of_a_dead_node_wait_for_its_fence_before_their_negotiate() {
    in_network(async {
        for has_handle in [true, false] {
            let mut site = Site::start(&controller("HOST.bmc")).await;
            let cluster = &mut site.cluster.0;
            let (_, _session, share) = new_client(cluster, 0).await;
            if has_handle {
                open_durable(&share, "file").await;
            }
            site.machines[0].drop_packets(true);
            cluster.wait_until("the declaration", 1, |status| !status.nodes[0].up).await.unwrap();
            // The harness's client does not speak SMB 3.1.1. The share IPC$ passes no gate.
            let server = cluster.smb_address(1);
            let Credentials { user, password, .. } = cluster.credentials();
            let mut smbclient = tokio::process::Command::new("smbclient");
            smbclient.arg(format!("//{}/IPC$", server.ip())).arg(format!("--port={}", server.port()));
            smbclient.args([&format!("--user={user}%{password}"), "--timeout=60", "--command=exit"]);
            assert!(smbclient.status().await.unwrap().success());
            let log = fs::read_to_string(site.dir.path().join("log")).unwrap();
            assert_eq!(log.contains("off"), has_handle, "{log}");
        }
    });
}
