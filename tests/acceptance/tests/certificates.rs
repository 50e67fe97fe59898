//! Tests which certificates a node accepts, and what happens when certificates change while the node is
//! running.

use std::{sync::Arc, time::SystemTime};

use daemon::config::Config;
use holdfast::connect::Target;
use pki::{
    Authority,
    tls::{self, CA_FILE, CERTIFICATE_FILE, KEY_FILE, REVOKED_FILE},
};
use proto::pb::{
    handles::v1::{AttachRequest, handle_service_client::HandleServiceClient},
    ops::v1::{ChangeSettingsRequest, Setting, StatusRequest, ops_client::OpsClient},
    raft::v1 as raft,
    raft::v1::raft_client::RaftClient,
};
use statedb::ClusterVersion;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time,
};
use tokio_rustls::{
    TlsConnector,
    client::TlsStream,
    rustls::{
        ClientConfig, RootCertStore,
        pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    },
};
use tonic::{Code, Status, transport::Channel};

use crate::prelude::*;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// The message that a node logs after reloading its certificates.
const READ_AGAIN: &str = "the certificates were read again";

/// All steps share one cluster, because starting it takes longer than the checks do.
#[test(Ci)]
async fn only_valid_certificates_are_accepted_and_they_change_while_the_nodes_run() {
    let mut cluster = Cluster::start(without_samba()).await.unwrap();
    callers_without_a_valid_certificate_are_refused(&mut cluster).await;
    each_role_has_its_rights(&cluster).await;
    a_node_speaks_only_for_itself(&cluster).await;
    a_flood_of_connections_disturbs_nobody(&mut cluster).await;
    unusable_files_are_reported_and_the_earlier_ones_stay_in_use(&mut cluster).await;
    a_certificate_is_replaced_and_the_old_one_revoked(&mut cluster).await;
    a_node_with_a_revoked_certificate_is_excluded(&mut cluster).await;
}

/// The test reads the stream limit from the node's HTTP/2 settings. Trying to exceed the limit would be
/// unreliable, because the client might be too slow.
#[test(Long)]
async fn http2_allows_a_viewer_few_streams_and_an_smb_server_many() {
    /// The preface of a client, with an empty SETTINGS frame (RFC 9113, 3.4).
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    /// The identifier of the HTTP/2 setting that limits concurrent streams (RFC 9113, 6.5.2).
    const SETTINGS_MAX_CONCURRENT_STREAMS: [u8; 2] = [0, 3];

    let cluster = Cluster::start(without_samba()).await.unwrap();
    for (name, streams) in [("viewer-x", 32_u32), ("operator-x", 32), ("smb-server-x", 8192)] {
        let mut stream = open(&cluster, Some(&certificate(&cluster, name))).await;
        stream.write_all(PREFACE).await.unwrap();

        // The first frame of a server is SETTINGS.
        let mut header = [0; 9];
        time::timeout(wait::LIMIT, stream.read_exact(&mut header)).await.unwrap().unwrap();
        let mut settings = vec![0; u16::from_be_bytes([header[1], header[2]]).into()];
        time::timeout(wait::LIMIT, stream.read_exact(&mut settings)).await.unwrap().unwrap();

        let limit =
            settings.chunks(6).find_map(|setting| setting.strip_prefix(&SETTINGS_MAX_CONCURRENT_STREAMS));
        assert_eq!(limit, Some(&streams.to_be_bytes()[..]), "{name}");
    }
}

/// Makes a certificate that expires at `until`, and returns its directory.
fn issue(authority: &Authority, name: &str, until: SystemTime) -> PathBuf {
    authority.issue(&name.parse().unwrap(), until).unwrap()
}

/// A TLS connection to node 0 with any certificate, or with none.
async fn open(cluster: &Cluster, certificate: Option<&Path>) -> TlsStream<TcpStream> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(cluster.authority().dir().join(CA_FILE)).unwrap()).unwrap();
    let client = ClientConfig::builder_with_provider(tls::provider());
    let client = client.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let client = match certificate {
        None => client.with_no_client_auth(),
        Some(dir) => {
            let chain = vec![CertificateDer::from_pem_file(dir.join(CERTIFICATE_FILE)).unwrap()];
            let key = PrivateKeyDer::from_pem_file(dir.join(KEY_FILE)).unwrap();
            client.with_client_auth_cert(chain, key).unwrap()
        }
    };
    let stream = TcpStream::connect(cluster.address(0)).await.unwrap();
    let name = ServerName::try_from("node-1.holdfast").unwrap();
    TlsConnector::from(Arc::new(client)).connect(name, stream).await.unwrap()
}

