//! Connects the `storage` crate to the `smb-service` crate, so that neither has to depend on the other.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use health::probe::{Demand, Probe};
use samba::config::ShareSection;
use smb_service::service::{self, SmbService};
use statedb::Owner;
use storage::config::RootsInUse;
use storage::context::{Context, SmbServer};

/// Builds the `Context` that the `storage` crate needs. The cell `service` is filled later, once Samba's
/// configuration has been read.
pub(crate) fn new(context: &service::Context, service: &Arc<OnceLock<Arc<SmbService>>>) -> Context {
    Context {
        replica: context.replica.clone(),
        lease: Arc::clone(&context.lease),
        observations: Arc::clone(&context.observations),
        storage_ids: context.storage_ids.clone(),
        has_volume: context.has_volume.clone().unwrap_or_default(),
        client_wait_max: smb_service::HELD_MAX,
        server: Box::new(LocalSamba { context: context.clone(), service: Arc::clone(service) }),
    }
}

#[derive(Debug)]
struct LocalSamba {
    context: service::Context,
    service: Arc<OnceLock<Arc<SmbService>>>,
}

impl SmbServer for LocalSamba {
    fn is_served(&self) -> bool {
        self.service.get().is_some()
    }

    fn protected_shares(&self) -> Vec<ShareSection> {
        self.service.get().map(|service| service.protected_shares()).unwrap_or_default()
    }

    fn roots_in_use(&self) -> RootsInUse {
        self.service.get().map(|service| service.roots_in_use()).unwrap_or_default()
    }

    fn has_completed_drain(&self, drained_at: u64) -> bool {
        self.service.get().is_some_and(|service| service.emptied_for() == drained_at)
    }

    fn is_ending(&self) -> bool {
        self.service.get().is_some_and(|service| service.is_ending())
    }

    fn is_outdated(&self) -> bool {
        self.service.get().is_some_and(|service| service.is_outdated())
    }

    fn end(&self, owner: Owner) {
        match self.service.get() {
            Some(service) => service.end(owner),
            None => _ = self.context.lease.end(owner),
        }
    }

    fn do_hooks_hold_storage(&self) -> BoxFuture<'_, bool> {
        Box::pin(async { self.context.hooks.storage_user().await.is_some() && self.context.hooks.exist() })
    }

    fn demands(&self) -> BoxStream<'static, BTreeMap<Probe, Demand>> {
        Box::pin(stream::unfold(self.context.demands.of_storage.subscribe(), |mut changes| async move {
            changes.changed().await.ok()?;
            let demand = changes.borrow_and_update().clone();
            Some((demand, changes))
        }))
    }

    fn unreleased_crashes(&self) -> BoxFuture<'_, u64> {
        Box::pin(async {
            let crashes = &self.context.crashes;
            let _ = crashes.subscribe().wait_for(|crashes| crashes.reported > crashes.released).await;
            crashes.borrow().reported
        })
    }

    fn note_released_crashes(&self, count: u64) {
        self.context.crashes.send_modify(|crashes| crashes.released = count);
    }
}
