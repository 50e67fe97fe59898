//! A client that measures how long a node keeps serving after it has been cut off. It does so by writing
//! continuously to a file on that node.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use tokio::{
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

use harness::smb_client::{Client, CreateRequest, Credentials, Opened, SmbError};

/// Pause between two requests.
const PAUSE: Duration = Duration::from_millis(10);

/// How long the writer waits for a response before it reconnects. An isolated node may never respond.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The file that the client writes to. No `smbtorture` test uses this name.
const FILE: &str = "witness";

/// A client that writes continuously until it is dropped.
pub(super) struct ContinuousWriter {
    /// The time at which the client sent its last successful request.
    newest: watch::Receiver<Instant>,
    _task: JoinSet<()>,
}

impl ContinuousWriter {
    /// Opens a file on `server`, and then starts a background task that keeps writing to it.
    pub(super) async fn start(
        credentials: Credentials,
        server: SocketAddr,
        share: String,
    ) -> Result<Self, SmbError> {
        let client = Client::new(credentials);
        let (served, newest) = watch::channel(Instant::now());
        let mut opened = open(&client, server, &share).await?;
        let mut task = JoinSet::new();
        task.spawn(async move {
            loop {
                let asked = Instant::now();
                if timeout(ANSWER_TIMEOUT, opened.write(0, b"served"))
                    .await
                    .is_ok_and(|written| written.is_ok())
                {
                    served.send_replace(asked);
                } else if let Ok(Ok(again)) = timeout(ANSWER_TIMEOUT, open(&client, server, &share)).await {
                    // The write failed, but the node let us reconnect and open the file again, so it still
                    // counts as serving.
                    opened = again;
                    served.send_replace(asked);
                }
                sleep(PAUSE).await;
            }
        });
        Ok(Self { newest, _task: task })
    }

    /// Returns the time at which the client sent its last successful request.
    pub(super) fn newest_served(&self) -> Instant {
        *self.newest.borrow()
    }
}

async fn open(client: &Client, server: SocketAddr, share: &str) -> Result<Opened, SmbError> {
    let session = client.connect(server).await?;
    session.tree_connect(share).await?.create(CreateRequest::new(FILE)).await
}
