//! Compares a configuration with an edited copy of it.

use std::collections::BTreeSet;
use std::path::Path;

use super::{ConfigError, SambaConfig, TESTPARM_TIMEOUT, TestparmOutput, run_testparm};

/// Makes a Samba with `clustering = yes` open its own file of the registry.
const CLUSTERED_REGISTRY: &str = "ctdb:registry.tdb";

/// These options say where the others have come from, and mean nothing by themselves.
const SOURCES: [&str; 3] = ["include", "config backend", CLUSTERED_REGISTRY];

impl SambaConfig {
    /// Like [`Self::read`], for a Samba that is about to be clustered: it reads the local registry even with
    /// `clustering = yes`. `ctdbd socket` must name a socket, but nothing connects to it.
    ///
    /// # Errors
    ///
    /// As for [`Self::read`].
    pub fn read_with_local_registry(testparm: &Path, smb_conf: &Path) -> Result<Self, ConfigError> {
        let option = format!("--option={CLUSTERED_REGISTRY}=no");
        Self::parse(run_testparm(testparm, smb_conf, &[&option], TESTPARM_TIMEOUT)?.stdout, smb_conf)
    }

    /// Names the sections and options in which `other` differs, except for the `expected` options. The values
    /// are left out, because they may contain passwords.
    #[must_use]
    pub fn differences(&self, other: &Self, expected: &[&str]) -> Vec<String> {
        let dumps @ [one, other] = &[self, other].map(|conf| TestparmOutput::parse(&conf.printed));
        let is_compared = |option: &&String| {
            !SOURCES.iter().chain(expected).any(|ignored| ignored.eq_ignore_ascii_case(option))
        };
        let mut differences = Vec::new();
        for name in BTreeSet::from_iter(dumps.iter().flat_map(|dump| dump.indices.keys())) {
            let sections = dumps.each_ref().map(|dump| dump.indices.get(name).map(|at| &dump.sections[*at]));
            let [Some(first), Some(second)] = sections else {
                differences.push(format!("the share [{name}]"));
                continue;
            };
            let options = BTreeSet::from_iter(first.parameters.keys().chain(second.parameters.keys()));
            for option in options.into_iter().filter(is_compared) {
                if one.parameter(name, option) != other.parameter(name, option) {
                    differences.push(format!("\"{option}\" in [{name}]"));
                }
            }
        }
        differences
    }
}

#[test]
fn each_share_and_option_that_differs_is_named_unless_it_was_expected() {
    let conf = |text: &str| SambaConfig::parse(text.to_owned(), Path::new("")).unwrap();
    let before = conf("[global]\nclustering = No\nread only = Yes\n[a]\nread only = No\n[b]\npath = /b");
    let after = conf("[global]\nclustering = Yes\nread only = Yes\n[a]\ninclude = x\n[c]\npath = /b");
    assert_eq!(
        before.differences(&after, &["clustering"]),
        ["\"read only\" in [a]", "the share [b]", "the share [c]"]
    );
    assert_eq!(before.differences(&before, &[]), [""; 0]);
}
