//! Probes a domain member: whether domain users can log on here, and whether they get the same ids as on the
//! other nodes.

use std::fs;
use std::time::{Duration, Instant};

use chrono::DateTime;
use health::probe::CheckResult;
use health::{Found, Impact, Kind, Topic};
use proto::pb::ops::v1::Finding;
use samba::CommandError;
use samba::config::{Domain, SambaConfig};
use samba::identity::{self, Logon, PasswordOrigin, Tools};
use support::error_chain::chain;

/// Lets the nodes check that they have the same machine password. They compare when it was set, and a
/// checksum of the machine SID in `secrets.tdb`. The time also shows which node has the newer password. No
/// hash of the password is sent, because it would help an attacker to guess the password.
const MACHINE_PASSWORD: Kind = Kind {
    topic: Topic::Identity,
    what: "the machine password of",
    advice: "copy secrets.tdb from the node with the newer one, as docs/operating/active-directory.md says",
    is_of_shares: false,
    is_complete: false,
};
pub(super) const ID_MAPPING: Kind = Kind {
    what: "the id mapping",
    advice: "give all file servers the same \"idmap config\", restart winbindd, and run `net cache flush`",
    ..MACHINE_PASSWORD
};

const KEYTAB: Kind = Kind {
    what: "the newest key in the keytab of",
    advice: "copy the keytab from the node with the newer one, as docs/operating/active-directory.md says",
    ..MACHINE_PASSWORD
};
const BUILTIN_IDS: Kind = Kind {
    what: "the gid of",
    advice: "copy the id mappings, as docs/operating/active-directory.md says",
    ..MACHINE_PASSWORD
};

/// The groups that Samba gives a gid at the first logon (MS-DTYP 2.4.2.4). ACLs often name them.
const BUILTIN_GROUPS: [(&str, &str); 3] = [
    (r"BUILTIN\Administrators", "S-1-5-32-544"),
    (r"BUILTIN\Users", "S-1-5-32-545"),
    (r"BUILTIN\Guests", "S-1-5-32-546"),
];

/// How often the machine password is tried. The domain controller logs each attempt.
const PASSWORD_INTERVAL: Duration = Duration::from_secs(30);

/// The RID of the group Domain Users, which every domain has (MS-DTYP 2.4.2.4).
const DOMAIN_USERS: u32 = 513;

/// The RID of the user Administrator.
const ADMINISTRATOR: u32 = 500;

pub(super) struct Member {
    tools: Tools,
    /// Whether DFS directs the clients to the nodes. If so, each server may have its own name and machine
    /// account.
    has_dfs: bool,
    /// The cached SID of the domain. It is read again after winbindd has failed, because the machine may have
    /// joined another domain.
    domain_sid: Option<String>,
    /// The ids that winbindd last returned. They are reused if a lookup times out, so that a mismatch between
    /// nodes stays visible.
    ids: Ids,
    /// When the machine password was last tried, and whether it was refused.
    password_tried: Option<(Instant, bool)>,
}

/// The Unix ids to which [`ADMINISTRATOR`] and [`DOMAIN_USERS`] are mapped, if they are mapped.
#[derive(Clone, Copy, Default)]
struct Ids {
    uid: Option<u32>,
    gid: Option<u32>,
}

impl Member {
    pub(super) fn new(tools: Tools, has_dfs: bool) -> Self {
        Self { tools, has_dfs, domain_sid: None, ids: Ids::default(), password_tried: None }
    }

