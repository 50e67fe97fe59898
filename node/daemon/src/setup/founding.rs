//! Writes the files of the first node of a cluster. Keys and configuration are never overwritten.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, bail, ensure};
use cluster::config::Peer;
use pki::{Authority, VALID_FOR, node_certificate};
use prost::Message;
use proto::pb::join::v1::Site;
use support::config::Problems;

use crate::config::Config;
use crate::files::{Readers, make_key, read_if_there, write};
use crate::node_file::{Initial, NodeFile, Role};

/// The sample configuration. Its comments explain every setting.
pub const SAMPLE: &str = include_str!("../../../../deploy/holdfast.toml");

/// Whether this machine is already a cluster node, judging by the `node.toml` beside the configuration at
/// `path`.
///
/// # Errors
///
/// Fails if the configuration exists but cannot be read or parsed.
pub fn is_member(path: &Path) -> anyhow::Result<bool> {
    if let Some(text) = read_if_there(path)? {
        Config::without_node(path, &text)?;
    }
    Ok(NodeFile::beside(path).exists())
}

/// How the file servers work together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Topology {
    /// Every file server serves every share, from a cluster file system such as CephFS or GFS2.
    AllActive,
    /// One node at a time serves a share, as on DRBD or a SAN. The nodes share users and secrets.
    ActivePassive,
    /// One node at a time serves a share. Each has its own users and secrets.
    #[default]
    Separate,
    /// CTDB goes on sharing Samba's databases, and Holdfast runs beside it.
    BesideCtdb,
    /// The nodes run an SMB server other than Samba, which calls Holdfast's gRPC API.
    Grpc,
}

impl Topology {
    /// Whether the file servers run `holdfast clusterd`.
    #[must_use]
    pub fn has_clusterd(self) -> bool {
        matches!(self, Self::AllActive | Self::ActivePassive)
    }
}

/// The values that are substituted into [`SAMPLE`] to produce the configuration of a new cluster.
#[derive(Debug, Default)]
pub struct Template {
    /// The name of the cluster.
    pub name: Option<String>,
    /// The topology, which determines the sections of the configuration.
    pub topology: Topology,
    /// The lines of the `[storage]` section, including its header. The list is empty if no storage is
    /// declared.
    pub storage: Vec<String>,
    /// The shares that Holdfast should not protect, because they are on local disks.
    pub unprotected_shares: Vec<String>,
}

impl Template {
    fn text(&self) -> String {
        let mut text = SAMPLE.to_owned();
        if let Some(name) = &self.name {
            text = text.replace("\nname = \"files\"", &format!("\nname = {}", toml::Value::from(&**name)));
        }
        if self.topology == Topology::Grpc {
            // Drop the Samba sections, which come last in the sample. Cut at the blank line before the
            // comment that introduces them.
            let end = text.find("\n[samba]").and_then(|samba| text[..samba].rfind("\n\n"));
            text.truncate(end.map_or(text.len(), |end| end + 1));
            return text.replace("# handle_socket = ", "handle_socket = ");
        }
        if self.topology.has_clusterd() {
            text = text.replace("# [samba.clusterd]", "[samba.clusterd]");
        }
        if !self.storage.is_empty() {
            let example = "# [storage]\n# kind = \"cephfs\"\n# mounts = [\"/srv/data\"]";
            text = text.replace(example, &self.storage.join("\n"));
        }
        if !self.unprotected_shares.is_empty() {
            let shares = toml::Value::from(self.unprotected_shares.clone());
            text = text.replace("# unprotected_shares = []", &format!("unprotected_shares = {shares}"));
        }
        text
    }
}

/// The plan for a new cluster. The files of its first node have been validated, but not written yet.
#[derive(Debug)]
pub struct Founding {
    /// The configuration of its first node.
    pub config: Config,
    /// The configuration to write. It is `None` if the administrator has provided the file.
    text: Option<String>,
    node_file: NodeFile,
    /// Files that an interrupted `holdfast init` has left behind. They will be renamed rather than deleted,
    /// because they may contain keys.
    leftovers: Vec<PathBuf>,
    /// Whether an earlier `holdfast init` has made the keys. They are kept for its tokens.
    has_keys: bool,
}

