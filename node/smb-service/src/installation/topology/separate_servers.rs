//! The rules for separate servers, where each `smbd` keeps its opens in its own databases.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cluster::replica::Replica;
use futures::future::{BoxFuture, ready};
use samba::config::ConfigError;
use samba::{Layout, Location};
use shim_protocol::{NodeSlot, Reply};
use statedb::{Arbiter, Instance, Open, Owner, ShareName, State};

use super::{
    DrainRules, IfUnmounted, Leftovers, MinorChange, MissingEntry, Placer, Topology, UpdateCondition,
    is_database_of_opens,
};
use crate::installation::host::Host;
use crate::installation::shares::Shares;
use crate::key_filter::KeyFilter;

/// The topology in which one node at a time serves each share.
#[derive(Debug)]
pub(crate) struct SeparateServers {
    /// The directory that contains the databases.
    pub lock_directory: PathBuf,
}

impl Topology for SeparateServers {
    fn location(&self) -> Location {
        Location::Plain { lock_directory: self.lock_directory.clone() }
    }

    fn arbiter(&self) -> Arbiter {
        Arbiter::SmbServer
    }

    /// Rereads the options only if the cached options contradict this topology. The sidecar would refuse
    /// `smbd` in that case, but `smb.conf` may have been corrected since it was last read.
    fn refresh_options<'a>(&'a self, shares: &'a Arc<Shares>) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if self.is_contradicted_by(shares) {
                shares.refresh_clustering().await;
            }
        })
    }

    fn is_contradicted_by(&self, shares: &Shares) -> bool {
        match shares.error().as_deref() {
            Some(ConfigError::PartlyClustered { .. }) => true,
            // This error means that `smb.conf` enables persistent handles without sharing the opens between
            // nodes. That is a mistake, but the topology is still that of separate servers.
            Some(ConfigError::Wrong { .. }) => false,
            Some(ConfigError::Testparm(_)) | None => shares.config().shares_opens(),
        }
    }

    /// Recognises a clustered database by its name, which ends with the node's number, as in `brlock.tdb.2`.
    fn is_foreign_database(&self, file: &Path) -> bool {
        file.file_stem().is_some_and(is_database_of_opens)
    }

    /// Restricts this node's `smbd` to its own range of ids.
    fn keep_ids_unique(&self, key_filter: &KeyFilter, slot: NodeSlot, layout: Layout) {
        key_filter.page().set_allocator(slot, &samba::allocator::in_use_record(layout));
    }

    fn is_live_local_process(&self, host: &dyn Host, process: u32) -> bool {
        !host.is_ending_or_killed(process)
    }

    fn can_affect(&self, state: &State, open: &Open, here: Owner) -> bool {
        open.holder().is_none() && state.serves_files_of(here, &open.description.share)
    }

    /// No other node uses this node's opens while it is alive, so every minor change can wait.
    fn may_defer(&self, _: MinorChange) -> bool {
        true
    }

    fn may_claim_ahead(&self) -> bool {
        true
    }

    fn update_condition(&self) -> UpdateCondition {
        UpdateCondition::None
    }

    fn explain_missing_entry(&self) -> MissingEntry {
        MissingEntry::Purged
    }

    /// Lets Samba refuse this one reclaim. If the client were reset, each retry would wait for the same hung
    /// process, and the client would lose its other handles too.
    fn reply_to_timed_out_lookup(&self) -> Reply {
        Reply::Proceed
    }

    fn placer(&self, state: &State, share: &ShareName, here: Owner) -> Placer {
        match state.serving_node(share) {
            Some(serving) if serving != here => Placer::Elsewhere,
            _ if !state.has_current_copy(here.node, share) => Placer::Elsewhere,
            _ => Placer::Here,
        }
    }

    fn prepare_edit<'a>(&self, _: &'a Replica) -> BoxFuture<'a, ()> {
        Box::pin(ready(()))
    }

    fn leftovers(&self) -> Leftovers {
        Leftovers::CleanUp
    }

    fn record_holders(&self, _: &State) -> BTreeSet<Instance> {
        BTreeSet::new()
    }

    fn if_unmounted(&self) -> IfUnmounted {
        IfUnmounted::WaitForClient
    }

    /// Disconnects all clients at once, because a share can move only after its last client has left.
    fn drain_rules(&self) -> DrainRules {
        DrainRules { batch_max: usize::MAX, exit_timeout: Duration::from_secs(1), kills_disconnecting: true }
    }
}
