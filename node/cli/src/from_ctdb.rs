//! Reads and checks a running CTDB cluster before its migration to `clusterd`. See
//! `docs/operating/from-ctdb.md`.

mod addresses;

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, ensure};
use cluster::config::Peer;
use daemon::config::ClusterConfig;

pub(super) use self::addresses::public_addresses;
use super::findings::Findings;

/// The label of the finding which reports that Samba still uses CTDB.
pub(super) const STILL_SERVES: &str = "CTDB";

pub(super) const GUIDE: &str = "/usr/share/doc/holdfast/docs/operating/from-ctdb.md";

const EVENT_SCRIPTS: &str = "/etc/ctdb/events/legacy";

/// The CTDB event scripts that the administrator need not convert to hooks. Either Holdfast and the service
/// manager do the same work, or the work matters only to CTDB.
const REPLACED: [&str; 6] =
    ["00.ctdb", "01.reclock", "10.interface", "49.winbind", "50.samba", "95.database"];

/// The CTDB event scripts that a hook cannot replace, because they act when an address moves or use features
/// that only `ctdbd` has.
const NEED_CTDB: [&str; 6] = ["11.natgw", "11.routing", "13.per_ip_routing", "60.nfs", "70.iscsi", "91.lvs"];

/// Runs `ctdb -X` and returns one column of its output, counting from 1. `ctdb` enforces its own timeout.
fn column(command: &[&str], column: usize) -> anyhow::Result<Vec<String>> {
    let ended = Command::new("ctdb").arg("-X").args(command).output().context("cannot run `ctdb`")?;
    let name = command.join(" ");
    let error = String::from_utf8_lossy(&ended.stderr);
    ensure!(
        ended.status.success(),
        "`ctdb {name}` fails: CTDB must be healthy on all nodes. {}",
        error.trim()
    );
    let text = String::from_utf8_lossy(&ended.stdout);
    Ok(text.lines().skip(1).filter_map(|line| Some(line.split('|').nth(column)?.to_owned())).collect())
}

/// Lists CTDB's nodes. Each node's id is its CTDB node number plus one, so nodes that were deleted from
/// CTDB's nodes file leave gaps.
pub(super) fn nodes() -> anyhow::Result<Vec<Peer>> {
    let node = |(number, address): (String, String)| {
        let number: u32 = number.parse().with_context(|| format!("`ctdb nodestatus` prints {number}"))?;
        let address = super::machine::with_port(&address).map_err(anyhow::Error::msg)?;
        Ok(Peer::unnamed(u64::from(number) + 1, address))
    };
    let command = ["nodestatus", "all"];
    column(&command, 1)?.into_iter().zip(column(&command, 2)?).map(node).collect()
}

/// The directory of the persistent databases, and how many records they have.
fn databases() -> anyhow::Result<(PathBuf, usize)> {
    let paths = column(&["getdbmap"], 3)?;
    let secrets = paths.iter().find(|path| path.contains("/secrets.tdb."));
    let directory = secrets.and_then(|path| Path::new(path).parent()).context("CTDB has no secrets.tdb")?;
    Ok((directory.into(), clusterd::transfer::check(&[directory.into()])?.iter().map(|(_, len)| len).sum()))
}

impl Findings {
    /// Checks this node for anything that could prolong the outage during the migration from CTDB.
    pub(super) fn change_from_ctdb(&mut self, cluster: &ClusterConfig, socket: &Path) {
        self.warning(STILL_SERVES, "it still serves, so nothing is protected", format!("follow {GUIDE}"));
        if !socket.ends_with("run/ctdb/ctdbd.socket") {
            let advice =
                "while CTDB is stopped, set \"ctdbd socket = /run/holdfast/ctdbd.socket\" in smb.conf";
            self.warning("smb.conf", format!("Samba connects to {}", socket.display()), advice);
        }
        match databases() {
            Ok((directory, len)) => self.ok("databases", format!("{len} records in {}", directory.display())),
            Err(error) => self.problem("databases", format!("{error:#}"), "see `ctdb getdbmap`"),
        }
        self.addresses_from_ctdb(&cluster.public_addresses);
        let files = Path::new(EVENT_SCRIPTS).read_dir().into_iter().flatten().flatten();
        let mut scripts = Vec::from_iter(
            files.filter_map(|file| Some(file.file_name().to_str()?.strip_suffix(".script")?.to_owned())),
        );
        scripts.sort();
        let (replaced, others): (Vec<_>, Vec<_>) =
            scripts.into_iter().partition(|script| REPLACED.contains(&&**script));
        self.ok("event scripts", format!("Holdfast replaces these: {}", replaced.join(", ")));
        let (need_ctdb, others): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|script| NEED_CTDB.contains(&&**script));
        if !others.is_empty() {
            let advice = "turn those that you need into hooks: docs/operating/hooks.md";
            self.warning("event scripts", format!("these will no longer run: {}", others.join(", ")), advice);
        }
        if !need_ctdb.is_empty() {
            let advice = "if you need one of them, keep CTDB: docs/operating/ctdb.md";
            self.warning(
                "event scripts",
                format!("no hook can replace these: {}", need_ctdb.join(", ")),
                advice,
            );
        }
    }
}
