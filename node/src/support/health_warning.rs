//! Health warnings: why a part of this sidecar is degraded.

use std::sync::{Mutex, PoisonError};

use tracing::warn;

/// Conditions that an operator can fix. `holdfast status` shows them, and each is logged once.
#[derive(Debug, Default)]
pub(crate) struct HealthWarning(Mutex<Vec<String>>);

impl HealthWarning {
    /// Replaces the conditions. Each is a sentence that names the remedy.
    pub(crate) fn set(&self, conditions: impl IntoIterator<Item = String>) {
        let conditions: Vec<_> = conditions.into_iter().collect();
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        conditions.iter().filter(|new| !known.contains(new)).for_each(|new| warn!("{new}"));
        *known = conditions;
    }

    /// The current conditions.
    pub(crate) fn get(&self) -> Vec<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
