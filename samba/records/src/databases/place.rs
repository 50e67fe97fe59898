//! Places orphans, that is, writes their records into the local Samba's databases. A file's share-mode record
//! may have thousands of entries, so the orphans of one file are placed together, and the record is written
//! only once per batch of [`PLACED_AT_ONCE`] orphans.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use statedb::{ClientGuid, DurableFileId, FileKey, LeaseKey};

use super::{LocalDatabases, Orphan, PlaceError, locking_record};
use crate::image::OpenImage;
use crate::placing::{self, Edit, EditError, LiveHolders, Traces};
use crate::record_store::Table;
use crate::records::{
    BrlockEntry, LeaseRecord, LockingRecord, OpenGlobal, ServerId, ShareModeEntry, file_key,
    lease_record_key, open_global_key,
};

/// The number of orphans in one batch. The same batch size is used for prefetching records and for storing a
/// file's records. If batches were larger, other processes would migrate or change the first records of a
/// batch between the prefetch and their use. If batches were smaller, more round trips to other nodes would
/// be needed.
const PLACED_AT_ONCE: usize = 64;

/// An orphan whose records are missing or may be incomplete.
struct Unplaced<'a> {
    orphan: &'a Orphan<'a>,
    traces: Traces,
    /// Whether `smbXsrv_open_global.tdb` already has an up-to-date record of the orphan.
    is_there: bool,
}

impl Orphan<'_> {
    fn id(&self) -> DurableFileId {
        self.image.durable_file_id()
    }

    /// Returns the edit that writes the orphan's record to `smbXsrv_open_global.tdb`. `local` is the current
    /// value of that record.
    fn own_record(
        &self,
        local: Option<&OpenGlobal>,
        is_alive: impl Fn(ServerId) -> bool,
    ) -> Result<Edit<OpenGlobal>, EditError> {
        placing::place_open_global(local, self.image, self.disconnected_at.into(), is_alive)
    }

    /// The keys of all records of the orphan.
    fn records(&self) -> impl Iterator<Item = (Table, Vec<u8>)> {
        let own = open_global_key(self.id());
        let file = file_key(self.image.file());
        let lease = self.image.lease_record_key().map(|key| (Table::Leases, key.to_vec()));
        let others = [(Table::OpenGlobal, own.to_vec()), (Table::Locking, file.to_vec())];
        others.into_iter().chain([(Table::Brlock, file.to_vec())]).chain(lease)
    }
}

/// A snapshot of a file's share-mode record and byte-range lock record. It is taken before the orphans are
/// checked for conflicts with the file's other opens. The orphans are added only if the stored records still
/// equal this snapshot.
struct FileRecords {
    locking: Option<Vec<u8>>,
    brlock: Option<Vec<u8>>,
}

