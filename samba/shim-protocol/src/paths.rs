//! Checked types for the names and paths that another node has recorded.

use std::ffi::{CStr, CString, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path};

/// The NTSTATUS for a deletion whose path leads outside its share (`STATUS_OBJECT_PATH_INVALID`).
pub const OUTSIDE_SHARE: u32 = 0xC000_0039;

/// A relative path without `..` components. Appending it to a directory gives a path inside that directory,
/// unless a symbolic link on the way leads outside.
#[derive(Debug)]
pub struct RelativePath(CString);

impl RelativePath {
    /// Validates a path, which may be empty. Returns `None` if it is absolute, or contains `..` or NUL.
    #[must_use]
    pub fn new(bytes: &[u8]) -> Option<Self> {
        let is_allowed = path(bytes).is_relative() && !climbs(bytes);
        if is_allowed { CString::new(bytes).ok().map(Self) } else { None }
    }

    /// The path for Samba.
    #[must_use]
    pub fn as_c_str(&self) -> &CStr {
        &self.0
    }
}

/// A share's `path` option on this node, together with the values of those `%` variables that can be
/// determined without a connected client.
#[derive(Clone, Copy, Debug)]
pub struct ConfiguredPath<'a> {
    /// The path as it is written in `smb.conf`, including its variables.
    pub template: &'a [u8],
    /// The share's name, which replaces `%S`.
    pub share: &'a [u8],
    /// The user's name, which replaces `%U` and `%u`.
    pub user: &'a [u8],
    /// The user's home directory, which replaces `%H`. It is empty if it is unknown.
    pub home: &'a [u8],
}

/// A directory that this node's configuration allows as the root of a share.
#[derive(Debug)]
pub struct ShareRoot(CString);

impl ShareRoot {
    /// Validates `recorded`, a share's root directory as it appears in Samba's records. Returns `None` unless
    /// `configured`, the share's path on this node, could expand to that directory for some client. This
    /// function can block. Samba stores a root with its symbolic links resolved, so the function may have to
    /// resolve the links in `configured` too.
    #[must_use]
    pub fn new(recorded: &[u8], configured: ConfiguredPath<'_>) -> Option<Self> {
        let root = path(recorded);
        // Try the template in two forms. In the first, the user's name is substituted, so that a symbolic
        // link named after the user can be resolved. In the second, the variable for the user's name is left
        // as a wildcard, in case Samba has mapped the user to another name.
        let fits = |user| {
            let template = ConfiguredPath { user, ..configured }.expanded();
            matches(root, path(&template)) || matches_behind_links(root, path(&template))
        };
        let is_allowed = root.is_absolute() && !climbs(recorded) && (fits(configured.user) || fits(b""));
        if is_allowed { CString::new(recorded).ok().map(Self) } else { None }
    }

    /// The path for Samba.
    #[must_use]
    pub fn as_c_str(&self) -> &CStr {
        &self.0
    }
}

impl ConfiguredPath<'_> {
    /// Whether the path, or a directory above it, is a symbolic link whose target is missing. For example,
    /// the target may be on storage that is not mounted. This call may block.
    #[must_use]
    pub fn has_dangling_link(&self) -> bool {
        path(&self.expanded()).ancestors().any(|above| above.is_symlink() && !above.exists())
    }

    /// Substitutes the variables whose values are known, and leaves the others in place.
    fn expanded(&self) -> Vec<u8> {
        let is_name = |name: &[u8]| path(name).file_name().is_some_and(|last| last.as_bytes() == name);
        let mut parts = self.template.split(|byte| *byte == b'%');
        let mut expanded = parts.next().unwrap_or_default().to_vec();
        for part in parts {
            let pieces: [&[u8]; 2] = match part {
                [b'S', rest @ ..] if is_name(self.share) => [self.share, rest],
                [b'U' | b'u', rest @ ..] if is_name(self.user) => [self.user, rest],
                [b'H', rest @ ..] if !self.home.is_empty() => [self.home, rest],
                _ => [b"%", part],
            };
            expanded.extend(pieces.concat());
        }
        expanded
    }
}

