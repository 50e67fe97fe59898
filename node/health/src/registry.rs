//! The registry of checks: how often each one runs, how long its result counts, and what it proves.

use std::time::Duration;

use proto::pb::ops::v1::{NodeReport, Obligation};

/// When a check writes its observation, and for how long that counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Timing {
    /// It is repeated. Without a new result within `lifetime`, it proves nothing.
    Periodic { interval: Duration, lifetime: Duration },
    /// Its owner records each change of something that it has in memory, so the result cannot get old.
    Tracked,
    /// It records single events. Each is shown for `lifetime`.
    Incident { lifetime: Duration },
}

/// What the verdict needs a check for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// Every reader of a report demands this check as a `Proof` of these obligations. The set of these checks
    /// is part of the protocol, because an earlier release could not send a new one.
    Proves(RunsOn, &'static [Obligation]),
    /// While this check runs and has no current result, its node withholds the proof of another check. That
    /// has the same effect on readers of every release.
    Backs(Check),
    /// It only has findings and readings.
    Informs,
}

/// The nodes that must have a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RunsOn {
    All,
    Samba,
    SambaOrStorage,
    Clusterd,
}

const fn every(interval_ms: u64, lifetime_s: u64) -> Timing {
    Timing::Periodic {
        interval: Duration::from_millis(interval_ms),
        lifetime: Duration::from_secs(lifetime_s),
    }
}

const fn incident(lifetime_s: u64) -> Timing {
    Timing::Incident { lifetime: Duration::from_secs(lifetime_s) }
}

