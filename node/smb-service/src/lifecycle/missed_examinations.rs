//! Tells the cluster when no SMB service has been there to [examine](statedb::Examination) the files that
//! were being changed, as after a power cut of the site. Any program may have rewritten them since.
//!
//! A cluster manager such as Pacemaker starts `smbd` only after it has moved the volume. No program can reach
//! the files on the way, so the first `smbd` after such a move is in time, as it is when a hook moves it.

use std::sync::Arc;
use std::time::Duration;

use cluster::replica::Replica;
use parking_lot::Mutex;
use samba::config::ShareSection;
use statedb::{ClusterVersion, Command, Directory};
use support::mounts::{MountTable, Mounts};
use tokio::time::{Instant, sleep};

const INTERVAL: Duration = Duration::from_millis(500);

/// How long a cluster manager may take from the death of one service to the start of the next.
const MOVE_MAX: Duration = Duration::from_mins(2);

/// What this node knows of the last time that another node of its site ran an SMB service.
#[derive(Debug, Default)]
pub(crate) struct LastService(Mutex<Option<(Instant, Arc<Mounts>)>>);

impl LastService {
    /// Keeps the time, and the mounts that this machine had then. Never returns.
    pub(crate) async fn follow(&self, replica: &Replica, mounts: &MountTable) {
        loop {
            if has_other_service(replica) {
                let (mounts, _) = mounts.current().await;
                *self.0.lock() = Some((Instant::now(), mounts));
            }
            sleep(INTERVAL).await;
        }
    }

    /// Call this before a new SMB service registers, so that no node examines a file earlier.
    pub(crate) async fn report_gap(&self, replica: &Replica, mounts: &MountTable, shares: &[ShareSection]) {
        if has_other_service(replica) {
            return;
        }
        replica.caught_up().await;
        // A node of an earlier release cannot decode the command.
        if replica.timeouts().version() < ClusterVersion::V7 || has_other_service(replica) {
            return;
        }
        let (now, _) = mounts.current().await;
        let before = self.0.lock().take().filter(|(at, _)| at.elapsed() < MOVE_MAX);
        let has_moved = |share: &&ShareSection| {
            let known = share.fixed_directory().filter(|_| !share.bypasses_kernel()).zip(before.as_ref());
            known.is_some_and(|(directory, (_, before))| has_arrived(&directory, before, &now))
        };
        let except = shares.iter().filter(has_moved).map(|share| share.name.clone()).collect();
        replica.propose_until_answered(Command::MissExaminations { node: replica.id(), except }).await;
    }
}

fn has_other_service(replica: &Replica) -> bool {
    let others =
        replica.read(|state| Vec::from_iter(state.others_at_site_of(replica.id()).map(|(id, _)| id)));
    others.into_iter().any(|node| replica.runs_service(node))
}

/// Whether `directory` is on a disk that one machine mounts at a time, and that was not mounted `before`.
fn has_arrived(directory: &Directory, before: &Mounts, now: &Mounts) -> bool {
    now.lasting_of(directory.as_str().as_ref()).is_some_and(|mount| {
        mount.is_local_disk() && before.of_type(&mount.file_system).all(|it| it.device != mount.device)
    })
}

#[test]
fn only_a_local_disk_that_was_not_mounted_has_arrived() {
    let root = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n";
    let more = "2 1 147:0 / /moved rw - ext4 /dev/drbd0 rw\n\
                3 1 0:3 / /nas rw - nfs4 nas:/a rw\n\
                4 1 8:1 /srv /bound rw - ext4 /dev/sda1 rw";
    let (before, now) = (Mounts::parse(root.as_bytes()), Mounts::parse([root, more].concat().as_bytes()));
    for (directory, expected) in [("/moved/data", true), ("/srv", false), ("/nas", false), ("/bound", false)]
    {
        let directory = Directory::new(directory);
        assert_eq!(has_arrived(&directory, &before, &now), expected, "{directory}");
        assert!(!has_arrived(&directory, &now, &now));
    }
}
