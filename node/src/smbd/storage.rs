//! Has hooks take the storage away from this node when the `smbd` that has used it has ended.
//!
//! The machine may live on, and another node has the shares and the public addresses now. It cannot use the
//! storage as long as this one has it. If the next `smbd` here gets the shares, hooks bring the storage back.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::service::SmbService;
use crate::smbd::hooks::Hooks;

/// How often this node looks whether its `smbd` has ended. Clients wait for the storage at another node.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The pause after a hook has failed. Each attempt is an event of the cluster.
const AGAIN_AFTER: Duration = Duration::from_secs(10);

/// Releases the storage after the end of each `smbd`, until `stop` is cancelled.
pub(super) async fn run(service: Arc<SmbService>, hooks: Arc<Hooks>, stop: CancellationToken) {
    let mut pause = POLL_INTERVAL;
    while stop.run_until_cancelled(sleep(pause)).await.is_some() {
        let ended = hooks.storage_is_for().filter(|incarnation| service.has_ended(*incarnation));
        let has_failed = match ended {
            Some(incarnation) => !hooks.release_after(incarnation).await,
            None => false,
        };
        pause = if has_failed { AGAIN_AFTER } else { POLL_INTERVAL };
    }
}
