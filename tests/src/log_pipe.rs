//! A pipe between a program and its log file, whose reader can hang as journald can.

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

/// Copies lines to a file until it is dropped and all writers have ended.
#[derive(Debug)]
pub(crate) struct LogPipe {
    writer: PipeWriter,
    is_blocked: Arc<AtomicBool>,
}

impl LogPipe {
    pub(crate) fn to(mut file: File) -> io::Result<Self> {
        let ((reader, writer), is_blocked) = (io::pipe()?, Arc::new(AtomicBool::new(false)));
        let pipe = Self { writer, is_blocked: Arc::clone(&is_blocked) };
        thread::spawn(move || {
            for line in BufReader::new(reader).split(b'\n').map_while(Result::ok) {
                while is_blocked.load(Ordering::Relaxed) {
                    thread::sleep(POLL_INTERVAL);
                }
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

    /// Stops or resumes reading. A blocked pipe is filled with empty lines, so that the next write waits.
    pub(crate) fn block(&self, is_blocked: bool) -> io::Result<()> {
        self.is_blocked.store(is_blocked, Ordering::Relaxed);
        // Opened anew: with a duplicate, O_NONBLOCK would also apply to the program.
        let path = format!("/proc/self/fd/{}", self.writer.as_raw_fd());
        let mut filler = File::options().write(true).custom_flags(libc::O_NONBLOCK).open(path)?;
        while is_blocked && filler.write(&[b'\n'; 4096]).is_ok() {}
        Ok(())
    }
}

impl Drop for LogPipe {
    fn drop(&mut self) {
        self.is_blocked.store(false, Ordering::Relaxed);
    }
}
