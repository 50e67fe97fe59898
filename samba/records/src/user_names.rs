//! The names of users, by their SIDs.
//!
//! winbindd resolves domain users and local users. Without winbindd, only local users are resolved, using
//! Samba's user database and the system's accounts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::unistd::{Uid, User};

use crate::identity::users_in;
use crate::process;

/// The timeout for each call of `wbinfo` and `pdbedit`. It is short, so that looking up names does not hold
/// up a listing of handles.
const TIMEOUT: Duration = Duration::from_secs(5);

/// How many SIDs one call of `wbinfo` resolves.
const SIDS_MAX: usize = 200;

/// The prefix of the SIDs that Samba gives to Unix users (`idmap`). The uid follows the prefix.
const UNIX_USER: &str = "S-1-22-1-";

/// Resolves SIDs to user names, and caches the names.
#[derive(Debug)]
pub struct UserNames {
    /// The directory of `wbinfo` and `pdbedit`. If it is empty, PATH is searched.
    tools: PathBuf,
    /// The path of `smb.conf`; `None` for Samba's built-in default.
    smb_conf: Option<PathBuf>,
    /// Maps each SID that was looked up to its user name. The name is an empty string if the lookup found
    /// none. A SID that was not looked up yet has no entry.
    names: BTreeMap<String, String>,
    /// The names of domains, by their SIDs. `None` if the lookup has failed.
    domains: BTreeMap<String, Option<String>>,
    winbind_answers: bool,
    has_read_local: bool,
}

impl UserNames {
    /// Creates a resolver that runs `wbinfo` and `pdbedit` from the directory `tools`. If `smb_conf` is
    /// `None`, Samba's default configuration file is used.
    #[must_use]
    pub fn new(tools: &Path, smb_conf: Option<&Path>) -> Self {
        Self {
            tools: tools.to_owned(),
            smb_conf: smb_conf.map(Path::to_owned),
            names: BTreeMap::new(),
            domains: BTreeMap::new(),
            winbind_answers: true,
            has_read_local: false,
        }
    }

