//! See [`programs::cli::chaos`].

fn main() -> std::process::ExitCode {
    programs::cli::chaos::main()
}