/// Connects to node 0 with this certificate, and returns the error with which the connection is refused.
async fn refusal(cluster: &Cluster, certificate: Option<&Path>) -> String {
    // Read from the connection to get the error. A TLS client learns that its certificate was refused only
    // after it has completed its part of the handshake.
    open(cluster, certificate).await.read_u8().await.unwrap_err().to_string()
}

/// A gRPC connection to node 0 with this certificate.
async fn connect(cluster: &Cluster, certificate: &Path) -> Channel {
    let target = Target { tls: Some(certificate.to_owned()), ..plain(cluster) };
    target.connect().await.unwrap().channel
}

/// A target that connects to node 0 without a certificate.
fn plain(cluster: &Cluster) -> Target {
    Target { address: Some(cluster.address(0).to_string()), tls: None, config: PathBuf::new() }
}

async fn callers_without_a_valid_certificate_are_refused(cluster: &mut Cluster) {
    let foreign = Authority::at(&cluster.authority().dir().join("foreign"));
    foreign.init().unwrap();
    let foreign = issue(&foreign, "operator-x", SystemTime::now() + DAY);
    let expired = issue(cluster.authority(), "operator-late", SystemTime::now() - Duration::from_secs(60));
    for (certificate, alert) in
        [(None, "CertificateRequired"), (Some(&foreign), "UnknownCA"), (Some(&expired), "CertificateExpired")]
    {
        let refusal = refusal(cluster, certificate.map(PathBuf::as_path)).await;
        assert!(refusal.contains(alert), "{alert}: {refusal}");
    }

    let plain = plain(cluster).connect().await.unwrap();
    plain.ops().status(StatusRequest::default()).await.expect_err("it is plain text");
    cluster.wait_for_log(0, "WARN audit: refused who=127.0.0.1 what=\"a connection\"").await.unwrap();
}

async fn change(channel: Channel) -> Result<(), Status> {
    let settings = vec![Setting { name: "locks_max".to_owned(), value: 3000 }];
    OpsClient::new(channel).change_settings(ChangeSettingsRequest { settings }).await.map(drop)
}

async fn each_role_has_its_rights(cluster: &Cluster) {
    let [operator, viewer, server] =
        ["operator-x", "viewer-x", "smb-server-x"].map(|name| certificate(cluster, name));
    change(connect(cluster, &operator).await).await.unwrap();
    let expected = "audit: changing call who=operator-x from 127.0.0.1 \
                    what=\"/holdfast.ops.v1.Ops/ChangeSettings\" result=\"locks_max=3000\"";
    wait::until!(cluster.sidecar_log(0).contains(expected), "{expected}");

    let viewer_channel = connect(cluster, &viewer).await;
    OpsClient::new(viewer_channel.clone()).status(StatusRequest::default()).await.unwrap();
    let refused = change(viewer_channel.clone()).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    assert_eq!(refused.message(), "viewer-x from 127.0.0.1 may not do this: it needs the role operator");

    let attach = AttachRequest { instance: vec![1; 16] };
    let refused = HandleServiceClient::new(viewer_channel).attach(attach.clone()).await.unwrap_err();
    assert_eq!(refused.code(), Code::PermissionDenied);
    let mut server = HandleServiceClient::new(connect(cluster, &server).await);
    let mut events = server.attach(attach).await.unwrap().into_inner();
    assert!(events.message().await.unwrap().is_some(), "it is attached");

    // Try to open a peer stream, which only nodes may do.
    let mut peer_stream = open(cluster, Some(&viewer)).await;
    peer_stream.write_all(b"HOLDFAST").await.unwrap();
    peer_stream.read_u8().await.expect_err("it is closed");
}

async fn a_node_speaks_only_for_itself(cluster: &Cluster) {
    let node_2 = cluster.tls_dir(1);
    let mut client = RaftClient::new(connect(cluster, &node_2).await);
    let cluster =
        cluster::identity::checksum(&Config::load(cluster.config_file(0)).unwrap().cluster.name).into();
    let mut ask = async |from| {
        let newest_version = ClusterVersion::NEWEST.0;
        let envelope = raft::Envelope { cluster, from, to: 1, newest_version, ..raft::Envelope::default() };
        client
            .settled(raft::SettledRequest { envelope: Some(envelope), durable_file_id: 1, ..<_>::default() })
            .await
    };
    ask(2).await.expect("its own id");
    let refused = ask(3).await.expect_err("the id of another node");
    assert_eq!(refused.code(), Code::PermissionDenied);
    assert_eq!(
        refused.message(),
        "a message that names node 3 as its sender comes from node-2 from 127.0.0.1"
    );
}

