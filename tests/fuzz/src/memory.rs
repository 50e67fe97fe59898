//! Measures the memory that a check takes. libFuzzer itself can only do this with a sanitizer.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering};

/// The number of bytes that a check may allocate even for an empty input, for tables and error messages.
const BYTES_MAX_AT_ALL: usize = 64 * 1024;

/// The number of bytes that a check may allocate for each byte of its input. The worst case is a list of
/// empty messages. Each message takes two bytes in the input, and about half a KiB once it is decoded. The
/// list may have twice the capacity that it needs. There are also four copies of the list: the check converts
/// the decoded message to its validated Rust type twice, and each conversion has the list in both forms.
const BYTES_MAX_PER_INPUT_BYTE: usize = 4 * 1024;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// The bytes that are allocated now.
static LIVE: AtomicUsize = AtomicUsize::new(0);

/// The peak number of allocated bytes since the check began.
static PEAK: AtomicUsize = AtomicUsize::new(0);

/// Runs a check.
///
/// # Panics
///
/// If the check panics, or if it takes more memory than the length of its input justifies.
pub fn check_bounded(input: &[u8], check: impl FnOnce(&[u8])) {
    let before = LIVE.load(Ordering::Relaxed);
    PEAK.store(before, Ordering::Relaxed);
    check(input);
    let taken = PEAK.load(Ordering::Relaxed) - before;
    let bytes_max = BYTES_MAX_AT_ALL + BYTES_MAX_PER_INPUT_BYTE * input.len();
    assert!(taken <= bytes_max, "{} bytes of input took {taken} bytes of memory", input.len());
}

/// The system's allocator, with a count of the allocated bytes.
struct Counting;

// SAFETY: every call goes to the system's allocator with the same arguments.
#[expect(unsafe_code, reason = "an allocator is unsafe to implement")]
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let live = LIVE.fetch_add(layout.size(), Ordering::Relaxed) + layout.size();
        PEAK.fetch_max(live, Ordering::Relaxed);
        // SAFETY: the system allocator has the same requirements as this function, and the caller meets them.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        LIVE.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: the system allocator has the same requirements as this function, and the caller meets them.
        unsafe { System.dealloc(pointer, layout) }
    }
}
