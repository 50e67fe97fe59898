//! Tracks a single open. Records what the server has promised the client about this open, and reclaims and
//! verifies the open after a lost connection.

use std::{fmt, mem, time::Instant};

use rand::{RngExt, rngs::StdRng};

use super::{
    excuse::Excuse,
    files::{KnownFile, Presence},
    oracle::{History, ViolationKind},
    shared_state::{Connected, Interrupted, SharedState, answer},
    storage::{Changes, Unsynced},
};
use crate::predictions::Fate;
use harness::smb_client::{
    AccessMask, Break, CreateAction, CreateOptions, CreateRequest, Lease, LeaseState, LockElement, NtStatus,
    Opened, OplockLevel,
};

/// The byte-range lock that clients take, and the matching unlock request.
const LOCK: LockElement = LockElement::exclusive(10, 5);
const UNLOCK: LockElement = LockElement::unlock(LOCK.offset, LOCK.length);

/// The length of a READ. It exceeds the size of every file that these clients write.
const READ_LEN: u32 = 256;

/// Clients append to a file only while it is shorter than this.
const APPEND_BELOW: usize = 200;

/// What kind of open a client asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Kind {
    pub(super) durability: Durable,
    pub(super) cache: Cache,
    /// FILE_DELETE_ON_CLOSE.
    pub(super) delete_on_close: bool,
    /// Whether several clients have the file open at the same time. None of them changes such a file.
    pub(super) shared: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Durable {
    V1,
    V2,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cache {
    Batch,
    Lease(LeaseState),
}

impl Kind {
    /// READ and WRITE caching without HANDLE caching. Such an open does not become durable.
    const READ_WRITE: LeaseState = LeaseState(LeaseState::READ.0 | LeaseState::WRITE.0);

    /// A random kind.
    pub(super) fn random(rng: &mut StdRng) -> Self {
        let durability = if rng.random_ratio(3, 5) { Durable::V2 } else { Durable::V1 };
        let cache = match rng.random_range(0..100) {
            0..45 => Cache::Lease(LeaseState::READ_WRITE_HANDLE),
            45..80 => Cache::Batch,
            80..95 => Cache::Lease(LeaseState::READ_HANDLE),
            _ => Cache::Lease(Self::READ_WRITE),
        };
        Self { durability, cache, delete_on_close: rng.random_ratio(1, 25), shared: false }
    }

    /// An open of a file that other clients have open too.
    pub(super) fn shared() -> Self {
        Self {
            durability: Durable::V2,
            cache: Cache::Lease(LeaseState::READ_HANDLE),
            delete_on_close: false,
            shared: true,
        }
    }

    /// Whether such an open is durable.
    pub(super) fn is_durable(self) -> bool {
        self.cache != Cache::Lease(Self::READ_WRITE)
    }

    /// The CREATE request for this kind of open.
    pub(super) fn request(self, path: &str) -> CreateRequest {
        let request = CreateRequest::new(path);
        let request = match self.cache {
            Cache::Batch => request.with_oplock(OplockLevel::Batch),
            Cache::Lease(state) => request.with_lease(Lease::request(state)),
        };
        let mut request = match self.durability {
            Durable::V1 => request.durable_v1(),
            Durable::V2 => request.durable_v2(),
        };
        if self.delete_on_close {
            request.options = request.options | CreateOptions::DELETE_ON_CLOSE;
        }
        if self.shared {
            request.desired_access = AccessMask::READ_DATA;
        }
        request
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} ", self.durability)?;
        match self.cache {
            Cache::Batch => write!(f, "batch")?,
            Cache::Lease(state) => write!(f, "{state}")?,
        }
        if self.delete_on_close {
            write!(f, ", delete on close")?;
        }
        Ok(())
    }
}

/// A request that got no response, so the client does not know whether the server carried it out.
#[derive(Clone, Debug)]
pub(super) enum Doubt {
    Close,
    Lock,
    Delete,
    Flush,
    /// The file may or may not have been given this write time.
    WriteTime(u32),
    /// The file has these contents or the previous ones.
    Contents(Vec<u8>),
    /// The file has one of these names or the previous one.
    Names(Vec<String>),
}

