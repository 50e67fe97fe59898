//! Estimates the clock from which each file system takes the times of its files.
//!
//! Most storage takes file times from the clock of the machine that changes the file, but NFS uses the
//! server's clock. To estimate the clock, this process reads a file's change time after it has changed the
//! file itself. The change times of earlier changes are not used, because another machine may have made those
//! changes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem::ManuallyDrop;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use shim_protocol::{page, time_of_day_ns};

use crate::abi::smbd::FileId;

const NS_PER_S: i64 = 1_000_000_000;

/// How long a measurement of the storage's clock stays valid. Once it has expired, the clock is measured
/// again the next time that a file is changed.
const READING_LASTS_NS: u64 = 1_000_000_000;

/// How far file times may lag behind the time of day. The kernel takes them from a coarse clock, which falls
/// behind on a busy virtual machine.
const LAG_MAX_NS: i64 = 250_000_000;

#[derive(Clone, Copy, Default)]
struct Reading {
    /// How far the storage's clock is ahead of this process's time of day.
    lead_ns: i64,
    /// When the reading expires, on the clock of [`page::now_ns`].
    expires_ns: u64,
}

thread_local! {
    /// The latest measurement of the storage's clock, for each device.
    static READINGS: ManuallyDrop<RefCell<BTreeMap<u64, Reading>>> =
        const { ManuallyDrop::new(RefCell::new(BTreeMap::new())) };
}

/// A hash table of change times that lie in the future, shared by all processes of this `smbd`. Each slot has
/// two words: the time, and the time XORed with the file's hash. The second word identifies the file, and
/// detects torn updates.
static FUTURE_TIMES: OnceLock<&[AtomicU64]> = OnceLock::new();
const FUTURE_TIMES_MAX: usize = 1 << 16;

/// Creates the shared table. This must be called before the first fork.
pub(super) fn start() {
    if let Some(table) = super::unsynced::shared_table(2 * FUTURE_TIMES_MAX) {
        let _ = FUTURE_TIMES.set(table);
    }
}

fn slot_of(file: FileId) -> Option<(&'static [AtomicU64], u64)> {
    let hash = page::key_hash(&file.key());
    Some((FUTURE_TIMES.get()?.chunks(2).nth((hash ^ (hash >> 32)) as usize % FUTURE_TIMES_MAX)?, hash))
}

/// Remembers a file's change time if it lies in the future, which means that another node's clock is ahead. A
/// write from this node replaces that future time. But if CephFS then evicts this node, the file's change
/// time reverts to the future time. A reclaim must not conclude from this that the file has changed.
pub(super) fn note_if_future(file: FileId, change_time_ns: i64) {
    if change_time_ns > now_ns(file)
        && future_time(file) < Some(change_time_ns)
        && let Some((slot, hash)) = slot_of(file)
    {
        slot[0].store(change_time_ns.cast_unsigned(), Relaxed);
        slot[1].store(change_time_ns.cast_unsigned() ^ hash, Relaxed);
    }
}

/// Returns the latest future change time that [`note_if_future`] has recorded for `file`. Returns `None` if
/// another file has since taken the same slot in `FUTURE_TIMES`.
pub(super) fn future_time(file: FileId) -> Option<i64> {
    let (slot, hash) = slot_of(file)?;
    let time_ns = slot[0].load(Relaxed);
    (slot[1].load(Relaxed) == time_ns ^ hash).then_some(time_ns.cast_signed())
}

fn reading(file: FileId) -> Reading {
    READINGS.with(|all| all.borrow().get(&file.device).copied()).unwrap_or_default()
}

/// The change time that a file would get now, in ns since 1970.
pub(super) fn now_ns(file: FileId) -> i64 {
    time_of_day_ns().saturating_add(reading(file).lead_ns)
}

/// Whether the last measurement of the storage's clock has expired. If so, the caller should call [`read`]
/// after its next change to the file.
pub(super) fn is_due(file: FileId) -> bool {
    page::now_ns() >= reading(file).expires_ns
}

/// Updates the estimate of the storage's clock from one change to a file. `began_ns` is the time of day
/// before the change, and `change_time_ns` is the resulting change time. Returns whether the estimate has
/// moved backwards.
pub(super) fn read(file: FileId, began_ns: i64, change_time_ns: i64) -> bool {
    let before = reading(file).lead_ns;
    let lead_ns = lead(before, [began_ns, time_of_day_ns()], change_time_ns);
    let reading = Reading { lead_ns, expires_ns: page::now_ns() + READING_LASTS_NS };
    READINGS.with(|all| all.borrow_mut().insert(file.device, reading));
    lead_ns < before
}

/// Estimates how far the storage's clock is ahead, from a change that was made between `began_ns` and
/// `ended_ns`. The result is 0 if the change time is consistent with equal clocks. Otherwise the previous
/// estimate, `known_ns`, is adjusted just enough to explain the change time.
fn lead(known_ns: i64, [began_ns, ended_ns]: [i64; 2], change_time_ns: i64) -> i64 {
    // Some file systems truncate times to whole seconds, so allow an extra second if there is no fraction.
    let rounding = if change_time_ns % NS_PER_S == 0 { NS_PER_S } else { 0 };
    let least = change_time_ns.saturating_sub(ended_ns);
    let most = change_time_ns.saturating_sub(began_ns - rounding);
    match known_ns {
        _ if least <= 0 && most >= -LAG_MAX_NS => 0,
        _ if most < known_ns.saturating_sub(LAG_MAX_NS) => most,
        _ => known_ns.max(least),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lead_changes_only_if_a_change_time_contradicts_it() {
        const MS: i64 = 1_000_000;
        for (case, known, change_time, expected) in [
            ("the same clock", 0, 400_905, 0),
            ("a coarse one", 0, 400_800, 0),
            ("whole seconds", 0, 400_000, 0),
            ("ahead", 0, 401_305, 395),
            ("behind", 0, 100_905, -299_995),
            ("still behind, and coarse", -300_000, 100_800, -300_000),
            ("corrected by NTP", 300_000, 400_905, 0),
        ] {
            assert_eq!(
                lead(known * MS, [400_900 * MS, 400_910 * MS], change_time * MS),
                expected * MS,
                "{case}"
            );
        }
    }
}
