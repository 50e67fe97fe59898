//! The timeouts and limits that the cluster has agreed on, and how they change while SMB services run. The
//! settings also contain the [`ClusterVersion`].
//!
//! # What the timeouts guarantee
//!
//! Two SMB services must never have the same open. The three timeouts below ensure this, provided that
//! `self_fence_after + clock_skew_max < node_down_after` ([`Timing::is_safe`]):
//!
//! - A leader grants **service leases**, which allow SMB services to serve. A service lease lasts
//!   `self_fence_after`. That time starts when the leader sent the most recent heartbeats that a quorum
//!   accepted. The leader states the length in its response, so the settings of the node that asked for the
//!   lease do not matter.
//! - After a follower has accepted a heartbeat, it refuses to vote for another node for the duration
//!   **`leader_lease`**. The follower takes that value from its own settings, which may be outdated. So a
//!   leader relies only on the shortest `leader_lease` that the cluster has ever had
//!   ([`Settings::leader_lease_min`]).
//! - A leader declares a node **down** once `node_down_after` has passed since the leader last responded to
//!   that node. In addition, at least `node_down_after − leader_lease_min` must have passed since the leader
//!   was elected ([`Settings::node_down_after_election`]).
//!
//! A leader applies the first entry of its own term before it grants a service lease or declares a node down.
//! So it knows all settings that were committed earlier.
//!
//! # How they change
//!
//! The old timeouts may be dropped only after every lease that was granted under them has expired. So a
//! change of the timeouts takes two log entries:
//!
//! ```text
//!  change-settings   from here on the old and the new times apply together: the safer one of each
//!  settle-settings   from here on only the new times apply
//! ```
//!
//! *Safer* means the shorter service lease and the longer wait ([`Timing::safer`]). A leader proposes
//! `settle-settings` only in its own term, after waiting for the longer of the old and the new
//! `node_down_after`. The wait starts once it is the leader and has applied `change-settings`.
//!
//! # Why that is safe
//!
//! Suppose that leader *G* granted a service lease to a node while the timeouts *P* applied. The lease is
//! based on heartbeats that *G* sent at time *f* and that a quorum accepted. So it expires at *f* +
//! `self_fence_after`(P). Later, a leader *L* declares the node down. The two cases below show that *L* does
//! not do so before the lease expires.
//!
//! - **P still applies at L,** alone or together with other timeouts. If *L* is *G*, it waits at least
//!   `node_down_after`(P) after its last response to the node. If *L* is another leader, it needed a vote
//!   from the quorum that accepted the heartbeats. So it was elected no earlier than *f* +
//!   `leader_lease_min`. After its election, *L* waits at least another `node_down_after`(P) −
//!   `leader_lease_min`.
//! - **P no longer applies at L.** Then some leader *M* has proposed `settle-settings`. Before that, *M* had
//!   applied the change and then been the leader for `node_down_after`(P). If *M* is *G*, it granted no lease
//!   of the old length after it applied the change. If *M* was elected after *G*, no quorum accepted a
//!   heartbeat from *G* after that election. In both cases the lease expired before *M* made its proposal.
//!   The remaining case, that *G* was elected after *M*, is impossible. If *G*'s log contained the change,
//!   *G* would have applied it before its first response. If *G*'s log lacked the change, the change could
//!   never have been committed once the first entry of *G*'s term was committed.
//!
//! This argument does not depend on when a node applies an entry, on cluster time, or on how long a commit
//! takes. A leader that is slow to apply a change continues to grant the old, longer leases. That is safe,
//! because its wait before `settle-settings` also begins only when it has applied the change.
//!
//! `tests/settings.rs` tries to find a counterexample, using changes of leader and nodes that lag behind.

use std::fmt;

use derive_more::Display;

use crate::state::{ClusterVersion, Limits, Millis, Outcome, Rejection, RemediationLimit, State};

/// The timeouts for heartbeats, for leases, and for declaring a node down. The sample configuration explains
/// the trade-off of each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Display)]
#[display(
    "heartbeat={heartbeat_interval} leader-lease={leader_lease} disk={disk_sync_max} \
     fence={self_fence_after} skew={clock_skew_max} down={node_down_after}"
)]
pub struct Timing {
    /// How often every node sends a heartbeat to every other one.
    pub heartbeat_interval: Millis,
    /// How long a follower refuses to vote for another node after it has received a heartbeat from its
    /// leader.
    pub leader_lease: Millis,
    /// How long a disk may take to sync the log.
    pub disk_sync_max: Millis,
    /// The length of a service lease: how long an SMB service may keep serving without a renewal. It is
    /// measured from when the leader sent the latest heartbeats that a quorum accepted.
    pub self_fence_after: Millis,
    /// How far the clocks of two nodes may drift apart within `node_down_after`.
    pub clock_skew_max: Millis,
    /// How long the leader waits after its last response to a node before it declares the node down.
    pub node_down_after: Millis,
}

impl Timing {
    /// Whether these timeouts guarantee that an SMB service self-fences before another service can get its
    /// opens.
    #[must_use]
    pub fn is_safe(&self) -> bool {
        let fenced = self.self_fence_after.0.checked_add(self.clock_skew_max.0);
        fenced.is_some_and(|fenced| fenced < self.node_down_after.0)
    }

