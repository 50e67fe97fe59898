//! The in-memory history of opens and nodes, for operators. It observes applied entries, and affects no
//! decision of the cluster.

pub mod failovers;
pub mod opens;
pub mod reclaims;

use std::collections::BTreeMap;
use std::time::Instant;

use prometheus_client::registry::Registry;
use statedb::{NodeId, Outcome, Rejection};
use tokio::sync::watch;

use self::failovers::FailoverHistory;
use self::opens::OpenHistory;
use self::reclaims::Reclaims;
use crate::cluster::raft::{AppliedEntry, Observer};

/// This node's history of opens, failovers and reclaims.
#[derive(Debug, Default)]
pub struct History {
    /// Closed opens, and reclaim attempts at this node: what `holdfast handles explain` prints.
    pub opens: OpenHistory,
    /// What `holdfast failovers` prints.
    pub failovers: FailoverHistory,
    /// Counts of reclaims.
    pub reclaims: Reclaims,
    /// For each serving node: when another node last requested one of its shares, and was refused.
    pub wanted_from: watch::Sender<BTreeMap<NodeId, Instant>>,
}

impl History {
    pub(crate) fn register_metrics(&self, registry: &mut Registry) {
        self.reclaims.register_metrics(registry);
        self.failovers.register_metrics(registry);
    }
}

impl Observer for History {
    fn applied(&self, entries: &[AppliedEntry], are_new: bool) {
        self.opens.apply(entries);
        self.failovers.apply(entries, are_new);
        for entry in entries.iter().filter(|_| are_new) {
            entry.transitions.iter().for_each(|transition| self.reclaims.add(transition));
            self.reclaims.add_refused(entry.command(), &entry.outcome);
            if let Outcome::Rejected(Rejection::ShareServedElsewhere { owner, .. }) = &entry.outcome {
                self.wanted_from.send_modify(|wanted| _ = wanted.insert(owner.node, Instant::now()));
            }
        }
    }

    fn replaced(&self) {
        self.failovers.replaced();
    }
}
