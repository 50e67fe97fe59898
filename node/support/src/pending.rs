//! Tracks the age of operations in progress. A latency histogram only shows completed operations, so it does
//! not reveal a hang.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use shim_protocol::page::now_ns;

/// The operations of one kind that are in progress. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Pending(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// Maps each operation's sequence number to its start time in nanoseconds. The first entry is the oldest
    /// operation.
    began: Mutex<BTreeMap<u64, u64>>,
    /// When the oldest operation began. 0 if there is none.
    oldest: AtomicU64,
}

/// An operation in progress. It ends when this is dropped.
#[derive(Debug)]
#[must_use]
pub struct Operation {
    pending: Pending,
    number: u64,
}

impl Pending {
    /// Notes that an operation begins now.
    pub fn begin(&self) -> Operation {
        let number = self.change(|began| {
            let number = began.last_key_value().map_or(0, |(last, _)| last + 1);
            began.insert(number, now_ns());
            number
        });
        Operation { pending: self.clone(), number }
    }

    /// The age of the oldest operation, or zero. Takes no lock, so that the liveness thread can call it.
    pub fn age(&self) -> Duration {
        match self.0.oldest.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            began => Duration::from_nanos(now_ns().saturating_sub(began)),
        }
    }

    fn change<T>(&self, change: impl FnOnce(&mut BTreeMap<u64, u64>) -> T) -> T {
        let mut began = self.0.began.lock();
        let result = change(&mut began);
        self.0.oldest.store(began.values().next().copied().unwrap_or(0), Ordering::Relaxed);
        result
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        self.pending.change(|began| began.remove(&self.number));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_operation_counts_until_it_returns() {
        const PAUSE: Duration = Duration::from_millis(20);
        let pending = Pending::default();
        let oldest = pending.begin();
        runner::wait::blocking_let_pass("the age of the operation", PAUSE);
        drop(pending.begin());
        let newest = pending.begin();
        assert!(pending.age() >= PAUSE);
        drop((oldest, newest));
        assert_eq!(pending.age(), Duration::ZERO);
    }
}
