//! Converts a [`State`] to a stream of records, and back.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::state::{
    AddressList, CopiedOpens, Creation, DatabaseCluster, Databases, DeletePending, Directory, FileKey,
    Limits, LogId, NameHash, Node, NodeId, Open, Owner, Placement, PublicAddress, RowKey, Settings,
    ShareName, State, Timestamp, Transaction,
};

/// A row in one of the state's tables. A snapshot transfers the state as a stream of these records, and a
/// checkpoint stores each record on disk under its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// The position of the state in the log. A snapshot has exactly one such record.
    Meta {
        /// The newest applied entry.
        applied: Option<LogId>,
        /// Cluster time.
        now: Timestamp,
        /// The number that the next event will have.
        next_event: u64,
    },
    /// A node.
    Node(NodeId, Node),
    /// A share and its serving node.
    Share(ShareName, Owner),
    /// A share and its directories.
    Directories(ShareName, BTreeSet<Directory>),
    /// A remote node.
    RemoteNode(NodeId),
    /// Where a share may be served.
    Placement(ShareName, Box<Placement>),
    /// An open.
    Open(Box<Open>),
    /// A file that is to be deleted.
    Delete(FileKey, DeletePending),
    /// A CREATE that is making a file.
    Creation(NameHash, Creation),
    /// A public address and its owner.
    Address(PublicAddress, Owner),
    /// The list of public addresses. Missing if the cluster never had one.
    AddressList(AddressList),
    /// The settings. Missing only if the cluster has none yet.
    Settings(Settings),
    /// The membership of the cluster databases. Missing if they never had a member.
    DatabaseCluster(DatabaseCluster),
    /// The newest transaction of a persistent database.
    Transaction(Transaction),
    /// A row of a persistent database.
    Row(RowKey, Arc<[u8]>),
}

/// Why a stream of records is not a valid state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// The stream has no meta record.
    #[error("the snapshot has no meta record: it is truncated or empty")]
    NoMeta,
    /// Two records have the same key.
    #[error("the snapshot has two records with the same key")]
    Duplicate,
}

/// All records of a state at one moment, which can be sent or stored while further commands are applied.
#[derive(Clone, Debug)]
pub struct Snapshot {
    meta: Record,
    /// The records of all tables except the opens.
    others: Vec<Record>,
    opens: CopiedOpens,
}

impl Snapshot {
    /// All records in a deterministic order: the meta record, the settings, nodes, shares, their directories,
    /// deletions, public addresses, databases, creations, the list of addresses, remote nodes, placements,
    /// opens. Each table is sorted by key, which takes a moment for a million opens.
    pub fn into_records(self) -> impl Iterator<Item = Record> {
        let mut opens: Vec<_> = self.opens.iter().cloned().map(Box::new).collect();
        opens.sort_unstable_by_key(|open| open.description.durable_file_id);
        std::iter::once(self.meta).chain(self.others).chain(opens.into_iter().map(Record::Open))
    }

    /// All records, with the opens in an order that differs between replicas. The opens are copied one by
    /// one, so this needs little memory.
    pub fn unordered_records(&self) -> impl Iterator<Item = Record> {
        let opens = self.opens.iter().map(|open| Record::Open(Box::new(open.clone())));
        std::iter::once(&self.meta).chain(&self.others).cloned().chain(opens)
    }
}

impl Databases {
    fn records(&self) -> impl Iterator<Item = Record> {
        let cluster = (self.cluster.revision != 0).then(|| Record::DatabaseCluster(self.cluster.clone()));
        let rows = self.rows.iter().map(|(key, sealed)| Record::Row(key.clone(), Arc::clone(sealed)));
        cluster.into_iter().chain(self.newest.values().cloned().map(Record::Transaction)).chain(rows)
    }
}

