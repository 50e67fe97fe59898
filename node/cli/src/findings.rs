//! The results of checks, with advice.

use std::fmt::Display;

use serde::Serialize;

use super::output::printable;

/// The result of one check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Grade {
    /// The check passed.
    Ok,
    /// The check found a limitation, or could not be run.
    Warning,
    /// The check failed.
    Problem,
}

/// One check and its result.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Finding {
    pub(super) what: String,
    #[serde(rename = "verdict")]
    pub(super) grade: Grade,
    pub(super) found: String,
    /// The remedy. Empty if none is needed.
    pub(super) advice: String,
}

/// The results of all checks so far.
#[derive(Debug, Default)]
pub(super) struct Findings(pub(super) Vec<Finding>);

impl Findings {
    fn note(&mut self, what: &str, grade: Grade, found: impl Display, advice: impl Display) {
        let what = what.to_owned();
        let found = found.to_string();
        let advice = advice.to_string();
        self.0.push(Finding { what, grade, found, advice });
    }

    pub(super) fn ok(&mut self, what: &str, found: impl Display) {
        self.note(what, Grade::Ok, found, "");
    }

    pub(super) fn warning(&mut self, what: &str, found: impl Display, advice: impl Display) {
        self.note(what, Grade::Warning, found, advice);
    }

    pub(super) fn problem(&mut self, what: &str, found: impl Display, advice: impl Display) {
        self.note(what, Grade::Problem, found, advice);
    }
}

/// Formats each finding as a line of text, followed by a second line if it has advice.
pub(super) fn text(findings: &[Finding]) -> String {
    let width = findings.iter().map(|finding| finding.what.len()).max().unwrap_or(0);
    let lines = |Finding { what, grade, found, advice }: &Finding| {
        let grade = match grade {
            Grade::Ok => "ok",
            Grade::Warning => "warning",
            Grade::Problem => "PROBLEM",
        };
        let found = found.split('\n').map(printable).collect::<Vec<_>>().join("\n");
        let advice =
            if advice.is_empty() { String::new() } else { format!("{:9}{:width$}  → {advice}\n", "", "") };
        format!("{grade:<9}{what:<width$}  {found}\n{advice}")
    };
    findings.iter().map(lines).collect()
}

/// The exit code of `status`, `doctor` and `ready`, following the convention for Nagios plugins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Severity {
    Ok = 0,
    Warning = 1,
    Critical = 2,
    Unknown = 3,
}

/// The error for a command that ran successfully but found a problem. It results in exit code 3, so that
/// scripts can tell this case from a failure.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct NeedsAttention(String);

impl NeedsAttention {
    /// An error without a message, for a problem that the command has already printed.
    pub(super) fn as_printed() -> Self {
        Self(String::new())
    }
}
