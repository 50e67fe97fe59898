//! A pipe between a program and its log file. Tests can pause the thread that reads from the pipe, to
//! simulate a hung journald.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, PipeWriter, Write},
    os::{fd::AsRawFd, unix::fs::OpenOptionsExt},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

/// How often a blocked reader checks whether it may continue.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A pipe, together with a background thread that copies each line from the pipe to a log file. The thread
/// ends once this value has been dropped and all writers have closed the pipe.
#[derive(Debug)]
pub(crate) struct LogPipe {
    writer: PipeWriter,
    is_blocked: Arc<AtomicBool>,
    /// Whether the reading thread has noticed `is_blocked` and paused.
    has_stopped: Arc<AtomicBool>,
}

impl LogPipe {
    pub(crate) fn to(mut file: File) -> io::Result<Self> {
        let (reader, writer) = io::pipe()?;
        let is_blocked = Arc::new(AtomicBool::new(false));
        let has_stopped = Arc::new(AtomicBool::new(false));
        let pipe =
            Self { writer, is_blocked: Arc::clone(&is_blocked), has_stopped: Arc::clone(&has_stopped) };
        thread::spawn(move || {
            for line in BufReader::new(reader).split(b'\n').map_while(Result::ok) {
                while is_blocked.load(Ordering::Relaxed) {
                    has_stopped.store(true, Ordering::Relaxed);
                    thread::sleep(POLL_INTERVAL);
                }
                has_stopped.store(false, Ordering::Relaxed);
                if !line.is_empty() {
                    let _ = file.write_all(&[&line[..], b"\n"].concat());
                }
            }
        });
        Ok(pipe)
    }

    pub(crate) fn writer(&self) -> io::Result<PipeWriter> {
        self.writer.try_clone()
    }

    /// Pauses or resumes the thread that reads from the pipe. When pausing it, also fills the pipe with empty
    /// lines, so that the program's next write blocks.
    pub(crate) fn block(&self, is_blocked: bool) -> io::Result<()> {
        self.is_blocked.store(is_blocked, Ordering::Relaxed);
        // Filling the pipe needs a non-blocking descriptor, so reopen the pipe through `/proc`. Duplicating
        // the descriptor would not work: duplicates share the `O_NONBLOCK` flag, so the logging program's
        // writes would become non-blocking too.
        let path = format!("/proc/self/fd/{}", self.writer.as_raw_fd());
        let mut filler = File::options().write(true).custom_flags(libc::O_NONBLOCK).open(path)?;
        let mut fill = || while filler.write(&[b'\n'; 4096]).is_ok() {};
        if is_blocked {
            // The reader drains one more buffer before it stops, so keep filling the pipe until it has
            // stopped.
            runner::wait::try_blocking_until!(
                {
                    fill();
                    self.has_stopped.load(Ordering::Relaxed)
                },
                "the reader to stop"
            )
            .map_err(io::Error::other)?;
            fill();
        }
        Ok(())
    }
}

impl Drop for LogPipe {
    fn drop(&mut self) {
        self.is_blocked.store(false, Ordering::Relaxed);
    }
}
