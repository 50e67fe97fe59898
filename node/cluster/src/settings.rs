//! The cluster's settings at this node: the timeouts and limits in effect, and how they change.
//!
//! The settings are part of the replicated state. The `settings` module of [`statedb::state`] explains why
//! changing them is safe. The sections `[cluster.timing]` and `[cluster.limits]` of the configuration file
//! only provide the initial settings of a new cluster. The leader proposes those initial settings. When the
//! settings are changed later, the leader also proposes the step that completes the change.
//!
//! The liveness thread needs the timeouts, but must never wait for the state. So [`CurrentTimeouts`] has a
//! copy of the newest timeouts, and of the cluster version.

use std::time::Duration;

use statedb::{ClusterVersion, Millis, RemediationLimit, Settings, SettingsChange, Timing};
use support::config::Problems;
use tokio::sync::watch;
use tracing::info;

use crate::config::{self, LimitsConfig, WrittenTiming};

/// The cluster's settings, in the form and under the names that the configuration file uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Values {
    /// `[cluster.timing]`.
    pub timing: config::TimingConfig,
    /// `[cluster.limits]`.
    pub limits: LimitsConfig,
    /// The most disruptive step that the cluster may take automatically against a faulty node. This setting
    /// cannot be given in the configuration file.
    pub remediation: RemediationLimit,
}

impl Values {
    /// The values on which the cluster has agreed.
    #[must_use]
    pub fn of_cluster(settings: &Settings) -> Self {
        Self {
            timing: settings.timing.into(),
            limits: settings.limits.into(),
            remediation: settings.remediation,
        }
    }

    /// The settings that are numbers.
    fn fields(&mut self) -> impl Iterator<Item = (&'static str, &mut u64)> {
        let Self { timing, limits, remediation: _ } = self;
        let timeouts = [
            ("heartbeat_interval_ms", &mut timing.heartbeat_interval_ms),
            ("leader_lease_ms", &mut timing.leader_lease_ms),
            ("disk_sync_max_ms", &mut timing.disk_sync_max_ms),
            ("self_fence_after_ms", &mut timing.self_fence_after_ms),
            ("clock_skew_max_ms", &mut timing.clock_skew_max_ms),
            ("node_down_after_ms", &mut timing.node_down_after_ms),
        ];
        timeouts.into_iter().chain(limits.fields())
    }

    /// All values with their names, in the order of the sample configuration. The remediation limit is
    /// given as its position in [`RemediationLimit::ALL`].
    #[must_use]
    pub fn named(mut self) -> Vec<(&'static str, u64)> {
        let mut named = vec![("remediation", self.remediation.position())];
        named.extend(self.fields().map(|(name, value)| (name, *value)));
        named
    }

    /// Returns a copy of these settings with the name-value pairs in `changed` applied. If `changed` sets
    /// `node_down_after_ms`, the timeouts that are missing from `changed` are derived from the new
    /// `node_down_after_ms`.
    ///
    /// # Errors
    ///
    /// Fails if a name is unknown, or the result would be invalid in a configuration file. Lists all
    /// problems.
    pub fn with<'a>(mut self, changed: impl IntoIterator<Item = (&'a str, u64)>) -> Result<Self, Problems> {
        let mut problems = Vec::new();
        let mut timing = WrittenTiming::default();
        let mut remediation = Some(self.remediation);
        for (name, value) in changed {
            if name == "remediation" {
                remediation = RemediationLimit::at(value);
                continue;
            }
            if let Some(field) = timing.field(name) {
                *field = Some(value);
            }
            match self.fields().find(|(known, _)| *known == name) {
                Some((_, field)) => *field = value,
                None => problems
                    .push(format!("{name}: there is no such setting; `holdfast settings show` lists them")),
            }
        }
        self.timing = timing.change(self.timing);
        if let Some(limit) = remediation {
            self.remediation = limit;
        } else {
            problems.push("remediation: must be report, cordon, drain, end-smbd or fence".to_owned());
        }
        self.timing.problems(&mut problems);
        self.limits.problems(&mut problems);
        if problems.is_empty() { Ok(self) } else { Err(Problems(problems)) }
    }

    /// Describes the differences from the values on which the cluster has agreed. Returns `None` if there are
    /// none.
    #[must_use]
    pub fn difference_from(self, agreed: Self) -> Option<String> {
        let both = self.named().into_iter().zip(agreed.named());
        let different = both.filter(|((_, here), (_, agreed))| here != agreed);
        let different =
            different.map(|((name, here), (_, agreed))| format!("{name} = {here}, the cluster has {agreed}"));
        let different: Vec<_> = different.collect();
        (!different.is_empty()).then(|| different.join("; "))
    }
}

