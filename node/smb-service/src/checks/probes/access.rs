//! Lets the nodes compare who may use each share. A rule that only one node has is gone after a failover.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;

use health::{Check, Found, Kind, Topic};
use proto::pb::ops::v1::{Facts, Finding};
use samba::CommandError;
use samba::config::{SambaConfig, ShareSection, without_comments};
use samba::identity::Tools;
use statedb::ShareName;
use support::error_chain::chain;
use tokio_util::sync::CancellationToken;

use crate::context::Context;
use crate::installation::shares::Shares;

const RULES: Kind = Kind {
    topic: Topic::Access,
    what: "an access rule of share",
    advice: "a failover would change who may do what, so make it the same on all file servers",
    is_of_shares: true,
    is_complete: false,
};
const ACL: Kind = Kind {
    what: "the ACL of share",
    advice: "a failover would change who may do what, so set the same one with `sharesec` on all file servers",
    ..RULES
};

/// This ends the green status, but lets each server be drained in turn to change an option.
const LOCKS: Kind = Kind {
    topic: Topic::Untried,
    what: "the locking of share",
    advice: "a failover would change whom a lock keeps out, so make it the same on all file servers",
    ..RULES
};
const INCLUDES: Kind = Kind {
    topic: Topic::Untried,
    what: "what smb.conf includes for some clients",
    advice: "these files may have access rules, so make them and the layout of smb.conf the same on all file servers",
    is_of_shares: false,
    ..RULES
};

/// The rules in `smb.conf`, and in the local files to which it refers. Names of users appear only as
/// checksums, because a voter receives these facts too.
pub(super) fn rules(config: &SambaConfig, protected: &[&ShareSection]) -> Facts {
    let groups = local_groups(&fs::read_to_string("/etc/group").unwrap_or_default());
    let map = config.logon_options.iter().find(|(option, _)| *option == "username map");
    let map = map.and_then(|(_, file)| rules_in(file.as_ref()));
    let map = map.map(|checksum| format!("a username map with the checksum {checksum:08x}\n"));
    RULES.facts(protected.iter().map(|share| {
        let members = share.named_groups().into_iter().filter_map(|name| {
            Some(format!("members of {name} in /etc/group with the checksum {:08x}\n", groups.get(name)?))
        });
        let lines = [share.access_rules.clone()].into_iter().chain(members).chain(map.clone());
        (&share.name, String::from_iter(lines))
    }))
}

pub(super) fn locks(protected: &[&ShareSection]) -> Facts {
    LOCKS.facts(protected.iter().map(|share| (&share.name, &share.lock_rules)))
}

/// The files that are included for some clients. A long list is replaced by its checksum.
pub(super) fn includes(config: &SambaConfig) -> Facts {
    const NAMED_MAX: usize = 50;
    let files = Vec::from_iter(config.client_includes());
    let value = match files.len() {
        ..=NAMED_MAX => files.join("\n"),
        len => format!("{len} files with the checksum {:08x}", checksum(files.into_iter())),
    };
    INCLUDES.facts([("", value + "\n")])
}

/// Returns a finding if the nodes cannot compare what is included for some clients.
pub(super) fn unknown_includes(config: &SambaConfig) -> Option<Finding> {
    Some(Topic::Untried.finding(format!(
        "the servers cannot compare the files of `include = {}`, so a failover may change a client's rights: keep them on a local disk, below a directory with a fixed name",
        config.unknown_includes().next()?
    )))
}

/// The checksum of a file without its comments and empty lines.
fn rules_in(file: &Path) -> Option<u32> {
    let text = fs::read(file).ok()?;
    Some(checksum(without_comments(&String::from_utf8_lossy(&text))))
}

/// The checksum of the members of each group in group(5).
fn local_groups(text: &str) -> BTreeMap<String, u32> {
    let group = |line: &str| {
        let [name, _, _, members] = Vec::from_iter(line.split(':'))[..] else { return None };
        let mut members = Vec::from_iter(members.split(','));
        members.sort_unstable();
        Some((name.to_lowercase(), checksum(members.into_iter())))
    };
    text.lines().filter_map(group).collect()
}

fn checksum<'a>(lines: impl Iterator<Item = &'a str>) -> u32 {
    crc32fast::hash(Vec::from_iter(lines).join("\n").as_bytes())
}

/// Starts the probe for the ACLs of the shares. Only separate servers have a `share_info.tdb` each.
pub(super) fn start(
    tools: &Tools,
    smb_conf: &Path,
    shares: &Arc<Shares>,
    context: &Context,
    stop: &CancellationToken,
) {
    if shares.config().clustering.is_some() {
        return;
    }
    let (tools, smb_conf, shares) = (tools.clone(), smb_conf.to_owned(), Arc::clone(shares));
    let database = Path::new(&shares.config().global("state directory")).join("share_info.tdb");
    let mut last = None;
    context.observations.repeat(Check::ShareAcls, stop, move || {
        let changed_at =
            || [&smb_conf, &database].map(|file| fs::metadata(file).and_then(|it| it.modified()).ok());
        // On a standby, the files may be on storage that another node has. `sharesec` would create them.
        if changed_at().contains(&None) {
            return Found::default();
        }
        last.take_if(|(known, _): &mut ([Option<SystemTime>; 2], _)| *known != changed_at());
        let read = || (changed_at(), tools.share_acls());
        match &last.get_or_insert_with(read).1 {
            Ok(acls) => {
                let acls = acls.iter().map(|(share, acl)| (ShareName::new(share), acl));
                let acls = acls.filter(|(share, _)| !shares.is_named_unprotected(share));
                Found { facts: vec![ACL.facts(acls)], ..Found::default() }
            }
            Err(error) => {
                let text = format!("the ACLs of its shares cannot be compared: {}", chain(error));
                let finding = match error {
                    CommandError::Spawn { .. } => Topic::Setup.finding(text + "; install `sharesec`"),
                    _ => Topic::Untried.finding(text),
                };
                last = None;
                Some(finding).into()
            }
        }
    });
}

#[test]
fn only_the_members_of_a_group_count() {
    let staff = |line| local_groups(line)["staff"];
    assert_eq!(staff("staff:x:50:ann,bob"), staff("Staff:*:51:bob,ann"));
    assert_ne!(staff("staff:x:50:ann,bob"), staff("staff:x:50:ann"));
}