macro_rules! checks {
    ($($(#[$doc:meta])* $check:ident $name:literal $timing:expr, $role:expr;)*) => {
        /// A source of observations. Only one part of the sidecar writes each.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Check { $($(#[$doc])* $check),* }

        impl Check {
            /// All checks, in their order.
            pub const ALL: &[Self] = &[$(Self::$check),*];

            /// The check's name in reports, findings and metrics.
            pub const fn name(self) -> &'static str {
                match self { $(Self::$check => $name),* }
            }

            pub(crate) const fn timing(self) -> Timing {
                use Timing::Tracked;
                match self { $(Self::$check => $timing),* }
            }

            pub(crate) const fn role(self) -> Role {
                use Obligation::{
                    Admission, Commit, Durable, Fence, Logon, Match, Monitor, Quorum, Reach, Reclaim, Service,
                    Share, Storage,
                };
                use Role::{Backs, Informs, Proves};
                use RunsOn::{All, Samba, SambaOrStorage};
                match self { $(Self::$check => $role),* }
            }
        }
    };
}

// A lifetime covers two slow runs and the longest pause between them. For most checks, that is 15 s for each
// run, and a pause that grows to 30 s when the runs are slow.
checks! {
    /// The node's canary is committed, and its links to the other nodes work.
    Commit "commit" every(1_000, 60), Proves(All, &[Commit, Quorum]);
    /// The options of `smb.conf`.
    SmbConf "smb-conf" every(1_000, 90), Proves(Samba, &[Service, Match]);
    /// The node's `clusterd` runs, and is a member.
    Clusterd "clusterd" every(100, 60), Proves(RunsOn::Clusterd, &[Service]);
    /// The SIDs and the accounts.
    Identity "identity" every(1_000, 90), Proves(Samba, &[Match]);
    /// The server has a user and a share.
    Users "users" every(1_000, 90), Proves(Samba, &[Match]);
    /// `smbd` answers a NEGOTIATE. Each rehearsal begins with this.
    Reach "reach" every(10_000, 120), Proves(Samba, &[Reach, Admission, Match]);
    /// Users of the domain can log on.
    Winbindd "winbindd" every(3_000, 90), Proves(Samba, &[Logon]);
    /// The rehearsal of the shares.
    Share "share" every(10_000, 120), Proves(Samba, &[Storage, Share, Durable]);
    /// The rehearsal of the other nodes' handles.
    Reclaim "reclaim" every(10_000, 120), Proves(Samba, &[Reclaim]);
    /// The installed `smbd` has a known version.
    InstalledSamba "installed-samba" every(1_000, 90), Proves(Samba, &[Reclaim]);
    /// Samba's databases have room for a takeover.
    Space "samba-space" every(1_000, 90), Proves(Samba, &[Reclaim]);
    /// The node has the file servers' key.
    Key "key" every(1_000, 90), Proves(Samba, &[Reclaim]);
    /// The storage needs no fence, or its fence passes its check. A check takes a second of CPU time.
    Fence "fence" every(60_000, 180), Proves(SambaOrStorage, &[Fence]);
    /// The administrator's `monitor` hooks, which may run for 30 s.
    Monitor "monitor" every(5_000, 90), Proves(Samba, &[Monitor]);

    /// The ACLs of the shares.
    ShareAcls "share-acls" every(2_000, 90), Backs(Check::Users);
    /// The firewall and routing rules for the public addresses.
    Firewall "firewall" every(10_000, 90), Backs(Check::Users);
    /// The reading of all shares in `smb.conf`. With thousands of shares, `testparm` takes minutes.
    ShareOptions "share-options" every(5_000, 600), Backs(Check::Share);
    /// One of the `[storage] mounts`.
    Mount "mount" every(1_000, 60), Backs(Check::Share);
    /// The marks and the coherence of the shares' storage. Disconnecting a share's clients may take 2
    /// minutes.
    UnsafeShares "unsafe-shares" every(2_000, 180), Backs(Check::Share);
    /// Which shares and users the rehearsals have covered.
    Coverage "coverage" every(250, 120), Backs(Check::Reclaim);
    /// The addresses that the clients use, and which of them move.
    ClientAddresses "client-addresses" every(2_000, 120), Backs(Check::Reclaim);
    /// The search for other `smbd`s that serve the same files.
    OtherSmbd "other-smbd" every(1_000, 90), Backs(Check::Fence);
    /// The volumes that Holdfast moves could be taken over.
    Volumes "volumes" every(10_000, 180), Backs(Check::Fence);
    /// The other programs and mounts that a fence would hit.
    MountUsers "mount-users" every(15_000, 180), Backs(Check::Fence);

    /// The interfaces towards the clients are up.
    Link "link" every(10_000, 120), Informs;
    /// The connections to the other file servers' `smbd`. The interval is that for each of them.
    Network "network" every(7_000, 120), Informs;
    /// The shares for which a request is waiting for the storage.
    BlockedRequests "blocked-requests" every(1_000, 90), Informs;
    /// The open files whose folder has been renamed.
    RenamedFolders "renamed-folders" every(2_000, 180), Informs;
    /// The self-fence threads get enough CPU time.
    CpuLimit "cpu-limit" every(1_000, 90), Informs;
    /// Lines of `smb.conf` that take a protection away.
    LostProtections "lost-protections" every(2_000, 90), Informs;
    /// The free space of the data directory.
    DiskSpace "disk-space" every(1_000, 90), Informs;
    /// The node's copy of the certificate authority.
    Authority "authority" every(3_000, 120), Informs;
    /// The public addresses can be added to this machine.
    OwnAddresses "own-addresses" every(1_000, 120), Informs;
    /// The DFS links are current.
    DfsLinks "dfs-links" every(10_000, 120), Informs;

    /// `smbd` can enter one share. An unused share is not tried again, so [`Self::Share`] expires for all.
    ShareEntry "share-entry" Tracked, Informs;
    /// The version of the running `smbd`.
    RunningSamba "running-samba" Tracked, Informs;
    /// Samba calls all functions that the shim interposes.
    Library "library" Tracked, Informs;
    /// The last step that has attached or released the storage.
    StorageClient "storage-client" Tracked, Informs;
    /// The last step that has moved a volume.
    VolumeMove "volume-move" Tracked, Informs;
    /// The replicated state of the storage, and the faults of the mounts.
    StorageState "storage-state" Tracked, Informs;
    /// The list of public addresses in this node's configuration.
    ConfiguredAddresses "configured-addresses" Tracked, Informs;
    /// The node has accepted the cluster's list of public addresses.
    AddressList "address-list" Tracked, Informs;
    /// The node has saved that list.
    SavedAddresses "saved-addresses" Tracked, Informs;
    /// The node can send tickle ACKs.
    Tickles "tickles" Tracked, Informs;
    /// The node has saved the placements of the shares.
    Placements "placements" Tracked, Informs;
    /// The sidecar's certificate, disk, version and pending requests.
    Sidecar "sidecar" Tracked, Informs;

    /// An `smbd` runs without Holdfast, or is refused.
    Smbd "smbd" incident(60), Informs;
    /// A tree connect was refused.
    Refusal "refusal" incident(60), Informs;
    /// An SMB1 client was refused. Such a device, as a scanner, connects seldom.
    Smb1Client "smb1-client" incident(3_600), Informs;
    /// Samba has not granted a durable handle.
    NotGranted "not-granted" incident(60), Informs;
    /// An open has lost its protection, or was granted without.
    UnprotectedOpen "unprotected-open" incident(60), Informs;
    /// A hook has failed.
    Hook "hook" incident(600), Informs;
    /// The self-fence timer has killed a process. An administrator needs time to follow up a complaint.
    TimerKill "timer-kill" incident(1_800), Informs;
}

impl Check {
    /// The usual pause between two runs. It is zero if the check is not periodic.
    pub const fn interval(self) -> Duration {
        match self.timing() {
            Timing::Periodic { interval, .. } => interval,
            Timing::Tracked | Timing::Incident { .. } => Duration::ZERO,
        }
    }

    /// How long an observation counts. `None` if it counts until it is replaced.
    pub const fn lifetime(self) -> Option<Duration> {
        match self.timing() {
            Timing::Periodic { lifetime, .. } | Timing::Incident { lifetime } => Some(lifetime),
            Timing::Tracked => None,
        }
    }

    /// The checks that a node with this report must prove for `obligation`.
    pub(crate) fn needed_for(obligation: Obligation, report: &NodeReport) -> impl Iterator<Item = Self> {
        Self::ALL.iter().copied().filter(move |check| match check.role() {
            Role::Proves(runs_on, obligations) => {
                obligations.contains(&obligation) && runs_on.includes(report)
            }
            Role::Backs(_) | Role::Informs => false,
        })
    }
}

impl RunsOn {
    fn includes(self, report: &NodeReport) -> bool {
        match self {
            Self::All => true,
            Self::Samba => report.has_samba,
            Self::SambaOrStorage => report.has_samba || report.has_storage,
            Self::Clusterd => report.has_samba && report.has_clusterd,
        }
    }
}
