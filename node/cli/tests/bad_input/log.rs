//! The sidecar must neither be delayed nor exit if its standard error is blocked, closed or full.

use std::fs::File;
use std::io::{self, BufRead, BufReader, PipeReader, PipeWriter, Write};

use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::signal::{Signal, kill};

use crate::sidecar::{Sidecar, Site};

/// A pipe to which nothing more can be written.
fn full_pipe() -> (PipeReader, PipeWriter) {
    let (reader, mut writer) = io::pipe().unwrap();
    let size = fcntl(&writer, FcntlArg::F_GETPIPE_SZ).unwrap();
    writer.write_all(&vec![b'\n'; size.try_into().unwrap()]).unwrap();
    (reader, writer)
}

fn wait_for_leader(site: &Site) {
    let has_leader = || site.try_status().is_ok_and(|status| status["leader"] == 1);
    runner::wait::blocking_until!(has_leader(), "{:?}", site.try_status());
}

#[test]
fn a_sidecar_serves_and_stops_cleanly_whatever_happens_to_its_log() {
    let (_unread, blocked) = full_pipe();
    let (_, closed) = io::pipe().unwrap();
    let full = File::options().write(true).open("/dev/full").unwrap();
    for log in [blocked.into(), closed.into(), full.into()] {
        let site = Site::alone();
        let sidecar = Sidecar::spawn_logging_to(site.run(), Some(log));
        wait_for_leader(&site);
        sidecar.stop();
    }
}

#[test]
fn a_sidecar_that_cannot_start_exits_although_its_log_is_blocked() {
    let site = Site::alone();
    let (_unread, blocked) = full_pipe();
    std::fs::write(&site.data_dir, "not a directory").unwrap();
    assert_eq!(Sidecar::spawn_logging_to(site.run(), Some(blocked.into())).wait_for_end().exit_code, Some(1));
}

#[test]
fn dropped_lines_are_reported_when_the_log_works_again() {
    let site = Site::alone();
    let fifo = site.path("log");
    nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let reader = File::options().read(true).write(true).open(&fifo).unwrap();
    let writer = File::options().write(true).open(&fifo).unwrap();
    drop(reader);
    let sidecar = Sidecar::spawn_logging_to(site.run(), Some(writer.into()));
    wait_for_leader(&site);

    let reader = BufReader::new(File::open(&fifo).unwrap());
    // Send SIGHUP to make the sidecar write a log line.
    kill(sidecar.pid(), Signal::SIGHUP).unwrap();
    assert!(reader.lines().any(|line| line.unwrap().contains("dropped log lines")));
}
