//! Creates the files of a node that is given only the cluster's secret and a volume, as in a container.
//!
//! The CA's key and the file servers' key are both derived from the secret, so each node can issue and renew
//! its own certificate without help from another node. All functions in this module block.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, ensure};
use cluster::net::access::{CertificateName, Role};
use pki::tls::Tls;
use pki::{Authority, VALID_FOR, node_certificate};
use ring::hkdf::{HKDF_SHA256, Prk, Salt};
use storage::config::StorageKind;
use toml::{Table, Value};

use super::founding::{SAMPLE, Topology};
use crate::config::Config;
use crate::files::{Readers, read_if_there, write};
use crate::node_file::NodeFile;

/// The minimum length of a secret, in characters. A secret has to be long, because anybody who can reach a
/// node's port can test guesses offline.
const SECRET_LEN_MIN: usize = 32;

/// The inputs of HKDF (RFC 5869). Existing clusters depend on them, so they must never change.
const SALT: &str = "holdfast cluster secret";
const FOR_AUTHORITY: &str = "certificate authority";
const FOR_FILE_SERVERS: &str = "key of the file servers";

/// The secret that all nodes share.
pub struct Secret(Prk);

impl Secret {
    /// Parses a secret. Surrounding white space, such as the final newline of a file, is ignored.
    ///
    /// # Errors
    ///
    /// Fails if the secret is too short.
    pub fn new(text: &str) -> anyhow::Result<Self> {
        let text = text.trim();
        ensure!(
            text.chars().count() >= SECRET_LEN_MIN,
            "the secret needs at least {SECRET_LEN_MIN} characters: make one with `openssl rand -hex 32`"
        );
        Ok(Self(Salt::new(HKDF_SHA256, SALT.as_bytes()).extract(text.as_bytes())))
    }

    /// A hash of a user's password, in hexadecimal. Without the secret, it does not help to guess the
    /// password.
    #[must_use]
    pub fn hash_of_password(&self, user: &str, password: &str) -> String {
        data_encoding::HEXLOWER.encode(&self.key(&format!("password\0{user}\0{password}")))
    }

    fn key(&self, purpose: &str) -> [u8; 32] {
        let mut key = [0; 32];
        let filled = self.0.expand(&[purpose.as_bytes()], HKDF_SHA256).and_then(|bytes| bytes.fill(&mut key));
        filled.expect("SHA-256 has 32 bytes");
        key
    }
}

/// The values that are written into the configuration file at each start. All other values in the file are
/// preserved.
#[derive(Debug)]
pub struct Settings {
    /// The name of the cluster, which is written to `[cluster] name`.
    pub cluster: String,
    /// The topology, which determines whether there is a `[samba.clusterd]` section.
    pub topology: Topology,
    /// The kind of storage, which is written to `[storage] kind`. If this is `None`, an existing `[storage]`
    /// section is left unchanged, because `None` may merely mean that the shares are not known yet.
    pub storage: Option<StorageKind>,
    /// The address on which the sidecar listens, which is written to `[node] listen`.
    pub listen: SocketAddr,
    /// The address for health checks and metrics, which is written to `[node] http`.
    pub http: SocketAddr,
    /// The log filter, which is written to `[node] log`.
    pub log: String,
    /// The path of the `smbd` program, which is written to `[samba] smbd`.
    pub smbd: PathBuf,
}

/// The directory with all state of a node. It is locked while this value exists.
#[derive(Debug)]
pub struct Volume {
    dir: PathBuf,
    _lock: File,
}

