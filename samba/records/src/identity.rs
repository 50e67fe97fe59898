//! Uses Samba's own tools to read the SIDs of a Samba server and of its users. The SIDs matter because Samba
//! lets a client reclaim an open only if it is logged on as the user who created that open.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::config::{Domain, Keytab};
use crate::process::{self, CommandError, Printed};
use crate::tdb::{LibtdbError, Tdb, TdbFile};

/// The timeout for running one of Samba's tools. A run usually takes tens of milliseconds, or seconds if
/// there are many users.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The fields of `pdbedit` that restrict where and when a user may log on.
const RESTRICTIONS: [&str; 2] = ["Workstations", "Logon hours"];

/// What `net ads testjoin` prints if the password is wrong, or the account is gone.
const REFUSALS: [&str; 5] = [
    "LDAP_INVALID_CREDENTIALS",
    "logon is invalid",
    "Preauthentication failed",
    "formed account name",
    "Client not found",
];

/// The command-line tools of one Samba installation. Each method blocks while its tool runs.
#[derive(Clone, Debug)]
pub struct Tools {
    directory: PathBuf,
    smb_conf: PathBuf,
}

/// Whether a domain member can authenticate users.
#[derive(Debug)]
pub enum Logon {
    /// winbindd answers, and has a secure channel to a domain controller.
    Works,
    /// winbindd does not answer.
    NoWinbindd,
    /// winbindd reaches no domain controller, or the controller does not trust this machine.
    NoDomainController,
    /// `wbinfo` cannot be run.
    Unknown(CommandError),
}

impl Tools {
    /// Uses the tools in the directory of `testparm`, or those in PATH if `testparm` is a bare name.
    #[must_use]
    pub fn beside(testparm: &Path, smb_conf: &Path) -> Self {
        Self {
            directory: testparm.parent().unwrap_or(Path::new("")).to_owned(),
            smb_conf: smb_conf.to_owned(),
        }
    }

    /// The machine's SID, which is the prefix of its local users' SIDs. Samba generates it if it does not
    /// exist.
    ///
    /// # Errors
    ///
    /// Fails if `net` cannot be run, fails or times out.
    pub fn machine_sid(&self) -> Result<String, CommandError> {
        self.ask("net", &["getlocalsid"]).map(|printed| sid_in(&printed))
    }

    /// The SID of the domain that the machine has joined.
    ///
    /// # Errors
    ///
    /// Fails if `net` cannot be run, fails or times out.
    pub fn domain_sid(&self) -> Result<String, CommandError> {
        self.ask("net", &["getdomainsid"]).map(|printed| sid_in(&printed))
    }

    /// The SIDs of the users in the machine's own user database, by their names.
    ///
    /// # Errors
    ///
    /// Fails if `pdbedit` cannot be run, fails or times out.
    pub fn users(&self) -> Result<BTreeMap<String, String>, CommandError> {
        self.ask("pdbedit", &["--list", "--verbose"]).map(|printed| users_in(&printed))
    }

    /// Returns the name, the uid and a description of each local user. The description has one line for each
    /// property that affects the user's logon.
    ///
    /// The description includes one byte of the password hash, which is enough to detect most password
    /// differences between nodes. Because that byte is sensitive, only file servers may see the description.
    ///
    /// # Errors
    ///
    /// As for [`Self::users`].
    pub fn accounts(&self) -> Result<Vec<(String, Option<u32>, String)>, CommandError> {
        let printed = self.ask("pdbedit", &["--list", "--verbose"])?;
        let sids = users_in(&printed);
        let restrictions = RESTRICTIONS.map(|field| (field, field_in(&printed, field)));
        let account = |line: &str| {
            let [name, uid, _, hash, flags, changed, ..] = Vec::from_iter(line.split(':'))[..] else {
                return None;
            };
            let uid = uid.parse().ok().filter(|uid| *uid < u32::MAX);
            let sid = sids.get(name)?;
            let check = hash.get(..2)?;
            let logon = match () {
                () if flags.contains('D') => "disabled",
                () if changed == "LCT-00000000" && !flags.contains('X') => "an expired password",
                () => "enabled",
            };
            let unix = if uid.is_some() { "a" } else { "no" };
            let mut lines = format!("{sid}\n{logon}\n{unix} Unix account\npassword checksum {check}");
            for (field, values) in &restrictions {
                lines.extend(values.get(name).map(|value| format!("\n{} {value:?}", field.to_lowercase())));
            }
            Some((name.to_owned(), uid, lines))
        };
        Ok(self.ask("pdbedit", &["--list", "--smbpasswd-style"])?.lines().filter_map(account).collect())
    }

