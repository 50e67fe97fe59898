//! The lines that `smb.conf` needs on a new file server, and their side effects.

use std::fmt;

use proto::pb::join::v1::Site;
use samba::config::{DATABASES_OF_OPENS, Problem};
use smb_service::config::SambaConfig;

/// The options that Samba needs in order to grant and keep durable handles. Each row has the option, its
/// value, and a description of its side effect.
const FOR_DURABLE_HANDLES: [[&str; 3]; 1] =
    [["durable handles", "yes", "A file stays open for a while after its client is gone."]];

/// A line for the section `[global]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// The name of the option.
    pub option: String,
    value: String,
    /// A sentence that tells the administrator what this line changes.
    pub cost: &'static str,
}

impl Line {
    fn new(option: &str, value: &str, cost: &'static str) -> Self {
        Self { option: option.to_owned(), value: value.to_owned(), cost }
    }

    fn is_set_by(&self, text: &str) -> bool {
        text.split_once('=').is_some_and(|(option, _)| folded(option) == folded(&self.option))
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} = {}", self.option, self.value)
    }
}

/// Returns the lines that Holdfast needs in `smb.conf` but that `conf` lacks. `ctdb_serves` means that Samba
/// still uses CTDB, in which case no clustering options are returned.
#[must_use]
pub fn missing(
    samba: &SambaConfig,
    conf: &samba::config::SambaConfig,
    site: &Site,
    ctdb_serves: bool,
) -> Vec<Line> {
    let mut lines = Vec::new();
    let unprotected = samba.unprotected();
    let protected = Vec::from_iter(conf.shares.iter().filter(|share| share.needs_protection(&unprotected)));
    // The global lines are not needed if the administrator has already set these options in each protected
    // share.
    let mut problems = protected.iter().flat_map(|share| &share.problems);
    if protected.is_empty() || problems.any(|problem| matches!(problem, Problem::WrongOption { .. })) {
        lines.extend(FOR_DURABLE_HANDLES.map(|[option, value, cost]| Line::new(option, value, cost)));
    }
    if site.has_public_addresses {
        lines.push(Line::new(
            "bind interfaces only",
            "no",
            "Samba listens on all addresses of this machine.",
        ));
    }
    if let Some(paths) = samba.clusterd_paths()
        && !ctdb_serves
    {
        let cost = "Samba needs Holdfast to run, and has the users and secrets of the first file server.";
        lines.push(Line::new("clustering", "yes", cost));
        lines.push(Line::new("ctdbd socket", &paths.samba_socket().to_string_lossy(), cost));
        if !site.netbios_name.is_empty() {
            lines.push(Line::new(
                "netbios name",
                &site.netbios_name,
                "This server takes the name of the others.",
            ));
        }
        if !site.shares_opens {
            let cost = "One node at a time serves a share.";
            lines.extend(DATABASES_OF_OPENS.map(|name| Line::new(&format!("ctdb:{name}"), "no", cost)));
        }
    }
    lines.retain(|line| !conf.global(&line.option).eq_ignore_ascii_case(&line.value));
    lines
}

/// Adds lines to the text of an `smb.conf`. Existing global settings of the same options are commented out.
///
/// The lines come before all shares and includes, because a share inherits only the values above it.
#[must_use]
pub fn with_lines(text: &str, lines: &[Line]) -> String {
    let is_header = |row: &str| row.trim_start().starts_with('[');
    let is_global = |row: &str| ["[global]", "[globals]"].iter().any(|name| folded(row).starts_with(name));
    let mut rows = Vec::new();
    let mut is_in_global = true;
    for row in text.lines() {
        if is_header(row) {
            is_in_global = is_global(row);
        }
        let is_replaced = is_in_global && lines.iter().any(|line| line.is_set_by(row));
        rows.push(if is_replaced { format!("# Before Holdfast: {}", row.trim()) } else { row.to_owned() });
    }
    let is_comment = |row: &str| row.trim().is_empty() || row.trim_start().starts_with(['#', ';']);
    let first = rows.iter().position(|row| !is_comment(row)).unwrap_or(rows.len());
    if rows.get(first).is_none_or(|row| !is_global(row)) {
        rows.insert(first, "[global]".to_owned());
    }
    let added = String::from_iter(lines.iter().map(|line| format!("\n   {line}")));
    rows.insert(first + 1, format!("   # For Holdfast:{added}"));
    rows.join("\n") + "\n"
}

/// Normalises a name for comparison. Samba ignores case and spaces in names.
fn folded(name: &str) -> String {
    name.replace(char::is_whitespace, "").to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lines_come_before_all_shares_and_replace_only_global_values() {
        let lines = [Line::new("posix locking", "no", "")];
        let added = "   # For Holdfast:\n   posix locking = no\n";
        for (before, after) in [
            ("", "[global]\n+"),
            ("; ours\n[Global]\ninclude = x", "; ours\n[Global]\n+include = x\n"),
            (
                "[a]\nposix locking = yes\n[global]\n POSIXlocking=yes\n",
                "[global]\n+[a]\nposix locking = yes\n[global]\n# Before Holdfast: POSIXlocking=yes\n",
            ),
        ] {
            assert_eq!(with_lines(before, &lines), after.replace('+', added));
        }
    }
}
