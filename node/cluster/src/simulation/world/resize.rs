//! Nodes are added and removed during random faults. Unlike an operator, the simulator does not drain a node
//! before its removal, so the removed node must self-fence.

use std::ops::Range;
use std::sync::Arc;

use proto::pb::ops::v1::NewNode;
use proto::pb::ops::v1::change_nodes_request::Change;
use rand::RngExt;
use rand::seq::IteratorRandom;

use super::faults::Fault;
use super::{Node, SETTLE_TIMEOUT_MS, Summary, UNDISTURBED_MS, World};
use crate::members::Members;
use crate::simulation::clients::Violation;
use crate::simulation::network;
use crate::simulation::os::{Disk, Machine};

/// The seeds with membership changes that `cargo test` runs. Any seed above this range also simulates
/// membership changes.
pub(in crate::simulation) const RESIZE_SEEDS: Range<u64> = 2_000_000..2_000_001;

/// The number of membership changes in one run. Each adds or removes one node, and the cluster always has
/// three to five nodes.
const CHANGES: u64 = 4;

/// How often the simulator repeats its request to add or remove a node, until the change is complete.
const REQUEST_INTERVAL_MS: u64 = 100;

impl World {
    pub(super) fn run_resize(&mut self) -> Result<Summary, Violation> {
        self.begin()?;
        let mut members = self.newest_members().expect("all nodes run");
        for _ in 0..CHANGES {
            members = self.change_members(&members)?;
        }
        self.nodes.retain(|id, _| !members.is_removed(*id));
        self.end(2 * CHANGES)
    }

    /// Adds or removes one node, and injects a fault before the change. May inject a second fault at a random
    /// moment while the voters are joint, which means that both the old and the new set of voters are in
    /// effect.
    fn change_members(&mut self, before: &Members) -> Result<Arc<Members>, Violation> {
        if self.random.random() {
            (0..UNDISTURBED_MS).try_for_each(|_| self.step(false))?;
        }
        let mut wanted = before.regular();
        let change = if wanted.len() <= self.random.random_range(3..=4) {
            let id = before.last_node_id + 1;
            wanted.insert(id);
            self.add_machine(id, before);
            Change::Add(NewNode { name: String::new(), address: network::address(id).to_string() })
        } else {
            let id = *wanted.iter().choose(&mut self.random).expect("there are nodes");
            wanted.remove(&id);
            Change::Remove(id)
        };
        self.note(format!("{change:?}"));
        self.fault_without_lost_disk();
        let mut is_disturbed = false;
        for _ in 0..SETTLE_TIMEOUT_MS {
            if self.now_ms.is_multiple_of(REQUEST_INTERVAL_MS) {
                let asked =
                    self.nodes.values().filter_map(|node| node.process.as_ref()).choose(&mut self.random);
                asked.into_iter().for_each(|process| process.change_nodes(change.clone()));
            }
            self.step(false)?;
            let mut rafts = self.nodes.values().filter_map(|node| node.process.as_ref()?.raft());
            if !is_disturbed && rafts.any(|raft| raft.has_joint_voters()) && self.random.random_ratio(1, 8) {
                is_disturbed = true;
                self.fault_without_lost_disk();
            }
            let is_done = |members: &Arc<Members>| {
                members.position > before.position
                    && members.has_regular_voters()
                    && members.regular() == wanted
            };
            if let Some(members) = self.newest_members().filter(is_done) {
                return Ok(members);
            }
        }
        Err(format!("{change:?} does not complete: {:?}", self.newest_members()))
    }

    fn fault_without_lost_disk(&mut self) {
        self.may_have_fewer_voters = true;
        let fault = Fault::random(self, false);
        self.note(format!("{fault:?}"));
        fault.happen(self);
    }

    /// Starts a new machine that is not yet a member of the cluster.
    fn add_machine(&mut self, id: u64, members: &Members) {
        let like = self.nodes.values().next().expect("there are nodes").machine.clone();
        let disk = Disk::new(self.random.random(), super::SYNC_MAX_MS[1]);
        let machine = Machine { id, disk, wrong_s: Arc::default(), ..like };
        let configured = members.regular().into_iter().chain([id]).collect();
        let node = Node::new(machine, configured, self.dir.path());
        // Create the data directory now, because a fault may try to copy it before the process has started.
        std::fs::create_dir(&node.data_dir).expect("a new directory");
        self.nodes.insert(id, node);
        self.start(id);
    }

    /// The newest committed membership that a running node knows.
    fn newest_members(&self) -> Option<Arc<Members>> {
        let known = self.nodes.values().filter_map(|node| self.read_raft(node, |raft| raft.members()));
        known.max_by_key(|members| members.position)
    }
}
