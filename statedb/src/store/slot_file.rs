//! A small value in a file of its own, always replaced as a whole.
//!
//! The file has two slots of [`SLOT_LEN`] bytes, which hold the two most recent values. A new value
//! overwrites the older of the two, and never the newest. Each slot is one disk sector, and disks write a
//! sector atomically. So a slot is always either empty or valid, and anything else is damage.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::error::StoreError;
use super::format::{self, HEADER_LEN, Kind};

/// The length of a slot. It is one disk sector, so that a slot is written atomically.
const SLOT_LEN: usize = 512;

/// The length of the sequence number, by which the newer of two values is recognised.
const SEQUENCE_LEN: usize = size_of::<u64>();

/// A file that stores a single value of `LEN` bytes, alternating between two slots.
#[derive(Debug)]
pub(super) struct SlotFile<const LEN: usize> {
    path: PathBuf,
    file: File,
    kind: Kind,
    /// The sequence number of the newest value, which is in slot `sequence % 2`. It is 0 until a value is
    /// written.
    sequence: u64,
}

impl<const LEN: usize> SlotFile<LEN> {
    const FRAME_LEN: usize = {
        let len = HEADER_LEN + SEQUENCE_LEN + LEN;
        assert!(len <= SLOT_LEN, "a value must fit into a sector");
        len
    };

    /// Opens the file, which is created if there is none, and returns the newest value in it.
    pub(super) fn open(path: &Path, kind: Kind) -> Result<(Self, Option<[u8; LEN]>), StoreError> {
        let failed = |error| StoreError::io("open", path, error);
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path);
        let file = file.map_err(failed)?;
        let mut slots = Self { path: path.to_owned(), file, kind, sequence: 0 };
        let len = slots.file.metadata().map_err(failed)?.len();
        if len == 0 {
            // Allocate both slots now, so that a later write cannot fail on a full disk.
            slots.file.write_all_at(&[0; 2 * SLOT_LEN], 0).map_err(failed)?;
            slots.sync()?;
            let dir = path.parent().unwrap_or(Path::new("."));
            File::open(dir)
                .and_then(|dir| dir.sync_all())
                .map_err(|error| StoreError::io("sync", dir, error))?;
            return Ok((slots, None));
        }
        let mut newest = None;
        for slot in 0..2 {
            let Some((sequence, value)) = slots.read(slot)? else { continue };
            if sequence > slots.sequence {
                slots.sequence = sequence;
                newest = Some(value);
            }
        }
        Ok((slots, newest))
    }

    fn read(&self, slot: u64) -> Result<Option<(u64, [u8; LEN])>, StoreError> {
        let mut bytes = [0; SLOT_LEN];
        let damaged = |found: String| StoreError::damaged(&self.path, format_args!("slot {slot}"), found);
        self.file.read_exact_at(&mut bytes, slot * SLOT_LEN as u64).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => damaged("the end of the file".to_owned()),
            _ => StoreError::io("read", &self.path, error),
        })?;
        if bytes == [0; SLOT_LEN] {
            return Ok(None);
        }
        let payload =
            format::open(self.kind, &slot.to_le_bytes(), &bytes[..Self::FRAME_LEN]).map_err(damaged)?;
        let (sequence, value) = payload.split_first_chunk().expect("the frame is longer");
        let value = value.try_into().expect("the frame has this length");
        Ok(Some((u64::from_le_bytes(*sequence), value)))
    }

    /// Replaces the value, and waits until the new one is on disk.
    pub(super) fn write_synced(&mut self, value: &[u8; LEN]) -> Result<(), StoreError> {
        let sequence = self.sequence + 1;
        let slot = sequence % 2;
        let payload = [&sequence.to_le_bytes(), &value[..]].concat();
        let framed = format::seal(self.kind, &slot.to_le_bytes(), &payload);
        self.file
            .write_all_at(&framed, slot * SLOT_LEN as u64)
            .map_err(|error| StoreError::io("write", &self.path, error))?;
        self.sequence = sequence;
        self.sync()
    }

    /// When the file was created, if its file system knows that.
    pub(super) fn created(&self) -> Option<SystemTime> {
        self.file.metadata().and_then(|file| file.created()).ok()
    }

    fn sync(&self) -> Result<(), StoreError> {
        self.file.sync_data().map_err(|error| StoreError::io("sync", &self.path, error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIND: Kind = Kind::Vote;

    fn open(path: &Path) -> Result<(SlotFile<3>, Option<[u8; 3]>), StoreError> {
        SlotFile::open(path, KIND)
    }

    #[test]
    fn the_newest_value_is_read_and_the_one_before_it_stays() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("value");
        assert_eq!(open(&path).expect("opens").1, None);
        assert_eq!(open(&path).expect("opens").1, None, "it was made and never written");
        for value in 1..=5 {
            let (mut slots, before) = open(&path).expect("opens");
            assert_eq!(before.map_or(0, |[value, ..]| value), value - 1);
            slots.write_synced(&[value; 3]).expect("written");
        }
        // Simulate a crash during the next write that leaves its slot empty. The previous value must survive.
        let (slots, _) = open(&path).expect("opens");
        slots.file.write_all_at(&[0; SLOT_LEN], (slots.sequence + 1) % 2 * SLOT_LEN as u64).expect("written");
        assert_eq!(open(&path).expect("opens").1, Some([5; 3]));
    }

    #[test]
    fn every_changed_byte_is_noticed() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("value");
        let (mut slots, _) = open(&path).expect("opens");
        slots.write_synced(&[7; 3]).expect("written");
        slots.write_synced(&[8; 3]).expect("written");
        let sound = std::fs::read(&path).expect("readable");
        for slot in 0..2 {
            for position in slot * SLOT_LEN..slot * SLOT_LEN + SlotFile::<3>::FRAME_LEN {
                let mut damaged = sound.clone();
                damaged[position] ^= 0x10;
                std::fs::write(&path, damaged).expect("writable");
                let error = open(&path).expect_err("damaged").to_string();
                assert!(error.contains("move the node's data directory away"), "{error}");
            }
        }
        std::fs::write(&path, &sound[..SLOT_LEN]).expect("writable");
        assert!(matches!(open(&path), Err(StoreError::Damaged { .. })), "a lost slot");
    }
}
