//! Which commands of the `ctdb` tool work, and what replaces the others.
//!
//! `clusterd` accepts or refuses a command as soon as the tool connects, based on the command's name. It
//! would be too late to refuse the individual requests that the command sends: `ctdb -n 1 shutdown` does not
//! wait for a reply, and `ctdb writekey` changes a local record without sending any request.

use rustix::process::Pid;
use tokio::net::UnixStream;

use crate::refusal::{self, proc_file};

const WORKING: &str = "status nodestatus ping pnn leader runstate uptime getpid process-exists ip ipinfo ifaces \
                       getdbmap getdbstatus catdb cattdb backupdb tfetch tstore";

/// The unsupported `ctdb` commands, as groups of space-separated names, each with advice on what to use
/// instead.
const REPLACED: [(&str, &str); 14] = [
    ("disable stop ban", "use `holdfast nodes drain NODE`"),
    ("enable continue unban", "use `holdfast nodes undrain NODE`"),
    ("moveip", "use `holdfast addresses move ADDRESS NODE`"),
    ("ipreallocate sync", "use `holdfast addresses rebalance`"),
    ("addip delip reloadips", "use `holdfast addresses add` or `holdfast addresses remove`"),
    ("reloadnodes", "use `holdfast join` or `holdfast nodes remove`"),
    ("restoredb wipedb", "use `holdfast databases import --replace`"),
    ("pfetch pstore pdelete ptrans readkey writekey deletekey", "use Samba's `dbwrap_tool`"),
    ("getvar setvar listvars", "use `holdfast settings`"),
    ("statistics stats dbstatistics", "use `holdfast ui` or the metrics"),
    ("getdebug setdebug", "see `journalctl -u holdfast-clusterd`"),
    ("recover", "there are no recoveries"),
    ("natgw lvs", "NAT and LVS need CTDB"),
    ("shutdown", "use `systemctl stop smbd holdfast-clusterd holdfast`"),
];

/// The advice for an unsupported `ctdb` command that is not listed in `REPLACED`.
pub(crate) const SEE_GUIDE: &str = "see /usr/share/doc/holdfast/docs/operating/from-ctdb.md";

/// Whether a process is `ctdb`.
pub(crate) fn is_ctdb(pid: Pid) -> bool {
    proc_file(pid, "comm") == "ctdb\n"
}

/// Builds the error message for an unsupported `ctdb` command.
pub(crate) fn failure(advice: &str) -> String {
    format!("this ctdb command has failed, because Holdfast has replaced ctdbd: {advice}")
}

/// Returns the error message if the `ctdb` process `pid` is running an unsupported command, and otherwise
/// `None`.
pub(crate) fn why_refused(pid: Pid) -> Option<String> {
    advice(proc_file(pid, "cmdline").split('\0')).map(failure)
}

/// Returns the advice for a refused command line, or `None` if the command works. The first known word is
/// taken as the command. An option's value cannot be mistaken for a command, because the values are only
/// numbers, separators and log levels.
fn advice<'a>(arguments: impl Iterator<Item = &'a str>) -> Option<&'static str> {
    for argument in arguments {
        let is_among = |names: &str| names.split(' ').any(|name| name == argument);
        if is_among(WORKING) {
            return None;
        }
        if let Some((_, advice)) = REPLACED.iter().find(|(names, _)| is_among(names)) {
            return Some(advice);
        }
    }
    Some(SEE_GUIDE)
}

/// Refuses a connection to the socket of CTDB's event daemon. If the parent of the connecting process is
/// `ctdb`, that parent is terminated. The reason is that `ctdb scriptstatus` connects from a child process,
/// and exits with 0 even if the child fails. A monitoring system would take that for a success.
pub(crate) async fn refuse_event_client(stream: UnixStream) {
    let reason = failure("no event scripts run; use hooks and `holdfast status --verbose`");
    match refusal::peer(&stream).and_then(parent).filter(|parent| is_ctdb(*parent)) {
        Some(ctdb) => refusal::terminate(ctdb, reason).await,
        None => refusal::close(stream, reason).await,
    }
}

fn parent(pid: Pid) -> Option<Pid> {
    let status = proc_file(pid, "status");
    Pid::from_raw(status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_found_between_its_options_and_its_arguments() {
        for (line, expected) in [
            ("ctdb -n 1 -X status", None),
            ("ctdb catdb recover", None),
            ("ctdb --node=1 recover", Some("there are no recoveries")),
            ("ctdb natgw status", Some("NAT and LVS need CTDB")),
            ("ctdb unheard-of", Some(SEE_GUIDE)),
            ("", Some(SEE_GUIDE)),
        ] {
            assert_eq!(advice(line.split(' ')), expected, "{line}");
        }
    }
}
