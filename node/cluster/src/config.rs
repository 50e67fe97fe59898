//! The nodes, timeouts and limits in `[cluster]` of the configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use statedb::{Limits, Millis};
use support::config::{is_host, is_host_and_port};

/// The largest valid value of a limit. If the value is exceeded, the error message gives `why` as the reason.
struct Bound {
    max: u64,
    why: &'static str,
}

/// A configured limit, together with its upper bound.
struct BoundedLimit {
    name: &'static str,
    value: u64,
    bound: Bound,
}

/// The largest valid value of `state_bytes_max` and `user_bytes_max`. Each open is charged at least 1 KiB
/// against these budgets. With at most 12 GiB, a snapshot therefore stays below its limit of 16 million
/// records.
const BYTES_MAX_MAX: Bound = Bound { max: 12 << 30, why: "no node has the memory for more" };

/// The largest valid value of `locks_max`. That many locks take up to 0.9 MB in a log entry, and a log entry
/// is limited to 1 MiB.
const LOCKS_MAX_MAX: Bound = Bound { max: 32_768, why: "more would not fit into a message between nodes" };

/// The largest `node_down_after_ms`. No service lease is longer.
pub const NODE_DOWN_AFTER_MAX: Duration = Duration::from_secs(60);

/// The maximum number of nodes in a cluster. Samba's persistent ids are divided into this many slots, so that
/// two nodes never allocate the same id.
pub(crate) const NODES_MAX: u8 = 8;

/// The longest name and the longest address of a node, in bytes.
const NAME_LEN_MAX: usize = 63;
const ADDRESS_LEN_MAX: usize = 260;

/// One node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Peer {
    /// The id of the node, which is 1 or greater.
    pub id: u64,
    /// The name that operators use for the node. It is empty if the node has no name.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The `host:port` at which peers and operators reach the node.
    pub address: String,
}

/// A named preset for the cluster's timeout, `node_down_after_ms`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Profile {
    /// Sets a timeout of 3 s. A node can pause for 2 s without triggering the self-fence.
    #[default]
    Default,
    /// Sets a timeout of 0.6 s, for lightly loaded hardware. A pause of half a second triggers the
    /// self-fence, which ends the node's SMB service.
    Fast,
    /// Sets a timeout of 9 s, for virtual machines that pause for up to 7 s during a snapshot.
    Vm,
}

/// The `[cluster.timing]` section as the administrator wrote it. `node_down_after_ms` is the cluster's
/// timeout. The other values are derived from it, unless they are set here. [`TimingConfig`] explains each
/// value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields, into = "TimingConfig")]
pub struct WrittenTiming {
    heartbeat_interval_ms: Option<u64>,
    leader_lease_ms: Option<u64>,
    disk_sync_max_ms: Option<u64>,
    self_fence_after_ms: Option<u64>,
    clock_skew_max_ms: Option<u64>,
    node_down_after_ms: Option<u64>,
}

/// All timing values, in milliseconds. The values that are currently in effect are in
/// [`crate::settings::Timeouts`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct TimingConfig {
    /// How often each node sends a heartbeat to every other node.
    pub heartbeat_interval_ms: u64,
    /// How long a follower refuses to vote for another node after each heartbeat from its leader.
    pub leader_lease_ms: u64,
    /// How long one sync of the log may take. A slower disk is reported.
    pub disk_sync_max_ms: u64,
    /// If a node has not reached a quorum for this long, its SMB service self-fences.
    pub self_fence_after_ms: u64,
    /// How far the clocks of two nodes may drift apart within `node_down_after_ms`.
    pub clock_skew_max_ms: u64,
    /// The timeout: the leader declares a node down after not hearing from it for this time.
    pub node_down_after_ms: u64,
}

