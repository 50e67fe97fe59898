//! The replicated state of Samba's cluster databases. It consists of the list of `clusterd` processes that
//! share the databases (the *members*), and of the contents of the persistent databases.
//!
//! The rows are encrypted, and the state treats them as opaque bytes. Volatile records are not in the state.
//!
//! # What must stay true
//!
//! - A member is removed only while the SMB service of its node is down. After the removal, other members
//!   take over the records that are stored on that node. `smbd` uses those records without asking `clusterd`,
//!   so it must have stopped by then.
//! - A member joins only while the SMB service of its node is down. Each incarnation of the service therefore
//!   runs with only one member. So the `NodeDown` entry for an incarnation cannot expel a member that joined
//!   later.
//! - A transaction is applied only if the database still has the sequence number that the writer read.

use std::collections::BTreeMap;
use std::sync::Arc;

use derive_more::Display;

use crate::state::{Arbiter, Instance, NodeId, Outcome, State};

/// The maximum total size of all persistent databases, in bytes. This is enough for about 300,000 id
/// mappings.
pub const DATABASE_BYTES_MAX: u64 = 128 << 20;

/// The fixed overhead of a row, in bytes. Each row counts this much against the size limit of the databases,
/// in addition to its content.
const ROW_OVERHEAD: u64 = 96;

/// How many persistent databases there may be. Samba has about 20.
const DATABASES_MAX: usize = 128;

/// The name of a pseudo database for staging. It holds the rows of a large transaction until they are moved
/// into their real database. The name is empty, so it cannot clash with the name of a real database. A staged
/// row with empty content marks a deletion.
pub(super) const STAGED: &str = "";

/// The `clusterd`s that share Samba's databases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DatabaseCluster {
    /// The version of the membership. It increases whenever members join or are removed.
    pub view: u64,
    /// A counter that increases with every change to this structure, and with every transaction.
    pub revision: u64,
    /// Identifies the key with which the rows are encrypted. Empty before the first join.
    pub key_id: Vec<u8>,
    /// The member that initialized the databases. `None` until the first member has committed their initial
    /// contents. No other member may join before then.
    pub origin: Option<Instance>,
    /// The members, in the order in which they joined. A node has at most one member.
    pub members: Vec<DatabaseMember>,
    /// The large transaction in progress.
    pub staged: Option<Staged>,
}

/// A member of the database cluster: one run of a node's `clusterd`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DatabaseMember {
    /// Its node.
    pub node: NodeId,
    /// The random id of this run of `clusterd`.
    pub instance: Instance,
    /// The membership version (`DatabaseCluster::view`) that resulted from this member's join. No two members
    /// have the same value.
    pub joined_at: u64,
    /// Whether the member is expelled. It is then removed once its node's SMB service is down.
    pub is_expelled: bool,
}

/// A change of one persistent database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transaction {
    /// The name of the database, such as `passdb.tdb`.
    pub database: Arc<str>,
    /// Samba's sequence number of the database after this transaction. The first is 1.
    pub sequence: u64,
    /// A random number, by which the writer recognises its transaction.
    pub id: u64,
    /// The rows to store or delete, in order. For a [`Staged`] transaction, this list is empty in the copy
    /// that the state keeps, because the rows arrive in parts and are stored separately.
    pub rows: Vec<SealedRow>,
}

/// A large transaction whose rows are not in their database yet. There is at most one at a time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Staged {
    /// The member that writes the transaction. `None` after one of its parts was refused.
    pub writer: Option<Instance>,
    /// The name of the database that the transaction changes.
    pub database: Arc<str>,
    /// The random id of the transaction.
    pub id: u64,
    /// How many rows are still to come. The transaction is committed when this reaches 0.
    pub missing: u64,
    /// An upper bound on the number of bytes by which the database will grow. It covers only the rows that
    /// have been received so far.
    pub growth: u64,
}