    /// The entries of each share's ACL, one per line.
    ///
    /// # Errors
    ///
    /// Fails if `sharesec` cannot be run, fails or times out.
    pub fn share_acls(&self) -> Result<BTreeMap<String, String>, CommandError> {
        let mut acls = Vec::<(String, String)>::new();
        for line in self.ask("sharesec", &["--view-all"])?.lines() {
            if let Some(share) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
                acls.push((share.to_owned(), String::new()));
            } else if let Some((_, acl)) = acls.last_mut().filter(|_| line.starts_with("ACL:")) {
                acl.extend([line, "\n"]);
            }
        }
        Ok(acls.into_iter().collect())
    }

    /// Whether the machine's own user database has a user who is not disabled.
    ///
    /// # Errors
    ///
    /// As for [`Self::users`].
    pub fn has_enabled_user(&self) -> Result<bool, CommandError> {
        let printed = self.ask("pdbedit", &["--list", "--smbpasswd-style"])?;
        let mut flags = printed.lines().filter_map(|account| account.split(':').nth(4));
        Ok(flags.any(|flags| flags.contains('U') && !flags.contains('D')))
    }

    /// Checks whether winbindd responds, and whether it reaches a domain controller.
    #[must_use]
    pub fn logon(&self) -> Logon {
        match self.wbinfo("--ping") {
            Err(error @ CommandError::Spawn { .. }) => Logon::Unknown(error),
            Err(_) => Logon::NoWinbindd,
            Ok(_) if self.wbinfo("--ping-dc").is_ok() => Logon::Works,
            Ok(_) => Logon::NoDomainController,
        }
    }

    /// Whether a domain controller has refused the machine's password. winbindd does not notice that while
    /// its connection lasts. This asks for a Kerberos ticket, because `wbinfo --check-secret` would end the
    /// secure channel of another server with the same account. Returns `None` if there is no answer.
    #[must_use]
    pub fn is_password_refused(&self) -> Option<bool> {
        let mut test = self.command("net", &["ads", "testjoin", "--use-kerberos=required"]);
        // Samba 4.17 falls back to NTLM and succeeds, because that accepts the previous password for an hour.
        let refuses = |stderr: &str| REFUSALS.iter().any(|refusal| stderr.contains(refusal));
        match process::printed(&mut test, TIMEOUT) {
            Ok(Printed { stderr, .. }) => Some(refuses(&stderr)),
            Err(CommandError::Failed { stderr, .. }) if refuses(&stderr) => Some(true),
            Err(_) => None,
        }
    }

    /// The version of the newest key of `account` in `keytab`. Returns `None` if there is no such key or
    /// file.
    ///
    /// # Errors
    ///
    /// Fails if `net` cannot be run or times out.
    pub fn newest_key(&self, keytab: &Keytab, account: &str) -> Result<Option<i64>, CommandError> {
        let file = match keytab {
            Keytab::OfSystem => None,
            Keytab::Dedicated(file) => Some(file.as_str()),
        };
        let printed = match self.ask("net", &[&["ads", "keytab", "list"], file.as_slice()].concat()) {
            Err(CommandError::Failed { .. }) => return Ok(None),
            printed => printed?,
        };
        let principal = format!(" {account}$@");
        let keys = printed.lines().filter(|key| key.to_uppercase().contains(&principal));
        Ok(keys.filter_map(|key| key.split_whitespace().next()?.parse().ok()).max())
    }

    /// The gid to which winbindd maps a group. Returns `None` if the group has none.
    ///
    /// # Errors
    ///
    /// Fails if `wbinfo` cannot be run or times out.
    pub fn gid(&self, sid: &str) -> Result<Option<u32>, CommandError> {
        let printed = self.look_up_in_winbindd(&format!("--sid-to-gid={sid}"))?;
        Ok(printed.and_then(|gid| gid.trim().parse().ok()))
    }

    /// The uid of a user. Returns `None` if winbindd has no Unix account for the user.
    ///
    /// # Errors
    ///
    /// As for [`Self::gid`].
    pub fn uid(&self, sid: &str) -> Result<Option<u32>, CommandError> {
        let printed = self.look_up_in_winbindd(&format!("--user-sidinfo={sid}"))?;
        Ok(printed.and_then(|account| account.split(':').nth(2)?.parse().ok()))
    }

    fn look_up_in_winbindd(&self, argument: &str) -> Result<Option<String>, CommandError> {
        match self.wbinfo(argument) {
            Err(CommandError::Failed { .. }) => Ok(None),
            printed => printed.map(Some),
        }
    }

    fn wbinfo(&self, argument: &str) -> Result<String, CommandError> {
        process::output(Command::new(self.directory.join("wbinfo")).arg(argument), TIMEOUT)
    }

    fn ask(&self, tool: &str, arguments: &[&str]) -> Result<String, CommandError> {
        process::output(&mut self.command(tool, arguments), TIMEOUT)
    }

    fn command(&self, tool: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.directory.join(tool));
        command.args(arguments).arg("--configfile").arg(&self.smb_conf);
        command
    }
}