    pub(super) fn probe(&mut self, config: &SambaConfig) -> Found {
        let Some(domain) = &config.domain else { return Found::default() };
        let failure = logon(&self.tools).or_else(|| self.refused_password(domain));
        let known_sid = self.domain_sid.take();
        if failure.is_none() {
            self.domain_sid = known_sid.or_else(|| self.tools.domain_sid().ok());
        }
        let Ids { uid, gid } = if failure.is_none() { self.newest_ids() } else { Ids::default() };
        let mut refuses = failure.as_ref().is_some_and(|found| Topic::Winbindd.is_of(found));
        let mut found = Found::from(failure);
        if let Some((is_certain, text)) = nss_problem(uid, gid) {
            found.findings.push(Topic::Domain.finding(text));
            refuses = is_certain;
        }
        found.impact = Some(match found.findings.first() {
            None => Impact::new(CheckResult::Works, ""),
            Some(fault) if refuses => Impact::new(CheckResult::RefusesNewcomers, &fault.text),
            Some(doubt) => Impact::new(CheckResult::Unspecified, &doubt.text),
        });
        // In addition to the idmap options, let the nodes compare the gid to which Domain Users is actually
        // mapped. Nodes with equal options can still have different ids, because `autorid` allocates its
        // ranges on demand, and because old ids stay cached.
        let gid = gid.map(|gid| ("of the group Domain Users", gid.to_string()));
        found.facts.push(ID_MAPPING.facts([("in smb.conf", domain.idmap.clone())].into_iter().chain(gid)));
        if let Some(Ok(version)) =
            domain.keytab.as_ref().map(|keytab| self.tools.newest_key(keytab, &domain.account))
        {
            let value = version.map_or_else(|| "none".to_owned(), |version| format!("version {version}"));
            found.facts.push(KEYTAB.facts([(&domain.account, value)]));
        }
        // Under CTDB, all nodes share the machine password and the allocated ids, so neither needs a check.
        if config.clustering.is_none() {
            self.own_databases(config, domain, &mut found);
        }
        found
    }

    fn refused_password(&mut self, domain: &Domain) -> Option<Finding> {
        if !domain.has_kerberos {
            return None;
        }
        let expired = self.password_tried.take_if(|(at, _)| at.elapsed() >= PASSWORD_INTERVAL);
        // A controller that does not answer takes no refusal back. It has a finding of its own.
        let was_refused = expired.is_some_and(|(_, is_refused)| is_refused);
        let try_password = || (Instant::now(), self.tools.is_password_refused().unwrap_or(was_refused));
        let (_, is_refused) = *self.password_tried.get_or_insert_with(try_password);
        is_refused.then(|| {
            Topic::Domain.finding(format!(
                "the domain refuses the password of the machine account {}, so new logons fail: see `wbinfo --check-secret`, and docs/operating/active-directory.md",
                domain.account
            ))
        })
    }

    fn newest_ids(&mut self) -> Ids {
        if let Some(sid) = &self.domain_sid {
            self.ids.gid = self.tools.gid(&format!("{sid}-{DOMAIN_USERS}")).unwrap_or(self.ids.gid);
            self.ids.uid = self.tools.uid(&format!("{sid}-{ADMINISTRATOR}")).unwrap_or(self.ids.uid);
        }
        self.ids
    }

    fn own_databases(&self, config: &SambaConfig, domain: &Domain, found: &mut Found) {
        let Domain { name, account, .. } = domain;
        if domain.allocates_ids {
            let text = format!(
                "the users of {name} get their uids from the idmap backend tdb, so each node gives a user another uid: set \"idmap config {name} : backend\" to rid or ad, as docs/operating/active-directory.md says"
            );
            found.findings.push(Topic::Identity.finding(text));
        }
        if self.domain_sid.is_some() {
            let gid_of = |(name, sid)| Some((name, self.tools.gid(sid).ok()??));
            found.facts.push(BUILTIN_IDS.facts(BUILTIN_GROUPS.into_iter().filter_map(gid_of)));
        }
        if domain.changes_password && !self.has_dfs {
            let text = "winbindd will change the machine password, after which logons fail on the other nodes: set \"machine password timeout = 0\", and restart winbindd";
            found.findings.push(Topic::Setup.finding(text));
        }
        match PasswordOrigin::read(&config.private_dir, domain) {
            Ok(origin) => {
                let value = origin.map_or_else(String::new, |PasswordOrigin { set_at, machine_sid }| {
                    let set_at = DateTime::from_timestamp(set_at.into(), 0).unwrap_or_default();
                    format!("set at {set_at}\nsecrets.tdb of origin {:08x}", crc32fast::hash(&machine_sid))
                });
                found.facts.push(MACHINE_PASSWORD.facts([(account, value)]));
            }
            Err(error) => {
                let text = format!(
                    "its machine password cannot be compared with that of other nodes: {}",
                    chain(&error)
                );
                found.findings.push(Topic::Identity.finding(text));
            }
        }
    }
}

