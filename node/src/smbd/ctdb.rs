//! What only a CTDB cluster needs. Without CTDB none of this runs.
//!
//! | module | what |
//! |---|---|
//! | [`open_lookup`] | when `smbd` may read the record of an open that another node had |
//! | `keeper` | which node places the orphans |
//! | `remote_opens` | the effects of a changed record on opens of other nodes |
//! | `recoveries` | cleans up after a recovery, and ends `smbd` when its ctdbd hangs |
//! | `dead_peers` | disconnects nodes that died without closing their connections |
//! | `stale_records` | keeps old records out after this node has hung |

mod dead_peers;
pub(super) mod keeper;
pub mod open_lookup;
mod recoveries;
pub(super) mod remote_opens;
mod stale_records;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use samba::CtdbError;
use samba::ctdb::Connection;
use tokio_util::sync::CancellationToken;

use self::open_lookup::OpenLookup;
pub(super) use self::recoveries::Loss;
use super::orphans::crashed_processes::CrashedProcesses;
use crate::cluster::service_lease::ServiceLease;
use crate::support::os;
use crate::support::tasks;

/// How long the ctdbd of this node may take to answer, also for another ctdbd that it asks.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Pause between two questions to ctdbd about the same thing. After a recovery, a stale lock may cost clients
/// their batch oplocks for this long.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Starts the tasks that work with the ctdbd of this node, until `stop` is cancelled. `on_loss` ends the SMB
/// service of this node: see [`recoveries`].
pub(super) fn start(
    socket: &Path,
    open_lookup: &Arc<OpenLookup>,
    lease: &Arc<ServiceLease>,
    crashed_processes: &Arc<CrashedProcesses>,
    on_loss: impl Fn(Loss) + Send + 'static,
    stop: &CancellationToken,
) {
    tasks::spawn_lasting("ctdb-open-lookup", Arc::clone(open_lookup).run(stop.clone()));
    tasks::spawn_lasting(
        "ctdb-stale-records",
        stale_records::watch(socket.to_owned(), Arc::clone(lease), stop.clone()),
    );
    tasks::spawn_lasting(
        "ctdb-dead-peers",
        dead_peers::watch(open_lookup.replica.clone(), socket.to_owned(), stop.clone()),
    );
    let crashed_processes = Arc::clone(crashed_processes);
    tasks::spawn_lasting(
        "ctdb-recoveries",
        recoveries::watch(socket.to_owned(), crashed_processes, on_loss, stop.clone()),
    );
}

/// Asks the ctdbd with this socket, on a thread that may block.
async fn ask<R: Send + 'static>(
    socket: &Path,
    timeout: Duration,
    question: impl FnOnce(&mut Connection) -> Result<R, CtdbError> + Send + 'static,
) -> Result<R, CtdbError> {
    let socket = socket.to_owned();
    let ask = move || question(&mut Connection::open(&socket, timeout)?);
    os::run_blocking(ask).await
}
