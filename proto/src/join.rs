//! Validated Rust types for a join token and for the messages in `proto/proto/join.proto`.

use std::fmt;
use std::str::FromStr;

use data_encoding::HEXLOWER;

use crate::WireError;
use crate::convert::required;
use crate::pb::join::v1::{self as pb, join_response};

/// The longest name or address, in bytes.
const WORD_LEN_MAX: usize = 260;

/// The tokens of release 0.3.0 lack this part, so neither release joins a cluster of the other.
const FORMAT: &str = "v2.";

/// Secret bytes. `Debug` hides them, so that they cannot end up in a log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Secret<const N: usize>(pub [u8; N]);

impl<const N: usize> fmt::Debug for Secret<N> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// A join token, which holds everything that a machine needs to join the cluster. It is written as
/// `ROLE.FORMAT.SECRET.FINGERPRINT@HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// Whether the machine that presents this token asks to join as a file server. The node that receives the
    /// join request checks this against its own record of the token.
    pub is_file_server: bool,
    /// Authenticates the machine.
    pub secret: Secret<16>,
    /// The SHA-256 hash of the cluster's CA certificate, by which the joining machine authenticates the
    /// cluster.
    pub fingerprint: [u8; 32],
    /// The address of the node that holds the CA, as `host:port`.
    pub address: String,
}

/// The error for text that is not a valid token. It does not include the text, which may contain a secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "this is not a whole token: copy it exactly as `holdfast token create` has printed it. A cluster that \
     runs Holdfast 0.3.0 has other tokens, and must be upgraded first"
)]
pub struct NotAToken;

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = if self.is_file_server { "file-server" } else { "voter" };
        let secret = HEXLOWER.encode(&self.secret.0);
        write!(f, "{role}.{FORMAT}{secret}.{}@{}", HEXLOWER.encode(&self.fingerprint), self.address)
    }
}

impl FromStr for Token {
    type Err = NotAToken;

    fn from_str(text: &str) -> Result<Self, NotAToken> {
        let (role, rest) = text.trim().split_once('.').ok_or(NotAToken)?;
        let rest = rest.strip_prefix(FORMAT).ok_or(NotAToken)?;
        let (secret, rest) = rest.split_once('.').ok_or(NotAToken)?;
        let (fingerprint, address) = rest.split_once('@').ok_or(NotAToken)?;
        let has_port = address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        if !matches!(role, "file-server" | "voter") || !is_word(address) || !has_port {
            return Err(NotAToken);
        }
        Ok(Self {
            is_file_server: role == "file-server",
            secret: Secret(from_hex(secret)?),
            fingerprint: from_hex(fingerprint)?,
            address: address.to_owned(),
        })
    }
}

/// A validated [`pb::JoinRequest`]. See that message for details of the fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The secret of the token.
    pub secret: Secret<16>,
    /// Whether the machine asks to be a file server rather than a voter.
    pub is_file_server: bool,
    /// A secret that stays the same when the machine retries, so that the server recognises the retry.
    pub attempt: Secret<32>,
    /// The machine that wants to join. `None` if an existing member only asks for the file servers' key.
    pub applicant: Option<Applicant>,
    /// Whether the machine only asks for a [`pb::Preview`].
    pub is_preview: bool,
}

/// A machine that wants to become a node. Its name and address are short and printable, so they are safe to
/// log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applicant {
    /// The machine's name.
    pub name: String,
    /// The machine's address, as `host:port`.
    pub address: String,
    /// The machine's public key, as an uncompressed point on the curve P-256.
    pub public_key: [u8; 65],
}

impl From<&Request> for pb::JoinRequest {
    fn from(request: &Request) -> Self {
        Self {
            secret: request.secret.0.into(),
            is_file_server: request.is_file_server,
            attempt: request.attempt.0.into(),
            is_preview: request.is_preview,
            expired: None,
            applicant: request.applicant.clone().map(|Applicant { name, address, public_key }| {
                pb::Applicant { name, address, public_key: public_key.into() }
            }),
        }
    }
}

impl TryFrom<pb::JoinRequest> for Request {
    type Error = WireError;

    fn try_from(request: pb::JoinRequest) -> Result<Self, WireError> {
        let applicant = request.applicant.map(|pb::Applicant { name, address, public_key }| {
            require(is_word(&name), "Applicant", "name")?;
            require(is_word(&address), "Applicant", "address")?;
            let public_key = array(&public_key, "Applicant", "public_key")?;
            Ok::<_, WireError>(Applicant { name, address, public_key })
        });
        Ok(Self {
            secret: Secret(array(&request.secret, "JoinRequest", "secret")?),
            is_file_server: request.is_file_server,
            attempt: Secret(array(&request.attempt, "JoinRequest", "attempt")?),
            applicant: applicant.transpose()?,
            is_preview: request.is_preview,
        })
    }
}

/// Why a request is not granted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// A retry will not help until an administrator has fixed the cause.
    #[error("{0}")]
    Final(String),
    /// A retry may succeed.
    #[error("{0}")]
    Temporary(String),
}

/// A validated [`pb::JoinResponse`]. If it contains a `Welcome` message, validation has ensured that the node
/// list includes the new node, and that the NetBIOS name is safe to write into `smb.conf`.
#[derive(Clone, Debug, PartialEq)]
pub struct Response(pub Result<pb::Grant, Refusal>);

impl From<&Response> for pb::JoinResponse {
    fn from(response: &Response) -> Self {
        let result = match response.0.clone() {
            Ok(grant) => join_response::Result::Grant(grant),
            Err(Refusal::Final(why)) => join_response::Result::Refused(why),
            Err(Refusal::Temporary(why)) => join_response::Result::Unavailable(why),
        };
        Self { result: Some(result) }
    }
}

impl TryFrom<pb::JoinResponse> for Response {
    type Error = WireError;

    fn try_from(response: pb::JoinResponse) -> Result<Self, WireError> {
        Ok(Self(match required("JoinResponse", "result", response.result)? {
            join_response::Result::Grant(grant) => {
                grant.welcome.iter().try_for_each(check_welcome)?;
                Ok(grant)
            }
            join_response::Result::Refused(why) => Err(Refusal::Final(why)),
            join_response::Result::Unavailable(why) => Err(Refusal::Temporary(why)),
            join_response::Result::Renewed(_) => {
                return Err(WireError::invalid("JoinResponse", "result", "answers another request"));
            }
        }))
    }
}

fn check_welcome(welcome: &pb::Welcome) -> Result<(), WireError> {
    require(welcome.cluster_id != 0, "Welcome", "cluster_id")?;
    require(welcome.nodes.iter().any(|node| node.id == welcome.node_id), "Welcome", "nodes")?;
    let name = &required("Welcome", "site", welcome.site.as_ref())?.netbios_name;
    require(!name.contains(|c: char| c.is_control() || c == '\\'), "Site", "netbios_name")
}

fn require(holds: bool, message: &'static str, field: &'static str) -> Result<(), WireError> {
    holds.then_some(()).ok_or_else(|| WireError::invalid(message, field, "is not valid"))
}

fn array<const N: usize>(
    bytes: &[u8],
    message: &'static str,
    field: &'static str,
) -> Result<[u8; N], WireError> {
    bytes.try_into().map_err(|_| WireError::invalid(message, field, format!("must have {N} bytes")))
}

fn from_hex<const N: usize>(text: &str) -> Result<[u8; N], NotAToken> {
    HEXLOWER.decode(text.as_bytes()).ok().and_then(|bytes| bytes.try_into().ok()).ok_or(NotAToken)
}

fn is_word(text: &str) -> bool {
    (1..=WORD_LEN_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
}
