//! See [`harness::program::conformance`].

fn main() -> std::process::ExitCode {
    harness::program::conformance::main()
}
