//! Logging.
//!
//! Each log field has the same name everywhere: `node_id`, `term`, `log_index`, `incarnation`, and for opens
//! `durable_file_id`, `create_guid`, `client_guid`, `lease_key`, `share`. This module adds the field
//! `node_name` to each message that has a `node_id`.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::{panic, thread};

use cluster::config::Peer;
use cluster::net::audit;
use cluster::raft::NOISY_TARGETS_FILTER;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
pub use support::error_chain::chain;
use support::log_queue::LOG;
use support::tasks;
use tracing::error;
use tracing::field::display;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::ParseError;

/// Maps node ids to names for log messages. The logger needs its own copy, because it may be called by code
/// that holds the lock on the cluster membership.
static NAMES: Mutex<BTreeMap<u64, String>> = Mutex::new(BTreeMap::new());

/// The crates of the sidecar. The target of a log message begins with the name of its crate.
pub const SIDECAR_CRATES: [&str; 10] = [
    "holdfast",
    "cluster",
    "daemon",
    "pki",
    "remediation",
    "smb_service",
    "steering",
    "storage",
    "support",
    "health",
];

/// The log format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable: one line per message.
    #[default]
    Text,
    /// For programs: one JSON object on each line.
    Json,
}

/// Starts the thread that writes the log to `out`. From now on, panic messages also go through
/// the log queue.
///
/// # Errors
///
/// Fails if the thread cannot be started.
pub fn start_writer(out: impl Write + Send + 'static) -> io::Result<()> {
    tasks::spawn_thread("log", || LOG.write_to(out))?;
    panic::set_hook(Box::new(|panic| {
        let backtrace = Backtrace::capture();
        let backtrace = (backtrace.status() == BacktraceStatus::Captured).then(|| display(backtrace));
        error!(thread = thread::current().name(), backtrace, "{panic}");
    }));
    Ok(())
}

/// Starts logging. Each message is written in one call to the sink that `writer` returns. `filter` has the
/// syntax of `tracing`.
///
/// # Errors
///
/// Fails if the filter is invalid.
pub fn init<W: Write + 'static>(
    filter: &str,
    format: LogFormat,
    writer: fn() -> W,
) -> Result<(), ParseError> {
    let log = tracing_subscriber::fmt()
        .with_env_filter(self::filter(filter)?)
        .with_writer(move || OneLine(writer()))
        .with_ansi(false);
    // `try_init` fails on a second call, which happens in tests. The first subscriber then stays active.
    let _ = match format {
        LogFormat::Text => log.try_init(),
        LogFormat::Json => log.json().flatten_event(true).try_init(),
    };
    Ok(())
}

/// Parses a `tracing` filter such as `info` or `node=debug`. Noisy targets are excluded unless the filter
/// names them. The audit log is always included.
///
/// # Errors
///
/// Fails if the filter is invalid.
pub fn filter(text: &str) -> Result<EnvFilter, ParseError> {
    let text = text.split(',').map(with_crate_names).collect::<Vec<_>>().join(",");
    // Start with `warn` as a fallback. A mistyped level, such as `warning`, is parsed as a module name, and
    // would otherwise silence all warnings.
    EnvFilter::try_new(format!("warn,{NOISY_TARGETS_FILTER},{text},{}=info", audit::TARGET))
}

/// Expands the target `node` to all crates of the sidecar.
fn with_crate_names(directive: &str) -> String {
    match directive.strip_prefix("node") {
        Some(level) if level.is_empty() || level.starts_with('=') => {
            SIDECAR_CRATES.map(|name| format!("{name}{level}")).join(",")
        }
        _ => directive.to_owned(),
    }
}

/// Remembers the names of these nodes for the log. A removed node keeps its name, because no id is reused.
pub(crate) fn learn_names(nodes: impl IntoIterator<Item = Peer>) {
    let named = nodes.into_iter().filter(|node| !node.name.is_empty());
    NAMES.lock().extend(named.map(|node| (node.id, node.name)));
}

/// Appends the field `node_name` to a text or JSON log line. Returns `None` if the line has no `node_id` with
/// a known name.
fn with_node_name(line: &str) -> Option<String> {
    let object = line.strip_suffix('}').filter(|_| line.starts_with('{'));
    let (_, value) = line.split_once(if object.is_some() { r#""node_id":"# } else { " node_id=" })?;
    let id = value.trim_start_matches('"').split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()?;
    let name = NAMES.lock().get(&id)?.clone();
    Some(match object {
        Some(fields) => format!(r#"{fields},"node_name":{name:?}}}"#),
        None => format!("{line} node_name={name}"),
    })
}

/// Writes each message as one line. Escapes control characters, so that a file name cannot forge log lines.
struct OneLine<W>(W);

impl<W: Write> Write for OneLine<W> {
    /// `message` is always complete: tracing-subscriber writes each message in one call.
    fn write(&mut self, message: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(message);
        let line = text.strip_suffix('\n').unwrap_or(&text);
        let named = with_node_name(line);
        if named.is_some() || line.contains(char::is_control) {
            let escaped = named.as_deref().unwrap_or(line).chars().map(|c| match c {
                // Escape as `\uXXXX`, which is also valid JSON. JSON log lines can get here too, because
                // their formatter leaves some control characters unescaped.
                c if c.is_control() => format!("\\u{:04x}", u32::from(c)),
                c => c.to_string(),
            });
            self.0.write_all((escaped.collect::<String>() + "\n").as_bytes())?;
        } else {
            self.0.write_all(message)?;
        }
        Ok(message.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_target_node_stands_for_the_crates_of_the_sidecar() {
        assert!(with_crate_names("node=debug").contains(",smb_service=debug,"));
        assert_eq!(with_crate_names("info"), "info");
    }

    #[test]
    fn the_name_of_a_file_adds_no_line_to_the_log() {
        let mut log = Vec::new();
        for message in ["path=a\nb\u{1b}[2J\u{9b}\u{e4}\n", "path=c d\n"] {
            OneLine(&mut log).write_all(message.as_bytes()).expect("memory");
        }
        let expected = "path=a\\u000ab\\u001b[2J\\u009b\u{e4}\npath=c d\n";
        assert_eq!(String::from_utf8(log).expect("text"), expected);
    }

    #[test]
    fn a_message_about_a_node_gets_its_name() {
        learn_names([Peer { id: 71, name: "files".to_owned(), address: String::new() }]);
        for (message, expected) in [
            ("down node_id=71 term=2", "down node_id=71 term=2 node_name=files"),
            ("down node_id=712", "down node_id=712"),
            (r#"{"node_id":71}"#, r#"{"node_id":71,"node_name":"files"}"#),
            (r#"{"node_id":"71"}"#, r#"{"node_id":"71","node_name":"files"}"#),
        ] {
            let mut log = Vec::new();
            OneLine(&mut log).write_all(format!("{message}\n").as_bytes()).expect("memory");
            assert_eq!(String::from_utf8(log).expect("text").trim_end(), expected);
        }
    }
}
