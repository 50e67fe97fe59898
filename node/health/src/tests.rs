//! Tests of the whole crate, from the observations to the verdict.

mod hangs;
mod release_0_4_0;
mod scripts;
