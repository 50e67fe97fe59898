//! The sidecar's part of the setup: it admits machines that have a token, and keeps `node.toml` current.
//!
//! The Raft leader may be a node that only votes, and such a node may be malicious. This module therefore
//! does not trust the Raft membership alone. Whether a certificate is issued for a node id is decided by the
//! certificate authority's (CA's) own records.

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use cluster::config::Peer;
use cluster::members::{Members, Standing};
use cluster::net::audit;
use cluster::raft::RaftNode;
use pki::join::Call;
use pki::tls::{CA_FILE, REVOKED_FILE};
use pki::tokens::{ADVICE, Tokens};
use pki::{Authority, Holder, node_certificate};
use proto::join::{Applicant, Refusal, Request, Response};
use proto::pb::join::v1::{Expired, Grant, Node, Preview, Site, Users, Welcome};
use proto::pb::ops::v1::change_nodes_request::Change;
use proto::pb::ops::v1::{ChangeNodesRequest, NewNode};
use samba::config::SambaConfig as SmbConf;
use samba::identity::Tools;
use smb_service::config::SambaConfig;
use statedb::State;
use steering::public_addresses::ClusterAddresses;
use support::config::Problems;
use support::os;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use toml::{Table, Value};
use tonic::{Code, Status};
use tracing::warn;

use super::founding::reservation;
use super::inspection::Inspection;
use super::joining::key_hash;
use crate::config::Config;
use crate::files::read;
use crate::node_file::NodeFile;
use crate::parts::Parts;

/// How often the membership is compared with `node.toml`.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long a node tries to reach a machine that is about to join.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

struct Admission {
    config: Arc<Config>,
    raft: Arc<RaftNode>,
    addresses: Arc<ClusterAddresses>,
    /// Whether `node.toml` still lacks the cluster id. No machine may join while the id is missing. If this
    /// node lost its data before the id is recorded, it would form a new cluster, separate from the machines
    /// that had joined.
    is_founding: bool,
    /// The nodes that were last written to `node.toml`.
    recorded: Vec<Peer>,
    /// The error from the last attempt to update `node.toml`, if it failed.
    failure: Option<String>,
}

/// Handles join requests one at a time. Never returns.
pub(crate) async fn run(parts: Arc<Parts>, mut calls: mpsc::Receiver<Call>) {
    let mut admission = Admission {
        config: Arc::clone(&parts.config),
        raft: Arc::clone(&parts.raft),
        addresses: Arc::clone(&parts.addresses),
        is_founding: parts.config.node_file.as_ref().is_some_and(|file| file.cluster_id.is_none()),
        recorded: Vec::new(),
        failure: None,
    };
    loop {
        let call = tokio::select! {
            Some(call) = calls.recv() => Some(call),
            () = sleep(POLL_INTERVAL) => None,
        };
        let failure = admission.record().await.err().map(|error| format!("{error:#}"));
        if let Some(error) = &failure
            && failure != admission.failure
        {
            warn!(error, "failed to record the members in node.toml; retrying");
        }
        admission.failure = failure;
        let refusal = |error: anyhow::Error| {
            error.downcast().unwrap_or_else(|error| Refusal::Final(format!("{error:#}")))
        };
        // Ignore a failure to respond. If the machine has disconnected, it can repeat its request.
        match call {
            Some(Call::Join(request, respond)) => {
                _ = respond.send(Response(admission.admit(request).await.map_err(refusal)))
            }
            Some(Call::Renew(expired, respond)) => _ = respond.send(admission.renew(expired).await),
            None => {}
        }
    }
}

impl Admission {
    /// Writes the cluster id and the current members to `node.toml`, and removes the initial settings from
    /// that file.
    async fn record(&mut self) -> anyhow::Result<()> {
        let Some(at_start) = &self.config.node_file else { return Ok(()) };
        if self.raft.members().cluster_id == 0 || !self.raft.liveness().has_quorum() {
            return Ok(());
        }
        if self.is_founding {
            if !self.raft.read(|state| has_initial_settings(state, &self.config)) {
                return Ok(());
            }
            if let Some(initial) = &at_start.initial {
                self.raft
                    .membership_changes
                    .expect_nodes(&initial.expected_nodes)
                    .await
                    .map_err(refusal_of)?;
            }
        }
        let members = self.raft.members();
        let nodes = Vec::from_iter(members.entries());
        if nodes == self.recorded {
            return Ok(());
        }
        self.blocking(move |config| {
            // Reread `node.toml` and preserve this node's own entry. An administrator may have edited the
            // address in that entry, to take effect when the sidecar next starts.
            let old = NodeFile::load(&config.path)?.context("the file is missing")?;
            let own = old.nodes.iter().find(|node| node.id == old.id).context("it lacks this node")?;
            let new = NodeFile {
                cluster_id: old.cluster_id.clone().or_else(|| Some(format!("{:016x}", members.cluster_id))),
                nodes: nodes_with(&members, own.clone())?,
                initial: None,
                ..old.clone()
            };
            if new == old { Ok(()) } else { new.save(&config.path) }
        })
        .await?;
        self.recorded = nodes;
        self.is_founding = false;
        Ok(())
    }

