//! The checks that the fuzz targets run, with one module per target. They cover the code that parses bytes
//! from sockets, disks or Samba's databases, because such bytes may be damaged or forged.
//!
//! Each module has a function `check`, which panics if the tested code violates a property. Its function
//! `seeds` makes the first inputs from the golden files and encoded samples. `fuzz_targets/` passes the
//! checks to libFuzzer. `tests/corpus.rs` runs them with the seeds, and with the inputs in `regressions/`.
//!
//! # The properties
//!
//! - No input causes a panic, an overflow or an endless loop.
//! - If an input decodes to a value, then encoding that value and decoding it again yields the same value.
//! - The memory use is proportional to the length of the input, even if the input announces huge lengths and
//!   counts.
//!
//! `unsafe` code is not fuzzed, so no sanitizer is needed. The shared page and the calls into libtdb have
//! separate tests. The conversions between `proto` and openraft are not fuzzed either, because they are
//! private to `node`.

pub mod join_messages;
mod memory;
mod pieces;
pub mod samba_records;
mod sample_logs;
pub mod shim_frames;
pub mod stored_records;
pub mod wire_conversions;

pub use memory::check_bounded;

/// An initial input for a fuzz target: the name of its file in the corpus, and its bytes.
pub type Seed = (String, Vec<u8>);

/// A fuzz target.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// The name of the target and of its directory in `regressions/`.
    pub name: &'static str,
    /// Checks one input, and panics if the tested code violates a property.
    pub check: fn(&[u8]),
    /// Generates the initial inputs.
    pub seeds: fn() -> Vec<Seed>,
}

/// All fuzz targets.
pub const TARGETS: [Target; 5] = [
    Target { name: "join_messages", check: join_messages::check, seeds: join_messages::seeds },
    Target { name: "wire_conversions", check: wire_conversions::check, seeds: wire_conversions::seeds },
    Target { name: "stored_records", check: stored_records::check, seeds: stored_records::seeds },
    Target { name: "samba_records", check: samba_records::check, seeds: samba_records::seeds },
    Target { name: "shim_frames", check: shim_frames::check, seeds: shim_frames::seeds },
];
