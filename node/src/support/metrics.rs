//! Helpers for `prometheus-client`.
//!
//! Each part owns its counters and histograms, and has a method `register_metrics`. At each scrape, that
//! method adds them and its current gauge values to a new registry. The registry adds the prefix `holdfast_`,
//! and the suffix `_total` for counters.

use std::fmt::Display;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::Histogram;

/// Series that differ in one label.
pub(crate) type Series<M> = Family<[(&'static str, String); 1], M>;

/// A histogram in seconds, with buckets from a tenth of a millisecond to five seconds.
pub(crate) fn latencies() -> Histogram {
    Histogram::new([
        0.000_1, 0.000_25, 0.000_5, 0.001, 0.002, 0.003, 0.005, 0.01, 0.02, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5,
        5.0,
    ])
}

/// A gauge with the current value of a count or a flag.
pub(crate) fn gauge(value: impl TryInto<i64>) -> ConstGauge {
    ConstGauge::new(value.try_into().unwrap_or(i64::MAX))
}

/// A gauge for each value of a label.
pub(crate) fn gauges(
    label: &'static str,
    values: impl IntoIterator<Item = (impl Display, bool)>,
) -> Series<Gauge> {
    let series = Series::<Gauge>::default();
    for (key, value) in values {
        series.get_or_create(&[(label, key.to_string())]).set(value.into());
    }
    series
}

/// A counter for each value of a label.
pub(crate) fn counters(
    label: &'static str,
    counts: impl IntoIterator<Item = (&'static str, u64)>,
) -> Series<Counter> {
    let series = Series::<Counter>::default();
    for (key, count) in counts {
        series.get_or_create(&[(label, key.to_owned())]).inc_by(count);
    }
    series
}
