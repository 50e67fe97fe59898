//! A machine that only votes attacks two file servers, both as a follower and as the leader.
//!
//! The attacker presents only the voter's certificate to the file servers. A test must not pass merely
//! because its attack never arrived, so each test ends with a control or waits until the refusal is reported.

use std::{os::unix::fs::MetadataExt, sync::Arc};

use cluster::{
    authentication::Authenticator,
    identity::checksum,
    net::transport::{Stream, Transport},
};
use harness::{cluster_fs::FsKind, machines::Machine};
use pki::tls::Tls;
use prost::Message;
use proto::pb::{
    ops::v1::{StatusRequest, ops_client::OpsClient},
    raft::v1::{self as pb, raft_client::RaftClient},
};
use statedb::{
    Arbiter, ClusterVersion, Command, DatabaseChange, DurableFileId, FencedMachine, FileKey, Instance,
    Limits, NodeId, OpenDescription, Origin, Outcome, Owner, Record, Remedy, Request, SealedRow, State, Step,
    StorageChange, StorageState, TargetChange, Transaction,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::transport::{Channel, Endpoint};

use crate::{all_active::tool, prelude::*, real_storage::Logged};

const FILE_SERVERS: [usize; 2] = [0, 1];
const VOTER: usize = 2;

/// Each attack is tried twice, with these nodes as the Raft leader: first a file server, then the attacking
/// voter itself.
const LEADERS: [usize; 2] = [1, VOTER];

async fn start(options: ClusterOptions) -> Logged {
    let mut cluster = Cluster::start(ClusterOptions { voters: 1, ..options }).await.unwrap();
    cluster.wait_for_version(ClusterVersion::NEWEST).await.unwrap();
    Logged(cluster)
}

/// The attacker's connection to one sidecar.
struct Attacker {
    transport: Transport,
    address: String,
    envelope: pb::Envelope,
    /// The file servers' key, for the tests of the defences that do not depend on it.
    stolen_key: Option<Authenticator>,
}

impl Attacker {
    fn towards(cluster: &Cluster, node: usize) -> Self {
        // A real attacker would modify the program that runs on the voter. The test uses the unmodified
        // program, which accepts commands only from a peer. So the test poses as node 0 when it talks to the
        // voter, and as the voter when it talks to a file server.
        let from = if node == VOTER { 0 } else { VOTER };
        let tls = Tls::load(&cluster.tls_dir(from)).unwrap();
        let envelope = pb::Envelope {
            cluster: checksum("test").into(),
            from: node_id(from),
            to: node_id(node),
            newest_version: ClusterVersion::NEWEST.0,
            ..pb::Envelope::default()
        };
        Self {
            transport: Transport::Tls(Arc::new(tls)),
            address: cluster.address(node).to_string(),
            envelope,
            stolen_key: None,
        }
    }

    async fn with_leader(cluster: &mut Cluster, leader: usize) -> Self {
        cluster.lead(leader).await.unwrap();
        let attacker = Self::towards(cluster, leader);
        wait::until!(attacker.try_propose(&Command::Barrier).await.is_some(), "a leader that commits");
        attacker
    }

    fn with_stolen_key(self, cluster: &Cluster) -> Self {
        let config = daemon::config::Config::load(cluster.config_file(0)).unwrap();
        let authenticator = Authenticator::of_file_server();
        authenticator.set_key(&::clusterd::Key::load(&config.key_file()).unwrap().secret_for_tags());
        Self { stolen_key: Some(authenticator), ..self }
    }

    fn channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address)).unwrap();
        self.transport.channel(&endpoint, &self.address, None)
    }

    /// The replicated state, which every voter has.
    async fn state(&self) -> State {
        let request = pb::CopyStateRequest { envelope: Some(self.envelope) };
        let mut chunks = RaftClient::new(self.channel()).copy_state(request).await.unwrap().into_inner();
        let mut records = Vec::new();
        while let Some(pb::SnapshotChunk { chunk }) = chunks.message().await.unwrap() {
            if let Some(pb::snapshot_chunk::Chunk::Records(more)) = chunk {
                records.extend(more.records.into_iter().map(|record| Record::try_from(record).unwrap()));
            }
        }
        State::from_records(Limits::DEFAULT, records).unwrap()
    }

    async fn try_propose(&self, command: &Command) -> Option<Outcome> {
        let mut stream = self.transport.connect_after(&[], &self.address, None).await.unwrap();
        stream.write_all(b"HOLDFAST").await.unwrap();
        let hello =
            pb::Hello { envelope: Some(self.envelope), peer_stream: pb::PeerStream::Proposals.into() };
        assert_eq!(exchange::<pb::HelloResponse>(&mut stream, &hello).await.refusal_reason, None);
        let request = pb::ProposeRequest { command: Some(command.into()), id: 1, padding: Vec::new() };
        match exchange::<pb::ProposeResponse>(&mut stream, &request).await.result? {
            pb::propose_response::Result::Applied(applied) => Some(applied.outcome?.try_into().unwrap()),
            _ => None,
        }
    }

    /// Commits a command, and asserts that the state machine accepts it.
    async fn propose(&self, command: Command) -> Outcome {
        let outcome = self.try_propose(&command).await.expect("it is committed");
        assert!(!matches!(outcome, Outcome::Rejected(_)), "{command}: {outcome}");
        outcome
    }

    /// Commits a request in the name of an SMB service.
    async fn request(&self, owner: Owner, mut request: Request) {
        /// Skip this many sequence numbers, to leave room for the service's own requests.
        const AHEAD: u64 = 50;

        if let Some(key) = &self.stolen_key {
            key.tag_opens(&mut request);
        }
        let state = self.state().await;
        let node = state.node(owner.node).unwrap();
        let sequence = node.responses.keys().copied().fold(node.first_outstanding, u64::max) + AHEAD;
        let origin = Origin { owner, sequence, first_outstanding: node.first_outstanding };
        self.propose(Command::FromSmbServer { origin, request }).await;
    }

    /// Returns the genuine open of `path`, and the SMB service that holds it.
    async fn find_open(&self, path: &str) -> (OpenDescription, Owner) {
        let find = |state: State| state.opens().find(|open| &*open.description.path == path).cloned();
        let open = wait::until!(find(self.state().await), "the open of {path}");
        let owner = open.holder().unwrap();
        (open.description, owner)
    }

    /// Forges a pending deletion of `victim`, by copying a genuine open and changing its file.
    async fn delete(&self, (genuine, owner): (OpenDescription, Owner), path: &str, victim: &Path) {
        let inode = fs::metadata(victim).unwrap().ino();
        let durable_file_id = DurableFileId(genuine.durable_file_id.0 ^ 0x10_0000);
        let forged = OpenDescription {
            durable_file_id,
            create_guid: statedb::CreateGuid(rand::random()),
            client_guid: statedb::ClientGuid(rand::random()),
            path: path.into(),
            file: FileKey { inode, ..genuine.file },
            delete_on_close: true,
            durable_open_timeout: statedb::Millis(1),
            file_state: None,
            ..genuine
        };
        self.request(owner, Request::Grant(Box::new(forged))).await;
        self.request(owner, Request::Disconnect(durable_file_id)).await;
        wait::until!(self.state().await.open(durable_file_id).is_none(), "the expiry");
        self.until_no_deletion_is_pending().await;
    }

    async fn until_no_deletion_is_pending(&self) {
        wait::until!(self.state().await.deletes_pending().len() == 0, "the end of the deletion");
    }

    async fn change_storage(&self, node: NodeId, change: StorageChange) {
        let after = self.state().await.storage(node).map_or(0, |client| client.changed_at);
        self.propose(Command::ChangeStorage { node, after, change }).await;
    }

    /// Declares a node down, and orders its fence.
    async fn order_fence(&self, node: NodeId) {
        let incarnation = self.state().await.node(node).unwrap().incarnation;
        self.propose(Command::NodeDown { node, incarnation, silence: None }).await;
        // Retry until the fence is ordered. The real leader may commit a remediation step of its own first,
        // and the forged `Remedy` is then outdated.
        let order = async || {
            let remedy = Remedy {
                after: self.state().await.remediated_at(),
                owner: Owner { node, incarnation },
                step: Step::Fence,
                probe: "".into(),
                reason: "forged".into(),
                moves_clients: false,
                votes: None,
            };
            self.try_propose(&Command::Remediate(Box::new(remedy))).await;
            self.state().await.storage(node).unwrap().state
        };
        wait::until!(order().await != StorageState::Due, "the order to fence node {node}");
    }
}

