//! Small C libraries that a test preloads into `smbd`, beside the shim or without it.

use std::{fs, io, process::Command};

use tempfile::TempDir;

use crate::process::stdout_of;

/// The environment variable that lists the libraries to preload. The options of an
/// [`Smbd`](crate::samba::Smbd) may set this variable several times, in which case the values are joined.
pub(crate) const LD_PRELOAD: &str = "LD_PRELOAD";

/// The source of [`Preload::unprivileged`].
pub(crate) const UNPRIVILEGED: &str = include_str!("preload/unprivileged.c");

/// A compiled library. Dropping it removes the file.
#[derive(Debug)]
pub struct Preload(TempDir);

impl Preload {
    /// Compiles a library with `cc`, which Rust needs as its linker anyway.
    pub fn compile(source: &str) -> io::Result<Self> {
        let dir = tempfile::Builder::new().prefix("holdfast-preload-").tempdir()?;
        fs::write(dir.path().join("preload.c"), source)?;
        let arguments = ["-shared", "-fPIC", "preload.c", "-o", "preload.so", "-ldl"];
        stdout_of(Command::new("cc").current_dir(&dir).args(arguments))?;
        Ok(Self(dir))
    }

    /// Compiles a library that makes the wall clock appear `ahead_s` seconds ahead.
    pub fn clock(ahead_s: i32) -> io::Result<Self> {
        Self::compile(&format!("#define AHEAD {ahead_s}\n{}", include_str!("preload/clock.c")))
    }

    /// Compiles a library with which a clustered Samba runs without root.
    pub(crate) fn unprivileged() -> io::Result<Self> {
        Self::compile(UNPRIVILEGED)
    }

    /// The name and value of the environment variable that preloads this library.
    pub fn variable(&self) -> (String, String) {
        (LD_PRELOAD.to_owned(), self.0.path().join("preload.so").display().to_string())
    }
}
