use std::fs;
use std::os::unix::fs::symlink;
use std::sync::atomic::{AtomicBool, Ordering};

use tempfile::TempDir;

use super::*;
use crate::agent::file::Fences;

/// A machine with the switches `a` and `b`, and a switch `other` that belongs to no machine and is off.
struct Bench {
    dir: TempDir,
    /// The switches that supply the machine. It sends heartbeats while one of them is on.
    supplies: &'static [&'static str],
    is_connected: AtomicBool,
    is_attached: AtomicBool,
}

impl Signs for Bench {
    fn is_heard(&self, _: Duration) -> bool {
        self.is_connected.load(Ordering::Relaxed) && self.supplies.iter().any(|it| self.read(it) != "off")
    }

    fn is_attached(&self) -> bool {
        self.is_attached.load(Ordering::Relaxed)
    }

    fn node_down_after(&self) -> Duration {
        Duration::from_millis(200)
    }

    fn alarm(&self) -> Alarm {
        let file = self.dir.path().join("alarm");
        Arc::new(move |error| drop(fs::write(&file, error.to_string())))
    }
}

impl Bench {
    fn new(supplies: &'static [&'static str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let bench = Self { dir, supplies, is_connected: true.into(), is_attached: true.into() };
        for (name, content) in [("a", "on"), ("b", "on"), ("other", "off"), ("log", "")] {
            bench.write(name, content);
        }
        bench
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).unwrap()
    }

    fn write(&self, name: &str, content: &str) {
        fs::write(self.dir.path().join(name), content).unwrap();
    }

    /// Each word of `fences` is an agent, as `NAME:SWITCH`.
    fn agents(&self, fences: &str) -> Vec<Agent> {
        let dir = self.dir.path();
        let lines = |word: &str| {
            let (name, plug) = word.split_once(':').unwrap();
            _ = symlink(Path::new("src/agent/host/test-agent").canonicalize().unwrap(), dir.join(name));
            format!("agent={}\nplug={plug}\n", dir.join(name).display())
        };
        Fences::parse(String::from_iter(fences.split(' ').map(lines)).as_bytes()).unwrap().agents
    }

    fn host<'a>(&'a self, agents: &'a [Agent]) -> Host<'a> {
        Host { name: "files1", agents, data_dir: self.dir.path(), signs: self }
    }

    async fn check(&self, fences: &str) -> Checked {
        self.host(&self.agents(fences)).check(&[]).await
    }

    async fn fence(&self, fences: &str) -> Result<(), String> {
        self.host(&self.agents(fences)).fence().await.map_err(|error| error.to_string())
    }

    fn cut_off(&self) {
        self.is_connected.store(false, Ordering::Relaxed);
    }

    /// Waits until `a` and `b` are on again, which a fence does not wait for.
    async fn until_on(&self) {
        let switched_on = async {
            while self.log().last().is_none_or(|states| states != "on on") {
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(Duration::from_mins(1), switched_on).await.unwrap();
    }

    /// The states of `a` and `b` after each switching.
    fn log(&self) -> Vec<String> {
        self.read("log").lines().map(str::to_owned).collect()
    }
}

#[tokio::test]
async fn a_target_that_is_off_while_its_host_runs_is_skipped_and_left_off() {
    let bench = Bench::new(&["a"]);
    let checked = bench.check("fence_ipmilan:other fence_apc:a").await;
    assert_eq!(checked.working, [false]);
    assert!(checked.failures[0].contains("says that files1 is off while"), "{checked:?}");

    bench.cut_off();
    assert!(bench.fence("fence_ipmilan:other").await.unwrap_err().contains("is off while"));
    bench.fence("fence_ipmilan:other fence_apc:a").await.unwrap();
    assert_eq!(bench.log(), ["off on"], "clients do not wait for the power");
    bench.until_on().await;
    assert_eq!(bench.read("other"), "off");
}

#[tokio::test]
async fn a_target_that_is_off_counts_only_if_it_was_seen_on_with_these_options() {
    let bench = Bench::new(&["a"]);
    assert!(bench.check("fence_ipmilan:a").await.doubts.is_empty());
    bench.write("a", "off");
    let checked = bench.check("fence_ipmilan:a").await;
    assert!(checked.failures.is_empty() && checked.doubts.is_empty(), "{checked:?}");
    bench.fence("fence_ipmilan:a").await.unwrap();

    bench.cut_off();
    assert!(bench.check("fence_ipmilan:other").await.doubts[0].contains("has not said yet"));
    assert!(bench.fence("fence_ipmilan:other").await.unwrap_err().contains("has never said"));
}

#[tokio::test]
async fn an_agent_without_a_status_fences_nothing() {
    let bench = Bench::new(&["a"]);
    bench.cut_off();
    bench.fence("fence_heuristics_ping:other fence_ipmilan:a").await.unwrap();
    assert_eq!(bench.log(), ["off on"]);
}

#[tokio::test]
async fn a_host_may_be_off_at_the_storage_until_it_has_attached() {
    let bench = Bench::new(&["a"]);
    bench.is_attached.store(false, Ordering::Relaxed);
    assert!(bench.check("fence_scsi:other").await.failures.is_empty());
    bench.is_attached.store(true, Ordering::Relaxed);
    assert!(bench.check("fence_scsi:other").await.working.is_empty());
}

#[tokio::test]
async fn a_fence_that_the_heartbeats_survive_fails_and_is_not_tried_again() {
    let bench = Bench::new(&["a"]);
    bench.fence("fence_ipmilan:a").await.unwrap();
    bench.until_on().await;
    for _ in 0..2 {
        assert!(bench.fence("fence_ipmilan:b").await.unwrap_err().contains("went on running"));
        assert!(bench.check("fence_ipmilan:b").await.working.is_empty());
    }
    bench.until_on().await;
    assert_eq!(bench.log(), ["off on", "on on", "on off", "on on"]);
}

#[tokio::test]
#[ignore = "slow: `make release-check` runs it"]
async fn a_machine_that_stays_off_raises_an_alarm() {
    let (works, fails) = (Bench::new(&["a"]), Bench::new(&["a"]));
    fails.write("a", "unreachable");
    join_all([&works, &fails].map(|bench| switch_on(bench.agents("fence_ipmilan:a"), bench.alarm()))).await;
    assert!(!works.dir.path().join("alarm").exists());
    assert!(fails.read("alarm").contains("switch it on by hand"));
}

#[tokio::test]
async fn two_hosts_with_one_target_have_no_fence() {
    let bench = Bench::new(&["a"]);
    let agents = bench.agents("fence_ipmilan:a");
    for (stranger, works) in [("fence_ipmilan:a", false), ("fence_ipmilan:b", true)] {
        let checked = bench.host(&agents).check(&[&bench.agents(stranger)[0]]).await;
        assert_eq!(checked.failures.is_empty(), works, "{checked:?}");
        assert_eq!(bench.fence("fence_ipmilan:a").await.is_ok(), works);
    }
}

#[tokio::test]
async fn all_power_supplies_are_off_at_once_and_on_again_afterwards() {
    let fence = async |fences| {
        let bench = Bench::new(&["a", "b"]);
        bench.cut_off();
        bench.fence(fences).await.unwrap();
        assert_eq!([bench.read("a"), bench.read("b")], ["off", "off"], "{fences}");
        bench.until_on().await;
    };
    let files = ["fence_apc:a fence_wti:b", "fence_apc:a fence_ilo4:other fence_new:b", "mine:a mine:b"];
    join_all(files.map(fence)).await;
}

#[tokio::test]
async fn one_outlet_of_two_is_no_fence_and_is_not_switched() {
    let bench = Bench::new(&["a", "b"]);
    assert_eq!(bench.check("fence_apc:a fence_apc:b").await.working, [false]);
    bench.write("b", "unreachable");
    assert!(bench.check("fence_apc:a fence_apc:b").await.working.is_empty());
    bench.cut_off();
    bench.fence("fence_apc:a fence_apc:b").await.unwrap_err();
    assert_eq!(bench.log(), [""; 0]);

    // The control: two ways to one machine are two fences.
    bench.fence("fence_pve:b fence_pve:a").await.unwrap();
}

#[tokio::test]
async fn outlets_that_can_only_reboot_are_no_fence() {
    let bench = Bench::new(&["a", "b"]);
    assert!(bench.check("simple:a simple:b").await.doubts[0].contains("counts as an outlet"));
    bench.cut_off();
    assert!(bench.fence("simple:a simple:b").await.unwrap_err().contains("has not switched"));
    bench.fence("simple:a").await.unwrap();
}

#[tokio::test]
async fn all_paths_to_the_storage_are_cut() {
    let bench = Bench::new(&[]);
    bench.fence("fence_brocade:a fence_brocade:b").await.unwrap();
    assert_eq!([bench.read("a"), bench.read("b")], ["off", "off"]);
}

#[test]
fn no_power_is_cycled_where_the_agent_would_not_wait_for_it_to_be_off() {
    for (file, method) in [
        ("agent=fence_ipmilan\nmethod=cycle", "onoff"),
        ("agent=fence_new\nplug=1,2\nmethod=cycle", "onoff"),
        ("agent=fence_sbd\nplug=files1\nmethod=cycle", "cycle"),
    ] {
        let input = Fences::parse(file.as_bytes()).unwrap().agents[0].input("reboot");
        assert!(input.ends_with(&format!("method={method}\naction=reboot\n")), "{input}");
    }
}

#[tokio::test]
async fn an_agent_whose_off_is_no_power_cut_reboots() {
    let bench = Bench::new(&["a"]);
    bench.cut_off();
    bench.fence("fence_gce:a").await.unwrap();
    assert_eq!(bench.log(), ["off on", "on on"]);
}

#[test]
fn a_machine_that_the_agent_cannot_find_never_counts_as_off() {
    let agents = Fences::parse(b"agent=fence_virsh\nplug=a\nMissing-As-Off=0").unwrap().agents;
    assert_eq!(agents[0].input("off"), "plug=a\naction=off\n");
}

/// The devices are mocks that speak each protocol on loopback.
#[tokio::test]
#[ignore = "needs the package fence-agents"]
async fn the_real_agents_switch_off_before_they_return_and_declare_their_time() {
    use tokio::io::{AsyncBufReadExt, BufReader};

    for (agent, options, patience_s) in [
        ("redfish", "ssl_insecure=1\nsystems_uri=/system", 20),
        ("pve", "ssl_insecure=1\nplug=100\npve_node=n\npower_timeout=50", 50),
        ("vmware_rest", "ssl_insecure=1\nplug=v", 21),
    ] {
        let bench = Bench::new(&["a"]);
        let mut mock = tokio::process::Command::new("python3");
        mock.arg("src/agent/host/mock_devices.py").arg(bench.dir.path()).kill_on_drop(true);
        let mut mock = mock.stdout(std::process::Stdio::piped()).spawn().unwrap();
        let port = BufReader::new(mock.stdout.take().unwrap()).lines().next_line().await.unwrap().unwrap();
        let file =
            format!("agent=fence_{agent}\nip=127.0.0.1\nipport={port}\nusername=u\npassword=p\n{options}");
        let agents = Fences::parse(file.as_bytes()).unwrap().agents;
        let checked = bench.host(&agents).check(&[]).await;
        assert!(checked.working.len() == 1 && checked.doubts.is_empty(), "{agent}: {checked:?}");
        assert_eq!(agents[0].patience().as_secs(), patience_s, "{agent}");

        bench.host(&agents).fence().await.unwrap();
        assert_eq!(bench.log(), ["off on"], "{agent}");
        bench.until_on().await;
    }
}

#[tokio::test]
async fn a_machine_is_switched_on_although_its_fence_is_cancelled() {
    // Its heartbeats go on, so the fence waits after `off`.
    let bench = Bench::new(&["b"]);
    let is_off = async {
        while bench.log().is_empty() {
            sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! {
        result = bench.fence("fence_ipmilan:a") => assert!(result.is_err()),
        () = is_off => {}
    }
    bench.until_on().await;
}
