//! Mutual TLS: the certificates by which nodes and operators authenticate each other.
//!
//! A directory has these files, all in PEM:
//!
//! | file | what |
//! |---|---|
//! | `ca.pem` | the certificates of the cluster's certificate authority (CA) |
//! | `cert.pem` | the certificate of this node, operator or other caller |
//! | `key.pem` | its private key |
//! | `revoked.pem` | the certificates that do not count any more: a revocation list (CRL); may be missing |
//!
//! Each cluster has its own CA, so every certificate that the CA has signed belongs to this cluster. The DNS
//! name in a certificate identifies its owner: `node-2.holdfast` (see [`CertificateName`]). This name is
//! independent of the owner's network address.
//!
//! # What must stay true
//!
//! - Both ends of a connection have a valid certificate that is not revoked.
//! - A connection to a node succeeds only if the node's certificate has the expected id.
//! - When a certificate is revoked, the connections that use it are closed. When a certificate expires, they
//!   stay open. Otherwise a forgotten renewal could close all connections of a cluster at the same moment.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, ensure};
use health::Topic;
use parking_lot::Mutex;
use proto::pb::ops::v1::Finding;
use support::error_chain::chain;
use support::tasks;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio_rustls::rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use tokio_rustls::rustls::client::{Resumption, WebPkiServerVerifier};
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::{self, PemObject};
use tokio_rustls::rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName, UnixTime,
};
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{
    self, CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, RootCertStore,
    ServerConfig, SignatureScheme, SupportedProtocolVersion,
};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use tracing::{info, warn};

use crate::CertificateName;

/// The file with the certificates of the CA.
pub const CA_FILE: &str = "ca.pem";
/// The file with this process's own certificate.
pub const CERTIFICATE_FILE: &str = "cert.pem";
/// The file with the private key.
pub const KEY_FILE: &str = "key.pem";
/// The file with the revoked certificates.
pub const REVOKED_FILE: &str = "revoked.pem";

/// The domain of the names in certificates.
const DOMAIN: &str = "holdfast";

/// A second DNS name in every node's certificate. An operator's client verifies this name, because it may
/// connect to any node.
pub(crate) const ANY_NODE: &str = "node.holdfast";

/// Only TLS 1.3 is enabled, so weaknesses of older versions do not matter.
const VERSIONS: &[&SupportedProtocolVersion] = &[&TLS13];

/// The ALPN id of HTTP/2 (RFC 7301). Other implementations of gRPC require it.
const HTTP2: &[u8] = b"h2";

/// The limit on intermediate certificates in a chain. `holdfast pki` uses none.
const INTERMEDIATES_MAX: usize = 2;

/// How often the files are checked for a change.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// `holdfast status` begins to warn this long before a certificate expires.
const WARN_BEFORE: Duration = Duration::from_secs(45 * 24 * 60 * 60);

/// New certificates are backdated by this much, in case the clock of another machine is behind.
pub(crate) const CLOCKS_DIFFER_BY: Duration = Duration::from_secs(24 * 60 * 60);

/// File mode of certificates.
pub(crate) const PUBLIC: u32 = 0o644;
/// File mode of private keys.
pub(crate) const PRIVATE: u32 = 0o600;

/// The certificates of one directory. They are read again when they change.
#[derive(Debug)]
pub struct Tls {
    dir: PathBuf,
    /// The modification times and sizes of the files, taken just before the files were read.
    stamp: Stamp,
    current: watch::Sender<Arc<Credentials>>,
    /// Why the newest files could not be loaded. The value is `None` if they are in use.
    problem: Mutex<Option<String>>,
    /// Why the last attempt to renew the certificate has failed.
    pub renewal_failure: Mutex<Option<String>>,
}

/// The modification time and size of each file, to detect that a file was replaced.
type Stamp = Vec<Option<FileStamp>>;

#[derive(Clone, Debug, PartialEq, Eq)]
struct FileStamp {
    modified: SystemTime,
    len: u64,
}

