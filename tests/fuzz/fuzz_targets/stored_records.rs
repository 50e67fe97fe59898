//! See the module of the same name in `fuzz`.

#![no_main]

use fuzz::{check_bounded, stored_records};

libfuzzer_sys::fuzz_target!(|input: &[u8]| check_bounded(input, stored_records::check));
