//! The types with which the sidecar's components report their health: warnings, findings and facts.

use std::fmt::Display;

use parking_lot::Mutex;
use proto::pb::ops::v1::{Cost, Facts, Finding, TakeoverStep};
use tracing::warn;

/// Builds a finding whose [`Topic`] is assigned later. `text` should be one sentence that states the problem
/// and how to fix it.
pub fn finding(cost: Cost, text: impl Into<String>) -> Finding {
    // Join the lines, because the text may include a program's output.
    let text = Vec::from_iter(text.into().lines().map(str::trim)).join(" ");
    Finding { cost: cost.into(), text, ..Finding::default() }
}

macro_rules! topics {
    ($($name:ident $id:literal $step:ident;)*) => {
        /// The kinds of findings. Causes are listed before their consequences, and `holdfast status` shows
        /// findings in this order. An id must never change, because alerts refer to it.
        /// `docs/reference/findings.md` explains each id.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Topic { $(#[doc = $id] $name),* }

        impl Topic {
            /// All topics, in their order.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The topic's stable name in the status, in metrics and in alerts.
            pub fn id(self) -> &'static str {
                match self { $(Self::$name => $id),* }
            }

            /// The takeover step that this topic concerns.
            pub fn step(self) -> TakeoverStep {
                match self { $(Self::$name => TakeoverStep::$step),* }
            }
        }
    };
}

topics! {
    // The machines, and the consensus between them.
    Sidecar "sidecar" Unspecified;
    Certificate "certificate" Unspecified;
    Clock "clock" Unspecified;
    Disk "disk" Unspecified;
    CpuLimit "cpu-limit" Unspecified;
    Starved "starved" Unspecified;
    Slow "slow" Unspecified;
    Commit "commit" Commit;
    Quorum "quorum" Unspecified;
    // Findings about the setup around Samba, which the administrator controls.
    Drained "drained" Unspecified;
    Hook "hook" Unspecified;
    Monitor "monitor" Monitor;
    InstalledSamba "installed-samba" Unspecified;
    OtherSmbd "other-smbd" Unspecified;
    Stopped "smbd-stopped" Unspecified;
    // The steps of a takeover.
    SmbConf "smb-conf" Reach;
    Clusterd "clusterd" Reach;
    Smbd "smbd" Reach;
    Reach "reach" Reach;
    Network "network" Reach;
    Winbindd "winbindd" Logon;
    Mount "mount" Share;
    StorageClient "storage-client" Share;
    Share "share" Share;
    Negotiate "negotiate" Reach;
    Identity "identity" Logon;
    Users "users" Logon;
    RunningSamba "running-samba" Durable;
    Library "library" Durable;
    ShareOptions "share-options" Durable;
    NotDurable "not-durable" Durable;
    Key "key" Reclaim;
    Space "samba-space" Reclaim;
    Reclaim "reclaim" Reclaim;
    Fence "fence" Fence;
    // Findings about how the problems above affect handles and clients.
    Unverified "unverified" Unspecified;
    Untried "untried" Unspecified;
    Handle "handle" Unspecified;
    LocalShare "local-share" Unspecified;
    MountUsers "mount-users" Unspecified;
    Standby "standby" Unspecified;
    Remediation "remediation" Unspecified;
    Clients "clients" Unspecified;
    Spare "spare" Unspecified;
    Addresses "addresses" Unspecified;
    Settings "settings" Unspecified;
}

impl Topic {
    /// A finding of this topic.
    pub fn finding(self, cost: Cost, text: impl Into<String>) -> Finding {
        self.mark(finding(cost, text))
    }

    /// Assigns this topic to a finding, unless the finding already has a topic.
    pub fn mark(self, found: Finding) -> Finding {
        if found.id.is_empty() {
            Finding { id: self.id().into(), step: self.step().into(), ..found }
        } else {
            found
        }
    }

    /// Whether a finding has this topic.
    pub fn is_of(self, found: &Finding) -> bool {
        found.id == self.id()
    }
}

/// The description of one kind of fact. A fact is a value that must be equal on all nodes. [`Facts`]
/// documents the fields.
pub struct Kind {
    /// The topic of the finding that is reported if the nodes differ.
    pub topic: Topic,
    /// What is compared, as a noun phrase.
    pub what: &'static str,
    /// What to do about a difference.
    pub advice: &'static str,
    /// How severe it is if the nodes differ.
    pub cost: Cost,
    /// Whether every node must report a value for every subject, such as a share or a user. If so, a missing
    /// value counts as a difference between the nodes.
    pub is_complete: bool,
}

impl Kind {
    /// Builds the `Facts` that this node reports for this kind. Each item of `values` is a pair of a subject,
    /// such as a share or a user, and this node's value for that subject.
    pub fn facts(&self, values: impl IntoIterator<Item = (impl Display, impl Display)>) -> Facts {
        Facts {
            what: self.what.to_owned(),
            values: values
                .into_iter()
                .map(|(subject, value)| (subject.to_string(), value.to_string()))
                .collect(),
            is_complete: self.is_complete,
            cost: self.cost.into(),
            advice: self.advice.to_owned(),
            id: self.topic.id().into(),
            step: self.topic.step().into(),
            ..Facts::default()
        }
    }
}

/// Conditions that an operator can fix. `holdfast status` shows them, and each is logged once.
#[derive(Debug, Default)]
pub struct HealthWarning(Mutex<Vec<String>>);

impl HealthWarning {
    /// Replaces the current conditions, and logs the new ones. Each is a sentence that states a problem and
    /// how to fix it.
    pub fn set(&self, conditions: impl IntoIterator<Item = String>) {
        let conditions: Vec<_> = conditions.into_iter().collect();
        let mut known = self.0.lock();
        conditions.iter().filter(|new| !known.contains(new)).for_each(|new| warn!("{new}"));
        *known = conditions;
    }

    /// The current conditions.
    pub fn get(&self) -> Vec<String> {
        self.0.lock().clone()
    }
}

#[test]
fn the_manual_has_an_entry_for_each_finding_and_for_nothing_else() {
    let page = std::fs::read_to_string("../../docs/reference/findings.md").expect("it is in the manual");
    let mut documented = Vec::new();
    for entry in page.split("\n### ").skip(1) {
        let (id, text) = entry.split_once('\n').expect("a heading ends its line");
        assert!(text.contains("**What to do:**"), "the entry for {id} gives no advice");
        documented.push(id);
    }
    assert_eq!(documented, Vec::from_iter(Topic::ALL.iter().map(|topic| topic.id())));
}