fn stamp(dir: &Path) -> Stamp {
    let files = [CA_FILE, CERTIFICATE_FILE, KEY_FILE, REVOKED_FILE];
    let stamp = |file| {
        let metadata = fs::metadata(dir.join(file)).ok()?;
        Some(FileStamp { modified: metadata.modified().ok()?, len: metadata.len() })
    };
    files.into_iter().map(stamp).collect()
}

/// The credentials loaded from one version of the files.
#[derive(Debug)]
struct Credentials {
    name: CertificateName,
    certificate: CertificateDer<'static>,
    validity: Validity,
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
    verifier: Arc<dyn ClientCertVerifier>,
}

/// A TLS connection with an authenticated peer.
#[derive(Debug)]
pub struct Secured<S> {
    /// The connection.
    pub stream: TlsStream<S>,
    /// The name in the peer's certificate.
    pub peer: CertificateName,
    /// The peer's certificate.
    pub certificate: Presented,
}

/// The certificate of the other end of a connection.
#[derive(Clone, Debug)]
pub struct Presented {
    chain: Vec<CertificateDer<'static>>,
    verified_at: UnixTime,
    current: watch::Receiver<Arc<Credentials>>,
}

impl Tls {
    /// Reads the files of a directory.
    ///
    /// # Errors
    ///
    /// Fails if a file is missing or invalid, or if the certificate is expired or of another CA.
    pub fn load(dir: &Path) -> anyhow::Result<Self> {
        let stamp = stamp(dir);
        let credentials = Credentials::load(dir)?;
        Ok(Self {
            dir: dir.to_owned(),
            stamp,
            current: watch::Sender::new(Arc::new(credentials)),
            problem: Mutex::default(),
            renewal_failure: Mutex::default(),
        })
    }

    /// The name in this process's certificate.
    #[must_use]
    pub fn name(&self) -> CertificateName {
        self.current().name.clone()
    }

    /// How long this process's certificate is still valid. Returns zero if it has expired.
    #[must_use]
    pub fn valid_for(&self) -> Duration {
        self.current().validity.ends.duration_since(SystemTime::now()).unwrap_or_default()
    }

    /// The directory with the files.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the serial number of this process's certificate if the certificate is due for renewal. It is
    /// due in the last third of its lifetime.
    pub fn serial_to_renew(&self) -> Option<Vec<u8>> {
        let current = self.current();
        let is_due = self.valid_for() <= current.validity.lifetime / 3;
        serial(&current.certificate).ok().filter(|_| is_due)
    }

    /// Stores and uses a renewed certificate, if it matches the key and the CA. This function blocks on file
    /// I/O.
    ///
    /// # Errors
    ///
    /// Fails if the certificate is no renewal of the current one, or cannot be stored.
    pub fn install(&self, certificate: &str) -> anyhow::Result<()> {
        let parsed = CertificateDer::from_pem_slice(certificate.as_bytes())?;
        let new = Credentials::with(&self.dir, vec![parsed]).context("the renewed certificate is refused")?;
        ensure!(new.name == self.name(), "the renewed certificate is for {}", new.name);
        ensure!(
            new.validity.ends > self.current().validity.ends,
            "the renewed certificate expires no later than the old one: check the clocks"
        );
        write(&self.dir.join(CERTIFICATE_FILE), certificate, PUBLIC)?;
        self.load_again();
        Ok(())
    }

