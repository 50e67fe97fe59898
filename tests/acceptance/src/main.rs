//! The demo and the test programs in one file, chosen by the name under which it is started. Cargo keeps a
//! program up to date only for the tests of its own package.

use std::process::ExitCode;

fn main() -> ExitCode {
    match std::env::args().next().as_deref() {
        Some("bench") => programs::cli::bench::main(),
        Some("chaos") => programs::cli::chaos::main(),
        Some("conformance") => programs::cli::conformance::main(),
        _ => demo::cli::main(),
    }
}
