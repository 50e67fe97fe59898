//! The local part of the history: this node's counters, its steps in failovers, and recently closed opens. It
//! is lost at a restart. The permanent history is [`ReplicatedHistory`].

pub mod failovers;
pub mod opens;
pub mod reclaims;

use std::collections::BTreeMap;
use std::time::Instant;

use cluster::history::ReplicatedHistory;
use cluster::raft::{AppliedEntry, Observer};
use prometheus_client::registry::Registry;
use statedb::{NodeId, Outcome, Rejection};
use tokio::sync::watch;

use self::failovers::FailoverReports;
use self::opens::OpenHistory;
use self::reclaims::Reclaims;

/// This node's history of opens, failovers and reclaims.
#[derive(Debug, Default)]
pub struct History {
    /// Recently closed opens, and the reclaim attempts at this node. `holdfast handles explain` prints them.
    pub opens: OpenHistory,
    /// Counts of failovers, and this node's steps in them.
    pub failovers: FailoverReports,
    /// Counts of reclaims.
    pub reclaims: Reclaims,
    /// For each node, the last time that a different node asked to take over one of its shares and was
    /// refused.
    pub wanted_from: watch::Sender<BTreeMap<NodeId, Instant>>,
}

impl History {
    /// Adds the metrics of failovers, reclaims and conflicts.
    pub fn register_metrics(&self, registry: &mut Registry, replicated: &ReplicatedHistory) {
        self.reclaims.register_metrics(registry);
        self.failovers.register_metrics(registry, replicated);
    }
}

impl Observer for History {
    fn applied(&self, entries: &[AppliedEntry], are_new: bool) {
        self.opens.apply(entries);
        if !are_new {
            return;
        }
        for entry in entries {
            self.failovers.add(entry);
            entry.transitions.iter().for_each(|transition| self.reclaims.add(transition));
            self.reclaims.add_refused(entry.command(), &entry.outcome);
            if let Outcome::Rejected(Rejection::ShareServedElsewhere { owner, .. }) = &entry.outcome {
                self.wanted_from.send_modify(|wanted| _ = wanted.insert(owner.node, Instant::now()));
            }
        }
    }
}