/// An encrypted record of a persistent database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SealedRow {
    /// A keyed hash of the record's key.
    pub id: [u8; 16],
    /// Key and value, encrypted.
    pub sealed: Arc<[u8]>,
    /// Whether the record is deleted.
    pub is_deleted: bool,
}

/// The name of a database, and a [`SealedRow::id`].
pub type RowKey = (Arc<str>, [u8; 16]);

/// A change of the cluster databases. Each is idempotent, and has no effect unless its conditions hold.
#[derive(Clone, Debug, PartialEq, Eq, Display)]
pub enum DatabaseChange {
    /// Adds a member. The node must not have a member yet. Its SMB service must be down.
    #[display("join-databases {node} view={view}")]
    Join {
        /// Its node.
        node: NodeId,
        /// Its id.
        instance: Instance,
        /// The version of the membership that the new member saw when it connected to the existing members.
        /// The join has no effect if the membership has changed since.
        view: u64,
        /// Identifies the joining member's encryption key, which must match the cluster's key.
        key_id: Vec<u8>,
    },
    /// Expels the member that runs on `node`. If two members lose contact and each proposes to expel the
    /// other, only the first may succeed. So while the SMB service of `node` is up, this has no effect if the
    /// member of the proposing node `by` is itself expelled or missing.
    #[display("expel-from-databases {node} by={by} view={view}")]
    Expel {
        /// The member's node.
        node: NodeId,
        /// The node that proposes this.
        by: NodeId,
        /// The version of the membership when the expulsion was proposed. The expulsion has no effect if the
        /// membership has changed since.
        view: u64,
    },
    /// Applies a member's transaction, provided that it has the database's next sequence number and keeps the
    /// databases within their size limit.
    #[display("commit {} sequence={}", transaction.database, transaction.sequence)]
    Commit {
        /// The writer.
        member: Instance,
        /// The change.
        transaction: Transaction,
    },
    /// Adds the next part of a large transaction. Has no effect while another transaction is staged.
    #[display("stage {} sequence={} missing={missing}", part.database, part.sequence)]
    Stage {
        /// The writer.
        member: Instance,
        /// The transaction, with only some of its rows.
        part: Transaction,
        /// The number of rows in this part and all later ones.
        missing: u64,
        /// Whether this is the first part of the transaction.
        is_first: bool,
    },
    /// Expels the member of a drained node. Has no effect unless [`State::is_drained_from_databases`] is
    /// true.
    #[display("leave-databases {node}")]
    Leave {
        /// The drained node.
        node: NodeId,
    },
    /// Changes the encryption key. New rows are encrypted with the new key, and a member must have that key
    /// in order to join.
    #[display("change-key view={view}")]
    ChangeKey {
        /// Identifies the key.
        key_id: Vec<u8>,
        /// The version of the membership when the proposer checked that all members have the new key. The
        /// change has no effect if the membership has changed since.
        view: u64,
    },
    /// Records that the first member has finished writing the initial contents of the databases, so that
    /// other members may join.
    #[display("initialize-databases")]
    Initialize {
        /// The instance of the first member.
        member: Instance,
    },
}

/// The tables of the cluster databases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Databases {
    pub(super) cluster: DatabaseCluster,
    /// The newest transaction of each database, kept so that a member that has fallen behind can catch up. A
    /// member is usually at most one transaction behind, because a writer waits for all members after each
    /// transaction.
    pub(super) newest: BTreeMap<Arc<str>, Transaction>,
    pub(super) rows: BTreeMap<RowKey, Arc<[u8]>>,
    bytes: u64,
}

impl DatabaseCluster {
    /// The member of a node, unless it is expelled.
    #[must_use]
    pub fn member(&self, node: NodeId) -> Option<&DatabaseMember> {
        self.members.iter().find(|member| member.node == node && !member.is_expelled)
    }

