//! `holdfast top`: live rates and latencies of the nodes.

use std::io::{self, Read, stdin};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use proto::pb::ops::v1::{Bucket, Failover, NodeStatus, StatusResponse};
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::signal::ctrl_c;
use tokio::sync::Notify;

use super::failovers;
use super::names;
use super::output::{Reader, Rows, local_time, print, printable, terminal_width};
use super::status::{fetch_from, headline, lag, sidecar, smb_service_in_table};
use crate::cli::connect::{Connection, Target, ask};
use crate::support::os::unix_ms;

/// Moves the cursor to the top left, and clears the screen from there (ECMA-48: CUP, ED).
const CLEAR: &str = "\x1b[H\x1b[J";

/// Switches to xterm's alternate screen, so that the original screen is restored on exit.
const SECOND_SCREEN: &str = "\x1b[?1049h";
const FIRST_SCREEN: &str = "\x1b[?1049l";

#[derive(Debug, Args)]
pub(super) struct Top {
    #[command(flatten)]
    target: Target,
    /// The refresh interval. Rates and latencies are measured over it.
    #[arg(long, value_name = "SECONDS", default_value_t = 2)]
    #[arg(value_parser = value_parser!(u64).range(1..=3600))]
    every: u64,
    /// Exits after this many refreshes. Otherwise q or Ctrl-C exits.
    #[arg(long, value_name = "N")]
    count: Option<u64>,
}

pub(super) fn run(top: &Top) -> anyhow::Result<()> {
    ask(async {
        let node = top.target.connect().await?;
        let first = Sample::take(&node).await?;
        let mut before = first.clone();
        let terminal = Terminal::begin();
        let quit = Arc::new(Notify::new());
        let mut interrupted = pin!(ctrl_c());
        if terminal.is_some() {
            let quit = Arc::clone(&quit);
            // The read cannot be interrupted, so this thread ends with the process.
            std::thread::spawn(move || {
                let is_last = |key: &io::Result<u8>| matches!(key, Ok(b'q') | Err(_));
                stdin().lock().bytes().find(is_last);
                quit.notify_one();
            });
        }
        for _ in 0..top.count.unwrap_or(u64::MAX) {
            tokio::select! {
                () = tokio::time::sleep(Duration::from_secs(top.every)) => {}
                () = quit.notified() => break,
                _ = &mut interrupted => break,
            }
            let now = Sample::take(&node).await?;
            let clear = if terminal.is_some() { CLEAR } else { "" };
            if print(&format!("{clear}{}", view(&first, &before, &now)))? == Reader::Gone {
                break;
            }
            before = now;
        }
        Ok(())
    })
}

/// Puts the terminal in non-canonical mode without echo. Restores it on drop.
struct Terminal(Termios);

impl Terminal {
    /// `None` if standard input or output is not a terminal.
    fn begin() -> Option<Self> {
        terminal_width()?;
        let before = tcgetattr(stdin()).ok()?;
        let mut modes = before.clone();
        modes.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
        tcsetattr(stdin(), OptionalActions::Now, &modes).ok()?;
        print(SECOND_SCREEN).ok()?;
        Some(Self(before))
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // There is nothing else to do if the terminal is gone.
        let _ = tcsetattr(stdin(), OptionalActions::Now, &self.0);
        let _ = print(FIRST_SCREEN);
    }
}

/// A node's responses at one moment.
#[derive(Clone, Debug)]
struct Sample {
    at: Instant,
    status: StatusResponse,
    newest_failover: Option<Failover>,
}

impl Sample {
    async fn take(node: &Connection) -> anyhow::Result<Self> {
        let status = fetch_from(node).await?;
        let newest_failover = failovers::fetch(node, None).await?.into_iter().next();
        Ok(Self { at: Instant::now(), status, newest_failover })
    }

    fn node(&self, id: u64) -> Option<&NodeStatus> {
        self.status.nodes.iter().find(|node| node.node_id == id)
    }
}

