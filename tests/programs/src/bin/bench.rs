//! See [`harness::program::bench`].

fn main() -> std::process::ExitCode {
    harness::program::bench::main()
}
