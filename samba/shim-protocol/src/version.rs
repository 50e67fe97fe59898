//! The table of Samba's versions. All that depends on the version is here, for the shim and for the sidecar.
//!
//! `docs/internals/samba-versions.md` says how to add a row.

use std::fmt;

/// One minor version of Samba 4.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release {
    /// 22 for Samba 4.22.x.
    pub minor: u32,
    /// The layout of its records.
    pub layout: Layout,
    /// The expected fields of the structures that this version stores in its databases, as Samba prints them.
    /// [`Self::differences`] compares an installed Samba with this list.
    pub fields: &'static str,
    /// `SMB_VFS_INTERFACE_VERSION`.
    pub vfs_interface: i32,
    /// The offset of `stat_info` in a decoded `struct vfs_default_durable_cookie`, in bytes.
    pub cookie_stat_at: usize,
    /// The offset of `fsp_name` in `struct files_struct`, in bytes.
    pub fsp_name_at: usize,
    /// Whether `struct stat_ex` has the member `cached_dos_attributes`.
    pub caches_dos_attributes: bool,
    /// Whether the VFS has the operation `rename_stream`.
    pub renames_streams: bool,
    /// Whether Samba uses `create_conn_struct_chdir`, which returns a wrapper around the connection, to
    /// connect to a share without a client. Older versions use `create_conn_struct_tos_cwd`.
    pub wraps_connections: bool,
}

/// The layout of Samba's records, and the rules by which `smbd` treats them.
///
/// Holdfast never guesses the layout. If it wrote a record in the wrong layout, at least one handle would be
/// lost, and smbd might fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    /// The number that identifies this layout, such as 422 for Samba 4.22. It is stored in each image (the
    /// data from which another node rebuilds Samba's records for an open). A number is never reused.
    pub number: u16,
    /// The length in bytes of the record for a non-durable open. This assumes that the SID in the record has
    /// 5 sub-authorities.
    pub open_len: u16,
    /// The length of an open's entry among the share modes, in bytes.
    pub share_mode_entry_len: u16,
    /// Whether the record of an open begins with the unused pointer `db_rec`.
    pub open_has_db_rec: bool,
    /// Whether an open's record has fields for the open's session, tree connect and CreateAction.
    pub open_has_create_action: bool,
    /// Whether a share-mode entry has `private_options`.
    pub entry_has_private_options: bool,
    /// Whether the token that marks a file for deletion includes the lease key of the parent directory.
    pub marks_have_lease_keys: bool,
    /// Whether `smbd` delays updates of the write time. If so, the share modes, the cookie and `fsp_flags`
    /// have extra members that track the pending update.
    pub delays_write_time: bool,
    /// Whether Samba stores version 1 of its structures. That version adds persistent handles, refers to
    /// inner structures by pointer, and no longer duplicates timestamps.
    pub has_version_1: bool,
    /// Whether a share-mode record has summary flags for write caching and handle caching. Such a flag is set
    /// if any open of the file has that kind of caching. Older versions have a summary flag only for read
    /// caching.
    pub summarises_all_caching: bool,
    /// Whether `smbd` keeps a disconnected open that has byte-range locks but no write caching. Newer
    /// versions close such an open, as Windows does (smbtorture's durable-open.lock-noW-lease).
    pub keeps_locks_without_write_caching: bool,
    /// Whether `smbd` grants a reclaim while the file has other opens.
    pub reclaims_beside_other_opens: bool,
}

