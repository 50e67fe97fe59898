//! `holdfast report`: collects diagnostics for a bug report into one archive. If a part cannot be collected,
//! the command records the reason and continues, because a report is needed most when something is down.

mod filter;

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use daemon::config::Config;
use proto::pb::ops::v1::SettingsRequest;
use serde_json::{Value, json};
use support::program::stdout_of;

use self::filter::Filter;
use super::addresses::with_saved_list;
use super::archive::{Archive, Entry};
use super::connect::{Connection, ask, connect_to_socket};
use super::findings::Findings;
use super::output::{Output, print, rfc3339, without_controls};
use super::{events, failovers, status};

/// The timeout for collecting one part of the report. It is needed because Samba's programs hang while the
/// cluster has no quorum.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The following limits say how many recent events, failovers, journal lines and log bytes a report includes.
const EVENTS_MAX: u64 = 1000;
const FAILOVERS_MAX: usize = 10;
const JOURNAL_LINES_MAX: usize = 10_000;
const LOG_LEN_MAX: u64 = 4 << 20;

#[derive(Debug, Args)]
pub(super) struct Report {
    /// The archive to write, such as report.tar.gz. It must not exist.
    file: PathBuf,
    /// Includes the names of users, files, shares and machines. Secrets are still omitted.
    #[arg(long)]
    with_names: bool,
    /// Reads the sidecar's log from this file, instead of the journal.
    #[arg(long, value_name = "FILE")]
    log: Option<PathBuf>,
    /// This node's configuration file.
    #[arg(long, value_name = "FILE", env = "HOLDFAST_CONFIG", default_value = "/etc/holdfast/holdfast.toml")]
    config: PathBuf,
    /// The output format.
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

/// The parts of the report that have been collected so far.
struct Parts {
    filter: Filter,
    archive: Archive,
    /// The parts that could not be collected. The reasons have not passed through `filter` yet, and may
    /// contain private names.
    missing: Vec<Missing>,
}

#[derive(serde::Serialize)]
struct Missing {
    part: &'static str,
    reason: String,
}

pub(super) fn run(report: &Report) -> anyhow::Result<()> {
    let file = report.file.display().to_string();
    ensure!(!report.file.exists(), "{file} exists: give the name of a new file");
    let filter = Filter::new(report.with_names);
    let mut parts = Parts { filter, archive: Archive::default(), missing: Vec::new() };
    ask(async {
        parts.collect(report).await;
        Ok(())
    })?;
    parts.archive.save(&report.file)?;
    let text = match report.output {
        Output::Json => {
            json!({ "file": file, "with_names": report.with_names, "missing": parts.missing }).to_string()
        }
        Output::Table => {
            let line = |Missing { part, reason }: &Missing| {
                format!("without {part}: {}\n", without_controls(reason))
            };
            let missing: String = parts.missing.iter().map(line).collect();
            let names = if report.with_names { "with" } else { "without" };
            format!(
                "{missing}Wrote {file}, {names} the names of users, files, shares and machines.\nTo read it before you send it: tar -xOzf {file} | less"
            )
        }
    };
    print(&text).map(drop)
}

impl Parts {
    async fn collect(&mut self, report: &Report) {
        self.add("system.txt", system());
        if let Some(config) = self.or_missing("configuration, status and Samba", Config::load(&report.config))
        {
            self.add_document("config.json", serde_json::to_value(&config).map_err(Into::into));
            let cluster = self.add_cluster(&config).await;
            self.or_missing("status, settings and history", cluster);
            self.add_samba(config).await;
        }
        if let Some(file) = &report.log {
            self.add_log(
                "holdfast.log",
                end_of(file).with_context(|| format!("cannot read {}", file.display())),
            );
        } else {
            self.add_log("holdfast.log", journal(["--unit=holdfast", "--unit=holdfast-clusterd"]).await);
            self.add_log("smbd.log", journal(["--unit=smbd", "--unit=smb"]).await);
        }
        let line = |Missing { part, reason }: &Missing| format!("{part}: {}\n", self.filter.text(reason));
        let missing = self.missing.iter().map(line).collect();
        self.add("missing.txt", missing);
    }

    async fn add_cluster(&mut self, config: &Config) -> anyhow::Result<()> {
        let node = connect_to_socket(&config.node.operator_socket).await?;
        let status = node.status().await?;
        let events = events::newest_json(&node, status.next_event, EVENTS_MAX).await;
        self.add_document("events.json", events.map(Value::from));
        self.add_document("failovers.json", newest_failovers(&node).await);
        self.add_document("settings.json", settings(&node).await);
        self.add_document("status.json", Ok(status::status_json(&status)));
        Ok(())
    }

