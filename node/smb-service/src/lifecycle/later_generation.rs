//! Finds out before a fence whether this cluster has missed `holdfast quorum force`. The silent node is then
//! the rightful one. `smbd` reads the marks otherwise, but in a Samba cluster it starts only after that
//! fence.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use samba::config::ShareSection;
use shim_protocol::mark::{Claim, Mark, mounted};
use support::os;
use tokio::time::sleep;
use tracing::warn;

use super::registrar::Registrar;

const INTERVAL: Duration = Duration::from_secs(1);

/// Keeps [`Registrar::has_seen_later_generation`] current. No fence waits for it, because the storage may
/// hang until the fence is done. Never returns.
pub(crate) async fn run(registrar: Arc<Registrar>) {
    let Registrar { context, smbd, has_seen_later_generation, .. } = &*registrar;
    let mut has_read = false;
    loop {
        let (here, cluster) = (context.replica.id(), context.replica.members().cluster_id);
        let is_fence_due = context.replica.read(|state| state.awaiting_fence().any(|dead| dead.node != here));
        let was_seen = has_seen_later_generation.load(Ordering::Relaxed);
        if cluster != 0 && (!has_read || was_seen || (is_fence_due && registrar.running().is_none())) {
            // The inode matters only for the marks of other clusters.
            let own = Mark { cluster, generation: context.generation, inode: 0 };
            let shares = Arc::clone(&smbd.shares);
            let search = move || {
                let config = shares.config();
                let mut offered = config.shares.iter().filter(|share| shares.is_offered(share));
                offered.find(|share| is_of_later_generation(share, own)).map(|share| share.name.clone())
            };
            let found = os::run_detached(search).await;
            has_read = true;
            has_seen_later_generation.store(found.is_some(), Ordering::Relaxed);
            if let Some(share) = found.filter(|_| !was_seen) {
                warn!(%share, "fencing nobody, because the mark on the storage shows that a node was forced to serve alone; let this node reach it, or see docs/operating/mark.md");
            }
        }
        sleep(INTERVAL).await;
    }
}

/// This call blocks.
fn is_of_later_generation(share: &ShareSection, own: Mark) -> bool {
    share.has_fixed_path()
        && !share.bypasses_kernel()
        && mounted::read(&share.path).ok().flatten().is_some_and(|found| {
            matches!(own.claim(&found, &share.replaced_marks), Claim::LaterGeneration(_))
        })
}
