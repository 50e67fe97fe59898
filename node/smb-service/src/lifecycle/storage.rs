//! Publishes the properties of the storage to `smbd`, and runs the `released` hooks after `smbd` has ended.
//!
//! After `smbd` has ended, this machine may keep running while another node takes over the shares and the
//! public addresses. The other node cannot use the storage until this node releases it. If a later `smbd` on
//! this node gets the shares, the `takeover` hooks acquire the storage again.

use std::sync::Arc;
use std::time::Duration;

use shim_protocol::{StorageTraits, Waiting};
use statedb::{Arbiter, State};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::registrar::Registrar;
use crate::context::Context;
use crate::hooks::HOOK_RETRY_INTERVAL;

/// How long `smbd` waits for its lease if a takeover may depend on the `released` hooks.
const WAIT_BEFORE_RELEASE_MAX: Duration = Duration::from_secs(10);

/// Keeps the information about the storage and the timeouts in the shared page up to date. Never returns.
pub(crate) async fn show_in_page(registrar: Arc<Registrar>) {
    let context = &registrar.context;
    loop {
        let has_hooks = context.hooks.exist();
        let read = |state: &State| {
            let traits = StorageTraits {
                is_fenced: context.fences_storage,
                has_sessions: context.orders_writes,
                has_late_writes: context.fences_storage && !context.orders_writes,
            };
            (
                traits,
                state.late_writers(context.replica.id()).next().is_some(),
                waiting(&registrar, state, has_hooks),
            )
        };
        let known @ (traits, has_late_writers, waiting) = context.replica.read(read);
        registrar.key_filter.page().set_storage(traits);
        registrar.key_filter.page().set_ask_before_opens(has_late_writers);
        registrar.key_filter.page().set_waiting(waiting);
        _ = timeout(HOOK_RETRY_INTERVAL, context.replica.changed(&known, read)).await;
    }
}

fn waiting(registrar: &Registrar, state: &State, has_hooks: bool) -> Waiting {
    let Context { replica, clusterd, fences_storage, .. } = &registrar.context;
    // To ctdbd, a waiting process is alive, so its records would keep the other nodes from taking over.
    if registrar.smbd.topology.arbiter() == Arbiter::SmbCluster && clusterd.is_none() {
        return Waiting::default();
    }
    let ns = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    let timeouts = replica.timeouts().now();
    let terms = state.fence_terms(replica.id());
    // Hooks release a volume only after `smbd` has ended. Unless a fence can take the volume from this node,
    // the other nodes wait for that. So does a watchdog.
    let max = match has_hooks && (!fences_storage || terms.watchdog.0 > 0) {
        true => timeouts.lease_wait_max().min(WAIT_BEFORE_RELEASE_MAX),
        false => timeouts.lease_wait_max(),
    };
    Waiting {
        lease_ns: ns(timeouts.self_fence_after()),
        max_ns: ns(max),
        in_flight_max_ns: ns(max.min(Duration::from_millis(terms.in_flight_max.0))),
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