/// Looks an id up in the NSS database `passwd` or `group`, as `smbd` does at a logon. This runs `getent`,
/// because a running process may not notice changes of `nsswitch.conf`.
///
/// # Errors
///
/// Fails if the id is unknown, or `getent` cannot be run or times out.
pub fn look_up(database: &str, id: u32) -> Result<(), CommandError> {
    process::output(Command::new("getent").arg(database).arg(id.to_string()), TIMEOUT).map(drop)
}

/// Identifies the current password of the machine account in the domain, by the time at which it was set and
/// the machine that set it. Nodes compare these values to find out whether they have the same password. No
/// field is derived from the password itself.
#[derive(Debug)]
pub struct PasswordOrigin {
    /// When the password was set, in seconds since 1970.
    pub set_at: u32,
    /// The random machine SID in `secrets.tdb`. It distinguishes two machines that joined the domain in the
    /// same second.
    pub machine_sid: Vec<u8>,
}

impl PasswordOrigin {
    /// Reads `secrets.tdb`. Returns `None` if the machine has not joined the domain.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read.
    pub fn read(private_dir: &Path, domain: &Domain) -> Result<Option<Self>, LibtdbError> {
        let read =
            |key: String| TdbFile::peek_at(&Tdb::load()?, &private_dir.join("secrets.tdb"), key.as_bytes());
        let set_at = read(format!("SECRETS/MACHINE_LAST_CHANGE_TIME/{}", domain.name))?.unwrap_or_default();
        let machine_sid = read(format!("SECRETS/SID/{}", domain.account))?.unwrap_or_default();
        Ok(set_at.first_chunk().map(|set_at| Self { set_at: u32::from_le_bytes(*set_at), machine_sid }))
    }
}

/// The last SID in the output of `net`: `SID for domain NAME is: S-1-5-…`.
fn sid_in(printed: &str) -> String {
    let sid = printed.lines().rev().find_map(|line| line.rsplit_once("is: "));
    sid.map(|(_, sid)| sid.trim().to_owned()).unwrap_or_default()
}

/// The SID of each user in the output of `pdbedit`.
pub(crate) fn users_in(printed: &str) -> BTreeMap<String, String> {
    field_in(printed, "User SID")
}

/// Parses the output of `pdbedit`, and maps each user's name to the value of the field `wanted`. The output
/// has one block of lines per user, beginning with `Unix username:`.
fn field_in(printed: &str, wanted: &str) -> BTreeMap<String, String> {
    let mut users = BTreeMap::new();
    let mut name = None;
    for (field, value) in printed.lines().filter_map(|line| line.split_once(':')) {
        match field.trim() {
            "Unix username" => name = Some(value.trim().to_owned()),
            field if field == wanted => users.extend(name.take().map(|name| (name, value.trim().to_owned()))),
            _ => {}
        }
    }
    users
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sids_are_found_in_what_sambas_tools_print() {
        assert_eq!(sid_in("SID for domain HOLDFAST is: S-1-5-21-1-2-3\n"), "S-1-5-21-1-2-3");
        assert_eq!(
            sid_in("SID for local machine A is: S-1-5-21-1\nSID for domain B is: S-1-5-21-2\n"),
            "S-1-5-21-2"
        );
        let printed = "Unix username:        anna\nNT username:          \nUser SID:             S-1-5-21-1-2-3-1000\n\
                       Primary Group SID:    S-1-5-21-1-2-3-513\n---------------\nUnix username:        ben\nUser SID: S-1-9\n";
        let users = users_in(printed);
        assert_eq!(users["anna"], "S-1-5-21-1-2-3-1000");
        assert_eq!(users["ben"], "S-1-9");
    }
}
