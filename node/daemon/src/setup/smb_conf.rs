//! The lines that `smb.conf` needs on a new file server, and their side effects.

mod edit;
mod text;

use std::fmt;

use proto::pb::join::v1::Site;
use samba::config::{DATABASES_OF_OPENS, Problem};
use smb_service::config::SambaConfig;

pub use self::edit::Edit;

/// The options that Samba needs in order to grant and keep durable handles. Each row has the option, its
/// value, and a description of its side effect.
const FOR_DURABLE_HANDLES: [[&str; 3]; 1] =
    [["durable handles", "yes", "A file stays open for a while after its client is gone."]];

/// A line for the section `[global]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// The name of the option.
    pub option: String,
    value: String,
    /// A sentence that tells the administrator what this line changes.
    pub cost: &'static str,
}

impl Line {
    fn new(option: &str, value: &str, cost: &'static str) -> Self {
        Self { option: option.to_owned(), value: value.to_owned(), cost }
    }

    fn is_in_effect(&self, conf: &samba::config::SambaConfig) -> bool {
        conf.global(&self.option).eq_ignore_ascii_case(&self.value)
    }

    /// Whether Samba serves its clients without this line too, and only their handles are not protected.
    fn is_optional(&self) -> bool {
        FOR_DURABLE_HANDLES.iter().any(|[option, ..]| *option == self.option)
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} = {}", self.option, self.value)
    }
}

/// Returns the lines that Holdfast needs in `smb.conf` but that `conf` lacks. `ctdb_serves` means that Samba
/// still uses CTDB, in which case no clustering options are returned.
#[must_use]
pub fn missing(
    samba: &SambaConfig,
    conf: &samba::config::SambaConfig,
    site: &Site,
    ctdb_serves: bool,
) -> Vec<Line> {
    let mut lines = Vec::new();
    let unprotected = samba.unprotected();
    let protected = Vec::from_iter(conf.shares.iter().filter(|share| share.needs_protection(&unprotected)));
    // The global lines are not needed if the administrator has already set these options in each protected
    // share.
    let mut problems = protected.iter().flat_map(|share| &share.problems);
    if protected.is_empty() || problems.any(|problem| matches!(problem, Problem::WrongOption { .. })) {
        lines.extend(FOR_DURABLE_HANDLES.map(|[option, value, cost]| Line::new(option, value, cost)));
    }
    if let Some(paths) = samba.clusterd_paths()
        && !ctdb_serves
    {
        let cost = "Samba needs Holdfast to run, and has the users and secrets of the first file server.";
        lines.push(Line::new("clustering", "yes", cost));
        lines.push(Line::new("ctdbd socket", &paths.samba_socket().to_string_lossy(), cost));
        if !site.netbios_name.is_empty() {
            lines.push(Line::new(
                "netbios name",
                &site.netbios_name,
                "This server takes the name of the others.",
            ));
        }
        if !site.shares_opens {
            let cost = "One node at a time serves a share.";
            lines.extend(DATABASES_OF_OPENS.map(|name| Line::new(&format!("ctdb:{name}"), "no", cost)));
        }
    }
    lines.retain(|line| !line.is_in_effect(conf));
    lines
}
