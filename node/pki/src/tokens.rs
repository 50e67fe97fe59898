//! The join tokens of a cluster: files in the directory of the CA.
//!
//! Tokens are kept out of the Raft log, because a node that only votes could forge a token there. Only the
//! hash of each token's secret is stored. A token is revoked by creating a separate file. The sidecar
//! rewrites the token's own file to record each use, and could otherwise overwrite the revocation.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, fs};

use anyhow::{Context, bail, ensure};
use data_encoding::HEXLOWER;
use prost::Message;
use proto::join::{Request, Secret, Token};
use proto::pb::join::v1::JoinRequest;
use serde::{Deserialize, Serialize};
use support::os::unix_ms;

use crate::Authority;
use crate::join::{fingerprints, sha256};
use crate::tls::PRIVATE;

/// How long a token is valid by default.
pub const VALID_FOR: Duration = Duration::from_secs(24 * 60 * 60);

/// The name of the subdirectory of the CA that holds the tokens.
pub const DIR: &str = "tokens";

/// The length of a token's id, which is a prefix of the hash of its secret.
const ID_LEN: usize = 12;

/// The `attempt` of a request for a preview that reserves nothing.
pub const ANONYMOUS: Secret<32> = Secret([0; 32]);

/// What to do about a token that is refused.
pub const ADVICE: &str = "make a new one with `holdfast token create`";

/// Access to the join tokens, which are stored on the node that has the CA. All methods block.
#[derive(Debug)]
pub struct Tokens {
    authority: Authority,
}

/// What a token allows.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct Terms {
    /// The role of a machine that joins with the token.
    pub role: Role,
    /// How many machines may use the token.
    pub uses: u32,
    /// The id of the lost node that the joining machine replaces, if any.
    pub replaces: Option<u64>,
}

/// What a node does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Role {
    /// The node serves files, and receives the key that the file servers share.
    FileServer,
    /// The node counts towards the quorum, but serves no files.
    Voter,
}

impl Role {
    /// The role of a node that serves files, or does not.
    #[must_use]
    pub fn of(is_file_server: bool) -> Self {
        if is_file_server { Self::FileServer } else { Self::Voter }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::FileServer => "file server",
            Self::Voter => "voter",
        })
    }
}

/// The stored form of a token.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Record {
    secret_hash: String,
    /// When the token expires, as Unix time in milliseconds.
    pub expires_at_ms: u64,
    /// The requests that were granted with this token, keyed by their hash.
    granted: BTreeMap<String, Granted>,
    /// The machines that have reserved a use and not made it yet, by the hash of their `attempt`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    reserved: BTreeSet<String>,
    /// What the token allows.
    pub terms: Terms,
    #[serde(skip)]
    is_revoked: bool,
}

/// The result of a successful request with this token. It is stored because a repeated request must get the
/// same result.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct Granted {
    /// The assigned node id. It is `None` if the request asked only for the file servers' key.
    node_id: Option<u64>,
    key_hash: String,
}

/// Whether another machine can join with a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display(rename_all = "kebab-case")]
pub enum TokenState {
    /// The token can still be used.
    Valid,
    /// The token is used up. Only the machines that have used it can repeat their join.
    Used,
    /// The token has expired.
    Expired,
    /// An administrator has revoked the token.
    Revoked,
}

impl Record {
    /// The id that identifies the token in commands and logs. It is not secret.
    #[must_use]
    pub fn id(&self) -> &str {
        self.secret_hash.get(..ID_LEN).unwrap_or_default()
    }

    /// How many machines have used the token.
    #[must_use]
    pub fn used(&self) -> usize {
        self.granted.len()
    }

    /// If an identical request was granted earlier, returns the node id that was assigned then.
    ///
    /// # Errors
    ///
    /// Fails if the file servers' key has changed since that request.
    pub fn earlier_id(&self, request: &Request, key: &[u8]) -> anyhow::Result<Option<u64>> {
        let Some(granted) = self.granted.get(&hash_of_request(request)) else { return Ok(None) };
        ensure!(
            granted.key_hash == hash(key),
            "the key of the file servers has changed since the token {} was used: {ADVICE}",
            self.id()
        );
        Ok(granted.node_id)
    }

    /// The current state of the token.
    #[must_use]
    pub fn state(&self) -> TokenState {
        if self.is_revoked {
            TokenState::Revoked
        } else if unix_ms() >= self.expires_at_ms {
            TokenState::Expired
        } else if self.used() >= self.terms.uses as usize {
            TokenState::Used
        } else {
            TokenState::Valid
        }
    }
}

impl Tokens {
    /// The tokens of the node whose certificates are in `tls`.
    ///
    /// # Errors
    ///
    /// Fails if this node does not have the key of the CA.
    pub fn beside(tls: &Path) -> anyhow::Result<Self> {
        let authority = Authority::beside(tls);
        ensure!(
            authority.has_key(),
            "cannot find the key of the certificate authority in {}: run this command as root, on a file server",
            authority.dir().display()
        );
        Ok(Self { authority })
    }

