//! Checks whether the shim can be preloaded into `smbd`, by asking the dynamic loader.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::process::{self, CommandError};

/// The timeout for the loader, which looks at about a hundred libraries.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The functions of Samba that the shim interposes. Samba calls each of them across libraries, so the dynamic
/// loader resolves the call.
const REPLACED: [&str; 10] = [
    "_tevent_req_done",
    "_tevent_req_nterror",
    "lp_durable_handles",
    "lp_posix_locking",
    "lp_vfs_objects",
    "map_nt_error_from_tdb",
    "messaging_send",
    "ndr_pull_vfs_default_durable_cookie",
    "ndr_push_smbXsrv_open_globalB",
    "smb2_create_blob_parse",
];

/// Whether `smbd` can load the shim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Preload {
    /// The loader loads the shim, and libtdb after it.
    Works,
    /// The shim is not loaded.
    ShimMissing {
        /// The loader's message, perhaps empty.
        why: String,
    },
    /// This smbd does not load libtdb as a shared library, so the shim cannot intercept libtdb's functions.
    NoLibtdb,
    /// Samba calls these functions without going through the dynamic loader, so the shim cannot interpose
    /// them. This happens if Samba's libraries are linked statically.
    Bypassed {
        /// Their names.
        functions: Vec<&'static str>,
    },
    /// smbd is a script. The loader cannot show which program the script starts.
    Script,
}

impl Preload {
    /// Asks the dynamic loader whether it can preload `shim` into `smbd`. `smbd` itself is not run.
    ///
    /// # Errors
    ///
    /// [`CommandError`] if the loader cannot be run, fails or times out.
    pub fn ask(smbd: &Path, shim: &Path) -> Result<Self, CommandError> {
        if is_script(smbd).unwrap_or(false) {
            return Ok(Self::Script);
        }
        // `LD_TRACE_LOADED_OBJECTS` makes the dynamic loader list the libraries and exit without running
        // smbd. This is how `ldd` works.
        let mut loader = Command::new(smbd);
        loader.env("LD_TRACE_LOADED_OBJECTS", "1").env("LD_PRELOAD", shim);
        let printed = process::printed(&mut loader, TIMEOUT)?;
        let shim = shim.to_string_lossy();
        let is_shim = |line: &str| line.trim_start().starts_with(shim.as_ref());
        let is_libtdb = |line: &str| line.trim_start().starts_with("libtdb.so");
        let lines = || printed.stdout.lines();
        // The loader lists the shim even if a symbol that the shim needs is missing, so check its error
        // output too.
        Ok(if !lines().any(is_shim) || printed.stderr.contains(shim.as_ref()) {
            Self::ShimMissing { why: printed.stderr.trim().to_owned() }
        } else if !lines().any(is_libtdb) {
            Self::NoLibtdb
        } else {
            match called_directly(smbd)? {
                functions if functions.is_empty() => Self::Works,
                functions => Self::Bypassed { functions },
            }
        })
    }
}

/// Returns the functions in [`REPLACED`] that Samba calls directly: neither `smbd` nor its libraries resolve
/// them through the dynamic loader. The shim cannot intercept calls to these functions.
fn called_directly(smbd: &Path) -> Result<Vec<&'static str>, CommandError> {
    // These variables make the loader resolve all functions at once, print a line for each, and exit.
    let flags = ["LD_TRACE_LOADED_OBJECTS", "LD_WARN", "LD_BIND_NOW"].map(|name| (name, "1"));
    let printed = process::printed(Command::new(smbd).envs(flags).env("LD_DEBUG", "bindings"), TIMEOUT)?;
    // Extract the symbol names from lines such as "binding file … to …: normal symbol `messaging_send'
    // [SAMBA_4.17.12]".
    let looked_up = printed.stderr.lines().filter_map(|line| line.split(['`', '\'']).nth(1));
    let looked_up: HashSet<_> = looked_up.collect();
    // Only glibc's loader prints the symbols that it resolves. If none were printed, we cannot tell how the
    // functions are called, so return an empty list.
    let is_known = !looked_up.is_empty();
    Ok(REPLACED.into_iter().filter(|name| is_known && !looked_up.contains(name)).collect())
}

fn is_script(path: &Path) -> io::Result<bool> {
    let mut beginning = [0; 2];
    File::open(path)?.read_exact(&mut beginning)?;
    Ok(&beginning == b"#!")
}

#[cfg(test)]
mod tests {
    use std::fmt::Write;
    use std::fs;

    use super::*;

    /// Builds a shared library that defines and calls each function in `REPLACED`, using the linker option
    /// `flag`. Then builds a program that uses the library, and returns the program's path.
    fn program(directory: &Path, flag: &str) -> std::path::PathBuf {
        let mut source = String::new();
        for name in REPLACED {
            writeln!(
                source,
                "int {name}(void) {{ return 1; }}\nint call_{name}(void) {{ return {name}(); }}"
            )
            .unwrap();
        }
        fs::write(directory.join("library.c"), source).unwrap();
        fs::write(
            directory.join("program.c"),
            "int call_messaging_send(void);\nint main(void) { return call_messaging_send(); }",
        )
        .unwrap();
        let compile = |arguments: &[&str]| {
            let status = Command::new("cc").current_dir(directory).args(arguments).status().unwrap();
            assert!(status.success(), "cc {arguments:?}");
        };
        compile(&["-shared", "-fPIC", flag, "library.c", "-o", "liblibrary.so"]);
        compile(&["program.c", "-L.", "-llibrary", "-Wl,-rpath,$ORIGIN", "-o", "program"]);
        directory.join("program")
    }

    #[test]
    fn functions_that_are_bound_at_link_time_are_found() {
        let directory = tempfile::tempdir().unwrap();
        let usual = program(directory.path(), "-Wl,-z,relro");
        assert_eq!(called_directly(&usual).unwrap(), [""; 0]);
        let bound = program(directory.path(), "-Wl,-Bsymbolic-functions");
        assert_eq!(called_directly(&bound).unwrap(), REPLACED);
    }
}