    pub(super) fn has(&self, instance: Instance) -> bool {
        self.members.iter().any(|member| member.instance == instance && !member.is_expelled)
    }
}

impl Databases {
    /// The membership.
    #[must_use]
    pub fn cluster(&self) -> &DatabaseCluster {
        &self.cluster
    }

    /// The newest transaction of each database, by name.
    #[must_use]
    pub fn newest(&self) -> &BTreeMap<Arc<str>, Transaction> {
        &self.newest
    }

    /// The content of a row.
    #[must_use]
    pub fn row(&self, key: &RowKey) -> Option<&Arc<[u8]>> {
        self.rows.get(key)
    }

    /// All rows of a database.
    #[must_use]
    pub fn rows_of(&self, database: &Arc<str>) -> Vec<SealedRow> {
        let staged = self.range(STAGED).filter(|_| self.has_staged_rows(database));
        let rows: BTreeMap<_, _> =
            self.range(database).chain(staged).map(|((_, id), row)| (*id, row)).collect();
        let rows = rows.into_iter().filter(|(_, sealed)| !sealed.is_empty());
        rows.map(|(id, sealed)| SealedRow { id, sealed: Arc::clone(sealed), is_deleted: false }).collect()
    }

    pub(super) fn range(&self, database: &str) -> impl Iterator<Item = (&RowKey, &Arc<[u8]>)> {
        self.rows.range((database.into(), [0; 16])..=(database.into(), [u8::MAX; 16]))
    }

    /// How much of [`DATABASE_BYTES_MAX`] is used.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Stores or deletes a row, and returns its previous content.
    pub(super) fn set_row(&mut self, key: RowKey, sealed: Option<Arc<[u8]>>) -> Option<Arc<[u8]>> {
        let counts = *key.0 != *STAGED;
        self.bytes += sealed.as_deref().filter(|_| counts).map_or(0, cost);
        let before = match sealed {
            Some(sealed) => self.rows.insert(key, sealed),
            None => self.rows.remove(&key),
        };
        self.bytes -= before.as_deref().filter(|_| counts).map_or(0, cost);
        before
    }

    pub(super) fn accepts(&self, Transaction { database, sequence, .. }: &Transaction, growth: u64) -> bool {
        let is_next = match self.newest.get(database) {
            Some(newest) => *sequence == newest.sequence + 1,
            None => *sequence == 1 && self.newest.len() < DATABASES_MAX,
        };
        is_next && growth <= DATABASE_BYTES_MAX.saturating_sub(self.bytes)
    }

    /// Returns the number of bytes by which a transaction grows the databases. A row that replaces another
    /// counts only with its increase in size, so that a password can be changed even when the databases are
    /// full.
    pub(super) fn growth(&self, Transaction { database, rows, .. }: &Transaction) -> u64 {
        let growth = rows.iter().filter(|row| !row.is_deleted).map(|row| {
            let before = self.row(&(Arc::clone(database), row.id));
            cost(&row.sealed).saturating_sub(before.map_or(0, |sealed| cost(sealed)))
        });
        growth.sum()
    }
}

fn cost(sealed: &[u8]) -> u64 {
    sealed.len() as u64 + ROW_OVERHEAD
}

impl State {
    /// Samba's cluster databases. Empty unless nodes run `clusterd`.
    #[must_use]
    pub fn databases(&self) -> &Databases {
        &self.databases
    }