/// Renders the sample `now`. Rates are measured since `before`. Reclaimed handles are counted since `first`.
fn view(first: &Sample, before: &Sample, now: &Sample) -> String {
    let elapsed = (now.at - before.at).as_secs_f64();
    let row = |node: &NodeStatus| {
        let requests = requests_since(before.node(node.node_id), node);
        let count: u64 = requests.iter().map(|bucket| bucket.count).sum();
        let reclaimed_before = first.node(node.node_id).map_or(0, |first| first.reclaimed);
        [
            names::of(node.node_id),
            sidecar(node),
            smb_service_in_table(&now.status, node),
            node.opens.to_string(),
            node.reclaimed.saturating_sub(reclaimed_before).to_string(),
            format!("{:.0}", count as f64 / elapsed),
            quantile(&requests, 0.5),
            quantile(&requests, 0.99),
            millis(node.sync_us as f64),
            lag(&now.status, node).map_or("-".to_owned(), |lag| lag.to_string()),
        ]
    };
    let header =
        ["NODE", "SIDECAR", "SMB", "HANDLES", "RECLAIMED", "REQUESTS/S", "MEDIAN", "99 %", "SYNC", "LAG"];
    let nodes = Rows::whole(header).page(now.status.nodes.iter().map(row));
    let failover = now.newest_failover.as_ref().map(|newest| format!("\n{}\n", failovers::summary(newest)));
    let warnings: String =
        now.status.warnings.iter().map(|warning| format!("\nwarning: {}\n", printable(warning))).collect();
    format!(
        "{}\n{}\n{nodes}{}{warnings}",
        local_time(unix_ms()),
        headline(&now.status),
        failover.unwrap_or_default(),
    )
}

/// The histogram of a node's commit latencies since `before`.
fn requests_since(before: Option<&NodeStatus>, now: &NodeStatus) -> Vec<Bucket> {
    let buckets = |node: &NodeStatus| {
        let commit = node.report.as_ref().and_then(|report| report.commit.as_ref());
        commit.map_or(Vec::new(), |commit| commit.buckets.clone())
    };
    let (before, mut now) = (before.map_or(Vec::new(), buckets), buckets(now));
    // If a count has decreased, the node has restarted. Then use the new counts as they are.
    if before.iter().zip(&now).all(|(before, now)| before.count <= now.count) {
        now.iter_mut().zip(&before).for_each(|(now, before)| now.count -= before.count);
    }
    now
}

/// Estimates a quantile by linear interpolation within its bucket.
fn quantile(buckets: &[Bucket], part: f64) -> String {
    let all: u64 = buckets.iter().map(|bucket| bucket.count).sum();
    let (mut left, mut lower) = (all as f64 * part, 0.0);
    for bucket in buckets {
        let (count, bound) = (bucket.count as f64, bucket.up_to_us.map(|us| us as f64));
        match bound {
            Some(bound) if bucket.count == 0 || left > count => (left, lower) = (left - count, bound),
            Some(bound) => return millis(lower + (bound - lower) * left / count),
            None if bucket.count > 0 => return format!("> {}", millis(lower)),
            None => {}
        }
    }
    "-".to_owned()
}

/// Formats microseconds as milliseconds.
fn millis(us: f64) -> String {
    let ms = us / 1000.0;
    if ms < 10.0 { format!("{ms:.1} ms") } else { format!("{ms:.0} ms") }
}

#[cfg(test)]
mod tests {
    use proto::pb::ops::v1::{Durations, NodeReport};

    use super::*;

    fn node(counts: [u64; 3]) -> NodeStatus {
        let bounds = [Some(1000), Some(10_000), None].into_iter().zip(counts);
        let buckets = bounds.map(|(up_to_us, count)| Bucket { up_to_us, count }).collect();
        let report = NodeReport { commit: Some(Durations { buckets }), ..NodeReport::default() };
        NodeStatus { report: Some(report), ..NodeStatus::default() }
    }

    #[test]
    fn a_quantile_is_estimated_from_what_was_added() {
        let added = requests_since(Some(&node([1000, 5, 0])), &node([1000, 15, 0]));
        assert_eq!([0.5, 1.0].map(|part| quantile(&added, part)), ["5.5 ms", "10 ms"]);
        let after_restart = requests_since(Some(&node([1000, 5, 0])), &node([0, 0, 3]));
        assert_eq!(quantile(&after_restart, 0.5), "> 10 ms");
        assert_eq!(quantile(&requests_since(None, &node([0, 0, 0])), 0.5), "-");
    }
}
