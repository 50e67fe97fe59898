//! Tests of the list of public addresses. No `smbd` runs in these tests, so no address is ever added to an
//! interface.

use std::fs;
use std::process::Command;

use crate::sidecar::{Sidecar, Site, assert_says, end, holdfast, refused};
use runner::wait;

/// Builds a `holdfast addresses` command for the given test node.
fn addresses(site: &Site, arguments: &str) -> Command {
    let mut command = holdfast(["addresses"]);
    command.args(arguments.split(' ')).arg("--config").arg(site.path("holdfast.toml"));
    command
}

#[track_caller]
fn output(command: Command) -> String {
    let ended = end(command);
    assert!(ended.success, "{}", ended.stderr);
    ended.stdout
}

/// Starts a file server with one public address in its configuration file, and waits until it has saved the
/// cluster's list of public addresses.
fn start_with_initial_list(site: &Site) -> Sidecar {
    let run = site.run();
    let config = fs::read_to_string(site.config()).unwrap();
    let with_list = "[cluster]\npublic_addresses = [{ address = \"203.0.113.8\" }]\n";
    site.write_config(&config.replace("[cluster]\n", with_list));
    let sidecar = Sidecar::spawn_until(run, "waiting for smbd");
    wait::blocking_until!(site.data_dir.join("addresses.json").exists(), "a saved list: {}", sidecar.log());
    sidecar
}

#[test(Libtdb)]
fn the_addresses_of_the_file_are_adopted_once_and_then_need_no_file() {
    let site = Site::with_scripted_samba();
    start_with_initial_list(&site).stop();
    fs::remove_file(site.data_dir.join("addresses.json")).unwrap();

    let sidecar = site.start();
    assert_says(&output(addresses(&site, "list")), &["203.0.113.8"]);
    output(addresses(&site, "remove 203.0.113.8"));
    sidecar.stop();

    let _sidecar = start_with_initial_list(&site);
    assert_eq!(output(addresses(&site, "list --output json")), "");
    assert_says(&site.status()["notes"].to_string(), &["public_addresses", "has no effect"]);
}

#[test(Libtdb)]
fn concurrent_changes_of_the_addresses_all_take_effect() {
    let site = Site::with_scripted_samba();
    let _sidecar = start_with_initial_list(&site);
    let changes = [
        "add 203.0.113.9/24 --interface lo",
        "add 203.0.113.10/24 --interface lo --prefer 1 --share plans",
        "remove 203.0.113.8",
    ];
    for running in changes.map(|change| Sidecar::spawn(addresses(&site, change))) {
        let ended = running.wait_for_end();
        assert!(ended.success, "{}", ended.stderr);
    }
    let list = output(addresses(&site, "list --output json"));
    assert_eq!(list.lines().count(), 2, "{list}");
    assert_says(&list, &["203.0.113.9", r#""prefix":24"#, r#""preferred_node":1"#, r#"["plans"]"#]);
}

#[test(Libtdb)]
fn a_wrong_change_of_the_addresses_is_refused_with_its_reason() {
    let site = Site::with_scripted_samba();
    let _sidecar = start_with_initial_list(&site);
    let before = output(addresses(&site, "list"));
    for (arguments, reason) in [
        ("add files", "is not an IP address"),
        ("add 203.0.113.9/33", "between 1 and 32"),
        ("add 224.0.0.1", "cannot connect to 224.0.0.1"),
        ("add 203.0.113.9", "its prefix and interface"),
        ("add 203.0.113.9/24 --interface ../lo", "is not the name of an interface"),
        ("add 203.0.113.9/24 --interface missing0", "no interface missing0"),
        ("add 203.0.113.9/24 --interface lo --prefer 7", "no such node"),
        ("remove 203.0.113.9", "is not a public address"),
    ] {
        assert_says(&refused(addresses(&site, arguments)), &[reason]);
    }
    assert_eq!(output(addresses(&site, "list")), before);
}

#[test]
fn a_voter_refuses_to_change_the_addresses() {
    let site = Site::alone();
    let _sidecar = Sidecar::spawn_until(site.run(), "this node votes");
    wait::blocking_until!(site.status()["cluster_version"] != 0, "a leader");
    for change in ["add 203.0.113.9/24 --interface lo", "remove 203.0.113.9"] {
        assert_says(&refused(addresses(&site, change)), &["has no Samba", "on a file server"]);
    }
}
