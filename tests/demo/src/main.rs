//! See [`harness::program::demo`].

fn main() -> std::process::ExitCode {
    harness::program::demo::main()
}
