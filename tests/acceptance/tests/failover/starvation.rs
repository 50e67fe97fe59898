//! Processes of `smbd` that do not get the processor while their node is healthy.

use futures::future::join_all;
use tempfile::TempDir;

use crate::prelude::*;

const KILLS: &str = "holdfast_smbd_timer_kills_total";

/// Drops CAP_SYS_NICE, as container engines do by default.
const WITHOUT_SYS_NICE: &str = "
    #include <linux/capability.h>
    #include <stdlib.h>
    #include <sys/resource.h>
    #include <sys/syscall.h>
    #include <unistd.h>
    __attribute__((constructor)) static void drop(void) {
        struct __user_cap_header_struct header = {_LINUX_CAPABILITY_VERSION_3, 0};
        struct __user_cap_data_struct sets[2];
        struct rlimit none = {0, 0};
        if (syscall(SYS_capget, &header, sets)) abort();
        sets[0].effective &= ~(1u << CAP_SYS_NICE);
        sets[0].permitted &= ~(1u << CAP_SYS_NICE);
        if (syscall(SYS_capset, &header, sets)) abort();
        if (setrlimit(RLIMIT_NICE, &none) || setrlimit(RLIMIT_RTPRIO, &none)) abort();
    }";

/// A Linux control group (cgroup v1 or v2). All its processes must exit before this value is dropped.
struct Cgroup(PathBuf);

impl Cgroup {
    fn new() -> Self {
        let made = TempDir::with_prefix_in("holdfast-", "/sys/fs/cgroup/cpu")
            .or_else(|_| TempDir::with_prefix_in("holdfast-", "/sys/fs/cgroup"));
        Self(made.unwrap().keep())
    }

    fn add(&self, pid: i32) {
        fs::write(self.0.join("cgroup.procs"), pid.to_string()).unwrap();
    }

    /// Sets how many milliseconds of CPU time the group gets in a second.
    fn limit(&self, ms: Option<u32>) {
        let quota = |unlimited: &str| ms.map_or(unlimited.to_owned(), |ms| (ms * 1000).to_string());
        if self.0.join("cpu.max").exists() {
            fs::write(self.0.join("cpu.max"), quota("max") + " 1000000").unwrap();
        } else {
            fs::write(self.0.join("cpu.cfs_period_us"), "1000000").unwrap();
            fs::write(self.0.join("cpu.cfs_quota_us"), quota("-1")).unwrap();
        }
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

/// Connects clients, and keeps them sending requests for three service lease periods. Meanwhile, the `smbd`
/// processes that serve these clients have the lowest possible CPU quota. The main `smbd` process is not
/// limited, so the node stays healthy.
async fn starve_clients(smbd: &Smbd, credentials: Credentials, group: &Cgroup) -> Vec<Session> {
    let mut sessions = Vec::new();
    for _ in 0..60 {
        let client = Client { request_timeout: wait::LIMIT, ..Client::new(credentials.clone()) };
        let (session, _) = smbd.connect(&client).await.unwrap();
        group.add(smbd.child_of(session.client_address()).unwrap());
        sessions.push(session);
    }
    let length = Duration::from_secs(8);
    let began = Instant::now();
    group.limit(Some(1));
    let work = async |session: &Session| while began.elapsed() < length && session.echo().await.is_ok() {};
    let release = async {
        wait::let_pass("three leases", length).await;
        group.limit(None);
    };
    tokio::join!(join_all(sessions.iter().map(work)), release);
    sessions
}

async fn lost(sessions: &[Session]) -> usize {
    join_all(sessions.iter().map(Session::echo)).await.iter().filter(|echo| echo.is_err()).count()
}

#[test(Samba, CpuLimits, Manual)]
async fn a_cpu_limit_is_a_warning_beforehand_and_each_client_that_it_costs_is_reported() {
    let of_listener = Cgroup::new();
    let of_clients = Cgroup::new();
    let unprivileged = Preload::compile(WITHOUT_SYS_NICE).unwrap();
    let options = SmbdOptions { env: vec![unprivileged.variable()], ..SmbdOptions::default() };
    let (site, plain) = single_smbd(samba(), options).await;
    let control = starve_clients(&plain, site.credentials(), &of_clients).await;
    assert_eq!(lost(&control).await, 0, "plain smbd keeps its clients");
    drop(plain);

    let mut cluster = Cluster::start(pair().with_preload(&unprivileged)).await.unwrap();
    cluster.wait_for_protection(0).await.unwrap();
    of_listener.add(cluster.smbd(0).pid().unwrap());
    of_listener.limit(Some(900));
    let status = cluster.wait_for_warning(1, "CPU limit of 0.90 cores and cannot raise").await.unwrap();
    let about_limits = status.findings.iter().filter(|found| found.id == "cpu-limit");
    assert_eq!(Vec::from_iter(about_limits.flat_map(|found| found.node_ids.clone())), [node_id(0)]);

    let sessions = starve_clients(cluster.smbd(0), cluster.credentials(), &of_clients).await;
    assert_ne!(lost(&sessions).await, 0, "no process was starved");
    wait::until!(cluster.metric(0, KILLS).await == lost(&sessions).await as f64, "a report of each kill");
    assert_eq!(cluster.metric(0, "holdfast_fenced_total").await, 0.0);

    of_listener.limit(None);
    cluster.wait_until("the end of the warning", 1, |status| !warns_of(status, "CPU limit")).await.unwrap();
}

#[test(EverySamba, Long)]
async fn a_kill_by_the_timer_is_reported_and_another_kill_is_not() {
    let mut cluster = start_cluster().await;
    let (_, killed, _) = new_client(&cluster, 0).await;
    cluster.smbd(0).kill_child(killed.client_address()).await.unwrap();
    let (_, stopped, _) = new_client(&cluster, 0).await;
    let process = cluster.smbd(0).child_of(stopped.client_address()).unwrap();

    kill(Pid::from_raw(process), Signal::SIGSTOP).unwrap();

    cluster.wait_for_warning(1, "timer has killed 1 of smbd's processes").await.unwrap();
    cluster.wait_for_log(0, &format!("or stopped pid={process}")).await.unwrap();
    assert_eq!(cluster.metric(0, KILLS).await, 1.0);
}
