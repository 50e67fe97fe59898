//! Why a part of this sidecar cannot do its work.

use std::sync::{Mutex, PoisonError};

use tracing::warn;

/// An obstacle that an operator can remove. `holdfast status` shows it, and the log names it once.
#[derive(Debug, Default)]
pub struct HealthWarning(Mutex<Option<String>>);

impl HealthWarning {
    /// Notes the present obstacle, a sentence that names the remedy, or `None` if there is none.
    pub fn set(&self, obstacle: Option<String>) {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(obstacle) = obstacle.as_ref().filter(|_| *known != obstacle) {
            warn!("{obstacle}");
        }
        *known = obstacle;
    }

    /// The present obstacle.
    #[must_use]
    pub fn get(&self) -> Option<String> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}