/// Defines `LimitsConfig`, which has the configurable fields of [`Limits`]. Each field is declared with a
/// `Bound`: its largest valid value, and the reason for that maximum.
macro_rules! settable_limits {
    ($($(#[$doc:meta])+ $name:ident <= $max:expr,)+) => {
        /// Limits of the replicated state. See [`Limits`]. These are the initial limits of a new cluster.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
        #[serde(deny_unknown_fields, default)]
        pub struct LimitsConfig {
            $($(#[$doc])+ pub $name: u64,)+
        }

        impl LimitsConfig {
            pub(crate) fn fields(&mut self) -> Vec<(&'static str, &mut u64)> {
                vec![$((stringify!($name), &mut self.$name)),+]
            }

            /// Returns these limits, but takes each limit that still has its default value from `others`.
            #[must_use]
            pub fn or(self, others: Self) -> Self {
                Self { $($name: if self.$name == Limits::DEFAULT.$name { others.$name } else { self.$name }),+ }
            }

            fn with_bounds(&self) -> Vec<BoundedLimit> {
                vec![$(BoundedLimit { name: stringify!($name), value: self.$name, bound: $max }),+]
            }
        }

        impl From<LimitsConfig> for Limits {
            fn from(limits: LimitsConfig) -> Self {
                Self { $($name: limits.$name,)+ ..Self::DEFAULT }
            }
        }

        impl From<Limits> for LimitsConfig {
            fn from(limits: Limits) -> Self {
                Self { $($name: limits.$name),+ }
            }
        }
    };
}
settable_limits! {
    /// The budget in bytes for all opens in the cluster. New opens may fill three quarters of it.
    state_bytes_max <= BYTES_MAX_MAX,
    /// The budget in bytes for the opens of one user.
    user_bytes_max <= BYTES_MAX_MAX,
    /// How many byte-range locks one open may have.
    locks_max <= LOCKS_MAX_MAX,
}

impl Peer {
    /// A node without a name.
    pub fn unnamed(id: u64, address: String) -> Self {
        Self { id, name: String::new(), address }
    }

    /// Checks the name of a node. It must not look like an id.
    ///
    /// # Errors
    ///
    /// Fails with a message that explains which names are valid.
    pub fn check_name(name: &str) -> Result<(), String> {
        let is_name = is_host(name)
            && name.len() <= NAME_LEN_MAX
            && name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && name.parse::<u64>().is_err();
        is_name.then_some(()).ok_or_else(|| {
            format!("{name:?} is not a name; use up to {NAME_LEN_MAX} letters, digits and the characters - _ . (not only digits)")
        })
    }

    /// Returns an error message if the node's address or name is invalid.
    pub(crate) fn problem(&self) -> Option<String> {
        let Self { id, name, address } = self;
        if !is_host_and_port(address) || address.len() > ADDRESS_LEN_MAX {
            return Some(format!("the address of node {id}, {address:?}, is not host:port"));
        }
        if name.is_empty() { None } else { Self::check_name(name).err() }
    }

    /// Validates the list of nodes, and appends a message to `problems` for each error. `may_form` is true if
    /// the list may be used to form a new cluster, in which case the number of nodes must be odd.
    pub fn problems(nodes: &[Self], may_form: bool, problems: &mut Vec<String>) {
        if nodes.len() > NODES_MAX.into() || (may_form && nodes.len().is_multiple_of(2)) {
            problems.push(format!(
                "nodes in node.toml: {} given; use 3 or 5, which survive the loss of 1 or 2 nodes (1 and 7 are also allowed; an even number has no advantage, and needs cluster_id)",
                nodes.len()
            ));
        }
        let mut seen = BTreeMap::new();
        for node in nodes {
            if node.id == 0 {
                problems.push(format!("nodes in node.toml: {} has id 0; ids begin at 1", node.address));
            }
            if let Some(other) = seen.insert(node.id, &node.address) {
                problems.push(format!(
                    "nodes in node.toml: id {} is given to {other} and to {}",
                    node.id, node.address
                ));
            }
            problems.extend(node.problem().map(|problem| format!("nodes in node.toml: {problem}")));
            if !node.name.is_empty()
                && nodes.iter().any(|other| other.id < node.id && other.name == node.name)
            {
                problems.push(format!("nodes in node.toml: two nodes have the name {}", node.name));
            }
        }
        let addresses: BTreeSet<_> = nodes.iter().map(|node| &node.address).collect();
        if addresses.len() < nodes.len() {
            problems.push("nodes in node.toml: two nodes have the same address".to_owned());
        }
    }
}

impl Profile {
    /// The timing values of this profile.
    #[must_use]
    pub fn timing(self) -> TimingConfig {
        TimingConfig::following(match self {
            Self::Default => 3000,
            Self::Fast => 600,
            Self::Vm => 9000,
        })
    }
}

/// Formats the profile as its command-line name followed by its timeout, such as `fast (0.6 s)`.
impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let timeout = Duration::from_millis(self.timing().node_down_after_ms);
        write!(f, "{} ({} s)", format!("{self:?}").to_lowercase(), timeout.as_secs_f64())
    }
}

impl Default for TimingConfig {
    fn default() -> Self {
        Profile::Default.timing()
    }
}

impl WrittenTiming {
    /// Returns the timing field called `name`, or `None` if there is no such field.
    pub(crate) fn field(&mut self, name: &str) -> Option<&mut Option<u64>> {
        Some(match name {
            "heartbeat_interval_ms" => &mut self.heartbeat_interval_ms,
            "leader_lease_ms" => &mut self.leader_lease_ms,
            "disk_sync_max_ms" => &mut self.disk_sync_max_ms,
            "self_fence_after_ms" => &mut self.self_fence_after_ms,
            "clock_skew_max_ms" => &mut self.clock_skew_max_ms,
            "node_down_after_ms" => &mut self.node_down_after_ms,
            _ => return None,
        })
    }

    /// Returns the values that the administrator wrote, and takes the missing values from `others`.
    pub fn or(self, others: TimingConfig) -> TimingConfig {
        TimingConfig {
            heartbeat_interval_ms: self.heartbeat_interval_ms.unwrap_or(others.heartbeat_interval_ms),
            leader_lease_ms: self.leader_lease_ms.unwrap_or(others.leader_lease_ms),
            disk_sync_max_ms: self.disk_sync_max_ms.unwrap_or(others.disk_sync_max_ms),
            self_fence_after_ms: self.self_fence_after_ms.unwrap_or(others.self_fence_after_ms),
            clock_skew_max_ms: self.clock_skew_max_ms.unwrap_or(others.clock_skew_max_ms),
            node_down_after_ms: self.node_down_after_ms.unwrap_or(others.node_down_after_ms),
        }
    }

    /// Returns the values that the administrator wrote, and derives the missing values from
    /// `node_down_after_ms`. Use `TimingConfig::problems` to check that the values fit together.
    fn completed(self) -> TimingConfig {
        let mut following = TimingConfig::following(self.or(TimingConfig::default()).node_down_after_ms);
        // The length of the service lease plus the clock skew must not exceed `node_down_after_ms`. If the
        // administrator has set a larger skew than the derived one, shorten the lease by the difference.
        following.self_fence_after_ms = (following.self_fence_after_ms + following.clock_skew_max_ms)
            .saturating_sub(self.or(following).clock_skew_max_ms);
        self.or(following)
    }

    /// Returns the timing that results when the change `self` is applied to `before`. Values that are set in
    /// `self` are used as they are. If `self` sets `node_down_after_ms`, the remaining values are derived
    /// from that timeout. Otherwise the remaining values are taken from `before`. The result may be invalid.
    pub(crate) fn change(self, before: TimingConfig) -> TimingConfig {
        self.node_down_after_ms.map_or_else(|| self.or(before), |_| self.completed())
    }
}

/// Fills in the values that a configuration file omits, by deriving them from `node_down_after_ms`. The
/// result may be invalid.
impl From<WrittenTiming> for TimingConfig {
    fn from(written: WrittenTiming) -> Self {
        written.completed()
    }
}

impl Default for LimitsConfig {
    fn default() -> Self {
        Limits::DEFAULT.into()
    }
}

impl LimitsConfig {
    /// Appends one message for each invalid value.
    pub fn problems(&self, problems: &mut Vec<String>) {
        for BoundedLimit { name, value, bound: Bound { max, why } } in self.with_bounds() {
            if value == 0 {
                problems.push(format!(
                    "[cluster.limits] {name} = 0: must be 1 to {max}; no limit can be disabled"
                ));
            } else if value > max {
                problems.push(format!("[cluster.limits] {name} = {value}: must be 1 to {max}; {why}"));
            }
        }
    }
}

impl TimingConfig {
    /// Derives all timing values from `timeout`, in milliseconds. The result is valid for timeouts from 600
    /// to 60,000.
    #[must_use]
    pub fn following(timeout: u64) -> Self {
        // Treat a timeout below 600 ms as 600 ms when deriving the other values, because smaller values would
        // make healthy nodes self-fence. An administrator who wants a shorter timeout must set the other
        // values explicitly.
        let scale = timeout.max(600);
        // Allow for chrony, which may speed up or slow down a clock by a twelfth while it corrects the time.
        let clock_skew_max_ms = scale / 12;
        Self {
            // A longer timeout is meant to tolerate longer pauses. The next three values are capped, so that
            // a long timeout does not also delay elections or hide slow disks.
            heartbeat_interval_ms: (scale / 15).min(100),
            leader_lease_ms: (scale / 5).min(1000),
            disk_sync_max_ms: (scale / 6).min(1000),
            self_fence_after_ms: scale - clock_skew_max_ms - 20,
            clock_skew_max_ms,
            node_down_after_ms: timeout,
        }
    }

    #[cfg(test)]
    fn is_valid(&self) -> bool {
        let mut problems = Vec::new();
        self.problems(&mut problems);
        problems.is_empty()
    }

    /// Appends one message for each invalid value. Both the configuration file and `holdfast settings set`
    /// are validated this way.
    pub fn problems(&self, problems: &mut Vec<String>) {
        let mut require = |holds: bool, what: String| {
            if !holds {
                problems.push(format!("[cluster.timing] {what}"));
            }
        };
        let Self {
            heartbeat_interval_ms: heartbeat,
            leader_lease_ms: lease,
            disk_sync_max_ms: disk,
            self_fence_after_ms: fence,
            clock_skew_max_ms: skew,
            node_down_after_ms: down,
        } = *self;
        require(heartbeat >= 5, format!("heartbeat_interval_ms = {heartbeat}: must be at least 5"));
        require(
            heartbeat.saturating_mul(3) <= lease,
            format!(
                "3 × heartbeat_interval_ms ({heartbeat}) ≤ leader_lease_ms ({lease}) does not hold: two lost heartbeats would start an election"
            ),
        );
        require(
            statedb::Timing::from(*self).leaderless_at_most().0 <= fence,
            format!(
                "leader_lease_ms ({lease}) + 5 × heartbeat_interval_ms ({heartbeat}) + 2 × disk_sync_max_ms ({disk}) ≤ self_fence_after_ms ({fence}) does not hold: the death of the leader would stop every other SMB service"
            ),
        );
        require(
            fence.saturating_add(skew) < down,
            format!(
                "self_fence_after_ms ({fence}) + clock_skew_max_ms ({skew}) < node_down_after_ms ({down}) does not hold: a node could still serve a file after another node has taken over its opens; without overrides, use a node_down_after_ms of 600 or more"
            ),
        );
        require(
            Duration::from_millis(down) <= NODE_DOWN_AFTER_MAX,
            format!(
                "node_down_after_ms = {down}: must be at most {}, or clients give up before their handle comes back",
                NODE_DOWN_AFTER_MAX.as_millis()
            ),
        );
    }
}

impl From<TimingConfig> for statedb::Timing {
    fn from(timing: TimingConfig) -> Self {
        Self {
            heartbeat_interval: Millis(timing.heartbeat_interval_ms),
            leader_lease: Millis(timing.leader_lease_ms),
            disk_sync_max: Millis(timing.disk_sync_max_ms),
            self_fence_after: Millis(timing.self_fence_after_ms),
            clock_skew_max: Millis(timing.clock_skew_max_ms),
            node_down_after: Millis(timing.node_down_after_ms),
        }
    }
}

impl From<statedb::Timing> for TimingConfig {
    fn from(timing: statedb::Timing) -> Self {
        Self {
            heartbeat_interval_ms: timing.heartbeat_interval.0,
            leader_lease_ms: timing.leader_lease.0,
            disk_sync_max_ms: timing.disk_sync_max.0,
            self_fence_after_ms: timing.self_fence_after.0,
            clock_skew_max_ms: timing.clock_skew_max.0,
            node_down_after_ms: timing.node_down_after.0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_profiles_have_the_values_of_the_guide() {
        let guide =
            std::fs::read_to_string("../../docs/operating/operating.md").expect("it is in the manual");
        let [default, fast, vm] = [Profile::Default, Profile::Fast, Profile::Vm]
            .map(|profile| toml::Table::try_from(profile.timing()).unwrap());
        for (name, value) in &default {
            let row = format!("| {value} | {} | {} |", fast[name], vm[name]);
            let is_it = |line: &str| line.starts_with(&format!("| `{name}`")) && line.ends_with(&row);
            assert!(guide.lines().any(is_it), "{name} {row}");
        }
        assert_eq!(statedb::Timing::from(Profile::Fast.timing()), statedb::fixtures::TIMING);
    }

    #[test]
    fn valid_values_follow_from_every_timeout_in_its_range() {
        for timeout in (0..=61_000).chain([u64::MAX]) {
            let written = WrittenTiming { node_down_after_ms: Some(timeout), ..<_>::default() };
            let timing = TimingConfig::from(written);
            assert_eq!(timing, TimingConfig::following(timeout));
            assert_eq!(timing.is_valid(), (581..=60_000).contains(&timeout), "{timing:?}");
        }
    }

    #[test]
    fn an_override_never_shortens_the_margin_for_clocks() {
        let of = |text: &str| TimingConfig::from(toml::from_str::<WrittenTiming>(text).unwrap());
        assert!(!of("disk_sync_max_ms = 1000").is_valid());
        assert_eq!(of("clock_skew_max_ms = 500").self_fence_after_ms, 2480);
    }
}