    /// Creates a token that leads a machine to this node's `address`.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read or written.
    pub fn create(
        &self,
        terms: Terms,
        valid_for: Duration,
        address: &str,
    ) -> anyhow::Result<(Token, Record)> {
        let token = Token {
            is_file_server: terms.role == Role::FileServer,
            secret: Secret(rand::random()),
            fingerprint: fingerprints(self.authority.dir())?[0],
            address: address.to_owned(),
        };
        let record = Record {
            secret_hash: hash(&token.secret.0),
            expires_at_ms: unix_ms().saturating_add(valid_for.as_millis().try_into()?),
            granted: BTreeMap::new(),
            reserved: BTreeSet::new(),
            terms,
            is_revoked: false,
        };
        self.save(&record)?;
        Ok((token, record))
    }

    /// Lists all tokens, sorted by their expiry time.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be read.
    pub fn list(&self) -> anyhow::Result<Vec<Record>> {
        let dir = self.dir();
        let mut records = Vec::new();
        if dir.exists() {
            for entry in fs::read_dir(&dir).with_context(|| format!("cannot read {}", dir.display()))? {
                if let Some(id) = entry?.file_name().to_string_lossy().strip_suffix(".toml") {
                    records.extend(self.load(id)?);
                }
            }
        }
        records.sort_by_key(|record| record.expires_at_ms);
        Ok(records)
    }

    /// Revokes a token. Machines that have joined with it stay members. Idempotent.
    ///
    /// # Errors
    ///
    /// Fails if there is no such token, or the file cannot be written.
    pub fn revoke(&self, id: &str) -> anyhow::Result<()> {
        ensure!(self.load(id)?.is_some(), "there is no token with this id: see `holdfast token list`");
        self.write(&self.file(id, "revoked"), "")
    }

    /// Checks that the token in a request allows that request, and returns the token's record.
    ///
    /// # Errors
    ///
    /// Fails with the reason for the refusal.
    pub fn verify(&self, request: &Request) -> anyhow::Result<Record> {
        // The comparison need not take constant time, because it compares hashes rather than secrets.
        let secret_hash = hash(&request.secret.0);
        let record = self.load(&secret_hash[..ID_LEN])?.filter(|record| record.secret_hash == secret_hash);
        let record = record.with_context(|| format!("the cluster does not know this token: {ADVICE}"))?;
        let id = record.id();
        let is_repeated = record.granted.contains_key(&hash_of_request(request));
        let is_free = record.reserved.contains(&hash(&request.attempt.0))
            || record.used() + record.reserved.len() < record.terms.uses as usize;
        match record.state() {
            TokenState::Revoked => bail!("the token {id} was revoked: {ADVICE}"),
            TokenState::Expired => bail!("the token {id} has expired: {ADVICE}"),
            TokenState::Used if !is_repeated => {
                bail!("the token {id} was used already: {ADVICE}")
            }
            TokenState::Valid if !is_repeated && !is_free => {
                bail!("the token {id} is reserved for the machine that had it on a command line: {ADVICE}")
            }
            TokenState::Used | TokenState::Valid => {}
        }
        let allowed = record.terms.role;
        let wanted = Role::of(request.is_file_server);
        ensure!(wanted == allowed, "the token {id} is for a {allowed}, not for a {wanted}: {ADVICE}");
        Ok(record)
    }

    /// Verifies a request for a preview. If it names its machine, keeps one use of the token for that
    /// machine. Calls must not run concurrently.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::verify`], or if the record cannot be written.
    pub fn reserve(&self, request: &Request) -> anyhow::Result<()> {
        let mut record = self.verify(request)?;
        if request.attempt != ANONYMOUS && record.reserved.insert(hash(&request.attempt.0)) {
            self.save(&record)?;
        }
        Ok(())
    }

    /// Verifies a request, and records it as one use of its token. A repeated request is counted only once.
    /// Calls must not run concurrently.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::reserve`].
    pub fn spend(&self, request: &Request, node_id: Option<u64>, key: &[u8]) -> anyhow::Result<()> {
        let mut record = self.verify(request)?;
        record.reserved.remove(&hash(&request.attempt.0));
        record.granted.insert(hash_of_request(request), Granted { node_id, key_hash: hash(key) });
        self.save(&record)
    }

    fn load(&self, id: &str) -> anyhow::Result<Option<Record>> {
        let path = self.file(id, "toml");
        if !id.bytes().all(|byte| byte.is_ascii_hexdigit()) || !path.exists() {
            return Ok(None);
        }
        let text = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let record = toml::from_str(&text).ok();
        let record = record.with_context(|| format!("{} is damaged: delete it", path.display()))?;
        Ok(Some(Record { is_revoked: self.file(id, "revoked").try_exists()?, ..record }))
    }

    fn save(&self, record: &Record) -> anyhow::Result<()> {
        self.write(&self.file(record.id(), "toml"), &toml::to_string(record)?)
    }

    fn write(&self, path: &Path, text: &str) -> anyhow::Result<()> {
        let created = fs::DirBuilder::new().recursive(true).mode(0o755).create(self.dir());
        let written = created.and_then(|()| support::files::replace(path, text.as_bytes(), PRIVATE));
        written.with_context(|| format!("cannot write {}", path.display()))
    }

    fn dir(&self) -> PathBuf {
        self.authority.dir().join(DIR)
    }

    fn file(&self, id: &str, extension: &str) -> PathBuf {
        self.dir().join(format!("{id}.{extension}"))
    }
}

fn hash(bytes: &[u8]) -> String {
    HEXLOWER.encode(&sha256(bytes))
}

fn hash_of_request(request: &Request) -> String {
    hash(&JoinRequest::from(request).encode_to_vec())
}
