//! Sends invalid requests and unexpected connections to the gRPC API that the sidecar offers to SMB servers
//! other than Samba.

use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;

use proto::pb::handles::v1 as pb;
use proto::pb::handles::v1::handle_request::Request;
use proto::pb::handles::v1::handle_response::Result as Said;
use proto::pb::handles::v1::handle_service_client::HandleServiceClient;
use runner::wait;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};

use crate::hostile_peers::{Lonely, assert_refused};
use crate::sidecar::{Sidecar, Site, assert_says, refused};

pub(crate) fn attach(start: u8) -> pb::AttachRequest {
    pb::AttachRequest { instance: vec![start; 16] }
}

/// Attaches to the sidecar as an SMB server. Returns the server's incarnation and its event stream. Dropping
/// the stream detaches the server.
pub(crate) async fn attached(
    client: &mut HandleServiceClient<Channel>,
    request: pb::AttachRequest,
) -> (u64, Streaming<pb::AttachEvent>) {
    let mut events = client.attach(request).await.expect("a stream").into_inner();
    let event = events.message().await.expect("an event").and_then(|event| event.event);
    let Some(pb::attach_event::Event::Attached(attached)) = event else { panic!("{event:?}") };
    (attached.incarnation, events)
}

/// Makes one request on a stream of its own. Returns its answer, or the error that has ended the stream.
pub(crate) async fn ask(
    client: &mut HandleServiceClient<Channel>,
    incarnation: u64,
    wanted: Request,
) -> Result<pb::FinalResponse, Status> {
    let requests = tokio_stream::iter([request(incarnation, 1, Some(wanted))]);
    let response = client.handle(requests).await?.into_inner().message().await?;
    match response.and_then(|response| response.result) {
        Some(Said::FinalResponse(answer)) => Ok(answer),
        other => panic!("{other:?}"),
    }
}

fn request(incarnation: u64, request_id: u64, request: Option<Request>) -> pb::HandleRequest {
    pb::HandleRequest { incarnation, request_id, request }
}

// This test needs a runtime with a second thread, which drives the connection while `wait_for_log` blocks.
#[test(Ci)]
async fn an_smb_server_that_may_not_attach_or_ask_is_told_why() {
    let site = Site::alone();
    let mut sidecar = site.form_cluster();
    let mut client = HandleServiceClient::new(site.connect().await);

    let short = pb::AttachRequest { instance: vec![1, 2, 3] };
    assert_refused(client.attach(short).await, Code::InvalidArgument, &["AttachRequest.instance", "3"]);
    let close = ask(&mut client, 1, Request::Close(1)).await;
    assert_refused(close, Code::FailedPrecondition, &["not attached", "stop serving"]);
    let list = pb::ListShareRequest { incarnation: 1, share: "data".to_owned() };
    assert_refused(client.list_share(list).await, Code::FailedPrecondition, &["not attached"]);

    let (_, events) = attached(&mut client, attach(1)).await;
    assert_refused(
        client.attach(attach(2)).await,
        Code::FailedPrecondition,
        &["another SMB server is attached to this sidecar"],
    );

    // Another server can attach when this one has left.
    drop(events);
    sidecar.wait_for_log("SMB server detached");
    client.attach(attach(2)).await.expect("a stream");
    sidecar.assert_lives();
}

#[test]
async fn a_stream_continues_after_an_invalid_request() {
    let site = Site::alone();
    let mut sidecar = site.form_cluster();
    let mut client = HandleServiceClient::new(site.connect().await);
    let (incarnation, _events) = attached(&mut client, attach(1)).await;
    let requests = [
        request(incarnation, 1, None),
        request(incarnation, 2, Some(Request::Grant(Box::default()))),
        request(incarnation, 3, Some(Request::ReleaseShare("x".repeat(1024 * 1024)))),
        // The request is well-formed, so it reaches the cluster, which finds no such open.
        request(incarnation, 4, Some(Request::Close(4))),
    ];
    let stream = client.handle(tokio_stream::iter(requests)).await.expect("a stream");
    let mut stream = stream.into_inner();
    let mut answers = Vec::new();
    while let Some(response) = stream.message().await.expect("the stream goes on to its end") {
        answers.push((response.request_id, response.result.expect("it says something")));
    }
    answers.sort_by_key(|(request_id, _)| *request_id);
    let [(1, Said::Refused(empty)), (2, Said::Refused(grant)), (3, Said::Refused(large)), rest @ ..] =
        answers.as_slice()
    else {
        panic!("{answers:?}")
    };
    assert_says(&empty.reason, &["HandleRequest.request"]);
    assert_says(&grant.reason, &["OpenDescription."]);
    assert_says(&large.reason, &["1048576"]);
    let [(4, Said::FinalResponse(close))] = rest else { panic!("{rest:?}") };
    assert_ne!(close.ntstatus, 0);
    assert_says(&close.reason, &["4"]);
    sidecar.assert_lives();
}