    async fn renew(&self, Expired { node_id, serial }: Expired) -> anyhow::Result<String> {
        ensure!(self.raft.members().get(node_id).is_some(), "node {node_id} is not a member");
        let name = node_certificate(node_id);
        self.blocking(move |config| Authority::beside(&config.node.tls).extend_if_due(&name, &serial)).await
    }

    async fn admit(&self, request: Request) -> anyhow::Result<Grant> {
        let presented = request.clone();
        let token = self.blocking(move |config| Tokens::beside(&config.node.tls)?.verify(&presented)).await?;
        let who = format!("token {}", token.id());
        let is_file_server = request.is_file_server;
        if request.is_preview {
            let presented = request.clone();
            self.blocking(move |config| Tokens::beside(&config.node.tls)?.reserve(&presented)).await?;
            let mut preview = Box::new(self.blocking(move |config| preview(config, is_file_server)).await?);
            preview.replaces = token.terms.replaces.is_some();
            if is_file_server {
                preview.public_addresses =
                    self.addresses.get().iter().map(|entry| entry.address.to_string()).collect();
            }
            if let Some(Applicant { address, .. }) = &request.applicant {
                preview.unreachable = match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
                    Ok(connected) => connected.err().map(|error| error.to_string()),
                    Err(_) => Some("no answer".to_owned()),
                };
            }
            audit::changing(&who, "a request for the checks before a join", "sent");
            return Ok(Grant { preview: Some(preview), ..Grant::default() });
        }
        let grant = if is_file_server { self.blocking(grant_with_key).await? } else { Grant::default() };
        let key = grant.key.clone();
        let earlier_id = token.earlier_id(&request, &key)?;
        let Some(applicant) = request.applicant.clone() else {
            ensure!(is_file_server, "a voter does not get the key of the file servers");
            self.blocking(move |config| Tokens::beside(&config.node.tls)?.spend(&request, None, &key))
                .await?;
            audit::changing(&who, "a request for the key of the file servers", "sent");
            return Ok(grant);
        };
        if self.is_founding || self.raft.members().cluster_id == 0 {
            let why = self.failure.as_deref().unwrap_or("see `holdfast status` there");
            bail!(Refusal::Temporary(format!("the cluster is not formed yet: {why}")));
        }
        // Read all files before changing the membership, so that a read error does not leave a new member
        // behind.
        let common = self.blocking(move |config| common_welcome(config, is_file_server)).await?;
        let node_id = match (earlier_id, token.terms.replaces) {
            (Some(id), _) => self.repeat(id, &applicant).await?,
            (None, Some(id)) => self.replace(id, &applicant).await?,
            (None, None) if is_file_server && self.awaits_first_databases(&common) => {
                let why =
                    "its clusterd has not given the cluster its users yet: start holdfast-clusterd there";
                bail!(Refusal::Temporary(why.to_owned()));
            }
            (None, None) => self.add(&applicant, is_file_server).await?,
        };
        let Applicant { name, address, public_key } = applicant;
        let result = format!("node_id={node_id} name={name} address={address} file_server={is_file_server}");
        let members = self.raft.members();
        let nodes = nodes_with(&members, Peer { id: node_id, name, address })?;
        let certificate = self.blocking(move |config| {
            let authority = Authority::beside(&config.node.tls);
            let certificate = authority.certify(&node_certificate(node_id), public_key)?;
            // Mark the token as spent only after the CA has recorded the certificate. If the machine later
            // repeats its request with the spent token, we check it against the CA's record, so that record
            // must exist by then. If marking the token fails, the certificate is not sent.
            Tokens::beside(&config.node.tls)?.spend(&request, Some(node_id), &key)?;
            Ok(certificate)
        });
        let welcome = Welcome {
            node_id,
            cluster_id: members.cluster_id,
            nodes: nodes.into_iter().map(|Peer { id, name, address }| Node { id, name, address }).collect(),
            certificate: certificate.await?,
            ..common
        };
        audit::changing(&who, "a join", &result);
        Ok(Grant { welcome: Some(welcome), ..grant })
    }

    /// Whether the cluster still lacks the databases that `holdfast init` has imported on this node. The
    /// first `clusterd` that starts provides them, and that of a new file server has no users and no SID.
    fn awaits_first_databases(&self, welcome: &Welcome) -> bool {
        self.config.clusterd().is_ok()
            && welcome.site.as_ref().is_some_and(|site| !site.ctdb_serves)
            && self.raft.read(|state| state.databases().cluster().origin.is_none())
    }

    /// Handles a repeated request: checks that the id which was granted earlier still belongs to this
    /// machine.
    async fn repeat(&self, id: u64, applicant: &Applicant) -> anyhow::Result<u64> {
        let is_member = self.raft.members().get(id).is_some();
        ensure!(
            is_member && self.holder(id, applicant).await? == Holder::ThisKey,
            "the token was used for node {id}, which was removed, replaced or revoked since: {ADVICE}"
        );
        Ok(id)
    }

    /// Chooses the node id for a new machine. A member with the machine's address may exist already, because
    /// an id was reserved for it or because of an earlier attempt to join. In that case, the machine gets
    /// that member's id. Otherwise a new member is added.
    async fn add(&self, applicant: &Applicant, is_file_server: bool) -> anyhow::Result<u64> {
        let Applicant { name, address, .. } = applicant.clone();
        let members = self.raft.members();
        let listed = members.entries().find(|node| node.address == address);
        let id = match listed {
            Some(node) => node.id,
            None => {
                let request = ChangeNodesRequest { change: Some(Change::Add(NewNode { name, address })) };
                self.raft.membership_changes.change_nodes(request).await.map_err(refusal_of)?.node_id
            }
        };
        let is_reserved = self.blocking(move |config| Ok(reservation(config, id).try_exists()?)).await?;
        ensure!(
            is_file_server || !is_reserved,
            "node {id} at {} is expected as a file server: use a token for a file server",
            applicant.address
        );
        let is_new = members.get(id).is_none_or(|member| member.standing == Standing::Joining);
        match self.holder(id, applicant).await? {
            Holder::ThisKey => Ok(id),
            Holder::Nobody if is_new => Ok(id),
            Holder::Nobody | Holder::Another => bail!(
                "{} belongs to node {id}: if that machine is lost, make a token with `holdfast token create ROLE --replace {id}`",
                applicant.address
            ),
        }
    }

    /// Checks that a machine may take over the id of a lost node. This works without a quorum.
    async fn replace(&self, id: u64, applicant: &Applicant) -> anyhow::Result<u64> {
        ensure!(self.raft.members().get(id).is_some(), "the token replaces node {id}, which is not a member");
        let answers = self.raft.peer_client().reachable().any(|peer| peer.0 == id);
        if answers && self.holder(id, applicant).await? != Holder::ThisKey {
            bail!("the token replaces node {id}, which still answers: switch that machine off first");
        }
        Ok(id)
    }

    async fn holder(&self, id: u64, applicant: &Applicant) -> anyhow::Result<Holder> {
        let key = applicant.public_key;
        self.blocking(move |config| Authority::beside(&config.node.tls).holder(&node_certificate(id), key))
            .await
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Config) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let config = Arc::clone(&self.config);
        os::run_blocking(move || work(&config)).await
    }
}

