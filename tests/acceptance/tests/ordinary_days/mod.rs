//! Runs the events in `events.txt` while clients work. Any harm that occurs only with Holdfast fails the
//! test. The header of `events.txt` explains how to run and add events.
//!
//! To save processor time, one cluster is reused until an event does harm. Only then is that event repeated
//! without Holdfast, as a control.

mod clients;
mod day;
mod events;
mod harm;

use std::{env, slice, thread};

use harness::{cluster::Clustering, cluster_fs::FsKind};

use self::{
    day::{Day, Fence, Outcome},
    events::{Event, Flag},
    harm::Harm,
};
use crate::prelude::*;

/// Returns a key that is equal for events that can run on the same cluster. Events with `Flag::FailsClients`
/// move clients to another node, so these clients have to reclaim their handles. Such events do not share a
/// cluster with the others, because an earlier event may have made a handle's sync fail, and that handle
/// could then not be reclaimed.
fn group(event: &Event) -> (bool, bool) {
    (event.has(Flag::Domain), event.has(Flag::FailsClients))
}

/// Runs events on a new cluster, until one of them does harm or needs a different cluster. Returns at least
/// one outcome. An outcome is `None` after a panic, for example because a script failed.
fn run_on_one_cluster(options: ClusterOptions, fence: Fence, events: &[Event]) -> Vec<Option<Outcome>> {
    let mut outcomes = Vec::new();
    let run = || {
        in_network(async {
            let first = &events[0];
            let mut day = Day::start(options, fence, first).await;
            for event in events.iter().take_while(|event| group(event) == group(first)) {
                let outcome = day.run(event).await;
                // Do not reuse a cluster in which a node has been marked unhealthy. If the node became
                // unhealthy a second time, Holdfast's remediation would last longer, and the test would blame
                // the next event for that.
                let is_as_new = outcome.is_harmless() && !outcome.logs.contains("this node is unhealthy");
                outcomes.push(Some(outcome));
                if !is_as_new {
                    break;
                }
            }
        });
    };
    // Each cluster runs on its own thread, and therefore in its own network namespace.
    if thread::scope(|scope| scope.spawn(run).join().is_err()) {
        outcomes.push(None);
    }
    outcomes
}

/// Compares an outcome with that of the control, and prints the result. Returns whether the event has passed.
fn judge(options: &ClusterOptions, event: &Event, outcome: Option<Outcome>) -> bool {
    let Some(outcome) = outcome else {
        eprintln!("FAILED {}: see the panic above", event.name);
        return false;
    };
    let mut line = format!("longest wait {:.1?}, harm {}", outcome.longest_wait, list(&outcome.harms));
    let mut blamed = outcome.harms;
    blamed.retain(|harm| !harm.is_allowed_by(event));
    if !blamed.is_empty() || env::var("CONTROL").is_ok_and(|when| when == "always") {
        let mut controls =
            run_on_one_cluster(options.clone().unprotected(), Fence::None, slice::from_ref(event));
        let Some(control) = controls.remove(0) else {
            eprintln!("FAILED {}: {line}; the control has panicked\n{}", event.name, outcome.logs);
            return false;
        };
        blamed.retain(|harm| !control.harms.contains(harm));
        line += &format!(", in the control {}, only with Holdfast {}", list(&control.harms), list(&blamed));
    }
    if let Some(why) = &outcome.not_green {
        line += &format!(", not green afterwards: {why}");
    }
    let has_held = blamed.is_empty() && outcome.not_green.is_none();
    match has_held {
        true => eprintln!("held {}: {line}", event.name),
        false => eprintln!("FAILED {}: {line}\n{}", event.name, outcome.logs),
    }
    has_held
}

fn list(harms: &[Harm]) -> String {
    format!("[{}]", Vec::from_iter(harms.iter().map(Harm::to_string)).join(", "))
}

/// Runs the events with these names, or all if there is no name.
fn try_events(options: ClusterOptions, fence: Fence, names: &str) {
    let mut options = options.with_time_for_sidecars();
    if let Some(program) = env::var_os("OTHER_BUILD") {
        options.release = Release::Build(program.into());
    }
    let mut events = Event::named(&env::var("EVENTS").unwrap_or(names.to_owned()));
    let other_topology =
        if options.clustering == Clustering::Separate { Flag::Clustered } else { Flag::Separate };
    events.retain(|event| !event.has(other_topology) && event.has(Flag::RealStorage) == options.fs.is_some());
    let has_ctdbd = options.clustering != Clustering::Separate && !options.clusterd;
    events.retain(|event| !(has_ctdbd && event.has(Flag::WithoutLease)));
    events.sort_by_key(group);

    let mut failed = Vec::new();
    let mut remaining = events.iter();
    while !remaining.as_slice().is_empty() {
        let outcomes = run_on_one_cluster(options.clone(), fence, remaining.as_slice());
        for (outcome, event) in outcomes.into_iter().zip(&mut remaining) {
            if !judge(&options, event, outcome) {
                failed.push(&event.name);
            }
        }
    }
    assert!(failed.is_empty(), "of {} events: {failed:?}", events.len());
}

#[test(Samba, Networks, Ci)]
fn a_full_server_a_missing_directory_and_a_restarted_sidecar_harm_nobody() {
    try_events(pair(), Fence::Agent, "full-server share-before-its-directory sidecar-restart");
}

#[test(Samba, Networks, Manual)]
fn no_event_does_harm_with_separate_servers() {
    try_events(separate(), Fence::None, "");
}

#[test(Samba, Networks, Manual)]
fn no_event_does_harm_on_the_pair_with_a_fence() {
    try_events(pair(), Fence::Agent, "");
}

#[test(Samba, Ctdb, Networks, Manual)]
fn no_event_does_harm_with_all_nodes_active() {
    try_events(all_active(), Fence::None, "");
}

#[test(Samba, Ctdb, Networks, Manual)]
fn no_event_does_harm_with_all_nodes_active_and_a_fence() {
    try_events(all_active(), Fence::Agent, "");
}

#[test(Samba, Ctdb, Networks, Manual)]
fn no_event_does_harm_beside_ctdb() {
    try_events(with_ctdb(), Fence::None, "");
}

#[test(Samba, Ctdb, Networks, Manual)]
fn no_event_does_harm_beside_ctdb_with_a_fence() {
    try_events(with_ctdb(), Fence::Agent, "");
}

#[test(Samba, Ctdb, Ceph, Manual)]
fn other_programs_on_cephfs_are_not_harmed() {
    try_events(ClusterOptions { fs: Some(FsKind::Cephfs.into()), ..all_active() }, Fence::None, "");
}

#[test(Samba, Ctdb, Gluster, Manual)]
fn other_programs_on_glusterfs_are_not_harmed() {
    try_events(ClusterOptions { fs: Some(FsKind::Glusterfs.into()), ..all_active() }, Fence::None, "");
}
