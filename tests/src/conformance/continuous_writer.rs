//! A client of the node that will be cut off. It writes continuously, and so measures how long the node
//! serves.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use tokio::{task::JoinSet, time};

use crate::smb_client::{Client, CreateRequest, Credentials, Opened, SmbError};

/// Pause between two requests.
const PAUSE: Duration = Duration::from_millis(10);

/// Time limit for an answer before the witness reconnects: a node that is cut off may not answer at all.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The file that it writes to. No `smbtorture` test uses this name.
const FILE: &str = "witness";

/// A running witness. Dropping it ends it.
pub(super) struct ContinuousWriter {
    /// When the last request was sent that the node served.
    newest: Arc<Mutex<Instant>>,
    _task: JoinSet<()>,
}

impl ContinuousWriter {
    /// Starts the witness. Returns after its first request was served.
    pub(super) async fn start(
        credentials: Credentials,
        server: SocketAddr,
        share: String,
    ) -> Result<Self, SmbError> {
        let client = Client::new(credentials);
        let asked = Instant::now();
        let open = open(&client, server, &share).await?;
        let newest = Arc::new(Mutex::new(asked));
        let mut task = JoinSet::new();
        task.spawn(observe(client, server, share, open, Arc::clone(&newest)));
        Ok(Self { newest, _task: task })
    }

    /// When the last request was sent that the node served.
    pub(super) fn newest_served(&self) -> Instant {
        *self.newest.lock().expect("no thread panics while holding it")
    }
}

async fn observe(
    client: Client,
    server: SocketAddr,
    share: String,
    mut opened: Opened,
    newest: Arc<Mutex<Instant>>,
) {
    loop {
        let asked = Instant::now();
        let served = match time::timeout(ANSWER_TIMEOUT, opened.write(0, b"served")).await {
            Ok(Ok(_)) => true,
            // The connection or the open is gone, but the node may still serve a new connection.
            Ok(Err(_)) | Err(_) => match time::timeout(ANSWER_TIMEOUT, open(&client, server, &share)).await {
                Ok(Ok(again)) => {
                    opened = again;
                    true
                }
                Ok(Err(_)) | Err(_) => false,
            },
        };
        if served {
            *newest.lock().expect("no thread panics while holding it") = asked;
        }
        time::sleep(PAUSE).await;
    }
}

async fn open(client: &Client, server: SocketAddr, share: &str) -> Result<Opened, SmbError> {
    let session = client.connect(server).await?;
    session.tree_connect(share).await?.create(CreateRequest::new(FILE)).await
}