/// Whether all initial settings have reached the replicated state, so that `node.toml` no longer needs them.
fn has_initial_settings(state: &State, config: &Config) -> bool {
    let proposes_addresses = config.samba.is_some() && !config.cluster.public_addresses.is_empty();
    state.settings().is_some() && (!proposes_addresses || state.address_list().is_some())
}

fn refusal_of(status: Status) -> Refusal {
    match status.code() {
        Code::Unavailable => Refusal::Temporary(status.message().to_owned()),
        _ => Refusal::Final(status.message().to_owned()),
    }
}

/// Builds the node list for a `node.toml` from the current members. `own` is the entry of the node that the
/// file is for. Fails if the list is invalid, because a sidecar could not start with it.
fn nodes_with(members: &Members, own: Peer) -> anyhow::Result<Vec<Peer>> {
    let mut nodes = Vec::from_iter(members.entries().filter(|node| node.id != own.id));
    nodes.push(own);
    nodes.sort_by_key(|node| node.id);
    let mut problems = Vec::new();
    Peer::problems(&nodes, false, &mut problems);
    ensure!(problems.is_empty(), "the nodes would not be valid: {}", Problems(problems));
    Ok(nodes)
}

fn grant_with_key(config: &Config) -> anyhow::Result<Grant> {
    let path = config.key_file();
    clusterd::Key::load(&path)?;
    Ok(Grant { key: fs::read(path)?, ..Grant::default() })
}