/// Returns a finding if this domain member cannot log users on.
fn logon(tools: &Tools) -> Option<Finding> {
    let (topic, text) = match tools.logon() {
        Logon::Works => return None,
        Logon::NoWinbindd => (
            Topic::Winbindd,
            "winbindd does not answer, so no user of the domain can log on: start winbindd".to_owned(),
        ),
        // An unreachable domain controller does not take the node out of service: all nodes may be affected,
        // and clients that have already logged on are still served.
        Logon::NoDomainController => (
            Topic::Domain,
            "winbindd reaches no domain controller, so logons fail, and the node takes a public address only if no other node does: see `wbinfo --ping-dc`".to_owned(),
        ),
        Logon::Unknown(error) => (
            Topic::Domain,
            format!("it is unknown whether users of the domain can log on ({}): install wbinfo", chain(&error)),
        ),
    };
    Some(topic.finding(text))
}

/// Checks that NSS can resolve a `uid` or `gid` that winbindd has returned. On failure, returns whether
/// logons certainly fail, and a message. That is not certain if the check itself could not run.
///
/// Nothing is checked if both ids are `None`, as they are while winbindd is failing.
fn nss_problem(uid: Option<u32>, gid: Option<u32>) -> Option<(bool, String)> {
    let (database, id) = uid.map(|uid| ("passwd", uid)).or(gid.map(|gid| ("group", gid)))?;
    let nsswitch = || fs::read_to_string("/etc/nsswitch.conf").unwrap_or_default();
    let cause = match identity::look_up(database, id) {
        // `uid` belongs to the domain user Administrator, who usually has none with the idmap backend `ad`.
        // We have then looked up only a group, so check in nsswitch.conf that NSS asks winbindd for users
        // too.
        Ok(()) if uid.is_none() && has_only_groups_of_winbind(&nsswitch()) => {
            "NSS asks winbindd for groups only".to_owned()
        }
        Ok(()) => return None,
        Err(CommandError::Failed { .. }) => {
            format!("`getent {database} {id}` does not find an account that winbindd has")
        }
        Err(error) => {
            let text = format!(
                "it is unknown whether users of the domain can log on ({}): try `getent {database} {id}`",
                chain(&error)
            );
            return Some((false, text));
        }
    };
    let text = format!(
        "{cause}, so users of the domain cannot log on: install libnss-winbind, and add winbind to passwd and group in /etc/nsswitch.conf"
    );
    Some((true, text))
}

/// Whether an nsswitch.conf(5) takes groups from winbindd, but users only from this machine.
fn has_only_groups_of_winbind(nsswitch: &str) -> bool {
    // Match database names by prefix, so that `passwd` also covers `passwd_compat`.
    let sources = |prefix: &'static str| {
        let lines = nsswitch.lines().filter_map(|line| line.split('#').next()?.split_once(':'));
        lines
            .filter(move |(name, _)| name.trim().starts_with(prefix))
            .flat_map(|(_, list)| list.split_whitespace())
    };
    sources("group").any(|source| source == "winbind")
        && sources("passwd").all(|source| ["files", "compat", "systemd"].contains(&source))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_kept_until_winbindd_gives_another_answer() {
        let dir = tempfile::tempdir().unwrap();
        let wbinfo = dir.path().join("wbinfo");
        let mut member = Member::new(Tools::beside(&wbinfo, dir.path()), false);
        member.domain_sid = Some("S-1-5-21-1".to_owned());
        crate::write_script(&wbinfo, "echo 7");
        assert_eq!(member.newest_ids().gid, Some(7));
        fs::remove_file(&wbinfo).unwrap();
        assert_eq!(member.newest_ids().gid, Some(7));
        crate::write_script(&wbinfo, "exit 1");
        assert_eq!(member.newest_ids().gid, None);
    }

    #[test]
    fn winbind_for_groups_without_a_source_of_users_is_found() {
        for (passwd, is_found) in
            [("files", true), ("files # winbind", true), ("files\twinbind", false), ("sss", false)]
        {
            let nsswitch =
                format!("#passwd: winbind\npasswd: {passwd}\ngroup: files [SUCCESS=merge] winbind");
            assert_eq!(has_only_groups_of_winbind(&nsswitch), is_found, "{passwd}");
        }
        assert!(!has_only_groups_of_winbind("passwd: files\ngroup: files"));
    }
}
