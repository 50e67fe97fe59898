//! What kind of server a configuration describes, and where that server keeps its users.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::{GLOBAL, QUICK_TIMEOUT, SambaConfig, TestparmOutput};
use crate::process;

/// The databases in `state directory` that a clustered Samba takes from its cluster instead.
const IN_STATE_DIRECTORY: [&str; 8] = [
    "account_policy.tdb",
    "autorid.tdb",
    "file_ntacls.tdb",
    "group_mapping.tdb",
    "registry.tdb",
    "share_info.tdb",
    "winbindd_idmap.tdb",
    "xattr.tdb",
];

/// The same for `private dir`, without the user database.
const IN_PRIVATE_DIR: [&str; 2] = ["idmap2.tdb", "secrets.tdb"];

/// The backends of the user database that ask an LDAP server, and so work on any number of file servers.
const LDAP_BACKENDS: [&str; 3] = ["ldapsam", "NDS_ldapsam", "ipasam"];

/// Where a server keeps its local users (`passdb backend`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Passdb {
    /// In this tdb file. A clustered Samba uses the cluster's database with the same file name.
    Tdb(PathBuf),
    /// In an LDAP directory.
    Ldap,
    /// In another backend, which has this name.
    Other(String),
}

impl Passdb {
    pub(super) fn of(dump: &TestparmOutput) -> Self {
        let value = dump.parameter(GLOBAL, "passdb backend");
        let (backend, location) = value.split_once(':').unwrap_or((value, ""));
        match (backend.trim(), location.trim()) {
            ("tdbsam", "") => Self::Tdb(Path::new(dump.parameter(GLOBAL, "private dir")).join("passdb.tdb")),
            ("tdbsam", file) => Self::Tdb(file.into()),
            (backend, _) if LDAP_BACKENDS.contains(&backend) => Self::Ldap,
            (backend, _) => Self::Other(backend.to_owned()),
        }
    }

    /// The file with the users, if they are in a tdb file.
    #[must_use]
    pub fn file(&self) -> Option<&Path> {
        match self {
            Self::Tdb(file) => Some(file),
            Self::Ldap | Self::Other(_) => None,
        }
    }

    /// What must be equal on the nodes of a Samba cluster, so that they have the same users.
    #[must_use]
    pub fn name_in_cluster(&self) -> String {
        match self {
            Self::Tdb(file) => format!("tdbsam:{}", file.file_name().unwrap_or_default().display()),
            Self::Ldap => "LDAP".to_owned(),
            Self::Other(backend) => backend.clone(),
        }
    }
}

impl SambaConfig {
    /// The existing files whose records Samba would no longer see with `clustering = yes`.
    #[must_use]
    pub fn local_databases(&self) -> Vec<PathBuf> {
        let dump = TestparmOutput::parse(&self.printed);
        let state_directory = Path::new(dump.parameter(GLOBAL, "state directory"));
        let of_shares = dump.shares().map(|share| dump.parameter(share, "xattr_tdb:file").into());
        let mut files = Vec::from_iter(
            (IN_STATE_DIRECTORY.map(|name| state_directory.join(name)).into_iter())
                .chain(IN_PRIVATE_DIR.map(|name| self.private_dir.join(name)))
                .chain(self.passdb.file().map(Path::to_owned))
                .chain(of_shares),
        );
        files.retain(|file| file.is_file());
        files.sort();
        files.dedup();
        files
    }

    /// Says why this kind of server cannot be a file server of a cluster, and what to do. With
    /// `gets_clustered`, its Samba is about to use `clusterd`. `smb_conf` is the file that was read.
    #[must_use]
    pub fn why_unsuitable(&self, smb_conf: &Path, gets_clustered: bool) -> Option<String> {
        let dump = TestparmOutput::parse(&self.printed);
        let role = dump.parameter(GLOBAL, "server role");
        let other_file = dump.parameter(GLOBAL, "config file");
        if role.contains("domain controller") || dump.is_set(GLOBAL, "domain logons") {
            let option = if role.contains("domain controller") { role } else { "domain logons = yes" };
            return Some(format!(
                "this Samba is a domain controller ({option}), which cannot fail over: serve the shares from domain members"
            ));
        }
        // smbd goes on with that file, but testparm does not.
        if !other_file.is_empty() && Path::new(other_file) != smb_conf {
            return Some(format!(
                "{} has \"config file = {other_file}\", so smbd uses options that testparm does not show: use \"include\" instead",
                smb_conf.display()
            ));
        }
        match &self.passdb {
            Passdb::Other(backend) if gets_clustered => Some(format!(
                "the users are in the passdb backend {backend}, which the file servers cannot share: convert them with `pdbedit --import {backend} --export tdbsam`, and set \"passdb backend = tdbsam\""
            )),
            _ => None,
        }
    }
}

/// Whether `smbd` was built without support for `clustering = yes`. False if it cannot be asked.
#[must_use]
pub fn lacks_cluster_support(smbd: &Path) -> bool {
    process::output(Command::new(smbd).arg("-b"), QUICK_TIMEOUT)
        .is_ok_and(|build| !build.contains("CLUSTER_SUPPORT"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conf(options: &str) -> SambaConfig {
        let printed = format!("[global]\nprivate dir = /p\npassdb backend = tdbsam\n{options}");
        SambaConfig::parse(printed, Path::new("/smb.conf")).unwrap()
    }

    #[test]
    fn the_user_database_is_found_at_any_path() {
        for (backend, expected) in [
            ("tdbsam", Passdb::Tdb("/p/passdb.tdb".into())),
            ("tdbsam : /etc/users.tdb", Passdb::Tdb("/etc/users.tdb".into())),
            ("ldapsam:ldap://directory", Passdb::Ldap),
            ("smbpasswd:/etc/smbpasswd", Passdb::Other("smbpasswd".to_owned())),
        ] {
            assert_eq!(conf(&format!("passdb backend = {backend}")).passdb, expected);
        }
    }

    #[test]
    fn domain_controllers_and_users_that_cannot_be_shared_are_unsuitable() {
        for (option, when_separate, when_clustered) in [
            ("server role = member server", false, false),
            ("passdb backend = ldapsam", false, false),
            ("config file = /smb.conf", false, false),
            ("passdb backend = smbpasswd", false, true),
            ("server role = active directory domain controller", true, true),
            ("server role = classic backup domain controller", true, true),
            ("domain logons = Yes", true, true),
            ("config file = /smb.conf.%m", true, true),
        ] {
            let is_refused =
                |clustered| conf(option).why_unsuitable(Path::new("/smb.conf"), clustered).is_some();
            assert_eq!((is_refused(false), is_refused(true)), (when_separate, when_clustered), "{option}");
        }
    }
}