async fn a_flood_of_connections_disturbs_nobody(cluster: &mut Cluster) {
    const CONNECTIONS: usize = 500;
    let operator = certificate(cluster, "operator-x");
    let before = cluster.status(0).await.unwrap();
    let mut flood = Vec::new();
    for number in 0..CONNECTIONS {
        let mut stream = TcpStream::connect(cluster.address(0)).await.unwrap();
        if number % 2 == 0 {
            // Ignore the error: the node may have closed the connection already.
            let _ = stream.write_all(b"\x16\x03\x01\x02\x00\x01").await;
        }
        flood.push(stream);
    }
    OpsClient::new(connect(cluster, &operator).await).status(StatusRequest::default()).await.unwrap();
    let sidecar = cluster.sidecar_processes(0)[0];
    let descriptors = fs::read_dir(format!("/proc/{sidecar}/fd")).unwrap().count();
    assert!(descriptors < CONNECTIONS / 2, "{descriptors}");
    let after = cluster.status(0).await.unwrap();
    assert_eq!((after.term, after.leader), (before.term, before.leader), "there was an election");
}

async fn unusable_files_are_reported_and_the_earlier_ones_stay_in_use(cluster: &mut Cluster) {
    let operator = certificate(cluster, "operator-x");
    let file = cluster.tls_dir(0).join(CERTIFICATE_FILE);
    let good = fs::read(&file).unwrap();
    fs::copy(operator.join(CERTIFICATE_FILE), &file).unwrap();
    let is_reported = |status: &StatusResponse| {
        status.warnings.iter().any(|warning| warning.ends_with("the earlier certificates stay in use"))
    };
    cluster.wait_until("a warning", 0, is_reported).await.unwrap();
    OpsClient::new(connect(cluster, &operator).await).status(StatusRequest::default()).await.unwrap();
    fs::write(&file, good).unwrap();
    cluster.wait_until("no warning", 0, |status| !is_reported(status)).await.unwrap();
}

/// Copies the list of revoked certificates to these nodes.
async fn revoke(cluster: &mut Cluster, nodes: &[usize]) {
    let pki = cluster.authority().dir().to_owned();
    for node in nodes {
        let seen = cluster.sidecar_log(*node).matches(READ_AGAIN).count();
        fs::copy(pki.join(REVOKED_FILE), cluster.tls_dir(*node).join(REVOKED_FILE)).unwrap();
        wait::until!(
            cluster.sidecar_log(*node).matches(READ_AGAIN).count() > seen,
            "node {node} to read the list"
        );
    }
}

async fn a_certificate_is_replaced_and_the_old_one_revoked(cluster: &mut Cluster) {
    let former = certificate(cluster, "operator-former");
    let names = ["node-2", "operator-former"].map(|name| name.parse().unwrap());
    cluster.authority().revoke(&names).unwrap();
    let new = certificate(cluster, "node-2");
    for file in [KEY_FILE, CERTIFICATE_FILE] {
        fs::rename(new.join(file), cluster.tls_dir(1).join(file)).unwrap();
    }
    cluster.wait_for_log(1, READ_AGAIN).await.unwrap();
    revoke(cluster, &[0, 2]).await;

    cluster.wait_for_log(0, "the certificate of the other end was revoked").await.unwrap();
    for node in 0..cluster.len() {
        let all_are_reachable = |status: &StatusResponse| {
            status.leader.is_some() && status.nodes.iter().all(|node| node.is_reachable)
        };
        cluster.wait_until("every node heard again", node, all_are_reachable).await.unwrap();
    }
    let refusal = refusal(cluster, Some(&former)).await;
    assert!(refusal.contains("CertificateRevoked"), "{refusal}");
}

async fn a_node_with_a_revoked_certificate_is_excluded(cluster: &mut Cluster) {
    cluster.authority().revoke(&["node-3".parse().unwrap()]).unwrap();
    revoke(cluster, &[0, 1]).await;
    let is_excluded = |status: &StatusResponse| {
        status.leader.is_some_and(|leader| leader != 3)
            && status.nodes.iter().all(|node| node.is_reachable == (node.node_id != 3))
    };
    for node in [0, 1] {
        cluster.wait_until("node 3 excluded", node, is_excluded).await.unwrap();
    }
}
