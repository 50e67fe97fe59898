//! Finds shares that have lost VFS modules, because their `vfs objects` replaces the list in `[global]`.

use std::collections::BTreeMap;
use std::fmt;

use super::{GLOBAL, SambaConfig, TestparmOutput};

/// The modules that decide who may read or change a file, or that record who has done so.
const PROTECTIVE: [&str; 12] = [
    "acl_tdb",
    "acl_xattr",
    "audit",
    "extd_audit",
    "full_audit",
    "gpfs",
    "nfs4acl_xattr",
    "readonly",
    "recycle",
    "virusfilter",
    "worm",
    "zfsacl",
];

/// How many shares a message names.
const NAMED_MAX: usize = 3;

/// Shares that lack the same modules of the list in `[global]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DroppedModules {
    shares: Vec<String>,
    modules: Vec<String>,
}

impl DroppedModules {
    /// What the administrator can do.
    pub const ADVICE: &'static str = "add what is missing to the share's line, or if that is intended, move the modules from [global] to the shares that need them";

    /// Whether a protection of the files is among the modules, such as Windows ACLs.
    #[must_use]
    pub fn has_protective(&self) -> bool {
        self.modules.iter().any(|module| PROTECTIVE.contains(&module.as_str()))
    }
}

impl fmt::Display for DroppedModules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (named, others) = self.shares.split_at(self.shares.len().min(NAMED_MAX));
        write!(f, "\"vfs objects\" of [{}]", named.join("], ["))?;
        if !others.is_empty() {
            write!(f, " and {} more", others.len())?;
        }
        write!(f, " replaces the list in [global], and so drops {}", self.modules.join(", "))
    }
}

impl SambaConfig {
    /// Lists the available file shares that lack modules of the list in `[global]`.
    #[must_use]
    pub fn dropped_modules(&self) -> Vec<DroppedModules> {
        let dump = TestparmOutput::parse(&self.printed);
        let mut by_modules = BTreeMap::<Vec<String>, Vec<String>>::new();
        for share in dump.shares().filter(|share| dump.parameter(share, "available") != "No") {
            let own = module_names(&dump, share);
            let mut dropped = module_names(&dump, GLOBAL);
            dropped.retain(|module| !own.contains(module));
            if !dropped.is_empty() {
                by_modules.entry(dropped).or_default().push(share.to_owned());
            }
        }
        by_modules.into_iter().map(|(modules, shares)| DroppedModules { shares, modules }).collect()
    }
}

/// Samba also takes a module as the path of its file, and with `:NAME` for a second set of options.
fn module_names(dump: &TestparmOutput, section: &str) -> Vec<String> {
    let entries = dump.parameter(section, "vfs objects").split([' ', '\t', ',', ';', '"']);
    let names = entries.filter_map(|entry| entry.split(':').next()?.rsplit('/').next()?.split('.').next());
    names.filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

#[test]
fn a_share_drops_the_global_modules_that_its_own_list_lacks() {
    let dropped = |share: &str| {
        let printed = format!("[global]\nvfs objects = fruit acl_xattr\n[a]\npath = /a\n{share}");
        let found = SambaConfig::parse(printed, "".as_ref()).unwrap().dropped_modules().pop();
        found.map(|found| (found.modules.join(" "), found.has_protective()))
    };
    for complete in [
        "",
        "vfs objects = fileid, acl_xattr, fruit",
        "vfs objects = /usr/lib/vfs/acl_xattr.so fruit:other",
        "vfs objects = fileid\navailable = No",
    ] {
        assert_eq!(dropped(complete), None, "{complete}");
    }
    assert_eq!(dropped("vfs objects = fileid fruit"), Some(("acl_xattr".to_owned(), true)));
    assert_eq!(dropped("vfs objects = acl_xattr"), Some(("fruit".to_owned(), false)));
    assert_eq!(dropped("vfs objects ="), Some(("fruit acl_xattr".to_owned(), true)));
}
