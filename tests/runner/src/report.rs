//! The summary of the tests that were left out.
//!
//! `cargo test` runs several test programs, and offers no hook after the last one. Each program therefore
//! adds its skipped tests to a file in `target/<profile>`, and prints the totals so far.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs,
    os::unix::process::parent_id,
};

/// A test that did not run.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LeftOut {
    pub(crate) reason: String,
    /// The Debian packages that the test needs but that are not installed.
    pub(crate) packages: Vec<String>,
}

/// Prints a summary of the tests that have been skipped so far in this run of `cargo test`.
pub(crate) fn print(left_out: &[LeftOut]) {
    let file = crate::built::file("left-out");
    // The first line of the file is the process id of our parent. If it matches, the remaining lines come
    // from the current run of `cargo test`. If cargo did not start us, we ignore the file, because the parent
    // may then be a shell that starts many separate runs.
    let run = format!("{}\n", parent_id());
    let earlier = fs::read_to_string(&file).ok().filter(|_| env::var_os("CARGO").is_some());
    let mut lines = earlier.as_ref().and_then(|text| text.strip_prefix(&run)).unwrap_or_default().to_owned();
    lines.extend(left_out.iter().map(|test| format!("{}\t{}\n", test.reason, test.packages.join(" "))));
    // A failure to write the file is harmless: each program then reports only its own skipped tests.
    let _ = fs::write(file, run + &lines);
    eprint!("{}", summary(&lines));
}

/// Summarises the skipped tests. Each line holds one test's reason, a tab, and its missing packages.
fn summary(lines: &str) -> String {
    let mut reasons = BTreeMap::<_, usize>::new();
    let mut packages = BTreeSet::new();
    for (reason, missing) in lines.lines().filter_map(|line| line.split_once('\t')) {
        *reasons.entry(reason).or_default() += 1;
        packages.extend(missing.split_whitespace());
    }
    if reasons.is_empty() {
        return String::new();
    }
    let mut text = "Tests left out in this run so far:\n".to_owned();
    text.extend(reasons.iter().map(|(reason, count)| format!("{count:5}  {reason}\n")));
    if !packages.is_empty() {
        let packages = Vec::from_iter(packages).join(" ");
        text += &format!("To install the missing packages:\n       sudo apt-get install {packages}\n");
    }
    text + "\n"
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_summary_counts_each_reason_and_has_one_command() {
        let summary = super::summary("needs samba\tsamba ctdb\nlong\t\nneeds samba\tsamba\n");
        assert!(summary.contains("    1  long\n    2  needs samba\n"), "{summary}");
        assert!(summary.ends_with("sudo apt-get install ctdb samba\n\n"), "{summary}");
        assert_eq!(super::summary(""), "");
    }
}
