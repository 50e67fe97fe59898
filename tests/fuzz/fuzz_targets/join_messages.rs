//! See the module of the same name in `holdfast_fuzz`.

#![no_main]

use holdfast_fuzz::{check_bounded, join_messages};

libfuzzer_sys::fuzz_target!(|input: &[u8]| check_bounded(input, join_messages::check));
