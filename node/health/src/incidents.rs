//! Collects the problems that keep Holdfast from protecting this node's `smbd`, so that the status can show
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use proto::pb::ops::v1::Finding;
use statedb::ShareName;
use support::health_warning::Topic;
use tracing::{error, warn};

/// How long a problem is shown after its last report. Problems that persist are reported every second.
const SHOWN_FOR: Duration = Duration::from_secs(60);

/// The maximum number of problems shown. A limit is needed because messages can contain data from `smbd`, so
/// there can be any number of different messages.
const SHOWN_MAX: usize = 8;

/// The problem messages of each misconfigured share.
pub(crate) type ShareProblems = BTreeMap<ShareName, Vec<String>>;

/// The current problems.
#[derive(Debug, Default)]
pub struct Problems {
    /// The problems of `smbd` as a whole, ordered from the least to the most recently reported.
    seen: Mutex<Vec<Seen>>,
    /// The current problems of individual shares.
    in_shares: Mutex<ShareProblems>,
    /// The most recently refused tree connect for each topic.
    refusals: Mutex<BTreeMap<Topic, Refusal>>,
    /// The last time that Samba declined to grant a durable handle.
    not_granted: Mutex<Option<NotGranted>>,
}

#[derive(Debug)]
struct Seen {
    problem: String,
    at: Instant,
}

#[derive(Debug)]
struct NotGranted {
    share: ShareName,
    at: Instant,
}

#[derive(Debug)]
struct Refusal {
    shares: BTreeSet<ShareName>,
    why: String,
    at: Instant,
}

impl Problems {
    /// Adds a problem, and logs it if it is new. `problem` is a sentence for operators that names the remedy.
    pub(crate) fn report(&self, problem: String) {
        let mut seen = self.seen();
        match seen.iter().position(|known| known.problem == problem) {
            Some(known) => drop(seen.remove(known)),
            None => error!("{problem}"),
        }
        if seen.len() >= SHOWN_MAX {
            seen.remove(0);
        }
        seen.push(Seen { problem, at: Instant::now() });
    }

    /// Clears the problems of `smbd` as a whole. Called once `smbd` is protected.
    pub(crate) fn clear(&self) {
        self.seen().clear();
    }

    /// Replaces the problems of individual shares, and logs the new ones.
    pub(crate) fn set_share_problems(&self, problems: ShareProblems) {
        let mut before = self.in_shares.lock();
        let changed = problems.iter().filter(|(share, problems)| before.get(*share) != Some(*problems));
        changed.flat_map(|(_, problems)| problems).for_each(|problem| warn!("{problem}"));
        *before = problems;
    }

    /// Returns a message for each problem that affects this node's `smbd` as a whole.
    pub fn of_smbd(&self) -> Vec<String> {
        self.seen().iter().map(|seen| seen.problem.clone()).collect()
    }

    /// Returns a finding for each problem that affects an individual share. A section such as `[homes]` has
    /// other names among its clients, so its problems concern all shares.
    pub fn of_shares(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (share, problems) in &*self.in_shares.lock() {
            let scope = Some(share).filter(|share| share.as_str() != samba::config::HOMES);
            findings.extend(problems.iter().map(|problem| Topic::ShareOptions.in_shares(scope, problem)));
        }
        findings
    }

    /// Records that a tree connect to one of `shares` was refused. The status shows `why` after the words "it
    /// has refused a client because".
    pub(crate) fn note_refusal(&self, topic: Topic, shares: BTreeSet<ShareName>, why: String) {
        self.refusals.lock().insert(topic, Refusal { shares, why, at: Instant::now() });
    }

    /// Clears the earlier refusals for a share, because a client has now entered it successfully.
    pub(crate) fn note_entry(&self, share: &ShareName) {
        self.refusals.lock().retain(|_, refusal| !refusal.shares.contains(share));
    }

    /// Returns the refusals of tree connects from the last minute. A refusal is left out if a client has
    /// entered the share since then.
    pub fn recent_refusals(&self) -> Vec<Finding> {
        let refusals = self.refusals.lock();
        let recent = refusals.iter().filter(|(_, refusal)| refusal.at.elapsed() < SHOWN_FOR);
        let text = |refusal: &Refusal| format!("it has refused a client because {}", refusal.why);
        recent.map(|(topic, refusal)| topic.in_shares(&refusal.shares, text(refusal))).collect()
    }

    pub(crate) fn note_not_granted(&self, share: ShareName) {
        *self.not_granted.lock() = Some(NotGranted { share, at: Instant::now() });
    }

    /// Returns a finding if a client recently asked for a durable handle and did not get one. The finding is
    /// dropped once `has_any` says that the share has durable handles.
    pub fn not_granted(&self, has_any: impl Fn(&ShareName) -> bool) -> Option<Finding> {
        let mut last = self.not_granted.lock();
        last.take_if(|NotGranted { share, at }| at.elapsed() >= SHOWN_FOR || has_any(share));
        last.as_ref().map(|NotGranted { share, .. }| Topic::NotDurable.in_shares([share], format!(
            "a client of share {share} has asked for a durable handle, and got none: check the options for oplocks and leases, and each \"include\", with `testparm -sv`"
        )))
    }

    /// Discards the expired problems, and returns the locked list of the remaining ones.
    fn seen(&self) -> MutexGuard<'_, Vec<Seen>> {
        let mut seen = self.seen.lock();
        seen.retain(|seen| seen.at.elapsed() < SHOWN_FOR);
        seen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_is_listed_once_until_it_is_cleared() {
        let problems = Problems::default();
        problems.report("one".to_owned());
        problems.report("two".to_owned());
        problems.report("one".to_owned());
        assert_eq!(problems.of_smbd(), ["two", "one"]);
        problems.clear();
        assert!(problems.of_smbd().is_empty());
    }

    #[test]
    fn problems_of_shares_are_listed_until_they_are_fixed() {
        let problems = Problems::default();
        let of = |share: &str, problem: &str| (ShareName::new(share), vec![problem.to_owned()]);
        problems.set_share_problems([of("data", "one"), of("home", "two")].into());
        problems.clear();
        assert_eq!((problems.of_shares().len(), problems.of_smbd().len()), (2, 0));
        problems.set_share_problems([of("home", "two")].into());
        assert_eq!(problems.of_shares(), [Topic::ShareOptions.in_shares(["home"], "two")]);
    }

    #[test]
    fn a_refusal_is_listed_until_a_client_enters_its_share() {
        let problems = Problems::default();
        let share = ShareName::new("data");
        problems.note_refusal(Topic::Reclaim, [share.clone()].into(), "why".to_owned());
        problems.note_entry(&ShareName::new("other"));
        assert_eq!(problems.recent_refusals().len(), 1);
        problems.note_entry(&share);
        assert!(problems.recent_refusals().is_empty());
    }

    #[test]
    fn only_the_newest_problems_are_listed() {
        let problems = Problems::default();
        (0..100).for_each(|number| problems.report(number.to_string()));
        assert_eq!(problems.of_smbd().len(), SHOWN_MAX);
        assert_eq!(problems.of_smbd().last().map(String::as_str), Some("99"));
    }
}
