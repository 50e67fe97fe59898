//! The opens that this process has made or reclaimed. It reads their records without asking the sidecar.
//!
//! The set is a fixed-size bitmap of hashed ids, so adding an id costs almost nothing. Bits are never
//! cleared, and false positives are possible. After a false positive the sidecar is not asked, and a client
//! that reconnects too early gets the same response as without this library. However, a reconnecting client
//! gets a newly forked process, whose set is empty.

use std::sync::atomic::{AtomicU64, Ordering};

/// With 2^16 bits and a thousand opens in the process, the false positive rate is one in seventy.
const BITS: usize = 1 << 16;

// Samba uses its databases in one thread, so no ordering is needed.
static OWN: [AtomicU64; BITS / 64] = [const { AtomicU64::new(0) }; BITS / 64];

/// Adds an open whose record this process stores.
pub(crate) fn add(persistent_id: u32) {
    let (word, bit) = place_of(persistent_id);
    OWN[word].fetch_or(bit, Ordering::Relaxed);
}

/// Whether this process may have stored the record of this open.
pub(crate) fn contain(persistent_id: u32) -> bool {
    let (word, bit) = place_of(persistent_id);
    OWN[word].load(Ordering::Relaxed) & bit != 0
}

/// Empties the set: the opens of the parent do not belong to a forked process.
pub(crate) fn begin() {
    OWN.iter().for_each(|word| word.store(0, Ordering::Relaxed));
}

/// The word and bit mask of an id. A node's ids are all equal modulo eight; Fibonacci hashing spreads them.
fn place_of(persistent_id: u32) -> (usize, u64) {
    const GOLDEN_RATIO: u32 = 0x9E37_79B9;
    let bit = (persistent_id.wrapping_mul(GOLDEN_RATIO) >> (u32::BITS - BITS.ilog2())) as usize;
    (bit / 64, 1 << (bit % 64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_added_is_there_until_the_process_is_another_one() {
        // Few enough that most other ids are not found.
        let own = (0..1_000_u32).map(|number| number * 8 + 3);
        begin();
        own.clone().for_each(add);
        assert!(own.clone().all(contain));
        let others = (1_000..10_000_u32).map(|number| number * 8 + 3);
        let mistaken = others.filter(|id| contain(*id)).count();
        assert!(mistaken < 9_000 / 20, "{mistaken} of 9000");
        begin();
        assert!(!own.clone().any(contain));
    }
}
