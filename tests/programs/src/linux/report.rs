//! The result of `chaos --programs`, and the rules that decide whether the client's kernel or the server is
//! to blame for an error.

use std::{
    fmt,
    ops::Range,
    time::{Duration, SystemTime},
};

use comfy_table::{Table, presets};
use derive_more::Display;
use serde_json::{Value, json};

use super::program::Program;
use super::wire::{Exchange, seconds};
use harness::smb_client::NtStatus;

/// The cause of a failed step, as seen in the packet capture. `docs/operating/clients.md` explains each
/// cause. If several causes apply, the one that is declared first is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display)]
pub(super) enum Cause {
    #[display("THE SERVER has refused a request")]
    Refused,
    #[display("the kernel has used a FileId from before its reconnect")]
    StaleFileId,
    #[display("the kernel has repeated a request that the dead node had carried out")]
    CarriedOutTwice,
    #[display("the kernel has not repeated a request that was in flight")]
    NotRepeated,
    #[display("the kernel has reconnected in place of sending a request")]
    NotSent,
}

/// Response statuses that also occur in normal operation, and so do not indicate a server fault. The three
/// numeric values are `NO_MORE_FILES`, `OBJECT_PATH_NOT_FOUND` and `CANNOT_DELETE` (for a read-only file).
const ORDINARY: [NtStatus; 9] = [
    NtStatus::SUCCESS,
    NtStatus::MORE_PROCESSING_REQUIRED,
    NtStatus::OBJECT_NAME_NOT_FOUND,
    NtStatus::NOT_FOUND,
    NtStatus::END_OF_FILE,
    NtStatus::LOCK_NOT_GRANTED,
    NtStatus(0x8000_0006),
    NtStatus(0xC000_003A),
    NtStatus(0xC000_0121),
];

/// If a program's error message contains one of these texts, the kernel may have returned EAGAIN. I/O errors
/// are included because the loop device, SQLite and LibreOffice turn EAGAIN into an I/O error. 0x20d is
/// LibreOffice's `ERRCODE_IO_GENERAL`.
const TRY_AGAIN: [&str; 5] = ["EAGAIN", "temporarily unavailable", "EIO", "SQLITE_IOERR", ": 0x20d "];

impl Cause {
    /// Checks whether `request` explains why a step of a program failed, and returns the cause if it does.
    /// `request` was sent during that step. `later` holds the requests that followed it in the same step.
    fn shown_by(request: &Exchange, later: &[&Exchange], error: &str, marks_replays: bool) -> Option<Self> {
        // No program waits for a CLOSE or an ECHO, so these cannot have caused the error.
        if ["CLOSE", "ECHO"].contains(&request.command) {
            return None;
        }
        let is_repetition = |other: &&Exchange| {
            (other.command, &other.file, other.offset) == (request.command, &request.file, request.offset)
                && (other.is_replay || (!marks_replays && other.offset.is_some()))
        };
        let is_try_again = TRY_AGAIN.iter().any(|text| error.contains(text));
        let Some(status) = request.status else {
            return (is_try_again && !later.iter().any(is_repetition)).then_some(Self::NotRepeated);
        };
        match status {
            _ if request.is_reclaim && request.is_durable && is_refused(request) => Some(Self::Refused),
            NtStatus::FILE_CLOSED if request.has_stale_file_id => Some(Self::StaleFileId),
            // The server can recognise this replay by its CreateGuid.
            NtStatus::OBJECT_NAME_COLLISION if request.command == "CREATE" && request.is_durable => {
                Some(Self::Refused)
            }
            NtStatus::OBJECT_NAME_COLLISION | NtStatus::OBJECT_NAME_NOT_FOUND
                if request.is_replay && request.changes_name =>
            {
                Some(Self::CarriedOutTwice)
            }
            _ if !ORDINARY.contains(&status) => Some(Self::Refused),
            _ if request.command == "SESSION_SETUP" && is_try_again => Some(Self::NotSent),
            _ => None,
        }
    }
}