    async fn add_samba(&mut self, config: Config) {
        let cluster = with_saved_list(&config);
        let Some(samba) = config.samba else { return };
        let version = stdout_of(&[&samba.smbd.to_string_lossy(), "--version"], "", TIMEOUT).await;
        self.add_document("samba.json", version.map(|version| json!({ "version": version.trim() })));
        let testparm = samba.testparm.display().to_string();
        let smb_conf = samba.smb_conf.display().to_string();
        let printed = stdout_of(&[&testparm, "-s", "--skip-logic-checks", &smb_conf], "", TIMEOUT).await;
        if let Some(printed) = self.or_missing("smb.conf", printed) {
            let lines = printed.lines().filter_map(|line| self.filter.smb_conf_line(line));
            self.add("smb.conf", lines.map(|line| line + "\n").collect());
        }
        // The checks run on a detached thread, because they can hang while accessing the storage.
        let (sender, checked) = mpsc::channel();
        thread::spawn(move || {
            let mut findings = Findings::default();
            findings.samba(&cluster, &samba, &super::in_container::default_shim());
            let _ = sender.send(json!(findings.0));
        });
        self.add_document(
            "samba-check.json",
            checked.recv_timeout(TIMEOUT).context("the checks have not ended"),
        );
    }

    fn add_document(&mut self, name: &'static str, document: anyhow::Result<Value>) {
        if let Some(mut document) = self.or_missing(name, document) {
            // Filter a throwaway copy first, so that with `--with-names` the filter learns all names from the
            // document's name fields. A single pass would redact a name in any free text that precedes its
            // field.
            self.filter.document("", &mut document.clone());
            self.filter.document("", &mut document);
            self.add(name, format!("{document:#}\n"));
        }
    }

    fn add_log(&mut self, name: &'static str, log: anyhow::Result<String>) {
        if let Some(log) = self.or_missing(name, log) {
            let filtered = log.lines().map(|line| self.filter.log_line(line) + "\n").collect();
            self.add(name, filtered);
        }
    }

    fn add(&mut self, name: &str, filtered: String) {
        self.archive.0.insert(Path::new("holdfast-report").join(name), Entry::private(filtered));
    }

    fn or_missing<T>(&mut self, part: &'static str, result: anyhow::Result<T>) -> Option<T> {
        result.map_err(|error| self.missing.push(Missing { part, reason: format!("{error:#}") })).ok()
    }
}

async fn settings(node: &Connection) -> anyhow::Result<Value> {
    let settings = node.answer(node.ops().settings(SettingsRequest {}).await)?.settings;
    Ok(settings.into_iter().map(|setting| (setting.name, setting.value)).collect())
}

async fn newest_failovers(node: &Connection) -> anyhow::Result<Value> {
    let mut all = Vec::new();
    for failover in failovers::fetch(node, None).await?.iter().take(FAILOVERS_MAX) {
        all.extend(failovers::fetch(node, Some(failover.id)).await?.iter().map(failovers::failover_json));
    }
    Ok(all.into())
}

/// Describes this machine's software versions and load. The text contains no private names.
fn system() -> String {
    let now = rfc3339(support::os::unix_ms()).unwrap_or_default();
    let cores = thread::available_parallelism().map_or(0, usize::from);
    let mut text =
        format!("holdfast {}, {}, {cores} cores, {now}\n", daemon::version(), std::env::consts::ARCH);
    for (file, prefix) in [
        ("/etc/os-release", "PRETTY_NAME="),
        ("/proc/sys/kernel/osrelease", ""),
        ("/proc/uptime", ""),
        ("/proc/loadavg", ""),
        ("/proc/meminfo", "Mem"),
        ("/proc/pressure/cpu", ""),
        ("/proc/pressure/io", ""),
    ] {
        let content = fs::read_to_string(file).unwrap_or_default();
        text.extend(
            content.lines().filter(|line| line.starts_with(prefix)).map(|line| format!("{file}: {line}\n")),
        );
    }
    text
}

fn end_of(path: &Path) -> anyhow::Result<String> {
    let metadata = path.metadata()?;
    ensure!(metadata.is_file(), "it is not a regular file");
    let mut file = File::open(path)?;
    file.seek(SeekFrom::Start(metadata.len().saturating_sub(LOG_LEN_MAX)))?;
    let mut bytes = Vec::new();
    file.take(LOG_LEN_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

async fn journal([one, other]: [&str; 2]) -> anyhow::Result<String> {
    let lines = format!("--lines={JOURNAL_LINES_MAX}");
    let command = ["journalctl", "--output=json", "--output-fields=MESSAGE", "--all", &lines, one, other];
    let printed = stdout_of(&command, "", TIMEOUT).await.context("give --log FILE if there is no journal")?;
    let log: String = printed.lines().filter_map(journal_line).collect();
    ensure!(!log.is_empty(), "the journal has no such lines that this user may read");
    Ok(log)
}

/// Extracts the message of a journal entry. Adds a timestamp, except to the sidecar's messages, which have
/// their own.
fn journal_line(entry: &str) -> Option<String> {
    let entry: Value = serde_json::from_str(entry).ok()?;
    let message = entry["MESSAGE"].as_str()?;
    if message.starts_with(|first: char| first == '{' || first.is_ascii_digit()) {
        return Some(format!("{message}\n"));
    }
    let unix_us: u64 = entry["__REALTIME_TIMESTAMP"].as_str()?.parse().ok()?;
    Some(format!("{} {message}\n", rfc3339(unix_us / 1000)?))
}
