//! One client of the benchmark for reconnecting clients.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use futures::FutureExt;
use tokio::time;

use super::Reconnect;
use harness::{
    smb_client::{Client, Session, SmbError, Tree},
    workload::{GrantedOpen, PlannedOpen},
};

/// A client stops trying to reconnect once this much time has passed since its node was killed.
const GIVE_UP_AFTER: Duration = Duration::from_secs(120);

/// Pause between two attempts to reconnect. Real clients wait longer.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How long to wait after a failed request to see whether the connection was lost.
const PROPAGATION_TIMEOUT: Duration = Duration::from_millis(100);

/// A client machine with one connection.
pub(super) struct Machine {
    client: Client,
    pub(super) session: Session,
    /// The UNC path of the share, in the form `\\ADDRESS\share`.
    share: String,
    opens: Vec<GrantedOpen>,
}

impl Machine {
    /// Connects a new client, and opens its files.
    pub(super) async fn arrive(
        client: Client,
        number: usize,
        opens_each: usize,
        server: SocketAddr,
        share: &str,
    ) -> Result<Self, SmbError> {
        let session = client.connect(server).await?;
        let tree = session.tree_connect(share).await?;
        // `PlannedOpen::numbered` chooses the kind of handle from the number that it is given. Use one
        // running number for the opens of all clients, so that the kinds vary even if each client has only
        // one file.
        let mut opens = Vec::new();
        for open in 0..opens_each {
            opens.push(PlannedOpen::numbered("file", number * opens_each + open).open(&tree).await?);
        }
        Ok(Self { client, session, share: share.to_owned(), opens })
    }

    /// Whether the server has ended the connection.
    pub(super) fn is_cut_off(&self) -> bool {
        self.session.ended().now_or_never().is_some()
    }

    /// Repeatedly connects to the share and disconnects again, until the time is up or the connection is
    /// lost.
    pub(super) async fn enter_until(self, until: Instant) -> Self {
        while Instant::now() < until && !self.is_cut_off() {
            // Ignore errors, because the next attempt may succeed.
            if let Ok(tree) = self.session.tree_connect(&self.share).await {
                let _ = tree.disconnect().await;
            }
        }
        self
    }

    /// Waits until the connection is lost, then reclaims all files at another server. Times are counted from
    /// `killed_at`.
    pub(super) async fn reconnect_and_reclaim(
        mut self,
        server: SocketAddr,
        share: String,
        killed_at: Instant,
    ) -> (Self, Reconnect) {
        self.session.ended().await;
        self.share = share;
        let mut reconnect = Reconnect { opens: self.opens.len(), ..Reconnect::default() };
        while killed_at.elapsed() < GIVE_UP_AFTER {
            match self.reclaim_all(server, killed_at, &mut reconnect).await {
                Ok(()) => {
                    reconnect.back = Some(killed_at.elapsed());
                    break;
                }
                Err(problem) => reconnect.last_problem = Some(problem),
            }
            time::sleep(RETRY_INTERVAL).await;
        }
        (self, reconnect)
    }

    /// Makes one attempt to set up a session, connect to the share and reclaim the client's opens. The caller
    /// may retry after an error.
    async fn reclaim_all(
        &mut self,
        server: SocketAddr,
        killed_at: Instant,
        reconnect: &mut Reconnect,
    ) -> Result<(), String> {
        let reason = |err: SmbError| daemon::telemetry::chain(&err).to_string();
        let session = self.client.reconnect(server, self.session.id()).await.map_err(reason)?;
        self.session = session;
        reconnect.logged_in.get_or_insert(killed_at.elapsed());
        let tree = self.session.tree_connect(&self.share).await;
        let tree = match tree {
            Ok(tree) => tree,
            Err(err) => {
                reconnect.cut_off += usize::from(self.was_cut_off().await);
                return Err(reason(err));
            }
        };
        reconnect.connected.get_or_insert(killed_at.elapsed());
        self.reclaim(&tree, reconnect).await
    }

    async fn reclaim(&mut self, tree: &Tree, reconnect: &mut Reconnect) -> Result<(), String> {
        let mut back = Vec::with_capacity(self.opens.len());
        while let Some(open) = self.opens.pop() {
            match open.reclaim_and_lock(tree).await {
                Ok(open) => back.push(open),
                // The connection was lost before the response arrived, so keep the open for the next attempt.
                Err(broken) if self.was_cut_off().await => {
                    reconnect.cut_off += 1;
                    self.opens.push(open);
                    self.opens.append(&mut back);
                    return Err(broken.what);
                }
                Err(broken) => reconnect.lost.push(broken),
            }
        }
        self.opens = back;
        Ok(())
    }

    /// Whether the last request failed because the connection was lost.
    async fn was_cut_off(&self) -> bool {
        time::timeout(PROPAGATION_TIMEOUT, self.session.ended()).await.is_ok()
    }
}