    /// Whether a node must leave the cluster databases because an operator has drained it. If the node stayed
    /// a member, every new open would have to wait for it. A node that was drained automatically as unhealthy
    /// remains a member, because it needs a running `smbd` to show that it has recovered.
    #[must_use]
    pub fn is_drained_from_databases(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|node| {
            node.drained_at.is_some()
                && node.drain_cause != super::DrainCause::Unhealthy
                && node.arbiter == Arbiter::SmbCluster
        })
    }

    pub(super) fn change_databases(&mut self, change: &DatabaseChange) -> Outcome {
        let cluster = &self.databases.cluster;
        match change {
            DatabaseChange::Join { node, instance, view, key_id } => {
                let is_welcome = match cluster.origin {
                    Some(_) => {
                        cluster.key_id == *key_id && cluster.members.iter().all(|member| member.node != *node)
                    }
                    None => cluster.members.is_empty(),
                };
                let is_early = self.is_service_up(*node);
                if is_welcome && !is_early && cluster.view == *view {
                    self.join_databases(*node, *instance, key_id);
                }
            }
            DatabaseChange::Expel { node, by, view } => {
                if cluster.view == *view && (cluster.member(*by).is_some() || !self.is_service_up(*node)) {
                    self.expel_from_databases(*node);
                    self.remove_expelled();
                }
            }
            DatabaseChange::Commit { member, transaction } => {
                if cluster.has(*member)
                    && self.databases.accepts(transaction, self.databases.growth(transaction))
                {
                    self.commit(transaction);
                }
            }
            DatabaseChange::Stage { member, part, missing, is_first } => {
                if cluster.has(*member) {
                    self.stage(*member, part, *missing, *is_first);
                }
            }
            DatabaseChange::Leave { node } => {
                if self.is_drained_from_databases(*node) {
                    self.expel_from_databases(*node);
                    self.remove_expelled();
                }
            }
            DatabaseChange::ChangeKey { key_id, view } => {
                if cluster.view == *view {
                    self.revise().key_id.clone_from(key_id);
                }
            }
            DatabaseChange::Initialize { member } => {
                if cluster.has(*member) && cluster.origin.is_none() {
                    self.revise().origin = Some(*member);
                }
            }
        }
        Outcome::Updated
    }

    fn join_databases(&mut self, node: NodeId, instance: Instance, key_id: &[u8]) {
        if self.databases.cluster.origin.is_none() {
            // The databases have not been initialized yet, so clear them. A member that joined earlier may
            // have been removed after committing only part of their initial contents.
            let cluster = std::mem::take(&mut self.databases).cluster;
            self.databases.cluster = DatabaseCluster { key_id: key_id.to_vec(), staged: None, ..cluster };
        }
        let cluster = self.revise();
        cluster.view += 1;
        cluster.members.push(DatabaseMember { node, instance, joined_at: cluster.view, is_expelled: false });
    }

    pub(super) fn expel_from_databases(&mut self, node: NodeId) {
        if self.databases.cluster.member(node).is_some() {
            self.revise().members.iter_mut().for_each(|member| member.is_expelled |= member.node == node);
        }
    }

    /// Removes each expelled member whose node can no longer write. That requires that the node's SMB service
    /// is down, and that no delayed write from the node can still overwrite newer data.
    pub(super) fn remove_expelled(&mut self) {
        let mut members = self.databases.cluster.members.clone();
        let may_write =
            |node| self.is_service_up(node) || self.late_writers(node).any(|dead| dead.node == node);
        members.retain(|member| !member.is_expelled || may_write(member.node));
        if members != self.databases.cluster.members {
            let cluster = self.revise();
            cluster.members = members;
            cluster.view += 1;
        }
    }

    pub(super) fn commit(&mut self, transaction: &Transaction) {
        let database = &transaction.database;
        for row in &transaction.rows {
            if self.databases.has_staged_rows(database) {
                self.databases.set_row((STAGED.into(), row.id), None);
            }
            let sealed = (!row.is_deleted).then(|| Arc::clone(&row.sealed));
            self.databases.set_row((Arc::clone(database), row.id), sealed);
        }
        self.databases.newest.insert(Arc::clone(database), transaction.clone());
        self.revise();
    }

    pub(super) fn revise(&mut self) -> &mut DatabaseCluster {
        self.databases.cluster.revision += 1;
        &mut self.databases.cluster
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Command, Incarnation, Limits, Millis, Owner, Remedy, Silence, Step, Timestamp};

    struct Log(State);

    impl Log {
        /// Nodes 1 and 2 are members, and their SMB services are up.
        fn serving() -> Self {
            let mut log = Self(State::new(Limits::DEFAULT));
            for node in [1, 2] {
                log.join(node, b"key");
                let instance = Instance([node; 16]);
                log.change(DatabaseChange::Initialize { member: instance });
                let node = NodeId(node.into());
                let arbiter = Arbiter::SmbCluster;
                log.apply(&Command::RegisterNode { node, instance, arbiter });
            }
            log
        }

        fn apply(&mut self, command: &Command) {
            self.0.apply(self.0.next_log_id(1), Timestamp(0), command);
            assert!(self.0.restored() == self.0);
        }

        fn change(&mut self, change: DatabaseChange) {
            self.apply(&Command::ChangeDatabases(change));
        }

        fn join(&mut self, node: u8, key_id: &[u8]) {
            let instance = Instance([node; 16]);
            let view = self.0.databases.cluster.view;
            self.change(DatabaseChange::Join {
                node: NodeId(node.into()),
                instance,
                view,
                key_id: key_id.into(),
            });
        }

        fn expel(&mut self, node: u64, by: u64) {
            let view = self.0.databases.cluster.view;
            self.change(DatabaseChange::Expel { node: NodeId(node), by: NodeId(by), view });
        }

        fn down(&mut self, node: u64, is_silent: bool) {
            let silence =
                is_silent.then_some(Silence { lasted: Millis(1), leader: NodeId(1), led_for: Millis(1) });
            self.apply(&Command::NodeDown { node: NodeId(node), incarnation: Incarnation(1), silence });
        }

        /// Proposes a transaction that stores a row of `len` bytes, or deletes the row if `len` is 0. Returns
        /// whether the transaction was accepted.
        fn commit(&mut self, member: u8, sequence: u64, row: u8, len: u64) -> bool {
            let before = self.0.databases.cluster.revision;
            let rows =
                vec![SealedRow { id: [row; 16], sealed: vec![0; len as usize].into(), is_deleted: len == 0 }];
            let transaction = Transaction { database: "passdb.tdb".into(), sequence, id: 7, rows };
            self.change(DatabaseChange::Commit { member: Instance([member; 16]), transaction });
            self.0.databases.cluster.revision != before
        }

        fn members(&self) -> Vec<(u64, bool)> {
            self.0
                .databases
                .cluster
                .members
                .iter()
                .map(|member| (member.node.0, member.is_expelled))
                .collect()
        }
    }

    #[test]
    fn an_expelled_member_stays_until_its_smbd_is_fenced_and_can_expel_nobody() {
        let mut log = Log::serving();
        log.expel(2, 1);
        log.expel(1, 2);
        log.join(2, b"key");
        assert_eq!(log.members(), [(1, false), (2, true)]);
        assert!(!log.commit(2, 1, 1, 10));
        log.down(2, false);
        assert_eq!(log.members(), [(1, false)]);
    }

    #[test]
    fn a_member_outlives_its_smbd_but_not_its_node() {
        let mut log = Log::serving();
        log.down(1, false);
        // A second, delayed `NodeDown` for the same incarnation must not expel the member.
        log.down(1, true);
        log.down(2, true);
        assert_eq!(log.members(), [(1, false)]);
    }

    #[test]
    fn a_join_needs_the_key_and_the_current_view() {
        let mut log = Log::serving();
        log.join(3, b"other");
        let node = NodeId(3);
        let instance = Instance([3; 16]);
        log.change(DatabaseChange::Join { node, instance, view: 1, key_id: b"key".into() });
        assert_eq!(log.members().len(), 2);
    }

    #[test]
    fn a_transaction_must_be_the_next_one_and_fit_the_budget() {
        let mut log = Log::serving();
        let all = DATABASE_BYTES_MAX - ROW_OVERHEAD;
        for (sequence, row, len, expected) in [
            (2, 1, 10, false),
            (1, 1, all, true),
            (1, 1, 10, false),
            (2, 2, 10, false),
            (2, 1, all, true),
            (3, 1, 0, true),
            (4, 2, 10, true),
        ] {
            assert_eq!(log.commit(1, sequence, row, len), expected, "{sequence} {row} {len}");
        }
        assert_eq!(log.0.databases.bytes(), 10 + ROW_OVERHEAD);
    }

    #[test]
    fn a_large_transaction_counts_whole_or_not_at_all() {
        let stage = |log: &mut Log, member, sequence, part: u64| {
            let row = |number: u64| {
                let id = if number == 0 { [255; 16] } else { u128::from(number).to_be_bytes() };
                SealedRow { id, sealed: [1].into(), is_deleted: false }
            };
            let rows = (1500 * part..1500 * (part + 1)).map(row).collect();
            let member = Instance([member; 16]);
            let missing = 3000 - 1500 * part;
            let is_first = part == 0;
            let part = Transaction { database: "passdb.tdb".into(), sequence, id: sequence, rows };
            log.change(DatabaseChange::Stage { member, part, missing, is_first });
            log.0.databases.rows_of(&"passdb.tdb".into()).len()
        };
        let mut log = Log::serving();
        // A small transaction is committed between the parts of a large one.
        assert_eq!(stage(&mut log, 1, 1, 0), 0);
        assert!(log.commit(2, 1, 1, 10));
        assert_eq!([1, 1].map(|part| stage(&mut log, 1, 1, part)), [1, 1]);
        // The writer of the large transaction dies.
        assert_eq!([(2, 0), (1, 1)].map(|(member, part)| stage(&mut log, member, 2, part)), [1, 1]);
        log.down(2, true);
        // Some parts are sent twice, and a row is deleted while it is still staged.
        assert_eq!([1, 1, 0, 0, 1].map(|part| stage(&mut log, 1, 2, part)), [1, 1, 1, 1, 3001]);
        assert!(log.commit(1, 3, 255, 0));
        assert_eq!([1, 0, 1].map(|part| stage(&mut log, 1, 2, part)), [3000; 3]);
        assert_eq!((log.0.databases.rows.len(), &log.0.databases.cluster.staged), (3000, &None));
    }

    #[test]
    fn no_late_decision_expels_a_member() {
        let mut log = Log::serving();
        let node = NodeId(3);
        log.apply(&Command::RegisterNode { node, instance: Instance([9; 16]), arbiter: Arbiter::SmbCluster });
        log.join(3, b"key");
        assert_eq!(log.members().len(), 2, "the end of that incarnation would expel it");
        log.down(3, true);
        log.join(3, b"key");
        let drain_as_unhealthy = Remedy {
            after: 0,
            owner: Owner { node, incarnation: Incarnation(1) },
            step: Step::Drain,
            probe: "link".into(),
            reason: "why".into(),
            moves_clients: true,
            votes: None,
        };
        for (command, members) in [
            (Command::UndrainNode { node }, 3),
            (Command::Remediate(Box::new(drain_as_unhealthy)), 3),
            (Command::DrainNode { node }, 2),
        ] {
            log.apply(&command);
            log.change(DatabaseChange::Leave { node });
            assert_eq!(log.members().len(), members, "{command}");
        }
    }

    #[test]
    fn incomplete_initial_contents_are_discarded() {
        let mut log = Log(State::new(Limits::DEFAULT));
        log.join(1, b"key");
        assert!(log.commit(1, 1, 1, 10));
        log.join(2, b"key");
        assert_eq!(log.members(), [(1, false)]);
        log.expel(1, 2);
        log.join(2, b"key");
        assert_eq!((log.members(), log.0.databases.bytes()), (vec![(2, false)], 0));
    }
}