impl State {
    /// Copies the state, so that it can be read while further commands are applied. See [`CopiedOpens`] for
    /// the cost.
    #[must_use]
    pub fn snapshot(&self) -> Snapshot {
        let settings = self.settings().copied().map(Record::Settings);
        let nodes = self.nodes().map(|(id, node)| Record::Node(id, node.clone()));
        let shares = self.shares().map(|(name, serving)| Record::Share(name.clone(), serving));
        let directories = self.directories.clone().into_iter();
        let directories = directories.map(|(name, directories)| Record::Directories(name, directories));
        let deletes = self.deletes_pending().map(|(file, pending)| Record::Delete(file, pending.clone()));
        let addresses = self.public_addresses();
        let addresses = addresses.map(|(address, owner)| Record::Address(address.clone(), owner));
        let list = self.address_list.clone().map(Record::AddressList);
        let placements = self.placements.clone().into_iter();
        let placements = placements.map(|(share, placement)| Record::Placement(share, Box::new(placement)));
        let shares = shares.chain(directories);
        let others = settings.into_iter().chain(nodes).chain(shares);
        Snapshot {
            meta: Record::Meta { applied: self.applied(), now: self.now(), next_event: self.next_event() },
            others: others
                .chain(deletes)
                .chain(addresses)
                .chain(self.databases.records())
                .chain(self.creations().map(|(name, creation)| Record::Creation(name, creation)))
                .chain(list)
                .chain(self.remote_nodes.iter().copied().map(Record::RemoteNode))
                .chain(placements)
                .collect(),
            opens: self.copy_opens(),
        }
    }

    /// All records, in the order of [`Snapshot::into_records`].
    pub fn records(&self) -> impl Iterator<Item = Record> + use<> {
        self.snapshot().into_records()
    }

    /// Builds a state from its records, which may come in any order. `limits` is used only if there is no
    /// settings record.
    ///
    /// # Errors
    ///
    /// If the meta record is missing, or two records have the same key.
    pub fn from_records(
        limits: Limits,
        records: impl IntoIterator<Item = Record>,
    ) -> Result<Self, SnapshotError> {
        let mut state = Self::new(limits);
        let mut meta = None;
        for record in records {
            let is_new = match record {
                Record::Meta { applied, now, next_event } => {
                    meta.replace((applied, now, next_event)).is_none()
                }
                Record::Node(id, node) => state.nodes.insert(id, node).is_none(),
                Record::Share(name, serving) => state.shares.insert(name, serving).is_none(),
                Record::Directories(name, directories) => {
                    state.directories.insert(name, directories).is_none()
                }
                Record::RemoteNode(node) => state.remote_nodes.insert(node),
                Record::Placement(share, placement) => state.placements.insert(share, *placement).is_none(),
                Record::Open(open) => state.opens.insert(*open).is_none(),
                Record::Delete(file, pending) => {
                    state.bytes_of_deletes.change(&pending.durable_owner, 0, pending.held_bytes());
                    state.deletes.insert(file, pending).is_none()
                }
                Record::Creation(name, creation) => state.creations.insert(name, creation).is_none(),
                Record::Address(address, owner) => state.public_addresses.insert(address, owner).is_none(),
                Record::AddressList(list) => state.address_list.replace(list).is_none(),
                Record::DatabaseCluster(cluster) => {
                    std::mem::replace(&mut state.databases.cluster, cluster).revision == 0
                }
                Record::Transaction(newest) => {
                    state.databases.newest.insert(Arc::clone(&newest.database), newest).is_none()
                }
                Record::Row(key, sealed) => state.databases.set_row(key, Some(sealed)).is_none(),
                Record::Settings(settings) => {
                    let is_new = state.settings().is_none();
                    state.set_settings(settings);
                    is_new
                }
            };
            if !is_new {
                return Err(SnapshotError::Duplicate);
            }
        }
        let (applied, now, next_event) = meta.ok_or(SnapshotError::NoMeta)?;
        Ok(Self { applied, now, next_event, ..state })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Incarnation, NodeId, Owner};

    const META: Record =
        Record::Meta { applied: Some(LogId { term: 1, index: 9 }), now: Timestamp(5), next_event: 3 };

    #[test]
    fn a_state_is_restored_from_records_in_any_order() {
        let owner = Owner { node: NodeId(1), incarnation: Incarnation(1) };
        let share = Record::Share(ShareName::new("data"), owner);
        let state = State::from_records(Limits::DEFAULT, [share.clone(), META])
            .expect("a share, and where it stands");
        assert_eq!(state.records().collect::<Vec<_>>(), [META, share]);
    }

    #[test]
    fn a_restored_state_reports_no_changes() {
        let mut state = State::from_records(Limits::DEFAULT, [META]).expect("an empty state");
        assert_eq!(state.take_changes(), Default::default());
    }

    #[test]
    fn missing_and_duplicate_records_are_refused() {
        assert_eq!(State::from_records(Limits::DEFAULT, []), Err(SnapshotError::NoMeta));
        assert_eq!(State::from_records(Limits::DEFAULT, [META, META]), Err(SnapshotError::Duplicate));
    }
}
