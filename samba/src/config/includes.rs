//! The `include` lines that give some clients options of their own.
//!
//! testparm prints only the last `include` of each section, and puts nothing in the place of `%U` or `%m`.
//! Its debug messages have each line as it was written. What those lines can name is appended to its output
//! as comments, so that an edit of such a file is an edit of the configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use shim_protocol::paths::fixed_part;
use statedb::ShareName;

use super::include_files::{named_by, read};
use super::{GLOBAL, HOMES, SambaConfig};

/// Begins the comment about a file, or about the place of an `include` that names files.
const FILE: &str = "# For some clients: ";
/// Begins the comment about a section of such a file.
const SECTION: &str = "# Section for some clients: ";
/// Begins the comment about an `include` whose files are unknown.
const UNKNOWN: &str = "# Unknown for some clients: ";

/// Whether the output of testparm has an `include`.
pub(super) fn has_any(printed: &str) -> bool {
    printed.lines().any(|line| included_by(line).is_some())
}

/// The lines of a file in the syntax of `smb.conf`, without its comments and empty lines.
pub fn without_comments(text: &str) -> impl Iterator<Item = &str> {
    text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with(['#', ';']))
}

/// An `include` line of `smb.conf`.
struct Include<'a> {
    path: PathBuf,
    /// Whether the path was written with `%h`.
    is_of_host: bool,
    section: &'a str,
    /// The options that follow in its section, and so override those of its files.
    overridden: BTreeSet<String>,
}

/// The `include` lines in the debug messages of testparm.
fn lines_in(debugged: &str) -> Vec<Include<'_>> {
    let (mut all, mut section, mut first_of_section) = (Vec::<Include<'_>>::new(), GLOBAL, 0);
    for message in debugged.lines() {
        if let Some((_, name)) = message.split_once("Processing section \"[") {
            (section, first_of_section) = (name.strip_suffix("]\"").unwrap_or(name), all.len());
        } else if let Some((_, line)) = message.split_once("doing parameter ") {
            if let Some(path) = included_by(line) {
                all.push(Include {
                    path,
                    is_of_host: line.contains("%h"),
                    section,
                    overridden: BTreeSet::new(),
                });
            } else if let Some((option, _)) = line.split_once('=') {
                let option = option.replace(' ', "").to_lowercase();
                all[first_of_section..].iter_mut().for_each(|it| _ = it.overridden.insert(option.clone()));
            }
        }
    }
    all
}

/// Returns the comments for the output of testparm. `debugged` has its debug messages.
pub(super) fn comments(debugged: &str, smb_conf: &Path) -> String {
    let (for_some, for_all): (Vec<_>, Vec<_>) =
        lines_in(debugged).into_iter().partition(|line| depends_on_client(&line.path));
    // `smb.conf.%U` names the files of all hosts. Each server has to count its own too, or they would differ.
    let for_all = for_all.into_iter().filter(|line| !line.is_of_host);
    let common = BTreeSet::from_iter(for_all.map(|it| it.path).chain([smb_conf.to_owned()]));
    let mut comments = BTreeSet::new();
    // Thousands of shares may have the same line.
    let mut searched = BTreeMap::new();
    let mut counts = BTreeMap::<_, u32>::new();
    for Include { path, section, overridden, .. } in &for_some {
        let of_files = searched.entry(path).or_insert_with(|| {
            let files = search(path, &common, &mut comments);
            comments.extend(files.iter().map(|file| format!("{FILE}{file}\n")));
            (!files.is_empty()).then(|| checksum(files.iter().map(String::as_str)))
        });
        let Some(of_files) = of_files else { continue };
        let count = counts.entry(section.to_lowercase()).and_modify(|it| *it += 1).or_insert(1);
        let place = format!("include {count} of [{}]", section.to_lowercase());
        let of_options = checksum(overridden.iter().map(String::as_str));
        comments.insert(format!(
            "{FILE}{place} with files of the checksum {of_files}, before options of {of_options}\n"
        ));
    }
    String::from_iter(comments)
}

/// Describes each file that `path` can name, directly or through another file, apart from the `common` ones.
/// Adds the comments about their sections, and about what is unknown.
fn search(path: &Path, common: &BTreeSet<PathBuf>, comments: &mut BTreeSet<String>) -> BTreeSet<String> {
    let (mut described, mut seen) = (BTreeSet::new(), common.clone());
    let (mut paths, mut searched) = (vec![path.to_owned()], BTreeSet::new());
    while let Some(path) = paths.pop() {
        if !searched.insert(path.clone()) {
            continue;
        }
        let unknown = format!("{UNKNOWN}{}\n", path.to_string_lossy().escape_debug());
        let Some(files) = named_by(&path) else {
            comments.insert(unknown);
            continue;
        };
        for file in files.into_iter().filter(|file| seen.insert(file.clone())) {
            let Some(text) = read(&file) else {
                comments.insert(unknown.clone());
                continue;
            };
            let name = below_fixed_part(&file, &path);
            described.insert(format!("{name} with the checksum {}", checksum(without_comments(&text))));
            let sections = without_comments(&text).filter_map(|line| line.strip_prefix('[')?.split_once(']'));
            comments.extend(sections.map(|(name, _)| format!("{SECTION}{}\n", name.trim())));
            paths.extend(without_comments(&text).filter_map(included_by));
        }
    }
    described
}

fn checksum<'a>(lines: impl Iterator<Item = &'a str>) -> String {
    format!("{:016x}", statedb::fnv_1a(Vec::from_iter(lines).join("\n").as_bytes()))
}