#[test]
async fn some_errors_end_the_stream_with_the_reason() {
    let site = Site::alone();
    let mut sidecar = site.form_cluster();
    let mut client = HandleServiceClient::new(site.connect().await);
    let (incarnation, _events) = attached(&mut client, attach(1)).await;
    let close = || Some(Request::Close(1));
    let huge = "x".repeat(16 * 1024 * 1024);
    for (what, requests, code, expected) in [
        (
            "another incarnation",
            vec![request(incarnation + 1, 1, close())],
            Code::FailedPrecondition,
            "not attached",
        ),
        (
            // Send many requests with the same `request_id`, so that the sidecar reads one of them while it
            // has not yet answered an earlier one.
            "one number for two requests",
            (0..1000).map(|_| request(incarnation, 7, close())).collect(),
            Code::InvalidArgument,
            "request_id: 7",
        ),
        (
            "a message beyond every limit",
            vec![request(incarnation, 1, Some(Request::ReleaseShare(huge)))],
            Code::OutOfRange,
            "length too large",
        ),
    ] {
        let stream = client.handle(tokio_stream::iter(requests)).await.expect(what);
        let mut stream = stream.into_inner();
        let status = loop {
            match stream.message().await {
                Ok(Some(_)) => {}
                Ok(None) => panic!("{what}: the stream ends well"),
                Err(status) => break status,
            }
        };
        assert_eq!(status.code(), code, "{what}: {status}");
        assert_says(status.message(), &[expected]);
    }
    // The errors above have ended only their own streams, so the SMB server must still be attached.
    ask(&mut client, incarnation, Request::Close(1)).await.expect("an answer");
    sidecar.assert_lives();
}

#[test]
async fn only_one_smb_server_can_wait_for_a_quorum() {
    let node = Lonely::start().await;
    let mut client = HandleServiceClient::new(node.site.connect().await);
    let waiting = client.attach(attach(1)).await.expect("a stream");
    assert_refused(client.attach(attach(2)).await, Code::FailedPrecondition, &["is being registered"]);
    drop(waiting);
    wait::until!(client.attach(attach(2)).await, "the place of the first server");
    node.assert_well();
}

#[test(Libtdb)]
async fn a_sidecar_with_a_samba_refuses_other_smb_servers() {
    let site = Site::with_scripted_samba();
    let _sidecar = site.start();
    let mut client = HandleServiceClient::new(site.connect().await);
    assert_refused(
        client.attach(attach(1)).await,
        Code::FailedPrecondition,
        &["[samba]", "accepts no other SMB server"],
    );
}

#[test]
async fn the_unix_socket_only_serves_smb_servers_and_survives_garbage() {
    let mut site = Site::alone();
    let path = site.path("handles.sock");
    site.handle_socket = Some(path.clone());
    let mut sidecar = Sidecar::spawn_until(site.run(), "at a unix socket");
    sidecar.wait_for_log("a new cluster is formed");
    let mode = std::fs::metadata(&path).expect("it is there").permissions().mode();
    assert_eq!(mode & 0o777, 0o660);

    for bytes in [b"GET / HTTP/1.1\r\n\r\n".to_vec(), vec![0xff; 64 * 1024]] {
        let mut stream = UnixStream::connect(&path).expect("it listens");
        stream.set_read_timeout(Some(wait::LIMIT)).expect("a socket");
        // Ignore a write error, because the sidecar may close the connection before everything is sent.
        let _ = stream.write_all(&bytes);
        let _ = stream.shutdown(std::net::Shutdown::Write);
        let mut answer = Vec::new();
        if let Err(error) = stream.read_to_end(&mut answer) {
            assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
        }
    }
    let channel = Endpoint::from_shared(format!("unix:{}", path.display())).expect("a path");
    let channel = channel.connect().await.expect("it listens");
    let (_, _events) = attached(&mut HandleServiceClient::new(channel.clone()), attach(1)).await;
    let mut operator = proto::pb::ops::v1::ops_client::OpsClient::new(channel);
    let status = operator.status(proto::pb::ops::v1::StatusRequest::default()).await;
    assert_refused(
        status,
        Code::PermissionDenied,
        &["smb-server with uid", "needs the role node or operator"],
    );
    sidecar.assert_lives();
}

#[test]
fn the_unix_socket_of_another_sidecar_is_not_replaced() {
    let mut first = Site::alone();
    first.handle_socket = Some(first.path("handles.sock"));
    let mut running = Sidecar::spawn_until(first.run(), "at a unix socket");
    let mut second = Site::alone();
    second.handle_socket = first.handle_socket.clone();
    let error = refused(second.run());
    let path = first.path("handles.sock").display().to_string();
    assert_says(&error, &["another process listens on", &path, "[node] handle_socket"]);
    running.assert_lives();
    UnixStream::connect(&path).expect("the first one is still there");
}
