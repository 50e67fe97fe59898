//! Tests a real fence agent that uses a file as its power switch. The storage is local.

use harness::machines::Machine;
use proto::pb::events::v1::CloseReason;
use proto::pb::ops::v1::FailoversRequest;
use tempfile::TempDir;

use super::*;
use crate::command_line::Page;
use crate::production::browser::Browser;

struct Switches {
    dir: TempDir,
    machines: Vec<Arc<Machine>>,
}

impl Switches {
    async fn with_cluster(fence_timeout_ms: u64) -> (Self, Logged) {
        let machines: Vec<_> = (0..3).map(|_| Arc::new(Machine::separate())).collect();
        let switches = Self { dir: tempfile::tempdir().unwrap(), machines };
        // Make the agent declare that it needs unfencing, as `fence_scsi` does. Holdfast then switches the
        // node off instead of rebooting it, which the test can see in the agent's status file.
        let agent = switches.dir.path().join("agent");
        write_program(&agent, "echo 'automatic=\"1\"'; exec fence_dummy");
        for node in 0..3 {
            fs::write(switches.file(node), "on").unwrap();
            switches.set_agent(node, agent.to_str().unwrap());
        }
        let dir = switches.dir.path();
        let storage =
            format!("kind = 'fence-agent'\nagents_dir = {dir:?}\nfence_timeout_ms = {fence_timeout_ms}");
        let options = ClusterOptions { storage: Some(storage), ..separate().on(&switches.machines) };
        let mut cluster = Logged(Cluster::start(options).await.unwrap());
        until_green(&mut cluster.0).await;
        (switches, cluster)
    }

    fn file(&self, node: usize) -> PathBuf {
        self.dir.path().join(format!("switch{node}"))
    }

    fn set_agent(&self, node: usize, agent: &str) {
        let file = self.dir.path().join(self.machines[node].sh("hostname"));
        fs::write(&file, format!("agent={agent}\nstatus_file={}\n", self.file(node).display())).unwrap();
        set_mode(&file, 0o600);
    }

    fn positions(&self) -> [String; 3] {
        [0, 1, 2].map(|node| fs::read_to_string(self.file(node)).unwrap())
    }
}

#[test(Samba, Packages(&["fence-agents"]), Networks, Manual)]
fn only_the_majority_fences_and_the_node_lifts_its_fence_when_it_is_back() {
    in_network(async {
        let (switches, Logged(cluster)) = &mut Switches::with_cluster(120_000).await;
        cluster.lead(0).await.unwrap();
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
        switches.machines[0].drop_packets(true);
        fail_over(cluster, &mut files, 1, Step::StorageFenced).await;
        assert_eq!(switches.positions(), ["off", "on", "on"]);
        switches.machines[0].drop_packets(false);
        until_green(cluster).await;
        assert_eq!(switches.positions(), ["on", "on", "on"]);
    });
}

#[test(Samba, Packages(&["fence-agents"]), Networks, Manual)]
fn each_node_tries_a_fence_that_fails_and_no_handle_expires_until_it_is_confirmed() {
    in_network(async {
        let (switches, Logged(cluster)) = &mut Switches::with_cluster(120_000).await;
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
        let timeout = Duration::from_secs(10);
        let short = CreateRequest::durable_v2_with_lease("short").durable_v2_for(timeout);
        let short = files.share().create(short).await.unwrap();
        switches.set_agent(0, "false");
        cluster.kill(0).unwrap();
        for node in [1, 2] {
            cluster.wait_for_log(node, "an attempt at the storage fence has failed").await.unwrap();
        }
        until_warned(cluster, &["holdfast nodes confirm-fence 1"]).await;
        runner::wait::let_pass("the timeout of a handle", timeout).await;
        assert!(cluster.holdfast(1, &["nodes", "confirm-fence", "1"]).status().unwrap().success());
        fail_over(cluster, &mut files, 1, Step::StorageFenced).await;
        reclaim(files.share(), &short).await.unwrap();
    });
}

#[test(Samba, Packages(&["fence-agents", "chromium", "fonts-liberation"]), Networks, Manual)]
fn the_page_says_who_waits_for_a_fence() {
    in_network(async {
        let mut browser = Browser::start().await;
        let (switches, Logged(cluster)) = &mut Switches::with_cluster(120_000).await;
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
        let page = Page::open(cluster, 2);
        browser.open(&page.url()).await;
        browser.shows("#verdict", &["Protected: 10 of 10 open files"]).await;
        browser.shows("#obligations", &["fence", "proved"]).await;

        switches.set_agent(0, "false");
        cluster.kill(0).unwrap();
        browser.shows("#verdict", &["FAILING OVER: the clients of node 1", "for its storage fence"]).await;
        browser.shows("#shares", &["failing-over"]).await;
        browser.shows("#failovers", &["10 handles: 10 held for the storage fence", "Outage: "]).await;

        cluster.run(1, &["nodes", "confirm-fence", "1"]).await.unwrap();
        fail_over(cluster, &mut files, 1, Step::StorageFenced).await;
        browser.shows("#verdict", &["without a spare"]).await;
        browser.shows("#failovers", &["10 reclaimed"]).await;
    });
}

#[test(Samba, Packages(&["fence-agents"]), Networks, Manual)]
fn a_fence_that_hangs_costs_the_handles_and_not_the_service() {
    in_network(async {
        let (switches, Logged(cluster)) = &mut Switches::with_cluster(3000).await;
        let mut files = TenFiles::open(cluster, 0, "file").await.unwrap();
        write_program(&switches.dir.path().join("agent"), "sleep 500");
        cluster.kill(0).unwrap();
        assert_eq!(files.move_to(cluster, 1).await.unwrap().0, 0);
        let id = Some(cluster.wait_for_failover(1, |failover| failover.refused == 10).await.unwrap().id);
        let shown = cluster.operator(1).await.unwrap().failovers(FailoversRequest { id }).await.unwrap();
        assert_eq!(shown.into_inner().failovers[0].opens[0].reason(), CloseReason::FenceFailed);
        until_warned(cluster, &["the storage fence of node 1 has failed"]).await;
        assert!((cluster.sidecar_log(1) + &cluster.sidecar_log(2)).contains("no result within"));
    });
}
