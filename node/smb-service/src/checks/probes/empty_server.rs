//! Finds a server without users or without protected shares.
//!
//! The other checks try each share and compare each user between the nodes, so an empty server would pass
//! them all.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use health::{Check, Found, Topic};
use proto::pb::ops::v1::Finding;
use samba::CommandError;
use samba::config::ShareSection;
use samba::identity::Tools;
use statedb::State;
use support::error_chain::chain;
use tokio_util::sync::CancellationToken;

use crate::config::SambaConfig;
use crate::context::Context;
use crate::installation::shares::Shares;

/// After a user has been found, the user database is not read again for this long, because reading thousands
/// of users is expensive.
const USER_COUNTS_FOR: Duration = Duration::from_secs(60);

/// Where CTDB keeps its persistent databases by default.
const CTDB_DATABASES: &str = "/var/lib/ctdb/persistent";

/// Whether Samba's own user database had an enabled user when it was last read.
#[derive(Clone, Copy)]
enum Users {
    Unknown,
    Missing,
    FoundAt(Instant),
}

pub(super) fn start(samba: &SambaConfig, shares: &Arc<Shares>, context: &Context, stop: &CancellationToken) {
    let tools = Tools::beside(&samba.testparm, &samba.smb_conf);
    let has_clusterd = samba.clusterd.is_some();
    let shares = Arc::clone(shares);
    let replica = context.replica.clone();
    let mut users = Users::Unknown;
    context.observations.repeat(Check::Users, stop, move || {
        if !shares.is_complete() {
            return Found::default();
        }
        let config = shares.config();
        let sections = config.shares.iter().filter(|share| shares.is_offered(share));
        let protected: Vec<_> = sections.chain(config.template_of_existing_usershares()).collect();
        let mut findings = Vec::new();
        // In a Samba cluster, read the users only once `smbd` is up and has created its databases. Before
        // that, `pdbedit` (run by `refresh`) would create them, and a later `holdfast databases import` would
        // fail.
        if !needs_local_users(&config, &protected) {
            users = Users::Unknown;
        } else if (config.clustering.is_none() || replica.read(|state| state.is_service_up(replica.id())))
            && let Err(error) = users.refresh(&tools)
            && matches!(users, Users::Unknown)
        {
            let text = format!("it is unknown whether any user can log on: {}", chain(&error));
            findings.push(Topic::Setup.finding(text));
        }
        let may_lack_import = has_clusterd && !matches!(users, Users::FoundAt(_));
        let lack = |topic: Topic, text: &str| -> Finding {
            let advice = if may_lack_import { advice_to_import(&config) } else { String::new() };
            topic.finding(format!("{text}{advice}"))
        };
        if matches!(users, Users::Missing) {
            findings.push(lack(Topic::Users, "no user can log on: add one with `smbpasswd -a`"));
        }
        // Warn if there is no protected share, but only if the cluster has no opens either. Opens may belong
        // to shares that the sidecar cannot see, because they are defined in a per-client `include` file.
        if protected.is_empty() && replica.read(State::opens_len) == 0 {
            let text = "it has no protected share: add one, or remove one from [samba] unprotected_shares";
            findings.push(lack(Topic::ShareOptions, text));
        }
        Found { findings, ..Found::default() }
    });
}

/// Whether clients need an account in this node's `passdb.tdb` to enter a protected share. Returns false on a
/// domain member, because a separate probe tests logons there. Also returns false on a standby if its
/// databases are on storage that is currently mounted by another node.
fn needs_local_users(config: &samba::config::SambaConfig, protected: &[&ShareSection]) -> bool {
    config.passdb.file().is_some()
        && config.domain.is_none()
        && !protected.iter().any(|share| share.admits_guests)
        && (config.clustering.is_some() || config.private_dir.join("secrets.tdb").exists())
}

impl Users {
    /// Reads the user database, unless a user was found recently. On an error, the previous answer is kept.
    fn refresh(&mut self, tools: &Tools) -> Result<(), CommandError> {
        if !matches!(*self, Self::FoundAt(time) if time.elapsed() < USER_COUNTS_FOR) {
            *self = if tools.has_enabled_user()? { Self::FoundAt(Instant::now()) } else { Self::Missing };
        }
        Ok(())
    }
}

fn advice_to_import(config: &samba::config::SambaConfig) -> String {
    let has_used_ctdb = Path::new(CTDB_DATABASES).read_dir().is_ok_and(|mut files| files.next().is_some());
    let files = if has_used_ctdb { vec![CTDB_DATABASES.into()] } else { config.local_databases() };
    let sources = Vec::from_iter(files.iter().map(|file| file.to_string_lossy())).join(" ");
    format!(
        "; if Samba's earlier databases were never imported, stop Samba everywhere, and run \
         `holdfast databases import --replace {sources}`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_for_guests_and_domain_members_need_no_local_users() {
        for (option, are_needed) in [
            ("guest ok = No", true),
            ("passdb backend = tdbsam:/etc/users.tdb", true),
            ("guest ok = Yes", false),
            ("security = ADS", false),
            ("passdb backend = ldapsam", false),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let testparm = dir.path().join("testparm");
            let global = "[global]\nclustering = Yes\npassdb backend = tdbsam";
            crate::write_script(&testparm, &format!("echo '{global}\n{option}\n[data]\npath = /srv'"));
            let config = samba::config::SambaConfig::read(&testparm, dir.path()).unwrap();
            assert_eq!(needs_local_users(&config, &[&config.shares[0]]), are_needed, "{option}");
        }
    }
}
