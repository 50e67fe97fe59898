//! A queue that buffers log lines on their way to standard error.
//!
//! The reader of standard error may hang or be gone, and its disk may be full. None of this must delay the
//! renewal of a lease, so a dedicated thread does all writes. A line that does not fit into the queue, or
//! whose write fails, is dropped and counted.
//!
//! The crate `tracing-appender` is not used, because it limits its queue by lines instead of bytes, and does
//! not count failed writes. It also prints a message to standard output if its last flush times out. Under
//! systemd, standard output is the same socket as standard error, so that write would block too.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::registry::Registry;
use tracing::error;

/// The capacity of the log queue, in bytes. The sidecar logs about this much when a node that has 20,000 open
/// handles dies.
const QUEUED_BYTES_MAX: usize = 4 * 1024 * 1024;

/// How long an exiting process waits for its last log lines to be written. The timeout is short because,
/// during a restart, `smbd` has to wait until the next sidecar is running.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(200);

/// The log queue of this process. It is global because standard error is.
pub static LOG: LogQueue = LogQueue::new(QUEUED_BYTES_MAX);

/// Lines that wait for the writing thread.
#[derive(Debug)]
pub struct LogQueue {
    bytes_max: usize,
    /// This lock is never held while writing to the output, which may block.
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug)]
struct State {
    lines: VecDeque<Vec<u8>>,
    /// The total bytes in `lines` and in the line that is being written.
    bytes: usize,
    dropped: u64,
}

impl LogQueue {
    const fn new(bytes_max: usize) -> Self {
        let state = Mutex::new(State { lines: VecDeque::new(), bytes: 0, dropped: 0 });
        Self { bytes_max, state, changed: Condvar::new() }
    }

    /// Adds a line, or drops it if the queue is full.
    pub(crate) fn push(&self, line: Vec<u8>) {
        let mut state = self.state();
        if state.bytes + line.len() > self.bytes_max {
            state.dropped += 1;
            return;
        }
        state.bytes += line.len();
        state.lines.push_back(line);
        self.changed.notify_all();
    }

    /// Queues the last message of this process, and drops older lines if it needs room. Then waits up to
    /// `FLUSH_TIMEOUT` until everything is written.
    pub fn finish(&self, last: Option<String>) {
        let mut state = self.state();
        if let Some(last) = last {
            while state.bytes + last.len() > self.bytes_max / 2
                && let Some(oldest) = state.lines.pop_front()
            {
                state.bytes -= oldest.len();
                state.dropped += 1;
            }
            state.bytes += last.len();
            state.lines.push_back(last.into_bytes());
            self.changed.notify_all();
        }
        drop(self.changed.wait_timeout_while(state, FLUSH_TIMEOUT, |state| state.bytes > 0));
    }

    /// Writes the queued lines to `out`. If lines were dropped, logs their number once `out` works again.
    /// Never returns.
    pub fn write_to(&self, mut out: impl Write) {
        let mut reported = 0;
        loop {
            let waited = self.changed.wait_while(self.state(), |state| state.lines.is_empty());
            let line = waited.unwrap_or_else(PoisonError::into_inner).lines.pop_front().unwrap_or_default();
            let is_written = out.write_all(&line).is_ok();
            let mut state = self.state();
            state.bytes -= line.len();
            state.dropped += u64::from(!is_written);
            let is_idle = state.bytes == 0;
            let dropped = state.dropped;
            drop(state);
            if is_idle {
                self.changed.notify_all();
            }
            if is_idle && is_written && dropped > reported {
                error!(lines = dropped - reported, "dropped log lines: standard error was blocked or failed");
                reported = dropped;
            }
        }
    }

    /// Registers the metric that counts dropped lines.
    pub fn register_metrics(&self, registry: &mut Registry) {
        let help = "Log lines that were dropped because standard error was blocked or failed";
        registry.register("log_lines_dropped", help, ConstCounter::new(self.state().dropped));
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Each call of `write` queues one line.
impl Write for &LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_new_lines_but_takes_the_last_words() {
        let queue = LogQueue::new(20);
        (0..10).for_each(|line| queue.push(format!("line {line}\n").into_bytes()));
        assert_eq!(queue.state().lines, [b"line 0\n", b"line 1\n"]);
        assert_eq!(queue.state().dropped, 8);

        // `finish` must return even though no thread writes the lines.
        queue.finish(Some("failed\n".to_owned()));
        assert_eq!(queue.state().lines, [b"failed\n"]);
    }
}