    /// Reports certificate files that cannot be loaded, a renewal that fails, and a certificate that expires
    /// soon.
    pub fn findings(&self) -> Vec<Finding> {
        let problem = self.problem.lock().clone();
        let left = self.valid_for();
        let failure = self.serial_to_renew().and(self.renewal_failure.lock().clone());
        // Do not warn about the expiry before the last quarter of the certificate's lifetime. Automatic
        // renewal begins earlier, in the last third, so even a short-lived certificate has time to be renewed
        // before the warning appears.
        let is_urgent = left <= WARN_BEFORE.min(self.current().validity.lifetime / 4);
        let ending = (is_urgent || failure.is_some()).then(|| {
            let when = match left.as_secs() / (24 * 60 * 60) {
                _ if left.is_zero() => "has expired: no new connection is possible".to_owned(),
                days => format!("expires in {days} days"),
            };
            let text = format!(
                "the certificate {} in {} {when}; {}renew it with `holdfast pki renew`",
                self.name(),
                self.dir.display(),
                failure.map(|failure| failure + "; ").unwrap_or_default()
            );
            let topic = match is_urgent {
                // An expired certificate puts the clients' durable handles at risk. A failover may need new
                // connections, and these cannot be opened with an expired certificate.
                _ if left.is_zero() => Topic::Expired,
                true => Topic::Certificate,
                // While the expiry is still far off, a failed renewal is only informational, because the CA
                // may be offline on purpose.
                false => Topic::Advice,
            };
            topic.finding(text)
        });
        problem.map(|text| Topic::Certificate.finding(text)).into_iter().chain(ending).collect()
    }

    /// Starts a thread that reads the files again whenever they have changed, until `self` is dropped. New
    /// connections use the new files. If these are unusable, the earlier ones stay in use.
    ///
    /// A dedicated thread is used, because the disk with the files may hang.
    ///
    /// # Errors
    ///
    /// Fails if the thread cannot be started.
    pub fn follow_files(self: &Arc<Self>) -> io::Result<()> {
        let tls = Arc::downgrade(self);
        let mut loaded = self.stamp.clone();
        let mut seen = loaded.clone();
        let follow = move || {
            loop {
                std::thread::sleep(POLL_INTERVAL);
                let Some(tls) = tls.upgrade() else { return };
                let stamp = stamp(&tls.dir);
                // The certificate files are replaced one at a time. To avoid loading a mix of old and new
                // files, wait until nothing has changed between two polls.
                let is_settled = std::mem::replace(&mut seen, stamp.clone()) == stamp;
                if is_settled && stamp != loaded {
                    loaded = stamp;
                    tls.load_again();
                }
            }
        };
        tasks::spawn_thread("certificates", follow)
    }

    fn load_again(&self) {
        let read = Credentials::load(&self.dir).and_then(|credentials| {
            if credentials.name == self.name() {
                return Ok(credentials);
            }
            Err(unusable(&self.dir.join(CERTIFICATE_FILE), CertificateError::NotValidForName.into()))
        });
        let problem = match read {
            Ok(credentials) => {
                info!(dir = %self.dir.display(), "the certificates were read again");
                self.current.send_replace(Arc::new(credentials));
                None
            }
            Err(error) => {
                let problem = format!("{}; the earlier certificates stay in use", chain(error.as_ref()));
                warn!("{problem}");
                Some(problem)
            }
        };
        *self.problem.lock() = problem;
    }

    fn current(&self) -> Arc<Credentials> {
        Arc::clone(&self.current.borrow())
    }

    /// Does the handshake of a connection that this process has accepted.
    ///
    /// # Errors
    ///
    /// Fails if the connection is lost, or either end refuses the certificate of the other.
    pub async fn accept<S>(&self, stream: S) -> io::Result<Secured<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let current = self.current.subscribe();
        let acceptor = TlsAcceptor::from(Arc::clone(&current.borrow().server));
        let stream = acceptor.accept(stream).await?;
        secured(stream.into(), current)
    }

    /// Does the handshake of a connection that this process has opened. `name` is a DNS name that the
    /// certificate of the other end must have.
    ///
    /// # Errors
    ///
    /// Fails like [`Self::accept`].
    pub async fn connect<S>(&self, stream: S, name: ServerName<'static>) -> io::Result<Secured<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let current = self.current.subscribe();
        let connector = TlsConnector::from(Arc::clone(&current.borrow().client));
        let stream = connector.connect(name, stream).await?;
        secured(stream.into(), current)
    }
}

/// Returns the name and the serial number of the certificate in `dir`, if it is of that directory's CA and
/// has expired. One that is not valid yet counts too, because a wrong clock may have dated it.
pub fn expired(dir: &Path) -> Option<(CertificateName, Vec<u8>)> {
    let chain = read::<CertificateDer<'_>>(&dir.join(CERTIFICATE_FILE)).ok()?;
    let verifier = verifier(read_roots(&dir.join(CA_FILE)).ok()?, Vec::new()).ok()?;
    validity(&*verifier, &chain).ok().filter(|validity| !validity.lasts(Duration::ZERO))?;
    Some((name_in(&chain[0])?, serial(&chain[0]).ok()?))
}

