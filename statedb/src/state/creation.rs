//! CREATE requests that are about to make a new file.
//!
//! A server may die after it has made a file, but before its open is committed. The client replays the CREATE
//! (MS-SMB2 3.3.5.9.10), and would collide with its own file. So the server first records the name and the
//! CreateGuid. The record ends with the grant, or when anybody else may have made a file of that name.

use crate::state::{CreateGuid, Millis, Outcome, State, Timestamp};

/// How long a client may take to replay its CREATE. It is the longest timeout of a durable handle.
const KEPT_FOR: Millis = Millis(300_000);

/// The maximum number of records. Each server process has at most one, apart from those of dead processes.
const CREATIONS_MAX: usize = 4096;

/// A hash of a file's absolute path. All servers must compute it in the same way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NameHash(pub u64);

/// A CREATE that may make the file `name`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BeginCreate {
    /// The name of the file.
    pub name: NameHash,
    /// The CreateGuid of the request.
    pub create_guid: CreateGuid,
    /// The inode of the file's directory. The name means another file after that directory is replaced.
    pub directory: u64,
    /// Whether the server has found a file of that name. The request then only asks whether an earlier
    /// attempt of the same CREATE may have made that file.
    pub file_exists: bool,
}

/// A CREATE that has begun, and whose open is not committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Creation {
    /// The CreateGuid of the request.
    pub create_guid: CreateGuid,
    /// See [`BeginCreate::directory`].
    pub directory: u64,
    /// The time from which a replay is not recognised any more.
    pub until: Timestamp,
}

impl State {
    /// The CREATE requests that have begun, and whose opens are not committed. Some may have expired.
    pub fn creations(&self) -> impl Iterator<Item = (NameHash, Creation)> {
        self.creations.iter().map(|(name, creation)| (*name, *creation))
    }

    pub(super) fn begin_create(&mut self, request: BeginCreate) -> Outcome {
        let BeginCreate { name, create_guid, directory, file_exists } = request;
        let now = self.now;
        self.end_creations(|creation| creation.until <= now);
        match self.creations.get(&name) {
            Some(earlier) if (earlier.create_guid, earlier.directory) == (create_guid, directory) => {
                return Outcome::Reclaimed;
            }
            _ if file_exists => {}
            // Either request may make the file, so neither may regard it as its own.
            Some(_) => return self.end_create(name),
            None if self.creations.len() >= CREATIONS_MAX => {}
            None => {
                self.creations.insert(name, Creation { create_guid, directory, until: now.after(KEPT_FOR) });
                self.changes.creations = true;
            }
        }
        Outcome::Updated
    }

    pub(super) fn end_create(&mut self, name: NameHash) -> Outcome {
        self.changes.creations |= self.creations.remove(&name).is_some();
        Outcome::Updated
    }

    pub(super) fn end_creations(&mut self, has_ended: impl Fn(&Creation) -> bool) {
        let before = self.creations.len();
        self.creations.retain(|_, creation| !has_ended(creation));
        self.changes.creations |= self.creations.len() != before;
    }
}