impl Founding {
    /// Plans a cluster whose first node is `own`. If the configuration at `path` exists, it is used instead
    /// of `template`.
    ///
    /// # Errors
    ///
    /// Fails if the resulting configuration would be invalid, or if this machine already has files that
    /// belong to a cluster that has run.
    pub fn plan(path: &Path, template: &Template, own: Peer, initial: Initial) -> anyhow::Result<Self> {
        let earlier = never_started(path)?;
        if earlier.as_ref().is_none_or(|earlier| earlier.id != own.id) {
            require_no_node(path)?;
        }
        let mut problems = Vec::new();
        Peer::problems(&[&initial.expected_nodes, std::slice::from_ref(&own)].concat(), false, &mut problems);
        ensure!(problems.is_empty(), "the nodes are not valid:\n{}", Problems(problems));
        let initial_addresses = initial.public_addresses.len();
        let provided = read_if_there(path)?;
        let text = provided.clone().unwrap_or_else(|| template.text());
        let node_file = NodeFile {
            id: own.id,
            role: Role::FileServer,
            remote: false,
            cluster_id: None,
            nodes: vec![own],
            initial: Some(initial),
        };
        let config = Config::parse(path, &text, Some(node_file.clone()))?;
        ensure!(!config.node.plain_text, "joining needs TLS: remove plain_text from {}", path.display());
        ensure!(
            config.samba.is_some() || initial_addresses == 0,
            "public addresses need Samba, which the configuration lacks"
        );
        let text = provided.is_none().then_some(text);
        // Without its configuration, an earlier setup is begun again like an interrupted one.
        if earlier.is_some() && provided.is_some() {
            return Ok(Self { config, text, node_file, leftovers: Vec::new(), has_keys: true });
        }
        let authority = Authority::beside(&config.node.tls);
        require_no_data(&config)?;
        let mut leftovers = vec![config.node.tls.clone(), authority.dir().to_owned(), config.key_file()];
        leftovers.retain(|file| file.exists());
        if let Some(file) = leftovers.first()
            && !note(path).exists()
            && earlier.is_none()
        {
            bail!("{} exists, so nothing was written. If no cluster uses it, move it away", file.display());
        }
        Ok(Self { config, text, node_file, leftovers, has_keys: false })
    }

    /// Writes the configuration, the certificate authority (CA), this node's certificate, and the key that
    /// the file servers share. The sidecar then forms the cluster when it first starts.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be written.
    pub fn write(&self) -> anyhow::Result<()> {
        let config = &self.config;
        let node_file = NodeFile::beside(&config.path);
        if !self.has_keys && node_file.exists() {
            fs::remove_file(&node_file).with_context(|| format!("cannot remove {}", node_file.display()))?;
        }
        if let Some(text) = &self.text {
            write(&config.path, text, Readers::All)?;
        }
        if !self.has_keys {
            self.make_keys()?;
        }
        for node in self.node_file.initial.iter().flat_map(|initial| &initial.expected_nodes) {
            write(&reservation(config, node.id), "", Readers::Owner)?;
        }
        // Write `node.toml` last. The sidecar does not start without this file, so it never sees an
        // incomplete setup.
        self.node_file.save(&config.path)
    }

    fn make_keys(&self) -> anyhow::Result<()> {
        let config = &self.config;
        let tls = &config.node.tls;
        let authority = Authority::beside(tls);
        for old in &self.leftovers {
            let aside = old.with_extension(format!("unfinished-{:08x}", rand::random::<u32>()));
            fs::rename(old, aside).with_context(|| format!("cannot move {} away", old.display()))?;
        }
        authority.init()?;
        let files = authority.issue(&node_certificate(config.node.id), SystemTime::now() + VALID_FOR)?;
        fs::rename(files, tls).with_context(|| format!("cannot create {}", tls.display()))?;
        make_key(&config.key_file()).map(drop)
    }
}

/// Returns what `holdfast init` has written beside the configuration at `path`, if the sidecar has not formed
/// the cluster yet. Until then, `init` can be repeated with other options.
///
/// # Errors
///
/// Fails if the configuration or `node.toml` cannot be read, or is invalid.
pub fn never_started(path: &Path) -> anyhow::Result<Option<NodeFile>> {
    let Some(file) = NodeFile::load(path)?.filter(|file| file.initial.is_some()) else { return Ok(None) };
    let text = read_if_there(path)?.unwrap_or_else(|| SAMPLE.to_owned());
    let config = Config::parse(path, &text, Some(file.clone()))?;
    Ok((!has_run(&config)).then_some(file))
}

fn has_run(config: &Config) -> bool {
    config.node.data_dir.join("members").exists()
}

/// Checks that a machine which is no node has no data of an earlier cluster.
///
/// # Errors
///
/// Fails if the directory of the sidecar or of `clusterd` has been used.
pub fn require_no_data(config: &Config) -> anyhow::Result<()> {
    config.check_data_formats()?;
    ensure!(
        !has_run(config) && !config.node.data_dir.join("log").exists(),
        "{} has the data of a cluster, so nothing was written. If this machine is no node of it any more, empty the directory",
        config.node.data_dir.display()
    );
    if let Ok((paths, _)) = config.clusterd() {
        ensure!(
            clusterd::backup::current(&paths)?.is_none(),
            "{} has the databases of a cluster, so nothing was written. If this machine is no node of it any more, move the directory away",
            paths.data_dir.display()
        );
    }
    Ok(())
}