    /// The longest time for which SMB services get no response after the leader dies. It is the sum of:
    ///
    /// - `leader_lease`, during which the followers refuse to vote.
    /// - Five heartbeat intervals: one since the old leader's last response, one to notice that it is gone,
    ///   two for the election, and one until the next request for a service lease.
    /// - Two syncs: a quorum must sync the new leader's first entry, and may have to finish an earlier sync
    ///   first.
    #[must_use]
    pub fn leaderless_at_most(&self) -> Millis {
        let heartbeats = self.heartbeat_interval.0.saturating_mul(5);
        let syncs = self.disk_sync_max.0.saturating_mul(2);
        Millis(self.leader_lease.0.saturating_add(heartbeats).saturating_add(syncs))
    }

    /// Combines two sets of timeouts into one that is safe under both, by taking the shorter service lease
    /// and the longer waits. It takes the shorter heartbeat interval, so that the short lease is renewed in
    /// time.
    #[must_use]
    pub fn safer(&self, other: &Self) -> Self {
        Self {
            heartbeat_interval: self.heartbeat_interval.min(other.heartbeat_interval),
            leader_lease: self.leader_lease.max(other.leader_lease),
            disk_sync_max: self.disk_sync_max.max(other.disk_sync_max),
            self_fence_after: self.self_fence_after.min(other.self_fence_after),
            clock_skew_max: self.clock_skew_max.max(other.clock_skew_max),
            node_down_after: self.node_down_after.max(other.node_down_after),
        }
    }
}

/// The settings on which the cluster has agreed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The log index of the last change.
    pub changed_at: u64,
    /// The requested timeouts.
    pub timing: Timing,
    /// The previous timeouts. They apply together with `timing` until all leases granted under them have
    /// expired. `None` if only `timing` applies.
    pub earlier: Option<Timing>,
    /// The shortest `leader_lease` that the cluster ever had. Nodes that lag behind may still use it.
    pub leader_lease_min: Millis,
    /// The limits of the state.
    pub limits: Limits,
    /// The cluster version, which determines the commands, rules and fields that the nodes may use.
    pub version: ClusterVersion,
    /// The most disruptive step that remediation may take without an operator.
    pub remediation: RemediationLimit,
}

impl Settings {
    /// The timeouts that currently apply. During a change, each is the safer of its old and new value.
    #[must_use]
    pub fn in_force(&self) -> Timing {
        self.earlier.map_or(self.timing, |earlier| self.timing.safer(&earlier))
    }

    /// How long a new leader waits before it may declare an unreachable node down.
    #[must_use]
    pub fn node_down_after_election(&self) -> Millis {
        Millis(self.in_force().node_down_after.0.saturating_sub(self.leader_lease_min.0))
    }

    /// How long a leader must wait before it may propose [`SettingsChange::Settle`], which drops the previous
    /// timeouts. Only time during which it is the leader and has these settings counts. `None` if no previous
    /// timeouts apply.
    #[must_use]
    pub fn settles_after(&self) -> Option<Millis> {
        self.earlier.map(|_| self.in_force().node_down_after)
    }
}

/// A change of the settings. Refused if they have changed since the proposer read them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangeSettings {
    /// The value of [`Settings::changed_at`] when the proposer read the settings. `None` if there were no
    /// settings then.
    pub after: Option<u64>,
    /// What to change.
    pub change: SettingsChange,
}

/// What a [`ChangeSettings`] changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingsChange {
    /// New timeouts and limits. The limits apply at once.
    Set {
        /// The timeouts.
        timing: Timing,
        /// The limits.
        limits: Limits,
        /// The most disruptive step that remediation may take.
        remediation: RemediationLimit,
    },
    /// Completes a change of the timeouts by dropping the previous values. Only the leader may propose this,
    /// because only it can tell that all leases granted under those values have expired. See the module's
    /// documentation.
    Settle,
    /// Raises the cluster version. The leader proposes this once every node supports the new version.
    Upgrade(ClusterVersion),
}

impl State {
    /// The settings. `None` until a leader has proposed the first ones.
    #[must_use]
    pub fn settings(&self) -> Option<&Settings> {
        self.settings.as_ref()
    }

    pub(super) fn change_settings(&mut self, change: &ChangeSettings) -> Result<Outcome, Rejection> {
        if change.after != self.settings.map(|settings| settings.changed_at) {
            return Err(Rejection::SettingsOutdated);
        }
        let settings = match (change.change, self.settings) {
            (SettingsChange::Set { timing, limits, remediation }, before) => {
                if !timing.is_safe() {
                    return Err(Rejection::UnsafeTiming);
                }
                let changed_at = self.applied().expect("a change is an applied entry").index;
                let earlier = before.map(|before| before.in_force()).filter(|earlier| *earlier != timing);
                let leader_lease_min = before.map_or(timing.leader_lease, |before| before.leader_lease_min);
                let leader_lease_min = leader_lease_min.min(timing.leader_lease);
                let version = before.map_or(ClusterVersion::OLDEST, |before| before.version);
                Settings { changed_at, timing, earlier, leader_lease_min, limits, version, remediation }
            }
            (SettingsChange::Settle, Some(before)) => Settings { earlier: None, ..before },
            (SettingsChange::Upgrade(version), Some(before)) if version > before.version => {
                Settings { version, ..before }
            }
            (SettingsChange::Settle | SettingsChange::Upgrade(_), _) => {
                return Err(Rejection::SettingsOutdated);
            }
        };
        #[cfg(feature = "fixtures")]
        let settings = crate::fixtures::with_rule_of_next_version(settings);
        self.set_settings(settings);
        self.changes.settings = true;
        Ok(Outcome::SettingsChanged)
    }