/// An open, together with everything that the server has acknowledged about it.
#[derive(Debug)]
pub(super) struct Handle {
    pub(super) id: u64,
    pub(super) history: History,
    pub(super) path: String,
    kind: Kind,
    open: Opened,
    contents: Vec<u8>,
    /// The write time that the client has set explicitly. Later writes through this open must not change it.
    write_time: Option<u32>,
    /// Whether the file's contents may have changed since the client set `write_time`. If so, we cannot check
    /// the write time at a reclaim: on Samba 4.22, a change updates the file's write time, and only the CLOSE
    /// restores `write_time`.
    written_since: bool,
    former_paths: Vec<String>,
    changes: Changes,
    locked: bool,
    /// The file is deleted at the close.
    deletes: bool,
    doubt: Option<Doubt>,
    /// The node that most recently granted this open or accepted its reclaim. `confirmed` is the time of that
    /// node's response.
    node: usize,
    confirmed: Instant,
    /// When the last request for this open ended.
    used_at: Instant,
}

/// The result of an attempt to reclaim an open.
#[derive(Debug)]
pub(super) enum Claim {
    /// The open was reclaimed unchanged.
    Held,
    /// The open is gone, for a valid reason.
    Excused(Excuse),
    /// The open is gone without a reason, or has changed.
    Lost(String),
}

impl Handle {
    /// Starts tracking an open of `file` that the server has just granted. If the CREATE made a new file,
    /// `creation` tells us later whether a power cut may have undone the file's creation.
    pub(super) fn granted(
        shared: &SharedState,
        connected: &Connected,
        kind: Kind,
        mut file: KnownFile,
        open: Opened,
        creation: &Unsynced,
    ) -> Self {
        let path = file.paths.swap_remove(0);
        let contents = file.contents.swap_remove(0);
        let mut changes = Changes::new(&connected.storage, open.is_durable(), file.unsynced);
        if open.response().action == CreateAction::Created {
            changes.add_acknowledged(creation);
            shared.oracle.count(|account| account.changes += 1);
        }
        let (id, mut history) = shared.oracle.register();
        history.note(format!("{path}: {kind} granted by node {}: {:?}", connected.node, open.response()));
        Self {
            id,
            history,
            path,
            kind,
            open,
            contents,
            write_time: None,
            written_since: false,
            former_paths: file.former_paths,
            changes,
            locked: false,
            deletes: kind.delete_on_close,
            doubt: None,
            node: connected.node,
            confirmed: Instant::now(),
            used_at: Instant::now(),
        }
    }

    pub(super) fn is_shared(&self) -> bool {
        self.kind.shared
    }

    /// The CREATE request that reclaims this open.
    pub(super) fn claim_request(&self) -> CreateRequest {
        CreateRequest { path: self.path.clone(), ..self.open.reconnect_request() }
    }

    /// Reclaims the open on a new connection, and counts the result. The previous connection was lost at
    /// `lost_at`.
    pub(super) async fn claim(
        &mut self,
        shared: &SharedState,
        connected: &Connected,
        lost_at: Instant,
    ) -> Result<Claim, Interrupted> {
        let node = self.node;
        let confirmed = self.confirmed;
        let (open, was_in_doubt) = (self.open.clone(), self.doubt.is_some());
        let claim = self.send_claim(shared, connected, lost_at).await;
        let used_at = mem::replace(&mut self.used_at, Instant::now());
        let claim = claim?;
        let opened = shared.shared_files_opened.lock().expect("no holder panics").get(&self.path).copied();
        let used_at = opened.max(Some(used_at)).filter(|_| !was_in_doubt);
        let fate = Fate::of(&open, used_at, self.confirmed != confirmed);
        shared.oracle.fates.lock().expect("no holder panics").push(fate);
        match &claim {
            Claim::Held => shared.oracle.reclaimed(node, confirmed),
            Claim::Excused(excuse) => shared.oracle.excused(node, confirmed, *excuse),
            Claim::Lost(what) => shared.oracle.lost(node, confirmed, what.clone(), &self.history),
        }
        Ok(claim)
    }

    async fn send_claim(
        &mut self,
        shared: &SharedState,
        connected: &Connected,
        lost_at: Instant,
    ) -> Result<Claim, Interrupted> {
        let mut names = vec![self.path.clone()];
        if let Some(Doubt::Names(others)) = &self.doubt {
            names.extend(others.iter().cloned());
        }
        let mut refusal = None;
        for name in names {
            let request = CreateRequest { path: name, ..self.open.reconnect_request() };
            match answer(connected.tree.create(request).await)? {
                Ok(open) => return Ok(self.claimed(connected, open)),
                // `INVALID_PARAMETER` may mean that the open exists under another name, so try the next
                // possible name. (Samba checks the name last, and only if the open has a lease.)
                Err(err) if err.status() == Some(NtStatus::INVALID_PARAMETER) => refusal = Some(err),
                Err(err) => {
                    refusal = Some(err);
                    break;
                }
            }
        }
        let refusal = refusal.expect("an open has a name");
        self.history.note(format!("node {}: {refusal}", connected.node));
        Ok(match (refusal.status(), self.excuse(shared, lost_at)) {
            (Some(NtStatus::OBJECT_NAME_NOT_FOUND), Some(excuse)) => Claim::Excused(excuse),
            _ => Claim::Lost(format!("{} ({}): {refusal}", self.path, self.kind)),
        })
    }

