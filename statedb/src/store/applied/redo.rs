//! Writes a large batch in parts, all or nothing.
//!
//! sled needs about 5 KiB of memory for each record of a batch, and the death of a node changes all its opens
//! at once. So a large batch is first written to a *redo file*, and then to sled in small parts. If the
//! process dies in between, the next start finds the file, and writes all parts again.
//!
//! The file has a frame for each change: the length of the key in 4 bytes, the key, and the framed value,
//! which is empty if the record is removed.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::Path;

use sled::Tree;

use super::{PART_BYTES, PART_RECORDS, Put, apply, make_room, sync, sync_file};
use crate::store::error::StoreError;
use crate::store::format::{self, Kind};

/// The name of the file, in the directory of sled.
const REDO: &str = "redo";

/// The name of the redo file while it is being written.
const INCOMPLETE: &str = "redo.new";

/// Writes a batch to the tree of the store in `dir`, and syncs it.
pub(super) fn write(dir: &Path, tree: &Tree, batch: Vec<Put>) -> Result<(), StoreError> {
    begin(dir, tree, &batch)?;
    finish(dir, tree, batch)
}

/// Finishes the batch that an earlier process has begun, if there is one.
pub(super) fn resume(dir: &Path, tree: &Tree) -> Result<(), StoreError> {
    // Sync the directory: a killed process may have created or removed the redo file without a sync.
    sync_file(dir)?;
    let path = dir.join(REDO);
    // Remove an incomplete redo file, which only wastes space. Usually there is none.
    let _ = fs::remove_file(dir.join(INCOMPLETE));
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(StoreError::io("read", &path, error)),
    };
    let (mut frames, mut batch) = (&bytes[..], Vec::new());
    while !frames.is_empty() {
        let place = bytes.len() - frames.len();
        let damaged = || StoreError::damaged(&path, format_args!("byte {place}"), "no complete change");
        batch.push(split_put(&mut frames).ok_or_else(damaged)?);
    }
    let _room = make_room(dir, bytes.len())?;
    drop(bytes);
    finish(dir, tree, batch)
}

fn begin(dir: &Path, tree: &Tree, batch: &[Put]) -> Result<(), StoreError> {
    // Sync first, because the batch is valid only on top of all earlier batches.
    sync(dir, tree)?;
    let path = dir.join(INCOMPLETE);
    let written = write_file(&path, batch).and_then(|()| fs::rename(&path, dir.join(REDO)));
    if let Err(error) = written {
        // Remove the partial file: on a full disk, it would keep the next process from starting.
        let _ = fs::remove_file(&path);
        return Err(StoreError::io("write", &path, error));
    }
    sync_file(dir)
}

fn finish(dir: &Path, tree: &Tree, batch: Vec<Put>) -> Result<(), StoreError> {
    let mut batch = batch.into_iter();
    while batch.len() > 0 {
        let mut bytes = 0;
        let fits = |put: &&Put| {
            let has_room = bytes < PART_BYTES;
            bytes += put.framed.as_ref().map_or(0, Vec::len);
            has_room
        };
        let len = batch.as_slice().iter().take(PART_RECORDS).take_while(fits).count();
        apply(dir, tree, batch.by_ref().take(len))?;
    }
    sync(dir, tree)?;
    // Sync the removal: a redo file that came back after a crash would undo later batches.
    let path = dir.join(REDO);
    fs::remove_file(&path).map_err(|error| StoreError::io("remove", &path, error))?;
    sync_file(dir)
}

fn write_file(path: &Path, batch: &[Put]) -> io::Result<()> {
    let (mut file, mut frame) = (BufWriter::new(File::create(path)?), Vec::new());
    for Put { key, framed } in batch {
        let key_len = u32::try_from(key.len()).map_err(io::Error::other)?.to_le_bytes();
        let parts = [&key_len, &key[..], framed.as_deref().unwrap_or_default()];
        format::append_sealed(&mut frame, Kind::AppliedRedo, &[], &parts);
        file.write_all(&frame)?;
        frame.clear();
    }
    file.into_inner()?.sync_all()
}