    /// Looks up the names that are not known yet. Blocks for some milliseconds, or until a timeout.
    pub fn learn<'a>(&mut self, sids: impl IntoIterator<Item = &'a str>) {
        let unknown = sids.into_iter().filter(|sid| !self.names.contains_key(*sid));
        let unknown: BTreeSet<_> = unknown.map(str::to_owned).collect();
        let unknown: Vec<_> = unknown.into_iter().collect();
        for sids in unknown.chunks(SIDS_MAX) {
            self.ask_winbind(sids);
        }
        let has_no_name =
            |names: &BTreeMap<String, String>, sid: &String| names.get(sid).is_none_or(String::is_empty);
        for sid in &unknown {
            if has_no_name(&self.names, sid) {
                self.names.insert(sid.clone(), unix_user(sid).unwrap_or_default());
            }
        }
        if unknown.iter().any(|sid| has_no_name(&self.names, sid)) {
            self.read_local();
        }
    }

    /// Returns the cached user name for `sid`, or `sid` itself if no name is known.
    #[must_use]
    pub fn of<'a>(&'a self, sid: &'a str) -> &'a str {
        self.names.get(sid).map(String::as_str).filter(|name| !name.is_empty()).unwrap_or(sid)
    }

    /// The SID of `user`, which is a name or already a SID. Returns `None` if the name is not known here.
    #[must_use]
    pub fn sid_of(&mut self, user: &str) -> Option<String> {
        if user.starts_with("S-1-") {
            return Some(user.to_owned());
        }
        let asked = self.wbinfo(&format!("--name-to-sid={user}"));
        // `wbinfo` prints the SID and the type: S-1-5-21-… SID_USER (1).
        let sid = asked.and_then(|printed| printed.split_whitespace().next().map(str::to_owned));
        sid.filter(|sid| sid.starts_with("S-1-")).or_else(|| {
            self.read_local();
            let is_meant = |name: &String| name.eq_ignore_ascii_case(user);
            self.names.iter().find(|(_, name)| is_meant(name)).map(|(sid, _)| sid.clone())
        })
    }

    fn ask_winbind(&mut self, sids: &[String]) {
        // The SIDs were received from a cluster node and end up on the command line of `wbinfo`. Drop
        // malformed ones, so that no option can be injected.
        let is_sid = |sid: &&String| {
            sid.starts_with("S-") && sid.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
        };
        let sids: Vec<_> = sids.iter().filter(is_sid).map(String::as_str).collect();
        if !self.winbind_answers || sids.is_empty() {
            return;
        }
        let Some(printed) = self.wbinfo(&format!("--lookup-sids={}", sids.join(","))) else {
            // `wbinfo` is not installed, winbindd is not running, or the call has timed out.
            self.winbind_answers = false;
            return;
        };
        for (sid, name) in names_in(&printed) {
            // `--lookup-sids` may print `<none>` instead of the domain's name, which then has to be looked up
            // separately.
            let name = match name.strip_prefix("<none>") {
                Some(rest) => self.domain_of(&sid, rest).map(|domain| domain + rest).unwrap_or_default(),
                None => name,
            };
            self.names.insert(sid, name);
        }
    }

    /// Returns the name of the domain to which the user `sid` belongs, and caches that name. `rest` is what
    /// follows the domain in the user's qualified name, such as `\alice`. The first character of `rest` is
    /// the separator that winbindd uses.
    fn domain_of(&mut self, sid: &str, rest: &str) -> Option<String> {
        let (domain, _rid) = sid.rsplit_once('-')?;
        if !self.domains.contains_key(domain) {
            let printed = self.wbinfo(&format!("--sid-to-name={sid}")).unwrap_or_default();
            let name = printed.split_once(rest.chars().next()?).map(|(name, _)| name.to_owned());
            self.domains.insert(domain.to_owned(), name);
        }
        self.domains[domain].clone()
    }

    fn wbinfo(&self, argument: &str) -> Option<String> {
        process::output(Command::new(self.tools.join("wbinfo")).arg(argument), TIMEOUT).ok()
    }

    /// Reads the user database of this machine, once.
    fn read_local(&mut self) {
        if std::mem::replace(&mut self.has_read_local, true) {
            return;
        }
        let mut pdbedit = Command::new(self.tools.join("pdbedit"));
        pdbedit.args(["--list", "--verbose"]);
        if let Some(smb_conf) = &self.smb_conf {
            pdbedit.arg("--configfile").arg(smb_conf);
        }
        // Ignore a failure: only root may read the user database.
        let Ok(printed) = process::output(&mut pdbedit, TIMEOUT) else { return };
        self.names.extend(users_in(&printed).into_iter().map(|(name, sid)| (sid, name)));
    }
}

/// Parses the output of `wbinfo --lookup-sids` into pairs of SID and name. Each line has the form `SID ->
/// DOMAIN\name type`.
fn names_in(printed: &str) -> impl Iterator<Item = (String, String)> + '_ {
    printed.lines().filter_map(|line| {
        let (sid, name) = line.split_once(" -> ")?;
        let (name, _type) = name.rsplit_once(' ')?;
        let has_name = name.rsplit('\\').next().is_some_and(|user| !user.is_empty());
        has_name.then(|| (sid.to_owned(), name.to_owned()))
    })
}

fn unix_user(sid: &str) -> Option<String> {
    let uid = sid.strip_prefix(UNIX_USER)?.parse().ok()?;
    User::from_uid(Uid::from_raw(uid)).ok().flatten().map(|user| user.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_taken_from_winbind() {
        let printed = "S-1-5-21-1-2-3-1104 -> EXAMPLE\\alice smith 1\n\
                       S-1-5-21-1-2-3-9999 -> <none>\\ 8\n\
                       nonsense\n";
        let names: Vec<_> = names_in(printed).collect();
        assert_eq!(names, [("S-1-5-21-1-2-3-1104".to_owned(), "EXAMPLE\\alice smith".to_owned())]);
    }

    #[test]
    fn users_of_the_system_need_no_samba() {
        let mut names = UserNames::new(Path::new("/nonexistent"), None);
        names.learn(["S-1-22-1-0", "S-1-5-21-1-2-3-1104", "--help"]);
        assert_eq!(names.of("S-1-22-1-0"), "root");
        assert_eq!(names.of("S-1-5-21-1-2-3-1104"), "S-1-5-21-1-2-3-1104");
        assert_eq!(names.of("--help"), "--help");
    }
}