    fn claimed(&mut self, connected: &Connected, open: Opened) -> Claim {
        self.history.note(format!("reclaimed at node {}: {:?}", connected.node, open.response()));
        let problem = match self.open.is_durable() {
            true => open.difference_from(&self.open),
            false => Some("was not durable, but was reclaimed".to_owned()),
        };
        self.open = open;
        self.changes.reclaimed();
        self.node = connected.node;
        self.confirmed = Instant::now();
        match problem {
            None => Claim::Held,
            Some(problem) => Claim::Lost(format!("{} ({}): {problem}", self.path, self.kind)),
        }
    }

    /// Returns a valid reason for the loss of this open, if there is one.
    fn excuse(&self, shared: &SharedState, lost_at: Instant) -> Option<Excuse> {
        let opened = shared.shared_files_opened.lock().expect("no holder panics").get(&self.path).copied();
        if !self.open.is_durable() {
            Some(Excuse::NeverDurable)
        } else if matches!(self.doubt, Some(Doubt::Close)) {
            Some(Excuse::CloseUnderWay)
        } else if self.kind.shared && !shared.shared_opens_come_back {
            Some(Excuse::OthersHadItOpen)
        } else if opened.is_some_and(|opened| opened >= lost_at) {
            // Another client opened the file while we were disconnected, which makes Samba discard all
            // disconnected opens of that file. Samba does this without Holdfast too, which is why it fails
            // the smbtorture test durable-v2-open.keep-disconnected-rh-with-rh-open.
            Some(Excuse::Intruder)
        } else {
            shared.oracle.excuse_for(&self.changes, (self.node, self.confirmed), lost_at)
        }
    }

    /// Checks that a reclaimed open is as promised, and finds out what happened to an unanswered request.
    /// Returns the broken promise, if any.
    pub(super) async fn verify(
        &mut self,
        spare_name: String,
        thorough: bool,
    ) -> Result<Result<(), (ViolationKind, String)>, Interrupted> {
        let in_words = |what: &'static str| move |err| (ViolationKind::Lost, format!("{what}: {err}"));
        macro_rules! ask {
            ($what:literal, $request:expr) => {
                match answer($request.await)? {
                    Ok(answer) => answer,
                    Err(err) => return Ok(Err(in_words($what)(err))),
                }
            };
        }
        let found = ask!("read", self.read());
        if let Err(what) = self.compare(found) {
            return Ok(Err((ViolationKind::SilentLoss, format!("{} ({}): {what}", self.path, self.kind))));
        }
        match &mut self.doubt {
            // An unanswered CLOSE also leaves the lock in doubt, because Samba releases the locks before it
            // closes the open. Unlock to get back to a known state.
            Some(Doubt::Lock | Doubt::Close) => {
                match answer(self.open.lock(&[UNLOCK]).await)? {
                    Ok(()) => {}
                    Err(err) if err.status() == Some(NtStatus::RANGE_NOT_LOCKED) => {}
                    Err(err) => return Ok(Err(in_words("unlock")(err))),
                }
                self.locked = false;
            }
            Some(Doubt::Names(names)) => {
                names.push(spare_name.clone());
                self.changes.begin();
                ask!("rename", self.open.rename(&spare_name, false));
                self.changes.acknowledged();
                self.former_paths.append(names);
                self.former_paths.retain(|name| *name != spare_name);
                self.former_paths.push(mem::replace(&mut self.path, spare_name));
            }
            Some(Doubt::Delete) => {
                self.changes.begin();
                ask!("do not delete", self.open.set_delete_pending(false));
                self.changes.acknowledged();
                self.deletes = false;
            }
            Some(Doubt::Contents(_) | Doubt::WriteTime(_) | Doubt::Flush) | None => {}
        }
        self.doubt = None;
        if self.locked && thorough {
            // A successful unlock proves that the open still held the lock.
            self.doubt = Some(Doubt::Lock);
            ask!("unlock", self.open.lock(&[UNLOCK]));
            ask!("lock", self.open.lock(&[LOCK]));
            self.doubt = None;
        }
        self.used_at = Instant::now();
        Ok(Ok(()))
    }

