//! See [`programs::cli::bench`].

fn main() -> std::process::ExitCode {
    programs::cli::bench::main()
}