impl Layout {
    /// Samba 4.17.
    pub const V4_17: Self = Self {
        number: 417,
        open_len: 256,
        share_mode_entry_len: 132,
        open_has_db_rec: true,
        open_has_create_action: false,
        entry_has_private_options: true,
        marks_have_lease_keys: false,
        delays_write_time: true,
        has_version_1: false,
        summarises_all_caching: false,
        keeps_locks_without_write_caching: true,
        reclaims_beside_other_opens: false,
    };
    /// Samba 4.19.
    pub const V4_19: Self = Self {
        number: 419,
        open_len: 248,
        open_has_db_rec: false,
        summarises_all_caching: true,
        ..Self::V4_17
    };
    /// Samba 4.20 and 4.21. Samba changed the two rules below only in 4.20.6 and 4.21.1, but Holdfast assumes
    /// the new rules for earlier patch releases too.
    pub const V4_21: Self = Self {
        number: 421,
        keeps_locks_without_write_caching: false,
        reclaims_beside_other_opens: true,
        ..Self::V4_19
    };
    /// Samba 4.22.
    pub const V4_22: Self = Self { number: 422, marks_have_lease_keys: true, ..Self::V4_21 };
    /// Samba 4.23 and 4.24.
    pub const V4_23: Self = Self {
        number: 423,
        open_len: 256,
        share_mode_entry_len: 124,
        open_has_create_action: true,
        entry_has_private_options: false,
        delays_write_time: false,
        ..Self::V4_22
    };
    /// Samba 4.25.
    pub const V4_25: Self =
        Self { number: 425, open_len: 304, share_mode_entry_len: 128, has_version_1: true, ..Self::V4_23 };

    /// All layouts, the oldest first.
    pub const ALL: [Self; 6] = [Self::V4_17, Self::V4_19, Self::V4_21, Self::V4_22, Self::V4_23, Self::V4_25];
}

const V4_17: Release = Release {
    minor: 17,
    layout: Layout::V4_17,
    fields: include_str!("../fields/4.17.txt"),
    vfs_interface: 47,
    cookie_stat_at: 88,
    fsp_name_at: 208,
    caches_dos_attributes: false,
    renames_streams: false,
    wraps_connections: false,
};
const V4_19: Release = Release {
    minor: 19,
    layout: Layout::V4_19,
    fields: include_str!("../fields/4.19.txt"),
    vfs_interface: 49,
    caches_dos_attributes: true,
    ..V4_17
};
const V4_20: Release = Release { minor: 20, layout: Layout::V4_21, ..V4_19 };
const V4_21: Release = Release { minor: 21, ..V4_20 };
const V4_22: Release = Release {
    minor: 22,
    layout: Layout::V4_22,
    fields: include_str!("../fields/4.22.txt"),
    vfs_interface: 50,
    fsp_name_at: 200,
    ..V4_21
};
const V4_23: Release = Release {
    minor: 23,
    layout: Layout::V4_23,
    fields: include_str!("../fields/4.23.txt"),
    vfs_interface: 51,
    cookie_stat_at: 80,
    fsp_name_at: 192,
    ..V4_22
};
const V4_24: Release = Release { minor: 24, vfs_interface: 52, renames_streams: true, ..V4_23 };
const V4_25: Release = Release {
    minor: 25,
    layout: Layout::V4_25,
    fields: include_str!("../fields/4.25.txt"),
    vfs_interface: 53,
    wraps_connections: true,
    ..V4_24
};

impl Release {
    /// The known versions, the oldest first.
    pub const ALL: &[Self] = &[V4_17, V4_19, V4_20, V4_21, V4_22, V4_23, V4_24, V4_25];

    /// In the input to [`Self::differences`], a line with this prefix names a structure member that is not at
    /// its expected offset.
    pub const MOVED: &str = "moved ";

    /// In the input to [`Self::differences`], a line with this prefix names a symbol that Samba lacks.
    pub const MISSING: &str = "missing ";