/// The name of a file that `pattern` names. The servers may keep these files in different directories.
fn below_fixed_part(file: &Path, pattern: &Path) -> String {
    let directory = fixed_part(pattern.parent().unwrap_or(pattern));
    file.strip_prefix(directory).unwrap_or(file).to_string_lossy().escape_debug().to_string()
}

/// Returns the path of an `include` line, with the host name in the place of `%h`.
fn included_by(line: &str) -> Option<PathBuf> {
    let (option, path) = line.split_once('=')?;
    (option.trim().eq_ignore_ascii_case("include") && !path.trim().is_empty())
        .then(|| path.trim().replace("%h", &short_host_name()).into())
}

fn short_host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    name.split(['.', '\n']).next().unwrap_or_default().to_owned()
}

/// The version and the environment are the same for all clients.
fn depends_on_client(path: &Path) -> bool {
    path.to_string_lossy().split('%').skip(1).any(|variable| !variable.starts_with(['v', '$']))
}

impl SambaConfig {
    /// Describes each file that is included for some clients, with a checksum.
    pub fn client_includes(&self) -> impl Iterator<Item = &str> {
        self.of_includes().filter_map(|line| line.strip_prefix(FILE))
    }

    /// The path of each `include` for some clients whose files cannot all be found and read.
    pub fn unknown_includes(&self) -> impl Iterator<Item = &str> {
        self.of_includes().filter_map(|line| line.strip_prefix(UNKNOWN))
    }

    /// Whether some clients may get shares or options that are not listed here.
    #[must_use]
    pub fn has_client_includes(&self) -> bool {
        self.client_includes().chain(self.unknown_includes()).next().is_some()
    }

    /// Whether a file for some clients may define `share`.
    #[must_use]
    pub fn may_include(&self, share: &ShareName) -> bool {
        let mut sections = self.of_includes().filter_map(|line| line.strip_prefix(SECTION));
        self.unknown_includes().next().is_some()
            || sections.any(|name| {
                name.contains('%') || name.eq_ignore_ascii_case(HOMES) || ShareName::new(name) == *share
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

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Returns the comments for these lines of `smb.conf`. `DIR` is a directory with `files`.
    fn comments_on(lines: &str, files: &[(&str, &str)]) -> String {
        let dir = tempfile::tempdir().unwrap();
        let placed = |text: &str| text.replace("DIR", dir.path().to_str().unwrap());
        for (name, text) in files {
            let file = dir.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, placed(text)).unwrap();
        }
        let debugged = lines.lines().map(|line| match line.starts_with('[') {
            true => format!("Processing section \"{line}\"\n"),
            false => format!("doing parameter {}\n", placed(line)),
        });
        comments(&String::from_iter(debugged), "smb.conf".as_ref())
    }

    #[test]
    fn the_files_for_some_clients_are_found_with_what_they_include() {
        let files = [
            ("user.ann.baker", "[Project]\ninclude = DIR/nested\n"),
            ("user.ann.bak", ""),
            ("user.common", ""),
            ("nested", "include = DIR/user.%U\n"),
            ("of-bob/conf", ""),
            ("of-eve/other", ""),
        ];
        let found = |lines| {
            let comments = comments_on(lines, &files);
            Vec::from_iter(comments.lines().map(|line| line.split(' ').nth(4).unwrap().to_owned()))
        };
        let expected = ["include", "nested", "user.ann.baker", "clients:"];
        assert_eq!(found("Include = DIR/user.%U\ninclude = DIR/user.common"), expected);
        assert_eq!(found("include = DIR/%m.conf\ninclude = DIR/user.%h"), [""; 0]);
        assert_eq!(found("include = DIR/of-%U/conf"), ["include", "of-bob/conf"]);
    }

    #[test]
    fn the_place_of_an_include_counts() {
        let of = |lines| comments_on(lines, &[("ann", "read only = no")]);
        let first = of("[a]\nread only = yes\ninclude = DIR/%U\n[b]\npath = /b");
        assert_eq!(first, of("[b]\npath = /b\n[A]\nread only = yes\ninclude = DIR/%U"));
        assert_ne!(first, of("[a]\nread only = yes\n[b]\npath = /b\ninclude = DIR/%U"));
        assert_ne!(first, of("[a]\ninclude = DIR/%U\nread only = yes\n[b]\npath = /b"));
    }

    #[test]
    fn a_file_counts_for_the_include_that_names_it() {
        let lines = "[a]\ninclude = DIR/a/%U\n[b]\ninclude = DIR/b/%U";
        let files = [("a/ann", "read only = no"), ("b/bob", ""), ("b/ann", "read only = no")];
        assert_ne!(comments_on(lines, &files), comments_on(lines, &files[..2]));
    }

    #[test]
    fn only_the_files_of_this_host_count() {
        let own = format!("{}/ann", short_host_name());
        let of_host = comments_on("include = DIR/%h/%U", &[(&own, "a = 1"), ("another-host/ann", "a = 2")]);
        assert_eq!(of_host, comments_on("include = DIR/%U", &[("ann", "a = 1")]));
    }

    #[test]
    fn a_file_of_this_host_counts_like_those_of_the_others() {
        let own = format!("conf.{}", short_host_name());
        let comments =
            comments_on("include = DIR/conf.%h\ninclude = DIR/conf.%U", &[(&own, ""), ("conf.b", "")]);
        assert!(comments.contains(&own) && comments.contains("conf.b"), "{comments}");
    }

    #[test]
    fn what_cannot_be_searched_or_read_is_unknown() {
        let large = "#".repeat(2 << 20);
        for pattern in ["%H/conf", "/proc/%U/status", "/%U/conf", "DIR/%U"] {
            let comments = comments_on(&format!("include = {pattern}"), &[("ann", &large)]);
            assert!(comments.contains(UNKNOWN), "{pattern}: {comments}");
        }
    }
}
