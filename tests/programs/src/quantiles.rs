//! Quantiles of durations.

use std::time::Duration;

/// Returns the median, the 99th percentile and the maximum of `times` in ms, using the nearest-rank method.
/// Returns `None` if `times` is empty.
pub fn quantiles(times: &[Duration]) -> Option<[f64; 3]> {
    let mut times = times.to_vec();
    times.sort_unstable();
    let at = |percent: usize| times[(times.len() * percent).div_ceil(100) - 1].as_secs_f64() * 1000.0;
    (!times.is_empty()).then(|| [50, 99, 100].map(at))
}

/// The [`quantiles`] as a JSON object, or `null` if there are no values.
pub fn quantiles_json(times: &[Duration]) -> serde_json::Value {
    let named = |[p50, p99, max]: [f64; 3]| serde_json::json!({ "p50": p50, "p99": p99, "max": max });
    quantiles(times).map_or(serde_json::Value::Null, named)
}
