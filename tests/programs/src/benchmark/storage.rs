//! Measures how a client recovers from a node's death on a cluster file system, with or without Holdfast.

use std::{
    error::Error,
    time::{Duration, Instant},
};

use harness::{
    cluster::Cluster,
    smb_client::{Client, CreateRequest, Opened, Tree},
    workload::reclaim,
};
use runner::wait;

/// A client that has written to ten files through durable handles.
#[derive(Debug)]
pub struct TenFiles {
    client: Client,
    share: Tree,
    /// The opens. Each file's content is its own name.
    pub opens: Vec<Opened>,
}

impl TenFiles {
    /// Creates the files through a node. Their names begin with `prefix`.
    pub async fn open(cluster: &Cluster, node: usize, prefix: &str) -> Result<Self, Box<dyn Error>> {
        let client = Client { request_timeout: wait::LIMIT, ..Client::new(cluster.credentials()) };
        let (_, share) = cluster.connect(&client, node).await?;
        let mut opens = Vec::new();
        for name in (0..10).map(|number| format!("{prefix}{number}")) {
            let open = share.create(CreateRequest::durable_v2_with_lease(&name)).await?;
            open.write(0, name.as_bytes()).await?;
            opens.push(open);
        }
        Ok(Self { client, share, opens })
    }

    /// The client's current connection to the share.
    pub fn share(&self) -> &Tree {
        &self.share
    }

    /// Connects to `node`, retrying until the node admits the client. Then reclaims or reopens each file, and
    /// writes to it. Returns the number of reclaimed handles and the total time. Fails if a reclaimed file
    /// has lost its data.
    pub async fn move_to(
        &mut self,
        cluster: &Cluster,
        node: usize,
    ) -> Result<(usize, Duration), Box<dyn Error>> {
        let began = Instant::now();
        let mut reclaimed = 0;
        (_, self.share) = wait::try_until!(cluster.connect(&self.client, node).await, "a tree connect")?;
        for open in &mut self.opens {
            let name = open.path().to_owned();
            *open = match reclaim(&self.share, open).await {
                Ok(open) if open.read(0, name.len().try_into()?).await? == name.as_bytes() => {
                    reclaimed += 1;
                    open
                }
                Ok(_) => return Err(format!("{name} is back without its data").into()),
                Err(_) => wait::try_until!(self.share.create(CreateRequest::new(&name)).await, "a new open")?,
            };
            open.write(0, name.as_bytes()).await?;
        }
        Ok((reclaimed, began.elapsed()))
    }
}