    /// Checks that the file reflects all acknowledged changes. This covers its contents (`found`), and the
    /// write time in the response to the reclaim. If a change was in flight when the connection was lost, its
    /// actual result becomes the expected state.
    fn compare(&mut self, found: Vec<u8>) -> Result<(), String> {
        let in_flight = match &self.doubt {
            Some(Doubt::Contents(contents)) => contents,
            _ => &self.contents,
        };
        if !is_between(&found, &self.contents, in_flight) {
            let [found, expected] = [&found, &self.contents].map(|bytes| String::from_utf8_lossy(bytes));
            return Err(format!("{found:?} instead of {expected:?}"));
        }
        self.contents = found;
        let time = unix_seconds(self.open.response().last_write_time);
        let is_in_flight = matches!(self.doubt, Some(Doubt::WriteTime(new)) if i64::from(new) == time);
        if let Some(expected) = self.write_time.filter(|_| !self.written_since && !is_in_flight)
            && time != i64::from(expected)
        {
            return Err(format!("write time {time} instead of {expected}"));
        }
        if matches!(self.doubt, Some(Doubt::WriteTime(_))) {
            // The request to set the write time went unanswered, so stop checking the write time. Even if the
            // file shows the new time now, a later write through this open may overwrite it.
            self.write_time = None;
        }
        Ok(())
    }

    async fn read(&self) -> Result<Vec<u8>, harness::smb_client::SmbError> {
        match self.open.read(0, READ_LEN).await {
            Err(err) if err.status() == Some(NtStatus::END_OF_FILE) => Ok(Vec::new()),
            result => result,
        }
    }

    /// Performs a random operation on the open. Returns an error text if the server refuses the operation,
    /// which must never happen.
    pub(super) async fn act(
        &mut self,
        shared: &SharedState,
        rng: &mut StdRng,
        spare_name: String,
    ) -> Result<Result<(), String>, Interrupted> {
        if self.kind.shared {
            return Ok(self.verify(spare_name, false).await?.map_err(|(_, what)| what));
        }
        let may_lock = self.kind.cache != Cache::Lease(LeaseState::READ_HANDLE);
        let (what, doubt) = match rng.random_range(0..100) {
            0..15 if self.contents.len() < APPEND_BELOW => {
                let tail = format!("+{:08x}", rng.random::<u32>());
                ("append", Doubt::Contents([&self.contents, tail.as_bytes()].concat()))
            }
            0..35 => {
                let mut contents = format!("{:08x} by {}", rng.random::<u32>(), self.path).into_bytes();
                let rest = self.contents.get(contents.len()..).unwrap_or_default();
                contents.extend_from_slice(rest);
                ("write", Doubt::Contents(contents))
            }
            35..50 => {
                let mut contents = self.contents.clone();
                contents.resize(rng.random_range(0..READ_LEN as usize / 2), 0);
                ("set the end", Doubt::Contents(contents))
            }
            50..60 => ("flush", Doubt::Flush),
            60..80 if may_lock => (if self.locked { "unlock" } else { "lock" }, Doubt::Lock),
            88..99 if !self.deletes => ("rename", Doubt::Names(vec![spare_name.clone()])),
            99.. if !self.deletes => ("delete", Doubt::Delete),
            _ => ("touch", Doubt::WriteTime(rng.random_range(1..1 << 30))),
        };
        // Until the answer arrives, the operation may or may not have been carried out.
        self.doubt = Some(doubt.clone());
        let is_change = !matches!(doubt, Doubt::Lock | Doubt::Flush);
        if is_change {
            self.changes.begin();
        }
        self.written_since |= matches!(doubt, Doubt::Contents(_));
        let end = self.contents.len();
        let result = match (&doubt, what) {
            (Doubt::Contents(contents), "append") => {
                self.open.write(end as u64, &contents[end..]).await.map(drop)
            }
            (Doubt::Contents(contents), "write") => self.open.write(0, contents).await.map(drop),
            (Doubt::Contents(contents), "set the end") => {
                self.open.set_end_of_file(contents.len() as u64).await
            }
            (Doubt::Lock, "unlock") => self.open.lock(&[UNLOCK]).await,
            (Doubt::Lock, _) => self.open.lock(&[LOCK]).await,
            (Doubt::Names(_), _) => self.open.rename(&spare_name, false).await,
            (Doubt::Delete, _) => self.open.set_delete_pending(true).await,
            (Doubt::WriteTime(time), _) => self.open.set_last_write_time(*time).await,
            _ => self.open.flush().await,
        };
        match answer(result) {
            Err(interrupted) => {
                self.history.note(format!("{what}: no answer"));
                return Err(interrupted);
            }
            Ok(Err(err)) => return Ok(Err(format!("{} ({}): {what}: {err}", self.path, self.kind))),
            Ok(Ok(())) => {}
        }
        (self.doubt, self.used_at) = (None, Instant::now());
        if is_change {
            self.changes.acknowledged();
            shared.oracle.count(|account| account.changes += 1);
        }
        match doubt {
            Doubt::Contents(contents) => self.contents = contents,
            Doubt::Lock => self.locked = !self.locked,
            Doubt::Names(_) => self.former_paths.push(mem::replace(&mut self.path, spare_name)),
            Doubt::WriteTime(time) => (self.write_time, self.written_since) = (Some(time), false),
            Doubt::Flush => self.changes.flushed(),
            Doubt::Delete => self.deletes = true,
            Doubt::Close => {}
        }
        self.history.note(what);
        Ok(Ok(()))
    }

