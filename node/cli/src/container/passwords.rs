//! Applies the passwords in `HOLDFAST_PASSWORDS` to Samba's accounts.
//!
//! A password is applied when its file changes, and at no other time, so a user's own change survives a
//! restart. Samba's registry, which the nodes share, has a keyed hash of the password that was last applied.
//! A node compares a file with that hash only at its start and when the file has changed. Otherwise a node
//! whose file is updated late would bring the old password back.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use daemon::setup::from_secret::Secret;
use support::program::stdout_of;
use tracing::{info, warn};

const KEY: &str = r"HKLM\SOFTWARE\Holdfast\Passwords";

/// How often the files are read.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);

/// The timeout for one of Samba's commands.
const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct Passwords<'a> {
    directory: &'a Path,
    secret: &'a Secret,
    /// For each user: the hash of the password that this node has dealt with, or why it could not.
    seen: BTreeMap<String, Result<String, String>>,
}

impl<'a> Passwords<'a> {
    pub(super) fn new(directory: &'a Path, secret: &'a Secret) -> Self {
        Self { directory, secret, seen: BTreeMap::new() }
    }

    /// Applies the passwords that have changed. A failure is logged, and the next call tries again.
    pub(super) async fn apply_changed(&mut self) {
        let files = fs::read_dir(self.directory).into_iter().flatten().flatten();
        let users = files.filter_map(|file| file.file_name().into_string().ok());
        // Kubernetes keeps its own entries in the volume of a Secret.
        for user in Vec::from_iter(users.filter(|name| !name.starts_with(['.', '-']))) {
            let result = self.apply(&user).await.map_err(|error| format!("{error:#}"));
            if let Err(error) = &result
                && self.seen.get(&user) != Some(&result)
            {
                warn!(user, error, "cannot set an SMB password from HOLDFAST_PASSWORDS; retrying");
            }
            self.seen.insert(user, result);
        }
    }

    async fn apply(&self, user: &str) -> anyhow::Result<String> {
        let file = self.directory.join(user);
        let text = fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
        let password = text.trim_end_matches(['\r', '\n']);
        ensure!(!password.is_empty() && !password.contains('\n'), "{} must have one line", file.display());
        let hash = self.secret.hash_of_password(user, password);
        if self.seen.get(user) == Some(&Ok(hash.clone())) {
            return Ok(hash);
        }
        // With the key in place, an error below is a failure, and does not mean that nothing was applied.
        run(&["net", "registry", "createkey", KEY], "").await?;
        if run(&["net", "registry", "enumerate", KEY], "").await?.contains(&hash) {
            return Ok(hash);
        }
        // `smbpasswd` would enable the account. The fifth field has its flags (smbpasswd(5)).
        let accounts = run(&["pdbedit", "--list", "--smbpasswd-style"], "").await?;
        let mut accounts = accounts.lines().map(|line| Vec::from_iter(line.split(':')));
        if accounts.any(|it| it[0].eq_ignore_ascii_case(user) && it.get(4).is_some_and(|it| it.contains('D')))
        {
            bail!("the account is disabled, and gets its new password when you enable it");
        }
        run(&["smbpasswd", "-s", "-a", user], &format!("{password}\n{password}\n")).await?;
        run(&["net", "registry", "setvalue", KEY, user, "sz", &hash], "").await?;
        info!(user, "set an SMB password from HOLDFAST_PASSWORDS");
        Ok(hash)
    }
}

async fn run(words: &[&str], input: &str) -> anyhow::Result<String> {
    stdout_of(words, input, TIMEOUT).await
}