#[derive(Debug)]
pub(super) struct FailedStep {
    /// The time from the end of the previous step to the end of this one.
    pub(super) window: Range<SystemTime>,
    pub(super) error: String,
    /// The cause of the failure, and the request that reveals it.
    pub(super) cause: Option<(Cause, Exchange)>,
}

impl FailedStep {
    /// Looks for the cause of the failure in `wire`, which holds the requests of the program's mount.
    pub(super) fn find_cause(&mut self, wire: &[&Exchange]) {
        let during = Vec::from_iter(wire.iter().copied().filter(|request| self.window.contains(&request.at)));
        // Find out whether this kernel sets the replay flag when it retries a request. Linux 7.2 sets it, so
        // on that kernel a request without the flag is never a retry. Linux 6.1 retries reads and writes
        // without setting the flag.
        let marks_replays = wire.iter().any(|request| request.is_replay);
        let shown = during.iter().enumerate().filter_map(|(position, &request)| {
            Some((
                Cause::shown_by(request, &during[position + 1..], &self.error, marks_replays)?,
                request.clone(),
            ))
        });
        self.cause = shown.min_by_key(|(cause, _)| *cause);
    }

    fn is_of_kernel(&self) -> bool {
        self.cause.as_ref().is_some_and(|(cause, _)| *cause != Cause::Refused)
    }
}

impl fmt::Display for FailedStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {:.3}: ", self.error, seconds(self.window.end))?;
        match &self.cause {
            Some((cause, exchange)) => write!(f, "{cause} ({exchange})"),
            None => write!(f, "NOT EXPLAINED"),
        }
    }
}

fn is_refused(exchange: &Exchange) -> bool {
    exchange.status.is_some_and(|status| status != NtStatus::SUCCESS)
}

/// The results of one program during a run.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) program: Program,
    pub(super) steps: usize,
    pub(super) longest_step: Duration,
    pub(super) failures: Vec<FailedStep>,
    pub(super) wrong_data: Vec<String>,
}

impl Outcome {
    fn errors_of_kernel(&self) -> usize {
        self.failures.iter().filter(|failure| failure.is_of_kernel()).count()
    }

    fn other_errors(&self) -> usize {
        self.failures.len() - self.errors_of_kernel()
    }
}

/// The result of a run.
#[derive(Debug)]
pub struct Report {
    pub(super) kernel: String,
    pub(super) mount_options: String,
    pub(super) faults: usize,
    pub(super) outcomes: Vec<Outcome>,
    /// A description of each case in which an idle client lost its lock or kept stale data in its cache,
    /// without getting an error.
    pub silent_losses: Vec<String>,
    /// The captured requests with which the client tried to reclaim a durable open.
    pub(super) reclaims: Vec<Exchange>,
}

impl Report {
    /// Whether the run passed: all data is correct, `silent_losses` is empty, and every error was caused by
    /// the client's kernel.
    pub fn all_kept(&self) -> bool {
        self.silent_losses.is_empty()
            && self
                .outcomes
                .iter()
                .all(|outcome| outcome.wrong_data.is_empty() && outcome.other_errors() == 0)
    }

    pub(super) fn is_without_errors(&self) -> bool {
        self.all_kept()
            && self.refused_reclaims().next().is_none()
            && self.outcomes.iter().all(|outcome| outcome.failures.is_empty())
    }

    /// How many reclaims the server has granted.
    pub fn granted_reclaims(&self) -> usize {
        self.reclaims.iter().filter(|reclaim| reclaim.status == Some(NtStatus::SUCCESS)).count()
    }

    fn refused_reclaims(&self) -> impl Iterator<Item = &Exchange> {
        self.reclaims.iter().filter(|reclaim| is_refused(reclaim))
    }