/// Replaces the certificate in `dir`, if the new one matches the key and the CA.
///
/// # Errors
///
/// Fails if it does not match, or cannot be stored.
pub fn replace(dir: &Path, certificate: &str) -> anyhow::Result<()> {
    let parsed = CertificateDer::from_pem_slice(certificate.as_bytes())?;
    Credentials::with(dir, vec![parsed]).context("the renewed certificate is refused")?;
    write(&dir.join(CERTIFICATE_FILE), certificate, PUBLIC)
}

/// Identifies the peer of a completed handshake by its certificate. The caller must subscribe to `current`
/// before the handshake, so that no change of the certificate files is missed.
fn secured<S>(stream: TlsStream<S>, current: watch::Receiver<Arc<Credentials>>) -> io::Result<Secured<S>> {
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    let peer = chain.first().and_then(name_in).ok_or_else(|| {
        let why = format!("the certificate of the other end has no name like node-2.{DOMAIN}");
        io::Error::new(io::ErrorKind::PermissionDenied, why)
    })?;
    Ok(Secured { stream, peer, certificate: Presented { chain, verified_at: UnixTime::now(), current } })
}

impl Presented {
    /// Resolves when the certificate files have been reloaded and this certificate is no longer accepted,
    /// because it has been revoked or its CA has been removed.
    pub async fn revoked(mut self) {
        while self.current.changed().await.is_ok() {
            let verifier = Arc::clone(&self.current.borrow_and_update().verifier);
            // Verify the chain as of `verified_at`, the time of the handshake. A certificate that has expired
            // since then must still be accepted.
            if verify(&*verifier, &self.chain, self.verified_at).is_err() {
                return;
            }
        }
        std::future::pending().await
    }
}

fn verify(
    verifier: &dyn ClientCertVerifier,
    chain: &[CertificateDer<'_>],
    at: UnixTime,
) -> Result<(), rustls::Error> {
    let (first, others) = chain.split_first().ok_or(rustls::Error::NoCertificatesPresented)?;
    verifier.verify_client_cert(first, others, at).map(drop)
}

/// Returns the DNS names to put into the certificate for `name`.
pub(crate) fn dns_names(name: &CertificateName) -> Vec<String> {
    let any = name.node().map(|_| ANY_NODE.to_owned());
    [format!("{name}.{DOMAIN}")].into_iter().chain(any).collect()
}

/// The DNS name to expect in the certificate of node `id`. If `id` is `None`, returns the name that the
/// certificates of all nodes share.
pub fn node_name(id: Option<u64>) -> ServerName<'static> {
    let name = id.map_or(ANY_NODE.to_owned(), |id| format!("node-{id}.{DOMAIN}"));
    ServerName::try_from(name).expect("it is a DNS name")
}

/// The name in a certificate.
pub(crate) fn name_in(certificate: &CertificateDer<'_>) -> Option<CertificateName> {
    let certificate = webpki::EndEntityCert::try_from(certificate).ok()?;
    let mut names = certificate.valid_dns_names();
    names.find_map(|name| name.strip_suffix(DOMAIN)?.strip_suffix('.')?.parse().ok())
}

/// When a certificate is valid.
#[derive(Debug)]
pub(crate) struct Validity {
    begins: SystemTime,
    pub(crate) ends: SystemTime,
    /// The lifetime with which the certificate was issued. It excludes the period by which the start date was
    /// backdated.
    pub(crate) lifetime: Duration,
}

impl Validity {
    /// Whether the certificate is valid from now on for more than `time`.
    pub(crate) fn lasts(&self, time: Duration) -> bool {
        let now = SystemTime::now();
        self.begins <= now && now + time < self.ends
    }
}

