//! A client that saves files as a browser saves a download: the file is marked for deletion until it is
//! complete. If the cluster forgot the end of such a mark, it would delete a saved file.

use std::{sync::Arc, time::Duration};

use tokio::time;

use super::{
    files::{KnownFile, Presence},
    oracle::ViolationKind,
    shared_state::{Connected, Interrupted, Known, Phase, ReconnectingClient, SharedState, answer},
};
use harness::smb_client::CreateRequest;

/// The timeout of the handles. It is short, so that a wrong deletion happens while the run lasts.
const HANDLE_TIMEOUT: Duration = Duration::from_secs(1);

const PAUSE: Duration = Duration::from_millis(10);

/// A client that saves one new file after the other. It reclaims nothing.
#[derive(Debug)]
pub(super) struct Saver {
    machine: ReconnectingClient,
    files: Vec<KnownFile>,
}

impl Saver {
    pub(super) fn new(machine: ReconnectingClient) -> Self {
        Self { machine, files: Vec::new() }
    }

    /// Saves files until the end of the test.
    pub(super) async fn run(mut self, shared: Arc<SharedState>) {
        while let Some(connected) = self.machine.connect(&shared).await {
            if shared.stay(self.machine.number, &connected, self.work(&shared, &connected)).await {
                return;
            }
        }
    }

    async fn work(&mut self, shared: &SharedState, connected: &Connected) -> Result<(), Interrupted> {
        shared.client_state(self.machine.number, |state| state.settled = true);
        loop {
            let known = || Known { files: self.files.clone(), held: Vec::new() };
            match shared.phase() {
                Phase::End => return Ok(()),
                Phase::Still => shared.report_stopped(self.machine.number, known),
                Phase::Gather => {}
                Phase::Work => self.save(shared, connected).await?,
            }
            time::sleep(PAUSE).await;
            connected.echo().await?;
        }
    }

    async fn save(&mut self, shared: &SharedState, connected: &Connected) -> Result<(), Interrupted> {
        let path = format!("{}-saved-{}", connected.share, self.files.len());
        let file =
            self.files.push_mut(KnownFile::new(path.clone(), Presence::May, shared.oracle.register().1));
        let saved = async {
            let request = CreateRequest::durable_v2_with_lease(&path).durable_v2_for(HANDLE_TIMEOUT);
            let open = connected.tree.create(request).await?;
            open.set_delete_pending(true).await?;
            open.write(0, path.as_bytes()).await?;
            open.flush().await?;
            open.set_delete_pending(false).await?;
            open.close().await
        };
        match answer(saved.await)? {
            Ok(()) => {
                file.history.note(format!("saved at node {}", connected.node));
                (file.presence, file.contents) = (Presence::Must, vec![path.into()]);
                shared.oracle.count(|account| account.saved_files += 1);
            }
            Err(error) => {
                shared.oracle.violation(ViolationKind::Unavailable, format!("{path}: {error}"), None)
            }
        }
        Ok(())
    }
}
