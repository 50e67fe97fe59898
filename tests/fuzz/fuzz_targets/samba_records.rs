//! See the module of the same name in `fuzz`.

#![no_main]

use fuzz::{check_bounded, samba_records};

libfuzzer_sys::fuzz_target!(|input: &[u8]| check_bounded(input, samba_records::check));
