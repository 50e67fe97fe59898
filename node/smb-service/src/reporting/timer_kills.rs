//! Reports each `smbd` process that was killed by its own self-fence timer while the node's service lease was
//! still valid. If the lease itself expires, all processes are killed, and `cluster::service_lease` reports
//! the expiry instead.

use std::sync::Arc;

use health::{Check, Observations, Topic};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use tracing::error;

/// Counts the `smbd` processes killed by their self-fence timers, for the log, the metrics and the status.
#[derive(Debug)]
pub struct TimerKills {
    count: Counter,
    observations: Arc<Observations>,
}

impl TimerKills {
    pub(crate) fn new(observations: Arc<Observations>) -> Self {
        Self { count: Counter::default(), observations }
    }

    pub(crate) fn note(&self, pid: u32) {
        error!(pid, "the lease's timer has killed a process of smbd that was starved of CPU time or stopped");
        let count = self.count.inc() + 1;
        let text = format!(
            "the lease's timer has killed {count} of smbd's processes that were starved or stopped, which disconnects their clients: give smbd more CPU time and the capability SYS_NICE, see docs/operating/runbook.md"
        );
        self.observations.note_incident(Check::TimerKill, "", Topic::Starved.finding(text));
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let help = "Starved or stopped smbd processes that self-fenced although the node's lease was valid";
        registry.register("smbd_timer_kills", help, self.count.clone());
    }
}
