//! In observe mode, counts the pauses that would have made this node self-fence, and recommends a timeout.
//!
//! The counts are saved in the data directory, because an observation lasts for days and spans restarts.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use cluster::config::TimingConfig;
use cluster::members::Members;
use cluster::pauses::Found;
use cluster::replica::Replica;
use cluster::service_lease::{LeaseInstant, ServiceLease};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};
use statedb::{Millis, Mode, Settings, State, Timing};
use support::metrics::gauge;
use support::os;
use tracing::warn;

/// How often the counts are updated.
const COUNT_INTERVAL: Duration = Duration::from_millis(250);

/// The longest pause between lease renewals that a recommended timeout will tolerate. A longer pause counts
/// as an outage, because tolerating it would make failovers too slow: clients are kept waiting for 15 s at
/// most.
const COVERED_MAX_MS: u64 = 6000;

/// The recommended duration of the service lease, as a multiple of the longest pause between its renewals.
const MARGIN: u64 = 2;

/// This node's statistics about lease renewals since observe mode began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
struct Counts {
    /// How many times the service lease has expired. In protect mode, each expiry would have been a
    /// self-fence.
    fences: u64,
    /// The longest time from the start of a lease to its renewal.
    longest_pause_ms: u64,
    /// The longest pause that did not exceed [`COVERED_MAX_MS`].
    longest_covered_ms: u64,
}

impl Counts {
    fn add(&mut self, found: Found, lease: Duration) {
        self.fences += found.ends;
        let lease = Millis::from(lease).0;
        let ended = found.latest_renewal.map(|late_ns| lease.saturating_add_signed(late_ns / 1_000_000));
        let lasting = found.overdue.map(|overdue| lease + Millis::from(overdue).0);
        self.longest_pause_ms = self.longest_pause_ms.max(ended.max(lasting).unwrap_or_default());
        let covered = ended.filter(|pause| *pause <= COVERED_MAX_MS);
        self.longest_covered_ms = self.longest_covered_ms.max(covered.unwrap_or_default());
    }

    /// Returns a command line for the operator, which raises `node_down_after_ms` enough to tolerate the
    /// observed pauses between lease renewals. Returns `None` if the current setting is sufficient.
    fn recommendation(&self, timing: &Timing) -> Option<String> {
        let lease_ms = MARGIN * self.longest_covered_ms;
        let covers = |timeout: &u64| TimingConfig::following(*timeout).self_fence_after_ms >= lease_ms;
        let timeout = (lease_ms.next_multiple_of(100)..).step_by(100).find(covers)?;
        (lease_ms > timing.self_fence_after.0)
            .then(|| format!("holdfast settings set node_down_after_ms={timeout}"))
    }

    fn sentence(&self, timing: &Timing) -> String {
        let Self { fences, .. } = self;
        let times = if *fences == 1 { "time" } else { "times" };
        let pause = Duration::from_millis(self.longest_pause_ms).as_secs_f64();
        let advice = match self.recommendation(timing) {
            Some(command) => format!("the timeouts are too short for it: `{command}`"),
            None => format!("the timeouts cover its pauses of up to {} s", COVERED_MAX_MS / 1000),
        };
        format!("would have self-fenced {fences} {times}; the longest pause was {pause:.1} s; {advice}")
    }
}

/// Collects and saves this node's statistics about lease renewals in observe mode.
#[derive(Debug)]
pub struct Observed {
    file: PathBuf,
    counts: Mutex<Counts>,
}

impl Observed {
    /// Loads the counts from a data directory. If the file is missing or damaged, all counts start at zero.
    pub fn load(data_dir: &Path) -> Self {
        let file = data_dir.join("observed.json");
        let counts = fs::read(&file).ok().and_then(|text| serde_json::from_slice(&text).ok());
        Self { file, counts: Mutex::new(counts.unwrap_or_default()) }
    }

    /// Updates and saves the counts in observe mode, and resets them when that mode ends. Never returns.
    pub async fn run(&self, replica: &Replica, lease: &ServiceLease) {
        let mut saved = *self.counts.lock();
        loop {
            replica.changed(&true, State::protects).await;
            while !replica.read(State::protects) {
                tokio::time::sleep(COUNT_INTERVAL).await;
                let found = lease.trial().pauses().take(LeaseInstant::now().as_ns());
                self.counts.lock().add(found, replica.timeouts().now().self_fence_after());
                self.save(&mut saved).await;
            }
            *self.counts.lock() = Counts::default();
            self.save(&mut saved).await;
        }
    }

    async fn save(&self, saved: &mut Counts) {
        let file = self.file.clone();
        let counts = *self.counts.lock();
        if std::mem::replace(saved, counts) == counts {
            return;
        }
        let write = move || -> io::Result<()> {
            let new = file.with_extension("new");
            fs::write(&new, serde_json::to_vec(&counts)?)?;
            fs::rename(new, file)
        };
        if let Err(error) = os::run_blocking(write).await {
            warn!(path = %self.file.display(), %error, "cannot save the counts of observe mode");
        }
    }

    /// Returns the status message that explains why no handle is protected, or `None` in protect mode.
    pub fn finding(&self, settings: &Settings, members: &Members, has_samba: bool) -> Option<String> {
        match settings.mode {
            Mode::Protect => None,
            Mode::Observe if has_samba => {
                Some(format!("it only observes, and {}", self.counts.lock().sentence(&settings.timing)))
            }
            Mode::Observe => Some("it only observes, until `holdfast settings set observe=false`".to_owned()),
            Mode::Arming => {
                let unarmed = members.active().filter(|(_, node)| settings.armed_nodes >> node.slot & 1 == 0);
                let unarmed: Vec<_> = unarmed.map(|(id, _)| id.to_string()).collect();
                Some(format!(
                    "protection begins when node {} has armed its fence, which takes seconds; otherwise start its sidecar, or read its log",
                    unarmed.join(", ")
                ))
            }
        }
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry, protects: bool) {
        registry.register("observing", "1 if the cluster is in observe mode", gauge(!protects));
        let Counts { fences, longest_pause_ms, .. } = *self.counts.lock();
        let pause = ConstGauge::new(Duration::from_millis(longest_pause_ms).as_secs_f64());
        registry.register(
            "observed_longest_pause_seconds",
            "Longest wait for a renewal of the service lease in observe mode",
            pause,
        );
        registry.register(
            "observed_fences",
            "Number of times that smbd would have self-fenced if observe mode had been off",
            ConstCounter::new(fences),
        );
    }
}

#[cfg(test)]
mod tests {
    use cluster::config::Profile;

    use super::*;

    #[test]
    fn the_recommended_timeouts_cover_pauses_but_no_outages() {
        let timing: Timing = Profile::Fast.timing().into();
        for (late_ms, pause, recommended) in [
            (-450, "0.1 s", None),
            (-130, "0.4 s", Some("node_down_after_ms=900")),
            (670, "1.2 s", Some("node_down_after_ms=2700")),
            (59_470, "60.0 s", None),
        ] {
            let mut counts = Counts::default();
            let latest_renewal = Some(late_ms * 1_000_000);
            counts.add(Found { latest_renewal, ..Found::default() }, Duration::from_millis(530));
            assert!(
                counts.sentence(&timing).contains(&format!("the longest pause was {pause}")),
                "{counts:?}"
            );
            assert_eq!(
                counts.recommendation(&timing),
                recommended.map(|setting| format!("holdfast settings set {setting}"))
            );
        }
    }
}