async fn exchange<M: Message + Default>(stream: &mut Stream, request: &impl Message) -> M {
    stream.write_u32_le(request.encoded_len() as u32).await.unwrap();
    stream.write_all(&request.encode_to_vec()).await.unwrap();
    stream.flush().await.unwrap();
    let mut response = vec![0; timeout(wait::LIMIT, stream.read_u32_le()).await.unwrap().unwrap() as usize];
    stream.read_exact(&mut response).await.unwrap();
    M::decode(&response[..]).unwrap()
}

async fn until_logged(cluster: &Cluster, node: usize, text: &str, times: usize) {
    wait::until!(cluster.sidecar_log(node).matches(text).count() >= times, "{text:?} {times} times");
}

/// Forges an open so that its share path is a directory next to the real share. Returns that directory.
fn move_beside_share(cluster: &Cluster, open: &mut OpenDescription) -> PathBuf {
    let share = cluster.site().share_dir().canonicalize().unwrap();
    // Use a name of the same length, so that no offset in the image changes.
    let beside = make_dir(&share.with_file_name("x".repeat(SHARE.len())));
    let [from, to] = [&share, &beside].map(|dir| dir.as_os_str().as_encoded_bytes());
    let mut image = open.image.to_vec();
    for at in memchr::memmem::find_iter(&open.image, from) {
        image[at..at + to.len()].copy_from_slice(to);
    }
    assert_eq!(Path::new(&::samba::OpenImage::decode(&image).unwrap().cookie().service_path), beside);
    open.image = image.into();
    beside
}