/// Reads the dates of a certificate. `verifier` must accept the certificate.
pub(crate) fn validity(
    verifier: &dyn ClientCertVerifier,
    chain: &[CertificateDer<'_>],
) -> Result<Validity, rustls::Error> {
    // Obtain the validity dates without parsing the certificate: verify it at the earliest and at the latest
    // possible time, and read the dates from the "not valid yet" and "expired" errors.
    let bound = |at| match verify(verifier, chain, UnixTime::since_unix_epoch(at)) {
        Err(rustls::Error::InvalidCertificate(
            CertificateError::ExpiredContext { not_after: date, .. }
            | CertificateError::NotValidYetContext { not_before: date, .. },
        )) => Ok(Duration::from_secs(date.as_secs())),
        Err(error) => Err(error),
        Ok(()) => Err(CertificateError::BadEncoding.into()),
    };
    let begins = bound(Duration::ZERO).unwrap_or_default();
    let ends = bound(Duration::MAX)?;
    let lifetime = ends.saturating_sub(begins + CLOCKS_DIFFER_BY);
    Ok(Validity { begins: SystemTime::UNIX_EPOCH + begins, ends: SystemTime::UNIX_EPOCH + ends, lifetime })
}

/// The crypto provider for all connections. See `docs/internals/decisions.md` for the choice.
#[expect(deprecated, reason = "ring has no key exchange that resists quantum computers")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// Reads all objects of one kind in a PEM file.
pub(crate) fn read<T: PemObject>(path: &Path) -> anyhow::Result<Vec<T>> {
    let file = path.display();
    let text = fs::read(path)
        .with_context(|| format!("cannot read {file}; `holdfast pki issue` makes this file"))?;
    let objects = match T::pem_slice_iter(&text).collect::<Result<Vec<_>, _>>() {
        Ok(objects) if objects.is_empty() => Err(pem::Error::NoItemsFound),
        objects => objects,
    };
    objects.with_context(|| format!("{file} is not usable"))
}

/// The error for a certificate that has expired, or does not fit the other files.
fn unusable(path: &Path, cause: rustls::Error) -> anyhow::Error {
    anyhow::Error::new(cause).context(format!("the certificate {} is not usable", path.display()))
}

pub(crate) fn serial(certificate: &CertificateDer<'_>) -> anyhow::Result<Vec<u8>> {
    Ok(webpki::EndEntityCert::try_from(certificate)?.serial().to_vec())
}

/// Replaces a file atomically.
pub(crate) fn write(path: &Path, text: &str, mode: u32) -> anyhow::Result<()> {
    let new = path.with_extension("new");
    let written = || {
        if new.exists() {
            fs::remove_file(&new)?;
        }
        let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(&new)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&new, path)
    };
    written().with_context(|| format!("cannot write {}", path.display()))
}

/// Reads the certificates of a CA.
pub(crate) fn read_roots(path: &Path) -> anyhow::Result<Arc<RootCertStore>> {
    let mut roots = RootCertStore::empty();
    for certificate in read(path)? {
        roots.add(certificate).map_err(|cause| unusable(path, cause))?;
    }
    Ok(Arc::new(roots))
}

/// Builds the verifier for client certificates.
pub(crate) fn verifier(
    roots: Arc<RootCertStore>,
    revoked: Vec<CertificateRevocationListDer<'static>>,
) -> Result<Arc<dyn ClientCertVerifier>, rustls::server::VerifierBuilderError> {
    let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider())
        .with_crls(revoked)
        .only_check_end_entity_revocation()
        // Accept a certificate whose CA has no CRL. During a CA rotation, the CRL may cover only one of the
        // two CAs.
        .allow_unknown_revocation_status()
        .build()?;
    Ok(Arc::new(ShortChains(verifier)))
}

/// Refuses a certificate chain that is too long, before the verifier sees it. Otherwise anyone could send
/// hundreds of intermediates, and keep the verifier busy for minutes.
#[derive(Debug)]
struct ShortChains<V: ?Sized>(Arc<V>);

