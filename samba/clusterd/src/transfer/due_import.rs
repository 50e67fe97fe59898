//! Notices that CTDB's databases have not been imported.
//!
//! Without the import, Samba would start with a new SID and no users, and winbindd would reassign Unix ids
//! that already own files. No state is stored for this check: the import is due if CTDB's files exist and
//! this node has no copy of its own.

use std::path::{Path, PathBuf};
use std::{env, fs};

use crate::{Paths, transfer};

/// Returns instructions for the administrator if this node has CTDB's databases but no copy of its own yet.
/// Otherwise returns `None`.
pub(crate) fn reason(paths: &Paths) -> Option<String> {
    if paths.current().exists() {
        return None;
    }
    let base = env::var_os("CTDB_BASE").map_or_else(|| "/etc/ctdb".into(), PathBuf::from);
    let ctdb_conf = fs::read(base.join("ctdb.conf")).unwrap_or_default();
    let ctdb_conf = String::from_utf8_lossy(&ctdb_conf);
    let directory = persistent_directory(&ctdb_conf);
    transfer::files_in(Path::new(directory)).is_ok_and(|files| !files.is_empty()).then(|| {
        format!(
            "CTDB's users, secrets and shares are not imported yet. Run `holdfast databases import {directory}`. \
             To begin without them, rename that directory"
        )
    })
}

fn persistent_directory(ctdb_conf: &str) -> &str {
    let mut options = ctdb_conf.lines().filter_map(|line| line.split_once('='));
    let option = options.rfind(|(name, _)| name.trim() == "persistent database directory");
    option.map_or("/var/lib/ctdb/persistent", |(_, value)| value.trim())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_directory_is_ctdbs_default_unless_its_configuration_names_another() {
        assert_eq!(
            persistent_directory("\t# persistent database directory = /a"),
            "/var/lib/ctdb/persistent"
        );
        assert_eq!(persistent_directory("[database]\n\tpersistent database directory = /a \n"), "/a");
    }
}