/// Splits off the first change. `None` if it is damaged.
fn split_put(frames: &mut &[u8]) -> Option<Put> {
    let (first, rest) = format::split_first(frames)?;
    *frames = rest;
    let (key_len, payload) = format::open(Kind::AppliedRedo, &[], first).ok()?.split_first_chunk()?;
    let (key, framed) = payload.split_at_checked(u32::from_le_bytes(*key_len).try_into().ok()?)?;
    Some(Put { key: key.to_vec(), framed: (!framed.is_empty()).then(|| framed.to_vec()) })
}

#[cfg(test)]
mod tests {
    use super::super::{Applied, AppliedStore, RecordChange, Table, WHOLE_RECORDS_MAX};
    use super::*;

    /// Gives records a value, or removes them.
    fn changes(keys: impl Iterator<Item = usize>, value: Option<u8>) -> Vec<RecordChange> {
        let change = |key: usize| RecordChange {
            table: Table::new(1),
            key: key.to_be_bytes().to_vec(),
            value: value.map(|value| vec![value]),
        };
        keys.map(change).collect()
    }

    fn load(dir: &Path) -> Result<Applied, StoreError> {
        Ok(AppliedStore::open(dir)?.load()?.expect("something was written"))
    }

    fn values(applied: &Applied) -> Vec<u8> {
        applied.records.iter().map(|record| record.value[0]).collect()
    }

    /// A store with three records, whose process has ended after `written` changes of the next batch.
    fn interrupted(written: usize) -> tempfile::TempDir {
        let dir = tempfile::tempdir().expect("a directory");
        let store = AppliedStore::open(dir.path()).expect("opens");
        store.write(b"first", changes(0..3, Some(1))).expect("written");
        let next = [changes(0..1, None), changes(2..4, Some(2))].concat();
        let interrupt = store.guarded("test", |current| {
            let (batch, _) = store.batch_of(current, b"second", next)?;
            begin(dir.path(), &current.tree, &batch)?;
            apply(dir.path(), &current.tree, batch.into_iter().take(written))
        });
        interrupt.and_then(|()| store.sync()).expect("written");
        dir
    }

    #[test]
    fn a_batch_that_was_interrupted_is_finished_at_the_next_start() {
        for written in 0..=4 {
            let applied = load(interrupted(written).path()).expect("sound");
            assert_eq!((&applied.meta[..], values(&applied)), (&b"second"[..], vec![1, 2, 2]), "{written}");
        }
    }

    #[test]
    fn a_damaged_file_is_reported_wherever_it_ends() {
        for cut in [1, 20] {
            let dir = interrupted(2);
            let bytes = fs::read(dir.path().join(REDO)).expect("it is left");
            fs::write(dir.path().join(REDO), &bytes[..bytes.len() - cut]).expect("written");
            assert!(matches!(load(dir.path()), Err(StoreError::Damaged { .. })), "{cut}");
        }
        let dir = interrupted(2);
        fs::write(dir.path().join(REDO), []).expect("written");
        assert!(matches!(load(dir.path()), Err(StoreError::Damaged { .. })), "the digest differs");
    }

    #[test]
    fn a_large_batch_is_not_repeated_after_later_ones() {
        let dir = tempfile::tempdir().expect("a directory");
        let store = AppliedStore::open(dir.path()).expect("opens");
        store.write(b"large", changes(0..=WHOLE_RECORDS_MAX, Some(1))).expect("written");
        store.write(b"small", changes(0..1, None)).expect("written");
        drop(store);
        let applied = load(dir.path()).expect("sound");
        assert_eq!((&applied.meta[..], values(&applied)), (&b"small"[..], vec![1; WHOLE_RECORDS_MAX]));
    }
}
