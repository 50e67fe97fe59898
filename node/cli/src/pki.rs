//! `holdfast pki`: issues, renews and revokes certificates.

use std::path::PathBuf;
use std::time::SystemTime;

use anyhow::bail;
use chrono::{DateTime, Utc};
use clap::{Args, Subcommand};
use cluster::net::access::CertificateName;
use pki::tls::REVOKED_FILE;
use pki::{Authority, DAY, Issued, VALID_FOR_DAYS};

use super::output::{Rows, print};

#[derive(Debug, Subcommand)]
pub(super) enum Pki {
    /// Creates a certificate authority for a new cluster.
    Init(Directory),
    /// Issues a certificate and a new key for each NAME, and stores them in a directory called NAME. Copy
    /// each directory to the machine that will use the certificate.
    Issue(Wanted),
    /// Issues new certificates for existing names. The old ones stay valid until they expire.
    Renew(Wanted),
    /// Revokes all certificates with these names. Copy revoked.pem to every node afterwards.
    Revoke {
        #[command(flatten)]
        directory: Directory,
        /// The names of the certificates to revoke, such as node-2 or operator-anna.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<CertificateName>,
    },
    /// Lists all certificates and their expiry dates.
    Show(Directory),
}

#[derive(Debug, Args)]
pub(super) struct Directory {
    /// The directory of the certificate authority. Keep it on one machine, and store a backup in a safe
    /// place.
    #[arg(long, value_name = "DIR", default_value = "/etc/holdfast/pki")]
    dir: PathBuf,
}

#[derive(Debug, Args)]
pub(super) struct Wanted {
    #[command(flatten)]
    directory: Directory,
    /// The certificate names, each in the form node-ID, operator-NAME, viewer-NAME or smb-server-NAME.
    #[arg(required = true, value_name = "NAME")]
    names: Vec<CertificateName>,
    /// The number of days for which the certificates are valid.
    #[arg(long, default_value_t = VALID_FOR_DAYS, value_parser = clap::value_parser!(u32).range(1..=7300))]
    days: u32,
}

impl Directory {
    fn authority(&self) -> Authority {
        Authority::at(&self.dir)
    }
}

pub(super) fn run(pki: &Pki) -> anyhow::Result<()> {
    let text = match pki {
        Pki::Init(directory) => {
            directory.authority().init()?;
            let dir = directory.dir.display();
            format!(
                "{dir} is the certificate authority of a new cluster. Next, on this machine:\n\n    holdfast pki issue node-1 node-2 node-3"
            )
        }
        Pki::Issue(wanted) => issue(wanted, false)?,
        Pki::Renew(wanted) => issue(wanted, true)?,
        Pki::Revoke { directory, names } => {
            directory.authority().revoke(names)?;
            let file = directory.dir.join(REVOKED_FILE);
            format!("Copy {} to the directory [node] tls of every node.", file.display())
        }
        Pki::Show(directory) => show(&directory.authority())?,
    };
    print(&text).map(drop)
}

fn issue(wanted: &Wanted, is_renewal: bool) -> anyhow::Result<String> {
    let authority = wanted.directory.authority();
    for name in &wanted.names {
        match (authority.has_issued(name)?, is_renewal) {
            (true, false) => bail!("{name} already has a certificate; use `holdfast pki renew {name}`"),
            (false, true) => bail!("{name} has no certificate; use `holdfast pki issue {name}`"),
            (true, true) | (false, false) => {}
        }
    }
    let mut text = String::new();
    for name in &wanted.names {
        let dir = authority.issue(name, SystemTime::now() + wanted.days * DAY)?;
        let target = match name.node() {
            Some(id) => format!("/etc/holdfast/tls on node {id}"),
            None => "the machine of its owner, for --tls".to_owned(),
        };
        text += &format!("{name}: copy the files in {} to {target}\n", dir.display());
    }
    Ok(text)
}

fn show(authority: &Authority) -> anyhow::Result<String> {
    let row = |issued: &Issued| {
        let state = match issued.is_revoked {
            true => "revoked",
            false if issued.ends < SystemTime::now() => "expired",
            false => "valid",
        };
        let ends = DateTime::<Utc>::from(issued.ends).date_naive().to_string();
        [issued.name.to_string(), ends, state.to_owned()]
    };
    Ok(Rows::whole(["CERTIFICATE", "VALID UNTIL", "STATE"]).page(authority.list()?.iter().map(row)))
}
