//! The `include` lines that give some clients options of their own.
//!
//! testparm prints only the last `include` of each section, and puts nothing in the place of `%U` or `%m`.
//! Its debug messages have each line as it was written.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use super::{QUICK_TIMEOUT, SambaConfig, WITHOUT_REGISTRY_SHARES};
use crate::process::{self, CommandError};

/// Begins each line that [`add_to`] appends.
const PREFIX: &str = "# For some clients: ";

/// Appends the includes for some clients to the output of testparm.
pub(super) fn add_to(mut printed: String, testparm: &Path, smb_conf: &Path) -> Result<String, CommandError> {
    let included = printed.lines().filter_map(|line| line.trim().strip_prefix("include = "));
    let mut paths = BTreeSet::from_iter(included.map(str::to_owned));
    if !paths.is_empty() {
        let options = ["--suppress-prompt", "--skip-logic-checks", "--debuglevel=4", WITHOUT_REGISTRY_SHARES];
        let debugged = process::printed(Command::new(testparm).args(options).arg(smb_conf), QUICK_TIMEOUT)?;
        paths.extend(debugged.stderr.lines().filter_map(included_by).map(str::to_owned));
    }
    printed
        .extend(paths.iter().filter(|path| depends_on_client(path)).map(|path| format!("{PREFIX}{path}\n")));
    Ok(printed)
}

fn included_by(message: &str) -> Option<&str> {
    let (option, path) = message.strip_prefix("doing parameter ")?.split_once('=')?;
    option.trim().eq_ignore_ascii_case("include").then(|| path.trim())
}

/// The host name, the version and the environment are the same for all clients.
fn depends_on_client(path: &str) -> bool {
    path.split('%').skip(1).any(|variable| !variable.starts_with(['h', 'v', '$']))
}

impl SambaConfig {
    /// The paths of the includes whose variables depend on the client.
    pub fn client_includes(&self) -> impl Iterator<Item = &Path> {
        self.printed.lines().filter_map(|line| line.strip_prefix(PREFIX)).map(Path::new)
    }

    /// Whether some clients may get shares or options that are not listed here.
    #[must_use]
    pub fn has_client_includes(&self) -> bool {
        self.client_includes().next().is_some()
    }
}
