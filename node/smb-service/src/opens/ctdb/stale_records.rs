//! Keeps a node that has hung or was partitioned from bringing stale records back into the cluster.
//!
//! While the service lease is valid, a quorum has recently heard from this node. After the lease expires, the
//! other ctdbds may have run a recovery without this node's ctdbd, which does not notice that. When the
//! ctdbds reconnect, CTDB can then choose this node's outdated copies of records over the current ones
//! ([`samba::ctdb::Membership`]).
//!
//! So after the lease expires, this module polls the ctdbd until it knows whether the ctdbd took part in the
//! latest recovery. If not, the ctdbd is banned briefly, which makes CTDB discard its records. No client is
//! affected, because `smbd` self-fenced when the lease expired. The lease also ends if only the ctdbd hangs
//! ([`super::recoveries`]).
//!
//! This module does not detect a ctdbd that is partitioned while the sidecar on its node stays connected. The
//! cluster lock in ctdb.conf(5) handles that case.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cluster::service_lease::ServiceLease;
use samba::CtdbError;
use samba::ctdb::{Connection, Membership};
use tracing::{error, warn};

use super::{RESPONSE_TIMEOUT, call};

/// How often ctdbd is polled while its records may be stale. The interval is short because a recovery reads
/// these records about a second after the ctdbds have reconnected.
const DOUBTFUL_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// How often ctdbd is polled while this node has no service lease, but its records are known to be current.
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long a ctdbd with stale records is banned. The ban must be long enough for ctdbd to freeze its
/// databases. If the ban is too short for that, ctdbd bans itself for `RecoveryBanPeriod`, which is five
/// minutes by default.
const BAN: Duration = Duration::from_secs(5);

/// Checks the local ctdbd for stale records whenever the service lease has expired. Never returns.
pub(super) async fn watch(socket: PathBuf, lease: Arc<ServiceLease>) {
    let mut until = lease.until();
    let mut is_doubtful = true;
    let mut bans = 0_u32;
    loop {
        let leased = until.borrow_and_update().filter(|until| !until.left().is_zero());
        let pause = match leased {
            Some(until) if !is_doubtful => until.left(),
            _ => {
                let membership = ban_if_stale(&socket).await;
                // Keep polling quickly while the records may be stale. That includes any error, which can
                // mean that ctdbd is hung or not running.
                is_doubtful = !matches!(membership, Ok(Membership::Member | Membership::Outside));
                bans = if matches!(membership, Ok(Membership::Stale)) { bans.saturating_add(1) } else { 0 };
                match bans {
                    1 => warn!(
                        for_s = BAN.as_secs(),
                        "CTDB has recovered without this node, and its ctdbd has not noticed; banning it briefly, so that its old records do not come back"
                    ),
                    2 => error!(
                        "cannot ban ctdbd, and its old records may come back (is the tunable EnableBans 0?): stop smbd and ctdbd on this node, and start them again"
                    ),
                    _ => {}
                }
                if is_doubtful { DOUBTFUL_POLL_INTERVAL } else { SLOW_POLL_INTERVAL }
            }
        };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            _ = until.changed() => {}
        }
    }
}

/// Determines whether the records of this node are current. If they are stale, bans its ctdbd.
async fn ban_if_stale(socket: &Path) -> Result<Membership, CtdbError> {
    let ban_if_stale = |ctdbd: &mut Connection| {
        let membership = ctdbd.membership()?;
        if membership == Membership::Stale {
            ctdbd.ban(BAN)?;
        }
        Ok(membership)
    };
    call(socket, RESPONSE_TIMEOUT, ban_if_stale).await
}
