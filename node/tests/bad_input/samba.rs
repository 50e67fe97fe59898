//! Samba is missing, unsupported or hangs, or its configuration allows no durable handles.

use std::fs;
use std::path::PathBuf;

use frame::Database;
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;

use crate::sidecar::{Samba, Sidecar, Site, assert_says, holdfast, installed_smbd, refused, wait_until};
use crate::smbd::Smbd;

/// Runs a node beside this `smbd`.
fn beside(site: &mut Site, smbd: PathBuf) -> Sidecar {
    site.samba = Some(Samba { smbd, smb_conf: site.path("smb.conf") });
    Sidecar::spawn(site.run())
}

fn refused_smbd(body: &str) -> String {
    let mut site = Site::alone();
    let smbd = site.script("smbd", body);
    let ended = beside(&mut site, smbd.clone()).wait_for_end();
    assert!(!ended.success);
    ended.assert_no_panic();
    assert_says(&ended.stderr, &["cannot serve the smbd on this node"]);
    ended.stderr
}

#[test]
fn an_unsupported_version_is_refused_with_a_list_of_the_supported_ones() {
    let error = refused_smbd("echo Version 4.99.0");
    assert_says(&error, &["Samba 4.99.0", "4.17.x", "install one of these"]);
}

#[test]
fn the_output_of_another_program_is_reported() {
    assert_says(&refused_smbd("echo GNU coreutils 9.1"), &["GNU coreutils 9.1", "smbd -V"]);
    assert_says(&refused_smbd("echo cannot load libfoo >&2; exit 127"), &["smbd -V", "cannot load libfoo"]);
}

#[test]
fn an_smbd_that_hangs_is_reported_after_a_timeout() {
    assert_says(&refused_smbd("exec sleep 600"), &["smbd -V", "has not ended within 10s"]);
}

/// A database of this `smbd` is a pipe, from which nothing can be read.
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
    assert_says(&drain.wait_for_end().stdout, &["node 1 cannot tell which of its handles are not durable"]);
}

#[test]
fn a_missing_smbd_is_reported() {
    let mut site = Site::alone();
    let smbd = site.path("no-smbd");
    let error = beside(&mut site, smbd.clone()).wait_for_end().stderr;
    assert_says(
        &error,
        &[&smbd.display().to_string(), "No such file", "check that it is installed, and its path"],
    );
}

#[test]
fn a_missing_testparm_is_reported() {
    let mut site = Site::alone();
    let smbd = site.script("smbd", "echo Version 4.17.12-Test");
    site.samba = Some(Samba { smbd, smb_conf: site.path("smb.conf") });
    let mut command = site.run();
    // The script is called by its path, and only uses a builtin of the shell.
    command.env("PATH", site.path("nothing-here"));
    assert_says(&refused(command), &["testparm", "No such file"]);
}

/// A node beside the real Samba of this machine.
fn beside_real_samba() -> Site {
    let smbd = installed_smbd();
    let mut site = Site::alone();
    site.samba = Some(Samba { smbd, smb_conf: site.path("smb.conf") });
    site
}

#[test(Samba)]
fn a_sidecar_waits_for_an_smb_conf_that_is_missing_or_unreadable() {
    let site = beside_real_samba();
    let (smb_conf, sidecar) = (site.path("smb.conf"), Sidecar::spawn(site.run()));
    let is_shown = |list: &str, text: &str| {
        let shown = || site.try_status().map_or_else(|error| error, |status| status[list].to_string());
        wait_until(|| shown().contains(text), || format!("{text:?} is not in {}", shown()));
    };
    is_shown("notes", &format!("{} does not exist now", smb_conf.display()));
    fs::write(&smb_conf, "[global]\noplocks = perhaps\n").expect("a file");
    is_shown("warnings", "the configuration of Samba cannot be read");
    let directory = site.path("").display().to_string();
    fs::write(&smb_conf, format!("[global]\nlock directory = {directory}\nprivate dir = {directory}\n"))
        .expect("a file");
    sidecar.wait_for_log("waiting for smbd");
}
