//! Translates the requests of a process for the real replicated state, as the sidecar does.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use shim_protocol::{Database, FileStamp, FileState, Record, Reply, Request, TdbError};
use statedb::fixtures::{self, FILE, OneServer};
use statedb::{DurableFileId, FileChanging, FileSynced, LeaseState, OpenDescription, Outcome};

use super::disk::stamp;
use crate::Found;

/// What a client has set through a handle. Each number only grows.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Details {
    pub(super) locks: u8,
    pub(super) sequence: u8,
    pub(super) position: u64,
    pub(super) renames: u8,
}

impl Details {
    pub(super) fn max(self, other: Self) -> Self {
        Self {
            locks: self.locks.max(other.locks),
            sequence: self.sequence.max(other.sequence),
            position: self.position.max(other.position),
            renames: self.renames.max(other.renames),
        }
    }

    pub(super) fn covers(self, told: Self) -> bool {
        self.locks >= told.locks
            && self.sequence >= told.sequence
            && self.position >= told.position
            && self.renames >= told.renames
    }
}

pub(super) struct Cluster {
    server: OneServer,
    details: BTreeMap<u32, Details>,
    /// The opens that the shared page shows.
    pub(super) tracked: Rc<RefCell<BTreeSet<u32>>>,
    /// Whether it refuses the next new open, announcement or lock.
    pub(super) refuses: bool,
}

impl Default for Cluster {
    fn default() -> Self {
        Self { server: OneServer::new(), details: BTreeMap::new(), tracked: Rc::default(), refuses: false }
    }
}

fn id_of(open: u32) -> DurableFileId {
    DurableFileId(open.into())
}

fn replicated(FileStamp { size, write_time_ns, change_time_ns }: FileStamp) -> statedb::FileStamp {
    statedb::FileStamp { size, write_time_ns, change_time_ns }
}

impl Cluster {
    pub(super) fn commit(&mut self, request: &Request, records: &[Record]) -> Reply {
        let may_fail =
            matches!(request, Request::StoreOpen { .. } | Request::Changing { .. } | Request::Locked { .. });
        if may_fail && std::mem::take(&mut self.refuses) {
            return Reply::Refuse { tdb_error: TdbError::Oom };
        }
        let known =
            |opens: &[u32]| Vec::from_iter(opens.iter().filter(|open| self.has(**open)).copied().map(id_of));
        match *request {
            Request::StoreOpen { open, file_state, .. } => self.grant(open, file_state),
            Request::Changing { ref opens, is_repeated, changes_data, is_dirty, .. } => {
                let report = FileChanging { file: FILE, opens: known(opens), changes_data, is_dirty };
                if !(is_repeated && self.server.state.reflects(self.server.owner, &report)) {
                    assert_eq!(self.server.ask(statedb::Request::FileChanging(report)), Outcome::Updated);
                }
            }
            Request::Synced { ref opens, is_changing, synced, .. } => {
                let (opens, synced) = (known(opens), replicated(synced));
                let report = FileSynced { file: FILE, opens, is_changing, unchanged_until_ns: 0, synced };
                assert_eq!(self.server.ask(statedb::Request::FileSynced(report)), Outcome::Updated);
            }
            Request::Handle { open, state } | Request::CatchUp { open, handle: Some(state) } => {
                self.details.entry(open).or_default().position = state.position;
            }
            Request::Locked { open, ref taken, sequences, .. } => {
                let details = self.details.entry(open).or_default();
                (details.sequence, details.locks) =
                    (sequences[0], taken.last().copied().unwrap_or(details.locks));
            }
            Request::Unreported { ref key, .. } => {
                self.close(u32::from_be_bytes(key[..].try_into().unwrap()))
            }
            _ => {}
        }
        if let Request::StoreOpen { open, .. } | Request::CatchUp { open, .. } = *request {
            records.iter().for_each(|record| self.store(open, record));
        }
        Reply::Proceed
    }

    /// The last byte of a record counts its changes.
    pub(super) fn store(&mut self, open: u32, record: &Record) {
        let (details, count) =
            (self.details.entry(open).or_default(), *record.value.as_ref().unwrap().last().unwrap());
        *(if record.database == Database::Brlock { &mut details.locks } else { &mut details.renames }) =
            count;
    }

    fn grant(&mut self, open: u32, FileState { synced, is_changing, is_dirty, .. }: FileState) {
        let known =
            statedb::FileState { synced: replicated(synced), is_changing, is_dirty, ..Default::default() };
        let description = OpenDescription {
            file: FILE,
            oplock: fixtures::lease(open as u8, LeaseState::READ | LeaseState::HANDLE),
            file_state: Some(known),
            ..fixtures::description(open.into())
        };
        assert_eq!(self.server.ask(statedb::Request::Grant(Box::new(description))), Outcome::Granted);
        self.tracked.borrow_mut().insert(open);
    }

    pub(super) fn close(&mut self, open: u32) {
        if self.tracked.borrow_mut().remove(&open) {
            self.server.ask(statedb::Request::Close(id_of(open)));
        }
    }

    pub(super) fn has(&self, open: u32) -> bool {
        self.tracked.borrow().contains(&open)
    }

    pub(super) fn details(&self, open: u32) -> Details {
        self.details.get(&open).copied().unwrap_or_default()
    }

    /// The file state of an open that can be reclaimed.
    pub(super) fn file_state(&self, open: u32) -> Option<FileState> {
        let known = self
            .server
            .state
            .open(id_of(open))?
            .description
            .file_state
            .filter(|known| known.loss().is_none())?;
        let statedb::FileStamp { size, write_time_ns, change_time_ns } = known.synced;
        let synced = FileStamp { size, write_time_ns, change_time_ns };
        Some(FileState { synced, is_changing: known.is_changing, ..FileState::default() })
    }

    /// Whether a handle would come back if its file had `count` changes in its times.
    pub(super) fn gives_back(&self, open: u32, count: usize) -> bool {
        let found = Found { stamp: stamp(count), access_time_ns: i64::MAX, born_ns: 0 };
        self.file_state(open).is_some_and(|known| found.compare(&known).is_ok())
    }
}