impl Volume {
    /// Locks the directory, and writes the keys that are derived from `secret`. Once the node has joined a
    /// cluster, the existing keys are kept, and `secret` must match them.
    ///
    /// # Errors
    ///
    /// Fails if the directory is in use, cannot be written, or belongs to a cluster with another secret.
    pub fn open(dir: &Path, secret: &Secret) -> anyhow::Result<Self> {
        statedb::store::directory::check(&dir.join("data"), "log")?;
        let name = dir.display();
        let lock = fs::create_dir_all(dir).and_then(|()| File::create(dir.join("lock")));
        let lock =
            lock.with_context(|| format!("cannot write to {name}; run as root, with a volume there"))?;
        lock.try_lock().with_context(|| format!("cannot lock {name}; each node needs its own volume"))?;
        let this = Self { dir: dir.to_owned(), _lock: lock };
        let authority = this.authority();
        let seed = secret.key(FOR_AUTHORITY);
        if this.member()?.is_some() {
            ensure!(
                authority.has_seed(&seed)?,
                "{name} belongs to a cluster with another secret: set the earlier secret again, or empty the volume if that cluster is gone"
            );
            // Reset the permissions of the key. Kubernetes' `fsGroup` makes all files of a volume accessible
            // to the group, and the sidecar would refuse such a key.
            fs::set_permissions(this.key_file(), fs::Permissions::from_mode(0o600))
                .with_context(|| format!("cannot protect {}", this.key_file().display()))?;
        } else {
            remove_dir(authority.dir())?;
            remove_dir(&this.tls())?;
            authority.init_from_seed(&seed)?;
            write(&this.key_file(), secret.key(FOR_FILE_SERVERS), Readers::Owner)?;
        }
        Ok(this)
    }

    /// The path of the configuration.
    #[must_use]
    pub fn config_file(&self) -> PathBuf {
        self.dir.join("config/holdfast.toml")
    }

    /// Returns this node's `node.toml`, or `None` if the node does not know the id of its cluster yet.
    ///
    /// # Errors
    ///
    /// Fails if `node.toml` is damaged.
    pub fn member(&self) -> anyhow::Result<Option<NodeFile>> {
        Ok(NodeFile::load(&self.config_file())?.filter(|file| file.cluster_id.is_some()))
    }

    /// Issues the certificate that a new node uses to request its id, and returns the certificate's
    /// directory.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written.
    pub fn issue_for_joining(&self) -> anyhow::Result<PathBuf> {
        let name = CertificateName { role: Role::Operator, which: "entry-point".to_owned() };
        self.authority().issue(&name, SystemTime::now() + VALID_FOR)
    }

    /// Writes this node's configuration and certificate. The sidecar must not be running.
    ///
    /// # Errors
    ///
    /// Fails if the configuration would not be valid, or a file cannot be written.
    pub fn install(&self, settings: &Settings, node: &NodeFile) -> anyhow::Result<Config> {
        let path = self.config_file();
        let text =
            self.configuration(settings).with_context(|| format!("cannot update {}", path.display()))?;
        let config = Config::parse(&path, &text, Some(node.clone()))?;
        // If the node was waiting to form a new cluster under a different id, discard the data from that
        // attempt.
        if NodeFile::load(&path)?.is_some_and(|old| old.cluster_id.is_none() && old.id != node.id) {
            remove_dir(&config.node.data_dir)?;
        }
        let name = node_certificate(node.id);
        let tls = self.tls();
        // Issue a new certificate if the old one is missing, is for another id, or has expired while the node
        // was stopped.
        if !Tls::load(&tls).is_ok_and(|loaded| loaded.name() == name) {
            let files = self.authority().issue(&name, SystemTime::now() + VALID_FOR)?;
            remove_dir(&tls)?;
            fs::rename(files, &tls).with_context(|| format!("cannot create {}", tls.display()))?;
        }
        write(&path, text, Readers::All)?;
        node.save(&path)?;
        Ok(config)
    }

