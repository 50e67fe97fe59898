//! Describes the condition of `clusterd` in this node's status and metrics.

use health::Topic;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::registry::Registry;
use proto::pb::clusterd::v1 as pb;
use proto::pb::ops::v1::Finding;
use statedb::{DATABASE_BYTES_MAX, State};
use support::metrics::gauge;

use super::{Clusterd, Condition, REPORTED_AFTER_MS, why_kept_out};

impl Clusterd {
    /// Returns the most important problem that this node's `clusterd` has, if any.
    pub(super) fn finding(&self, state: &State) -> Option<Finding> {
        if self.is_drained(state) {
            return Some(Topic::Drained.finding("its Samba cannot start while it is drained"));
        }
        let condition = self.condition.borrow();
        let status = match &*condition {
            Condition::Running(status) => status,
            Condition::Unknown => {
                return Some(Topic::Clusterd.while_joining("it is connecting to its clusterd"));
            }
            Condition::Dead => {
                let text = "its clusterd is not running, so Samba cannot start: see the log of clusterd";
                return Some(Topic::Clusterd.finding(text));
            }
        };
        let is_serving = status.is_serving && state.databases().cluster().member(self.replica.id()).is_some();
        let slow = status.peers.iter().find(|peer| peer.silent_ms.max(peer.behind_ms) >= REPORTED_AFTER_MS);
        Some(if let Some(why) = why_kept_out(state, status) {
            Topic::Clusterd.finding(why)
        } else if let Some(reason) = &status.import_due {
            Topic::Clusterd.finding(format!("its Samba cannot start: {reason}"))
        } else if let Some(pb::PeerStatus { node_id, .. }) = slow {
            let text = format!(
                "its clusterd waits for that of node {node_id}: check that node, and the network between the two"
            );
            match is_serving {
                true => Finding { peer_id: Some(*node_id), ..Topic::Databases.finding(text) },
                false => Topic::Clusterd.while_joining(text),
            }
        } else if !is_serving {
            Topic::Clusterd.while_joining("its clusterd has not joined the others yet")
        } else if let Some(path) = &status.modified_file {
            let text = format!(
                "another program has changed or removed {path}: drain the node, and restart holdfast-clusterd, which rebuilds the file"
            );
            Topic::Databases.finding(text)
        } else if self.late_ticks.borrow().count_ones() > u64::BITS / 3 {
            let text =
                "its clusterd is slow, which delays the opens of all nodes: check its load, or drain it";
            Topic::Slow.finding(text)
        } else if let Some(path) = &status.newer_copy {
            let text = format!(
                "users, passwords or shares may have gone back: {path} has changes that the cluster lacks. To restore them, run `holdfast databases import --replace {path}` there, which discards the later changes of these databases. Then, or instead, remove that directory"
            );
            Topic::Setup.finding(text)
        } else if let Some(warning) = &status.warning {
            Topic::Setup.finding(warning)
        } else if state.databases().bytes() > DATABASE_BYTES_MAX / 5 * 4 {
            Topic::Setup.finding("the persistent databases are 80 % full: delete users or id mappings")
        } else if status.version != self.version {
            let text = format!(
                "its clusterd is still version {}: drain the node, and restart holdfast-clusterd",
                status.version
            );
            Topic::Setup.finding(text)
        } else {
            return None;
        })
    }

    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        let (members, bytes) =
            self.replica.read(|state| (state.databases().cluster().members.len(), state.databases().bytes()));
        registry.register("clusterd_members", "Number of nodes sharing Samba's databases", gauge(members));
        registry.register("clusterd_persistent_bytes", "The size of the persistent databases", gauge(bytes));
        if let Condition::Running(status) = &*self.condition.borrow() {
            let help =
                "Records in Samba's volatile databases on this node, including empty records and copies";
            registry.register("clusterd_records", help, gauge(status.records));
            registry.register(
                "clusterd_pulls",
                "Samba database records that clusterd has moved to this node from other nodes",
                ConstCounter::new(status.pulls),
            );
        }
    }
}