    /// Puts settings into force.
    pub(crate) fn set_settings(&mut self, settings: Settings) {
        self.limits = settings.limits;
        self.settings = Some(settings);
    }
}

impl fmt::Display for ChangeSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = match self.change {
            SettingsChange::Set { .. } => "change-settings",
            SettingsChange::Settle => "settle-settings",
            SettingsChange::Upgrade(_) => "upgrade-cluster",
        };
        f.write_str(verb)?;
        self.after.map_or(Ok(()), |after| write!(f, " after={after}"))?;
        match self.change {
            SettingsChange::Set { timing, .. } => write!(f, " {timing}"),
            SettingsChange::Settle => Ok(()),
            SettingsChange::Upgrade(version) => write!(f, " version={version}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::TIMING;
    use crate::state::{Command, Timestamp};

    /// Returns timeouts that are ten times as long as those in `TIMING`, except for the clock skew.
    fn slow() -> Timing {
        let ten = |time: Millis| Millis(10 * time.0);
        Timing {
            heartbeat_interval: ten(TIMING.heartbeat_interval),
            leader_lease: ten(TIMING.leader_lease),
            disk_sync_max: ten(TIMING.disk_sync_max),
            self_fence_after: ten(TIMING.self_fence_after),
            clock_skew_max: TIMING.clock_skew_max,
            node_down_after: ten(TIMING.node_down_after),
        }
    }

    fn apply(state: &mut State, after: Option<u64>, change: SettingsChange) -> Outcome {
        let command = Command::ChangeSettings(Box::new(ChangeSettings { after, change }));
        state.apply(state.next_log_id(1), Timestamp(0), &command)
    }

    fn set(timing: Timing) -> SettingsChange {
        SettingsChange::Set {
            timing,
            limits: Limits { state_bytes_max: 7, ..Limits::DEFAULT },
            remediation: Default::default(),
        }
    }

    #[test]
    fn of_two_times_the_shorter_lease_and_the_longer_wait_are_safer() {
        let safer = TIMING.safer(&slow());
        assert_eq!(safer, slow().safer(&TIMING));
        assert_eq!(safer.self_fence_after, TIMING.self_fence_after);
        assert_eq!(safer.heartbeat_interval, TIMING.heartbeat_interval);
        assert_eq!(safer.node_down_after, slow().node_down_after);
        assert!(safer.is_safe());
    }

    #[test]
    fn a_new_leader_relies_on_the_shortest_leader_lease_ever() {
        let mut state = State::new(Limits::DEFAULT);
        apply(&mut state, None, set(TIMING));
        apply(&mut state, Some(0), set(slow()));
        apply(&mut state, Some(1), SettingsChange::Settle);
        let settings = state.settings().expect("they are set");
        let wait = slow().node_down_after.0 - TIMING.leader_lease.0;
        assert_eq!(settings.node_down_after_election(), Millis(wait));
    }

    #[test]
    fn earlier_times_count_until_they_are_settled_however_often_they_change() {
        let mut state = State::new(Limits::DEFAULT);
        assert_eq!(apply(&mut state, None, set(slow())), Outcome::SettingsChanged);
        let first = *state.settings().expect("they are set");
        assert_eq!(first.in_force(), slow(), "nothing was promised before");
        assert_eq!(first.settles_after(), None);
        assert_eq!(state.limits().state_bytes_max, 7);

        assert_eq!(apply(&mut state, Some(0), set(TIMING)), Outcome::SettingsChanged);
        let middle = Timing { node_down_after: Millis(900), ..TIMING };
        assert_eq!(apply(&mut state, Some(1), set(middle)), Outcome::SettingsChanged);
        let settings = *state.settings().expect("they are set");
        assert_eq!(settings.in_force().node_down_after, slow().node_down_after);
        assert_eq!(settings.settles_after(), Some(slow().node_down_after));

        let settle = SettingsChange::Settle;
        let outdated = Outcome::Rejected(Rejection::SettingsOutdated);
        assert_eq!(apply(&mut state, Some(1), settle), outdated, "it has waited for an earlier change");
        assert_eq!(apply(&mut state, Some(2), settle), Outcome::SettingsChanged);
        assert_eq!(state.settings().expect("they are set").in_force(), middle);
    }

    #[test]
    fn times_whose_sum_overflows_are_not_safe() {
        assert!(!Timing { self_fence_after: Millis(u64::MAX), ..TIMING }.is_safe());
    }
}
