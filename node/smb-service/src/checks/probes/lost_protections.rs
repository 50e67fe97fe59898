//! Finds protections that `smb.conf` has lost without the administrator's noticing: through the edits of
//! Holdfast 0.4.0, or through a share's own list of VFS modules.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use health::{Check, Found, Topic};
use samba::config::DroppedModules;
use tokio_util::sync::CancellationToken;

use crate::config::SambaConfig;
use crate::context::Context;
use crate::installation::shares::Shares;

/// The comment above the lines that `init` and `join` add to `smb.conf`.
pub const FIRST_MARK: &str = "# For Holdfast:";

/// The comment below them. Release 0.4.0 did not write it.
pub const LAST_MARK: &str = "# End of the lines for Holdfast.";

/// With this prefix, release 0.4.0 turned a line of the administrator into a comment.
const REPLACED_MARK: &str = "# Before Holdfast:";

/// The lines that release 0.4.0 began its block with, in their order, and what each of them costs.
const OLD_LINES: [(&str, &str); 5] = [
    ("durable handles = yes", "clients get durable handles against your setting"),
    ("kernel oplocks = no", "local programs and NFS do not make SMB clients write back their caches"),
    ("kernel share modes = no", "the file system does not enforce the share modes of SMB clients"),
    (NO_POSIX_LOCKS, "local programs and NFS do not see the byte-range locks of SMB clients"),
    ("bind interfaces only = no", "Samba serves networks that you had excluded"),
];

/// The only one of them that differs from Samba's default, and so was added without replacing a line.
const NO_POSIX_LOCKS: &str = "posix locking = no";

pub(super) fn start(samba: &SambaConfig, shares: &Arc<Shares>, context: &Context, stop: &CancellationToken) {
    let smb_conf = samba.smb_conf.clone();
    let shares = Arc::clone(shares);
    context.observations.repeat(Check::LostProtections, stop, move || {
        let dropped = shares.config().dropped_modules().into_iter().map(|dropped| {
            let topic = if dropped.has_protective() { Topic::Setup } else { Topic::Advice };
            topic.finding(format!("{dropped}: {}", DroppedModules::ADVICE))
        });
        // Another probe reports a file that cannot be read.
        let text = fs::read(&smb_conf).unwrap_or_default();
        let edits = edits_to_take_back(&smb_conf, &String::from_utf8_lossy(&text));
        let findings = dropped.chain(edits.into_iter().map(|text| Topic::Setup.finding(text))).collect();
        Found { findings, ..Found::default() }
    });
}

/// Says for each harmful edit of release 0.4.0 in `text` how to take it back.
fn edits_to_take_back(file: &Path, text: &str) -> Vec<String> {
    let rows = Vec::from_iter(text.lines().map(str::trim));
    let mut added = Vec::new();
    for block in rows.split(|row| *row == FIRST_MARK).skip(1).filter(|block| !block.contains(&LAST_MARK)) {
        // The administrator's own lines follow without a mark, so only the order shows where the block ends.
        let mut block = block.iter().peekable();
        added.extend(OLD_LINES.iter().filter(|(line, _)| block.next_if(|row| *row == line).is_some()));
    }
    let option = |line: &str| Some(line.split_once('=')?.0.replace(char::is_whitespace, "").to_lowercase());
    let advice = |&(line, cost): &(&str, &str)| {
        let mut replaced = rows.iter().filter_map(|row| row.strip_prefix(REPLACED_MARK));
        let restore = match replaced.rfind(|row| option(row) == option(line)) {
            Some(row) => format!(", restore your \"{}\",", row.trim()),
            None if line == NO_POSIX_LOCKS => String::new(),
            None => return None,
        };
        Some(format!(
            "Holdfast 0.4.0 has added \"{line}\" to {}, so {cost}: when all nodes are upgraded, delete that line{restore} and restart smbd. To keep the line, move it above \"{FIRST_MARK}\"",
            file.display()
        ))
    };
    added.into_iter().filter_map(advice).collect()
}

#[test]
fn only_the_harmful_lines_of_the_old_release_are_to_be_taken_back() {
    let found = |rows: &str| edits_to_take_back(Path::new("smb.conf"), &format!("[global]\n{rows}"));
    let old = found(
        "   # For Holdfast:\n   kernel oplocks = no\n   posix locking = no\n   bind interfaces only = no\n\
         clustering = yes\n# Before Holdfast: Bind Interfaces Only=true\n# Before Holdfast: kernel oplocks = yes\n",
    );
    let expected = [
        "restore your \"kernel oplocks = yes\"",
        "added \"posix locking = no\"",
        "Bind Interfaces Only=true",
    ];
    assert_eq!(old.len(), expected.len(), "{old:?}");
    assert!(old.iter().zip(expected).all(|(found, expected)| found.contains(expected)), "{old:?}");

    for harmless in [
        "posix locking = no\n# For Holdfast:\nclustering = yes\n",
        "# For Holdfast:\nclustering = yes\nposix locking = no\n",
        "# For Holdfast:\nclustering = yes\nbind interfaces only = yes\n# Before Holdfast: netbios name = B\n",
        "# For Holdfast:\n# End of the lines for Holdfast.\nposix locking = no\n",
        "# For Holdfast:\nbind interfaces only = no\n",
    ] {
        assert_eq!(found(harmless), [""; 0], "{harmless}");
    }
}
