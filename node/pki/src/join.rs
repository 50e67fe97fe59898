//! The protocol by which a new machine joins the cluster. The machine has a join token but no certificate
//! yet, and connects to the port of an existing node.
//!
//! The joining machine sends the byte [`MARK`], and then starts the TLS handshake. The server presents the
//! CA's own certificate, and the machine checks it against the fingerprint in the join token. So the machine
//! reveals its token only to a server that holds the CA's private key. A node's certificate is not enough to
//! pose as that server. After the handshake, one request and one response are exchanged, each prefixed with
//! its length.
//!
//! A member whose certificate has expired gets it renewed in the same way.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use prost::Message;
use proto::join::{Refusal, Request, Response, Token};
use proto::pb::join::v1 as pb;
use proto::pb::join::v1::join_response::Result as Answer;
use support::os;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::crypto::verify_tls13_signature;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    self, CertificateError, ClientConfig, DigitallySignedStruct, ServerConfig, SignatureScheme,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::Authority;
use crate::tls;

/// The first byte of a join connection. No other kind of connection begins with this byte.
pub const MARK: u8 = b'J';

/// Timeout for a whole join exchange. It is generous, because the server may have to commit a membership
/// change and run `testparm` before it responds.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// The maximum message sizes in bytes. The request limit is small, because anybody can send a request. A
/// response needs room for a configuration and a revocation list.
const REQUEST_LEN_MAX: u32 = 4096;
const RESPONSE_LEN_MAX: u32 = 4 << 20;

/// A request of a machine that is not authenticated, with the channel for the response.
#[derive(Debug)]
pub enum Call {
    /// Its token is not verified yet.
    Join(Request, oneshot::Sender<Response>),
    /// The response is a certificate in PEM.
    Renew(pb::Expired, oneshot::Sender<anyhow::Result<String>>),
}

/// The SHA-256 of some bytes.
#[must_use]
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let digest = ring::digest::digest(&ring::digest::SHA256, bytes);
    digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Returns the fingerprints of the trusted CAs in a certificate directory. There is always at least one. In a
/// CA's own directory, the fingerprint of that CA comes first.
///
/// # Errors
///
/// Fails if the file cannot be read.
pub fn fingerprints(dir: &Path) -> anyhow::Result<Vec<[u8; 32]>> {
    let certificates = tls::read::<CertificateDer<'_>>(&dir.join(tls::CA_FILE))?;
    Ok(certificates.iter().map(|certificate| sha256(certificate)).collect())
}

/// Serves a connection that begins with [`MARK`]. Calls `refused` with the reason if the request is refused.
///
/// # Errors
///
/// Fails if the key of the CA is missing, the request is malformed, or the connection is lost.
pub async fn serve(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    authority: Authority,
    calls: &mpsc::Sender<Call>,
    refused: impl FnOnce(&str),
) -> io::Result<()> {
    stream.read_u8().await?;
    let acceptor = os::run_blocking(move || {
        let (certificate, key) = authority.credentials()?;
        acceptor(certificate, key)
    });
    let mut stream = acceptor.await.map_err(io::Error::other)?.accept(stream).await?;
    let request: pb::JoinRequest = receive(&mut stream, REQUEST_LEN_MAX).await?;
    if let Some(expired) = request.expired {
        let (respond, response) = oneshot::channel();
        calls.send(Call::Renew(expired, respond)).await.map_err(io::Error::other)?;
        let renewed = response.await.map_err(io::Error::other)?;
        let result = renewed.map_or_else(|error| Answer::Refused(format!("{error:#}")), Answer::Renewed);
        if let Answer::Refused(why) = &result {
            refused(&format!("its expired certificate is not renewed: {why}"));
        }
        send(&mut stream, &pb::JoinResponse { result: Some(result) }).await?;
        return stream.shutdown().await;
    }
    let response = match Request::try_from(request) {
        Ok(request) => {
            let (respond, response) = oneshot::channel();
            calls.send(Call::Join(request, respond)).await.map_err(io::Error::other)?;
            response.await.map_err(io::Error::other)?
        }
        Err(error) => Response(Err(Refusal::Final(error.to_string()))),
    };
    if let Err(refusal) = &response.0 {
        refused(&format!("it cannot join: {refusal}"));
    }
    send(&mut stream, &pb::JoinResponse::from(&response)).await?;
    stream.shutdown().await
}

fn acceptor(
    certificate: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
) -> anyhow::Result<TlsAcceptor> {
    let config = ServerConfig::builder_with_provider(tls::provider())
        .with_protocol_versions(&[&TLS13])?
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)?;
    Ok(Arc::new(config).into())
}

/// Sends a request to the node that the token names.
///
/// # Errors
///
/// Fails if that node cannot be reached, does not answer in time, or does not have the token's CA.
pub async fn ask(token: &Token, request: &pb::JoinRequest) -> anyhow::Result<Response> {
    let address = &token.address;
    let response = exchange(address, token.fingerprint, request).await?;
    Response::try_from(response).with_context(|| format!("the response of {address} is not usable"))
}

