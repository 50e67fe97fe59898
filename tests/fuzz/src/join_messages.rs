//! Fuzzes the messages that `holdfast join` and its server receive. Each input is decoded in three ways: as a
//! token, as a request and as a response. Anybody on the network can send such a request.

use prost::Message;
use proto::join::{Applicant, Refusal, Request, Response, Secret, Token};
use proto::pb::join::v1 as pb;

use crate::Seed;
use crate::wire_conversions::{converts, message};

/// Decodes the input as a token, as a request and as a response.
pub fn check(input: &[u8]) {
    if let Ok(token) = String::from_utf8_lossy(input).parse::<Token>() {
        assert_eq!(token.to_string().parse(), Ok(token));
    }
    message::<pb::JoinRequest>(input, converts::<_, Request>);
    message::<pb::JoinResponse>(input, converts::<_, Response>);
}

/// Returns the initial fuzz inputs: a token, a join request, and responses that grant and refuse the join.
#[must_use]
pub fn seeds() -> Vec<Seed> {
    let address = || "192.0.2.2:7400".to_owned();
    let secret = Secret([1; 16]);
    let token = Token { is_file_server: true, secret, fingerprint: [2; 32], address: address() };
    let applicant = Applicant { name: "files2".to_owned(), address: address(), public_key: [4; 65] };
    let request = Request {
        secret,
        is_file_server: true,
        attempt: Secret([3; 32]),
        applicant: Some(applicant),
        is_preview: false,
    };
    let welcome = pb::Welcome {
        node_id: 2,
        cluster_id: 7,
        nodes: vec![pb::Node { id: 2, name: "files2".to_owned(), address: address() }],
        site: Some(pb::Site { netbios_name: "FILES".to_owned(), ..pb::Site::default() }),
        ..pb::Welcome::default()
    };
    let grant = pb::Grant { key: vec![5; 32], welcome: Some(welcome), preview: None };
    let response = |result| pb::JoinResponse::from(&Response(result)).encode_to_vec();
    vec![
        ("token".to_owned(), token.to_string().into_bytes()),
        ("request".to_owned(), pb::JoinRequest::from(&request).encode_to_vec()),
        ("grant".to_owned(), response(Ok(grant))),
        ("refusal".to_owned(), response(Err(Refusal::Final("expired".to_owned())))),
    ]
}
