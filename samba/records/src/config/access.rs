//! The options that say who may use a share, and with which rights.
//!
//! A rehearsal shows only that the present users get in. It cannot show that everybody else stays out, so the
//! nodes compare these options. Defaults are left out, because not every Samba has every option.

use std::collections::{BTreeMap, BTreeSet};

use super::{GLOBAL, ShareSection, TestparmOutput};

/// The options whose values are lists of users, groups or hosts.
const LISTS: [&str; 7] =
    ["valid users", "invalid users", "read list", "write list", "admin users", "hosts allow", "hosts deny"];

/// The other options of a share, each with its default.
const OF_SHARE: [(&str, &str); 27] = [
    ("read only", "Yes"),
    ("guest ok", "No"),
    ("guest only", "No"),
    ("force user", ""),
    ("force group", ""),
    ("server smb encrypt", "default"),
    ("access based share enum", "No"),
    ("hide unreadable", "No"),
    ("hide unwriteable files", "No"),
    ("dont descend", ""),
    ("follow symlinks", "Yes"),
    ("wide links", "No"),
    ("nt acl support", "Yes"),
    ("acl allow execute always", "No"),
    ("acl check permissions", "Yes"),
    ("acl group control", "No"),
    ("acl map full control", "Yes"),
    ("dos filemode", "No"),
    ("delete readonly", "No"),
    ("force unknown acl user", "No"),
    ("create mask", "0744"),
    ("directory mask", "0755"),
    ("force create mode", "0000"),
    ("force directory mode", "0000"),
    ("inherit acls", "No"),
    ("inherit owner", "no"),
    ("inherit permissions", "No"),
];

/// The options of `[global]` that apply whatever a share says, each with its default.
const OF_SERVER: [(&str, &str); 7] = [
    ("guest account", "nobody"),
    ("restrict anonymous", "0"),
    ("allow trusted domains", "Yes"),
    ("allow insecure wide links", "No"),
    ("hostname lookups", "No"),
    ("server signing", "default"),
    ("server smb encrypt", "default"),
];

/// The VFS modules that enforce ACLs or forbid changes, each with the prefix of its options.
const MODULES: [(&str, &str); 7] = [
    ("acl_xattr", "acl_xattr:"),
    ("acl_tdb", "acl_tdb:"),
    ("nfs4acl_xattr", "nfs4"),
    ("zfsacl", "nfs4:"),
    ("gpfs", "nfs4:"),
    ("readonly", "readonly:"),
    ("worm", "worm:"),
];

impl TestparmOutput {
    /// See [`ShareSection::access_rules`].
    pub(super) fn access_rules(&self, section: &str, modules: &[String]) -> String {
        let list =
            |section, option| Some(normalised(self.parameter(section, option))).filter(|it| !it.is_empty());
        let changed = |section, (option, default): (&str, &str)| {
            let value = self.parameter(section, option);
            (!value.is_empty() && !value.eq_ignore_ascii_case(default)).then(|| format!("{option} = {value}"))
        };
        let mut lines = Vec::new();
        lines
            .extend(LISTS.iter().filter_map(|option| Some(format!("{option} = {}", list(section, option)?))));
        lines.extend(OF_SHARE.into_iter().filter_map(|option| changed(section, option)));
        // smbd checks the hosts of `[global]` when a client connects, and those of the share afterwards.
        let hosts = LISTS.iter().filter(|option| option.starts_with("hosts "));
        let hosts = hosts.filter_map(|option| Some(format!("{option} = {}", list(GLOBAL, option)?)));
        let of_server = hosts.chain(OF_SERVER.into_iter().filter_map(|option| changed(GLOBAL, option)));
        lines.extend(of_server.map(|line| format!("{line} in [global]")));
        for (module, prefix) in MODULES.iter().filter(|(module, _)| modules.iter().any(|used| used == module))
        {
            lines.push(format!("the module {module}"));
            let sections = [GLOBAL, section].into_iter().filter_map(|name| self.indices.get(name));
            let options = sections.flat_map(|index| &self.sections[*index].parameters);
            let options = BTreeMap::from_iter(options.filter(|(name, _)| name.starts_with(prefix)));
            lines.extend(options.iter().map(|(name, value)| format!("{name} = {}", value.to_lowercase())));
        }
        lines.into_iter().map(|line| line + "\n").collect()
    }

    /// See [`ShareSection::lock_rules`].
    pub(super) fn lock_rules(&self, section: &str) -> String {
        let options = ["locking", "posix locking", "strict locking"].into_iter();
        options.map(|option| format!("{option} = {}\n", self.parameter(section, option))).collect()
    }
}

impl ShareSection {
    /// The groups that the share's lists of users name, in lower case.
    #[must_use]
    pub fn named_groups(&self) -> BTreeSet<&str> {
        let lines = self.access_rules.lines().filter_map(|line| line.split_once(" = "));
        let names = lines.filter(|(option, _)| LISTS.contains(option)).flat_map(|(_, list)| list.split(", "));
        let groups = names.filter(|name| name.starts_with(GROUP_PREFIXES));
        groups.map(|name| name.trim_start_matches(GROUP_PREFIXES)).collect()
    }
}

/// The characters that mark a name as that of a group (smb.conf(5), `invalid users`).
const GROUP_PREFIXES: [char; 3] = ['@', '+', '&'];

/// Gives lists that mean the same the same text. Samba ignores their case, their separators, and their order
/// except around the word `EXCEPT`.
fn normalised(list: &str) -> String {
    let mut is_quoted = false;
    let separates = |character: char| {
        is_quoted ^= character == '"';
        !is_quoted && " \t,;".contains(character)
    };
    let names = list.split(separates).map(|name| name.replace('"', "").to_lowercase());
    let mut names = Vec::from_iter(names.filter(|name| !name.is_empty()));
    names.split_mut(|name| name == "except").for_each(<[String]>::sort);
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn share(global: &str, own: &str) -> ShareSection {
        TestparmOutput::parse(&format!("[global]\n{global}\n[data]\npath = /srv\n{own}")).share("data")
    }

    #[test]
    fn rules_differ_if_and_only_if_they_mean_something_else() {
        for (one, other, are_equal) in [
            (("", "valid users = ann, @\"Domain Users\""), ("", "valid users = \"@domain users\" Ann"), true),
            (("valid users = ann", ""), ("", "valid users = ann"), true),
            (("acl check permissions = Yes", "comment = a"), ("", "browseable = No"), true),
            (("", "valid users = ann"), ("", ""), false),
            (("", "valid users = \"ann lee\""), ("", "valid users = ann lee"), false),
            (("", "hosts allow = 10. EXCEPT 10.1."), ("", "hosts allow = 10.1. EXCEPT 10."), false),
            (("hosts deny = 10.", "hosts deny = 11."), ("", "hosts deny = 11."), false),
            (("", "admin users = ann"), ("", ""), false),
            (("", "create mask = 0600"), ("", ""), false),
            (
                ("vfs objects = acl_xattr", "vfs objects = fileid"),
                ("", "vfs objects = acl_xattr fileid"),
                false,
            ),
            (("vfs objects = worm", "worm:grace_period = 1"), ("vfs objects = worm", ""), false),
        ] {
            let rules = [one, other].map(|(global, own)| share(global, own).access_rules);
            assert_eq!(rules[0] == rules[1], are_equal, "{rules:?}");
        }
        let named = share("", "valid users = ann +staff\nread list = @\"Lab Crew\"");
        assert_eq!(named.named_groups(), ["lab crew", "staff"].into());
    }
}