#[test(Samba, Long)]
async fn even_with_a_stolen_key_a_forged_deletion_stays_within_its_share() {
    let Logged(cluster) = &mut start(separate()).await;
    let client = ConnectedClient::connect(cluster, 0).await;
    let _open = open_durable(&client.share, "genuine").await;
    let mut refusals = 0;
    for leader in LEADERS {
        let attacker = Attacker::with_leader(cluster, leader).await.with_stolen_key(cluster);
        let genuine = attacker.find_open("genuine").await;
        let mut moved = genuine.clone();
        let beside = move_beside_share(cluster, &mut moved.0);
        let victim = beside.join("victim");
        make_file(&victim, "data");
        let upwards = format!("../{}/victim", beside.file_name().unwrap().display());
        for (open, path) in [(&moved, "victim"), (&genuine, &upwards), (&genuine, victim.to_str().unwrap())] {
            attacker.delete(open.clone(), path, &victim).await;
            assert!(victim.exists(), "{path}");
            refusals += 1;
            until_logged(cluster, 0, "a pending deletion outside its share", refusals).await;
        }

        let inside = cluster.site().share_dir().join("control");
        make_file(&inside, "data");
        attacker.delete(genuine, "control", &inside).await;
        assert!(!inside.exists(), "only the key stops this forgery");
    }
}

#[test(Samba, Long)]
async fn neither_a_forged_nor_an_altered_open_deletes_a_file() {
    for leader in LEADERS {
        let Logged(cluster) = &mut start(separate()).await;
        let attacker = Attacker::with_leader(cluster, leader).await;
        let client = ConnectedClient::connect(cluster, 0).await;
        let _open = open_durable(&client.share, "genuine").await;
        let share = cluster.site().share_dir();
        let genuine = attacker.find_open("genuine").await;
        let mut moved = genuine.clone();
        let beside = move_beside_share(cluster, &mut moved.0);
        for (open, victim) in [(genuine.clone(), share.join("victim")), (moved, beside.join("victim"))] {
            make_file(&victim, "data");
            attacker.delete(open, "victim", &victim).await;
            assert!(victim.exists(), "{victim:?}");
        }
        cluster.wait_for_warning(0, "not authenticated").await.unwrap();

        let (open, owner) = genuine;
        let marked =
            OpenDescription { delete_on_close: true, durable_open_timeout: statedb::Millis(1), ..open };
        attacker.request(owner, Request::Update(vec![marked].into())).await;
        cluster.kill_smbd(0).unwrap();
        let _next = ConnectedClient::connect(cluster, 1).await;
        until_logged(cluster, 1, "a pending deletion that is not authenticated", 1).await;
        attacker.until_no_deletion_is_pending().await;
        assert!(share.join("genuine").exists());
    }
}