/// Whether `root` matches `template`, component by component.
fn matches(root: &Path, template: &Path) -> bool {
    root.iter().count() == template.iter().count()
        && root.iter().zip(template).all(|(name, pattern)| component_matches(name, pattern))
}

/// Whether `pattern`, which is one component of a `path` in `smb.conf`, can expand to `name`. If the pattern
/// has variables, only the text before the first variable is compared.
#[must_use]
pub fn component_matches(name: &OsStr, pattern: &OsStr) -> bool {
    match pattern.as_bytes().iter().position(|byte| *byte == b'%') {
        Some(variable) => name != "/" && name.as_bytes().starts_with(&pattern.as_bytes()[..variable]),
        None => name == pattern,
    }
}

/// Returns the part of `template`, a `path` from `smb.conf`, that comes before the first component with a
/// variable. For example, it returns `/srv` for `/srv/%U/mail`. The result is empty if the path begins with a
/// variable.
#[must_use]
pub fn fixed_part(template: &Path) -> &Path {
    let is_fixed = |above: &&Path| !above.as_os_str().as_bytes().contains(&b'%');
    template.ancestors().find(is_fixed).unwrap_or(Path::new(""))
}

fn matches_behind_links(root: &Path, template: &Path) -> bool {
    let fixed = fixed_part(template);
    let resolve = || Some(fixed.canonicalize().ok()?.join(template.strip_prefix(fixed).ok()?));
    resolve().is_some_and(|resolved| matches(root, &resolved))
}

fn climbs(bytes: &[u8]) -> bool {
    path(bytes).components().any(|component| component == Component::ParentDir)
}

fn path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_root(template: &str, recorded: &str) -> bool {
        let template = template.as_bytes();
        let configured = ConfiguredPath { template, share: b"data", user: b"anna", home: b"/home/anna" };
        ShareRoot::new(recorded.as_bytes(), configured).is_some()
    }

    #[test]
    fn a_relative_path_cannot_leave_its_directory() {
        for allowed in ["", ".", "a/b", "./a", "..a/b.."] {
            assert!(RelativePath::new(allowed.as_bytes()).is_some(), "{allowed}");
        }
        for refused in ["/etc/shadow", "..", "../a", "a/../../b", "a\0b"] {
            assert!(RelativePath::new(refused.as_bytes()).is_none(), "{refused}");
        }
    }

    #[test]
    fn a_root_must_be_the_configured_path_for_some_client() {
        for (template, recorded, expected) in [
            ("/srv//data/", "/srv/data", true),
            ("/srv/data", "/etc", false),
            ("/srv/data", "/srv", false),
            ("/srv/data", "/srv/data2", false),
            ("/srv/data", "/srv/data/link", false),
            ("/srv/%U/files", "/srv/mapped/files", true),
            ("/srv/%U/files", "/srv/anna/secrets", false),
            ("/srv/%U/files", "/srv/../files", false),
            ("/srv/of-%m", "/srv/of-laptop", true),
            ("/srv/of-%m", "/srv/other", false),
            ("/srv/%S", "/srv/data", true),
            ("/srv/%S", "/srv/other", false),
            ("%H/files", "/home/anna/files", true),
            ("%H", "/root", false),
            ("%$(ROOT)", "/", false),
            ("", "/etc", false),
            ("", "", false),
        ] {
            assert_eq!(is_root(template, recorded), expected, "{template} {recorded}");
        }
    }

    #[test]
    fn the_links_in_the_configured_path_are_followed() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path().canonicalize().unwrap();
        let at = |name: &str| dir.join(name).display().to_string();
        std::fs::create_dir_all(at("disk/files")).unwrap();
        std::os::unix::fs::symlink("disk/files", at("anna")).unwrap();
        assert!(is_root(&at("anna"), &at("disk/files")));
        assert!(is_root(&at("%U/%m"), &at("disk/files/laptop")));
        assert!(!is_root(&at("anna"), &at("disk")));

        let template = at("anna/%m");
        let configured = ConfiguredPath { template: template.as_bytes(), share: b"", user: b"", home: b"" };
        assert!(!configured.has_dangling_link());
        std::fs::remove_dir(at("disk/files")).unwrap();
        assert!(configured.has_dangling_link());
    }
}