    /// The report as JSON.
    pub fn json(&self) -> Value {
        let programs = self.outcomes.iter().map(|outcome| {
            json!({
                "program": outcome.program.to_string(),
                "steps": outcome.steps,
                "longest_step_ms": outcome.longest_step.as_millis(),
                "errors_of_kernel": outcome.errors_of_kernel(),
                "other_errors": outcome.other_errors(),
                "errors": Vec::from_iter(outcome.failures.iter().map(ToString::to_string)),
                "wrong_data": outcome.wrong_data,
            })
        });
        json!({
            "all_kept": self.all_kept(),
            "kernel": self.kernel,
            "mount_options": self.mount_options,
            "faults": self.faults,
            "programs": Vec::from_iter(programs),
            "silent_losses": self.silent_losses,
            "granted_reclaims": self.granted_reclaims(),
            "refused_reclaims": self.refused_reclaims().count(),
        })
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        table.set_header([
            "program",
            "steps",
            "longest",
            "the kernel's errors",
            "other errors",
            "wrong data",
        ]);
        for outcome in &self.outcomes {
            let program = outcome.program;
            outcome.failures.iter().try_for_each(|failure| writeln!(f, "{program}: {failure}"))?;
            outcome.wrong_data.iter().try_for_each(|what| writeln!(f, "{program}: WRONG DATA: {what}"))?;
            table.add_row([
                program.to_string(),
                outcome.steps.to_string(),
                format!("{:.1?}", outcome.longest_step),
                outcome.errors_of_kernel().to_string(),
                outcome.other_errors().to_string(),
                outcome.wrong_data.len().to_string(),
            ]);
        }
        self.silent_losses.iter().try_for_each(|loss| writeln!(f, "An idle client has lost its {loss}."))?;
        self.refused_reclaims().try_for_each(|reclaim| writeln!(f, "Refused: {reclaim}"))?;
        writeln!(f, "\nLinux {}, -o {}, {} faults:\n{table}", self.kernel, self.mount_options, self.faults)?;
        writeln!(
            f,
            "Reclaims: {} granted, {} refused.",
            self.granted_reclaims(),
            self.refused_reclaims().count()
        )?;
        write!(f, "Locks and caches that an idle client has lost silently: {}.", self.silent_losses.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(status: Option<NtStatus>) -> Exchange {
        Exchange {
            at: SystemTime::UNIX_EPOCH,
            client: "192.0.2.231:1000".parse().expect("an address"),
            command: "WRITE",
            file: "disk".to_owned(),
            offset: Some(0),
            changes_name: false,
            is_reclaim: false,
            is_durable: true,
            is_replay: false,
            has_stale_file_id: false,
            status,
        }
    }

    fn is_of_kernel(wire: &[&Exchange]) -> bool {
        is_blamed_on_kernel("EIO", wire)
    }

    fn is_blamed_on_kernel(error: &str, wire: &[&Exchange]) -> bool {
        let mut step = FailedStep {
            window: SystemTime::UNIX_EPOCH..SystemTime::now(),
            error: error.to_owned(),
            cause: None,
        };
        step.find_cause(wire);
        step.is_of_kernel()
    }

    #[test]
    fn an_error_is_the_kernels_only_if_the_wire_shows_that_and_the_server_has_refused_nothing() {
        let in_flight = write(None);
        let refused =
            Exchange { command: "CREATE", is_reclaim: true, ..write(Some(NtStatus::OBJECT_NAME_NOT_FOUND)) };
        assert!(is_of_kernel(&[&in_flight]));
        assert!(!is_of_kernel(&[]));
        assert!(!is_blamed_on_kernel("ENOTSUP", &[&in_flight]), "a lost request does not cause this error");
        assert!(!is_of_kernel(&[&in_flight, &write(Some(NtStatus::SUCCESS))]));
        assert!(!is_of_kernel(&[&in_flight, &refused]));
        assert!(!is_of_kernel(&[&write(Some(NtStatus::FILE_CLOSED)), &in_flight]));
    }

    #[test]
    fn a_lost_write_explains_the_general_error_of_libre_office_but_not_a_lock_violation() {
        let error =
            |code| format!("ErrorCodeIOException: SfxBaseModel::storeSelf: {code} at sfxbasemodel.cxx");
        assert!(is_blamed_on_kernel(&error("0x20d"), &[&write(None)]));
        assert!(!is_blamed_on_kernel(&error("0x20d"), &[&write(Some(NtStatus::SUCCESS))]));
        assert!(!is_blamed_on_kernel(&error("0x708"), &[&write(None)]));
    }
}