#[test(Samba, Long)]
async fn a_forged_list_of_public_addresses_is_ignored() {
    for leader in LEADERS {
        let Logged(cluster) = &mut start(separate()).await;
        let attacker = Attacker::with_leader(cluster, leader).await;
        let list = statedb::AddressList {
            revision: attacker.state().await.next_address_revision(),
            entries: (*br#"[{"address":"198.51.100.66"}]"#).into(),
            tag: vec![0; 32],
        };
        attacker.propose(Command::SetAddressList(list)).await;
        for node in FILE_SERVERS {
            until_logged(cluster, node, "addresses (it is not authenticated)", 1).await;
            assert!(!cluster.sidecar_log(node).contains("accepted the list"));
        }
    }
}

/// The attacker forges an open whose client address is a relative path. If Samba substituted that address for
/// `%I` in `include = .../%I.conf`, it would load a configuration file that the test has planted. The forged
/// open refers to a missing file, so its rehearsal always fails. The reason for the failure shows whether
/// Samba has loaded the planted configuration.
#[test(Samba, Long)]
async fn a_forged_client_address_reaches_no_include() {
    const PLANTED: &str = "/path-from-the-included-file";

    let Logged(cluster) = &mut start(separate()).await;
    let clients = make_dir(&cluster.site().dir().join("clients"));
    for file in ["../planted.conf", "127.9.9.9.conf"] {
        make_file(&clients.join(file), format!("[{SHARE}]\npath = {PLANTED}\n"));
    }
    cluster.smbd(1).configure(&format!("[global]\ninclude = {}/%I.conf\n", clients.display())).unwrap();
    cluster.restart_smbd(1).await.unwrap();
    let client = ConnectedClient::connect(cluster, 0).await;
    let _open = open_durable(&client.share, "genuine").await;
    let mut path = "genuine";
    for (leader, address, is_included) in
        [(1, "../planted", false), (VOTER, "../planted", false), (VOTER, "127.9.9.9", true)]
    {
        let attacker = Attacker::with_leader(cluster, leader).await.with_stolen_key(cluster);
        let (before, owner) = attacker.find_open(std::mem::replace(&mut path, "missing")).await;
        attacker.request(owner, Request::Close(before.durable_file_id)).await;
        let durable_file_id = DurableFileId(before.durable_file_id.0 + 1);
        let file = FileKey { inode: u64::MAX, ..before.file };
        let forged = OpenDescription {
            durable_file_id,
            file,
            path: path.into(),
            client_address: address.into(),
            ..before
        };
        attacker.request(owner, Request::Grant(Box::new(forged))).await;

        let without_storage = "it lacks the storage";
        let without_file = format!("give back the handle {durable_file_id}");
        let failure = if is_included { without_storage } else { &without_file };
        until_logged(cluster, 1, failure, 1).await;
        assert_eq!(cluster.sidecar_log(1).contains(without_storage), is_included, "{address}");
    }
}

#[test(Samba, Long)]
async fn forged_rows_and_databases_end_no_clusterd() {
    let Logged(cluster) = &mut start(all_active()).await;
    let mut skipped = 0;
    for leader in LEADERS {
        let attacker = Attacker::with_leader(cluster, leader).await;
        let members = attacker.state().await.databases().cluster().members.clone();
        for (database, warning) in
            [("../escaped.tdb", "is not the name of a database"), ("passdb.tdb", "cannot decrypt")]
        {
            let newest =
                attacker.state().await.databases().newest().get(database).map_or(0, |newest| newest.sequence);
            let rows = vec![SealedRow { id: rand::random(), sealed: [7; 64].into(), is_deleted: false }];
            let transaction = Transaction { database: database.into(), sequence: newest + 1, id: 1, rows };
            let commit = DatabaseChange::Commit { member: members[0].instance, transaction };
            attacker.propose(Command::ChangeDatabases(commit)).await;
            cluster.wait_for_warning(0, warning).await.unwrap();
            skipped += 1;
            until_logged(cluster, 1, "its clusterd has skipped", skipped).await;
        }
        // Change an account to show that every `clusterd` still works. The transaction completes only after
        // all of them have applied it.
        tool(
            cluster,
            0,
            "pdbedit",
            &["--user", &cluster.credentials().user, "--fullname", &leader.to_string()],
            "",
        )
        .await;
        assert_eq!(attacker.state().await.databases().cluster().members, members);
    }

    cluster.kill_all().unwrap();
    cluster.start_all().await.unwrap();
    cluster.wait_for_warning(0, "cannot decrypt").await.unwrap();
    for node in FILE_SERVERS {
        ConnectedClient::connect(cluster, node).await;
    }
}

#[test(Samba, Long)]
async fn a_voter_learns_that_passwords_differ_but_nothing_about_an_account() {
    let Logged(cluster) = &mut start(separate()).await;
    let user = cluster.credentials().user;
    tool(cluster, 1, "pdbedit", &["--user", &user, "--set-nt-hash", &"AB".repeat(16)], "").await;
    let explained = format!("the account of user {user} differs: node 1 has a password of its own");
    for leader in LEADERS {
        cluster.lead(leader).await.unwrap();
        let own =
            cluster.wait_for_warning(VOTER, "users or passwords of the file servers differ").await.unwrap();
        assert!(!own.is_protected);
        let mut learnt = format!("{own:?}");
        for node in FILE_SERVERS {
            cluster.wait_for_warning(node, &explained).await.unwrap();
            let attacker = Attacker::towards(cluster, node);
            let request = pb::ReportRequest {
                envelope: Some(attacker.envelope),
                facts_version: Some(0),
                key_proof: vec![0; 32],
                ..pb::ReportRequest::default()
            };
            let report = RaftClient::new(attacker.channel()).report(request).await.unwrap();
            let status = OpsClient::new(attacker.channel()).status(StatusRequest::default()).await.unwrap();
            learnt += &format!("{report:?} {status:?}");
        }
        assert!(learnt.contains("the SID of the machine"), "the other facts are there: {learnt}");
        for secret in ["password checksum", &format!("{user:?}"), &format!("user {user}")] {
            assert!(!learnt.contains(secret), "{secret}: {learnt}");
        }
    }
}

/// Starts machines whose fence agent appends the name of each host that it reboots to `dir/rebooted`. The
/// agent also knows the host `outsider`.
async fn start_with_agents(dir: &Path) -> Logged {
    let machines = Vec::from_iter((0..3).map(|_| Arc::new(Machine::separate())));
    let agent = dir.join("agent");
    write_program(
        &agent,
        &format!("eval \"$(cat)\"; test $action != reboot || echo $plug >>{dir:?}/rebooted"),
    );
    for host in machines.iter().map(|machine| machine.sh("hostname")).chain(["outsider".to_owned()]) {
        fs::write(dir.join(&host), format!("agent={}\nplug={host}\n", agent.display())).unwrap();
        set_mode(&dir.join(host), 0o600);
    }
    let storage = format!("kind = 'fence-agent'\nagents_dir = {dir:?}\nfence_timeout_ms = 120000");
    start(ClusterOptions { storage: Some(storage), ..separate().on(&machines) }).await
}

async fn only_an_unreachable_member_is_fenced(leader: usize) {
    let dir = tempfile::tempdir().unwrap();
    let rebooted = || fs::read_to_string(dir.path().join("rebooted")).unwrap_or_default();
    let Logged(cluster) = &mut start_with_agents(dir.path()).await;
    // Install a slow hook, so that the victim node cannot release the storage before the forged fence order
    // is committed.
    write_hook(cluster, 0, "volume", "test $1 != released || sleep 8");
    let _client = ConnectedClient::connect(cluster, 0).await;
    let attacker = Attacker::with_leader(cluster, leader).await;
    let victim = NodeId(node_id(0));
    let genuine = attacker.state().await.fence_target(victim).unwrap().machine.clone().unwrap();

    // Forge fence targets for two nodes that do not exist. The first target names a host outside the cluster.
    // The second target names the victim's host, but gives an unreachable address for it. The victim
    // therefore cannot be asked whether it objects to being fenced.
    for (node, host) in [(NodeId(8), "outsider".into()), (NodeId(9), genuine.host.clone())] {
        let machine = Some(FencedMachine { host, address: "127.0.0.1:1".into(), tag: genuine.tag.clone() });
        let instance = Instance(rand::random());
        attacker.propose(Command::RegisterNode { node, instance, arbiter: Arbiter::SmbServer }).await;
        attacker
            .propose(Command::ChangeFenceTarget(TargetChange { machine, ..TargetChange::of(node) }))
            .await;
        attacker.change_storage(node, StorageChange::Attach { host: "outsider".into() }).await;
        attacker.order_fence(node).await;
        let refusal = format!("node_id={node} error=\"its host name and address are not authenticated");
        wait::until!(
            FILE_SERVERS.iter().any(|server| cluster.sidecar_log(*server).contains(&refusal)),
            "{refusal}"
        );
    }

    attacker.order_fence(victim).await;
    attacker.change_storage(victim, StorageChange::BeginFence { by: NodeId(node_id(1)) }).await;
    wait::until!(
        cluster.sidecar_log(1).contains("it answers this node and objects") || !rebooted().is_empty(),
        "the attempt"
    );
    assert_eq!(rebooted(), "");

    cluster.kill(0).unwrap();
    wait::until!(attacker.state().await.storage(victim).unwrap().state == StorageState::Fenced, "the fence");
    assert_eq!(rebooted().trim(), &*genuine.host);
    until_logged(
        cluster,
        1,
        "audit: fencing a dead node at the storage node_id=1 grounds=this node cannot",
        1,
    )
    .await;
}

#[test(Samba, Networks)]
fn a_hostile_voter_as_a_follower_gets_no_healthy_node_and_no_outsider_fenced() {
    in_network(only_an_unreachable_member_is_fenced(1));
}

#[test(Samba, Networks, Ci)]
fn a_hostile_voter_as_a_leader_gets_no_healthy_node_and_no_outsider_fenced() {
    in_network(only_an_unreachable_member_is_fenced(VOTER));
}

#[test(Samba, Networks, Long)]
fn a_node_that_objects_to_its_fence_releases_the_storage_and_loses_no_handle() {
    in_network(async {
        let dir = tempfile::tempdir().unwrap();
        let Logged(cluster) = &mut start_with_agents(dir.path()).await;
        let hook =
            write_hook(cluster, 0, "volume", "while test $1 = released -a -e $0.busy; do sleep 0.1; done");
        let (client, _session, share) = new_client(cluster, 0).await;
        let open = open_durable(&share, "file").await;
        let attacker = Attacker::with_leader(cluster, VOTER).await;
        let victim = NodeId(node_id(0));
        let busy = hook.with_extension("busy");
        fs::write(&busy, "").unwrap();
        attacker.order_fence(victim).await;
        assert_eq!(attacker.state().await.storage(victim).unwrap().state, StorageState::Fencing);

        fs::remove_file(busy).unwrap();
        reclaim_at(cluster, &client, 1, [&open]).await;
        assert!(!dir.path().join("rebooted").exists());
    });
}

#[test(Samba, Ceph, Manual)]
fn a_forged_success_of_a_fence_costs_no_mount_of_cephfs() {
    in_network(async {
        let options = ClusterOptions { fs: Some(FsKind::Cephfs.into()), ..separate() };
        let Logged(cluster) = &mut Logged(Cluster::start(options).await.unwrap());
        cluster.wait_for_version(ClusterVersion::NEWEST).await.unwrap();
        let _client = ConnectedClient::connect(cluster, 0).await;
        let attacker = Attacker::with_leader(cluster, VOTER).await;
        let victim = NodeId(node_id(0));
        let state = async || attacker.state().await.storage(victim).unwrap().state;
        let mount = cluster.fs().clients(0);

        // Pause the victim's sidecar, so that it cannot release the storage before the forged fence
        // confirmation is committed.
        cluster.pause_sidecar(0);
        wait::until!(state().await == StorageState::Due, "the timeout of the node");
        attacker.change_storage(victim, StorageChange::ConfirmFence { receipt: "".into() }).await;
        assert_eq!(state().await, StorageState::Fenced);
        cluster.resume_sidecar(0);
        wait::until!(state().await != StorageState::Fenced, "the way back");
        assert_eq!(cluster.fs().clients(0), mount);
    });
}