    pub(super) async fn close(&mut self) -> Result<Result<(), String>, Interrupted> {
        self.doubt = Some(Doubt::Close);
        // A CLOSE counts as a change if it deletes the file or restores its write time.
        let is_change = self.deletes || self.write_time.is_some();
        if is_change {
            self.changes.begin();
        }
        let result =
            answer(self.open.close().await).inspect_err(|_| self.history.note("close: no answer"))?;
        if is_change {
            self.changes.acknowledged();
        }
        if result.is_ok() {
            self.changes.closed();
        }
        self.history.note("closed");
        Ok(result.map_err(|err| format!("{} ({}): close: {err}", self.path, self.kind)))
    }

    /// Returns the expected state of the file while this open exists. The file must be in this state even
    /// after a power cut.
    pub(super) fn file(&self) -> KnownFile {
        let mut file = KnownFile {
            contents: vec![self.contents.clone()],
            former_paths: self.former_paths.clone(),
            ..KnownFile::new(self.path.clone(), Presence::Must, self.history.clone())
        };
        match &self.doubt {
            Some(Doubt::Contents(contents)) => file.contents.push(contents.clone()),
            Some(Doubt::Names(names)) => file.paths.extend(names.iter().cloned()),
            _ => {}
        }
        file
    }

    /// The expected state of the file after the open was closed, or lost for a valid reason.
    pub(super) fn file_left(&self, closed: bool) -> KnownFile {
        let deleted = self.deletes || matches!(self.doubt, Some(Doubt::Delete));
        let presence = match deleted {
            false => Presence::Must,
            // The request to mark the file for deletion went unanswered.
            true if !closed && !self.deletes => Presence::May,
            true if closed || self.open.is_durable() => Presence::MustNot,
            // The cluster does not replicate an open that is not durable, so the pending deletion may have
            // been lost with the node.
            true => Presence::May,
        };
        let write_time = self.write_time.filter(|_| closed);
        KnownFile { presence, write_time, unsynced: self.changes.left(), ..self.file() }
    }

    /// Whether `notification` takes all caching from this open, and with it its durability.
    pub(super) fn loses_caching(&self, notification: &Break) -> bool {
        match *notification {
            Break::Lease { key, new, .. } => {
                new == LeaseState::NONE && self.open.response().lease.is_some_and(|lease| lease.key == key)
            }
            Break::Oplock { file_id, level } => level == OplockLevel::None && file_id == self.open.file_id(),
        }
    }

    /// The expected state of the file if the state of the open is unknown.
    pub(super) fn file_in_doubt(&self) -> KnownFile {
        let mut file = self.file();
        file.doubt_all();
        file
    }
}

/// Whether `found` is the old contents, the new contents, or a mixture of both. A power cut during a change
/// may leave the size of one version with bytes of the other.
fn is_between(found: &[u8], old: &[u8], new: &[u8]) -> bool {
    let is_in = |contents: &[u8], at: usize| contents.get(at).copied().unwrap_or_default() == found[at];
    [old.len(), new.len()].contains(&found.len())
        && (0..found.len()).all(|at| is_in(old, at) || is_in(new, at))
}

/// A FILETIME (MS-DTYP 2.3.3) in seconds since 1970.
fn unix_seconds(time: u64) -> i64 {
    (time / 10_000_000).cast_signed() - 11_644_473_600
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_in_flight_excuses_only_its_own_bytes() {
        for found in ["old", "old+new", "old\0\0\0\0"] {
            assert!(is_between(found.as_bytes(), b"old", b"old+new"), "{found:?}");
        }
        for found in ["", "ol", "\0\0\0", "\0\0\0+new", "old+"] {
            assert!(!is_between(found.as_bytes(), b"old", b"old+new"), "{found:?}");
        }
    }
}
