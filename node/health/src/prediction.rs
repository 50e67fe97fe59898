//! Predicts whether an open would come back after the death of its node.
//!
//! The prediction assumes that another node takes the open's share over. The share's `Outlook` says whether
//! one would.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use proto::pb::ops::v1::{NodeReport, Survival};
use statedb::{Arbiter, CloseReason, CopiedOpens, NodeId, Open, OplockState, Timestamp};

/// How long the other nodes may take to rehearse the first handle of a share. Without this delay, each short
/// open in a share that was idle would make the share unverified.
const REHEARSED_WITHIN_MS: u64 = 3_000;

/// What a prediction needs to know of the file servers.
#[derive(Clone, Debug, Default)]
pub struct Servers {
    /// See `NodeReport.needs_sole_open`.
    needs_sole_open: bool,
    /// See `NodeReport.closes_locked_opens`.
    closes_locked_opens: bool,
    /// The opens whose rehearsal fails even on their own node.
    refused: BTreeSet<u64>,
    /// See `NodeReport.in_renamed_folders`.
    in_renamed_folders: BTreeSet<u64>,
    /// See `NodeReport.clients_at_fixed_addresses`.
    at_fixed_addresses: BTreeSet<(NodeId, u64)>,
}

impl Servers {
    /// Combines the reports. An open may go to any node, so a rule counts if one version of Samba has it.
    pub fn of<'a>(reports: impl IntoIterator<Item = (NodeId, &'a NodeReport)>) -> Self {
        let mut servers = Self::default();
        let mut do_addresses_move = false;
        for (node, report) in reports {
            if !report.is_remote {
                do_addresses_move |= report.has_moving_addresses;
                servers
                    .at_fixed_addresses
                    .extend(report.clients_at_fixed_addresses.iter().map(|it| (node, *it)));
            }
            servers.in_renamed_folders.extend(&report.in_renamed_folders);
            servers.needs_sole_open |= report.needs_sole_open;
            servers.closes_locked_opens |= report.closes_locked_opens;
            servers.refused.extend(report.own_handles.iter().filter(|(_, works)| !**works).map(|(id, _)| id));
        }
        // A load balancer may then lead the clients to the nodes. See `addresses::unverified`.
        if !do_addresses_move {
            servers.at_fixed_addresses.clear();
        }
        servers
    }

    /// Predicts the fate of `open`. `has_other_open` says whether its file has another replicated open.
    pub fn predict(&self, open: &Open, has_other_open: impl FnOnce() -> bool) -> Survival {
        let description = &open.description;
        if !self.at_fixed_addresses.is_empty()
            && let Some(owner) = open.connected_through()
            && self.at_fixed_addresses.contains(&(owner.node, statedb::fnv_1a(&description.client_guid.0)))
        {
            return Survival::FixedAddress;
        }
        if description.is_only_listed() {
            return Survival::Survives;
        }
        // In a Samba cluster, an open that is not durable can outlive the node of this one. The cluster does
        // not know such an open, but write caching rules it out.
        let may_have_unknown_open =
            open.arbiter == Arbiter::SmbCluster && !description.oplock.caching().has_write_caching();
        match description.file_state.and_then(|state| state.loss()) {
            _ if !description.outlives_its_connection() => match description.oplock_state {
                OplockState::Held => Survival::NoHandleCaching,
                OplockState::Breaking => Survival::Breaking,
            },
            _ if self.closes_locked_opens && description.locks_without_write_caching() => Survival::Locked,
            // Samba compares the client's path only for a lease. It finds the file by its inode otherwise.
            _ if description.oplock.lease().is_some()
                && self.in_renamed_folders.contains(&description.durable_file_id.0) =>
            {
                Survival::FolderRenamed
            }
            Some(CloseReason::Dirty) => Survival::Dirty,
            Some(_) => Survival::Stale,
            None if self.refused.contains(&description.durable_file_id.0) => Survival::Refused,
            None if self.needs_sole_open && (may_have_unknown_open || has_other_open()) => {
                Survival::SeveralOpens
            }
            None => Survival::Survives,
        }
    }

    /// Predicts the fate of each of `opens`. The call blocks for about a microsecond per open.
    pub fn predict_all<'a>(&self, opens: &'a CopiedOpens) -> impl Iterator<Item = (&'a Open, Survival)> {
        let mut of_file = HashMap::<_, u32>::new();
        if self.needs_sole_open {
            opens.iter().for_each(|open| *of_file.entry(open.description.file).or_default() += 1);
        }
        opens.iter().map(move |open| (open, self.predict(open, || of_file[&open.description.file] > 1)))
    }
}

/// Whether a drain loses an open with this prediction, however long it waits. `None` if the drain keeps it.
pub fn is_lost_in_drain(survival: Survival) -> Option<bool> {
    match survival {
        // A drain syncs the files.
        Survival::Survives | Survival::Dirty => None,
        Survival::NoHandleCaching | Survival::Locked | Survival::FixedAddress | Survival::FolderRenamed => {
            Some(true)
        }
        _ => Some(false),
    }
}

