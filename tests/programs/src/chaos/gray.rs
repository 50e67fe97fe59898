//! Injects *gray faults*, which do not show up in heartbeats, and checks for *false greens*: status reports
//! that promise a failover that would not work.
//!
//! The test injects a gray fault into one node, and waits up to [`NOTICED_WITHIN`]. If any node then still
//! reports that the cluster can survive a node failure, the test kills a second node while the gray fault
//! lasts. The failover must succeed without losing a handle.

use std::time::{Duration, Instant};

use anyhow::Result;
use proto::pb::ops::v1::StatusRequest;
use tokio::time;

use super::{
    Chaos, Fault, LOOK_INTERVAL, Round, ViolationKind, excuse::InjectedFault, failed, has_come_back,
};
use harness::{cluster::Cluster, storage::Storage};

/// How long the cluster may take to notice a fault.
const NOTICED_WITHIN: Duration = Duration::from_secs(10);

/// How often the nodes' status is polled during a gray fault.
const ASK_INTERVAL: Duration = Duration::from_millis(250);

/// Time limit for a failover after `holdfast status` has reported that the cluster can survive one. The limit
/// is shorter than the handles' durable timeout.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(40);

/// The size of each run directory, in MiB.
const RUN_DIR_MIB: u32 = 16;

/// Restarts the nodes with their run directories on small file systems, so that a fault can fill them up.
pub(super) async fn mount_run_dirs(cluster: &mut Cluster) -> Result<Vec<Storage>> {
    cluster.kill_all()?;
    let mount = |node| {
        let run_dir = cluster.config_file(node).with_file_name("run");
        Storage::mount_small(&run_dir, RUN_DIR_MIB).map_err(failed(&run_dir))
    };
    let run_dirs = (0..cluster.len()).map(mount).collect::<Result<_, _>>()?;
    cluster.start_all().await?;
    Ok(run_dirs)
}

impl Chaos {
    /// Injects a gray fault (one that heartbeats do not reveal), and removes it at the end. If the status
    /// meanwhile still claims that the cluster can survive a node failure, kills another node to test that
    /// claim.
    pub(super) async fn gray_round(&mut self, number: usize, round: Round) -> Result<()> {
        let gray = round.aim % self.cluster.len();
        // The cluster may still be recovering from the previous round, so wait until it can tolerate a
        // failure.
        self.cluster.wait_until("a spare node", gray, |status| status.failure_tolerance > 0).await?;
        self.say(format!("round {number}: {} (node {gray})", round.fault));
        self.shared.oracle.injected(InjectedFault {
            fault: round.fault,
            at: Instant::now(),
            victims: vec![gray],
        });
        self.switch(round.fault, gray, true)?;
        match self.stays_green().await {
            Some(asked) => self.test_the_verdict(round, gray, asked).await?,
            None => {
                self.say("             all nodes say that no more node may fail");
                time::sleep(round.meanwhile).await;
            }
        }
        self.switch(round.fault, gray, false)?;
        self.all("all clients back", super::are_settled).await;
        Ok(())
    }

    fn switch(&self, fault: Fault, node: usize, is_on: bool) -> Result<()> {
        match fault {
            Fault::LargePackets => self.cluster.drop_large_packets(node, is_on),
            Fault::HungDisk => self.cluster.hang_syncs(node, is_on),
            Fault::BlockedLog => self.cluster.block_log(node, is_on),
            Fault::FullRun => {
                let run_dir = &self.run_dirs[node];
                let changed = if is_on { run_dir.fill() } else { run_dir.make_space() };
                changed.map_err(failed(self.cluster.config_file(node)))?;
            }
            other => unreachable!("{other} is no gray fault"),
        }
        Ok(())
    }

    /// Waits up to [`NOTICED_WITHIN`] for the nodes to notice the fault. Returns a node that still reports
    /// that the cluster can survive a node failure, if there is one.
    async fn stays_green(&mut self) -> Option<usize> {
        let deadline = Instant::now() + NOTICED_WITHIN;
        loop {
            self.cluster.restart_self_fenced().await;
            let mut green = None;
            for node in 0..self.cluster.len() {
                let Ok(mut operator) = self.cluster.operator(node).await else { continue };
                let status = operator.status(StatusRequest { with_reports: true }).await;
                green = green
                    .or(status.is_ok_and(|status| status.get_ref().failure_tolerance > 0).then_some(node));
            }
            if green.is_none() || Instant::now() >= deadline {
                return green;
            }
            time::sleep(ASK_INTERVAL).await;
        }
    }

    /// Kills a healthy node, preferably one with clients, so that the cluster has to rely on the node with
    /// the gray fault.
    async fn test_the_verdict(&mut self, round: Round, gray: usize, asked: usize) -> Result<()> {
        let serving = (0..self.shares.len()).map(|share| self.serving(round.aim + share));
        let victim = serving.chain(0..self.cluster.len()).find(|node| *node != gray).unwrap_or(gray);
        self.say(format!("             node {asked} says that one more node may fail: node {victim} does"));
        self.shared.oracle.count(|account| account.verdicts_tested += 1);
        let (at, displaced) = self.inject(Round { fault: Fault::Node, ..round }, &[victim]).await?;
        loop {
            let is_down = self.cluster.status(gray).await.is_ok_and(|status| !status.nodes[victim].up);
            if is_down && self.shared.client_states(|states| has_come_back(states, at, &displaced)) {
                self.say(format!("             all are back after {:.3} s", at.elapsed().as_secs_f64()));
                return Ok(());
            }
            if at.elapsed() >= FAILOVER_TIMEOUT {
                let what = format!(
                    "node {asked} said that one more node may fail in spite of the {} of node {gray}, but there was no failover from node {victim}",
                    round.fault
                );
                self.shared.oracle.violation(ViolationKind::FalseGreen, what, None);
                return Ok(());
            }
            self.cluster.restart_self_fenced().await;
            time::sleep(LOOK_INTERVAL * 10).await;
        }
    }
}
