//! The files of the scripts in `deploy/clients`. A script keeps each in `holdfast-check-NUMBER/KIND/`.

use statedb::Open;

/// The start of the name of a script's directory.
pub(super) const PREFIX: &str = "holdfast-check-";

/// The kinds of files that a script holds.
pub(super) const KINDS: [&str; 6] = ["idle", "locked", "unflushed", "renamed", "twice", "delete-on-close"];

/// Whether some clients and versions of Samba lose a file of this kind in any reconnect.
pub(super) fn is_optional(kind: &str) -> bool {
    KINDS[4..].contains(&kind)
}

/// The number and the kind in the path of a script's file. `None` for any other path.
pub(super) fn parts(path: &str) -> Option<(&str, &str)> {
    let mut parts = path.split(['/', '\\']).skip_while(|part| !part.starts_with(PREFIX));
    Some((parts.next()?.strip_prefix(PREFIX)?, parts.next().unwrap_or_default()))
}

/// Linux renames a file that is unlinked while it is open, and then asks for it by its old name. Such an open
/// waits until it expires.
pub(super) fn is_unlinked(open: &Open) -> bool {
    parts(&open.description.path).is_some_and(|(_, kind)| kind == KINDS[5])
        && !open.description.deletes_its_file()
}