/// Gives the configuration at `path` the kind of storage in `section`, whose lines include the header. Other
/// settings are kept.
///
/// # Errors
///
/// Fails if the file cannot be read or written, or if the result would be invalid.
pub fn replace_storage(path: &Path, section: &[String]) -> anyhow::Result<()> {
    let text = read_if_there(path)?.unwrap_or_default();
    let mut lines = Vec::from_iter(text.lines());
    let has = |lines: &[&str], key: &str| lines.iter().position(|line| line.starts_with(key));
    let new = section.iter().map(String::as_str);
    match has(&lines, "kind = ") {
        Some(kind) => {
            let keeps_mounts = has(&lines, "mounts = ").is_some();
            lines.splice(kind..=kind, new.skip(1).filter(|line| !keeps_mounts || line.starts_with("kind")));
        }
        None => lines.extend(new),
    }
    let text = lines.join("\n") + "\n";
    Config::parse(path, &text, NodeFile::load(path)?)?;
    support::files::rewrite(path, text.as_bytes()).with_context(|| format!("cannot write {}", path.display()))
}

/// The path of the file that reserves a node id for a file server. It is kept with the CA rather than in the
/// Raft log, where a voter could forge it.
pub(super) fn reservation(config: &Config, id: u64) -> PathBuf {
    Authority::beside(&config.node.tls).dir().join(pki::RESERVED_DIR).join(id.to_string())
}

/// Writes a marker that says that the setup of the first node is not finished. `path` is the node's
/// configuration file.
///
/// # Errors
///
/// Fails if the marker file cannot be written.
pub fn begin(path: &Path, site: &Site) -> anyhow::Result<()> {
    write(&note(path), site.encode_to_vec(), Readers::Owner)
}

/// Detects an interrupted setup, in which the node's files were written but [`finish`] was never called.
/// Returns the `Site` that was passed to [`begin`], or `None` if there is no such setup to resume.
///
/// # Errors
///
/// Fails if the marker file cannot be read.
pub fn unfinished(path: &Path) -> anyhow::Result<Option<Site>> {
    let note = note(path);
    if !note.exists() || !is_member(path)? {
        return Ok(None);
    }
    let bytes = fs::read(&note).with_context(|| format!("cannot read {}", note.display()))?;
    Site::decode(&*bytes).map(Some).with_context(|| format!("{} is damaged: delete it", note.display()))
}

/// Removes the marker that [`begin`] has written. Call this once the first node has started.
///
/// # Errors
///
/// Fails if the marker file cannot be removed.
pub fn finish(path: &Path) -> anyhow::Result<()> {
    let note = note(path);
    fs::remove_file(&note).with_context(|| format!("cannot remove {}", note.display()))
}

pub(super) fn note(path: &Path) -> PathBuf {
    path.with_file_name("init.unfinished")
}

/// Checks that the machine whose configuration is at `path` can found a cluster.
///
/// # Errors
///
/// Fails if the machine is a node already.
pub fn require_no_node(path: &Path) -> anyhow::Result<()> {
    ensure!(
        !is_member(path)?,
        "this machine is a node already, so nothing was written. To change the cluster, use `holdfast token create`, `holdfast addresses` or `holdfast settings`"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(template: &Template, role: Role) -> Config {
        let nodes = vec![Peer::unnamed(2, "192.0.2.2:7400".to_owned())];
        let node_file = NodeFile { id: 2, role, remote: false, cluster_id: None, nodes, initial: None };
        Config::parse(Path::new("holdfast.toml"), &template.text(), Some(node_file)).unwrap()
    }

    #[test]
    fn one_configuration_serves_file_servers_and_voters() {
        let template = Template {
            name: Some("a \"b\"".to_owned()),
            topology: Topology::AllActive,
            storage: vec!["[storage]".to_owned(), "kind = \"drbd\"".to_owned()],
            unprotected_shares: vec!["print$".to_owned()],
        };
        let server = parsed(&template, Role::FileServer);
        assert_eq!((server.node.id, &*server.cluster.name), (2, "a \"b\""));
        assert!(server.clusterd().is_ok() && server.storage.is_some());
        assert_eq!(server.samba.unwrap().unprotected_shares, ["print$"]);
        let voter = parsed(&template, Role::Voter);
        assert!(voter.samba.is_none() && voter.storage.is_none());

        let grpc = Template { topology: Topology::Grpc, ..Template::default() };
        let server = parsed(&grpc, Role::FileServer);
        assert!(server.samba.is_none() && server.node.handle_socket.is_some());
        assert!(parsed(&grpc, Role::Voter).node.handle_socket.is_none());
    }
}
