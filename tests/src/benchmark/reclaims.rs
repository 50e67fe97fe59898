//! One client reclaims many handles, one after the other.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::workload::open_many;
use super::{Pair, Server};
use crate::{samba::SHARE, workload::reclaim};

impl Pair {
    /// Measures how long one client takes to reclaim `handles` handles. The first result is for plain `smbd`
    /// after a lost connection, and the second is for Holdfast after the death of the node.
    ///
    /// # Errors
    /// If a handle does not come back.
    pub async fn reclaims(&mut self, handles: u32) -> Result<[Duration; 2]> {
        let [without, with] = &mut self.servers;
        with.settle().await?;
        Ok([without.reclaims(handles).await?, with.reclaims(handles).await?])
    }
}

impl Server {
    async fn reclaims(&mut self, handles: u32) -> Result<Duration> {
        let client = self.client();
        let (session, share) = self.cluster.connect(&client, self.node).await?;
        let opens = open_many(&share, &self.dir_of(SHARE), "many", handles).await?;
        if self.cluster.has_holdfast() {
            self.cluster.kill(self.node)?;
            self.node = self.cluster.next_file_server(self.node);
        } else {
            self.cluster.smbd(self.node).lose_client(&session).await?;
        }
        let (_, share) = wait::try_until!(self.cluster.connect(&client, self.node).await, "a tree connect")?;
        let began_at = Instant::now();
        for open in &opens {
            reclaim(&share, open).await?;
        }
        Ok(began_at.elapsed())
    }
}
