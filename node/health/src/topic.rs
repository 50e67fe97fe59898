//! The kinds of findings, and what each means for the verdict.

use std::fmt::Display;

use proto::pb::ops::v1::{Finding, Obligation};

/// What the findings of a [`Topic`] mean for the verdict. A check only says what it has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// These obligations do not hold on the finding's nodes, in the finding's shares.
    Refutes(&'static [Obligation]),
    /// These obligations have not been tried in full.
    Untried(&'static [Obligation]),
    /// These obligations cannot be tried before a takeover.
    Standby(&'static [Obligation]),
    /// An operator should look at it. It changes no obligation.
    Warning,
    /// No action is needed.
    Note,
}

macro_rules! topics {
    ($($name:ident $id:literal $effect:ident $([$($obligation:ident),*])?;)*) => {
        /// The kinds of findings. Causes are listed before their consequences, and `holdfast status` shows
        /// findings in this order. Alerts refer to the ids. `docs/reference/findings.md` explains each id.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Topic { $(#[doc = $id] $name),* }

        impl Topic {
            /// All topics, in their order.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The topic's stable name in the status, in metrics and in alerts.
            pub fn id(self) -> &'static str {
                match self { $(Self::$name => $id),* }
            }

            /// The topic with this id. `None` for an id of a newer release.
            pub fn named(id: &str) -> Option<Self> {
                match id { $($id => Some(Self::$name),)* _ => None }
            }

            /// What a finding of this topic means for the verdict.
            pub fn effect(self) -> Effect {
                match self { $(Self::$name => Effect::$effect $((&[$(Obligation::$obligation),*]))?),* }
            }
        }
    };
}

topics! {
    // The machines, and the consensus between them.
    Sidecar "sidecar" Warning;
    Expired "certificate-expired" Refutes[Quorum];
    Certificate "certificate" Warning;
    Clock "clock" Warning;
    DiskFull "disk-full" Refutes[Quorum];
    Disk "disk" Warning;
    SlowLog "slow-log" Note;
    CpuLimit "cpu-limit" Warning;
    Starved "starved" Warning;
    Slow "slow" Warning;
    Replication "replication" Refutes[Quorum];
    Commit "commit" Refutes[Commit];
    Quorum "quorum" Refutes[];
    // Findings about the setup around Samba, which the administrator controls.
    Drained "drained" Note;
    NodeStopped "node-stopped" Warning;
    Hook "hook" Warning;
    Monitor "monitor" Refutes[Monitor];
    InstalledSamba "installed-samba" Refutes[Reclaim];
    OtherSmbd "other-smbd" Refutes[Fence];
    Stopped "smbd-stopped" Warning;
    // The steps of a takeover.
    SmbConf "smb-conf" Refutes[Service];
    Clusterd "clusterd" Refutes[Service];
    Databases "databases" Refutes[Quorum];
    Smbd "smbd" Refutes[Service, Fence];
    Reach "reach" Refutes[Reach];
    Network "network" Refutes[Network];
    Full "full" Refutes[Admission];
    Winbindd "winbindd" Refutes[Logon];
    Domain "domain" Refutes[Admission];
    Mount "mount" Refutes[Storage];
    StorageClient "storage-client" Refutes[Service];
    Volume "volume" Refutes[Service];
    Share "share" Refutes[Share];
    Waiting "waiting" Refutes[Storage];
    ShareDiffers "share-differs" Refutes[Match];
    Access "access" Refutes[Match];
    SambaOptions "samba-options" Refutes[Match];
    Negotiate "negotiate" Refutes[Match];
    Identity "identity" Refutes[Match];
    Users "users" Refutes[Match];
    RunningSamba "running-samba" Refutes[Durable];
    Library "library" Refutes[Durable];
    ShareOptions "share-options" Refutes[Durable];
    NotDurable "not-durable" Refutes[Durable];
    Key "key" Refutes[Reclaim];
    Space "samba-space" Refutes[Reclaim];
    Reclaim "reclaim" Refutes[Reclaim];
    Fence "fence" Refutes[Fence];
    // Findings about how the problems above affect handles and clients.
    Failover "failover" Warning;
    Unverified "unverified" Warning;
    Untried "untried" Untried[Match, Reclaim];
    Handle "handle" Warning;
    LocalShare "local-share" Warning;
    Budget "budget" Warning;
    Forged "forged" Warning;
    WeakFence "weak-fence" Warning;
    MountUsers "mount-users" Warning;
    Standby "standby" Standby[Storage, Share, Reclaim];
    Remediation "remediation" Note;
    Clients "clients" Warning;
    Spare "spare" Warning;
    Copy "copy" Warning;
    Addresses "addresses" Warning;
    Setup "setup" Warning;
    Settings "settings" Note;
    Advice "advice" Note;
}

impl Topic {
    /// A finding of this topic that concerns all shares. `text` should be one sentence that states the
    /// problem and how to fix it.
    pub fn finding(self, text: impl Into<String>) -> Finding {
        // Join the lines, because the text may include a program's output.
        let text = Vec::from_iter(text.into().lines().map(str::trim)).join(" ");
        Finding { id: self.id().into(), text, ..Finding::default() }
    }

    /// A finding of this topic that concerns only `shares`, or all shares if that is empty.
    pub fn in_shares(
        self,
        shares: impl IntoIterator<Item = impl Display>,
        text: impl Into<String>,
    ) -> Finding {
        Finding { shares: shares.into_iter().map(|share| share.to_string()).collect(), ..self.finding(text) }
    }

    /// A finding about a node that is joining `clusterd`, or getting its storage back. That takes some
    /// seconds after each start, so the finding is a mere doubt unless it lasts.
    pub fn while_joining(self, text: impl Into<String>) -> Finding {
        Finding { is_doubt: true, ..self.finding(text) }
    }

    /// Whether a finding comes from [`Self::while_joining`].
    pub(crate) fn is_of_joining(found: &Finding) -> bool {
        found.is_doubt && (Self::Clusterd.is_of(found) || Self::StorageClient.is_of(found))
    }

    /// Whether a finding has this topic.
    pub fn is_of(self, found: &Finding) -> bool {
        found.id == self.id()
    }
}

impl Effect {
    /// The effect of a finding. One of a newer release leaves the takeover untried.
    pub fn of(found: &Finding) -> Self {
        Topic::named(&found.id).unwrap_or(Topic::Untried).effect()
    }

    /// Whether this effect refutes one of `obligations`.
    pub fn refutes(self, obligations: &[Obligation]) -> bool {
        matches!(self, Self::Refutes(refuted) if refuted.iter().any(|it| obligations.contains(it)))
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
