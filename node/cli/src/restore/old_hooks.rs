//! The hooks in a backup of release 0.3.0. They are the administrator's edited copies of the examples.

/// The current example, which is also DRBD's handler.
const DRBD: &str = include_str!("../../../../deploy/hooks/drbd");

/// The commands that a hook of that release could run, and that no longer exist.
const RETIRED_COMMANDS: [&str; 4] = ["dfs switch", "config check", "samba check", "ready --data-dir"];

/// What is to be done about one hook. Each text continues a sentence that begins with the hook's path.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Review {
    /// The new content, and what has changed.
    pub(super) change: Option<(String, &'static str)>,
    pub(super) warnings: Vec<String>,
}

pub(super) fn review(hook: &str) -> Review {
    let has = |text: &str| hook.lines().any(|line| !line.trim().starts_with('#') && line.contains(text));
    let mut review = Review::default();
    let mut warn = |text: &str| review.warnings.push(text.to_owned());
    if has("lvchange") {
        warn(
            "moves a volume with LVM, whose lock manager sanlock takes minutes to free a dead machine's lock: see docs/operating/storage.md",
        );
    }
    for command in RETIRED_COMMANDS.iter().filter(|command| has(&format!("holdfast {command}"))) {
        warn(&format!("runs `holdfast {command}`, which no longer exists: see CHANGELOG.md"));
    }
    if has("drbdadm primary") && !has("dstate") {
        warn("can promote an outdated copy: install the new hook as docs/operating/drbd.md says");
    }
    // The old hook succeeds at an argument that it does not know. As DRBD's handler, it would fence nobody.
    if has("drbdadm primary") && !has("fence-peer") {
        match with_handler(hook) {
            Some(new) => {
                let what = "now handles `fence-peer`, and runs /usr/local/sbin/fence-peer for it: make it DRBD's handler as docs/operating/drbd.md says";
                review.change = Some((new, what));
            }
            None => warn(
                "would fence nobody as DRBD's handler: install the new hook as docs/operating/drbd.md says",
            ),
        }
    }
    review
}

/// Adds the branch `fence-peer` of the current example, and keeps all else. Returns `None` if the hook no
/// longer has the outline of the example.
fn with_handler(hook: &str) -> Option<String> {
    let branch = &DRBD[DRBD.find("fence-peer)\n")?..DRBD.rfind("esac")?];
    let head = ["\ncase $1 in\n", "\ncase \"$1\" in\n"].into_iter().find(|head| hook.contains(head))?;
    let (before, after) = hook.split_once(head)?;
    // The branch comes first, because the administrator may have added one for all other arguments.
    before.contains("\nresource=").then(|| [before, head, branch, after].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "#!/bin/sh -e\n# It needs a fence-peer handler.\nresource=files\ncase $1 in\n\
                       takeover) drbdadm dstate $resource; drbdadm primary $resource ;;\n*) ;;\nesac\n";

    #[test]
    fn the_hook_for_drbd_keeps_its_edits_and_gains_the_handler_once() {
        let Review { change, warnings } = review(OLD);
        let new = change.unwrap().0;
        assert!(warnings.is_empty(), "{warnings:?}");
        assert!(new.contains("case $1 in\nfence-peer)\n") && new.contains("exec /usr/local/sbin/fence-peer"));
        assert!(OLD.lines().all(|line| new.contains(line)), "{new}");
        for current in [&new, DRBD, include_str!("../../../../deploy/hooks/mount")] {
            assert_eq!(review(current), Review::default());
        }
    }

    #[test]
    fn a_hook_that_cannot_be_mended_is_named() {
        for (hook, why) in [
            (OLD.replace("resource=", "device="), "would fence nobody"),
            (OLD.replace("drbdadm dstate", "echo"), "can promote an outdated copy"),
            ("lvchange -aey files/data".to_owned(), "sanlock"),
            ("holdfast dfs switch projects 2".to_owned(), "no longer exists"),
        ] {
            assert!(review(&hook).warnings.concat().contains(why), "{hook}");
        }
    }
}
