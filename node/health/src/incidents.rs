//! Records single events, such as the refusal of a client. Each is shown until its lifetime ends, or until
//! a later event shows that its cause is gone.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use proto::pb::ops::v1::Finding;
use statedb::ShareName;
use tracing::error;

use crate::observation::{Observation, Scope};
use crate::observations::{Observations, Row, Table};
use crate::registry::Check;
use crate::topic::Topic;

/// The maximum number of incidents that are kept for one check. A limit is needed because their kinds can
/// contain data from `smbd`.
const INCIDENTS_MAX: usize = 8;

impl Observations {
    /// Records an incident, which replaces an earlier one of the same `kind`. Returns whether there was none.
    pub fn note_incident(&self, check: Check, kind: &str, finding: Finding) -> bool {
        let now = Instant::now();
        let scope = Scope::Kind(kind.to_owned());
        let mut table = self.table.lock();
        let earlier = table.rows.remove(&(check, scope.clone()));
        let others = || table.rows_of(check);
        if others().count() >= INCIDENTS_MAX
            && let Some(oldest) =
                others().min_by_key(|(_, row)| row.last.tried_at).map(|(key, _)| key.clone())
        {
            table.rows.remove(&oldest);
        }
        table.put(check, scope, Some(now), Arc::new(Some(finding).into()));
        earlier.is_none_or(|row| row.has_expired(now))
    }

    /// Removes the incidents of a check for which `is_over` is true. It must not use this table.
    pub fn retract(&self, check: Check, is_over: impl Fn(&Observation) -> bool) {
        let mut table = self.table.lock();
        let own = table.rows_of(check);
        let over = Vec::from_iter(own.filter(|(_, row)| is_over(&row.last)).map(|(key, _)| key.clone()));
        for key in over {
            table.rows.remove(&key);
        }
    }

    /// Records a problem of `smbd` as a whole, and logs it if it is new. `problem` is a sentence for
    /// operators that names the remedy.
    pub fn note_smbd_problem(&self, problem: &str) {
        if self.note_incident(Check::Smbd, problem, Topic::Smbd.finding(problem)) {
            error!("{problem}");
        }
    }

    /// Records that a tree connect to one of `shares` was refused. The status shows `why` after the words "it
    /// has refused a client because".
    pub fn note_refusal(&self, topic: Topic, shares: &BTreeSet<ShareName>, why: &str) {
        let finding = topic.in_shares(shares, format!("it has refused a client because {why}"));
        self.note_incident(Check::Refusal, topic.id(), finding);
    }

    /// Clears the earlier refusals for a share, because a client has now entered it.
    pub fn note_entry(&self, share: &ShareName) {
        self.retract(Check::Refusal, |refusal| refusal.shares().any(|refused| refused == share.as_str()));
    }

    /// Records that an SMB1 client was refused. Other clients of the share do not clear that.
    pub fn note_smb1_client(&self, share: &ShareName, client: &str) {
        let text = format!(
            "it has refused the SMB1 client {client} in share {share}: let that device use SMB2, or give it a share in [samba] unprotected_shares"
        );
        self.note_incident(Check::Smb1Client, share.as_str(), Topic::Clients.in_shares([share], text));
    }

    /// Records that a client has asked for a durable handle, and got none.
    pub fn note_not_granted(&self, share: &ShareName) {
        let text = format!(
            "a client of share {share} has asked for a durable handle, and got none: check the options for oplocks and leases, and each \"include\", with `testparm -sv`"
        );
        self.note_incident(Check::NotGranted, "", Topic::NotDurable.in_shares([share], text));
    }

    /// Clears [`Self::note_not_granted`] if `has_any` says that the share has durable handles now.
    pub fn note_durable_handles(&self, has_any: impl Fn(&ShareName) -> bool) {
        let key = (Check::NotGranted, Scope::Kind(String::new()));
        let Some(last) = self.table.lock().rows.get(&key).map(|row| row.last.clone()) else { return };
        // `has_any` takes the lock of the replicated state, whose holders may write to this table.
        if last.shares().any(|share| has_any(&ShareName::new(share))) {
            self.retract(Check::NotGranted, |incident| incident.tried_at == last.tried_at);
        }
    }
}

impl Table {
    fn rows_of(&self, check: Check) -> impl Iterator<Item = (&(Check, Scope), &Row)> {
        self.rows.range((check, Scope::Node)..).take_while(move |((of, _), _)| *of == check)
    }
}

impl Observation {
    fn shares(&self) -> impl Iterator<Item = &String> {
        self.value.findings.iter().flat_map(|finding| &finding.shares)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::probe::Demands;

    fn texts_after(observations: &Observations, time: Duration) -> Vec<String> {
        let report = observations.report(Instant::now() + time, &Demands::default(), None);
        report.findings.into_iter().map(|finding| finding.text).collect()
    }

    fn texts(observations: &Observations) -> Vec<String> {
        texts_after(observations, Duration::ZERO)
    }

    #[test]
    fn a_problem_is_listed_once_until_it_is_cleared_or_expires() {
        let observations = Observations::default();
        ["one", "two", "one"].into_iter().for_each(|problem| observations.note_smbd_problem(problem));
        assert_eq!(texts(&observations), ["one", "two"]);
        assert!(texts_after(&observations, Duration::from_mins(1)).is_empty());
        observations.retract(Check::Smbd, |_| true);
        assert!(texts(&observations).is_empty());
    }

    #[test]
    fn a_refusal_is_listed_until_a_client_enters_its_share_unless_it_was_of_smb1() {
        let observations = Observations::default();
        let share = ShareName::new("data");
        observations.note_refusal(Topic::Reclaim, &[share.clone()].into(), "why");
        observations.note_smb1_client(&share, "192.0.2.7");
        observations.note_entry(&ShareName::new("other"));
        assert_eq!(texts(&observations).len(), 2);
        observations.note_entry(&share);
        assert!(matches!(&texts(&observations)[..], [text] if text.contains("SMB1 client 192.0.2.7")));
    }

    #[test]
    fn a_handle_that_was_not_granted_is_listed_until_its_share_has_one() {
        let observations = Observations::default();
        observations.note_not_granted(&ShareName::new("data"));
        observations.note_durable_handles(|share| share.as_str() == "other");
        assert_eq!(texts(&observations).len(), 1);
        observations.note_durable_handles(|share| share.as_str() == "data");
        assert!(texts(&observations).is_empty());
    }

    #[test]
    fn only_the_newest_problems_are_listed() {
        let observations = Observations::default();
        (100..200).for_each(|number| observations.note_smbd_problem(&number.to_string()));
        assert_eq!(texts(&observations), Vec::from_iter((192..200).map(|number| number.to_string())));
    }
}
