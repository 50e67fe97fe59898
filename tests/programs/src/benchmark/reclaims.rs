//! Clients reclaim many handles. Each client reclaims its own one after the other.

use std::time::{Duration, Instant};

use anyhow::Result;
use futures::future::try_join_all;

use super::workload::open_many;
use super::{Pair, Server};
use harness::{samba::SHARE, workload::reclaim};

impl Pair {
    /// Measures how long `clients` clients take to reclaim `handles` handles in all. The first result is for
    /// plain `smbd` after a lost connection, and the second is for Holdfast after the death of the node.
    ///
    /// # Errors
    /// If a handle does not come back.
    pub async fn reclaims(&mut self, handles: u32, clients: u32) -> Result<[Duration; 2]> {
        let [without, with] = &mut self.servers;
        with.settle().await?;
        Ok([without.reclaims(handles, clients).await?, with.reclaims(handles, clients).await?])
    }
}

impl Server {
    async fn reclaims(&mut self, handles: u32, clients: u32) -> Result<Duration> {
        let directory = self.dir_of(SHARE);
        let open = async |number: u32| {
            let client = self.client();
            let (session, share) = self.cluster.connect(&client, self.node).await?;
            let opens = open_many(&share, &directory, &format!("many{number}"), handles / clients).await?;
            anyhow::Ok((client, session, opens))
        };
        let clients = try_join_all((0..clients).map(open)).await?;
        if self.cluster.has_holdfast() {
            self.cluster.wait_until_at_rest(self.node).await?;
            self.cluster.kill(self.node)?;
            self.node = self.cluster.next_file_server(self.node);
        } else {
            for (_, session, _) in &clients {
                self.cluster.smbd(self.node).lose_client(session).await?;
            }
        }
        let mut shares = Vec::new();
        for (client, ..) in &clients {
            shares.push(
                runner::wait::try_until!(self.cluster.connect(client, self.node).await, "a tree connect")?.1,
            );
        }
        let began_at = Instant::now();
        let reclaim_all = clients.iter().zip(&shares).map(async |((.., opens), share)| {
            for open in opens {
                reclaim(share, open).await?;
            }
            anyhow::Ok(())
        });
        try_join_all(reclaim_all).await?;
        Ok(began_at.elapsed())
    }
}
