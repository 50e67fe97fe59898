//! Samba is missing, unknown or hangs, or its configuration allows no durable handles.

use std::fs;
use std::process::Command;

use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use runner::wait;
use shim_protocol::Database;

use crate::sidecar::{Sidecar, Site, assert_says, holdfast};
use crate::smbd::Smbd;

/// Starts a sidecar, and waits until the warnings in its status contain all of `texts`. Asserts that the
/// sidecar is still running.
fn assert_warns(site: &Site, command: Command, texts: &[&str]) -> Sidecar {
    let mut sidecar = Sidecar::spawn(command);
    let shown = || site.try_status().map_or_else(|error| error, |status| status["warnings"].to_string());
    wait::blocking_until!(texts.iter().all(|text| shown().contains(text)), "{texts:?} in {}", shown());
    assert!(!sidecar.has_ended(), "{}", sidecar.log());
    sidecar
}

/// Like [`assert_warns`], but replaces `smbd` with a shell script that has the given body.
fn assert_warns_of_smbd(body: &str, texts: &[&str]) -> (Site, Sidecar) {
    let site = Site::with_scripted_samba();
    site.script("smbd", body);
    let sidecar = assert_warns(&site, site.run(), texts);
    (site, sidecar)
}

#[test(Libtdb)]
fn an_unknown_version_is_reported_until_a_known_one_is_installed() {
    let texts = ["cannot take over handles", "Samba 4.99.0", "4.17, 4.19", "upgrade Holdfast"];
    let (site, _sidecar) = assert_warns_of_smbd("echo Version 4.99.0", &texts);
    site.script("smbd", "echo Version 4.22.1");
    let shown = || site.status()["warnings"].to_string();
    wait::blocking_until!(!shown().contains("4.99"), "{}", shown());
}

#[test(Libtdb)]
fn the_output_of_another_program_is_reported() {
    assert_warns_of_smbd("echo GNU coreutils 9.1", &["GNU coreutils 9.1", "smbd -V"]);
    assert_warns_of_smbd("echo cannot load libfoo >&2; exit 127", &["smbd -V", "cannot load libfoo"]);
}

#[test(Libtdb, Long)]
fn an_smbd_that_hangs_is_reported_after_a_timeout() {
    assert_warns_of_smbd("exec sleep 15", &["smbd -V", "has not ended within 10s"]);
}

/// The test makes the sidecar's search for open handles hang. It does so by replacing one of Samba's
/// databases with a FIFO, which blocks any reader.
#[test(Libtdb)]
fn a_node_answers_while_its_search_for_opens_hangs() {
    let site = Site::with_scripted_samba();
    mkfifo(&site.path(Database::OpenGlobal.file_name()), Mode::S_IRWXU).expect("a pipe");
    let _sidecar = site.start();
    let _smbd = Smbd::welcome(&site.run_dir);
    let address = site.address().to_string();
    let mut drain = Sidecar::spawn(holdfast(["nodes", "drain", "1", "--dry-run", "--address", &address]));
    while !drain.has_ended() {
        site.status();
    }
    assert_says(&drain.wait_for_end().stdout, &["node 1 has not said in time which of its handles"]);
}

#[test(Libtdb)]
fn a_missing_smbd_is_reported() {
    let site = Site::with_scripted_samba();
    let smbd = site.path("smbd");
    fs::remove_file(&smbd).expect("the script exists");
    let texts = [&smbd.display().to_string(), "No such file", "check that it is installed, and its path"];
    assert_warns(&site, site.run(), &texts);
}

#[test]
fn a_missing_testparm_is_reported() {
    let site = Site::with_scripted_samba();
    fs::remove_file(site.path("testparm")).expect("the script exists");
    let mut command = site.run();
    // Set PATH so that the real `testparm` is not found either. The `smbd` script still works, because it is
    // called by its full path and uses only a shell builtin.
    command.env("PATH", site.path("nothing-here"));
    assert_warns(&site, command, &["testparm", "No such file"]);
}

#[test(Samba)]
fn a_sidecar_waits_for_an_smb_conf_that_is_missing_or_unreadable() {
    let site = Site::with_real_samba();
    let smb_conf = site.path("smb.conf");
    let sidecar = Sidecar::spawn(site.run());
    let is_shown = |list: &str, text: &str| {
        let shown = || site.try_status().map_or_else(|error| error, |status| status[list].to_string());
        wait::blocking_until!(shown().contains(text), "{text:?} in {}", shown());
    };
    is_shown("notes", &format!("{} does not exist now", smb_conf.display()));
    fs::write(&smb_conf, "[global]\noplocks = perhaps\n").expect("a file");
    is_shown("warnings", "the configuration of Samba cannot be read");
    let directory = site.path("").display().to_string();
    fs::write(&smb_conf, format!("[global]\nlock directory = {directory}\nprivate dir = {directory}\n"))
        .expect("a file");
    sidecar.wait_for_log("waiting for smbd");
}
