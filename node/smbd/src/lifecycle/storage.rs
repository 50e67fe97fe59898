//! Runs the hooks that release the storage of this node when the `smbd` that used it has ended.
//!
//! The machine may keep running while another node takes over the shares and the public addresses. That node
//! cannot use the storage until this node releases it. If the next `smbd` here gets the shares, hooks take
//! the storage over again.

use std::sync::Arc;

use statedb::State;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::registrar::Registrar;
use crate::setup::hooks::HOOK_RETRY_INTERVAL;

/// Releases the storage after the end of each `smbd`, until `stop` is cancelled.
pub(crate) async fn run(registrar: Arc<Registrar>, stop: CancellationToken) {
    let hooks = &registrar.context.hooks;
    let user_has_ended = async || {
        let Some(user) = hooks.storage_user().await else { return std::future::pending().await };
        registrar.until_ended(user).await;
        user
    };
    loop {
        let ended = tokio::select! {
            ended = user_has_ended() => ended,
            () = hooks.storage_taken_over() => continue,
            () = stop.cancelled() => return,
        };
        // The switch to observing ends an incarnation, but not its smbd, which still uses the storage.
        let replica = &registrar.context.replica;
        if !replica.read(State::protects) {
            if stop.run_until_cancelled(replica.until(State::protects)).await.is_none() {
                return;
            }
            if let Some(running) = registrar.running() {
                hooks.pass_storage(ended, running.owner().incarnation).await;
            }
        }
        if !hooks.release_after(ended).await {
            stop.run_until_cancelled(sleep(HOOK_RETRY_INTERVAL)).await;
        }
    }
}
