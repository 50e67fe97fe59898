//! Publishes the properties of the storage to `smbd`, and runs the `released` hooks after `smbd` has ended.
//!
//! After `smbd` has ended, this machine may keep running while another node takes over the shares and the
//! public addresses. The other node cannot use the storage until this node releases it. If a later `smbd` on
//! this node gets the shares, the `takeover` hooks acquire the storage again.

use std::sync::Arc;

use shim_protocol::StorageTraits;
use statedb::State;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::registrar::Registrar;
use crate::hooks::HOOK_RETRY_INTERVAL;

/// Keeps the information about the storage in the shared page up to date. Never returns.
pub(crate) async fn show_in_page(registrar: Arc<Registrar>) {
    let context = &registrar.context;
    let read = |state: &State| {
        let traits = StorageTraits {
            is_fenced: context.fences_storage,
            has_sessions: context.orders_writes,
            has_late_writes: context.fences_storage && !context.orders_writes,
        };
        (traits, state.late_writers().next().is_some())
    };
    loop {
        let (traits, has_late_writers) = context.replica.read(read);
        registrar.key_filter.page().set_storage(traits);
        registrar.key_filter.page().set_ask_before_opens(has_late_writers);
        context.replica.changed(&(traits, has_late_writers), read).await;
    }
}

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
        if !hooks.release_after(ended).await {
            stop.run_until_cancelled(sleep(HOOK_RETRY_INTERVAL)).await;
        }
    }
}
