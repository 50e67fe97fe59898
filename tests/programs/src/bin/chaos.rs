//! See [`harness::program::chaos`].

fn main() -> std::process::ExitCode {
    harness::program::chaos::main()
}