fn preview(config: &Config, is_file_server: bool) -> anyhow::Result<Preview> {
    let configuration = for_all_nodes(read(&config.path)?)
        .with_context(|| format!("its {} cannot be parsed", config.path.display()))?;
    let site = site(config, is_file_server).ok();
    if !is_file_server {
        return Ok(Preview { configuration, site, ..Preview::default() });
    }
    // Go by the file, as the joining machine does. It may have been edited since this sidecar started.
    let samba = toml::from_str::<Config>(&configuration)?.samba;
    let Inspection { facts, unchecked, .. } = samba.as_ref().map(Inspection::of).unwrap_or_default();
    let conf = samba.as_ref().and_then(|it| SmbConf::read_quickly(&it.testparm, &it.smb_conf).ok());
    let users = samba.zip(conf.as_ref()).and_then(|(samba, conf)| shared_users(&samba, conf));
    Ok(Preview {
        node_id: config.node.id,
        configuration,
        facts,
        unchecked,
        is_all_active: conf.is_some_and(|conf| conf.shares_opens()),
        site,
        users,
        key_hash: key_hash(&grant_with_key(config)?.key),
        ..Preview::default()
    })
}

/// The users in the cluster's database.
fn shared_users(samba: &SambaConfig, conf: &SmbConf) -> Option<Users> {
    // `pdbedit` would wait for a `clusterd` that is starting.
    if conf.passdb.file().is_none() || !clusterd::transfer::has_joined(&samba.clusterd_paths()?) {
        return None;
    }
    let users = Tools::beside(&samba.testparm, &samba.smb_conf).users().ok()?;
    Some(Users { names: users.into_keys().collect() })
}

/// What the `smb.conf` of a joining machine has to match.
fn site(config: &Config, is_file_server: bool) -> anyhow::Result<Site> {
    let Some(samba) = config.samba.as_ref().filter(|samba| is_file_server && samba.clusterd.is_some()) else {
        return Ok(Site::default());
    };
    let conf = SmbConf::read_quickly(&samba.testparm, &samba.smb_conf)?.with_defaults_of(&samba.smbd)?;
    ensure!(conf.clustering.is_some(), "its smb.conf lacks the lines that `holdfast init` has shown");
    Ok(Site {
        netbios_name: conf.global("netbios name"),
        shares_opens: conf.shares_opens(),
        ctdb_serves: samba.clustering_problem(&conf).is_some(),
    })
}

/// Builds the part of the `Welcome` message that depends only on the role of the joining machine.
fn common_welcome(config: &Config, is_file_server: bool) -> anyhow::Result<Welcome> {
    let site = site(config, is_file_server)?;
    let authority = Authority::beside(&config.node.tls);
    Ok(Welcome {
        configuration: for_all_nodes(read(&config.path)?)
            .with_context(|| format!("its {} cannot be parsed", config.path.display()))?,
        authority: read(&authority.dir().join(CA_FILE))?,
        revoked: read(&authority.dir().join(REVOKED_FILE))?,
        site: Some(site),
        ..Welcome::default()
    })
}

/// Removes the node-specific values from a configuration. If there are none, the text is returned unchanged,
/// with its comments.
fn for_all_nodes(text: String) -> anyhow::Result<String> {
    toml::from_str::<Config>(&text)?;
    let written: Table = text.parse()?;
    let mut common = written.clone();
    let is_of_this_machine = |value: &Value| {
        let address = value.as_str().and_then(|address| address.parse::<SocketAddr>().ok());
        address.is_some_and(|address| !address.ip().is_loopback() && !address.ip().is_unspecified())
    };
    if let Some(Value::Table(node)) = common.get_mut("node") {
        node.retain(|_, value| !is_of_this_machine(value));
    }
    Ok(if common == written { text } else { common.to_string() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::founding::SAMPLE;

    #[test]
    fn a_new_node_inherits_nothing_that_belongs_to_one_node() {
        assert_eq!(for_all_nodes(SAMPLE.to_owned()).unwrap(), SAMPLE);
        let common = "cluster.name = 'files'\nnode.data_dir = '/d'\nnode.http = '0.0.0.0:7480'\n";
        let own = "node.listen = '192.0.2.1:7400'";
        let inherited = for_all_nodes(format!("{common}{own}")).unwrap();
        assert_eq!(inherited.parse::<Table>().unwrap(), common.parse::<Table>().unwrap());
    }
}