/// The replicated opens, counted by share.
#[derive(Clone, Debug, Default)]
pub struct Census {
    pub(crate) shares: BTreeMap<String, ShareCensus>,
    /// For each node, the opens whose prediction is `FixedAddress`.
    pub(crate) at_fixed_addresses: BTreeMap<u64, u64>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ShareCensus {
    pub(crate) opens: u64,
    /// The opens whose prediction is `Survives`.
    pub(crate) surviving: u64,
    /// The nodes through which the opens are connected.
    pub(crate) holders: BTreeSet<u64>,
    /// The nodes with opens whose reclaim the other nodes have to rehearse.
    pub(crate) to_rehearse: BTreeSet<u64>,
}

impl Census {
    /// Counts `opens` at the cluster time `now`. The call blocks for about a microsecond per open.
    pub fn of(opens: &CopiedOpens, now: Timestamp, servers: &Servers) -> Self {
        let mut shares = HashMap::<_, ShareCensus>::new();
        let mut at_fixed_addresses = BTreeMap::new();
        for (open, survival) in servers.predict_all(opens) {
            let share = shares.entry(&open.description.share).or_default();
            share.opens += 1;
            share.surviving += u64::from(survival == Survival::Survives);
            let Some(holder) = open.connected_through().map(|owner| owner.node.0) else { continue };
            share.holders.insert(holder);
            if survival == Survival::FixedAddress {
                *at_fixed_addresses.entry(holder).or_default() += 1;
            }
            if !open.description.image.is_empty() && now.since(open.opened_at).0 >= REHEARSED_WITHIN_MS {
                share.to_rehearse.insert(holder);
            }
        }
        let shares = shares.into_iter().map(|(name, share)| (name.to_string(), share)).collect();
        Self { shares, at_fixed_addresses }
    }
}

#[cfg(test)]
mod tests {
    use statedb::fixtures::{OWNER, description};
    use statedb::{ByteRangeLock, FileState, LeaseState, OpenDescription, OpenState};

    use super::*;

    #[test]
    fn an_open_is_predicted_from_its_state_and_the_version_of_samba() {
        use Survival::*;

        let with = |change: &dyn Fn(&mut OpenDescription)| {
            let mut description = description(7);
            change(&mut description);
            let state = OpenState::Connected { owner: OWNER };
            Open {
                description,
                arbiter: Arbiter::SmbServer,
                state,
                opened_at: Timestamp(0),
                is_reserving: false,
            }
        };
        let cache = |open: &mut OpenDescription, state| open.oplock = statedb::fixtures::lease(1, state);
        let read_handle = LeaseState::READ | LeaseState::HANDLE;
        let lock = |open: &mut OpenDescription| {
            open.byte_range_locks.push(ByteRangeLock { offset: 0, length: 1, exclusive: true });
        };
        let file = |is_dirty, is_stale| Some(FileState { is_dirty, is_stale, ..FileState::default() });
        let reader = with(&|open| cache(open, read_handle));
        let old = Servers { needs_sole_open: true, ..Servers::default() };
        let new = Servers { closes_locked_opens: true, ..Servers::default() };
        for (open, has_other_open, expected) in [
            (with(&|_| {}), false, [Survives; 2]),
            (with(&lock), false, [Survives; 2]),
            (reader.clone(), false, [Survives; 2]),
            (reader.clone(), true, [SeveralOpens, Survives]),
            (Open { arbiter: Arbiter::SmbCluster, ..reader }, false, [SeveralOpens, Survives]),
            (with(&|open| cache(open, LeaseState::READ)), false, [NoHandleCaching; 2]),
            (with(&|open| open.oplock_state = OplockState::Breaking), false, [Breaking; 2]),
            (with(&|open| _ = (cache(open, read_handle), lock(open))), false, [Survives, Locked]),
            (with(&|open| open.file_state = file(true, false)), false, [Dirty; 2]),
            (with(&|open| open.file_state = file(false, true)), false, [Stale; 2]),
        ] {
            assert_eq!(
                [&old, &new].map(|servers| servers.predict(&open, || has_other_open)),
                expected,
                "{open:?}"
            );
        }
        let refusing = NodeReport { own_handles: [(7, false)].into(), ..<_>::default() };
        assert_eq!(Servers::of([(OWNER.node, &refusing)]).predict(&with(&|_| {}), || false), Refused);

        // A drain would sync this open, but its client would not follow.
        let dirty = with(&|open| open.file_state = file(true, false));
        let client = statedb::fnv_1a(&dirty.description.client_guid.0);
        for (node, client, expected) in
            [(OWNER.node, client, FixedAddress), (NodeId(99), client, Dirty), (OWNER.node, !client, Dirty)]
        {
            let report = NodeReport { clients_at_fixed_addresses: vec![client], ..<_>::default() };
            let holder = NodeReport { has_moving_addresses: true, ..<_>::default() };
            let servers = Servers::of([(node, &report), (NodeId(7), &holder)]);
            assert_eq!(servers.predict(&dirty, || false), expected);
            assert_eq!(Servers::of([(node, &report)]).predict(&dirty, || false), Dirty);
        }
    }
}
