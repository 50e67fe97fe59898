//! The `include` lines that give some clients options of their own.
//!
//! testparm prints only the last `include` of each section, and puts nothing in the place of `%U` or `%m`.
//! Its debug messages have each line as it was written. What those lines can name is appended to its output
//! as comments, so that an edit of such a file is an edit of the configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::path::{Path, PathBuf};

use shim_protocol::paths::fixed_part;
use statedb::ShareName;

use super::include_files::{named_by, read};
use super::{HOMES, SambaConfig};

/// Begins the comment about a file, or about the outline of the configuration.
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

/// Returns the comments for the output of testparm. `debugged` has its debug messages.
///
/// What a file does depends on the options that override it, on the shares that are defined after it, and on
/// those that copy its section. So the outline of the whole configuration counts: all lines in their order,
/// without the values, which the servers compare anyway.
pub(super) fn comments(debugged: &str, smb_conf: &Path) -> String {
    let (mut comments, mut outline) = (BTreeSet::new(), Vec::new());
    // The options since the last line whose position matters.
    let mut options = BTreeSet::new();
    // Thousands of shares may have the same `include`.
    let mut searched = BTreeMap::new();
    let mut is_global = true;
    let mut has_included = false;
    for message in debugged.lines() {
        let line = message.split_once("doing parameter ").map(|(_, line)| line);
        let landmark = if let Some((_, section)) = message.split_once("Processing section ") {
            is_global = section.eq_ignore_ascii_case("\"[global]\"");
            Some(section.to_lowercase())
        } else if let Some(path) = line.and_then(included_by) {
            let of_files = searched.entry(path).or_insert_with_key(|path| {
                let files =
                    if depends_on_client(path) { search(path, smb_conf, &mut comments) } else { [].into() };
                comments.extend(files.iter().map(|file| format!("{FILE}{file}\n")));
                (!files.is_empty()).then(|| checksum(files.iter().map(String::as_str)))
            });
            has_included |= of_files.is_some();
            of_files.clone()
        } else {
            let Some((option, value)) = line.and_then(|line| line.split_once('=')) else { continue };
            let option = option.replace(' ', "").to_lowercase();
            let copied = (option == "copy").then(|| value.trim().to_lowercase());
            // A server's own global options, such as `interfaces`, override nothing if they come first.
            options.extend((has_included || !is_global).then_some(option));
            copied
        };
        if let Some(landmark) = landmark {
            outline.extend(mem::take(&mut options).into_iter().chain([landmark]));
        }
    }
    if has_included {
        let checksum = checksum(outline.iter().chain(&options).map(String::as_str));
        comments.insert(format!(
            "{FILE}the order of sections, options and includes with the checksum {checksum}\n"
        ));
    }
    String::from_iter(comments)
}

/// Describes each file that `path` can name, directly or through another file, apart from `smb_conf`.
/// Adds the comments about their sections, and about what is unknown.
fn search(path: &Path, smb_conf: &Path, comments: &mut BTreeSet<String>) -> BTreeSet<String> {
    let (mut described, mut seen) = (BTreeSet::new(), BTreeSet::from([smb_conf.to_owned()]));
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
            // After a backslash, an empty line or a comment changes the meaning.
            let of_text = match text.lines().any(|line| line.trim_end().ends_with('\\')) {
                true => checksum(text.lines()),
                false => checksum(without_comments(&text)),
            };
            described.insert(format!("{name} with the checksum {of_text}"));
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
        let expected = ["nested", "the", "user.ann.baker", "user.common", "clients:"];
        assert_eq!(found("Include = DIR/user.%U\ninclude = DIR/user.common"), expected);
        assert_eq!(found("include = DIR/%m.conf\ninclude = DIR/user.%h"), [""; 0]);
        assert_eq!(found("include = DIR/of-%U/conf"), ["of-bob/conf", "the"]);
    }

    #[test]
    fn the_place_of_an_include_counts() {
        let of = |lines: &str| {
            let lines = lines.replace("; ", "\n").replace("INCLUDE", "include = DIR/%U");
            comments_on(&lines, &[("ann", "[a]\nread only = yes")])
        };
        assert_eq!(
            of("[global]; x = 1; [a]; y = 1; z = 1; INCLUDE"),
            of("[global]; [A]; z = 2; Y = 2; INCLUDE")
        );
        for (one, other) in [
            ("[a]; INCLUDE; [b]", "[a]; [b]; INCLUDE"),
            ("[a]; y = 1; INCLUDE", "[a]; INCLUDE; y = 1"),
            ("[a]; y = 1; INCLUDE", "[a]; INCLUDE; [a]; y = 1"),
            ("[global]; INCLUDE; [a]; y = 1", "[a]; y = 1; [global]; INCLUDE"),
            ("[global]; y = 1; INCLUDE", "[global]; INCLUDE; y = 1"),
            ("[b]; INCLUDE; [c]; [a]; copy = b", "[b]; INCLUDE; [c]; [a]; copy = c"),
        ] {
            assert_ne!(of(one), of(other), "{one}");
        }
    }

    #[test]
    fn an_empty_line_counts_only_after_a_backslash() {
        let of = |text| comments_on("include = DIR/%U", &[("ann", text)]);
        assert_eq!(of("comment = x\n\nread only = yes"), of("comment = x\nread only = yes"));
        assert_ne!(of("comment = x\\\n\nread only = yes"), of("comment = x\\\nread only = yes"));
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