fn check_length(intermediates: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
    if intermediates.len() <= INTERMEDIATES_MAX {
        return Ok(());
    }
    let others = intermediates.len();
    let max = INTERMEDIATES_MAX;
    Err(rustls::Error::General(format!("a certificate chain has {others} intermediates; limit: {max}")))
}

impl ClientCertVerifier for ShortChains<dyn ClientCertVerifier> {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        check_length(intermediates)?;
        self.0.verify_client_cert(end_entity, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

impl ServerCertVerifier for ShortChains<WebPkiServerVerifier> {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        check_length(intermediates)?;
        self.0.verify_server_cert(end_entity, intermediates, name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

impl Credentials {
    fn load(dir: &Path) -> anyhow::Result<Self> {
        Self::with(dir, read(&dir.join(CERTIFICATE_FILE))?)
    }

    /// Builds credentials from the chain `certificates`, which must not be empty, and from the key, the CA
    /// and the CRL in `dir`.
    fn with(dir: &Path, certificates: Vec<CertificateDer<'static>>) -> anyhow::Result<Self> {
        let roots = read_roots(&dir.join(CA_FILE))?;
        let path = dir.join(CERTIFICATE_FILE);
        let certificate = certificates[0].clone();
        let key = read::<PrivateKeyDer<'static>>(&dir.join(KEY_FILE))?.remove(0);
        let revoked_file = dir.join(REVOKED_FILE);
        let revoked = if revoked_file.exists() { read(&revoked_file)? } else { Vec::new() };

        let of_revoked = |error: rustls::server::VerifierBuilderError| {
            unusable(&revoked_file, rustls::Error::General(error.to_string()))
        };
        let verifier = verifier(Arc::clone(&roots), revoked.clone()).map_err(of_revoked)?;
        let servers = WebPkiServerVerifier::builder_with_provider(roots, provider())
            .with_crls(revoked)
            .only_check_end_entity_revocation()
            .allow_unknown_revocation_status()
            .build()
            .map_err(of_revoked)?;

        let nameless = || format!("the certificate {} has no name like node-2.{DOMAIN}", path.display());
        let name = name_in(&certificate).with_context(nameless)?;
        let failed = |cause| unusable(&path, cause);
        verify(&*verifier, &certificates, UnixTime::now()).map_err(failed)?;
        let validity = validity(&*verifier, &certificates).map_err(failed)?;

        let mut server = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(VERSIONS)
            .map_err(failed)?
            .with_client_cert_verifier(Arc::clone(&verifier))
            .with_single_cert(certificates.clone(), key.clone_key())
            .map_err(failed)?;
        server.alpn_protocols = vec![HTTP2.to_owned()];
        // Session resumption is disabled, because the certificate may have been revoked meanwhile.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        let mut client = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(VERSIONS)
            .map_err(failed)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(ShortChains(servers)))
            .with_client_auth_cert(certificates, key)
            .map_err(failed)?;
        client.resumption = Resumption::disabled();
        Ok(Self { name, certificate, validity, server: Arc::new(server), client: Arc::new(client), verifier })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Authority;

    #[test]
    fn a_chain_with_too_many_intermediates_is_refused() {
        let dir = tempfile::tempdir().expect("a directory");
        let authority = Authority::at(dir.path());
        authority.init().expect("a new one");
        let name = "viewer-x".parse().expect("a name");
        let files = authority.issue(&name, SystemTime::now() + 100 * WARN_BEFORE).expect("a certificate");
        let roots = read_roots(&files.join(CA_FILE)).expect("the CA");
        let verifier = verifier(roots, Vec::new()).expect("a verifier");
        let own = read::<CertificateDer<'static>>(&files.join(CERTIFICATE_FILE)).expect("the certificate");
        let with_others = |others| {
            let chain: Vec<_> = std::iter::repeat_n(own[0].clone(), 1 + others).collect();
            verify(&*verifier, &chain, UnixTime::now())
        };
        with_others(INTERMEDIATES_MAX).expect("they are ignored");
        let error = with_others(INTERMEDIATES_MAX + 1).expect_err("too many").to_string();
        assert!(error.contains("has 3 intermediates; limit: 2"), "{error}");
    }
}