    fn configuration(&self, settings: &Settings) -> anyhow::Result<String> {
        let mut all: Table = read_if_there(&self.config_file())?.as_deref().unwrap_or(SAMPLE).parse()?;
        let cluster = section(&mut all, "cluster")?;
        if let Some(name) = cluster.get("name").and_then(Value::as_str)
            && self.member()?.is_some()
        {
            ensure!(name == settings.cluster, "a cluster cannot be renamed: set the name {name:?} again");
        }
        set(cluster, "name", &settings.cluster);
        let node = section(&mut all, "node")?;
        set(node, "data_dir", self.dir.join("data").display());
        set(node, "tls", self.tls().display());
        set(node, "listen", settings.listen);
        set(node, "http", settings.http);
        set(node, "log", &settings.log);
        let samba = section(&mut all, "samba")?;
        set(samba, "smbd", settings.smbd.display());
        samba.remove("clusterd");
        if settings.topology.has_clusterd() {
            let clusterd = section(samba, "clusterd")?;
            set(clusterd, "key", self.key_file().display());
            set(clusterd, "data_dir", self.dir.join("clusterd").display());
        }
        if let Some(kind) = settings.storage {
            set(section(&mut all, "storage")?, "kind", kind);
        }
        Ok(toml::to_string(&all)?)
    }

    fn tls(&self) -> PathBuf {
        self.config_file().with_file_name("tls")
    }

    fn key_file(&self) -> PathBuf {
        self.config_file().with_file_name("clusterd.key")
    }

    fn authority(&self) -> Authority {
        Authority::beside(&self.tls())
    }
}

fn section<'a>(parent: &'a mut Table, name: &str) -> anyhow::Result<&'a mut Table> {
    let section = parent.entry(name).or_insert_with(|| Table::new().into());
    section.as_table_mut().with_context(|| format!("{name} is not a section"))
}

fn set(section: &mut Table, key: &str, value: impl ToString) {
    section.insert(key.to_owned(), value.to_string().into());
}

fn remove_dir(path: &Path) -> anyhow::Result<()> {
    removed(path, fs::remove_dir_all(path))
}

fn removed(path: &Path, result: io::Result<()>) -> anyhow::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| format!("cannot remove {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use cluster::config::Peer;
    use pki::tls::CA_FILE;

    use super::*;
    use crate::node_file;

    fn install(dir: &Path, letter: &str, cluster_id: Option<&str>) -> anyhow::Result<Config> {
        let settings = Settings {
            cluster: "files".to_owned(),
            topology: Topology::AllActive,
            storage: Some(StorageKind::SelfFencing),
            listen: ([0; 4], 7400).into(),
            http: ([0; 4], 7481).into(),
            log: "info".to_owned(),
            smbd: "smbd".into(),
        };
        let node = NodeFile {
            id: 1,
            role: node_file::Role::FileServer,
            remote: false,
            cluster_id: cluster_id.map(str::to_owned),
            nodes: vec![Peer::unnamed(1, "a:7400".to_owned())],
            initial: None,
        };
        Volume::open(dir, &Secret::new(&letter.repeat(32))?)?.install(&settings, &node)
    }

    #[test]
    fn the_derived_keys_never_change() {
        let secret = Secret::new(&format!("{}\n", "a".repeat(32))).unwrap();
        assert_eq!(secret.key(FOR_AUTHORITY)[..4], [34, 175, 136, 104]);
        assert_eq!(secret.key(FOR_FILE_SERVERS)[..4], [109, 156, 150, 199]);
    }

    #[test]
    fn only_nodes_with_the_same_secret_accept_a_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let own = install(&dir.path().join("own"), "a", None).unwrap().node.tls;
        for (letter, is_accepted) in [("a", true), ("b", false)] {
            let other = install(&dir.path().join(letter), letter, None).unwrap().node.tls;
            fs::copy(other.join(CA_FILE), own.join(CA_FILE)).unwrap();
            assert_eq!(Tls::load(&own).is_ok(), is_accepted);
        }
    }

    #[test]
    fn the_secret_can_be_corrected_only_until_the_node_is_a_member() {
        let dir = tempfile::tempdir().unwrap();
        install(dir.path(), "a", None).unwrap();
        install(dir.path(), "b", Some("1f")).unwrap();
        assert!(install(dir.path(), "a", Some("1f")).unwrap_err().to_string().contains("another secret"));
        install(dir.path(), "b", Some("1f")).unwrap();
    }
}
