//! The `include` lines that give some clients options of their own.
//!
//! testparm prints only the last `include` of each section, and puts nothing in the place of `%U` or `%m`.
//! Its debug messages have each line as it was written. What those lines can name is appended to its output
//! as comments, so that an edit of such a file is an edit of the configuration.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use shim_protocol::paths::{component_matches, fixed_part};
use statedb::ShareName;

use super::{HOMES, SambaConfig};

/// Begins the comment about a file, or about a pattern whose files are unknown.
const FILE: &str = "# For some clients: ";
/// Begins the comment about a section of such a file.
const SECTION: &str = "# Section for some clients: ";
/// Stands for the sections of unknown files.
const ANY: &str = "%";

/// The endings of the copies that editors and packages leave.
const COPIES: [&str; 12] = [
    "~",
    ".bak",
    ".old",
    ".orig",
    ".save",
    ".rpmnew",
    ".rpmsave",
    ".dpkg-dist",
    ".dpkg-old",
    ".ucf-dist",
    ".ucf-old",
    ".before-holdfast",
];

/// Whether the output of testparm has an `include`.
pub(super) fn has_any(printed: &str) -> bool {
    printed.lines().any(|line| included_by(line).is_some())
}

/// Returns the comments for the output of testparm. `debugged` has its debug messages.
pub(super) fn comments(debugged: &str, smb_conf: &Path) -> String {
    let lines = debugged.lines().filter_map(|message| Some(message.split_once("doing parameter ")?.1));
    let (mut paths, for_all): (Vec<_>, Vec<_>) =
        lines.filter_map(included_by).partition(|path| depends_on_client(path));
    let mut seen = BTreeSet::from_iter(for_all.into_iter().chain([smb_conf.to_owned()]));
    let mut comments = BTreeSet::new();
    while let Some(path) = paths.pop() {
        let Some(files) = named_by(&path) else {
            let pattern = path.strip_prefix(fixed_part(&path)).unwrap_or(&path).display();
            comments.extend([format!("{FILE}{pattern}\n"), format!("{SECTION}{ANY}\n")]);
            continue;
        };
        for file in files.into_iter().filter(|file| seen.insert(file.clone()) && file.is_file()) {
            let Ok(text) = fs::read(&file) else { continue };
            let text = String::from_utf8_lossy(&text);
            let rules =
                text.lines().map(str::trim).filter(|it| !it.is_empty() && !it.starts_with(['#', ';']));
            let rules = Vec::from_iter(rules);
            let (name, checksum) =
                (file.file_name().unwrap_or_default(), statedb::fnv_1a(rules.join("\n").as_bytes()));
            comments.insert(format!(
                "{FILE}{} with the checksum {checksum:016x}\n",
                name.to_string_lossy().escape_debug()
            ));
            let sections = rules.iter().filter_map(|line| line.strip_prefix('[')?.split_once(']'));
            comments.extend(sections.map(|(name, _)| format!("{SECTION}{}\n", name.trim())));
            paths.extend(rules.into_iter().filter_map(included_by));
        }
    }
    String::from_iter(comments)
}

fn included_by(line: &str) -> Option<PathBuf> {
    let (option, path) = line.split_once('=')?;
    (option.trim().eq_ignore_ascii_case("include") && !path.trim().is_empty()).then(|| path.trim().into())
}

/// The host name, the version and the environment are the same for all clients.
fn depends_on_client(path: &Path) -> bool {
    path.to_string_lossy().split('%').skip(1).any(|variable| !variable.starts_with(['h', 'v', '$']))
}

/// The files that `path` can name. Returns `None` if a directory has a variable, because a search could mount
/// every user's home.
fn named_by(path: &Path) -> Option<Vec<PathBuf>> {
    let directory = fixed_part(path);
    let pattern = path.strip_prefix(directory).ok()?.to_str().filter(|pattern| !pattern.contains('/'))?;
    let Some((_, variable)) = pattern.rsplit_once('%') else { return Some(vec![path.to_owned()]) };
    let fits = |name: &str| {
        component_matches(name.as_ref(), pattern.as_ref())
            && name.ends_with(variable.get(1..).unwrap_or_default())
            && !COPIES.iter().any(|ending| name.ends_with(ending) && !pattern.ends_with(ending))
    };
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    Some(
        entries
            .filter(|entry| fits(&entry.file_name().to_string_lossy()))
            .map(|entry| entry.path())
            .collect(),
    )
}

impl SambaConfig {
    /// Describes each file that is included for some clients, with a checksum.
    pub fn client_includes(&self) -> impl Iterator<Item = &str> {
        self.of_includes().filter_map(|line| line.strip_prefix(FILE))
    }

    /// Whether some clients may get shares or options that are not listed here.
    #[must_use]
    pub fn has_client_includes(&self) -> bool {
        self.client_includes().next().is_some()
    }

    /// Whether a file for some clients may define `share`.
    #[must_use]
    pub fn may_include(&self, share: &ShareName) -> bool {
        let mut sections = self.of_includes().filter_map(|line| line.strip_prefix(SECTION));
        sections.any(|name| {
            name.contains(ANY) || name.eq_ignore_ascii_case(HOMES) || ShareName::new(name) == *share
        })
    }

    /// Whether no client may write in the share of `section`.
    #[must_use]
    pub fn is_read_only_for_all(&self, section: &super::ShareSection) -> bool {
        section.is_read_only && !self.has_client_includes()
    }

    fn of_includes(&self) -> impl Iterator<Item = &str> {
        self.printed.lines().rev().take_while(|line| line.starts_with('#'))
    }
}

#[test]
fn the_files_for_some_clients_are_found_with_what_they_include() {
    let dir = tempfile::tempdir().unwrap();
    let at = |name: &str| dir.path().join(name).display().to_string();
    for (name, text) in [
        ("user.ann.baker", format!("[Project]\ninclude = {}\n", at("nested"))),
        ("user.ann.bak", String::new()),
        ("user.common", String::new()),
        ("nested", format!("include = {}\n", at("user.%U"))),
        ("other", String::new()),
    ] {
        fs::write(at(name), text).unwrap();
    }
    let found = |paths: &[&str]| {
        let debugged =
            String::from_iter(paths.iter().map(|it| format!("doing parameter Include = {}\n", at(it))));
        let comments = comments(&debugged, "smb.conf".as_ref());
        Vec::from_iter(comments.lines().map(|line| line.split(' ').take(6).collect::<Vec<_>>().join(" ")))
    };
    let expected =
        [format!("{FILE}nested with"), format!("{FILE}user.ann.baker with"), format!("{SECTION}Project")];
    assert_eq!(found(&["user.%U", "user.common"]), expected);
    assert_eq!(found(&["%m.conf", "user.%h"]), [""; 0]);
    assert_eq!(found(&["%U/conf"]), [format!("{FILE}%U/conf"), format!("{SECTION}{ANY}")]);
}
