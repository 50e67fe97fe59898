//! A fault at each step of a move, while clients try to write at both sites.

use std::process::Stdio;

use harness::samba::SMB_PORT;
use proto::pb::ops::v1::PlacementRequest;
use proto::pb::smb::v1::{Job, JobStep};

use super::sites::{PACKAGES, PROJECTS, REMOTE, Sites, Writers};
use crate::prelude::*;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    HookFails,
    SourceDies,
    TargetDies,
    /// The command is killed, and the sidecars of both nodes restart.
    Restarts,
}

/// The steps, each with the name of the first run of the [`HOOK`] from then on.
const STEPS: [(JobStep, &str); 5] = [
    (JobStep::Prepare, "sync"),
    (JobStep::Disconnect, "sync-again"),
    (JobStep::Sync, "sync-again"),
    (JobStep::Release, "release"),
    (JobStep::TakeOver, "takeover"),
];

/// Waits while the file `hold-STEP` exists, and fails once if `fail-STEP` does.
const HOOK: &str = r#"step=$1
    [ "$1" = sync ] && [ -e prepared ] && step=sync-again
    while [ -e hold-$step ]; do touch held; sleep 0.05; done
    [ "$1" = sync ] && touch prepared
    ! rm fail-$step 2>/dev/null"#;

/// Holds a move just before it disconnects the clients.
const LAST_HOOK: &str = r#"while [ "$1" = sync ] && [ -e pause ]; do touch held; sleep 0.05; done"#;

async fn job(sites: &Sites, asked: usize) -> anyhow::Result<Job> {
    let request = PlacementRequest { share: PROJECTS.to_owned() };
    let placement = sites.cluster.0.operator(asked).await?.placement(request).await?;
    Ok(placement.into_inner().job.unwrap_or_default())
}

/// Tries to move the share away from the site `from`, with each fault at each step.
async fn try_all(from: usize, faults: &[Fault]) {
    let mut sites = Sites::start().await;
    let flags = make_dir(&sites.cluster.0.site().dir().join("flags"));
    for node in 0..3 {
        write_hook(&sites.cluster.0, node, "10-faults", &format!("cd {flags:?}; {HOOK}"));
        write_hook(&sites.cluster.0, node, "90-faults", &format!("cd {flags:?}; {LAST_HOOK}"));
    }
    let writers = Writers::start(&sites);
    for (fault, (step, name)) in faults.iter().flat_map(|fault| STEPS.map(|step| (*fault, step))) {
        if (fault, step) == (Fault::HookFails, JobStep::Disconnect) {
            continue;
        }
        eprintln!("{fault:?} at {step:?}");
        sites.start_all().await;
        let nodes = [sites.active().await, REMOTE];
        let (source, target, third) = (nodes[from], nodes[1 - from], 1 - nodes[0]);
        let name_of = |node| format!("files{}", node_id(node));
        let back = format!("shares move {PROJECTS} {} --force", name_of(source));
        wait::until!(sites.run(third, &back).await, "the share at its source");
        writers.wait_for(from).await;
        let _ = ["held", "prepared"].map(|flag| fs::remove_file(flags.join(flag)));
        let hold = flags.join(format!("hold-{name}"));
        fs::write(&hold, "").unwrap();
        let pause = flags.join("pause");
        if step == JobStep::Disconnect {
            fs::write(&pause, "").unwrap();
        }
        let client = Client::new(sites.cluster.0.credentials());
        let session = client.connect((sites.hosts()[from], SMB_PORT).into()).await.unwrap();
        let share = session.tree_connect(&sites.cluster.0.smbd(source).share_called(PROJECTS)).await.unwrap();
        let process = sites.cluster.0.smbd(source).child_of(session.client_address()).unwrap();

        let mut command =
            sites.cluster.0.holdfast(third, &["shares", "move", PROJECTS, &name_of(target), "--force"]);
        command.stdout(Stdio::null());
        let mut command = tokio::process::Command::from(command).kill_on_drop(true).spawn().unwrap();
        wait::until!(flags.join("held").exists(), "the hook");
        if step == JobStep::Disconnect {
            // This step has no hook. A process that does not exit holds it up for a second.
            kill(Pid::from_raw(process), Signal::SIGSTOP).unwrap();
            fs::remove_file(pause).unwrap();
        }
        wait::until!(job(&sites, third).await.is_ok_and(|job| job.step() >= step), "the step {step:?}");
        match fault {
            Fault::HookFails => fs::write(flags.join(format!("fail-{name}")), "").unwrap(),
            Fault::SourceDies => sites.cut_power(source),
            Fault::TargetDies => sites.cut_power(target),
            Fault::Restarts => {
                command.kill().await.unwrap();
                [source, target].into_iter().for_each(|node| restart_sidecar(&mut sites.cluster.0, node));
            }
        }
        fs::remove_file(hold).unwrap();
        drop(share);

        let has_ended = |job: &Job| job.step() == JobStep::Ended;
        let ended = wait::until!(job(&sites, third).await.ok().filter(has_ended), "the end of the move");
        let has_moved = ended.failure.is_none();
        let may_move = fault == Fault::Restarts || (fault == Fault::SourceDies && step >= JobStep::Release);
        assert_eq!(has_moved, may_move, "{ended:?}");
        assert!(fault == Fault::Restarts || command.wait().await.unwrap().success() == has_moved);
        if !has_moved {
            sites.cluster.0.wait_for_warning(third, "repeat the move").await.unwrap();
        }
        let current = sites.current(third).await;
        assert_eq!(current != from, has_moved);
        let elsewhere = writers.count(1 - current);
        sites.start_all().await;
        writers.wait_for(current).await;
        writers.assert_all_in(&sites.copies[current]);
        assert_eq!(writers.count(1 - current), elsewhere, "the other copy is writable");
    }
}

#[test(Samba, Networks, Packages(PACKAGES))]
fn no_fault_on_the_way_to_the_remote_node_loses_a_write_or_leaves_two_writable_copies() {
    in_network(try_all(0, &[Fault::HookFails, Fault::SourceDies, Fault::TargetDies, Fault::Restarts]));
}

#[test(Samba, Networks, Packages(PACKAGES))]
fn no_death_on_the_way_back_loses_a_write_or_leaves_two_writable_copies() {
    in_network(try_all(1, &[Fault::SourceDies, Fault::TargetDies]));
}