/// Asks the node at `address`, which must have the CA with this fingerprint, for a renewed certificate in
/// PEM.
///
/// # Errors
///
/// Fails like [`ask`], or if that node refuses.
pub async fn renew(address: &str, fingerprint: [u8; 32], expired: pb::Expired) -> anyhow::Result<String> {
    let request = pb::JoinRequest { expired: Some(expired), ..pb::JoinRequest::default() };
    match exchange(address, fingerprint, &request).await?.result {
        Some(Answer::Renewed(certificate)) => Ok(certificate),
        Some(Answer::Refused(why)) => Err(anyhow!("{address} refuses: {why}")),
        _ => Err(anyhow!("the response of {address} is not usable")),
    }
}

async fn exchange(
    address: &str,
    fingerprint: [u8; 32],
    request: &pb::JoinRequest,
) -> anyhow::Result<pb::JoinResponse> {
    let advice = "does holdfast run there, and does the firewall admit this port?";
    let config = ClientConfig::builder_with_provider(tls::provider())
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Pinned(fingerprint)))
        .with_no_client_auth();
    let exchange = async {
        let stream = TcpStream::connect(address).await;
        let mut stream = stream.with_context(|| format!("cannot connect to {address}; {advice}"))?;
        stream.write_u8(MARK).await?;
        let stream = TlsConnector::from(Arc::new(config)).connect(tls::node_name(None), stream).await;
        let mut stream = stream.with_context(|| {
            format!(
                "{address} has not proved that it is the cluster of this token, so the token was not sent; that node needs the key of the certificate authority that has made the token"
            )
        })?;
        let lost = || format!("the connection to {address} was lost; repeat the command");
        send(&mut stream, request).await.with_context(lost)?;
        receive(&mut stream, RESPONSE_LEN_MAX).await.with_context(lost)
    };
    timeout(TIMEOUT, exchange)
        .await
        .map_err(|_| anyhow!("no answer from {address} within {TIMEOUT:?}; {advice}"))?
}

async fn send(stream: &mut (impl AsyncWrite + Unpin), message: &impl Message) -> io::Result<()> {
    let bytes = message.encode_to_vec();
    stream.write_u32(bytes.len().try_into().map_err(io::Error::other)?).await?;
    stream.write_all(&bytes).await?;
    stream.flush().await
}

async fn receive<M: Message + Default>(stream: &mut (impl AsyncRead + Unpin), len_max: u32) -> io::Result<M> {
    let len = stream.read_u32().await?;
    if len > len_max {
        return Err(io::Error::other(format!("a message of a join has {len} bytes; limit: {len_max}")));
    }
    let mut bytes = vec![0; len as usize];
    stream.read_exact(&mut bytes).await?;
    M::decode(&*bytes).map_err(io::Error::other)
}

/// A verifier that accepts only the certificate with this fingerprint. The server must also prove that it has
/// the certificate's private key.
#[derive(Debug)]
struct Pinned([u8; 32]);

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if sha256(certificate) != self.0 {
            return Err(CertificateError::UnknownIssuer.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(
            message,
            certificate,
            signed,
            &tls::provider().signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        tls::provider().signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use proto::join::Secret;
    use tokio::net::TcpListener;
    use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};

    use super::*;
    use crate::DAY;

    /// Whether a joining machine reveals its token to a server that presents `chain` and `key`. The token
    /// names the CA in `dir`.
    async fn learns_the_token(
        dir: &Path,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> bool {
        let key = tls::provider().key_provider.load_private_key(key).unwrap();
        let config = ServerConfig::builder_with_provider(tls::provider())
            .with_protocol_versions(&[&TLS13])
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key))));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let token = Token {
            is_file_server: true,
            secret: Secret([1; 16]),
            fingerprint: fingerprints(dir).unwrap()[0],
            address: listener.local_addr().unwrap().to_string(),
        };
        let server = async {
            let (mut stream, _) = listener.accept().await?;
            stream.read_u8().await?;
            let mut stream = TlsAcceptor::from(Arc::new(config)).accept(stream).await?;
            receive::<pb::JoinRequest>(&mut stream, REQUEST_LEN_MAX).await
        };
        let request = pb::JoinRequest::default();
        tokio::join!(server, ask(&token, &request)).0.is_ok()
    }

    #[tokio::test]
    async fn the_certificate_of_a_node_cannot_pose_as_the_join_server() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::at(dir.path());
        authority.init().unwrap();
        let (ca, ca_key) = authority.credentials().unwrap();
        let files = authority.issue(&"node-3".parse().unwrap(), SystemTime::now() + DAY).unwrap();
        let voter: CertificateDer<'_> = tls::read(&files.join(tls::CERTIFICATE_FILE)).unwrap().remove(0);
        let voter_key = || tls::read(&files.join(tls::KEY_FILE)).unwrap().remove(0);

        assert!(!learns_the_token(dir.path(), vec![voter, ca.clone()], voter_key()).await);
        assert!(!learns_the_token(dir.path(), vec![ca.clone()], voter_key()).await);
        assert!(learns_the_token(dir.path(), vec![ca], ca_key).await, "the control");
    }

    #[tokio::test]
    async fn a_huge_join_request_is_refused_by_its_length() {
        let error = receive::<pb::JoinRequest>(&mut &[0xff_u8; 4][..], REQUEST_LEN_MAX).await.unwrap_err();
        assert!(error.to_string().contains("limit: 4096"), "{error}");
    }
}
