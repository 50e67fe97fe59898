//! Reports each `smbd` process that was killed by its own self-fence timer while the node's service lease was
//! still valid. If the lease itself expires, all processes are killed, and `cluster::service_lease` reports
//! the expiry instead.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use tracing::error;

/// How long the status keeps warning after a self-fence timer has killed an `smbd` process. This leaves an
/// administrator time to follow up a user's complaint.
const SHOWN_FOR: Duration = Duration::from_secs(30 * 60);

/// Tracks the `smbd` processes killed by their self-fence timers, for the log, the metrics and the status.
#[derive(Debug, Default)]
pub struct TimerKills {
    count: Counter,
    last_at: Mutex<Option<Instant>>,
}

impl TimerKills {
    pub(crate) fn note(&self, pid: u32) {
        error!(pid, "the lease's timer has killed a process of smbd that was starved of CPU time or stopped");
        *self.last_at.lock() = Some(Instant::now());
        self.count.inc();
    }

    /// Returns a message for the operator if a process was killed recently.
    pub fn warning(&self) -> Option<String> {
        self.last_at.lock().is_some_and(|at| at.elapsed() < SHOWN_FOR).then(|| {
            format!(
                "the lease's timer has killed {} of smbd's processes that were starved or stopped, which disconnects their clients: give smbd more CPU time and the capability SYS_NICE, see docs/operating/runbook.md",
                self.count.get()
            )
        })
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let help = "Starved or stopped smbd processes that self-fenced although the node's lease was valid";
        registry.register("smbd_timer_kills", help, self.count.clone());
    }
}
