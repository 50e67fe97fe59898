//! Measures the time from the death of a node until its client has reclaimed all its handles.

use std::{
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use ::samba::ctdb::Connection;
use anyhow::{Result, bail};
use clap::ValueEnum;
use cluster::config::Profile;
use tokio::{task, time};

use super::Comparison;
use harness::{
    cluster::{Cluster, ClusterOptions},
    ctdb::Ctdbd,
    samba::SambaTools,
    smb_client::{Client, Opened, Session, SmbError},
};

/// Number of files that the client has open.
const FILES: usize = 10;

/// Time limit for one session setup. CTDB keeps clients waiting while it recovers, so with a shorter limit
/// the client could give up just before the recovery ends. Real clients also wait a long time.
const LOG_IN_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a client tries to reclaim its handles before they count as lost.
const GIVE_UP_AFTER: Duration = Duration::from_secs(90);

/// The pause before the client retries a failed reconnect or reclaim.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// Time limit for `ctdbd` to report its recovery state.
const CTDB_TIMEOUT: Duration = Duration::from_secs(1);

/// How often CTDB's recovery is polled.
const WATCH_INTERVAL: Duration = Duration::from_millis(10);

/// The fault that is injected into the node that serves the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, derive_more::Display)]
pub enum Fault {
    /// SIGKILL of a node that does not lead.
    #[display("SIGKILL of a node")]
    Node,
    /// SIGKILL of the leader. This means CTDB's leader if CTDB runs, and Holdfast's leader otherwise.
    #[display("SIGKILL of the leader")]
    Leader,
    /// SIGSTOP of a node that does not lead.
    #[display("SIGSTOP of a node")]
    Hang,
}

/// The result of one failover. Times are measured from the moment when the node was killed or stopped.
#[derive(Clone, Debug)]
pub struct TrialResult {
    /// The time until the client had reclaimed all its handles, or `None` if it lost any.
    pub reclaimed: Option<Duration>,
    /// The number of handles that the client did not get back.
    pub lost: usize,
    /// How many reclaims were refused and had to be retried. A real client gives up after the first refusal.
    pub refusals: usize,
    /// The time until a surviving node's `ctdbd` had finished its recovery and was serving records again.
    pub ctdb_recovered: Option<Duration>,
}

/// The cluster under test, and a client.
#[derive(Debug)]
pub struct FailoverBenchmark {
    /// Whether a failover waits for a storage fence.
    pub has_fence: bool,
    comparison: Comparison,
    cluster: Cluster,
    client: Client,
    files_used: usize,
}

impl FailoverBenchmark {
    /// Starts the cluster. As root, a reference site has a fence.
    pub async fn start(
        comparison: Comparison,
        program: PathBuf,
        given: &SambaTools,
        profile: Profile,
    ) -> Result<Self> {
        let mut options = comparison.cluster(program, comparison.tools(given)?);
        options.fence_agent = options.clusterd && harness::machines::has_entered_network();
        Self::with(comparison, options.with_profile(profile)).await
    }

    /// Starts what a user would pick instead: Samba with CTDB and persistent handles, without a fence.
    pub async fn start_rival(program: PathBuf, given: &SambaTools) -> Result<Self> {
        let comparison = Comparison::Persistent;
        Self::with(comparison, comparison.cluster(program, comparison.tools(given)?).unprotected()).await
    }

    async fn with(comparison: Comparison, options: ClusterOptions) -> Result<Self> {
        let has_fence = options.fence_agent;
        let cluster = Cluster::start(options).await?;
        let client = Client::new(cluster.credentials());
        Ok(Self { has_fence, comparison, cluster, client, files_used: 0 })
    }

    /// Opens the client's files on the victim, injects the fault, and reclaims the files at the other nodes.
    pub async fn trial(&mut self, fault: Fault) -> Result<TrialResult> {
        let victim = self.victim(fault).await?;
        let (session, files) = self.open_files(victim).await?;
        for file in &files {
            let response = file.response();
            let persistent = response.durable_v2.is_some_and(|durable| durable.persistent);
            if !file.is_durable() || persistent == self.comparison.is_holdfast() {
                bail!("the server granted {response:?}: there is nothing to compare");
            }
        }

        let survivors: Vec<usize> = self.cluster.file_servers().filter(|&node| node != victim).collect();
        let ctdbd = self.cluster.ctdbd(survivors[0]).map(Ctdbd::socket);
        let recovery_before = ctdbd.and_then(|socket| newest_recovery(&socket));
        let failed_at = Instant::now();
        match fault {
            Fault::Node | Fault::Leader => self.cluster.kill(victim)?,
            Fault::Hang => self.cluster.pause(victim),
        }
        let (reclaimed, ctdb_recovered) = tokio::join!(
            self.reclaim(&survivors, &session, &files, failed_at),
            self.ctdb_recovery(survivors[0], recovery_before, failed_at)
        );
        // A stopped node is killed rather than resumed. Other tests cover what a node does when it resumes.
        self.cluster.kill(victim)?;
        self.cluster.start_all().await?;
        Ok(TrialResult { ctdb_recovered, ..reclaimed })
    }

    /// Chooses the node that `fault` hits: the leader for `Fault::Leader`, and otherwise a node that does not
    /// lead.
    async fn victim(&mut self, fault: Fault) -> Result<usize> {
        let mut leaders = Vec::new();
        if let Some(ctdbd) = self.cluster.ctdbd(0) {
            let status = ctdbd.status().await;
            leaders.extend(status.and_then(|status| status.leader));
        }
        if self.cluster.has_holdfast() {
            leaders.push(self.cluster.leading_file_server().await?);
        }
        Ok(match fault {
            Fault::Leader => leaders.first().copied().unwrap_or_default(),
            Fault::Node | Fault::Hang => {
                self.cluster.file_servers().find(|node| !leaders.contains(node)).unwrap_or_default()
            }
        })
    }

    async fn open_files(&mut self, node: usize) -> Result<(Session, Vec<Opened>), SmbError> {
        let (session, share) = self.cluster.connect(&self.client, node).await?;
        let mut files = Vec::new();
        for _ in 0..FILES {
            self.files_used += 1;
            let path = format!("file-{}", self.files_used);
            let open = share.create(self.comparison.request(&path)).await?;
            open.write(0, path.as_bytes()).await?;
            files.push(open);
        }
        Ok((session, files))
    }

    /// Tries the surviving nodes in turn until the client has reclaimed all its handles, or its time is up.
    async fn reclaim(
        &self,
        survivors: &[usize],
        session: &Session,
        files: &[Opened],
        failed_at: Instant,
    ) -> TrialResult {
        let mut missing: Vec<&Opened> = files.iter().collect();
        let mut refusals = 0;
        for &node in survivors.iter().cycle() {
            if failed_at.elapsed() >= GIVE_UP_AFTER {
                break;
            }
            let address = self.cluster.smb_address(node);
            let reconnect = self.client.reconnect(address, session.id());
            let Ok(Ok(back)) = time::timeout(LOG_IN_TIMEOUT, reconnect).await else {
                time::sleep(RETRY_INTERVAL).await;
                continue;
            };
            let Ok(share) = back.tree_connect(&self.cluster.share(node)).await else { continue };
            while let Some(file) = missing.last() {
                match share.create(file.reconnect_request()).await {
                    Ok(open) if open.file_id().persistent == file.file_id().persistent => {
                        missing.pop();
                    }
                    Err(err) if err.status().is_none() => break,
                    Ok(_) | Err(_) => {
                        refusals += 1;
                        if failed_at.elapsed() >= GIVE_UP_AFTER {
                            break;
                        }
                        time::sleep(RETRY_INTERVAL).await;
                    }
                }
            }
            if missing.is_empty() {
                let reclaimed = Some(failed_at.elapsed());
                return TrialResult { reclaimed, lost: 0, refusals, ctdb_recovered: None };
            }
        }
        TrialResult { reclaimed: None, lost: missing.len(), refusals, ctdb_recovered: None }
    }

    /// Waits until the `ctdbd` on node `survivor` has completed a newer recovery than `before`. Returns the
    /// time from the fault until then.
    async fn ctdb_recovery(
        &self,
        survivor: usize,
        before: Option<CtdbRecovery>,
        failed_at: Instant,
    ) -> Option<Duration> {
        let socket = self.cluster.ctdbd(survivor)?.socket();
        let watch = move || {
            while failed_at.elapsed() < GIVE_UP_AFTER {
                if newest_recovery(&socket).is_some_and(|newest| Some(newest) != before) {
                    return Some(failed_at.elapsed());
                }
                thread::sleep(WATCH_INTERVAL);
            }
            None
        };
        task::spawn_blocking(watch).await.expect("nothing in it panics")
    }
}

/// The generation number that identifies a completed CTDB recovery.
type CtdbRecovery = u32;

/// Returns the number of the latest recovery of the `ctdbd` at `socket`, or `None` while a recovery is in
/// progress. We query the socket directly instead of running `ctdb status`, which looks for the leader first
/// and can take a second longer.
fn newest_recovery(socket: &Path) -> Option<CtdbRecovery> {
    let mut ctdbd = Connection::open(socket, CTDB_TIMEOUT).ok()?;
    let own = ctdbd.pnn();
    let newest = ctdbd.generation(own).ok()?;
    newest.filter(|_| ctdbd.is_recovering().is_ok_and(|is_recovering| !is_recovering))
}
