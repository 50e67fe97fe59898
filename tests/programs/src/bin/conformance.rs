//! See [`programs::cli::conformance`].

fn main() -> std::process::ExitCode {
    programs::cli::conformance::main()
}
