//! Helpers for `prometheus-client`.
//!
//! Each component of the sidecar owns its counters and histograms, and has a method `register_metrics`. Each
//! scrape creates a new registry, to which that method adds the component's counters, histograms and current
//! gauge values. The registry adds the prefix `holdfast_` to each name, and the suffix `_total` to the names
//! of counters.

use std::fmt::Display;
use std::fs;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use nix::sys::resource::{Resource, getrlimit};
use nix::time::ClockId;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use crate::os;

/// A family of metrics that are distinguished by a single label.
pub type Series<M> = Family<[(&'static str, String); 1], M>;

/// A registry that labels every series with the name of the cluster.
pub fn registry(cluster: &str) -> Registry {
    Registry::with_labels([("cluster".into(), cluster.to_owned().into())].into_iter())
}

/// Adds Prometheus's standard metrics of a process. Omits those that cannot be read.
pub async fn register_process(registry: &mut Registry, started_at: Instant) {
    // Compute the start time only once. If the value changed at all between scrapes, a monitoring system
    // would conclude that the sidecar has restarted.
    static START_TIME: OnceLock<Duration> = OnceLock::new();
    let start =
        START_TIME.get_or_init(|| Duration::from_millis(os::unix_ms()).saturating_sub(started_at.elapsed()));
    registry.register("start_time_seconds", "When the sidecar started, in Unix time", gauge(start.as_secs()));
    if let Ok(time) = ClockId::CLOCK_PROCESS_CPUTIME_ID.now() {
        let seconds = ConstCounter::new(Duration::from(time).as_secs_f64());
        registry.register("cpu_seconds", "User and system CPU time", seconds);
    }
    if let Ok((limit, _)) = getrlimit(Resource::RLIMIT_NOFILE) {
        registry.register("max_fds", "Maximum number of open file descriptors", gauge(limit));
    }
    // Count the file descriptors on a blocking thread. The sidecar has two for each SMB client, so there can
    // be thousands.
    let read = || (fs::read_dir("/proc/self/fd").map(Iterator::count), resident_bytes());
    let (descriptors, resident) = os::run_blocking(read).await;
    if let Ok(descriptors) = descriptors {
        registry.register("open_fds", "Open file descriptors", gauge(descriptors));
    }
    if let Some(bytes) = resident {
        registry.register("resident_memory_bytes", "Resident memory", gauge(bytes));
    }
}

fn resident_bytes() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"))?;
    Some(kib.trim().parse::<u64>().ok()? * 1024)
}

/// A histogram in seconds, with buckets from a tenth of a millisecond to five seconds.
pub fn latencies() -> Histogram {
    Histogram::new([
        0.000_1, 0.000_25, 0.000_5, 0.001, 0.002, 0.003, 0.005, 0.01, 0.02, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
        5.0,
    ])
}

/// A gauge with the current value of a count or a flag.
pub fn gauge(value: impl TryInto<i64>) -> ConstGauge {
    ConstGauge::new(value.try_into().unwrap_or(i64::MAX))
}

/// A gauge for each value of a label.
pub fn gauges(label: &'static str, values: impl IntoIterator<Item = (impl Display, bool)>) -> Series<Gauge> {
    let series = Series::<Gauge>::default();
    for (key, value) in values {
        series.get_or_create(&[(label, key.to_string())]).set(value.into());
    }
    series
}

/// A counter for each value of a label.
pub fn counters(
    label: &'static str,
    counts: impl IntoIterator<Item = (&'static str, u64)>,
) -> Series<Counter> {
    let series = Series::<Counter>::default();
    for (key, count) in counts {
        series.get_or_create(&[(label, key.to_owned())]).inc_by(count);
    }
    series
}
