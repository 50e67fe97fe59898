//! Finds what cargo has built together with the running program. Only this file knows cargo's layout.

use std::path::PathBuf;
use std::{env, io};

const SHIM: &str = "libholdfast_tdb.so";

/// The path `name` in `target/<profile>`, or beside a program that has been copied out of there.
pub fn file(name: &str) -> PathBuf {
    let program = env::current_exe().expect("this program exists");
    // A test runs from `target/<profile>/build/<crate>/<hash>/out`.
    let build = program.ancestors().nth(4).filter(|directory| directory.ends_with("build"));
    build.unwrap_or(&program).with_file_name(name)
}

/// The library that `smbd` preloads.
///
/// Cargo builds it for each crate that depends on `shim`, but copies it to `target/<profile>` only if `shim`
/// itself was selected.
///
/// # Errors
///
/// Fails if it has not been built.
pub fn shim() -> io::Result<PathBuf> {
    let builds = file("build/shim").read_dir().into_iter().flatten().flatten();
    // Take the newest file, because the others are left over from earlier builds.
    let paths = builds.map(|build| build.path().join("out").join(SHIM)).chain([file(SHIM)]);
    let newest = paths.filter_map(|path| Some((path.metadata().ok()?.modified().ok()?, path))).max();
    newest.map(|(_, path)| path).ok_or_else(|| {
        let message = format!("{} is missing: build the crate `shim` first", file(SHIM).display());
        io::Error::new(io::ErrorKind::NotFound, message)
    })
}