impl From<Values> for SettingsChange {
    fn from(values: Values) -> Self {
        Self::Set {
            timing: values.timing.into(),
            limits: values.limits.into(),
            remediation: values.remediation,
        }
    }
}

/// The timeouts in effect. [`config::TimingConfig`] explains each of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timeouts {
    timing: Timing,
    node_down_after_election: Millis,
}

impl Timeouts {
    /// How often each node sends a heartbeat to every other node.
    #[must_use]
    pub fn heartbeat_interval(&self) -> Duration {
        Duration::from_millis(self.timing.heartbeat_interval.0)
    }

    /// How long a follower refuses to vote for another node after each heartbeat from its leader.
    #[must_use]
    pub fn leader_lease(&self) -> Duration {
        Duration::from_millis(self.timing.leader_lease.0)
    }

    /// How long one sync of the log may take.
    #[must_use]
    pub fn disk_sync_max(&self) -> Duration {
        Duration::from_millis(self.timing.disk_sync_max.0)
    }

    /// The length of a service lease.
    #[must_use]
    pub fn self_fence_after(&self) -> Duration {
        Duration::from_millis(self.timing.self_fence_after.0)
    }

    /// The leader declares a node down after not hearing from it for this time. The time is longer than any
    /// service lease that may still be valid.
    #[must_use]
    pub fn node_down_after(&self) -> Duration {
        Duration::from_millis(self.timing.node_down_after.0)
    }

    /// How long a newly elected leader must wait before it declares a silent node down.
    ///
    /// This wait is `node_down_after` minus `leader_lease`. The subtraction is safe for the following reason.
    /// A service lease from the old leader is counted from the moment at which a quorum confirmed that
    /// leader. At least one member of that quorum voted for the new leader, and it waited at least
    /// `leader_lease` after the confirmation before it voted. So by the time of the election, at least
    /// `leader_lease` of the service lease has already elapsed.
    #[must_use]
    pub fn node_down_after_election(&self) -> Duration {
        Duration::from_millis(self.node_down_after_election.0)
    }

    /// How long `smbd` waits for an expired service lease. The limit is below the 60 s for which Windows
    /// waits for a response, and after which a recovery may continue without this node's entries.
    #[must_use]
    pub fn lease_wait_max(&self) -> Duration {
        (15 * self.node_down_after()).min(Duration::from_secs(45))
    }

    /// How long a majority that has just formed again waits for the other nodes. The ports of a switch do not
    /// all return at once.
    #[must_use]
    pub fn return_within(&self) -> Duration {
        self.node_down_after()
            + (2 * self.node_down_after()).min(Duration::from_secs(6))
            + Duration::from_secs(2)
    }

    /// A commit, a sync or a probe counts as stalled if it is pending for this long. A normal change of the
    /// leader takes less time.
    #[must_use]
    pub fn stalled_after(&self) -> Duration {
        self.node_down_after() + Duration::from_secs(1)
    }

    /// The longest time until a silent node is declared down. In the worst case, the leader dies just before
    /// it would declare the node down, and the next leader starts waiting anew.
    #[must_use]
    pub fn declaration_within(&self) -> Duration {
        let leaderless = Duration::from_millis(self.timing.leaderless_at_most().0);
        self.node_down_after() + leaderless + self.node_down_after_election()
    }
}

impl From<&Settings> for Timeouts {
    fn from(settings: &Settings) -> Self {
        Self { timing: settings.in_force(), node_down_after_election: settings.node_down_after_election() }
    }
}

/// The timeouts of a cluster whose settings have never changed.
impl From<Timing> for Timeouts {
    fn from(timing: Timing) -> Self {
        let node_down_after_election = timing.node_down_after.0.saturating_sub(timing.leader_lease.0);
        Self { timing, node_down_after_election: Millis(node_down_after_election) }
    }
}