    /// The row for a version in Samba's format, such as `4.17.12-Debian`. Returns `None` if it is unknown.
    #[must_use]
    pub fn named(version: &str) -> Option<&'static Self> {
        let (minor, _) = version.strip_prefix("4.")?.split_once('.')?;
        Self::ALL.iter().find(|release| minor.parse() == Ok(release.minor))
    }

    /// Describes how an installed Samba differs from this version, with one phrase for each symbol or
    /// structure.
    ///
    /// `fields` describes the installed Samba, with one line of the form `STRUCTURE: FIELD FIELD …` for each
    /// structure. Each `FIELD` is the name of a field, followed by `/` and the field's length if Samba prints
    /// a length. The shim collects this information from Samba's `ndr_print_*` functions.
    #[must_use]
    pub fn differences(&self, fields: &str) -> Vec<String> {
        let expected = structures(self.fields);
        let found = structures(fields);
        let mut names: Vec<_> = expected.iter().chain(&found).map(|(name, _)| *name).collect();
        names.sort_unstable();
        names.dedup();
        let difference = |name: &str| {
            let [expected, found] = [&expected, &found]
                .map(|all| all.iter().find(|(structure, _)| *structure == name).map(|(_, fields)| fields));
            let what = match (expected, found) {
                _ if expected == found => return None,
                (Some(expected), Some(found)) => changed_fields(expected, found),
                (Some(_), None) => "is missing".to_owned(),
                (None, _) => "is new".to_owned(),
            };
            Some(format!("{name} {what}"))
        };
        let moved =
            fields.lines().filter_map(|line| Some(format!("{} has moved", line.strip_prefix(Self::MOVED)?)));
        let symbols = fields.lines().filter_map(|line| line.strip_prefix(Self::MISSING));
        let missing = symbols.map(|symbol| format!("the symbol {symbol} is missing"));
        missing.chain(names.into_iter().filter_map(difference)).chain(moved).collect()
    }
}

fn structures(fields: &str) -> Vec<(&str, Vec<&str>)> {
    let lines = fields.lines().filter_map(|line| line.split_once(": "));
    lines.map(|(name, fields)| (name, fields.split(' ').collect())).collect()
}

fn changed_fields(expected: &[&str], found: &[&str]) -> String {
    let only_in = |verb: &str, these: &[&str], those: &[&str]| {
        let fields: Vec<_> = these.iter().copied().filter(|field| !those.contains(field)).collect();
        (!fields.is_empty()).then(|| format!("{verb} {}", fields.join(" ")))
    };
    match (only_in("has", found, expected), only_in("lacks", expected, found)) {
        (Some(added), Some(removed)) => format!("{added} and {removed}"),
        (added, removed) => added.or(removed).unwrap_or_else(|| "has its fields in another order".to_owned()),
    }
}

impl fmt::Display for Release {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "4.{}", self.minor)
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "4.{}", self.number % 100)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_told_apart() {
        for (version, minor) in [("4.17.12-Debian", 17), ("4.19.5-Ubuntu", 19), ("4.24.0rc1", 24)] {
            assert_eq!(Release::named(version).map(|release| release.minor), Some(minor));
        }
        for unknown in ["", "4", "4.17", "4.18.0", "4.170.1", "5.17.0", "14.17.0"] {
            assert_eq!(Release::named(unknown), None);
        }
    }

    #[test]
    fn the_table_is_sorted_and_lists_each_layout() {
        assert!(Release::ALL.is_sorted_by(|one, next| one.minor < next.minor));
        assert!(Layout::ALL.is_sorted_by(|one, next| one.number < next.number));
        let mut layouts: Vec<_> = Release::ALL.iter().map(|release| release.layout).collect();
        layouts.dedup();
        assert_eq!(layouts, Layout::ALL);
    }

    #[test]
    fn each_difference_is_named() {
        let release = Release { fields: "one: a/4 b\ntwo: c d\n", ..V4_17 };
        for (fields, expected) in [
            ("one: a/4 b\ntwo: c d\n", ""),
            ("one: a/8 b\ntwo: c d\n", "one has a/8 and lacks a/4"),
            ("one: a/4 b x\ntwo: d c\n", "one has x; two has its fields in another order"),
            ("one: a/4\nthree: c d\n", "one lacks b; three is new; two is missing"),
            ("one: a/4 b\ntwo: c d\nmissing lp_path\n", "the symbol lp_path is missing"),
            ("", "one is missing; two is missing"),
        ] {
            assert_eq!(release.differences(fields).join("; "), expected);
        }
    }
}
