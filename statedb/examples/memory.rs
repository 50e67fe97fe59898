//! Measures how much memory an open needs, excluding its image, and how long it takes to grant and close an
//! open. Run it with `cargo run --release -p statedb --example memory [OPENS]`.

#![expect(unsafe_code, reason = "an allocator is unsafe to implement")]
#![expect(clippy::print_stdout, reason = "it prints its measurement")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering};

use population::Population;

#[path = "../benches/population/mod.rs"]
mod population;

/// The number of opens that are closed and replaced by new opens before memory use is measured.
const REPLACED: u32 = 100_000;

#[global_allocator]
static ALLOCATOR: Counting = Counting { live: AtomicUsize::new(0) };

#[expect(clippy::disallowed_methods, reason = "it measures time")]
fn main() {
    let opens = std::env::args().nth(1).map_or(1_000_000, |opens| opens.parse().expect("a number of opens"));
    let before = ALLOCATOR.live.load(Ordering::Relaxed);
    let mut population = Population::new(opens, 0);
    let started = std::time::Instant::now();
    for _ in 0..REPLACED {
        let open = population.request_open();
        population.apply(&open);
        let close = population.request_close();
        population.apply(&close);
        population.forget_changes();
    }
    let state = population.state;
    let time = started.elapsed() / REPLACED;
    let taken = ALLOCATOR.live.load(Ordering::Relaxed) - before;
    println!("{opens} opens: {} bytes each; {time:.1?} to open and close one", taken / state.opens_len());
}

/// The system's allocator, with a count of the allocated bytes.
struct Counting {
    live: AtomicUsize,
}

// SAFETY: every call goes to the system's allocator with the same arguments.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        self.live.fetch_add(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller upholds the contract of `GlobalAlloc::alloc`, which is all that `System`
        // requires.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        self.live.fetch_sub(layout.size(), Ordering::Relaxed);
        // SAFETY: the caller guarantees that `pointer` came from `alloc` with this layout, and thus from
        // `System`.
        unsafe { System.dealloc(pointer, layout) }
    }
}
