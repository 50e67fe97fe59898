//! What a part of this sidecar contributes to the verdict: warnings, findings and facts.

use std::fmt::Display;
use std::sync::{Mutex, PoisonError};

use proto::pb::ops::v1::{Cost, Facts, Finding};
use tracing::warn;

/// Builds a finding. `text` is one sentence that names the remedy.
pub(crate) fn finding(cost: Cost, text: impl Into<String>) -> Finding {
    Finding { cost: cost.into(), text: text.into() }
}

/// A kind of fact, which is a value that must be equal on all nodes. [`Facts`] describes the fields.
pub(crate) struct Kind {
    pub(crate) what: &'static str,
    pub(crate) advice: &'static str,
    pub(crate) cost: Cost,
    pub(crate) is_complete: bool,
}

impl Kind {
    /// Builds this node's facts of this kind from pairs of a subject and its value.
    pub(crate) fn facts(&self, values: impl IntoIterator<Item = (impl Display, impl Display)>) -> Facts {
        Facts {
            what: self.what.to_owned(),
            values: values
                .into_iter()
                .map(|(subject, value)| (subject.to_string(), value.to_string()))
                .collect(),
            is_complete: self.is_complete,
            cost: self.cost.into(),
            advice: self.advice.to_owned(),
        }
    }
}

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
