//! The acceptance tests. They run real clusters, in which each node is a set of processes. All these tests
//! are built into one program, so that the linker runs only once.
//!
//! The arguments of `#[test]` say what a test needs: see [`runner::Need`].

#[macro_use]
extern crate runner;

mod all_active;
mod backup;
mod booted;
mod busy_clients;
mod busy_files;
mod certificates;
mod client_machines;
mod command_line;
mod common;
mod ctdb;
mod data_safety;
mod demo;
mod entry_point;
mod failover;
mod false_greens;
mod false_reds;
mod full_disks;
mod gray_faults;
mod grpc;
mod guide;
mod hostile_voter;
mod installation;
mod joining;
mod late_storage;
mod linux_client;
mod many_clients;
mod many_opens;
mod membership;
mod moved_addresses;
mod no_harm;
mod old_backups;
mod ordinary_days;
mod own_devices;
mod prelude;
mod production;
mod quorum;
mod real_storage;
mod rebuilt_node;
mod reference;
mod report;
mod second_site;
mod setup;
mod site_faults;
mod slow_disks_and_cut_links;
mod timeout;
mod unsafe_shares;
mod vfs_modules;
mod waits;

use harness::samba::SambaTools;

/// The demo, which can also run as `holdfast`.
const PROGRAM: &str = env!("CARGO_BIN_EXE_all-programs");

/// Returns the Samba version that the running test has asked for in its `#[test]` attribute.
fn samba() -> SambaTools {
    runner::samba_version().map_or_else(SambaTools::find, SambaTools::in_root).unwrap()
}

fn main() -> std::process::ExitCode {
    runner::main()
}