impl LocalDatabases {
    /// Writes the records of `orphans` into smbd's databases, so that their clients can reclaim them from
    /// smbd. Returns one result per orphan, in the same order.
    ///
    /// An orphan that is already placed is not changed. Records left by a dead process are replaced. If an
    /// orphan cannot be placed, the records that were written for it are removed again. If CTDB's databases
    /// become unusable, the remaining orphans are not tried. A call with many orphans takes time, and an open
    /// may end meanwhile. So just before each orphan is placed, this checks that it is still in the cluster's
    /// replicated state.
    ///
    /// Pass all orphans of a file in the same call. The call ends by removing every entry that a dead process
    /// has left in the file's records, and a later call would need those entries to recognise its orphans.
    pub fn place(&mut self, orphans: &[Orphan<'_>]) -> Vec<Result<(), PlaceError>> {
        let file = |at: usize| orphans[at].image.file();
        let mut order: Vec<usize> = (0..orphans.len()).collect();
        order.sort_by_key(|at| file(*at));
        let mut results: Vec<_> = orphans.iter().map(|_| Err(PlaceError::NotTried)).collect();
        self.leases.clear();
        // `tried` counts the orphans at the start of `order` that have been tried. `fetched` counts those
        // whose records have been prefetched.
        let mut tried = 0;
        let mut fetched = 0;
        for places in order.chunk_by(|one, next| file(*one) == file(*next)) {
            let end = tried + places.len();
            let mut has_failed = false;
            for part in places.chunks(PLACED_AT_ONCE) {
                if tried + part.len() > fetched {
                    fetched = (tried + PLACED_AT_ONCE).min(order.len());
                    let next = order[tried..fetched].iter().flat_map(|at| orphans[*at].records());
                    if let Err(error) = self.store.prefetch(&next.collect::<Vec<_>>()) {
                        results[part[0]] = Err(error.into());
                        has_failed = true;
                        break;
                    }
                }
                tried += part.len();
                let orphans: Vec<_> = part.iter().map(|at| &orphans[*at]).collect();
                for (at, placed) in part.iter().zip(self.place_in_file(&orphans)) {
                    has_failed |= is_about_file(&placed);
                    results[*at] = placed;
                }
                if has_failed {
                    break;
                }
            }
            if has_failed && places.len() > PLACED_AT_ONCE {
                // One batch has failed, so report the file's other orphans as failed too. If some were
                // reported as placed, their clients could reclaim them and use the file in ways that conflict
                // with the orphans that are still missing.
                for at in places {
                    if results[*at].is_ok() {
                        results[*at] = Err(PlaceError::NotTried);
                    }
                }
            }
            if places.iter().any(|at| is_unavailable(&results[*at])) {
                break;
            }
            tried = end;
        }
        self.remove_stale_entries_of(orphans, &mut results);
        results
    }

    /// Writes the records for a batch of orphans that all belong to the same file. Returns one result per
    /// orphan.
    fn place_in_file(&mut self, orphans: &[&Orphan<'_>]) -> Vec<Result<(), PlaceError>> {
        // Keep only dead processes in the cache: a process cached as alive may have died since.
        self.alive.retain(|_, alive| !*alive);
        let found = for_each(orphans, |orphan| self.unplaced(orphan));
        let unplaced: Vec<_> = found.iter().filter_map(|found| found.as_ref().ok()?.as_ref()).collect();
        let shared = if found.iter().any(is_unavailable) {
            Err(PlaceError::NotTried)
        } else {
            self.place_shared(&unplaced)
        };
        for_each(found, |found| match found? {
            Some(unplaced) => self.place_own(&unplaced, &shared),
            None => Ok(()),
        })
    }

    /// Reads which records of an orphan are already in Samba's databases. Returns `None` if there is nothing
    /// left to write.
    fn unplaced<'a>(&mut self, orphan: &'a Orphan<'a>) -> Result<Option<Unplaced<'a>>, PlaceError> {
        let id = orphan.id();
        let image = orphan.image;
        if !(self.is_known)(id) {
            return Err(PlaceError::Ended { id });
        }
        if !placing::keeps_open_with_locks(image) {
            self.remove(id, image.file())?;
            return Err(PlaceError::NotPreserved { id });
        }
        let local = self.open_global(id)?;
        // Fail before anything is stored if the orphan's id is taken. `place_own` repeats this check under
        // the record's lock.
        //
        // If the orphan's own record is already in place, its share-mode entry may still be missing:
        // - Without CTDB, smbd has then purged the open (closed it because another client wants the file).
        //   The entry must stay deleted, so write nothing.
        // - Under CTDB, a recovery may have lost the entry, so write it again. That cannot revive a purged
        //   open: the cluster closes an open before smbd purges it, so `is_known` above would be false.
        let is_there = self.decide(|is_alive| orphan.own_record(local.as_ref(), is_alive))?? == Edit::Keep;
        if is_there && !self.store.can_revert() {
            return Ok(None);
        }
        let traces = self.decide(|is_alive| Traces::of_orphan(image, local.as_ref(), is_alive))?;
        Ok(Some(Unplaced { orphan, traces, is_there }))
    }

    /// Finishes placing an orphan by writing its record to `smbXsrv_open_global.tdb`. `shared` is the result
    /// of the preceding call of `place_shared`. It lists the orphans that conflict with other opens, and
    /// these must not be placed.
    fn place_own(
        &mut self,
        Unplaced { orphan, traces, is_there }: &Unplaced<'_>,
        shared: &Result<BTreeSet<DurableFileId>, PlaceError>,
    ) -> Result<(), PlaceError> {
        let layout = self.layout;
        let id = orphan.id();
        let file = orphan.image.file();
        let contradicted = shared.as_ref().map_err(Clone::clone)?;
        let placed = if contradicted.contains(&id) {
            Err(PlaceError::Contradicted { id })
        } else {
            self.edit(Table::OpenGlobal, &open_global_key(id), |local, is_alive| {
                let local = local.map(|value| OpenGlobal::decode(layout, value)).transpose()?;
                let edit = orphan.own_record(local.as_ref(), is_alive)?;
                Ok((edit.map(|open| open.encode(layout)), ()))
            })
        };
        // If the orphan could not be placed, remove its records. Ignore any error from this clean-up: the
        // next attempt to remove the orphan repeats the work, and the caller needs the error in `placed`.
        match &placed {
            Err(PlaceError::Contradicted { .. }) if *is_there => drop(self.remove(id, file)),
            Err(_) if !is_there => drop(self.remove_shared(file, *traces)),
            _ => {}
        }
        placed
    }

    /// Adds the orphans to their file's share modes and byte-range locks, and stores their leases. An orphan
    /// is left out if it conflicts with another open. Returns the ids of the orphans that were left out.
    fn place_shared(&mut self, unplaced: &[&Unplaced<'_>]) -> Result<BTreeSet<DurableFileId>, PlaceError> {
        let Some(first) = unplaced.first() else { return Ok(BTreeSet::new()) };
        let file = first.orphan.image.file();
        let placed = self.retry_while_changed(|databases| databases.try_place_shared(file, unplaced));
        if placed.is_err() {
            // Remove any locks that were already stored. If that fails, the next attempt replaces them.
            let new = unplaced.iter().filter(|unplaced| !unplaced.is_there);
            let traces: Vec<_> = new.map(|unplaced| unplaced.traces).collect();
            let _ =
                self.edit_locks(&file_key(file), |local, _| placing::remove_byte_range_locks(local, &traces));
        }
        placed
    }

    fn try_place_shared(
        &mut self,
        file: FileKey,
        unplaced: &[&Unplaced<'_>],
    ) -> Result<BTreeSet<DurableFileId>, PlaceError> {
        let layout = self.layout;
        let key = file_key(file);
        let before = FileRecords {
            locking: self.store.fetch(Table::Locking, &key)?,
            brlock: self.store.fetch(Table::Brlock, &key)?,
        };
        let placed = self.without_contradictions(unplaced, &before)?;

        let locks = BrlockEntry::decode_all(layout, before.brlock.as_deref().unwrap_or_default())?;
        let mut with_placed = Edit::Keep;
        for Unplaced { orphan, traces, .. } in &placed {
            let local = if let Edit::Store(locks) = &with_placed { locks } else { &locks };
            if let changed @ Edit::Store(_) = placing::place_byte_range_locks(local, orphan.image, *traces) {
                with_placed = changed;
            }
        }
        let with_placed = with_placed.map(|locks| BrlockEntry::encode_all(layout, &locks));
        self.replace(Table::Brlock, file, before.brlock.as_deref(), with_placed)?;

        let is_known = Arc::clone(&self.is_known);
        let can_revert = self.store.can_revert();
        let share_modes = self.decide(|is_alive| {
            let mut record = locking_record(layout, before.locking.as_deref(), is_alive)?.unwrap_or_default();
            if can_revert {
                LiveHolders { is_alive, is_known: &*is_known }.drop_stale_data(&mut record);
            }
            let mut is_changed = false;
            for Unplaced { orphan, traces, .. } in &placed {
                is_changed |= placing::place_entry(&mut record, orphan.image, *traces)?;
            }
            Ok::<_, PlaceError>(if is_changed { Edit::Store(record.encode(layout)) } else { Edit::Keep })
        })??;
        self.replace(Table::Locking, file, before.locking.as_deref(), share_modes)?;
        let placed: BTreeSet<_> = placed.iter().map(|placed| placed.orphan.id()).collect();
        Ok(unplaced.iter().map(|unplaced| unplaced.orphan.id()).filter(|id| !placed.contains(id)).collect())
    }

    /// Applies an edit to a record of a file, if the record still has the value `before` (compare-and-swap).
    fn replace(
        &mut self,
        table: Table,
        file: FileKey,
        before: Option<&[u8]>,
        edit: Edit<Vec<u8>>,
    ) -> Result<(), PlaceError> {
        self.edit(table, &file_key(file), |local, _| {
            if local == before { Ok((edit.clone(), ())) } else { Err(PlaceError::Changed { file }) }
        })
    }

    /// Returns the orphans of a file that can be placed, after storing their leases. An orphan is left out if
    /// it conflicts with an open or a lock, or if its client's cache may be outdated. `before` holds the
    /// current records of the file.
    fn without_contradictions<'a, 'b>(
        &mut self,
        unplaced: &[&'a Unplaced<'b>],
        before: &FileRecords,
    ) -> Result<Vec<&'a Unplaced<'b>>, PlaceError> {
        let layout = self.layout;
        let traces: Vec<_> = unplaced.iter().map(|unplaced| unplaced.traces).collect();
        let locks = BrlockEntry::decode_all(layout, before.brlock.as_deref().unwrap_or_default())?;
        // Leave these orphans' own locks out of the check. An earlier attempt may have stored the locks
        // without the matching share-mode entries.
        let locks = placing::remove_byte_range_locks(&locks, &traces).applied_to(locks);
        let is_known = Arc::clone(&self.is_known);
        let (mut record, mut locks) = self.decide(|is_alive| {
            let record = locking_record(layout, before.locking.as_deref(), is_alive)?.unwrap_or_default();
            let present = LiveHolders { is_alive, is_known: &*is_known };
            Ok::<_, PlaceError>((present.entries_of(&record, &traces), present.locks_of(&locks)))
        })??;
        // Drop the cached lease states of connected opens, because their clients may have changed those
        // leases since.
        let in_use = record.entries().iter().filter(|entry| entry.server_id != ServerId::DISCONNECTED);
        for lease in in_use.filter_map(ShareModeEntry::lease) {
            self.leases.remove(&lease);
        }
        let mut may_be_outdated = !self.leases.is_empty();
        self.read_leases(&record)?;
        let mut found = Vec::with_capacity(unplaced.len());
        for unplaced in unplaced {
            let Unplaced { orphan: Orphan { image, .. }, traces, .. } = *unplaced;
            if image.lease().is_some_and(LeaseRecord::may_be_outdated) {
                continue;
            }
            let mut is_contradicted = self.is_contradicted(&record, &locks, image, *traces)?;
            if is_contradicted && may_be_outdated {
                // Check again with fresh lease states: another node may have restored a lease since it was
                // cached.
                self.leases.clear();
                self.read_leases(&record)?;
                may_be_outdated = false;
                is_contradicted = self.is_contradicted(&record, &locks, image, *traces)?;
            }
            if is_contradicted {
                continue;
            }
            self.place_lease(image)?;
            // Add this orphan to the in-memory copies of the share modes and locks, so that the remaining
            // orphans are also checked for conflicts with it.
            placing::place_entry(&mut record, image, *traces)?;
            locks = placing::place_byte_range_locks(&locks, image, *traces).applied_to(locks);
            found.push(*unplaced);
        }
        Ok(found)
    }

    /// Whether the orphan `image` conflicts with any open in `record`, or with any of the file's byte-range
    /// `locks`.
    fn is_contradicted(
        &mut self,
        record: &LockingRecord,
        locks: &[BrlockEntry],
        image: &OpenImage,
        traces: Traces,
    ) -> Result<bool, PlaceError> {
        let leases = std::mem::take(&mut self.leases);
        let is_contradicted = self.decide(|is_alive| {
            let state_of = |client, key| leases.get(&(client, key)).copied().flatten();
            placing::has_contradicting_open(record, image, traces, is_alive, state_of)
                || placing::has_contradicting_lock(locks, record, image, is_alive)
        });
        self.leases = leases;
        is_contradicted
    }

    /// Stores the lease of an orphan.
    fn place_lease(&mut self, image: &OpenImage) -> Result<(), PlaceError> {
        let (Some(lease), Some(key)) = (image.lease(), image.lease_record_key()) else { return Ok(()) };
        let layout = self.layout;
        self.edit(Table::Leases, &key, |local, _| {
            let local = local.map(|value| LeaseRecord::decode(layout, value)).transpose()?;
            Ok((placing::place_lease(local, lease).map(|lease| lease.encode(layout)), ()))
        })?;
        match image.entry().lease() {
            Some(lease) => {
                self.leases.remove(&lease);
                self.read_lease(lease)
            }
            None => Ok(()),
        }
    }

    /// Reads the leases of a file's opens, unless their states are already cached.
    fn read_leases(&mut self, record: &LockingRecord) -> Result<(), PlaceError> {
        record.entries().iter().filter_map(ShareModeEntry::lease).try_for_each(|lease| self.read_lease(lease))
    }

    fn read_lease(
        &mut self,
        lease @ (client_guid, lease_key): (ClientGuid, LeaseKey),
    ) -> Result<(), PlaceError> {
        if let Entry::Vacant(unknown) = self.leases.entry(lease) {
            let value = self.store.fetch(Table::Leases, &lease_record_key(client_guid, lease_key))?;
            let record = value.map(|value| LeaseRecord::decode(self.layout, &value)).transpose()?;
            unknown.insert(record.map(|record| record.current_state));
        }
        Ok(())
    }

    /// Removes stale share-mode entries from the files that `orphans` refer to. A stale entry either belongs
    /// to a killed process, or was brought back by a CTDB recovery. Call this only after the orphans have
    /// been placed, because placing them relies on the entries of dead processes to recognise each orphan.
    fn remove_stale_entries_of(&mut self, orphans: &[Orphan<'_>], results: &mut [Result<(), PlaceError>]) {
        let placed = orphans.iter().map(|orphan| orphan.image.file()).zip(results);
        let mut files: BTreeMap<FileKey, Vec<&mut Result<(), PlaceError>>> = BTreeMap::new();
        placed.for_each(|(file, result)| files.entry(file).or_default().push(result));
        let is_settled = |result: &&mut Result<(), _>| {
            use PlaceError::{Contradicted, Ended, NotPreserved};
            matches!(result, Ok(()) | Err(Ended { .. } | Contradicted { .. } | NotPreserved { .. }))
        };
        files.retain(|_, results| results.iter().all(is_settled));
        let removed = for_each(files.keys(), |file| self.remove_stale_entries(*file));
        for (removed, mut results) in removed.into_iter().zip(files.into_values()) {
            // If the stale entries could not be removed, smbd would refuse to let clients reclaim the file's
            // opens. Report one of the file's orphans as failed, so that the caller retries the file.
            if let (Err(error), Some(result)) = (removed, results.iter_mut().find(|result| result.is_ok())) {
                **result = Err(error);
            }
        }
    }
}

/// Calls `place` for each item. Once the databases are unavailable, the remaining items get `NotTried`.
fn for_each<T, R>(
    items: impl IntoIterator<Item = T>,
    mut place: impl FnMut(T) -> Result<R, PlaceError>,
) -> Vec<Result<R, PlaceError>> {
    let mut has_failed = false;
    let place = |item| {
        let result = if has_failed { Err(PlaceError::NotTried) } else { place(item) };
        has_failed |= is_unavailable(&result);
        result
    };
    items.into_iter().map(place).collect()
}

/// Whether `result` is an error that affects all orphans of the file, rather than a single orphan.
fn is_about_file(result: &Result<(), PlaceError>) -> bool {
    use PlaceError::{Changed, Edit, NotTried, Record, Store};
    matches!(result, Err(Changed { .. } | Edit(EditError::Locked { .. }) | NotTried | Record(_) | Store(_)))
}

/// Whether the error means that the databases are unavailable. Callers then stop, because every further
/// attempt would fail after the same delay.
fn is_unavailable<R>(result: &Result<R, PlaceError>) -> bool {
    matches!(result, Err(PlaceError::Store(error)) if !error.is_about_one_record())
}