/// The newest timeouts and the cluster version, shared by all threads. Reading takes a lock that is only held
/// for a few instructions.
#[derive(Clone, Debug)]
pub struct CurrentTimeouts(watch::Sender<Newest>);

#[derive(Clone, Copy, Debug)]
struct Newest {
    timeouts: Timeouts,
    version: ClusterVersion,
    /// Whether these timeouts are the cluster's. If false, they come from this node's configuration file.
    is_agreed: bool,
}

impl CurrentTimeouts {
    /// Starts with the timeouts of the configuration file, until those of the cluster are known.
    #[must_use]
    pub fn of_file(timing: Timing) -> Self {
        let version = ClusterVersion::default();
        Self(watch::Sender::new(Newest { timeouts: timing.into(), version, is_agreed: false }))
    }

    /// The timeouts in effect.
    #[must_use]
    pub fn now(&self) -> Timeouts {
        self.0.borrow().timeouts
    }

    /// The version of the cluster, as far as this node has applied its log.
    #[must_use]
    pub fn version(&self) -> ClusterVersion {
        self.0.borrow().version
    }

    /// Whether this node has applied the cluster's settings from the log. No lease is granted until there are
    /// such settings.
    #[must_use]
    pub fn are_agreed(&self) -> bool {
        self.0.borrow().is_agreed
    }

    /// Resolves the next time that this node applies settings.
    pub(crate) fn changed(&self) -> impl Future<Output = ()> + use<> {
        let mut newest = self.0.subscribe();
        async move { _ = newest.changed().await }
    }

    /// Publishes the timeouts and the version from settings that this node has applied.
    pub fn adopt(&self, settings: &Settings) {
        let timeouts = Timeouts::from(settings);
        let version = settings.version;
        let before = self.0.send_replace(Newest { timeouts, version, is_agreed: true });
        if before.timeouts != timeouts || !before.is_agreed {
            info!(timeouts = %settings.in_force(), is_settled = settings.earlier.is_none(), "applied the cluster timeouts");
        }
        if before.version != version {
            info!(%version, "applied the cluster version");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn defaults() -> Values {
        Values {
            timing: config::TimingConfig::default(),
            limits: LimitsConfig::default(),
            remediation: RemediationLimit::Fence,
        }
    }

    #[test]
    fn every_setting_of_the_file_has_a_name_here() {
        let text: String =
            defaults().named().iter().map(|(name, value)| format!("{name} = {value}\n")).collect();
        let text = text.strip_prefix("remediation = 4\n").expect("it is first");
        let (timing, limits) = text.split_at(text.find("state_bytes_max").expect("the first limit"));
        let timing: config::TimingConfig = toml::from_str(timing).expect("all of them are timeouts");
        let limits: LimitsConfig = toml::from_str(limits).expect("all of them are limits");
        assert_eq!(Values { timing, limits, remediation: RemediationLimit::Fence }, defaults());
    }

    #[test]
    fn a_change_is_refused_as_a_whole_with_every_problem() {
        let Problems(problems) = defaults()
            .with([("self_fence_after_ms", 2950), ("state_bytes_max", 0), ("election_timeout_max_ms", 1)])
            .expect_err("none of them is right");
        for expected in ["election_timeout_max_ms: there is no such setting", "2950", "state_bytes_max = 0"] {
            assert!(problems.iter().any(|problem| problem.contains(expected)), "{expected}: {problems:?}");
        }
        assert_eq!(problems.len(), 3);
    }

    #[test]
    fn the_timeout_changes_the_other_values_and_an_override_only_itself() {
        let overridden = defaults().with([("leader_lease_ms", 500)]).expect("it fits");
        let difference = defaults().difference_from(overridden);
        assert_eq!(difference.as_deref(), Some("leader_lease_ms = 600, the cluster has 500"));
        assert_eq!(overridden.with([("remediation", 1)]).expect("a step").timing, overridden.timing);

        let fast = config::Profile::Fast.timing();
        assert_eq!(overridden.with([("node_down_after_ms", 600)]).expect("a timeout").timing, fast);
        let both =
            overridden.with([("disk_sync_max_ms", 80), ("node_down_after_ms", 600)]).expect("they fit");
        assert_eq!(both.timing, config::TimingConfig { disk_sync_max_ms: 80, ..fast });
        assert_eq!(both.difference_from(both), None);
    }
}
