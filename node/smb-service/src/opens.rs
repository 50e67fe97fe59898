//! Replicates changes to opens, places orphans, and decides when a client may enter a share.

pub(crate) mod capture;
pub(crate) mod coordination;
pub(crate) mod ctdb;
pub(crate) mod group_commit;
pub(crate) mod local_opens;
pub(crate) mod orphans;
pub(crate) mod persistent;
pub(crate) mod tree_connects;

use std::sync::Arc;

use samba::Location;

use self::coordination::{Coordination, Independent};
use self::ctdb::Ctdb;
use self::orphans::progress::Reconciled;
use crate::context::Context;
use crate::key_filter::KeyFilter;

/// Chooses the `Coordination` implementation, depending on whether Samba's databases are local or clustered.
pub(crate) fn coordination_for(
    location: &Location,
    context: &Context,
    key_filter: Arc<KeyFilter>,
    reconciled: Reconciled,
) -> Arc<dyn Coordination> {
    match location {
        Location::Plain { .. } => Arc::new(Independent),
        Location::Clustered { socket } => Arc::new(Ctdb::new(socket, context, key_filter, reconciled)),
    }
}
