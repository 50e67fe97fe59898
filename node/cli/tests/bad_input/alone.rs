//! A node refuses to share its data directory, address, id or run directory with another process. It ignores
//! SIGHUP.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use nix::sys::signal::{Signal, kill};
use runner::wait;

use crate::sidecar::{Sidecar, Site, assert_says, free_endpoint, refused};

#[test]
fn a_data_directory_in_use_is_refused() {
    let first = Site::alone();
    let mut running = first.form_cluster();
    let mut second = Site::alone();
    second.data_dir = first.data_dir.clone();
    let error = refused(second.run());
    assert_says(
        &error,
        &[&first.data_dir.display().to_string(), "in use by another process", "a directory of its own"],
    );
    running.assert_lives();
    running.stop();
}

#[test]
fn other_users_lose_their_access_to_a_data_directory_that_exists() {
    let site = Site::alone();
    fs::create_dir(&site.data_dir).expect("a directory");
    fs::set_permissions(&site.data_dir, Permissions::from_mode(0o755)).expect("it is ours");
    let _running = site.form_cluster();
    assert_eq!(fs::metadata(&site.data_dir).expect("it exists").permissions().mode() & 0o777, 0o700);
}

#[test]
fn a_second_sidecar_with_the_same_configuration_cannot_listen() {
    let site = Site::alone();
    let mut running = site.form_cluster();
    let error = refused(site.run());
    let address = site.address().to_string();
    assert_says(&error, &["cannot listen on", &address, "is another holdfast running as node 1?"]);
    running.assert_lives();
}

/// The test passes a listening socket to the sidecar in the way that systemd does. systemd uses this
/// mechanism both for the socket of a socket unit and for a socket that it keeps across a restart of the
/// sidecar.
#[test]
fn a_port_that_the_service_manager_holds_is_used() {
    let site = Site::alone();
    let held = std::net::TcpListener::bind(site.address()).expect("a free port");
    for _ in 0..2 {
        // The socket is passed as standard error, and the shell moves it to descriptor 3, where the sidecar
        // expects it.
        let command = site.run_after("exec 3<&2 2>&1; export LISTEN_FDS=1 LISTEN_PID=$$");
        let socket = std::os::fd::OwnedFd::from(held.try_clone().expect("a descriptor"));
        let sidecar = Sidecar::spawn_logging_to(command, Some(socket.into()));
        wait::blocking_until!(site.try_status().is_ok(), "{}", sidecar.output());
        sidecar.stop();
    }
}

#[test]
fn a_second_sidecar_with_the_same_id_is_refused() {
    let first = Site::alone();
    let mut running = first.form_cluster();
    let mut second = Site::alone();
    second.members = first.members.clone();
    second.listen = Some(free_endpoint());
    let error = refused(second.run());
    let address = first.address().to_string();
    assert_says(&error, &["another holdfast (node 1) answers at", &address, "correct node.toml"]);
    running.assert_lives();
}

#[test(Libtdb)]
fn a_run_directory_in_use_is_refused() {
    let first = Site::with_scripted_samba();
    let mut running = first.start();
    let mut second = Site::with_scripted_samba();
    second.run_dir = first.run_dir.clone();
    let error = refused(second.run());
    assert_says(
        &error,
        &[&first.run_dir.display().to_string(), "is another sidecar running?", "[samba] run_dir"],
    );
    running.assert_lives();
    crate::smbd::Smbd::welcome(&first.run_dir);
}

#[test(Libtdb)]
fn the_error_for_an_unusable_run_directory_names_it() {
    let mut site = Site::with_scripted_samba();
    let file = site.path("a-file");
    std::fs::write(&file, "").expect("a file");
    site.run_dir = file.join("run");
    let error = refused(site.run());
    assert_says(
        &error,
        &["cannot make", &site.run_dir.display().to_string(), "[samba] run_dir", "Not a directory"],
    );
}

#[test]
fn sighup_is_ignored_with_a_log_line() {
    let site = Site::alone();
    let mut running = site.form_cluster();
    for _ in 0..2 {
        kill(running.pid(), Signal::SIGHUP).expect("it runs");
    }
    running.wait_for_log("ignoring SIGHUP: there are no log files to reopen");
    wait::blocking_until!(site.status()["role"] == "leader", "its election");
    running.assert_lives();
    running.stop();
}
