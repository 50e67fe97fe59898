//! Measures how long a drain keeps a client from its locked handles.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::Server;
use harness::{
    cluster::ClusterOptions,
    smb_client::{CreateRequest, LockElement},
    workload::reclaim,
};

/// The pause before the client tries again to connect.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// The longest leader lease of any profile.
const LEASE_MAX: Duration = Duration::from_secs(1);

/// How long a client may be without its handles before the benchmark fails.
const GIVE_UP_AFTER: Duration = Duration::from_secs(60);

/// A cluster and its baseline. Dropping this value stops them.
#[derive(Debug)]
pub struct Drains {
    without: Server,
    with: Server,
}

impl Drains {
    /// Starts both.
    pub async fn start(options: ClusterOptions) -> Result<Self> {
        let plain = ClusterOptions { smbd: options.smbd.clone().without_posix_locking(), ..options.clone() };
        Ok(Self { without: Server::control(plain).await?, with: Server::start(options).await? })
    }

    /// Measures the time until a client has reclaimed `handles` locked handles. The results are for the
    /// baseline after a lost connection, for the drain of a follower, and for the drain of the leader.
    ///
    /// # Errors
    /// If a handle does not come back.
    pub async fn measure(&mut self, handles: u32) -> Result<[Duration; 3]> {
        let Self { without, with } = self;
        let lost_connection = without.interrupt(handles, false).await?;
        Ok([lost_connection, with.interrupt(handles, false).await?, with.interrupt(handles, true).await?])
    }
}

impl Server {
    /// Drains the client's node, or breaks the client's connection if there is no Holdfast.
    async fn interrupt(&mut self, handles: u32, leads: bool) -> Result<Duration> {
        let (client, first) = (self.client(), self.node);
        let (session, share) = self.cluster.connect(&client, first).await?;
        let mut opens = Vec::new();
        for number in 0..handles {
            let open = share.create(CreateRequest::durable_v2_with_lease(format!("file-{number}"))).await?;
            open.lock(&[LockElement::exclusive(0, 1)]).await?;
            opens.push(open);
        }
        let has_holdfast = self.cluster.has_holdfast();
        if has_holdfast {
            self.node = self.cluster.next_file_server(first);
            // The leadership follows the work, so it is placed only now.
            self.cluster.lead(if leads { first } else { self.node }).await?;
            runner::wait::let_pass("the former leader's lease, which delays a second hand-over", LEASE_MAX)
                .await;
            self.cluster.wait_until_at_rest(first).await?;
        }
        let began_at = Instant::now();
        let come_back = async {
            if has_holdfast {
                self.cluster.drain(first).await?;
                session.ended().await;
            } else {
                self.cluster.smbd(first).lose_client(&session).await?;
            }
            let share = loop {
                match self.cluster.connect(&client, self.node).await {
                    Ok((_, share)) => break share,
                    Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
                }
            };
            let mut reclaimed = Vec::new();
            for open in &opens {
                reclaimed.push(reclaim(&share, open).await?);
            }
            anyhow::Ok(reclaimed)
        };
        let reclaimed = tokio::time::timeout(GIVE_UP_AFTER, come_back).await.context("no handles")??;
        let time = began_at.elapsed();
        // A successful unlock proves that the lock has come back too.
        for open in reclaimed {
            open.lock(&[LockElement::unlock(0, 1)]).await?;
            open.close().await?;
        }
        if has_holdfast {
            // A drain ends the node's Samba, and here no systemd starts it again.
            self.cluster.kill_smbd(first)?;
            self.cluster.kill_clusterd(first);
            self.cluster.undrain(first).await?;
            self.cluster.start_all().await?;
        }
        Ok(time)
    }
}
