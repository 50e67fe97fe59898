//! The verdict in words.

use proto::pb::ops::v1::{Condition, OpenFiles, Outlook, Service, Wait};

use crate::verdict::Verdict;
use crate::waits::{awaited, who_waits};

impl Verdict {
    /// The verdict in one or two sentences.
    pub fn summary(&self) -> String {
        let shares: Vec<_> = self.relaxed_shares.iter().map(String::as_str).collect();
        self.sentences(&format!(" ({})", shares.join(", ")))
    }

    /// Like [`Self::summary`], but without share names, for readers who are not allowed to see them.
    pub fn public_summary(&self) -> String {
        self.sentences("")
    }

    fn sentences(&self, relaxed_shares: &str) -> String {
        let mut text = match self.condition {
            Condition::NotServing if !self.has_quorum => "NOT SERVING: the cluster has no quorum.".to_owned(),
            Condition::NotServing => "NOT SERVING: clients cannot use any share.".to_owned(),
            Condition::FailingOver => {
                format!("FAILING OVER: {}.", Vec::from_iter(self.waits.iter().map(waiting)).join("; "))
            }
            Condition::PartlyServing => {
                let failing = self.shares.iter().filter(|share| share.service() != Service::Served).count();
                format!("PARTLY SERVING: some clients are not served{}.", self.scope("in", failing))
            }
            Condition::WouldFail => {
                let failing =
                    self.shares.iter().filter(|share| share.outlook() >= Outlook::WouldFail).count();
                format!("Serving, but A FAILOVER WOULD FAIL{}.", self.scope("for", failing))
            }
            Condition::Unverified | Condition::Unspecified => "Serving, but a failover is unverified.".into(),
            Condition::NoSpare => "Serving, but without a spare: no more node may fail.".to_owned(),
            Condition::Protected => self.protected(relaxed_shares),
        };
        let is_partial = [Condition::WouldFail, Condition::Unverified].contains(&self.condition);
        if is_partial && self.open_files.total > 0 {
            text += &format!(" {}.", counted(&self.open_files));
        }
        let unhealthy = self.nodes.iter().filter(|node| node.is_unhealthy);
        unhealthy.fold(text, |text, node| format!("{text} Node {} is unhealthy.", node.node_id))
    }

    fn protected(&self, relaxed_shares: &str) -> String {
        let exception = match () {
            () if self.has_exceptions => ", except what the warnings name".to_owned(),
            () if self.relaxed_shares.is_empty() => String::new(),
            () => format!(", except new or dirty handles in shares without write-through{relaxed_shares}"),
        };
        let failures = match self.failure_tolerance {
            1 => "one more node may fail".to_owned(),
            more => format!("{more} more nodes may fail"),
        };
        format!("Protected{exception}: {}, and {failures}.", counted(&self.open_files))
    }

    /// Says how many of the shares are affected, unless all are.
    fn scope(&self, preposition: &str, affected: usize) -> String {
        match self.shares.len() {
            all if affected < all => format!(" {preposition} {affected} of {all} shares"),
            _ => String::new(),
        }
    }
}

/// Says how many open files would survive a failover.
pub fn counted(&OpenFiles { total, would_survive, unverified }: &OpenFiles) -> String {
    let files = if total == 1 { "file" } else { "files" };
    let doubt = if unverified > 0 { format!(" ({unverified} unverified)") } else { String::new() };
    match total {
        0 => "no file is open".to_owned(),
        _ => format!("{would_survive} of {total} open {files} would survive a failover{doubt}"),
    }
}

/// Says who waits, for how long, and for what.
fn waiting(wait: &Wait) -> String {
    format!("{} have waited {} s {}", who_waits(wait), wait.lasted_ms / 1000, awaited(wait))
}

/// The name of a constant of the API in JSON and in metrics: `no-spare` for `CONDITION_NO_SPARE`.
pub fn name_of(constant: &str) -> String {
    constant.split_once('_').map_or(constant, |(_, name)| name).to_lowercase().replace('_', "-")
}
