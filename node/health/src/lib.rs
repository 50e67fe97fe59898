//! The health of a node and of its cluster.
//!
//! Each node keeps one table of [`Observations`], and every check writes its result there. A node's report is
//! made from that table alone. [`Verdict::of`] is a pure function of the reports and the replicated state. It
//! says for each share whether it is served now, and what would happen if its node died now. Remediation,
//! `status`, `doctor`, the check before a drain, `/readyz`, the metrics and `holdfast ui` all use its result.
//!
//! | module | question |
//! |---|---|
//! | `registry` | Which checks exist, when do they run and expire, and what do they prove? |
//! | `observation`, `observations` | What has each check of this node seen last? |
//! | `runner`, `incidents` | How do periodic checks and single events get into the table? |
//! | `topic` | Which kinds of findings exist, and what does each refute? |
//! | [`probe`] | Which results does remediation compare, and which clients depend on them? |
//! | `report`, [`reports`] | What does this node tell the others, and what have they told it? |
//! | `node`, `evidence`, [`waits`] | What is the input of the verdict? |
//! | `obligations` | Which obligations does each node have in each share, and which of them are proved? |
//! | `fitness` | What is each node fit for? |
//! | `shares` | What follows for one share? |
//! | [`prediction`] | Would one open come back? |
//! | `addresses` | What follows from clients that do not use a public address? |
//! | [`preference`] | Which nodes should get a public address before this one? |
//! | [`drain`], [`drill`] | Would a node's clients be worse off elsewhere? Has a failover worked? |
//! | `findings`, [`facts`], `copies` | What has been found, and which of it is shown? |
//!
//! # What must stay true
//!
//! The obligations follow from the configuration and the replicated opens, never from what a check has tried.
//! Each starts unproved, and a proof expires. So taking a proof away never makes the verdict better. A
//! finding does not expire with its check: "unknown" never replaces "known to be bad".

#![cfg_attr(not(test), warn(clippy::missing_errors_doc, clippy::too_many_lines))]

mod addresses;
mod copies;
mod draft;
pub mod drain;
pub mod drill;
mod evidence;
pub mod facts;
mod findings;
mod fitness;
mod incidents;
mod node;
mod obligations;
mod observation;
mod observations;
pub mod prediction;
pub mod preference;
pub mod probe;
mod registry;
mod report;
pub mod reports;
mod runner;
mod shares;
mod summary;
#[cfg(test)]
mod tests;
mod topic;
mod verdict;
pub mod waits;

pub use self::copies::ago;
pub use self::evidence::{Address, Evidence};
pub use self::facts::Kind;
pub use self::fitness::{Fitness, Judged};
pub use self::node::Node;
pub use self::observation::{Coverage, Found, Impact, Observation, Outcome, Reading, Scope, Untried};
pub use self::observations::Observations;
pub use self::registry::Check;
pub use self::summary::{counted, name_of};
pub use self::topic::{Effect, Topic};
pub use self::verdict::Verdict;
